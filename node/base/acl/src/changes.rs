//! Records which users have changed, so that what is derived from them need not be rebuilt.

use std::collections::{BTreeSet, VecDeque};

/// How many changes are remembered. A reader that has missed more starts again.
const NAMES_MAX: usize = 1024;

/// How far a reader has followed [`Users::changes`](crate::Users::changes).
#[derive(Clone, Copy, Debug, Default)]
pub struct Cursor(Option<u64>);

/// The users that may have been created, modified or deleted.
#[derive(Debug, PartialEq, Eq)]
pub struct Changes<'a> {
    pub names: BTreeSet<&'a [u8]>,
    /// Whether `names` lists the existing users instead. The reader must then discard all others.
    pub is_reset: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// The number of changes before those in `names`.
    start: u64,
    names: VecDeque<Box<[u8]>>,
}

impl History {
    pub fn push(&mut self, name: &[u8]) {
        if self.names.len() == NAMES_MAX {
            self.names.pop_front();
            self.start += 1;
        }
        self.names.push_back(name.into());
    }

    pub fn reset(&mut self) {
        self.start += self.names.len() as u64 + 1;
        self.names.clear();
    }

    /// Moves the cursor to the end. Returns the names that it has passed, if they are still known.
    pub fn read(&self, cursor: &mut Cursor) -> Option<BTreeSet<&[u8]>> {
        let position = cursor.0.replace(self.start + self.names.len() as u64)?;
        let unread = self
            .names
            .iter()
            .skip(position.checked_sub(self.start)? as usize);
        Some(unread.map(|it| &**it).collect())
    }
}
