//! `syslog-enabled`: also sends log lines to the syslog socket.

use holdfast_executor::config::Config;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};

const SOCKET: &str = "/dev/log";
/// The facility code of `local0`. `local1` to `local7` follow consecutively.
const LOCAL: u8 = 16;
const USER: u8 = 1;

/// A connection to the syslog daemon.
pub(super) struct Syslog {
    path: PathBuf,
    ident: String,
    facility: u8,
    socket: Mutex<Option<UnixDatagram>>,
}

impl Syslog {
    /// Creates a sink from the `syslog-*` directives, or returns `None` if syslog is disabled.
    pub fn named(config: &Config) -> Option<Syslog> {
        let facility = match config.get("syslog-facility").strip_prefix("local") {
            Some(number) => LOCAL + number.parse::<u8>().unwrap_or(0),
            None => USER,
        };
        let syslog = || Syslog::new(Path::new(SOCKET), config.get("syslog-ident"), facility);
        config.yes("syslog-enabled").then(syslog)
    }

    fn new(path: &Path, ident: &str, facility: u8) -> Syslog {
        Syslog {
            path: path.into(),
            ident: ident.into(),
            facility,
            socket: Mutex::default(),
        }
    }

    /// Sends a line of the given [`rank`](super::rank). The line is dropped if it cannot be sent
    /// without blocking.
    pub fn send(&self, rank: u8, text: &str) {
        let severity = 7 - rank.min(3);
        let priority = self.facility * 8 + severity;
        // The syslog daemon adds the timestamp.
        let line = format!("<{priority}>{}[{}]: {text}", self.ident, std::process::id());
        let mut socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner);
        let is_sent = socket
            .as_ref()
            .is_some_and(|s| s.send(line.as_bytes()).is_ok());
        if !is_sent {
            // The daemon may have restarted, so reconnect and retry once.
            *socket = self.connect().ok();
            if socket
                .as_ref()
                .is_none_or(|s| s.send(line.as_bytes()).is_err())
            {
                super::queue::DROPPED.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    fn connect(&self) -> io::Result<UnixDatagram> {
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        socket.connect(&self.path)?;
        Ok(socket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconnects_after_syslog_restarts() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("log");
        let syslog = Syslog::new(&path, "valkey", LOCAL + 2);
        syslog.send(2, "nobody listens");
        for _ in 0..2 {
            let system = UnixDatagram::bind(&path).expect("bound");
            system.set_nonblocking(true).expect("set");
            for (rank, priority) in [(0, 151), (1, 150), (2, 149), (3, 148)] {
                syslog.send(rank, "a text");
                let mut line = [0; 100];
                let n = system.recv(&mut line).expect("a line");
                let expected = format!("<{priority}>valkey[{}]: a text", std::process::id());
                assert_eq!(String::from_utf8_lossy(&line[..n]), expected);
            }
            std::fs::remove_file(&path).expect("removed");
        }
    }
}
