//! Changes of huge values while a snapshot is under way.
//!
//! A snapshot gets each value before that changes. With millions of elements this takes seconds,
//! and nobody would be served meanwhile. So the command waits, the value is given in pieces, and
//! other clients go on.

use crate::connection::ConnId;
use crate::durable::exec::ShardSnapshot;
use crate::executor::Executor;
use crate::persist::save::Saving;
use crate::table::{Entry, Special};
use holdfast_engine::Flags;

/// A command with longer arguments does not wait. They would have to be copied.
const ARGUMENT_BYTES_MAX: usize = 1 << 20;
/// Pieces given in a turn, and how long they may take.
const PIECES_A_TURN: usize = 8;
const TURN_US: u64 = 500;
/// No more is given while so much waits for a disk,
const WAITING_BYTES_MAX: usize = 16 << 20;
/// unless that has been so for this long: the disk may hang.
const PATIENCE_MS: u64 = 2000;

impl Executor {
    /// Has a command wait if it may change a huge value that a snapshot has yet to get.
    pub(crate) fn waits_for_snapshot(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> bool {
        let writes = Flags::WRITE.and(Flags::MAY_REPLICATE);
        if !self.has_flags(id, entry, argv, writes)
            // On a replica a script that may write does not.
            || self.refuses_writes_as_copy()
            // It has waited until its words were logged.
            || self.large_writes.executing().is_some()
            || argv.iter().map(|arg| arg.len()).sum::<usize>() > ARGUMENT_BYTES_MAX
        {
            return false;
        }
        let mut waits = false;
        if entry.special == Special::Exec {
            for (db, key) in self.named_keys(id, entry, argv).keys {
                waits |= self.core.engine.snapshot_lacks_huge(db, &key);
            }
        } else if let Some(db) = self.core.conns.get(id).map(|c| c.db) {
            // Arguments that fit no rule are refused by the command itself.
            let _ = entry.spec.each_key(argv, &mut |i, _| {
                let key = argv.get(i);
                waits |= key.is_some_and(|key| self.core.engine.snapshot_lacks_huge(db, key));
            });
        }
        if waits {
            self.huge_values_ms.get_or_insert(self.core.now.mono_ms());
            self.park(id, argv.iter().map(|a| Box::from(*a)).collect());
        }
        waits
    }

    /// Whether a turn that begins now gives snapshots more of what commands wait for.
    pub(crate) fn gives_huge_values(&self) -> bool {
        self.huge_values_ms.is_some_and(|had_room_ms| {
            let waited_ms = self.core.now.mono_ms().saturating_sub(had_room_ms);
            self.has_room_for_huge_values() || waited_ms >= PATIENCE_MS
        })
    }

    /// Links of replicas do not count. Some are so slow that the commands would wait for minutes.
    fn has_room_for_huge_values(&self) -> bool {
        let savings = [self.persist.saving(), self.log.rewriting()];
        let savings = savings.into_iter().flatten().map(Saving::waiting_bytes);
        let shard = self.snapshot.as_ref().map(ShardSnapshot::waiting_bytes);
        let mut waiting = savings.chain(shard);
        waiting.all(|bytes| bytes <= WAITING_BYTES_MAX)
    }

    /// Gives snapshots more of what commands wait for. With each value that they have, the commands
    /// are looked at again: none waits for the values of others.
    pub(crate) fn give_huge_values(&mut self) {
        if !self.gives_huge_values() {
            return;
        }
        if self.has_room_for_huge_values() {
            self.huge_values_ms = Some(self.core.now.mono_ms());
        }
        let until_us = self.core.host.thread_cpu_us() + TURN_US;
        for _ in 0..PIECES_A_TURN {
            if !self.core.engine.snapshot_give_piece() {
                self.huge_values_ms = None;
                return self.core.retry_parked_later();
            }
            if self.core.engine.snapshot_gave_large() {
                return self.core.retry_parked_later();
            }
            if self.core.host.thread_cpu_us() >= until_us {
                break;
            }
        }
    }
}
