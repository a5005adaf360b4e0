//! `MONITOR`: who is shown every command that is executed.

use crate::connection::ConnId;
use crate::connection::text::Text;
use crate::core::observer::commandlog::REDACTED;
use crate::core::observer::secret_arguments;
use crate::executor::Executor;
use crate::table::Entry;
use holdfast_engine::Flags;

impl Executor {
    /// Shows a client every command from now on.
    pub(crate) fn start_monitoring(&mut self, id: ConnId) {
        if let Some(c) = self.core.conns.get_mut(id)
            && !c.monitor
        {
            c.monitor = true;
            self.core.observer.monitors.push(id);
            self.core.observer.update();
        }
    }

    /// Shows a client no commands any more.
    pub(crate) fn stop_monitoring(&mut self, id: ConnId) {
        if let Some(c) = self.core.conns.get_mut(id)
            && c.monitor
        {
            c.monitor = false;
            self.core.observer.monitors.retain(|m| *m != id);
            self.core.observer.update();
        }
    }

    /// Shows a command to those who monitor.
    #[inline]
    pub(crate) fn feed_monitors(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) {
        let hidden = Flags::ADMIN.and(Flags::SKIP_MONITOR);
        if !self.core.observer.monitors.is_empty() && !entry.spec.flags.has_any(hidden) {
            self.feed(id, entry, argv);
        }
    }

    /// Shows a command of the primary's stream to those who monitor.
    #[inline]
    pub(crate) fn feed_streamed(&mut self, db: u16, argv: &[&[u8]]) {
        if !self.core.observer.monitors.is_empty() {
            self.feed_of_primary(db, argv);
        }
    }

    #[cold]
    fn feed_of_primary(&mut self, db: u16, argv: &[&[u8]]) {
        let (Some(up), Some(entry)) = (self.following.primary(), self.core.table.find_logged(argv))
        else {
            return;
        };
        let primary = match up.host.contains(':') {
            true => format!("[{}]:{}", up.host, up.port),
            false => format!("{}:{}", up.host, up.port),
        };
        let hidden = Flags::ADMIN.and(Flags::SKIP_MONITOR);
        if entry.runs_scripts || !entry.spec.flags.has_any(hidden) {
            self.show(db, &primary, entry, argv);
        }
    }

    /// Shows a script to those who monitor, before what it does.
    pub(crate) fn feed_script(&mut self, id: ConnId, argv: &[&[u8]]) {
        if !self.core.observer.monitors.is_empty()
            && let Some(entry) = self.core.table.find(argv)
        {
            self.feed(id, entry, argv);
        }
    }

    #[cold]
    fn feed(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) {
        let Some(c) = self.core.conns.get(id) else {
            return;
        };
        let caller = match &c.info.unix_path {
            _ if id == ConnId::SCRIPT => "lua".into(),
            Some(path) => format!("unix:{path}"),
            None => c.info.peer_name(),
        };
        self.show(c.db, &caller, entry, argv);
    }

    fn show(&mut self, db: u16, caller: &str, entry: &Entry, argv: &[&[u8]]) {
        let us = self.core.now.unix_us;
        let (s, us) = (us / 1_000_000, us % 1_000_000);
        let mut line = format!("+{s}.{us:06} [{db} {caller}]");
        let secret = secret_arguments(entry, argv);
        for (i, arg) in argv.iter().enumerate() {
            let shown = if secret.contains(&i) { REDACTED } else { arg };
            line.push(' ');
            repr(shown, &mut line);
        }
        let line = Text::new(line.into_bytes());
        for monitor in self.core.observer.monitors.clone() {
            // What it executes itself is shown behind the reply.
            self.push_with(monitor, crate::connection::output::FREE, |out, blobs, _| {
                line.write_line(out, blobs);
            });
        }
    }
}

/// A string in quotes, with what cannot be printed escaped.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_printed_is_escaped() {
        let mut out = String::new();
        repr(b"a\\\"\n\r\t\x07\x08\x7f\xff z", &mut out);
        assert_eq!(out, r#""a\\\"\n\r\t\a\b\x7f\xff z""#);
    }
}
