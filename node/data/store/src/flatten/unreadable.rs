//! Reports the values that an export cannot read.

use std::{fmt, io};

/// The number of keys that one error lists.
const LISTED_MAX: usize = 20;
const SHOWN_KEY_BYTES: usize = 1024;

/// A value that is missing from an export.
pub struct Unreadable {
    name: Option<String>,
    why: String,
}

impl Unreadable {
    /// `key` is empty if it is unknown.
    pub fn new(db: u32, key: &[u8], why: String) -> Unreadable {
        let shown = key[..key.len().min(SHOWN_KEY_BYTES)].escape_ascii();
        let rest = if key.len() > SHOWN_KEY_BYTES {
            "..."
        } else {
            ""
        };
        let name = (!key.is_empty()).then(|| format!("\"{shown}\"{rest} (db {db})"));
        Unreadable { name, why }
    }
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.as_deref().unwrap_or("a key");
        write!(f, "cannot read the cold value of {name}: {}", self.why)
    }
}

/// Fails unless `all` is empty.
pub(super) fn check(all: &[Unreadable]) -> io::Result<()> {
    let Some(first) = all.first() else {
        return Ok(());
    };
    let names = all.iter().filter_map(|it| it.name.as_deref());
    let names = Vec::from_iter(names.take(LISTED_MAX)).join(", ");
    Err(io::Error::other(match names.is_empty() {
        true => format!(
            "{first}. Further attempts name damaged keys, but in the log only with \
             'hide-user-data-from-log no'"
        ),
        false => format!("{first}. If this persists, overwrite or delete {names}"),
    }))
}
