//! The thread that performs direct reads with Linux AIO. Container runtimes usually block io_uring.
//!
//! The thread sleeps on one eventfd, which both new requests and completions signal. A slow read
//! therefore delays no later one.
//!
//! # Soundness
//!
//! The kernel writes to a read's buffer from `io_submit` until `io_getevents` reports the read.
//! During that time the buffer is in [`Ring::slots`], where nothing accesses it. The ring is never
//! dropped, not even by a panic.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, FromRawFd};
use std::sync::{Arc, LazyLock, Mutex};
use std::task::Waker;

use libc::{c_long, c_ulong};

use super::DirectRead;
use super::direct::{Buffer, Descriptor, read_on_pool};
use crate::rt::lock;

/// The number of reads in flight. `io_submit` blocks if the device's queue is full.
const DEPTH: usize = 128;
/// A larger read would keep this thread busy for too long.
const READ_BYTES_MAX: usize = 128 << 10;
const IOCB_FLAG_RESFD: u32 = 1;

/// `struct iocb` of `linux/aio_abi.h`. Opcode 0 is `IOCB_CMD_PREAD`.
#[repr(C)]
#[derive(Default)]
struct ControlBlock {
    slot: u64,
    key_and_flags: u64,
    opcode: u16,
    priority: i16,
    descriptor: u32,
    buffer: u64,
    len: u64,
    offset: u64,
    reserved: u64,
    flags: u32,
    eventfd: u32,
}

/// `struct io_event` of `linux/aio_abi.h`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Event {
    slot: u64,
    block: u64,
    result: i64,
    secondary_result: i64,
}

const _: () = assert!(size_of::<ControlBlock>() == 64 && size_of::<Event>() == 32);

struct Inbox {
    reads: Mutex<Vec<DirectRead>>,
    eventfd: File,
}

static INBOX: LazyLock<Option<Arc<Inbox>>> = LazyLock::new(|| {
    let warn = |error: &io::Error| {
        tracing::warn!("Linux AIO is unavailable, so disk reads need more CPU time: {error}");
    };
    start().inspect_err(warn).ok()
});

pub(super) fn submit(reads: &mut Vec<DirectRead>) {
    let Some(inbox) = &*INBOX else {
        return reads.drain(..).for_each(read_on_pool);
    };
    let mut queued = lock(&inbox.reads);
    let was_empty = queued.is_empty();
    queued.append(reads);
    drop(queued);
    if was_empty {
        let signalled = (&inbox.eventfd).write_all(&1u64.to_ne_bytes());
        signalled.expect("an eventfd accepts increments");
    }
}

