//! What the user sees and answers, and when Ctrl-C is heard.

use rustix::termios::{QueueSelector, tcflush};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::io::{self, BufRead, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How often progress is a line of its own where the output is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The output. Nobody has to read it: a move does not end because a terminal has gone.
#[derive(Debug)]
pub struct Screen {
    is_terminal: bool,
    /// The line at the bottom of the terminal is to be written over.
    has_progress: bool,
    last: Option<Instant>,
}

impl Screen {
    pub fn new() -> Screen {
        Screen {
            is_terminal: io::stdout().is_terminal(),
            has_progress: false,
            last: None,
        }
    }

    /// Writes a line that stays.
    pub fn line(&mut self, text: &str) {
        let clear = if self.has_progress { "\r\x1b[K" } else { "" };
        self.has_progress = false;
        let _ = writeln!(io::stdout(), "{clear}{text}");
    }

    /// Shows how far something is, in the place of what it said before.
    pub fn progress(&mut self, text: &str) {
        if self.is_terminal {
            let mut out = io::stdout();
            let _ = write!(out, "\r\x1b[K{text}").and_then(|()| out.flush());
            self.has_progress = true;
        } else if self.last.is_none_or(|at| at.elapsed() >= LINE_INTERVAL) {
            self.last = Some(Instant::now());
            self.line(text);
        }
    }

    /// The answer in lower case, without blanks. `None`: there is nobody to answer.
    pub fn ask(&mut self, question: &str) -> Option<String> {
        // What was typed before the question is no answer to it. Only a terminal forgets that.
        let _ = tcflush(io::stdin(), QueueSelector::IFlush);
        self.line("");
        let mut out = io::stdout();
        let _ = write!(out, "{question} ").and_then(|()| out.flush());
        let mut answer = String::new();
        match io::stdin().lock().read_line(&mut answer) {
            Ok(1..) => Some(answer.trim().to_lowercase()),
            _ => {
                self.line("");
                None
            }
        }
    }
}

/// Ctrl-C and its like end the program at once, but for the moments in which they are held.
#[derive(Debug)]
pub struct Signals {
    came: Arc<AtomicBool>,
    are_free: Arc<AtomicBool>,
}

impl Signals {
    /// From now on.
    ///
    /// # Errors
    /// The system's.
    pub fn new() -> io::Result<Signals> {
        let signals = Signals {
            came: Arc::default(),
            are_free: Arc::new(AtomicBool::new(true)),
        };
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            let free = Arc::clone(&signals.are_free);
            signal_hook::flag::register_conditional_default(signal, free)?;
            signal_hook::flag::register(signal, Arc::clone(&signals.came))?;
        }
        Ok(signals)
    }

    /// While they are held, a signal is only noted.
    pub fn hold(&self, on: bool) {
        self.are_free.store(!on, Ordering::SeqCst);
    }

    /// Whether one has come.
    pub fn have_come(&self) -> bool {
        self.came.load(Ordering::SeqCst)
    }
}

/// A number of bytes for people.
pub fn bytes(count: u64) -> String {
    match count {
        0..1_000 => format!("{count} bytes"),
        1_000..1_000_000 => format!("{:.1} kB", count as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{:.1} MB", count as f64 / 1e6),
        _ => format!("{:.1} GB", count as f64 / 1e9),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_for_people() {
        let texts = [0, 999, 1_500, 2_000_000, 3_210_000_000].map(bytes);
        assert_eq!(
            texts,
            ["0 bytes", "999 bytes", "1.5 kB", "2.0 MB", "3.2 GB"]
        );
    }
}
