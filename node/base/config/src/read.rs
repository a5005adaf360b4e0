//! Reads the configuration from the command line, the configuration file and included files.

mod node_lists;

use super::conflicts::idle_warning;
use super::invisible::invisible_character;
use super::modules::is_module_tuning;
use super::rewrite::unmarked;
use super::{
    Config, DIRECTIVES, Kind, MULTI, absolute, has_wildcard, lookup, plain_text, quote, split_args,
    split_bytes, table, values,
};
use node_lists::NodeLists;
use std::ffi::OsString;
use std::fmt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// The maximum nesting depth of `include`.
const INCLUDE_DEPTH_MAX: usize = 16;

/// Validates the directives that refer to commands, since this crate does not know the command
/// table.
pub trait Commands {
    /// Validates all `rename-command` lines read so far, given as `(old, new)` pairs.
    ///
    /// # Errors
    /// Returns the problem with the last line.
    fn check_renames(&self, renames: &[(String, String)]) -> Result<(), String>;

    /// Validates the arguments of a `user` line, given the arguments of the earlier `user` lines.
    ///
    /// # Errors
    /// Returns the problem with the line.
    fn check_user(&self, before: &[Vec<Vec<u8>>], words: &[Vec<u8>]) -> Result<(), String>;
}

/// A configuration error, with its location and a reason in Valkey's wording.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// The file, or `None` for the command line.
    pub file: Option<PathBuf>,
    /// The 1-based line number, or 0 if the error is not tied to a line.
    pub line: usize,
    pub text: String,
    pub reason: String,
}

