//! Handles writes to huge values that a snapshot cannot freeze: strings, module values and, if memory
//! is short, collections.
//!
//! A snapshot must copy such a value before it changes. This can take seconds, which would block all
//! clients. The command therefore waits while the value is copied in chunks.

use crate::connection::ConnId;
use crate::connection::Wait;
use crate::connection::argv::keep_argv;
use crate::core::Core;
use crate::executor::Executor;
use crate::persistence::pressure::{holds_all_writes, lacks_memory};
use crate::persistence::rdb::save::Saving;
use crate::table::{Entry, Special};
use holdfast_engine::Flags;

/// Maximum number of chunks copied per turn. [`TURN_US`] limits their CPU time.
const CHUNKS_PER_TURN: usize = 8;
const TURN_US: u64 = 500;

/// If the snapshots cannot accept data for this long, copying continues anyway, since the disk may
/// be hung.
const DISK_TIMEOUT_MS: u64 = 2000;

/// A command with larger arguments is not delayed, because parking it would copy them.
const ARGUMENT_BYTES_MAX: usize = 1 << 20;

/// Serialization pauses while more than this is queued for a disk or a slot migration.
const WAITING_BYTES_MAX: usize = 16 << 20;

/// Paces the copying of huge values to snapshots.
#[derive(Debug, Default)]
pub(crate) struct HugeValues {
    /// Set while commands are waiting: the monotonic time at which the snapshots last could accept
    /// data.
    had_room_ms: Option<u64>,
}

impl HugeValues {
    /// Records that a command is waiting for a huge value to be copied.
    pub fn await_one(&mut self, core: &Core) {
        self.had_room_ms.get_or_insert(core.now.mono_ms());
    }
}

/// Parks a command if it may change a huge value that a snapshot still needs. Returns whether
/// it was parked.
pub(crate) fn waits_for_snapshot(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
) -> bool {
    let writes = Flags::WRITE.and(Flags::MAY_REPLICATE);
    if !ex.has_flags(id, entry, argv, writes)
        // On a replica, even a script flagged as writing cannot write.
        || ex.refuses_writes_as_copy()
        // Do not delay a large write whose arguments were already put in the Raft log in
        // advance. It must execute now.
        || ex.large_writes.executing().is_some()
        || argv.iter().map(|arg| arg.len()).sum::<usize>() > ARGUMENT_BYTES_MAX
    {
        return false;
    }
    let mut waits = holds_all_writes(&ex.core);
    if entry.special == Special::Exec {
        for (db, key) in ex.named_keys(id, entry, argv).keys {
            waits |= ex.core.engine.snapshot_lacks_huge(db, &key);
        }
    } else if let Some(db) = ex.core.conns.get(id).map(|c| c.db) {
        // The error can be ignored: the command itself refuses arguments that match no key
        // spec.
        let _ = entry.spec.each_key(argv, &mut |i, _| {
            let key = argv.get(i);
            waits |= key.is_some_and(|key| ex.core.engine.snapshot_lacks_huge(db, key));
        });
    }
    if waits {
        ex.huge_values.await_one(&ex.core);
        ex.park(id, Wait::Snapshot, keep_argv(&ex.core.engine, argv));
    }
    waits
}

/// Whether the next event loop iteration should write more of the huge values that delayed
/// commands are waiting for to the running snapshots.
pub(crate) fn gives_huge_values(ex: &Executor) -> bool {
    ex.huge_values.had_room_ms.is_some_and(|had_room_ms| {
        let waited_ms = ex.core.now.mono_ms().saturating_sub(had_room_ms);
        has_room(ex) || waited_ms >= DISK_TIMEOUT_MS
    })
}

/// Whether the queues of disks and migrations have capacity. Replica links matter only if memory is
/// short, because a slow one would delay the commands for minutes.
fn has_room(ex: &Executor) -> bool {
    let savings = [ex.persist.saving(), ex.aof.rewriting()];
    let savings = savings.into_iter().flatten().map(Saving::waiting_bytes);
    let shard = ex.snapshot.waiting_bytes();
    let mut waiting = savings.chain(shard).chain(ex.migrate.waiting_bytes());
    waiting.all(|bytes| bytes <= WAITING_BYTES_MAX) && !lacks_memory(&ex.core)
}

/// Writes more of the huge values that delayed commands are waiting for to the running
/// snapshots. The commands are retried after each completed value, so that a command does not
/// wait for values that it does not touch.
pub(crate) fn give_huge_values(ex: &mut Executor) {
    if !gives_huge_values(ex) {
        return;
    }
    if has_room(ex) {
        ex.huge_values.had_room_ms = Some(ex.core.now.mono_ms());
    }
    let core = &mut ex.core;
    let until_us = core.host.thread_cpu_us() + TURN_US;
    for _ in 0..CHUNKS_PER_TURN {
        if !core.engine.snapshot_give_piece() {
            ex.huge_values.had_room_ms = None;
            return core.wake(Wait::Snapshot);
        }
        if core.engine.snapshot_gave_large() {
            return core.wake(Wait::Snapshot);
        }
        if core.host.thread_cpu_us() >= until_us {
            break;
        }
    }
}
