//! `MONITOR` support: streams executed commands to monitoring clients.

use crate::connection::ConnId;
use crate::connection::text::Text;
use crate::core::Core;
use crate::core::observer::commandlog::REDACTED;
use crate::core::observer::{Observer, secret_arguments};
use crate::table::Entry;
use holdfast_engine::Flags;
use holdfast_resp::{Memory, UNCHECKED_BYTES};

/// The arguments of one line, and one turn's lines for other nodes, may each take this fraction of
/// the free memory. Escaping can quadruple them, and every link copies them.
const ROOM_DIVISOR: usize = 32;

/// Appends `bytes` as a quoted string, escaping unprintable characters.
fn repr(bytes: &[u8], out: &mut String) {
    out.push('"');
    for b in bytes {
        match b {
            b'\\' | b'"' => {
                out.push('\\');
                out.push(*b as char);
            }
            b'\n' => out.push_str("\\n"),
            b'\r' => out.push_str("\\r"),
            b'\t' => out.push_str("\\t"),
            0x07 => out.push_str("\\a"),
            0x08 => out.push_str("\\b"),
            0x20..=0x7e => out.push(*b as char),
            _ => out.push_str(&format!("\\x{b:02x}")),
        }
    }
    out.push('"');
}

/// The lines that wait to be sent to other nodes and proxies.
#[derive(Debug, Default)]
pub(super) struct Lines {
    lines: Vec<Vec<u8>>,
    bytes: usize,
}

impl Observer {
    /// Returns whether a local client is in `MONITOR` mode.
    pub(crate) fn has_own_monitors(&self) -> bool {
        !self.monitors.is_empty()
    }

    /// Takes the lines recorded for other nodes and proxies since the last call.
    pub(crate) fn take_monitor_lines(&mut self) -> Vec<Vec<u8>> {
        let lines = self.monitor_lines.as_mut().map(std::mem::take);
        lines.unwrap_or_default().lines
    }

    /// Starts or stops recording lines for other nodes and proxies.
    pub(crate) fn record_monitor_lines(&mut self, records: bool) {
        if records != self.monitor_lines.is_some() {
            self.monitor_lines = records.then(Lines::default);
            self.update();
        }
    }
}

impl Core {
    /// Puts a client into `MONITOR` mode.
    pub(crate) fn start_monitoring(&mut self, id: ConnId) {
        if let Some(c) = self.conns.get_mut(id)
            && !c.role.is_monitor()
        {
            c.role.set_monitor(true);
            self.observer.monitors.push(id);
            self.observer.update();
        }
    }

    /// Takes a client out of `MONITOR` mode.
    pub(crate) fn stop_monitoring(&mut self, id: ConnId) {
        if let Some(c) = self.conns.get_mut(id)
            && c.role.is_monitor()
        {
            c.role.set_monitor(false);
            self.observer.monitors.retain(|m| *m != id);
            self.observer.update();
        }
    }

    /// Sends a command to all monitors, unless its flags exclude it.
    #[inline]
    pub(crate) fn feed_monitors(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) {
        let hidden = Flags::ADMIN.and(Flags::SKIP_MONITOR);
        if self.observer.is_monitored() && !entry.spec.flags.has_any(hidden) {
            self.feed_of_client(id, entry, argv);
        }
    }

    /// Sends a script invocation to all monitors, ahead of the commands that the script executes.
    pub(crate) fn feed_script(&mut self, id: ConnId, argv: &[&[u8]]) {
        if self.observer.is_monitored()
            && let Some(entry) = self.table.find(argv)
        {
            self.feed_of_client(id, entry, argv);
        }
    }

    #[cold]
    fn feed_of_client(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) {
        let Some(c) = self.conns.get(id) else {
            return;
        };
        let caller = match &c.info.unix_path {
            _ if id == ConnId::SCRIPT => "lua".into(),
            Some(path) => format!("unix:{path}"),
            None => c.info.peer_name(),
        };
        self.show_monitors(c.db, &caller, entry, argv);
    }

    pub(crate) fn show_monitors(&mut self, db: u16, caller: &str, entry: &Entry, argv: &[&[u8]]) {
        let us = self.now.unix_us;
        let (s, us) = (us / 1_000_000, us % 1_000_000);
        let mut line = format!("+{s}.{us:06} [{db} {caller}]");
        let secret = secret_arguments(entry, argv);
        let bytes_max = (self.host.room() / ROOM_DIVISOR).max(UNCHECKED_BYTES);
        for (i, arg) in argv.iter().enumerate() {
            let shown = if secret.contains(&i) { REDACTED } else { arg };
            line.push(' ');
            if line.len() + shown.len() > bytes_max {
                line += &format!("\"... ({} more arguments)\"", argv.len() - i);
                break;
            }
            repr(shown, &mut line);
        }
        // Lines are dropped here as they are on a congested link.
        if let Some(recorded) = &mut self.observer.monitor_lines
            && recorded.bytes < bytes_max
        {
            recorded.bytes += line.len();
            recorded.lines.push(line.clone().into_bytes());
        }
        self.show_monitor_line(line.into_bytes());
    }

    /// Sends a line to the local monitors.
    pub(crate) fn show_monitor_line(&mut self, line: Vec<u8>) {
        let line = Text::new(line);
        for monitor in self.observer.monitors.clone() {
            // A monitor sees its own commands after their replies.
            self.push_with(monitor, crate::connection::output::FREE, |out, blobs, _| {
                line.write_line(out, blobs);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprintable_bytes_are_escaped() {
        let mut out = String::new();
        repr(b"a\\\"\n\r\t\x07\x08\x7f\xff z", &mut out);
        assert_eq!(out, r#""a\\\"\n\r\t\a\b\x7f\xff z""#);
    }
}