impl ConfigError {
    /// Creates an error that is not tied to a line.
    fn new(file: Option<&Path>, reason: impl Into<String>) -> ConfigError {
        ConfigError {
            file: file.map(Path::to_owned),
            line: 0,
            text: String::new(),
            reason: reason.into(),
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = env!("CARGO_PKG_VERSION");
        writeln!(f, "\n*** FATAL CONFIG FILE ERROR (Version {version}) ***")?;
        match (self.file.as_ref().map(|it| it.display()), self.line) {
            (Some(file), 0) => writeln!(f, "Reading the configuration file '{file}'")?,
            (Some(file), n) => writeln!(f, "Reading the configuration file '{file}', at line {n}")?,
            (None, _) => writeln!(f, "Reading the command-line arguments")?,
        }
        if self.file.is_none() || self.line > 0 {
            writeln!(f, ">>> '{}'", self.text)?;
        }
        write!(f, "{}", self.reason)
    }
}

impl std::error::Error for ConfigError {}

/// Adds to the reason for rejecting `line` what a reader cannot see in it.
fn explained(reason: String, line: &[u8]) -> String {
    match invisible_character(line) {
        Some(found) => format!("{reason}\nThe line contains {found}"),
        None => reason,
    }
}

/// Converts command-line arguments to configuration file lines.
///
/// An argument starting with `--` begins a new line and may include values. If it is only a name,
/// the next argument is its value, even if that starts with `--`.
fn options_as_lines<S: AsRef<str>>(args: &[S]) -> String {
    let mut out = String::new();
    let mut name_may_stand = true;
    for (i, arg) in args.iter().enumerate() {
        let arg = arg.as_ref();
        let option = arg.strip_prefix("--").filter(|_| name_may_stand);
        let Some(option) = option else {
            out.push_str(&quote(arg));
            out.push(' ');
            name_may_stand = true;
            continue;
        };
        if !out.is_empty() {
            out.push('\n');
        }
        out.push_str(option);
        out.push(' ');
        name_may_stand = split_args(option).is_none_or(|words| words.len() != 1);
        // `--save` without a value means no save points.
        let next = args.get(i + 1).map(AsRef::as_ref);
        if option.eq_ignore_ascii_case("save") && next.is_none_or(|n| n.starts_with("--")) {
            out.push_str("\"\"");
            name_may_stand = true;
        }
    }
    out
}

/// Returns the files that match a glob pattern, sorted by name. As in a shell, wildcards do not
/// match a leading dot. This skips the hidden files that editors and container volume mounts
/// create. A plain path is returned even if it is missing, so that reading it fails.
fn matching_files(pattern: &str) -> Vec<PathBuf> {
    if !has_wildcard(pattern.as_bytes()) {
        return vec![pattern.into()];
    }
    let mut found = vec![PathBuf::new()];
    for part in Path::new(pattern) {
        let glob = part.as_encoded_bytes();
        if !has_wildcard(glob) {
            found.iter_mut().for_each(|path| path.push(part));
            continue;
        }
        let is_meant = |name: &OsString| {
            let name = name.as_encoded_bytes();
            let is_hidden = name.starts_with(b".") && !glob.starts_with(b".");
            !is_hidden && holdfast_engine::glob::matches(glob, name)
        };
        let inside = |dir: PathBuf| {
            // As in Valkey, an unreadable directory yields no matches.
            let entries = std::fs::read_dir(Path::new(".").join(&dir));
            let names = entries.into_iter().flatten().flatten();
            let names = names.map(|entry| entry.file_name()).filter(is_meant);
            names.map(|name| dir.join(name)).collect::<Vec<PathBuf>>()
        };
        found = found.into_iter().flat_map(inside).collect();
    }
    found.retain(|path| path.exists());
    found.sort();
    found
}

impl Config {
    /// Reads the configuration from the command-line arguments `[file] [--directive value …]`,
    /// without the program name. Later settings override earlier ones, and arguments override the
    /// file. Lists of nodes accumulate: see `node_lists`.
    ///
    /// # Errors
    /// Returns the first invalid line or argument.
    pub fn read<S: AsRef<str>>(args: &[S], commands: &dyn Commands) -> Result<Config, ConfigError> {
        let (mut config, mut lists) = (Config::default(), NodeLists::default());
        let mut rest = args;
        if let Some(first) = args.first().map(AsRef::as_ref)
            && !first.starts_with("--")
        {
            // As in Valkey, `-` means stdin, which cannot be rewritten.
            let is_input = first == "-";
            let path = Path::new(if is_input { "/dev/stdin" } else { first });
            config.load_file(path, 0, commands, &mut lists)?;
            config.file = (!is_input).then(|| absolute(first));
            rest = &args[1..];
        }
        config.note_file();
        for line in options_as_lines(rest).lines() {
            let line = line.trim();
            let fail = |reason: String| ConfigError {
                text: line.to_string(),
                ..ConfigError::new(None, explained(reason, line.as_bytes()))
            };
            let words = split_args(line)
                .ok_or_else(|| fail("Unbalanced quotes in configuration line".into()))?;
            if !words.is_empty() {
                config.take(line, &words, 0, commands).map_err(fail)?;
                lists.note(&config, &words[0], None);
                if lookup(&words[0]) == lookup("replicaof") {
                    config.argument_has_primary = Some(config.has_primary());
                }
            }
        }
        lists.apply(&mut config);
        config.command_line = args.iter().map(|arg| arg.as_ref().to_owned()).collect();
        let checked = config.read_password_files().and_then(|()| config.check());
        checked.map_err(|reason| ConfigError::new(config.file(), reason))?;
        // Warn about these last, because their effect depends on `durability`, which may be set
        // after them.
        for name in ["save", "appendonly", "cluster-replica-no-failover"] {
            if config.is_given(name) {
                let warning = config.idle_warning(name);
                config.warnings.extend(warning);
            }
        }
        Ok(config)
    }

    /// Returns whether the main file or an included one is a pipe, which cannot be read twice.
    pub fn has_read_pipe(&self) -> bool {
        let mut files = self.loaded_files.iter().filter_map(|it| it.metadata().ok());
        files.any(|it| it.file_type().is_fifo())
    }

