//! The command log: recent commands that were slow or had a large request or reply.
//!
//! This module only stores the entries. They are produced in [`crate::core::observer`] and queried
//! in [`crate::commands`].

use holdfast_config::LogLimits;
use std::collections::VecDeque;

/// Placeholder for secret arguments.
pub const REDACTED: &[u8] = b"(redacted)";

/// The metric that a command log is based on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogKind {
    /// Execution time, in microseconds.
    Slow,
    /// Request size, in bytes.
    LargeRequest,
    /// Reply size, in bytes.
    LargeReply,
}

impl LogKind {
    pub const ALL: [LogKind; 3] = [LogKind::Slow, LogKind::LargeRequest, LogKind::LargeReply];

    /// Looks up a kind by name, ignoring case.
    pub fn named(name: &[u8]) -> Option<LogKind> {
        let names: [(&[u8], LogKind); 3] = [
            (b"slow", LogKind::Slow),
            (b"large-request", LogKind::LargeRequest),
            (b"large-reply", LogKind::LargeReply),
        ];
        let found = names.iter().find(|(n, _)| n.eq_ignore_ascii_case(name))?;
        Some(found.1)
    }
}

/// An entry in a command log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub id: u64,
    /// Timestamp, in Unix seconds.
    pub at_s: u64,
    /// The measured value, in the unit of the log's kind.
    pub value: u64,
    pub argv: Vec<Box<[u8]>>,
    pub peer: String,
    pub name: Box<[u8]>,
}

impl LogEntry {
    pub fn allocated_bytes(&self) -> usize {
        let others = [
            self.peer.capacity(),
            self.name.len(),
            size_of_val(&self.argv[..]),
        ];
        let lengths = self.argv.iter().map(|it| it.len()).chain(others);
        2 * size_of::<LogEntry>() + lengths.map(holdfast_heap::block_bytes).sum::<usize>()
    }
}

#[derive(Debug, Default)]
struct Log {
    /// Newest first.
    entries: VecDeque<LogEntry>,
    next_id: u64,
}

#[derive(Debug, Default)]
pub struct CommandLog {
    logs: [Log; 3],
    bytes: usize,
}

impl CommandLog {
    /// Adds an entry, and drops the oldest if there are too many.
    pub fn push(&mut self, kind: LogKind, limits: LogLimits, entry: LogEntry) {
        let log = &mut self.logs[kind as usize];
        let id = log.next_id;
        log.next_id += 1;
        self.bytes += entry.allocated_bytes();
        log.entries.push_front(LogEntry { id, ..entry });
        self.shorten(kind, limits.len);
    }

    pub fn allocated_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the entries, newest first.
    pub fn entries(&self, kind: LogKind) -> impl ExactSizeIterator<Item = &LogEntry> {
        self.logs[kind as usize].entries.iter()
    }

    /// Truncates a log to its newest `len` entries.
    pub fn shorten(&mut self, kind: LogKind, len: usize) {
        let entries = &mut self.logs[kind as usize].entries;
        for entry in entries.drain(len.min(entries.len())..) {
            self.bytes -= entry.allocated_bytes();
        }
    }

    /// Drops the oldest entry of a log if all logs take more than `bytes_max`.
    pub fn limit_growth(&mut self, kind: LogKind, bytes_max: usize) {
        if self.bytes > bytes_max {
            let len = self.entries(kind).len();
            self.shorten(kind, len.saturating_sub(1));
        }
    }

    pub fn reset(&mut self, kind: LogKind) {
        self.shorten(kind, 0);
    }
}

/// Copies a command for logging. Limits the number and length of the arguments, and redacts those
/// at the `secret` indices.
pub fn shortened_to(
    argv: &[&[u8]],
    secret: &[usize],
    (count_max, bytes_max): (usize, usize),
) -> Vec<Box<[u8]>> {
    let kept = argv.len().min(count_max);
    let mut out: Vec<Box<[u8]>> = Vec::with_capacity(kept);
    for (i, arg) in argv[..kept].iter().enumerate() {
        if i + 1 == kept && argv.len() > kept {
            let more = format!("... ({} more arguments)", argv.len() - kept + 1);
            out.push(more.into_bytes().into());
        } else if secret.contains(&i) {
            out.push(REDACTED.into());
        } else if arg.len() > bytes_max {
            let more = format!("... ({} more bytes)", arg.len() - bytes_max);
            out.push([&arg[..bytes_max], more.as_bytes()].concat().into());
        } else {
            out.push((*arg).into());
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<&[u8]> {
        line.split(' ').map(str::as_bytes).collect()
    }

    fn shortened(argv: &[&[u8]], secret: &[usize]) -> Vec<Box<[u8]>> {
        shortened_to(argv, secret, (32, 128))
    }

    fn hidden(line: &str) -> String {
        let argv = words(line);
        let entry = crate::table::Table::shared().find(&argv).expect(line);
        let secret = super::super::secret_arguments(entry, &argv);
        let kept = shortened(&argv, &secret);
        let kept: Vec<_> = kept.iter().map(|a| String::from_utf8_lossy(a)).collect();
        kept.join(" ")
    }

    #[test]
    fn secrets_are_not_kept() {
        for (line, expect) in [
            ("GET auth", "GET auth"),
            ("AUTH a b", "AUTH (redacted) (redacted)"),
            (
                "HELLO 3 SETNAME auth AUTH a b",
                "HELLO 3 SETNAME auth AUTH (redacted) (redacted)",
            ),
            ("HELLO 3 AUTH", "HELLO 3 AUTH"),
            (
                "MIGRATE h p k 0 1 COPY AUTH2 u p KEYS auth x",
                "MIGRATE h p k 0 1 COPY AUTH2 (redacted) (redacted) KEYS auth x",
            ),
            (
                "MIGRATE h p k 0 1 AUTH p KEYS auth x",
                "MIGRATE h p k 0 1 AUTH (redacted) KEYS auth x",
            ),
            ("ACL SETUSER u >p", "ACL SETUSER (redacted) (redacted)"),
            (
                "CONFIG SET maxmemory 1 RequirePass x",
                "CONFIG SET maxmemory 1 RequirePass (redacted)",
            ),
        ] {
            assert_eq!(hidden(line), expect);
        }
    }

    #[test]
    fn long_commands_are_shortened() {
        let many: Vec<String> = (0..40).map(|i| i.to_string()).collect();
        let many: Vec<&[u8]> = many.iter().map(|s| s.as_bytes()).collect();
        let kept = shortened(&many, &[]);
        assert_eq!(kept.len(), 32);
        assert_eq!(&*kept[31], b"... (9 more arguments)");
        let kept = shortened(&[&[b'A'; 129]], &[]);
        assert_eq!(kept[0].len(), 128 + "... (1 more bytes)".len());
        assert_eq!(shortened(&many[..32], &[])[31], Box::from(*b"31"));
    }

    #[test]
    fn a_log_keeps_the_newest() {
        let mut log = CommandLog::default();
        let limits = LogLimits {
            from: Some(0),
            len: 2,
        };
        for value in 0..5 {
            let entry = LogEntry {
                id: 0,
                at_s: 1,
                value,
                argv: Vec::new(),
                peer: String::new(),
                name: Box::default(),
            };
            log.push(LogKind::Slow, limits, entry);
        }
        let ids: Vec<u64> = log.entries(LogKind::Slow).map(|e| e.id).collect();
        assert_eq!(ids, [4, 3]);
        assert_eq!(log.entries(LogKind::LargeReply).len(), 0);
        log.reset(LogKind::Slow);
        assert_eq!(log.entries(LogKind::Slow).len(), 0);
    }
}
