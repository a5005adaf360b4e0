//! Configuration in `valkey.conf` syntax: read from a file and from arguments, shown and changed by
//! `CONFIG`, written back by `CONFIG REWRITE`.
//!
//! [`Config`] holds every directive as a checked, canonical string. What the data path needs of it is
//! derived once into [`Settings`], so that no command parses a string.

mod checks;
mod conflicts;
pub mod durable_nodes;
mod mode;
mod plain_text;
mod read;
mod rewrite;
mod set;
mod settings;
mod table;
mod title;
mod values;

pub use checks::is_plain;
pub use mode::NodeMode;
pub use plain_text::plain_text;
pub use read::{Commands, ConfigError, NO_MODULES};
pub use set::SetError;
pub use settings::{
    Allowed, DefragLimits, LogLimits, Observed, OutputLimit, Settings, bloom, cuckoo, series,
};
pub use table::{
    DEPRECATED, DIRECTIVES, Directive, HIDDEN, IMMUTABLE, Kind, MULTI, OWN, PROTECTED, SENSITIVE,
    Support,
};
pub use values::{parse_memory, quote, split_args, split_bytes};

use holdfast_engine::sha1::sha1;
use std::path::{Path, PathBuf};

/// The values of all directives.
#[derive(Debug, Clone)]
pub struct Config {
    values: Vec<String>,
    /// Which directives a file, an argument or `CONFIG SET` has set.
    given: Vec<bool>,
    file: Option<PathBuf>,
    /// `dir` at the start, if `CONFIG SET` has named another one since.
    home: Option<String>,
    /// `dir` when the append-only file was begun, likewise.
    log_home: Option<String>,
    /// The file has a primary, as it was read or written last.
    file_has_primary: bool,
    /// Whether the command line has one, if it says anything of that. It wins over the file.
    argument_has_primary: Option<bool>,
    renames: Vec<(String, String)>,
    users: Vec<Vec<Vec<u8>>>,
    warnings: Vec<String>,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            values: DIRECTIVES.iter().map(|d| d.default.to_string()).collect(),
            given: vec![false; DIRECTIVES.len()],
            file: None,
            home: None,
            log_home: None,
            file_has_primary: false,
            argument_has_primary: None,
            renames: Vec::new(),
            users: Vec::new(),
            warnings: Vec::new(),
        }
    }
}

/// Whether the value of a directive is a secret.
pub fn is_sensitive(name: &[u8]) -> bool {
    let id = std::str::from_utf8(name).ok().and_then(lookup);
    id.is_some_and(|id| DIRECTIVES[id].flags & SENSITIVE != 0)
}

/// The directive of a name or alias, whatever its case.
pub fn lookup(name: &str) -> Option<usize> {
    let exact = DIRECTIVES.binary_search_by(|d| {
        d.name
            .bytes()
            .cmp(name.bytes().map(|b| b.to_ascii_lowercase()))
    });
    exact.ok().or_else(|| {
        DIRECTIVES
            .iter()
            .position(|d| !d.alias.is_empty() && d.alias.eq_ignore_ascii_case(name))
    })
}

fn has_wildcard(pattern: &[u8]) -> bool {
    pattern.iter().any(|byte| b"[*?".contains(byte))
}

/// A path from where this process was started. Nothing stands for that directory.
fn absolute(path: &str) -> PathBuf {
    let path = Path::new(if path.is_empty() { "." } else { path });
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf())
}

impl Config {
    /// The `user` lines, without that word.
    pub fn users(&self) -> &[Vec<Vec<u8>>] {
        &self.users
    }

    /// The value of a directive of [`DIRECTIVES`].
    ///
    /// # Panics
    /// If there is no such directive: a mistake in this program.
    pub fn get(&self, name: &str) -> &str {
        match lookup(name) {
            Some(id) => &self.values[id],
            None => panic!("no directive '{name}'"),
        }
    }

    /// Whether a directive was set, by a file, an argument or a command.
    ///
    /// # Panics
    /// As [`Config::get`].
    pub fn is_given(&self, name: &str) -> bool {
        match lookup(name) {
            Some(id) => self.given[id],
            None => panic!("no directive '{name}'"),
        }
    }

    /// The password that this node shows to other nodes. Those of a durable server have one for all.
    pub fn password_for_nodes(&self) -> &str {
        match self.get("primaryauth") {
            "" if !self.get("durable-nodes").is_empty() => self.get("requirepass"),
            password => password,
        }
    }

    /// Whether a directive is `yes`.
    pub fn yes(&self, name: &str) -> bool {
        self.get(name) == "yes"
    }

