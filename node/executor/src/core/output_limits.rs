//! Stops a client's output while it grows: at the client's limits, and before the process runs out
//! of memory.
//!
//! Data commands, scripts and `reply_bounded` write through a [`ReplyWriter`]. Everything else
//! appends small pieces, and calls [`Core::bound_output`] in between.

use super::Core;
use super::host::Host;
use super::replies::limit_of;
use crate::connection::output::FIRST_CHUNK_BYTES;
use crate::connection::{Close, ConnId, Connection, ReplyMode};
use holdfast_config::Settings;
use holdfast_resp::{Memory, ReplyWriter, UNCHECKED_BYTES};

/// The size of the largest piece that is appended without a [`ReplyWriter`].
const PIECE_BYTES: usize = 512 * 1024;

/// A replica may lag by this much however short memory is.
const REPLICA_BYTES_MIN: usize = 8 << 20;
/// Push messages up to this size are buffered until half of the reserve is used up.
pub(super) const PUSHED_BYTES_MIN: usize = 16 << 10;
/// Push messages up to this size are buffered however short memory is.
const PUSHED_BYTES_LAST_MIN: usize = 1 << 10;

pub(super) const OUTPUT_TOO_LARGE: &str = "its output does not fit into the node's memory";

/// Returns whether a client may keep push messages that have just grown to `bytes`. One command can
/// fill the buffers of any number of receivers, so this cannot wait for the end of the command.
#[inline]
pub(super) fn fits_pushed(host: &dyn Host, bytes: usize) -> bool {
    bytes <= PUSHED_BYTES_LAST_MIN
        || host.memory_margin() > 0
        || bytes <= PUSHED_BYTES_MIN && host.snapshot_reserve().is_none_or(|it| it.room() > 0)
}

impl Memory for Box<dyn Host> {
    fn room(&self) -> usize {
        usize::try_from(self.memory_room()).unwrap_or(usize::MAX)
    }
}

/// The reason why a client's output cannot grow.
enum Limit {
    /// The hard `client-output-buffer-limit`.
    Output,
    /// `maxmemory-clients`.
    Clients,
}

/// Returns the lower of a client's configured limits, in bytes of pending output.
fn configured_limit(settings: &Settings, c: &Connection) -> Option<(usize, Limit)> {
    if c.conn == ConnId::SCRIPT || c.role.is_replica() {
        return None;
    }
    let output = (limit_of(settings, c).hard_bytes, Limit::Output);
    let clients = (c.is_evictable()).then_some((settings.client_bytes_max, Limit::Clients));
    let limits = [output].into_iter().chain(clients).filter(|it| it.0 > 0);
    let (bytes, limit) = limits.min_by_key(|it| it.0)?;
    Some((bytes.saturating_add(FIRST_CHUNK_BYTES), limit))
}

/// Returns the length up to which a client's output buffer may grow.
#[inline(always)]
pub(crate) fn output_len_max(settings: &Settings, c: &Connection) -> usize {
    let is_unlimited = settings.output_normal.hard_bytes | settings.client_bytes_max == 0;
    match is_unlimited && c.subs.is_none() && !c.out.is_cut {
        true => usize::MAX,
        false => limited_len_max(settings, c),
    }
}

fn limited_len_max(settings: &Settings, c: &Connection) -> usize {
    match configured_limit(settings, c) {
        _ if c.out.is_cut => 0,
        Some((max, _)) => {
            (c.out.buf.len()).saturating_add(max.saturating_sub(c.out.pending_bytes()))
        }
        None => usize::MAX,
    }
}

impl Core {
    /// Returns how much output may wait for one replica, given the free memory.
    fn replica_room(&self) -> usize {
        self.host.room().max(REPLICA_BYTES_MIN)
    }

    /// Returns whether a replica's buffer could not double again. The large values that it shares
    /// with the keyspace count only once memory is used up.
    pub(crate) fn lacks_room_for_replica(&self, c: &Connection) -> bool {
        c.out.pending_bytes() > REPLICA_BYTES_MIN
            && self.host.room() < c.out.buf.len().max(REPLICA_BYTES_MIN / 2)
    }

    /// Returns how much of the backlog may be kept for one replica.
    pub(crate) fn replica_lag_max(&self) -> u64 {
        let fitting = self
            .replica_room()
            .saturating_add(self.settings.backlog_bytes);
        match self.settings.output_replica.hard_bytes {
            0 => fitting as u64,
            limit => limit.min(fitting) as u64,
        }
    }

    /// Closes a client whose reply has reached a limit. A script receives an error instead, and a
    /// client that suppresses the reply misses nothing.
    #[cold]
    pub(crate) fn on_reply_cut(&mut self, id: ConnId) {
        let is_sent = |c: &Connection| matches!(c.reply, ReplyMode::On | ReplyMode::SkipNext);
        if self.conns.get(id).is_some_and(is_sent) {
            self.close_for_output(id);
        }
    }

    fn close_for_output(&mut self, id: ConnId) {
        let c = &mut self.conns[id];
        c.out.is_cut = id != ConnId::SCRIPT;
        if id == ConnId::SCRIPT || c.close == Close::Now {
            return;
        }
        match configured_limit(&self.settings, c).filter(|it| it.0 <= self.host.room()) {
            Some((_, Limit::Output)) => {
                self.stats.output_limit_disconnections += 1;
                self.warn_output_limit(id);
                self.close_client(id, Close::Now);
            }
            Some((_, Limit::Clients)) => {
                self.evict_client(id, "its output exceeds maxmemory-clients")
            }
            None => self.evict_client(id, OUTPUT_TOO_LARGE),
        }
    }

    /// Closes a client because of the memory that it needs.
    #[cold]
    pub(crate) fn evict_client(&mut self, id: ConnId, reason: &str) {
        if let Some(c) = self.conns.get(id).filter(|c| c.close != Close::Now) {
            let (client, addr) = (c.id, c.info.peer_name());
            tracing::warn!("Evicting client: id={client} addr={addr}: {reason}");
            self.stats.evicted_clients += 1;
            self.close_client(id, Close::Now);
        }
    }

    /// Returns whether another piece may be appended to a client's output. If not, the client is
    /// closed.
    #[inline]
    pub(crate) fn bound_output(&mut self, id: ConnId) -> bool {
        self.admits_reply(id, 0)
    }

    /// Returns whether a reply of about `bytes` may be built. If not, the client is closed.
    #[inline]
    pub(crate) fn admits_reply(&mut self, id: ConnId, bytes: usize) -> bool {
        let is_small = |c: &Connection| c.out.buf.len() + bytes <= UNCHECKED_BYTES;
        self.conns.get(id).is_none_or(is_small) || self.make_output_room(id, bytes)
    }

    /// Like [`Core::bound_output`], for a piece of any size.
    #[cold]
    pub(crate) fn make_output_room(&mut self, id: ConnId, bytes: usize) -> bool {
        let Some(c) = self.conns.get_mut(id) else {
            return false;
        };
        let is_allowed = c.out.buf.len() + bytes < output_len_max(&self.settings, c);
        let mut out = ReplyWriter::new(&mut c.out.buf, usize::MAX, &self.host);
        // The piece may itself be in a buffer that is about to double.
        let fits = is_allowed
            && out.reserve(bytes + PIECE_BYTES).is_some()
            && (bytes <= UNCHECKED_BYTES || 2 * bytes <= self.host.room());
        if !fits {
            self.close_for_output(id);
        }
        fits
    }
}
