//! Formatting of operating system errors.

use std::io;
use std::path::Path;

/// What the system says of an error, without its number.
pub fn system_words(e: &io::Error) -> String {
    let text = e.to_string();
    let words = text.split(" (os error ").next();
    words.unwrap_or(&text).to_string()
}

/// An error with the path that it is about: the system's words name none.
pub fn at(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
