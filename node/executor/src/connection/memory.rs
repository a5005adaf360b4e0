//! What a connection takes of memory, and how it gives some back.

use super::large_argument::{Intake, LargeArguments};
use super::query::{QUERY_IDLE_MS, shrink_query};
use super::{Close, Connection};

/// About what a watched key or a subscription takes beside the key or channel itself.
const NODE_BYTES: usize = 64;

/// About what a prefix of `CLIENT TRACKING` takes beside itself.
const PREFIX_BYTES: usize = 24;

/// Gives back what is kept for large arguments and was not needed lately.
pub fn shrink_large(large: &mut Option<Box<LargeArguments>>, idle_ms: u64) {
    if let Some(some) = large {
        some.shrink(idle_ms >= QUERY_IDLE_MS);
        large.take_if(|large| large.capacity() == 0);
    }
}

impl Connection {
    /// Keeps bytes that cannot be executed yet.
    pub(crate) fn keep_query(&mut self, data: &[u8]) {
        self.intake().keep(data);
        self.query_peak = self.query_peak.max(self.query.len());
    }

    /// Gives back what the query buffer has not needed lately.
    pub(crate) fn shrink_query(&mut self, idle_ms: u64) {
        let awaited = self.parser.awaited_bulk();
        shrink_query(&mut self.query, &mut self.query_peak, awaited, idle_ms);
        shrink_large(&mut self.large, idle_ms);
    }

    /// Bytes that this client takes: its buffers, what it has queued, watches and listens to.
    pub(crate) fn memory(&self) -> usize {
        let subscriptions = self.subs.as_ref().map_or(0, |s| {
            s.channels.len() + s.patterns.len() + s.shard_channels.len()
        });
        let multi = self.multi.as_ref().map_or(0, |m| {
            m.bytes + m.queue.len() * size_of::<crate::connection::choices::OwnedArgv>()
        });
        let tracking = self.tracking.as_ref().map_or(0, |t| {
            let prefixes = t.prefixes.as_ref().map_or(0, |p| p.len());
            size_of::<crate::connection::tracking::ClientTracking>() + prefixes * PREFIX_BYTES
        });
        let in_turn = self.in_turn.as_ref().map_or(0, |it| it.bytes());
        size_of::<Connection>()
            + tracking
            + in_turn
            + self.argv_bytes()
            + self.query_capacity()
            + self.out.room()
            + self.out.blobs.bytes()
            + self.out.in_flight()
            + multi
            + (self.watched_keys() + subscriptions) * NODE_BYTES
    }

    /// Whether it is closed when clients take too much.
    pub(crate) fn is_evictable(&self) -> bool {
        !self.no_evict && !self.follows && !self.internal && self.close != Close::Now
    }
}

impl Connection {
    /// What has come of it.
    pub(crate) fn intake(&mut self) -> Intake<'_> {
        Intake {
            parser: &mut self.parser,
            query: &mut self.query,
            large: &mut self.large,
        }
    }

    /// Bytes that have come and wait to be executed.
    pub fn unexecuted_bytes(&self) -> usize {
        self.query.len() + self.large.as_ref().map_or(0, |l| l.wire_bytes())
    }
}
