//! What the log says of a signal that ends the process (`crash-log-enabled`).
//!
//! The signal's handler may have interrupted anything, also whoever holds the log's lock or the
//! allocator's. So it takes no memory and no lock, and calls nothing but what POSIX allows there.
//! It writes to a descriptor that is ready. A stack trace cannot be had like that. Core dumps have
//! it.

use super::line::Style;
use std::ffi::{c_int, c_void};
use std::fmt::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::ptr::{null, null_mut};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

/// Signals that faults of the program cause. They end the process unless somebody handles them.
const FATAL: [c_int; 5] = [
    libc::SIGSEGV,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGABRT,
];

/// Where the log goes.
static LOG: AtomicI32 = AtomicI32::new(libc::STDOUT_FILENO);

/// `crash-log-enabled`
static IS_WANTED: AtomicBool = AtomicBool::new(true);

/// Who has handled [`FATAL`] before: the standard library says more of a stack that is full.
static BEFORE: OnceLock<[libc::sigaction; FATAL.len()]> = OnceLock::new();

/// Whether crashes are logged from now on.
pub(super) fn set_wanted(is_wanted: bool) {
    IS_WANTED.store(is_wanted, Ordering::Relaxed);
}

/// They are logged there. It has to stay open as long as the process runs.
pub(super) fn log_to(file: &impl AsFd) {
    LOG.store(file.as_fd().as_raw_fd(), Ordering::Relaxed);
}

/// Handles the signals from now on.
pub(super) fn watch() {
    // SAFETY: zeros are a value of this plain structure, and the pointers are to such, or null.
    let before = FATAL.map(|signal| unsafe {
        let mut before: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, null(), &raw mut before);
        before
    });
    if BEFORE.set(before).is_err() {
        return;
    }
    for signal in FATAL {
        // SAFETY: as above. The handler has the form that `SA_SIGINFO` asks for, and does only
        // what handlers may do.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = on_signal as *const () as libc::sighandler_t;
            // The thread's own stack may be full.
            action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
            libc::sigemptyset(&raw mut action.sa_mask);
            libc::sigaction(signal, &raw const action, null_mut());
        }
    }
}

/// The handler. The process ends by the same signal as it would without.
extern "C" fn on_signal(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: the system passes a valid one, since `SA_SIGINFO` is set.
    let code = unsafe { (*info).si_code };
    if IS_WANTED.load(Ordering::Relaxed) && super::writes(3) {
        // Not as a pair: a build without optimizations would have both twice, and the stack for
        // handlers is small.
        let mut text = Buffer::new();
        let mut line = Buffer::new();
        // Both are large enough.
        let _ = write!(
            text,
            "Holdfast {} crashed by signal: {signal}, si_code: {code}",
            holdfast_executor::VERSION
        );
        let _ = super::line_of(3, text.as_str()).write(Style::current(), &mut line);
        let (log, bytes) = (LOG.load(Ordering::Relaxed), line.as_str().as_bytes());
        // SAFETY: so many bytes are there.
        unsafe { libc::write(log, bytes.as_ptr().cast(), bytes.len()) };
    }
    let at = FATAL.iter().position(|it| *it == signal);
    let before = at.zip(BEFORE.get()).and_then(|(at, all)| all.get(at));
    // SAFETY: what is put back is what was there, or the default.
    unsafe {
        match before {
            // A fault. It happens again as soon as this returns.
            Some(before) if code > 0 => {
                libc::sigaction(signal, before, null_mut());
            }
            // Somebody has sent it, or `abort` has. It comes again as soon as this returns.
            _ => {
                libc::signal(signal, libc::SIG_DFL);
                libc::raise(signal);
            }
        }
    }
}

/// Text in memory that is there already.
struct Buffer {
    bytes: [u8; 256],
    len: usize,
}

impl Buffer {
    fn new() -> Buffer {
        Buffer {
            bytes: [0; 256],
            len: 0,
        }
    }

    fn as_str(&self) -> &str {
        let written = self.bytes.get(..self.len).unwrap_or_default();
        std::str::from_utf8(written).unwrap_or_default()
    }
}

impl Write for Buffer {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let end = self.len + text.len();
        let room = self.bytes.get_mut(self.len..end).ok_or(fmt::Error)?;
        room.copy_from_slice(text.as_bytes());
        self.len = end;
        Ok(())
    }
}
