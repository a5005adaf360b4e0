//! The lines that `CONFIG REWRITE` leaves alone on a node with replicated settings.
//!
//! The password directives keep their startup values while `ACL SETUSER` rotates the password, so
//! the file may be more recent than they are.

use crate::executor::Executor;
use crate::shared_settings::{Map, values_of};
use holdfast_config::{DIRECTIVES, lookup, split_args};

const PASSWORDS: [&str; 2] = ["requirepass", "primaryauth"];

/// Returns what a line configures, if that is one of [`PASSWORDS`].
fn subject(line: &str) -> Option<String> {
    match &split_args(line.trim_start_matches('\u{feff}').trim())?[..] {
        [first, ..] => {
            let name = DIRECTIVES[lookup(first)?].name.trim_end_matches("-file");
            PASSWORDS.contains(&name).then(|| name.into())
        }
        [] => None,
    }
}

fn lines_about(text: &str, name: &str) -> Vec<String> {
    let lines = text
        .lines()
        .filter(|it| subject(it).as_deref() == Some(name));
    lines.map(String::from).collect()
}

fn declares_default_user(line: &str) -> bool {
    let words = split_args(line.trim_start_matches('\u{feff}').trim()).unwrap_or_default();
    matches!(&words[..], [first, name, ..] if first.eq_ignore_ascii_case("user") && name == "default")
}

impl Executor {
    /// Records the passwords among the directives that `CONFIG SET` has just changed.
    pub(super) fn note_set_passwords(&mut self, names: &[&'static str]) {
        if self.shared_settings.feed.is_none() {
            return;
        }
        for name in names.iter().filter(|it| PASSWORDS.contains(it)) {
            // A pipe cannot be read again.
            let path = self.core.config.file().filter(|it| it.is_file());
            let text = path.and_then(|it| self.core.host.read_file(it).ok());
            let lines = lines_about(&String::from_utf8_lossy(&text.unwrap_or_default()), name);
            self.shared_settings.unsaved_passwords.insert(name, lines);
        }
    }

    /// Returns the `user` lines for a rewrite of the file `old`. The default user gets none if
    /// `files` already describe it, because the line would override later edits of the password.
    pub(super) fn users_to_write(&self, old: &str, files: Option<&Map>) -> Vec<String> {
        const KEY: &[u8] = b"user default";
        let mut lines = self.access.user_lines(&self.core);
        let current = values_of(&self.core.config, &self.access.users);
        if files.is_some_and(|files| files.value(KEY) == current.value(KEY))
            && !old.lines().any(declares_default_user)
            && !self.writes_password(old, "requirepass")
        {
            lines.retain(|line| !declares_default_user(line));
        }
        lines
    }

    /// Returns whether the password directive `name` is more recent in memory than in `old`.
    fn writes_password(&self, old: &str, name: &str) -> bool {
        let args = self.core.config.command_line().iter();
        let mut given = args.filter_map(|it| subject(it.strip_prefix("--")?));
        match self.shared_settings.unsaved_passwords.get(name) {
            Some(lines) => *lines == lines_about(old, name),
            None => given.any(|it| it == name),
        }
    }

    /// Returns the rewritten file `new`, with the credentials of `old` that must not change.
    pub(super) fn keep_credentials(&self, old: &str, new: String) -> String {
        // A file that has been deleted is written in full.
        if !self.replicates_settings() || old.is_empty() {
            return new;
        }
        let is_kept = |line: &str| subject(line).is_some_and(|it| !self.writes_password(old, &it));
        let mut kept = old
            .trim_start_matches('\u{feff}')
            .lines()
            .filter(|it| is_kept(it));
        let restore = |line| {
            if is_kept(line) {
                kept.next()
            } else {
                Some(line)
            }
        };
        let mut lines: Vec<_> = new.lines().filter_map(restore).collect();
        lines.extend(kept);
        lines.join("\n") + "\n"
    }
}
