//! Stops all growth of the data before the process's reserve of memory is used up.
//!
//! The ordinary `OOM` check applies to commands with the `denyoom` flag, once per batch,
//! transaction or script. Data can grow past it, for example through `EXPIRE`, a pipeline of
//! `SETBIT`, or a script that starts with a deletion. Every write is therefore also checked
//! against [`Host::memory_margin`].

use crate::connection::ConnId;
use crate::core::Core;
use crate::core::host::Host;
use crate::table::{Entry, Special};
use holdfast_engine::{Flags, Group};
use holdfast_resp::{Memory, UNCHECKED_BYTES};
use smallvec::SmallVec;

/// No write starts below this margin, so that small transactions and scripts never fail midway.
const START_BYTES_MIN: u64 = 2 << 20;

/// The memory for a write or a function library that another server may already have accepted.
pub(crate) enum Allowance<'a> {
    /// It can still be refused, and would otherwise exhaust all members together.
    Margin(&'a dyn Host),
    /// This node only holds a copy, and cannot refuse it.
    Unlimited,
}

impl<'a> Allowance<'a> {
    pub(crate) fn new(host: &'a dyn Host, may_refuse: bool) -> Self {
        match may_refuse {
            true => Allowance::Margin(host),
            false => Allowance::Unlimited,
        }
    }
}

impl Memory for Allowance<'_> {
    fn room(&self) -> usize {
        match self {
            Allowance::Margin(host) => host.memory_margin().try_into().unwrap_or(usize::MAX),
            Allowance::Unlimited => usize::MAX,
        }
    }
}

/// Returns the margin that remains once the pending effects have been copied to a log entry and to
/// the replicas' links.
#[inline]
fn after_effects(core: &Core) -> u64 {
    (core.host.memory_margin()).saturating_sub(2 * core.fx.bytes().len() as u64)
}

/// Returns whether nothing that may add data can start.
#[inline]
pub(crate) fn is_short(core: &Core) -> bool {
    after_effects(core) < START_BYTES_MIN
}

/// Returns whether a write with `bytes` of arguments can be stored and logged.
pub(crate) fn admits(core: &Core, bytes: usize) -> bool {
    after_effects(core)
        >= (bytes as u64)
            .saturating_mul(3)
            .saturating_add(START_BYTES_MIN)
}

/// Returns whether a client's command, or the transaction that it ends, must not start.
#[inline(always)]
pub(crate) fn refuses(core: &Core, id: ConnId, entry: &Entry) -> bool {
    match entry.special {
        Special::Exec => is_short(core) && is_any_queued(core, id, |it| needs_memory(core, it)),
        _ if entry.may_grow => is_short(core),
        // Messages pile up for a stalled node or proxy. Data alone leaves some margin for them.
        _ => (publishes(entry) || decompresses(core, entry)) && core.host.memory_margin() == 0,
    }
}

/// Returns whether a client's command, or the transaction that it ends, may add data.
pub(crate) fn may_add_data(core: &Core, id: ConnId, entry: &Entry) -> bool {
    let adds = |it: &Entry| it.may_grow || it.runs_scripts;
    adds(entry) || entry.special == Special::Exec && is_any_queued(core, id, adds)
}

#[inline]
fn publishes(entry: &Entry) -> bool {
    entry.spec.flags.has(Flags::PUBSUB) && entry.spec.flags.has(Flags::MAY_REPLICATE)
}

#[cold]
fn is_any_queued(core: &Core, id: ConnId, test: impl Fn(&Entry) -> bool) -> bool {
    let multi = core.conns.get(id).and_then(|c| c.transaction.multi());
    multi.into_iter().flat_map(|it| &it.queue).any(|argv| {
        let argv: SmallVec<&[u8], 16> = argv.iter().map(|it| &it[..]).collect();
        core.table.find(&argv).is_some_and(&test)
    })
}

/// Returns whether a command of a running transaction must fail. Its effects count only once,
/// because room for effects of the size of its input was checked at its start.
#[inline]
pub(crate) fn stops_queued(core: &Core, entry: &Entry) -> bool {
    needs_memory(core, entry) && core.host.memory_margin() <= core.fx.bytes().len() as u64
}

/// Returns whether a write of a running script must fail.
#[inline]
pub(crate) fn stops_script(core: &Core, entry: &Entry) -> bool {
    needs_memory(core, entry) && after_effects(core) == 0
}

/// Deletions need memory only for their effects.
#[inline]
fn needs_memory(core: &Core, entry: &Entry) -> bool {
    entry.may_grow
        || entry.spec.flags.has(Flags::WRITE) && core.fx.bytes().len() > UNCHECKED_BYTES
        || decompresses(core, entry) && core.host.memory_margin() == 0
}

/// Removing elements from a compressed list decompresses its new end, which can take more memory
/// than the removal frees.
#[inline]
fn decompresses(core: &Core, entry: &Entry) -> bool {
    matches!(entry.spec.group, Group::List)
        && entry.spec.flags.has(Flags::WRITE)
        && core.engine.may_have_compressed_lists()
}
