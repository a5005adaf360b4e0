//! `requirepass-file` and `primaryauth-file`: passwords that are kept out of the configuration.

use super::{Config, plain_text};
use std::io::Read;

/// Guards against a path that names some other, large file.
const FILE_BYTES_MAX: usize = 65_535;

/// Returns the passwords in a file. There is at least one, so that an empty file cannot turn
/// authentication off. Comments that could be passwords come last: a client loses nothing by trying
/// them.
///
/// # Errors
/// Returns why the file is unusable.
pub fn read_passwords(path: &str) -> Result<Vec<String>, String> {
    let (lines, _) = read_lines(path)?;
    let mut all = passwords(&lines);
    let comments = lines.iter().map(String::as_str);
    let doubtful: Vec<_> = comments
        .filter(|it| is_ambiguous(it) && !all.contains(it))
        .collect();
    all.extend(doubtful);
    Ok(all.into_iter().map(str::to_owned).collect())
}

/// Removes the blanks that pasting leaves around a password.
fn without_blanks(line: &str) -> &str {
    line.trim_matches(|c: char| c.is_whitespace() || c == '\u{200b}')
}

fn starts_like_comment(line: &str) -> bool {
    line.trim_start().starts_with('#')
}

/// Returns whether a line that starts with `#` could also be a password.
fn is_ambiguous(line: &str) -> bool {
    let line = line.trim_end();
    starts_like_comment(line) && !line.contains(char::is_whitespace) && line.contains(|c| c != '#')
}

/// Returns the lines that are neither blank nor comments. A generated password may start with `#`,
/// so a file of nothing but such words has no comments. Blanks around a password may or may not be
/// part of it, so the same lines follow without them.
fn passwords(lines: &[String]) -> Vec<&str> {
    let lines = lines.iter().map(String::as_str);
    let lines = lines.filter(|line| !without_blanks(line).is_empty());
    let has_comments = !lines.clone().all(is_ambiguous);
    let lines = lines.filter(|line| !has_comments || !starts_like_comment(line));
    let mut all: Vec<&str> = lines.clone().collect();
    for bare in lines.map(without_blanks) {
        if !all.contains(&bare) {
            all.push(bare);
        }
    }
    all
}