    /// Numbers that follow from `hash-seed`: two to hash keys with, and three for what large
    /// collections hold. `None`: it is not set, and they are to be drawn.
    pub fn hash_numbers(&self) -> Option<[u64; 5]> {
        let seed = self.get("hash-seed").as_bytes();
        (!seed.is_empty()).then(|| hash_numbers(seed))
    }

    /// A directive that is a number.
    pub fn int(&self, name: &str) -> i64 {
        self.get(name).parse().unwrap_or(0)
    }

    /// A number that cannot be negative, or a number of bytes.
    pub fn size(&self, name: &str) -> usize {
        self.get(name).parse().unwrap_or(0)
    }

    /// The file that the configuration was read from, if any; absolute.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    fn has_primary(&self) -> bool {
        !self.get("replicaof").is_empty()
    }

    /// The file says what this configuration does.
    pub fn note_file(&mut self) {
        // The log of a durable shard knows whom that follows: see `rewritten`.
        self.file_has_primary = self.has_primary() && self.get("durability") != "quorum";
    }

    /// What has the next start follow a primary, whatever this process does now: `config-file` or
    /// `command-line`, else `no`. If both do, it is the file. That can be written anew, and would
    /// be overlooked once the command line is changed.
    pub fn starts_as_replica(&self) -> &'static str {
        match (self.argument_has_primary, self.file_has_primary) {
            (None | Some(true), true) => "config-file",
            (Some(true), false) => "command-line",
            _ => "no",
        }
    }

    /// `rename-command` pairs, in order.
    pub fn renames(&self) -> &[(String, String)] {
        &self.renames
    }

    /// What should be said in the log once logging works.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The directory that relative paths are meant from. The process does not change its own.
    pub fn dir(&self) -> PathBuf {
        absolute(self.get("dir"))
    }

    /// `dir` at the start: where a node keeps what it is.
    fn home(&self) -> &str {
        let moved_from = self.home.as_deref();
        moved_from.unwrap_or_else(|| self.get("dir"))
    }

    /// A path from there. `CONFIG SET dir` does not move it.
    pub fn home_path(&self, relative: &str) -> PathBuf {
        absolute(self.home()).join(relative)
    }

    /// Where the append-only file is. `CONFIG SET dir` does not move it.
    fn log_home(&self) -> &str {
        let moved_from = self.log_home.as_deref();
        moved_from.unwrap_or_else(|| self.get("dir"))
    }

    /// A path from there.
    pub fn log_path(&self, relative: &str) -> PathBuf {
        absolute(self.log_home()).join(relative)
    }

    /// A path of the configuration, taken from [`Config::dir`] if it is relative.
    pub fn path(&self, relative: &str) -> PathBuf {
        self.dir().join(relative)
    }

    /// The directory that holds one subdirectory for the log of each shard.
    pub fn raft_dir(&self) -> PathBuf {
        self.path("raft")
    }
}

/// As [`Config::hash_numbers`], for any secret.
pub fn hash_numbers(secret: &[u8]) -> [u64; 5] {
    [0, 1, 2, 3, 4].map(|n: u8| {
        let digest = sha1(&[&[n][..], secret].concat());
        let number = digest.first_chunk().map_or(0, |b| u64::from_le_bytes(*b));
        // Zero would swallow what it is multiplied with.
        number | 1
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_sorted_and_its_defaults_are_valid() {
        for pair in DIRECTIVES.windows(2) {
            assert!(
                pair[0].name < pair[1].name,
                "{} {}",
                pair[0].name,
                pair[1].name
            );
        }
        for d in DIRECTIVES {
            let words: Vec<&str> = if d.flags & MULTI != 0 {
                d.default.split(' ').collect()
            } else {
                vec![d.default]
            };
            assert_eq!(
                values::canonical(d, &words, d.default).as_deref(),
                Ok(d.default),
                "{}",
                d.name
            );
        }
    }

    #[test]
    fn a_hash_seed_gives_the_same_numbers_everywhere() {
        let numbers = |seed: &str| {
            let mut c = Config::default();
            c.force("hash-seed", seed).expect("a seed");
            c.hash_numbers()
        };
        assert_eq!(numbers(""), None);
        let all = numbers("a").expect("numbers");
        assert_eq!(numbers("a"), Some(all));
        let other = numbers("b").expect("numbers");
        let different: std::collections::BTreeSet<u64> = all.into_iter().chain(other).collect();
        assert_eq!(different.len(), 10);
    }
}
