//! Server configuration in `valkey.conf` syntax: parsing of files and command-line arguments,
//! `CONFIG GET`, `CONFIG SET` and `CONFIG REWRITE`.
//!
//! [`Config`] holds every directive as a validated, canonical string. The values that the data path
//! needs are parsed once into [`Settings`], so that commands never parse them.

mod checks;
mod conflicts;
pub mod durable_nodes;
mod invisible;
mod machine;
mod mode;
mod modules;
mod password_files;
mod plain_text;
mod previous_release;
mod read;
mod rewrite;
mod set;
mod settings;
mod shared;
mod table;
mod title;
mod values;

pub use checks::is_plain;
pub use holdfast_resp::quoting::{quote, split_bytes};
pub use invisible::invisible_character;
pub use machine::{Machine, is_host_name};
pub use mode::NodeMode;
pub use modules::{NO_MODULES, is_built_in};
pub use password_files::read_passwords;
pub use plain_text::plain_text;
pub use previous_release::{is_unknown_to_1_0, new_command_in};
pub use read::{Commands, ConfigError};
pub use set::SetError;
pub use settings::{
    Allowed, DefragLimits, LogLimits, Observed, OutputLimit, Settings, bloom, cuckoo, series,
};
pub use shared::is_replicated;
pub use table::{
    DEPRECATED, DIRECTIVES, Directive, HIDDEN, IMMUTABLE, Kind, MULTI, OWN, PROTECTED, SENSITIVE,
    Support,
};
pub use values::{parse_memory, split_args};

use holdfast_engine::sha1::sha1;
use std::path::{Path, PathBuf};

/// The values of all directives.
#[derive(Debug, Clone)]
pub struct Config {
    values: Vec<String>,
    /// Whether each directive was set explicitly, by a file, an argument or `CONFIG SET`.
    given: Vec<bool>,
    file: Option<PathBuf>,
    /// The main file and those that it includes.
    loaded_files: Vec<PathBuf>,
    /// The value of `dir` at startup, if `CONFIG SET` has changed it since.
    home: Option<String>,
    /// The value of `dir` when the append-only file was started, if `CONFIG SET` has changed it
    /// since.
    log_home: Option<String>,
    /// Whether the configuration file, as last read or rewritten, sets `replicaof`.
    file_has_primary: bool,
    /// Whether the command line names a primary, or `None` if it does not mention `replicaof`.
    /// Overrides the file.
    argument_has_primary: Option<bool>,
    renames: Vec<(String, String)>,
    users: Vec<Vec<Vec<u8>>>,
    warnings: Vec<String>,
    /// The passwords in `requirepass-file`.
    file_passwords: Vec<String>,
    /// See [`Config::password_file_lines`].
    password_file_lines: Vec<String>,
    /// The command line from which this configuration was read.
    command_line: Vec<String>,
    /// The base of a percentage in `maxmemory`.
    available_memory_bytes: u64,
    /// Whether `witness` is set only because `witness-nodes` names this node.
    is_witness_by_list: bool,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            values: DIRECTIVES.iter().map(|d| d.default.to_string()).collect(),
            given: vec![false; DIRECTIVES.len()],
            file: None,
            loaded_files: Vec::new(),
            home: None,
            log_home: None,
            file_has_primary: false,
            argument_has_primary: None,
            renames: Vec::new(),
            users: Vec::new(),
            warnings: Vec::new(),
            file_passwords: Vec::new(),
            password_file_lines: Vec::new(),
            command_line: Vec::new(),
            available_memory_bytes: 0,
            is_witness_by_list: false,
        }
    }
}

/// Returns `true` if the value of the directive `name` is a secret.
pub fn is_sensitive(name: &[u8]) -> bool {
    let id = std::str::from_utf8(name).ok().and_then(lookup);
    id.is_some_and(|id| DIRECTIVES[id].flags & SENSITIVE != 0)
}

/// Returns the index in [`DIRECTIVES`] for a name or alias, ignoring case.
pub fn lookup(name: &str) -> Option<usize> {
    let lowercase = || name.bytes().map(|it| it.to_ascii_lowercase());
    let exact = DIRECTIVES.binary_search_by(|d| d.name.bytes().cmp(lowercase()));
    let is_alias = |d: &Directive| !d.alias.is_empty() && d.alias.eq_ignore_ascii_case(name);
    exact.ok().or_else(|| DIRECTIVES.iter().position(is_alias))
}

fn id_of(name: &str) -> usize {
    lookup(name).unwrap_or_else(|| panic!("no directive '{name}'"))
}

fn has_wildcard(pattern: &[u8]) -> bool {
    pattern.iter().any(|byte| b"[*?".contains(byte))
}

/// Resolves `path` against the working directory. An empty path means the working directory itself.
fn absolute(path: &str) -> PathBuf {
    let path = Path::new(if path.is_empty() { "." } else { path });
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf())
}

impl Config {
    /// Returns the arguments of each `user` line.
    pub fn users(&self) -> &[Vec<Vec<u8>>] {
        &self.users
    }

    /// Returns the arguments that were passed to [`Config::read`].
    pub fn command_line(&self) -> &[String] {
        &self.command_line
    }

