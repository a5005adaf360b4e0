//! Stops a client's input while it grows, and a large command before it executes.

use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::table::{Entry, Special};
use holdfast_engine::{Flags, Group};
use holdfast_resp::{Memory, UNCHECKED_BYTES};

/// Approximate memory for each key or channel that a client waits for, without its name.
const INDEXED_NAME_BYTES: usize = 400;

impl Core {
    /// Applies [`Core::bound_input`] to a client's unexecuted input.
    #[inline]
    pub(crate) fn bound_buffered(&mut self, id: ConnId) {
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        let bytes = c.unexecuted_bytes() + c.transaction.queued_bytes();
        if bytes > UNCHECKED_BYTES {
            let growth = c.input.intake().growth();
            self.bound_input(id, bytes, growth);
        }
    }

    /// Returns whether a client may have `bytes` of input, for which `growth` more bytes of memory
    /// are needed. If not, the client is closed.
    #[cold]
    pub(crate) fn bound_input(&mut self, id: ConnId, bytes: usize, growth: usize) -> bool {
        let Some(c) = self.conns.get(id).filter(|c| c.close != Close::Now) else {
            return false;
        };
        if bytes > self.settings.query_buffer_bytes_max {
            tracing::warn!(
                "Closing client that reached max query buffer length: id={} addr={} qbuf={bytes}",
                c.id,
                c.info.peer_name(),
            );
            self.stats.query_limit_disconnections += 1;
            self.close_client(id, Close::Now);
        } else if c.is_evictable() && (1..bytes).contains(&self.settings.client_bytes_max) {
            self.evict_client(id, "its input exceeds maxmemory-clients");
        } else if growth > self.host.room().max(UNCHECKED_BYTES) {
            self.evict_client(id, "its input does not fit into the node's memory");
        }
        self.conns[id].close != Close::Now
    }
}

/// Estimates the memory that a command needs in addition to its input, to store, log or forward its
/// arguments. `queued` is the size of the client's transaction.
pub(crate) fn bytes_to_execute(core: &Core, entry: &Entry, argv: &[&[u8]], queued: usize) -> usize {
    let (spec, bytes) = (entry.spec, core.observer.request_bytes);
    let indexes_names = spec.flags.has(Flags::BLOCKING)
        || matches!(
            spec.name,
            "watch" | "subscribe" | "psubscribe" | "ssubscribe"
        );
    let copies = match spec.group {
        _ if entry.special == Special::Exec => return 4 * queued,
        _ if indexes_names => return 3 * bytes + argv.len() * INDEXED_NAME_BYTES,
        // The keyspace and the log share the buffer of a whole string, but a replica copies it.
        Group::String if argv.iter().skip(2).any(|it| it.len() >= bytes - bytes / 16) => {
            usize::from(core.fx.enabled() || !core.engine.has_offers())
        }
        // Modules parse each argument into a value of its own.
        Group::Module => return 4 * bytes + argv.len() * 192,
        _ if spec.flags.has(Flags::WRITE) || entry.runs_scripts => 3,
        Group::Scripting => 3,
        _ => 1,
    };
    copies * bytes + argv.len() * 32
}

/// Returns whether a command must be refused because parsing its arguments might exhaust the
/// memory. Arguments count as text unless they are known to be stored or compared as they are.
#[inline]
pub(crate) fn cannot_parse(core: &Core, entry: &Entry, argv: &[&[u8]]) -> bool {
    let name = entry.spec.name;
    let is_text = match entry.spec.group {
        Group::Module if name.starts_with("ft.") => name != "ft.add",
        Group::Module => !entry.spec.flags.has(Flags::DENYOOM),
        Group::Connection | Group::Server | Group::Cluster => {
            !matches!(name, "echo" | "ping" | "restore-asking")
        }
        _ => false,
    };
    is_text && !fits_as_text(core, argv)
}

/// Returns whether there is memory to split `words` into tokens of one byte, and to quote them.
pub(crate) fn fits_as_text(core: &Core, words: &[&[u8]]) -> bool {
    /// The memory for a token, in a vector that has just doubled.
    const TOKEN_BYTES: usize = 64;
    /// Words up to this length are mostly keys, of which a command may have very many.
    const SHORT_BYTES: usize = 64;
    const COPIES: usize = 8;
    /// The reserve covers this estimate, so that a full node still parses 100 KiB.
    const GRANTED_BYTES: usize = 8 << 20;
    let cost = |len: usize| COPIES * len + TOKEN_BYTES * (1 + len.saturating_sub(SHORT_BYTES));
    let bytes: usize = words.iter().map(|it| cost(it.len())).sum();
    bytes <= GRANTED_BYTES || bytes <= core.host.room()
}
