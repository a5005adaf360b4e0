//! Loom models that explore all thread interleavings, within loom's bounds.
#![cfg(loom)]

use holdfast_queue::{WakeFlag, ring};
use loom::sync::atomic::{AtomicBool, Ordering};
use loom::sync::{Arc, Condvar, Mutex};

/// Models `epoll` on an eventfd: a wake-up sent before the sleep makes the sleep return
/// immediately.
#[derive(Default)]
struct Eventfd {
    rung: Mutex<bool>,
    changed: Condvar,
}

impl Eventfd {
    fn wake(&self) {
        *self.rung.lock().unwrap() = true;
        self.changed.notify_one();
    }

    fn sleep(&self) {
        let mut rung = self.rung.lock().unwrap();
        while !*rung {
            rung = self.changed.wait(rung).unwrap();
        }
        *rung = false;
    }
}

#[test]
fn all_arrive_in_order() {
    loom::model(|| {
        let (mut p, mut c) = ring(2);
        let sender = loom::thread::spawn(move || {
            for i in 0..3 {
                let mut boxed = Box::new(i);
                while let Err(back) = p.push(boxed) {
                    boxed = back;
                    loom::thread::yield_now();
                }
            }
        });
        for i in 0..3 {
            let got = loop {
                match c.pop() {
                    Some(got) => break got,
                    None => loom::thread::yield_now(),
                }
            };
            assert_eq!(*got, i);
        }
        sender.join().unwrap();
    });
}

/// A consumer that sleeps whenever the queue is empty still receives every value. Loom would report
/// a lost wake-up as a deadlock.
#[test]
fn no_wakeup_is_lost() {
    loom::model(|| {
        let (mut p, mut c) = ring(2);
        let wake_flag = Arc::new((WakeFlag::default(), Eventfd::default()));
        let ringing = wake_flag.clone();
        let sender = loom::thread::spawn(move || {
            for i in 0..2 {
                p.push(i).unwrap();
                if ringing.0.must_wake() {
                    ringing.1.wake();
                }
            }
        });
        let mut got = Vec::new();
        while got.len() < 2 {
            while let Some(n) = c.pop() {
                got.push(n);
            }
            if got.len() < 2 {
                wake_flag.0.lie_down();
                if c.is_empty() {
                    wake_flag.1.sleep();
                }
                wake_flag.0.get_up();
            }
        }
        assert_eq!(got, [0, 1]);
        sender.join().unwrap();
    });
}

/// Models the queue from the control thread to the executor, which polls it only after a wake-up.
/// The executor therefore sets the flag before it drains the queue and never clears it itself.
#[test]
fn wakeup_driven_consumer_receives_everything() {
    loom::model(|| {
        let (mut p, mut c) = ring(2);
        let wake_flag = Arc::new((WakeFlag::default(), Eventfd::default()));
        wake_flag.0.lie_down();
        let ringing = wake_flag.clone();
        let sender = loom::thread::spawn(move || {
            for i in 0..2 {
                p.push(i).unwrap();
                if ringing.0.must_wake() {
                    ringing.1.wake();
                }
            }
        });
        let mut got = Vec::new();
        while got.len() < 2 {
            wake_flag.1.sleep();
            wake_flag.0.lie_down();
            while let Some(n) = c.pop() {
                got.push(n);
            }
        }
        assert_eq!(got, [0, 1]);
        sender.join().unwrap();
    });
}

/// Two producers with separate queues share one consumer and one wake flag. Three threads have too
/// many interleavings to explore, so preemptions are limited to three.
#[test]
fn two_queues_share_one_wake_flag() {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(|| {
        let wake_flag = Arc::new((WakeFlag::default(), Eventfd::default()));
        let mut consumers = Vec::new();
        let mut senders = Vec::new();
        for i in 0..2 {
            let (mut p, c) = ring(1);
            consumers.push(c);
            let ringing = wake_flag.clone();
            senders.push(loom::thread::spawn(move || {
                p.push(i).unwrap();
                if ringing.0.must_wake() {
                    ringing.1.wake();
                }
            }));
        }
        let mut got = 0;
        loop {
            got += consumers.iter_mut().filter_map(|c| c.pop()).count();
            if got == 2 {
                break;
            }
            wake_flag.0.lie_down();
            if consumers.iter_mut().all(|c| c.is_empty()) {
                wake_flag.1.sleep();
            }
            wake_flag.0.get_up();
        }
        senders.into_iter().for_each(|s| s.join().unwrap());
    });
}

/// Models how a full output buffer signals free space. The writer publishes its progress and then
/// checks for a waiter, while the waiter announces itself and then checks the progress.
#[test]
fn waiter_or_writer_observes_the_other() {
    loom::model(|| {
        let done = Arc::new(AtomicBool::new(false));
        let wake_flag = Arc::new(WakeFlag::default());
        let (d, b) = (done.clone(), wake_flag.clone());
        let writer = loom::thread::spawn(move || {
            d.store(true, Ordering::Release);
            b.must_wake()
        });
        wake_flag.lie_down();
        let seen = done.load(Ordering::Acquire);
        let told = writer.join().unwrap();
        assert!(seen || told);
    });
}
