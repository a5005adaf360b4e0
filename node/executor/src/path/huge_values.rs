//! Commands wait until snapshots have the huge values that they change. See [`crate::upkeep::huge_values`].

use crate::connection::ConnId;
use crate::executor::Executor;
use crate::persist::save::Saving;
use crate::table::{Entry, Special};
use holdfast_engine::Flags;

/// A command with longer arguments does not wait. They would have to be copied.
const ARGUMENT_BYTES_MAX: usize = 1 << 20;

/// No more is given while so much waits for a disk.
const WAITING_BYTES_MAX: usize = 16 << 20;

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
            self.huge_values.await_one(&self.core);
            self.park(id, argv.iter().map(|a| Box::from(*a)).collect());
        }
        waits
    }

    /// Whether a turn that begins now gives snapshots more of what commands wait for.
    pub(crate) fn gives_huge_values(&self) -> bool {
        self.huge_values
            .is_due(&self.core, || self.has_room_for_huge_values())
    }

    /// Links of replicas do not count. Some are so slow that the commands would wait for minutes.
    fn has_room_for_huge_values(&self) -> bool {
        let savings = [self.persist.saving(), self.aof.rewriting()];
        let savings = savings.into_iter().flatten().map(Saving::waiting_bytes);
        let shard = self.snapshot.waiting_bytes();
        let mut waiting = savings.chain(shard);
        waiting.all(|bytes| bytes <= WAITING_BYTES_MAX)
    }

    /// Gives snapshots more of what commands wait for. With each value that they have, the commands
    /// are looked at again: none waits for the values of others.
    pub(crate) fn give_huge_values(&mut self) {
        if self.gives_huge_values() {
            let has_room = self.has_room_for_huge_values();
            self.huge_values.give(&mut self.core, has_room);
        }
    }
}
