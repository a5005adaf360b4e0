//! `--password-file`: passwords that may change while a tool is running.

use holdfast_config::read_passwords;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

/// Limits the login attempts per connection.
const CANDIDATES_MAX: usize = 4;

/// A file with one password per line. Clones share what has been read from it.
#[derive(Clone, Debug)]
pub struct PasswordFile {
    path: String,
    /// The latest passwords, followed by those from earlier versions of the file. Never empty.
    known: Arc<Mutex<Vec<String>>>,
}

impl PasswordFile {
    /// # Errors
    /// The file is unreadable, too large or empty.
    pub fn open(path: &str) -> Result<PasswordFile, String> {
        let known = Arc::new(Mutex::new(read_passwords(path)?));
        Ok(PasswordFile {
            path: path.into(),
            known,
        })
    }

    /// Returns the first password.
    pub fn first(&self) -> String {
        self.candidates().swap_remove(0)
    }

    /// Reads the file again, and returns the passwords to try in order. Former passwords come last:
    /// during a rolling restart, some nodes accept only those.
    pub(crate) fn candidates(&self) -> Vec<String> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        // A pipe can be read only once, and a file may be briefly empty while it is replaced.
        if Path::new(&self.path).is_file()
            && let Ok(latest) = read_passwords(&self.path)
        {
            known.retain(|password| !latest.contains(password));
            known.splice(..0, latest);
        }
        known.truncate(CANDIDATES_MAX);
        known.clone()
    }
}
