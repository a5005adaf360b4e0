//! Formatting of operating system errors.

use std::io;
use std::path::Path;

/// Returns an I/O error's message without the `(os error N)` suffix.
pub fn os_error_message(e: &io::Error) -> String {
    let text = e.to_string();
    let words = text.split(" (os error ").next();
    words.unwrap_or(&text).to_string()
}

/// Prefixes an I/O error with the path that it concerns.
pub fn at(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
