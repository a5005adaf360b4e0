//! Finds what the previous release rejects or misreads: commands, and text in a node's files that
//! prevents a rollback.

use super::rewrite::{MARK, marked};
use super::{Config, DIRECTIVES, plain_text};
use std::io;
use std::path::Path;

#[derive(Clone, Copy, PartialEq)]
enum Contents {
    Directives,
    Users,
    Passwords,
    Pem,
}

/// Release 1.0 has the first of these, and earlier releases have none.
const NEW_COMMANDS: [&str; 7] = [
    "holdfast|finalize",
    "blmovem",
    "config|info",
    "ft.aliaslist",
    "lmovem",
    "sdiffcard",
    "sunioncard",
];

/// Returns a command that ACL `rules` name and the previous release lacks, which may be 1.0.
pub fn new_command_in(rules: &[u8], is_1_0: bool) -> Option<&'static str> {
    let mut words = rules.split(u8::is_ascii_whitespace);
    words.find_map(|word| {
        let word = String::from_utf8_lossy(word);
        let name = word
            .trim_matches(['(', ')', '"', '\''])
            .strip_prefix(['+', '-'])?;
        let mut lacking = NEW_COMMANDS.into_iter().skip(usize::from(is_1_0));
        lacking.find(|it| it.eq_ignore_ascii_case(name))
    })
}

/// Returns whether release 1.0 refuses to queue a command with this full name and number of words.
pub fn is_unknown_to_1_0(name: &str, words: usize) -> bool {
    NEW_COMMANDS[1..].contains(&name) || matches!(name, "move" | "sismember") && words > 3
}

/// Returns the edit after which the previous release can read `line`.
fn edit_of_line(contents: Contents, line: &[u8]) -> Option<String> {
    let first = line.trim_ascii().split(u8::is_ascii_whitespace).next()?;
    let is = |name: &str| first.eq_ignore_ascii_case(name.as_bytes());
    match contents {
        Contents::Users | Contents::Passwords if first.starts_with(b"#") => {
            Some("remove the comment".into())
        }
        Contents::Directives if marked().any(is) => Some(format!("prepend '{MARK}'")),
        Contents::Directives | Contents::Users if is("user") => {
            new_command_in(line, false).map(|name| format!("remove the rule for '{name}'"))
        }
        _ => None,
    }
}

/// Returns the first edit that `file` needs.
fn edit_of_file(contents: Contents, file: &[u8]) -> Option<String> {
    let file = file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file);
    let lines = |text| <[u8]>::split(text, |it| *it == b'\n').map(<[u8]>::trim_ascii);
    let text = plain_text(file).unwrap_or_default();
    if !lines(file).eq(lines(&text)) {
        return Some("save it as UTF-8 with LF line endings and no byte order mark".into());
    }
    // A generated password may start with `#`.
    if contents == Contents::Passwords && lines(file.trim_ascii()).count() == 1 {
        return None;
    }
    let mut numbered = lines(file).zip(1..);
    numbered.find_map(|(line, at)| Some(format!("{} on line {at}", edit_of_line(contents, line)?)))
}

impl Config {
    /// Like [`Config::rollback_edits`], for release 1.0, which only lacks some directives and
    /// commands.
    pub fn edits_for_1_0(&self, read: impl Fn(&Path) -> io::Result<Vec<u8>>) -> Vec<String> {
        let lacking = |text: &[u8]| {
            let first = text.trim_ascii().split(u8::is_ascii_whitespace).next()?;
            let mut names = marked().filter(|it| *it != "upgrade-finalize-seconds");
            names.find(|it| first.eq_ignore_ascii_case(it.as_bytes()))
        };
        let edit = |line: &[u8]| match lacking(line) {
            Some(_) => Some(format!("prepend '{MARK}'")),
            None if line.trim_ascii().starts_with(b"#") => None,
            None => new_command_in(line, true).map(|it| format!("remove the rule for '{it}'")),
        };
        let users = Some(self.get("aclfile")).filter(|it| !it.is_empty());
        let files = (self.loaded_files.iter().cloned()).chain(users.map(|it| self.home_path(it)));
        let in_files = files.filter_map(|path| {
            let Ok(file) = read(&path) else {
                return Some(format!("{}: make it readable", path.display()));
            };
            let text = plain_text(&file).unwrap_or_default();
            let mut lines = text.split(|it| *it == b'\n').zip(1..);
            let (edit, at) = lines.find_map(|(line, at)| Some((edit(line)?, at)))?;
            Some(format!("{}: {edit} on line {at}", path.display()))
        });
        let names = self.command_line.iter().filter_map(|it| {
            let name = it.strip_prefix("--").and_then(|it| lacking(it.as_bytes()));
            name.or(new_command_in(it.as_bytes(), true))
        });
        in_files
            .chain(names.map(|it| format!("command line: remove '{it}'")))
            .collect()
    }

