//! `--password-file`: passwords that may change while a tool is running.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// The same limit as for the server's `requirepass-file`.
const FILE_BYTES_MAX: usize = 65_535;
/// Limits the login attempts per connection.
const CANDIDATES_MAX: usize = 4;

/// A file with one password per line. Clones share what has been read from it.
#[derive(Clone, Debug)]
pub struct PasswordFile {
    path: PathBuf,
    /// The latest passwords, followed by those from earlier versions of the file. Never empty.
    known: Arc<Mutex<Vec<String>>>,
}

fn read(path: &Path) -> Result<Vec<String>, String> {
    let (mut text, limit) = (String::new(), FILE_BYTES_MAX as u64 + 1);
    let read = File::open(path).and_then(|it| it.take(limit).read_to_string(&mut text));
    if read.map_err(|error| error.to_string())? > FILE_BYTES_MAX {
        return Err(format!("it is longer than {FILE_BYTES_MAX} bytes"));
    }
    let lines = text.trim_start_matches('\u{feff}').lines();
    let passwords: Vec<String> = lines
        .filter(|it| !it.trim().is_empty())
        .map(Into::into)
        .collect();
    match passwords.is_empty() {
        true => Err("it contains no password".into()),
        false => Ok(passwords),
    }
}

impl PasswordFile {
    /// # Errors
    /// The file is unreadable, too large or empty.
    pub fn open(path: &str) -> Result<PasswordFile, String> {
        let known = Arc::new(Mutex::new(read(Path::new(path))?));
        Ok(PasswordFile {
            path: path.into(),
            known,
        })
    }

    /// Returns the password in the first line.
    pub fn first(&self) -> String {
        self.candidates().swap_remove(0)
    }

    /// Reads the file again, and returns the passwords to try in order. Former passwords come last:
    /// during a rolling restart, some nodes accept only those.
    pub(crate) fn candidates(&self) -> Vec<String> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        // A pipe can be read only once, and a file may be briefly empty while it is replaced.
        if self.path.is_file()
            && let Ok(latest) = read(&self.path)
        {
            known.retain(|password| !latest.contains(password));
            known.splice(..0, latest);
        }
        known.truncate(CANDIDATES_MAX);
        known.clone()
    }
}
