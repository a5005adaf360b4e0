//! Per-connection state for client-side caching.

use super::id::ConnId;
use std::collections::BTreeSet;

/// The `CLIENT TRACKING` options of a connection.
#[derive(Debug, Default)]
pub struct ClientTracking {
    /// The `CLIENT ID` and connection of the client that receives the invalidations instead.
    pub redirect: Option<(u64, ConnId)>,
    /// The redirect target had disconnected when an invalidation was due.
    pub broken: bool,
    /// In broadcast mode, the key prefixes to send invalidations for, whether or not the client has
    /// read the keys.
    pub prefixes: Option<BTreeSet<Box<[u8]>>>,
    /// The memory of the prefixes, here and in the index of all clients.
    pub prefix_bytes: usize,
    /// Only track reads that directly follow `CLIENT CACHING yes`.
    pub optin: bool,
    /// Do not track reads that directly follow `CLIENT CACHING no`.
    pub optout: bool,
    /// `CLIENT CACHING` was given for the next command.
    pub caching: bool,
    /// Do not send invalidations for the client's own writes.
    pub noloop: bool,
}

impl ClientTracking {
    /// Returns whether broadcast mode is on.
    pub fn is_bcast(&self) -> bool {
        self.prefixes.is_some()
    }

    /// Returns whether the keys that the current command reads should be tracked.
    pub(crate) fn remembers(&self) -> bool {
        let leaves_out = match self.caching {
            true => self.optout,
            false => self.optin,
        };
        !self.is_bcast() && !leaves_out
    }
}

/// Returns the redirect target's client ID, 0 if there is no redirect, or -1 if tracking is off.
pub(crate) fn redirection(tracking: Option<&ClientTracking>) -> i64 {
    tracking.map_or(-1, |t| t.redirect.map_or(0, |(client, _)| client as i64))
}