    fn load_file(
        &mut self,
        path: &Path,
        depth: usize,
        commands: &dyn Commands,
        lists: &mut NodeLists,
    ) -> Result<(), ConfigError> {
        let unreadable = |reason: String| ConfigError::new(Some(path), reason);
        let file = std::fs::read(path).map_err(|e| {
            let path = path.display();
            unreadable(format!("Fatal error, can't open config file '{path}': {e}"))
        })?;
        let text = plain_text(&file).map_err(|e| unreadable(e.into()))?;
        self.loaded_files.push(path.to_owned());
        for (i, line) in text.split(|byte| *byte == b'\n').enumerate() {
            let bytes = unmarked(line.trim_ascii());
            // Comments may use any encoding.
            if bytes.is_empty() || bytes.starts_with(b"#") {
                continue;
            }
            let fail = |reason: String| ConfigError {
                line: i + 1,
                text: String::from_utf8_lossy(bytes).into_owned(),
                ..ConfigError::new(Some(path), explained(reason, line))
            };
            let line = std::str::from_utf8(bytes)
                .map_err(|_| fail("The line is not UTF-8 text".into()))?
                .trim();
            let words = split_args(line)
                .ok_or_else(|| fail("Unbalanced quotes in configuration line".into()))?;
            if words.is_empty() {
                continue;
            }
            if words[0].eq_ignore_ascii_case("include") && words.len() == 2 {
                if depth == INCLUDE_DEPTH_MAX {
                    return Err(fail("Too many nested includes".into()));
                }
                for file in matching_files(&words[1]) {
                    self.load_file(&file, depth + 1, commands, lists)?;
                }
                continue;
            }
            self.take(line, &words, i + 1, commands).map_err(fail)?;
            lists.note(self, &words[0], Some(path));
        }
        Ok(())
    }

    /// Applies one configuration line, given as raw `text` and as its parsed `words`.
    fn take(
        &mut self,
        text: &str,
        words: &[String],
        line: usize,
        commands: &dyn Commands,
    ) -> Result<(), String> {
        match (words[0].to_ascii_lowercase().as_str(), words.len()) {
            ("user", 2..) => {
                // User names and patterns need not be UTF-8.
                let words = split_bytes(text.as_bytes()).unwrap_or_default();
                commands.check_user(&self.users, &words[1..])?;
                self.users.push(words[1..].to_vec());
                Ok(())
            }
            ("rename-command", 3) => {
                self.renames.push((words[1].clone(), words[2].clone()));
                // Check immediately, so that the error reports this line.
                commands.check_renames(&self.renames)
            }
            ("loadmodule", 2..) => self.load_module(&words[1], &words[2..], line),
            (name, 2..) if is_module_tuning(name) && lookup(name).is_none() => {
                self.warnings.push(format!(
                    "The directive '{name}' has no effect: the built-in module has no such setting."
                ));
                Ok(())
            }
            _ => self.directive(words, line),
        }
    }

