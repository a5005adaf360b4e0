//! The keys that the scripts of a forwarded client read without declaring them.
//!
//! The client's own node tracks only declared keys for `CLIENT TRACKING`. It learns of the others
//! too late to detect every change, so it invalidates them right after the script's reply.

use super::forward_queue::STALE_KEYS_MAX;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(crate) struct ScriptReads {
    /// The keys that the running script has declared.
    declared: BTreeSet<Box<[u8]>>,
    /// Keys that have not been reported yet.
    undeclared: BTreeSet<Box<[u8]>>,
}

impl ScriptReads {
    pub fn begin_script(&mut self, declared: &[&[u8]]) {
        self.declared = declared.iter().map(|key| Box::from(*key)).collect();
    }

    pub fn on_read(&mut self, key: &[u8]) {
        if self.undeclared.len() <= STALE_KEYS_MAX && !self.declared.contains(key) {
            self.undeclared.insert(key.into());
        }
    }

    /// Takes the keys to report. Returns `None` if there were too many to record.
    pub fn take(&mut self) -> Option<BTreeSet<Box<[u8]>>> {
        Some(std::mem::take(&mut self.undeclared)).filter(|keys| keys.len() <= STALE_KEYS_MAX)
    }
}
