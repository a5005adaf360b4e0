//! Starts a thread for each shard that appears, and stops it when the shard is removed.

use super::Error;
use super::options::Options;
use super::output::{log, short};
use super::session::{Session, lock};
use super::shard::{self, Control};
use super::source::{Topology, followed_chains};
use holdfast_archive::format_time;
use holdfast_ids::ShardId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::{Scope, ScopedJoinHandle};
use std::time::Instant;

/// The size of one read, summed over all shards. A batch is in memory up to three times.
const READ_BYTES_TOTAL: u64 = 24 << 20;
const READ_BYTES_MIN: u64 = 128 << 10;

/// Dropping this value cancels the threads.
pub struct Workers<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    session: &'env Session,
    options: &'env Options,
    started: Instant,
    /// The slot that lacked a target at the previous check.
    open_slot: Option<u16>,
    threads: BTreeMap<ShardId, (Arc<Control>, ScopedJoinHandle<'scope, ()>)>,
}

impl<'scope, 'env> Workers<'scope, 'env> {
    pub fn new(
        scope: &'scope Scope<'scope, 'env>,
        session: &'env Session,
        options: &'env Options,
    ) -> Self {
        Workers {
            scope,
            session,
            options,
            started: Instant::now(),
            open_slot: None,
            threads: BTreeMap::new(),
        }
    }

    pub fn control(&self, shard: ShardId) -> Option<&Control> {
        self.threads.get(&shard).map(|(control, _)| &**control)
    }

    pub fn have_ended(&self) -> bool {
        self.threads
            .values()
            .all(|(_, thread)| thread.is_finished())
    }

    /// Returns a slot that is migrating key by key to a shard that is not being copied.
    fn slot_without_target(&self) -> Option<u16> {
        let state = self.options.chain_state();
        self.session.writer.view(|it| it.slot_without_target(state))
    }

    /// Fails if a migrating slot has lacked a target in two consecutive checks. One check does not
    /// suffice, because the target's log may be one read behind the source's.
    pub fn check_targets(&mut self) -> Result<(), Error> {
        let previous = self.open_slot;
        self.open_slot = self.slot_without_target();
        match self.open_slot {
            Some(slot) if previous == Some(slot) => Err(Error::NotReady(format!(
                "the backup cannot advance, because slot {slot} is migrating and no reachable \
                 shard imports it"
            ))),
            _ => Ok(()),
        }
    }

    pub fn update(&mut self, topology: &Topology) {
        let Workers {
            scope,
            session,
            options,
            started,
            ..
        } = *self;
        if topology.check_complete().is_ok() {
            self.remove_absent(topology);
        }
        let followed = session.writer.view(followed_chains);
        // An empty node can have had slots before, or be the target of a migration. An archiver
        // does not follow it for its history, because a stopped spare could then hold it back.
        let needs_empty =
            (options.history && !options.follow) || self.slot_without_target().is_some();
        let read_bytes = READ_BYTES_TOTAL / topology.shards.len().max(1) as u64;
        for shard in topology.shards.iter().filter(|it| it.is_durable) {
            let running = self.threads.get(&shard.id);
            let control = running.map_or_else(Arc::default, |(control, _)| Arc::clone(control));
            control
                .read_bytes
                .store(read_bytes.max(READ_BYTES_MIN), SeqCst);
            control.is_tiered.store(shard.is_tiered, SeqCst);
            control.memory_bytes.store(shard.memory_bytes, SeqCst);
            if !shard.nodes.is_empty() {
                lock(&control.nodes).clone_from(&shard.nodes);
            }
            let chain = followed
                .iter()
                .find(|it| options.follow && it.0 == shard.id);
            let is_needed = shard.is_in_use || (needs_empty && shard.has_primary);
            if running.is_none() && (is_needed || chain.is_some()) {
                let (id, chain, shared) = (shard.id, chain.map(|it| it.1), Arc::clone(&control));
                let thread = scope.spawn(move || {
                    let context = shard::Context {
                        session,
                        options,
                        control: &shared,
                        shard: id,
                        started,
                    };
                    context.run(chain);
                });
                self.threads.insert(id, (control, thread));
            }
        }
    }

    /// A shard counts as removed only if the others serve all slots, and none of them knows it.
    fn remove_absent(&mut self, topology: &Topology) {
        let is_absent = |id: &ShardId| topology.shards.iter().all(|it| it.id != *id);
        for (_, (control, thread)) in self.threads.extract_if(.., |id, _| is_absent(id)) {
            control.cancel.set();
            thread.join().expect("the thread has not panicked");
        }
        let writer = &self.session.writer;
        for (shard, chain) in writer.view(followed_chains) {
            if self.options.follow && is_absent(&shard) {
                let (shard, end) = (short(shard), writer.view_chain(chain, |it| it.end.clone()));
                writer.close_chain(chain);
                log(match end.slots.owned().is_empty() {
                    true => format!("shard {shard}: removed from the cluster"),
                    false => format!(
                        "WARNING shard {shard}: removed before all its writes were archived. The \
                         archive has a gap after {}",
                        format_time(end.time_ms)
                    ),
                });
            }
        }
    }
}

impl Drop for Workers<'_, '_> {
    fn drop(&mut self) {
        for (control, _) in self.threads.values() {
            control.cancel.set();
        }
    }
}
