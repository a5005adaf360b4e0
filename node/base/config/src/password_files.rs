//! `requirepass-file` and `primaryauth-file`: passwords that are kept out of the configuration.

use super::{Config, plain_text};
use std::io::Read;

/// Guards against a path that names some other, large file.
const FILE_BYTES_MAX: usize = 65_535;

/// Returns the passwords in a file. There is at least one, so that an empty file cannot turn
/// authentication off.
///
/// # Errors
/// Returns why the file is unusable.
pub fn read_passwords(path: &str) -> Result<Vec<String>, String> {
    let lines = read_lines(path)?;
    Ok(passwords(&lines).into_iter().map(str::to_owned).collect())
}

fn starts_like_comment(line: &str) -> bool {
    line.trim_start().starts_with('#')
}

/// Returns whether a line that starts with `#` could also be a password.
fn is_ambiguous(line: &str) -> bool {
    starts_like_comment(line) && !line.contains(char::is_whitespace) && line.contains(|c| c != '#')
}

/// Returns the lines that are neither blank nor comments. A generated password may start with `#`,
/// so a file of nothing but such words has no comments.
fn passwords(lines: &[String]) -> Vec<&str> {
    let lines = lines.iter().map(String::as_str);
    let lines = lines.filter(|line| !line.trim().is_empty());
    let has_comments = !lines.clone().all(is_ambiguous);
    lines
        .filter(|line| !has_comments || !starts_like_comment(line))
        .collect()
}

/// Returns the lines of a file that has a password.
fn read_lines(path: &str) -> Result<Vec<String>, String> {
    let mut bytes = Vec::new();
    let limit = FILE_BYTES_MAX as u64 + 1;
    let read = std::fs::File::open(path).and_then(|it| it.take(limit).read_to_end(&mut bytes));
    if read.map_err(|error| error.to_string())? > FILE_BYTES_MAX {
        return Err(format!("it is longer than {FILE_BYTES_MAX} bytes"));
    }
    let text = std::str::from_utf8(plain_text(&bytes)?).map_err(|_| "it is not UTF-8 text")?;
    let lines: Vec<String> = text.lines().map(str::to_owned).collect();
    match passwords(&lines).is_empty() {
        true if text.trim().is_empty() => Err("it contains no password".into()),
        true => Err("it contains no password, only comments that start with #".into()),
        false => Ok(lines),
    }
}

impl Config {
    /// Sets `requirepass` and `primaryauth` to the first lines of their files.
    pub(super) fn read_password_files(&mut self) -> Result<(), String> {
        for name in ["requirepass", "primaryauth"] {
            let path = self.get(&format!("{name}-file"));
            if path.is_empty() {
                continue;
            }
            if !self.get(name).is_empty() {
                return Err(format!("Set either {name} or {name}-file, but not both"));
            }
            let lines = read_lines(path)
                .map_err(|reason| format!("Can't use {name}-file '{path}': {reason}"))?;
            self.note(name, passwords(&lines)[0].to_owned());
            if name == "requirepass" {
                self.file_passwords = lines;
            }
        }
        Ok(())
    }

    /// Returns the passwords that the default user gets at startup: the lines of
    /// `requirepass-file`, or else `requirepass`.
    pub fn default_passwords(&self) -> Vec<&str> {
        match self.get("requirepass") {
            _ if !self.file_passwords.is_empty() => passwords(&self.file_passwords),
            "" => Vec::new(),
            password => vec![password],
        }
    }

    /// Returns the number of a line of `requirepass-file` that is taken for a comment, although it
    /// could be a password.
    pub fn doubtful_comment(&self) -> Option<usize> {
        let passwords = passwords(&self.file_passwords);
        let mut lines = self.file_passwords.iter();
        let at = lines.position(|it| is_ambiguous(it) && !passwords.contains(&it.as_str()))?;
        Some(at + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_are_not_passwords() {
        for (text, expected, doubtful) in [
            ("# Managed\n\none\n  # old\ntwo#\n", "one two#", None),
            ("####\none\n#retired\n", "one", Some(3)),
            ("#k3Zq\n", "#k3Zq", None),
            ("# Managed\n", "", None),
            ("####\n", "", None),
        ] {
            let file = tempfile::NamedTempFile::new().expect("a file");
            std::fs::write(file.path(), text).expect("written");
            let path = file.path().to_string_lossy();
            let read = read_passwords(&path).unwrap_or_default();
            assert_eq!(read.join(" "), expected, "{text}");
            let config = Config::from_args(&["--requirepass-file", &path]).ok();
            assert_eq!(config.is_some(), !expected.is_empty(), "{text}");
            if let Some(config) = config {
                assert_eq!(config.default_passwords(), read);
                assert_eq!(config.get("requirepass"), read[0]);
                assert_eq!(config.doubtful_comment(), doubtful);
            }
        }
    }
}