    /// Returns the value of a directive.
    ///
    /// # Panics
    /// Panics if `name` is not in [`DIRECTIVES`].
    pub fn get(&self, name: &str) -> &str {
        &self.values[id_of(name)]
    }

    /// Returns `true` if the directive was set explicitly, by a file, an argument or a command.
    ///
    /// # Panics
    /// Panics if `name` is not in [`DIRECTIVES`].
    pub fn is_given(&self, name: &str) -> bool {
        self.given[id_of(name)]
    }

    /// Returns the password with which this node authenticates to other nodes: `primaryauth`, or
    /// for a durable server `requirepass` as a fallback.
    pub fn password_for_nodes(&self) -> &str {
        match self.get("primaryauth") {
            "" if !self.get("durable-nodes").is_empty() => self.get("requirepass"),
            password => password,
        }
    }

    /// Returns `true` if the directive is set to `yes`.
    pub fn yes(&self, name: &str) -> bool {
        self.get(name) == "yes"
    }

    /// Derives five hash seeds from `hash-seed`: two for keys and three for the elements of large
    /// collections. Returns `None` if it is not set, in which case the seeds must be chosen at
    /// random.
    pub fn hash_numbers(&self) -> Option<[u64; 5]> {
        let seed = self.get("hash-seed").as_bytes();
        (!seed.is_empty()).then(|| hash_numbers(seed))
    }

    /// Returns the value of an integer directive.
    pub fn int(&self, name: &str) -> i64 {
        self.get(name).parse().unwrap_or(0)
    }

    /// Returns the value of a non-negative integer or byte size directive.
    pub fn size(&self, name: &str) -> usize {
        self.get(name).parse().unwrap_or(0)
    }

    /// Returns the absolute path of the configuration file, if there is one.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    fn has_primary(&self) -> bool {
        !self.get("replicaof").is_empty()
    }

    /// Records that the configuration file now matches this configuration.
    pub fn note_file(&mut self) {
        // A durable shard learns its leader from the log, so `rewritten` omits `replicaof`.
        self.file_has_primary = self.has_primary() && self.get("durability") != "quorum";
    }

    /// Records that the configuration file now matches an earlier copy of this configuration.
    pub fn note_file_of(&mut self, mut written: Config) {
        written.note_file();
        self.file_has_primary = written.file_has_primary;
    }

    /// Returns which setting would make this node start as a replica next time, regardless of its
    /// current role: `config-file`, `command-line` or `no`.
    ///
    /// If both set `replicaof`, the file is reported, because it can be rewritten and would
    /// otherwise be overlooked once the command line is changed.
    pub fn starts_as_replica(&self) -> &'static str {
        match (self.argument_has_primary, self.file_has_primary) {
            (None | Some(true), true) => "config-file",
            (Some(true), false) => "command-line",
            _ => "no",
        }
    }

    /// Returns the `rename-command` pairs in order.
    pub fn renames(&self) -> &[(String, String)] {
        &self.renames
    }

    /// Returns the warnings to log once logging is initialized.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the base directory for relative paths. The process never changes its working
    /// directory.
    pub fn dir(&self) -> PathBuf {
        absolute(self.get("dir"))
    }

    /// Returns the value of `dir` at startup, which is where the node's identity is stored.
    fn home(&self) -> &str {
        let moved_from = self.home.as_deref();
        moved_from.unwrap_or_else(|| self.get("dir"))
    }

    /// Resolves a path against the startup directory, which `CONFIG SET dir` does not affect.
    pub fn home_path(&self, relative: &str) -> PathBuf {
        absolute(self.home()).join(relative)
    }

    /// Returns the base directory of the append-only file, which `CONFIG SET dir` does not move.
    fn log_home(&self) -> &str {
        let moved_from = self.log_home.as_deref();
        moved_from.unwrap_or_else(|| self.get("dir"))
    }

    /// Resolves a path against the base directory of the append-only file.
    pub fn log_path(&self, relative: &str) -> PathBuf {
        absolute(self.log_home()).join(relative)
    }

    /// Resolves a path against [`Config::dir`].
    pub fn path(&self, relative: &str) -> PathBuf {
        self.dir().join(relative)
    }

    /// The directory that holds one subdirectory for the log of each shard.
    pub fn raft_dir(&self) -> PathBuf {
        self.path("raft")
    }

    /// The file in which a durable node saves its keys if its log is lost.
    ///
    /// A node without peers uses `dbfilename`, with which it refuses to start empty. Any other node
    /// may start and copy the data from a peer, but does not bootstrap a new server.
    pub fn rescue_file(&self) -> PathBuf {
        match self.yes("cluster-enabled") || !self.get("durable-nodes").is_empty() {
            true => self.path("rescued.rdb"),
            false => self.path(self.get("dbfilename")),
        }
    }
}

/// Like [`Config::hash_numbers`], but for an arbitrary secret.
pub fn hash_numbers(secret: &[u8]) -> [u64; 5] {
    [0, 1, 2, 3, 4].map(|n: u8| {
        let digest = sha1(&[&[n][..], secret].concat());
        let number = digest.first_chunk().map_or(0, |b| u64::from_le_bytes(*b));
        // The seeds are used as multipliers, so they must not be zero.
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
    fn hash_seed_is_deterministic() {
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