/// Returns the lines of a file that has a password, and its raw contents.
fn read_lines(path: &str) -> Result<(Vec<String>, Vec<u8>), String> {
    let mut bytes = Vec::new();
    let limit = FILE_BYTES_MAX as u64 + 1;
    let read = std::fs::File::open(path).and_then(|it| it.take(limit).read_to_end(&mut bytes));
    if read.map_err(|error| error.to_string())? > FILE_BYTES_MAX {
        return Err(format!("it is longer than {FILE_BYTES_MAX} bytes"));
    }
    let decode = |line: &[u8]| match std::str::from_utf8(line) {
        Ok(line) => Ok(line.to_owned()),
        // Comments may use any encoding.
        Err(_) if line.trim_ascii().starts_with(b"#") => Ok("#".to_owned()),
        Err(_) => Err("it is not UTF-8 text"),
    };
    let text = plain_text(&bytes)?;
    let lines = text.split(|byte| *byte == b'\n').map(decode);
    let lines: Vec<String> = lines.collect::<Result<_, _>>()?;
    match passwords(&lines).is_empty() {
        true if !text.contains(&b'#') => Err("it contains no password".into()),
        true => Err("it contains no password, only comments that start with #".into()),
        false => Ok((lines, bytes)),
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
            let (lines, bytes) = read_lines(path)
                .map_err(|reason| format!("Can't use {name}-file '{path}': {reason}"))?;
            let passwords = passwords(&lines);
            if let Some(at) = lines.iter().position(|it| is_ambiguous(it)) {
                let reading = match passwords.contains(&lines[at].as_str()) {
                    true => "is used as a password, because the file has no other",
                    false => "is ignored as a comment",
                };
                self.warnings.push(format!(
                    "Line {} of '{name}-file' starts with #, and {reading}. Use passwords that do \
                     not start with #, and put a space after the # of a comment",
                    at + 1
                ));
            }
            let has_blanks = |it: &String| without_blanks(it) != it.as_str();
            let mut all = lines.iter();
            if let Some(at) = all.position(|it| has_blanks(it) && passwords.contains(&it.as_str()))
            {
                let reading = match name {
                    "requirepass" => "Clients can log in with or without it",
                    _ => "It is sent as part of the password",
                };
                self.warnings.push(format!(
                    "Line {} of '{name}-file' starts or ends with a blank. {reading}",
                    at + 1
                ));
            }
            self.note(name, passwords[0].to_owned());
            if name == "requirepass" {
                self.file_passwords = passwords.into_iter().map(str::to_owned).collect();
                let text = String::from_utf8_lossy(&bytes);
                let raw = text.strip_prefix('\u{feff}').unwrap_or(&text).lines();
                let raw = raw.filter(|it| !it.trim().is_empty());
                self.password_file_lines = raw.map(str::to_owned).collect();
            }
        }
        Ok(())
    }

    /// Returns the passwords that the previous release reads from `requirepass-file`: all lines
    /// that are not blank, as they are written.
    pub fn password_file_lines(&self) -> &[String] {
        &self.password_file_lines
    }

    /// Returns the passwords that the default user gets at startup: the lines of
    /// `requirepass-file`, or else `requirepass`.
    pub fn default_passwords(&self) -> Vec<&str> {
        match self.get("requirepass") {
            _ if !self.file_passwords.is_empty() => {
                self.file_passwords.iter().map(String::as_str).collect()
            }
            "" => Vec::new(),
            password => vec![password],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(bytes: &[u8]) -> tempfile::TempPath {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), bytes).expect("written");
        file.into_temp_path()
    }

    #[test]
    fn files_are_read_however_they_were_saved() {
        let mut forms = plain_text::saved_forms("# Managed\n \nsécret\ntwo words\n");
        forms.push(b"#f\xfcr\ns\xc3\xa9cret\ntwo words".into());
        for form in forms {
            let read = read_passwords(&file(&form).to_string_lossy());
            assert_eq!(read.expect("passwords"), ["sécret", "two words"]);
        }
    }

    #[test]
    fn a_password_works_with_and_without_its_blanks() {
        for line in ["one ", "one\t", " one", "one\u{a0}", "one\r"] {
            let file = file(format!("# Managed \n{line}").as_bytes());
            let path = file.to_string_lossy();
            assert_eq!(read_passwords(&path).expect("passwords"), [line, "one"]);
            let args = ["--requirepass-file", &path, "--primaryauth-file", &path];
            let config = Config::from_args(&args).expect("a configuration");
            assert_eq!(config.default_passwords(), [line, "one"]);
            assert_eq!(config.get("primaryauth"), line);
            assert_eq!(config.warnings().len(), 2);
            for warning in config.warnings() {
                assert!(warning.starts_with("Line 2 of") && warning.contains("a blank"));
            }
        }
    }

    #[test]
    fn comments_are_not_passwords() {
        for (text, accepted, tried, warning) in [
            (
                "# Managed\n\none\n  # old\ntwo#\n",
                "one two#",
                "one two#",
                None,
            ),
            (
                "####\n#k3\none\n",
                "one",
                "one #k3",
                Some((2, "is ignored")),
            ),
            ("#k3Zq\n", "#k3Zq", "#k3Zq", Some((1, "is used"))),
            ("# Managed\n", "", "", None),
            ("####\n", "", "", None),
        ] {
            let file = file(text.as_bytes());
            let path = file.to_string_lossy();
            assert_eq!(read_passwords(&path).unwrap_or_default().join(" "), tried);
            let names = ["requirepass", "primaryauth"];
            let args = ["--requirepass-file", &path, "--primaryauth-file", &path];
            let config = Config::from_args(&args).ok();
            assert_eq!(config.is_some(), !accepted.is_empty(), "{text}");
            let Some(config) = config else { continue };
            assert_eq!(config.default_passwords().join(" "), accepted);
            assert_eq!(config.warnings().is_empty(), warning.is_none(), "{text}");
            for (at, name) in names.into_iter().enumerate() {
                assert_eq!(config.get(name), config.default_passwords()[0]);
                if let Some((line, reading)) = warning {
                    let start =
                        format!("Line {line} of '{name}-file' starts with #, and {reading}");
                    assert!(config.warnings()[at].starts_with(&start), "{text}");
                }
            }
        }
    }
}