    pub(super) fn directive(&mut self, words: &[String], line: usize) -> Result<(), String> {
        let name = words[0].to_ascii_lowercase();
        let Some(id) = lookup(&name) else {
            if table::DEPRECATED.contains(&name.as_str()) && words.len() == 2 {
                return Ok(());
            }
            return Err("Bad directive or wrong number of arguments".into());
        };
        let d = &DIRECTIVES[id];
        let mut values: Vec<&str> = words[1..].iter().map(String::as_str).collect();
        let split;
        if d.flags & MULTI != 0 && values.len() == 1 && !values[0].is_empty() {
            split = split_args(values[0]).ok_or("Unbalanced quotes in configuration line")?;
            values = split.iter().map(String::as_str).collect();
        }
        if d.flags & MULTI == 0 && values.len() != 1 && values::synonym(d, &values).is_none() {
            return Err("wrong number of arguments".into());
        }
        let mut value = values::canonical(d, &values, &self.values[id])?;
        // `save` lines and arguments accumulate. The first one replaces the default.
        if d.kind == Kind::Save && self.given[id] && !value.is_empty() {
            value = format!("{} {value}", self.values[id]).trim().to_string();
        }
        let replaced = values::synonym(d, &values).map(|_| {
            let (name, given) = (d.name, values.join(" "));
            format!("'{name} {given}' is treated as '{name} {value}'.")
        });
        if let Some(warning) = idle_warning(d, &value).or(replaced) {
            self.warnings.push(match line {
                0 => warning,
                _ => format!("Line {line} of the configuration: {warning}"),
            });
        }
        self.values[id] = value;
        self.given[id] = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Any;

    impl Commands for Any {
        fn check_renames(&self, _renames: &[(String, String)]) -> Result<(), String> {
            Ok(())
        }

        fn check_user(&self, _before: &[Vec<Vec<u8>>], _words: &[Vec<u8>]) -> Result<(), String> {
            Ok(())
        }
    }

    impl Config {
        /// Reads the configuration without validating `user` and `rename-command` lines.
        pub(crate) fn from_args<S: AsRef<str>>(args: &[S]) -> Result<Config, ConfigError> {
            Config::read(args, &Any)
        }
    }

    fn file(text: &str) -> tempfile::NamedTempFile {
        let f = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(f.path(), text).unwrap();
        f
    }

    /// An `include` pattern must match the same files as in a shell. A silently skipped include
    /// could contain a password.
    #[test]
    fn include_globs_match_like_a_shell() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("a/1.conf", "port 7001\ntimeout 1\n"),
            ("b/1.conf", "timeout 2\n"),
            ("b/.1.conf", "half a li"),
        ] {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        for pattern in ["*/*", "[ab]/1.conf", "?/*.conf"] {
            let f = file(&format!("include {}/{pattern}\n", dir.path().display()));
            let c = Config::from_args(&[f.path().to_str().unwrap()]).unwrap();
            assert_eq!(
                (c.get("port"), c.get("timeout")),
                ("7001", "2"),
                "{pattern}"
            );
        }
    }

    /// Comments in a configuration file need not be UTF-8, because old files have comments in other
    /// encodings.
    #[test]
    fn comments_need_not_be_utf_8() {
        let f = file("");
        let read = |text: &[u8]| {
            std::fs::write(f.path(), text).unwrap();
            Config::from_args(&[f.path().to_str().unwrap()])
        };
        let c = read(b"# f\xfcr alle\nport 7001\n").unwrap();
        assert_eq!(c.get("port"), "7001");
        let error = read(b"port 7001\nrequirepass f\xfcr\n").unwrap_err();
        assert_eq!((error.line, error.file.is_some()), (2, true));
    }

    #[test]
    fn errors_name_invisible_characters() {
        let f = file("");
        for (line, end) in [
            (&b"port\xa01"[..], "non-breaking space (U+00A0) at column 5"),
            (" port\u{a0}1".as_bytes(), "(U+00A0) at column 6"),
            ("port 1\u{200b}".as_bytes(), "(U+200B) at column 7"),
            ("pört\t1".as_bytes(), "number of arguments"),
        ] {
            std::fs::write(f.path(), line).unwrap();
            let error = Config::from_args(&[f.path().to_str().unwrap()]).unwrap_err();
            assert!(error.reason.ends_with(end), "{error}");
        }
    }

    #[test]
    fn files_are_read_however_they_were_saved() {
        let f = file("");
        for form in plain_text::saved_forms("# why\nport 7001 \n\ntimeout\t9\nsave \"\"") {
            std::fs::write(f.path(), &form).unwrap();
            let c = Config::from_args(&[f.path().to_str().unwrap()]).unwrap();
            let values = ["port", "timeout", "save"].map(|it| c.get(it));
            assert_eq!(values, ["7001", "9", ""], "{form:?}");
        }
    }

    #[test]
    fn arguments_win_over_the_file() {
        let f = file("# a comment\nport 7000\nbind 127.0.0.1 ::1\nsave 1 2\nsave 3 4\n");
        let path = f.path().to_str().unwrap();
        let c = Config::from_args(&[path, "--port", "7001", "--save", "", "--appendonly", "no"])
            .unwrap();
        assert_eq!(c.int("port"), 7001);
        assert_eq!(c.get("bind"), "127.0.0.1 ::1");
        assert_eq!(c.get("save"), "");
        let c = Config::from_args(&[path]).unwrap();
        assert_eq!(c.get("save"), "1 2 3 4");
        let c = Config::from_args(&[path, "--save", "5 6"]).expect("more points");
        assert_eq!(c.get("save"), "1 2 3 4 5 6");
    }

