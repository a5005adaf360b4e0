//! `requirepass-file` and `primaryauth-file`: passwords that are kept out of the configuration.

use super::{Config, plain_text};
use std::io::Read;

/// Guards against a path that names some other, large file.
const FILE_BYTES_MAX: usize = 65_535;

/// Returns the non-empty lines of a file. There is at least one, so that an empty file cannot turn
/// authentication off.
///
/// # Errors
/// Returns why the file is unusable.
pub fn read_passwords(path: &str) -> Result<Vec<String>, String> {
    let mut bytes = Vec::new();
    let limit = FILE_BYTES_MAX as u64 + 1;
    let read = std::fs::File::open(path).and_then(|it| it.take(limit).read_to_end(&mut bytes));
    if read.map_err(|error| error.to_string())? > FILE_BYTES_MAX {
        return Err(format!("it is longer than {FILE_BYTES_MAX} bytes"));
    }
    let text = std::str::from_utf8(plain_text(&bytes)?).map_err(|_| "it is not UTF-8 text")?;
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    let passwords: Vec<String> = lines.map(str::to_owned).collect();
    match passwords.is_empty() {
        true => Err("it contains no password".into()),
        false => Ok(passwords),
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
            let passwords = read_passwords(path)
                .map_err(|reason| format!("Can't use {name}-file '{path}': {reason}"))?;
            self.note(name, passwords[0].clone());
            if name == "requirepass" {
                self.file_passwords = passwords;
            }
        }
        Ok(())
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
