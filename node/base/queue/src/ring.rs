//! The single-producer single-consumer ring buffer.

use crate::sync::{Arc, AtomicUsize, Ordering, UnsafeCell};
use std::fmt;
use std::mem::MaybeUninit;

/// Aligns a value so that it does not share a cache line with any other.
#[repr(align(128))]
struct CachePadded<T>(T);

struct Ring<T> {
    places: Box<[UnsafeCell<MaybeUninit<T>>]>,
    /// The total number of values popped, wrapping. Written only by the consumer.
    taken: CachePadded<AtomicUsize>,
    /// The total number of values pushed, wrapping. Written only by the producer.
    put: CachePadded<AtomicUsize>,
}

// SAFETY: a slot is owned by the producer until `put` advances past it, and then by the consumer
// until `taken` does. Each side stores its own counter with `Release` and loads the other's with
// `Acquire`. Only values of `T` cross threads, and `T` is `Send`.
unsafe impl<T: Send> Send for Ring<T> {}
// SAFETY: as for `Send`. There is only one producer and one consumer, because neither can be cloned
// and both require `&mut self`.
unsafe impl<T: Send> Sync for Ring<T> {}

impl<T> Ring<T> {
    #[inline(always)]
    fn place(&self, n: usize) -> &UnsafeCell<MaybeUninit<T>> {
        &self.places[n & (self.places.len() - 1)]
    }
}

impl<T> Drop for Ring<T> {
    fn drop(&mut self) {
        let (mut n, end) = (
            self.taken.0.load(Ordering::Relaxed),
            self.put.0.load(Ordering::Relaxed),
        );
        while n != end {
            // SAFETY: both halves have been dropped, and the slots between the two counters hold
            // initialized values that were never popped.
            self.place(n)
                .with_mut(|p| unsafe { (*p).assume_init_drop() });
            n = n.wrapping_add(1);
        }
    }
}

/// The sending half of the queue.
pub struct Producer<T> {
    ring: Arc<Ring<T>>,
    put: usize,
    /// A cached copy of the consumer's counter.
    taken_seen: usize,
}

/// The receiving half of the queue. Values arrive in FIFO order.
pub struct Consumer<T> {
    ring: Arc<Ring<T>>,
    taken: usize,
    /// A cached copy of the producer's counter.
    put_seen: usize,
}

/// Creates a queue with a capacity of `room` values.
///
/// # Panics
/// Panics if `room` is not a power of two.
pub fn ring<T>(room: usize) -> (Producer<T>, Consumer<T>) {
    assert!(room.is_power_of_two(), "{room} is not a power of two");
    let ring = Arc::new(Ring {
        places: (0..room)
            .map(|_| UnsafeCell::new(MaybeUninit::uninit()))
            .collect(),
        taken: CachePadded(AtomicUsize::new(0)),
        put: CachePadded(AtomicUsize::new(0)),
    });
    let producer = Producer {
        ring: ring.clone(),
        put: 0,
        taken_seen: 0,
    };
    let consumer = Consumer {
        ring,
        taken: 0,
        put_seen: 0,
    };
    (producer, consumer)
}

impl<T> Producer<T> {
    /// Appends a value to the queue.
    ///
    /// # Errors
    /// Returns the value if the queue is full.
    #[inline]
    pub fn push(&mut self, value: T) -> Result<(), T> {
        if self.room() == 0 {
            return Err(value);
        }
        self.ring.place(self.put).with_mut(|p| {
            // SAFETY: `room` returned nonzero, so the consumer has released this slot.
            unsafe { (*p).write(value) };
        });
        self.put = self.put.wrapping_add(1);
        self.ring.put.0.store(self.put, Ordering::Release);
        Ok(())
    }

    /// Returns the number of values that the consumer has yet to take.
    pub fn pending(&self) -> usize {
        self.put
            .wrapping_sub(self.ring.taken.0.load(Ordering::Acquire))
    }

    /// Returns a lower bound on the free capacity. It is 0 only if the queue is full.
    #[inline]
    pub fn room(&mut self) -> usize {
        let places = self.ring.places.len();
        if self.put.wrapping_sub(self.taken_seen) == places {
            self.taken_seen = self.ring.taken.0.load(Ordering::Acquire);
        }
        places - self.put.wrapping_sub(self.taken_seen)
    }
}

impl<T> Consumer<T> {
    /// Removes and returns the oldest value.
    #[inline]
    pub fn pop(&mut self) -> Option<T> {
        if self.is_empty() {
            return None;
        }
        // SAFETY: the `Acquire` load in `is_empty` showed that the producer has initialized this
        // slot. The value is read only once, because the counter advances below.
        let value = self
            .ring
            .place(self.taken)
            .with(|p| unsafe { (*p).assume_init_read() });
        self.taken = self.taken.wrapping_add(1);
        self.ring.taken.0.store(self.taken, Ordering::Release);
        Some(value)
    }

    /// Returns `true` if the queue is empty.
    #[inline]
    pub fn is_empty(&mut self) -> bool {
        if self.taken == self.put_seen {
            self.put_seen = self.ring.put.0.load(Ordering::Acquire);
        }
        self.taken == self.put_seen
    }
}

impl<T> fmt::Debug for Producer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Producer({} put in)", self.put)
    }
}

impl<T> fmt::Debug for Consumer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Consumer({} taken)", self.taken)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn full_queue_rejects_pushes_and_keeps_order() {
        let (mut p, mut c) = ring(4);
        for round in 0..10 {
            for i in 0..4 {
                assert_eq!(p.push(round * 4 + i), Ok(()));
            }
            assert_eq!((p.push(99), p.room()), (Err(99), 0));
            for i in 0..4 {
                assert_eq!(c.pop(), Some(round * 4 + i));
            }
            assert_eq!(c.pop(), None);
        }
    }

    #[test]
    fn unconsumed_values_are_dropped() {
        let one = std::sync::Arc::new(());
        let (mut p, mut c) = ring(8);
        for _ in 0..6 {
            assert!(p.push(one.clone()).is_ok());
        }
        drop(c.pop());
        assert_eq!(std::sync::Arc::strong_count(&one), 6);
        drop(c);
        assert!(p.push(one.clone()).is_ok());
        drop(p);
        assert_eq!(std::sync::Arc::strong_count(&one), 1);
    }

    #[test]
    fn two_threads() {
        const COUNT: u64 = 300_000;
        let (mut p, mut c) = ring(16);
        let sender = std::thread::spawn(move || {
            for i in 0..COUNT {
                let mut boxed = Box::new(i);
                while let Err(back) = p.push(boxed) {
                    boxed = back;
                    std::thread::yield_now();
                }
            }
        });
        for i in 0..COUNT {
            let got = loop {
                match c.pop() {
                    Some(got) => break got,
                    None => std::thread::yield_now(),
                }
            };
            assert_eq!(*got, i);
        }
        sender.join().expect("it ends");
    }
}