    /// Returns the edits that the command line and the files need before a rollback, at most one
    /// per file. `read` returns a file's current contents.
    pub fn rollback_edits(&self, read: impl Fn(&Path) -> io::Result<Vec<u8>>) -> Vec<String> {
        let uses_tls =
            self.int("tls-port") != 0 || self.yes("tls-cluster") || self.yes("tls-replication");
        let has_client_identity = ["tls-client-cert-file", "tls-client-key-file"]
            .iter()
            .all(|name| !self.get(name).is_empty());
        let pem = |path: &str| (Contents::Pem, self.home_path(path));
        let named = DIRECTIVES.iter().zip(&self.values);
        let named = named.filter_map(|(directive, path)| match directive.name {
            _ if path.is_empty() => None,
            "aclfile" => Some((Contents::Users, self.home_path(path))),
            "requirepass-file" | "primaryauth-file" => Some((Contents::Passwords, path.into())),
            "tls-cert-file" | "tls-key-file" | "tls-ca-cert-file" => uses_tls.then(|| pem(path)),
            "tls-client-cert-file" | "tls-client-key-file" => {
                (uses_tls && has_client_identity).then(|| pem(path))
            }
            "ldap.tls_ca_cert_path" | "ldap.tls_cert_path" | "ldap.tls_key_path" => {
                (!self.get("ldap.servers").is_empty()).then(|| pem(path))
            }
            _ => None,
        });
        let loaded = self.loaded_files.iter();
        let files = loaded.map(|path| (Contents::Directives, path.clone()));
        let in_files = files.chain(named).filter_map(|(contents, path)| {
            let edit = match read(&path) {
                Ok(file) => edit_of_file(contents, &file)?,
                Err(_) => "make it readable".into(),
            };
            Some(format!("{}: {edit}", path.display()))
        });
        let in_arguments = self.command_line.iter().filter_map(|argument| {
            let option = argument.strip_prefix("--").unwrap_or_default();
            let name = marked().find(|it| option.starts_with(it));
            let rule = new_command_in(argument.as_bytes(), false);
            Some(format!("command line: remove '{}'", name.or(rule)?))
        });
        in_files.chain(in_arguments).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Contents::{Directives, Passwords, Pem, Users};
    use super::*;

    #[test]
    fn text_that_the_previous_release_reads_needs_no_edit() {
        for (contents, file) in [
            (Directives, ""),
            (Directives, "\u{feff}# why\r\nport 1\r\n"),
            (Directives, "#holdfast: upgrade-finalize-seconds 0\n"),
            (Directives, "# user a +holdfast|finalize\n"),
            (Users, "user a #00 +holdfast|report ~holdfast|finalize\n"),
            (Passwords, "#generated\n"),
            (Passwords, "one\nupgrade-finalize-seconds\n"),
            (Pem, "# Issuer\n-----BEGIN CERTIFICATE-----\n"),
        ] {
            assert_eq!(edit_of_file(contents, file.as_bytes()), None, "{file}");
        }
    }

    #[test]
    fn other_text_is_reported_with_its_line() {
        for (contents, file, edit) in [
            (Directives, "\n Upgrade-Finalize-Seconds 0", ": ' on line 2"),
            (Directives, "user a \"-holdfast|finalize\"", "the rule"),
            (Directives, "# why\rport 1\r", "LF line endings"),
            (Directives, "port 1\n\u{feff}hz 5\n", "byte order mark"),
            (Users, "user a (+HOLDFAST|FINALIZE)", "the rule"),
            (Users, "user a\n\n  # why\n", "comment on line 3"),
            (Passwords, "# why\nsecret\n", "comment on line 1"),
            (Pem, "-\0-\0", "UTF-8"),
        ] {
            let found = edit_of_file(contents, file.as_bytes()).expect(file);
            assert!(found.contains(edit), "{file}: {found}");
        }
    }

    #[test]
    fn release_1_0_rejects_rules_for_newer_commands() {
        let mut config = Config::default();
        config.note("aclfile", "/users".into());
        let file = b"user a +holdfast|finalize\n# +lmovem\nuser b -LMOVEM";
        let edits = config.edits_for_1_0(|_| Ok(file.into()));
        assert_eq!(edits, ["/users: remove the rule for 'lmovem' on line 3"]);
    }

    #[test]
    fn unused_tls_files_are_not_checked() {
        let mut config = Config::default();
        for name in ["cert", "client-cert", "dh-params"] {
            config.note(&format!("tls-{name}-file"), format!("/{name}"));
        }
        config.note("ldap.tls_cert_path", "/ldap".into());
        let edits = |it: &Config| it.rollback_edits(|_| Err(io::ErrorKind::NotFound.into()));
        assert!(edits(&config).is_empty());
        config.note("tls-port", "6380".into());
        assert_eq!(edits(&config), ["/cert: make it readable"]);
        config.note("tls-client-key-file", "/client-key".into());
        assert_eq!(edits(&config).len(), 3);
    }

    #[test]
    fn arguments_and_named_files_are_checked() {
        let mut config = Config::default();
        config.note("aclfile", "/users".into());
        config.note("primaryauth-file", "/password".into());
        config.command_line = vec!["--upgrade-finalize-seconds".into(), "0".into()];
        let edits = [
            "/users: remove the comment on line 2",
            "/password: remove the comment on line 2",
            "command line: remove 'upgrade-finalize-seconds'",
        ];
        assert_eq!(config.rollback_edits(|_| Ok(b"a\n# b".into())), edits);
        let edits = config.rollback_edits(|_| Err(io::ErrorKind::PermissionDenied.into()));
        assert_eq!(edits[0], "/users: make it readable");
    }
}