fn start() -> io::Result<Arc<Inbox>> {
    // SAFETY: the call takes no pointers, and nothing else owns the descriptor that it returns.
    let eventfd = unsafe {
        match libc::eventfd(0, libc::EFD_CLOEXEC) {
            -1 => return Err(io::Error::last_os_error()),
            descriptor => File::from_raw_fd(descriptor),
        }
    };
    let mut context: c_ulong = 0;
    // SAFETY: the kernel writes one `aio_context_t`, which is an unsigned long.
    if unsafe { libc::syscall(libc::SYS_io_setup, DEPTH, &raw mut context) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let inbox = Arc::new(Inbox {
        reads: Mutex::default(),
        eventfd,
    });
    let ring = Ring {
        context,
        inbox: inbox.clone(),
        slots: (0..DEPTH).map(|_| None).collect(),
        free: (0..DEPTH).collect(),
    };
    let thread = std::thread::Builder::new().name("disk-aio".into());
    thread.spawn(move || ManuallyDrop::new(ring).run())?;
    Ok(inbox)
}

struct InFlight {
    read: DirectRead,
    buffer: Buffer,
    descriptor: Arc<Descriptor>,
}

struct Ring {
    context: c_ulong,
    inbox: Arc<Inbox>,
    slots: Vec<Option<InFlight>>,
    free: Vec<usize>,
}

impl Ring {
    fn run(&mut self) {
        crate::background::use_normal_priority();
        let mut events = [Event::default(); DEPTH];
        let (mut waiting, mut blocks, mut wakers) = (VecDeque::new(), Vec::new(), Vec::new());
        loop {
            let signalled = (&self.inbox.eventfd).read_exact(&mut [0; 8]);
            signalled.expect("an eventfd is readable");
            let count = self.reap(&mut events);
            wakers.extend(events[..count].iter().filter_map(|it| self.complete(it)));
            wakers.drain(..).for_each(Waker::wake);
            waiting.extend(lock(&self.inbox.reads).drain(..));
            while !waiting.is_empty() && !self.free.is_empty() {
                let count = waiting.len().min(self.free.len());
                blocks.extend(waiting.drain(..count).filter_map(|it| self.prepare(it)));
                self.submit(&mut blocks);
                blocks.clear();
            }
        }
    }

    /// Assigns a slot to `read`, or hands it to the pool.
    fn prepare(&mut self, read: DirectRead) -> Option<ControlBlock> {
        let descriptor = lock(&read.extent.file.descriptor).clone();
        let is_small = read.extent.len <= READ_BYTES_MAX;
        let Some(descriptor) = descriptor.filter(|it| it.alignment > 1 && is_small) else {
            read_on_pool(read);
            return None;
        };
        let slot = self.free.pop().expect("the caller counts the free slots");
        let buffer = Buffer::new(&read.extent, descriptor.alignment);
        let it = self.slots[slot].insert(InFlight {
            read,
            buffer,
            descriptor,
        });
        Some(ControlBlock {
            slot: slot as u64,
            descriptor: it.descriptor.file.as_raw_fd() as u32,
            offset: it.buffer.offset,
            len: it.buffer.blocks().len() as u64,
            buffer: it.buffer.blocks().as_mut_ptr().expose_provenance() as u64,
            flags: IOCB_FLAG_RESFD,
            eventfd: self.inbox.eventfd.as_raw_fd() as u32,
            ..ControlBlock::default()
        })
    }

    fn submit(&mut self, blocks: &mut [ControlBlock]) {
        let list = Vec::from_iter(blocks.iter_mut().map(std::ptr::from_mut));
        // SAFETY: the kernel uses the list and the blocks only during the call. Each block names an
        // open file and a buffer of its length, which stay in their slot until the read has ended.
        let accepted =
            unsafe { libc::syscall(libc::SYS_io_submit, self.context, list.len(), list.as_ptr()) };
        for refused in &blocks[usize::try_from(accepted).unwrap_or(0)..] {
            read_on_pool(self.release(refused.slot).0);
        }
    }

    /// Collects all completed reads without waiting, and returns their number.
    fn reap(&self, events: &mut [Event; DEPTH]) -> usize {
        if self.free.len() == DEPTH {
            return 0;
        }
        let (call, at_least): (c_long, c_long) = (libc::SYS_io_getevents, 0);
        let (events, timeout) = (events.as_mut_ptr(), [0i64; 2]);
        // SAFETY: `events` has room for `DEPTH` events, and `timeout` is a zero `timespec`.
        let count = unsafe {
            libc::syscall(
                call,
                self.context,
                at_least,
                DEPTH,
                events,
                timeout.as_ptr(),
            )
        };
        // With valid arguments, the only error is `EINTR`, which implies that there was no event.
        usize::try_from(count).unwrap_or(0)
    }

    fn release(&mut self, slot: u64) -> (DirectRead, Buffer) {
        let it = self.slots[slot as usize].take().expect("a read in flight");
        self.free.push(slot as usize);
        (it.read, it.buffer)
    }

    fn complete(&mut self, event: &Event) -> Option<Waker> {
        let (read, buffer) = self.release(event.slot);
        match usize::try_from(event.result) {
            Ok(filled) if filled >= buffer.needed => {
                drop(read.extent);
                (read.done)(Ok(buffer.finish(filled)))
            }
            _ => {
                read_on_pool(read);
                None
            }
        }
    }
}
