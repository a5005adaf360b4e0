//! The replication ID and history, and the lifecycle of the backlog.

use super::Replicas;
use super::backlog::Backlog;
use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::journal::JournalPos;
use crate::persistence::rdb::aux_fields::StreamStart;
use crate::replication::replica::Upstream;

impl Replicas {
    /// Creates the backlog, unless it exists or this node has no stream to serve.
    pub(crate) fn begin_stream(&mut self, core: &mut Core) {
        if self.backlog.is_some() {
            return;
        }
        let is_plain = core.shard.journal.plain().is_some();
        if !is_plain && core.shard.journal.serving().is_none() {
            return;
        }
        // The new stream starts after the uncommitted effects.
        self.uncommitted.clear();
        self.backlog = Some(Backlog::new(
            core.shard.journal.position().0,
            &core.budget.buffers,
        ));
        core.set_consumers(|it| it.replicas = true);
        self.is_new = true;

        core.fx.reset_stream();
        // A new stream needs a new replication ID, so that no replica resumes with an offset from
        // the old one.
        self.id = core.random_id();
        self.before = None;
        self.pinged_at_ms = core.now.mono_ms();
        tracing::info!(
            "Replication backlog created, my new replication ID is '{}'",
            self.id
        );
    }

    /// Frees the backlog.
    pub(crate) fn end_stream(&mut self, core: &mut Core) {
        core.set_consumers(|it| it.replicas = false);
        self.backlog = None;
        self.before = None;
    }

    /// Adopts the replication ID and offset of another primary's stream, which this node's data now
    /// reflects.
    pub(crate) fn adopt_stream(&mut self, core: &mut Core, start: StreamStart) {
        if let Some(journal) = core.shard.journal.plain() {
            journal.set_position(JournalPos(start.offset));
        }
        self.backlog = Some(Backlog::new(start.offset, &core.budget.buffers));
        core.set_consumers(|it| it.replicas = true);
        self.is_new = false;
        self.id = start.id;
        self.before = None;
        self.none_since_ms = core.now.mono_ms();
    }

    /// Continues the stream under a new replication ID. Replicas are disconnected, and learn the
    /// ID when they reconnect.
    pub(crate) fn rename_stream(&mut self, core: &mut Core, id: String) {
        let offset = core.shard.journal.position().0;
        let id = std::mem::replace(&mut self.id, id);
        self.before = self.is_active().then_some(StreamStart { id, offset });
        self.selected_before = None;
        self.drop_replicas(core);
    }

    /// Generates a new replication ID and discards the previous one, so that no replica can resync
    /// partially.
    pub(crate) fn renew_id(&mut self, core: &mut Core) {
        self.id = core.random_id();
        self.before = None;
    }

    /// Starts a new replication history for this node's own writes. Replicas that share the earlier
    /// history can still resync partially.
    pub(crate) fn begin_history(&mut self, core: &mut Core) {
        let id = core.random_id();
        if self.is_active() {
            let (offset, old) = (core.shard.journal.position().0 + 1, &self.id);
            tracing::info!(
                "Setting secondary replication ID to {old}, valid up to offset: {offset}. New replication ID is {id}"
            );
        }
        self.rename_stream(core, id);
        self.none_since_ms = core.now.mono_ms();
    }

    /// Disconnects all replicas.
    pub(crate) fn drop_replicas(&mut self, core: &mut Core) {
        self.abort_transfer(core);
        self.expected.clear();
        let all: Vec<ConnId> = self.iter().map(|(id, _)| id).collect();
        for id in all {
            core.close_client(id, Close::Now);
        }
    }

    /// Resumes a stream at `start`, with database `db` selected.
    pub(crate) fn resume_stream_at(&mut self, core: &mut Core, start: StreamStart, db: u16) {
        self.selected_before = Some(db);
        let id = match core.follows() {
            true => start.id.clone(),
            false => core.random_id(),
        };
        let before = (!core.follows()).then(|| start.clone());
        self.adopt_stream(core, StreamStart { id, ..start });
        self.before = before;
    }

    /// Returns the replication offset that this replica reports. Sentinel promotes the replica with
    /// the highest offset, so data from an unrelated history is reported as 0.
    pub(crate) fn shown_offset(&self, core: &Core, upstream: &Upstream) -> u64 {
        let up = upstream.primary();
        let is_its = self.is_active() && up.is_some_and(|up| !up.is_unrelated());
        match core.settings.mode.is_durable() || is_its {
            true => upstream.stream_offset(core),
            false => 0,
        }
    }

    /// Returns the replication ID that this node's data belongs to.
    pub(crate) fn stream_id(&self, core: &Core) -> &str {
        // At startup, a cluster node loads its RDB file before it learns that it is a replica, and
        // so has generated a new ID. If nothing was written since, use the ID from the file, which
        // allows a partial resync.
        let before = self.before.as_ref();
        let is_from_file = self.selected_before.is_some();
        let before =
            before.filter(|it| is_from_file && it.offset == core.shard.journal.position().0);
        before.map_or(&self.id, |before| &before.id)
    }

    /// Returns whether this replica has discarded its data for a full sync that has not completed.
    /// If it never completes, the existing RDB file is the only remaining copy.
    pub(crate) fn lacks_data(&self, core: &Core) -> bool {
        core.follows() && !self.is_active() && core.engine.is_empty()
    }
}
