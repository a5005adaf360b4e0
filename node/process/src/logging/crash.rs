//! Logs fatal signals (`crash-log-enabled`).
//!
//! The signal handler may have interrupted any code, including a holder of the log's or the
//! allocator's lock. It therefore does not allocate or lock, calls only async-signal-safe
//! functions, and writes to a descriptor opened in advance. This rules out a stack trace; use a
//! core dump for that.

use super::exit;
use super::line::Style;
use std::ffi::{c_int, c_void};
use std::fmt::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::ptr::{null, null_mut};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

/// Signals raised by program faults. Their default action terminates the process.
const FATAL: [c_int; 5] = [
    libc::SIGSEGV,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGABRT,
];

/// The time in which the process ends after a fatal signal. It does not cut a core dump short.
const DEADLINE_S: u32 = 5;

/// The descriptor to which the handler writes.
static LOG: AtomicI32 = AtomicI32::new(libc::STDOUT_FILENO);

/// `crash-log-enabled`
static IS_WANTED: AtomicBool = AtomicBool::new(true);

/// The handlers that the [`FATAL`] signals had before ours were installed. They are restored after
/// logging a fault, so that the Rust standard library's handler can still report a stack overflow.
static PREVIOUS_HANDLERS: OnceLock<[libc::sigaction; FATAL.len()]> = OnceLock::new();

/// Enables or disables crash logging.
pub(super) fn set_wanted(is_wanted: bool) {
    IS_WANTED.store(is_wanted, Ordering::Relaxed);
}

/// Sets the file to which crashes are logged. It must stay open for the lifetime of the process.
pub(super) fn log_to(file: &impl AsFd) {
    LOG.store(file.as_fd().as_raw_fd(), Ordering::Relaxed);
}

/// Returns a descriptor of the log.
pub(super) fn log_fd() -> c_int {
    LOG.load(Ordering::Relaxed)
}

/// Installs the signal handlers.
pub(super) fn watch() {
    // SAFETY: all-zero is a valid `sigaction`, and each pointer is either null or points to one.
    let before = FATAL.map(|signal| unsafe {
        let mut before: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, null(), &raw mut before);
        before
    });
    if PREVIOUS_HANDLERS.set(before).is_err() {
        return;
    }
    for signal in FATAL {
        // SAFETY: as above. The handler has the signature that `SA_SIGINFO` requires and is
        // async-signal-safe.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = on_signal as *const () as libc::sighandler_t;
            // Use the alternate stack, since the thread's own may have overflowed.
            action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
            libc::sigemptyset(&raw mut action.sa_mask);
            libc::sigaction(signal, &raw const action, null_mut());
        }
    }
}

/// Logs the signal, then lets it terminate the process as it would have without this handler.
extern "C" fn on_signal(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: with `SA_SIGINFO`, the kernel passes a valid `siginfo_t`.
    let code = unsafe { (*info).si_code };
    exit::set_deadline(DEADLINE_S);
    exit::await_lines(super::queue(), log_fd());
    if exit::make_room(log_fd()) && IS_WANTED.load(Ordering::Relaxed) && super::writes(3) {
        // Keep the buffers in separate variables. With a tuple, an unoptimized build would keep two
        // copies of each, and the signal stack is small.
        let mut text = Buffer::new();
        let mut line = Buffer::new();
        // Both buffers are large enough.
        let _ = write!(
            text,
            "Holdfast {} crashed by signal: {signal}, si_code: {code}",
            holdfast_executor::VERSION
        );
        let _ = super::line_of(3, text.as_str()).write(Style::current(), &mut line);
        let (log, bytes) = (log_fd(), line.as_str().as_bytes());
        // SAFETY: the pointer and length come from a valid slice.
        unsafe { libc::write(log, bytes.as_ptr().cast(), bytes.len()) };
    }
    let at = FATAL.iter().position(|it| *it == signal);
    let before = at
        .zip(PREVIOUS_HANDLERS.get())
        .and_then(|(at, all)| all.get(at));
    // SAFETY: restores either the previous handler or the default action.
    unsafe {
        match before {
            // A hardware fault. Restore the previous handler, which will run when the faulting
            // instruction is retried after this handler returns.
            Some(before) if code > 0 => {
                libc::sigaction(signal, before, null_mut());
            }
            // Sent by `kill` or `abort`. The re-raised signal is delivered when the handler
            // returns.
            _ => {
                libc::signal(signal, libc::SIG_DFL);
                libc::raise(signal);
            }
        }
    }
}

/// A fixed-size text buffer that does not allocate.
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
