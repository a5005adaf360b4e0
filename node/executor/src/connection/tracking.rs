//! What `CLIENT TRACKING` has set for a connection.

use super::id::ConnId;
use std::collections::BTreeSet;

/// What `CLIENT TRACKING` has set for a connection.
#[derive(Debug, Default)]
pub struct ClientTracking {
    /// The client that gets the messages in its place: its `CLIENT ID`, and its connection.
    pub redirect: Option<(u64, ConnId)>,
    /// That client was gone when a message was to be sent.
    pub broken: bool,
    /// It hears of all keys with these prefixes, whoever has read them.
    pub prefixes: Option<BTreeSet<Box<[u8]>>>,
    /// Only what it reads right after `CLIENT CACHING yes` counts.
    pub optin: bool,
    /// What it reads right after `CLIENT CACHING no` does not count.
    pub optout: bool,
    /// `CLIENT CACHING` was given for the next command.
    pub caching: bool,
    /// It does not hear of its own changes.
    pub noloop: bool,
}

impl ClientTracking {
    /// Whether it is in broadcasting mode.
    pub fn is_bcast(&self) -> bool {
        self.prefixes.is_some()
    }

    /// Whether what it reads now is to be remembered.
    pub(crate) fn remembers(&self) -> bool {
        let leaves_out = match self.caching {
            true => self.optout,
            false => self.optin,
        };
        !self.is_bcast() && !leaves_out
    }
}

/// The client that gets the messages, 0 for this one itself, -1 where it does not track.
pub(crate) fn redirection(tracking: Option<&ClientTracking>) -> i64 {
    tracking.map_or(-1, |t| t.redirect.map_or(0, |(client, _)| client as i64))
}
