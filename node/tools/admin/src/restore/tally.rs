//! What has become of the keys.

use std::collections::BTreeMap;

/// So many of the keys that are missing are named.
const NAMED_MAX: usize = 20;
/// A key's name is shown up to this length.
const NAME_BYTES_MAX: usize = 100;

/// Bytes for each slot.
pub type SlotBytes = BTreeMap<u16, u64>;

/// A key and its database, for a message.
pub fn show_key(db: u32, key: &[u8]) -> String {
    let shown = key[..key.len().min(NAME_BYTES_MAX)].escape_ascii();
    let more = if key.len() > NAME_BYTES_MAX {
        "…"
    } else {
        ""
    };
    format!("'{shown}{more}' in database {db}")
}

#[derive(Clone, Debug, Default)]
pub struct Tally {
    pub restored: u64,
    /// Of the values that were restored.
    pub bytes: u64,
    /// If keys are only looked up: estimated memory of those that the server lacks.
    pub absent: SlotBytes,
    /// Keys that were there already.
    pub kept: u64,
    /// Keys that were there when they were sent again. The first time may have created them.
    pub kept_or_restored: u64,
    pub expired: u64,
    /// Keys of slots that were on their way to the node that wrote the file.
    pub arriving: u64,
    /// Keys that the server does not take.
    pub refused: u64,
    /// Some of these, and why.
    pub named: Vec<String>,
}

impl Tally {
    pub fn refuse(&mut self, db: u32, key: &[u8], reason: &str) {
        self.refused += 1;
        if self.named.len() < NAMED_MAX {
            self.named.push(format!("{}: {reason}", show_key(db, key)));
        }
    }

    pub fn add(&mut self, other: Tally) {
        self.restored += other.restored;
        self.bytes += other.bytes;
        for (slot, bytes) in other.absent {
            *self.absent.entry(slot).or_default() += bytes;
        }
        self.kept += other.kept;
        self.kept_or_restored += other.kept_or_restored;
        self.expired += other.expired;
        self.arriving += other.arriving;
        self.refused += other.refused;
        self.named.extend(other.named);
        self.named.truncate(NAMED_MAX);
    }

    /// Keys of the files that are settled.
    pub fn keys(&self) -> u64 {
        let settled = self.restored + self.kept + self.kept_or_restored + self.refused;
        settled + self.expired + self.arriving
    }
}