    /// The configuration reports whether the file or the command line sets `replicaof`. A promoted
    /// replica that still has `replicaof` configured would become a replica again on restart.
    #[test]
    fn reports_whether_a_restart_makes_a_replica() {
        let f = file("replicaof 10.0.0.1 6379\n");
        let path = f.path().to_str().unwrap();
        for (args, place, later) in [
            (&["--port", "1"][..], "no", "no"),
            (&[path], "config-file", "no"),
            (
                &["--replicaof", "10.0.0.1 6379"],
                "command-line",
                "command-line",
            ),
            (
                &[path, "--slaveof", "10.0.0.2", "6379"],
                "config-file",
                "command-line",
            ),
            (&[path, "--replicaof", "no", "one"], "no", "no"),
        ] {
            let mut c = Config::from_args(args).unwrap();
            assert_eq!(c.starts_as_replica(), place, "{args:?}");
            c.note("replicaof", String::new());
            assert_eq!(c.starts_as_replica(), place, "{args:?}");
            c.note_file();
            assert_eq!(c.starts_as_replica(), later, "{args:?}");
        }
    }

    #[test]
    fn options_are_split_as_in_valkey() {
        for (args, expect) in [
            (
                &["--port", "1", "--bind", "a", "b"][..],
                "port \"1\" \nbind \"a\" \"b\" ",
            ),
            (&["--port 1", "--bind a"], "port 1 \nbind a "),
            (
                &["--logfile", "--x", "--port", "1"],
                "logfile \"--x\" \nport \"1\" ",
            ),
            (&["--save", "--port", "1"], "save \"\"\nport \"1\" "),
            (&["--port", "1", "--save"], "port \"1\" \nsave \"\""),
            (
                &["port", "1", "--bind", "a"],
                "\"port\" \"1\" \nbind \"a\" ",
            ),
        ] {
            assert_eq!(options_as_lines(args), expect, "{args:?}");
        }
        let e = Config::from_args(&["--port", "1", "2"]).unwrap_err();
        assert_eq!(e.text, "port \"1\" \"2\"");
        let c = Config::from_args(&["--shutdown-on-sigterm", "nosave", "force", "now"]);
        assert_eq!(c.unwrap().get("shutdown-on-sigterm"), "nosave now force");
    }

    #[test]
    fn an_unknown_directive_is_reported_with_its_line() {
        let f = file("port 7000\n\nbogus 1\n");
        let e = Config::from_args(&[f.path().to_str().unwrap()]).unwrap_err();
        assert_eq!((e.line, e.text.as_str()), (3, "bogus 1"));
        assert_eq!(e.reason, "Bad directive or wrong number of arguments");
        assert!(e.to_string().contains(f.path().to_str().unwrap()));
        let e = Config::from_args(&["--port", "x"]).unwrap_err();
        assert_eq!(e.reason, "argument couldn't be parsed into an integer");
    }

    /// A configuration file that includes itself must be rejected. Unbounded recursion would
    /// exhaust memory at startup.
    #[test]
    fn a_file_that_includes_itself_is_refused() {
        let f = file("");
        let name = f.path().to_string_lossy().into_owned();
        std::fs::write(f.path(), format!("port 7000\ninclude {name}\n")).expect("written");
        assert!(Config::from_args(&[&name]).is_err());
        let outer = file(&format!("include {}\n", file_of_port(&f)));
        let outer = outer.path().to_string_lossy().into_owned();
        let c = Config::from_args(&[&outer]).expect("one in another");
        assert_eq!(c.get("port"), "7001");
        let missing = file("include /nowhere/at/all.conf\n");
        let missing = missing.path().to_string_lossy().into_owned();
        assert!(Config::from_args(&[&missing]).is_err());
    }

    /// Overwrites `f` with a single `port` directive and returns its path.
    fn file_of_port(f: &tempfile::NamedTempFile) -> String {
        std::fs::write(f.path(), "port 7001\n").expect("written");
        f.path().to_string_lossy().into_owned()
    }
}
