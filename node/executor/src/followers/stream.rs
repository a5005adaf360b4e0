//! The stream's name and history, and whether it is kept.

use super::Followers;
use super::backlog::Backlog;
use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::following::{Following, StreamStart};
use crate::journal::JournalPos;

impl Followers {
    /// Keeps the stream from now on. `false`: it is kept already, or there is none.
    pub(super) fn begin_stream(&mut self, core: &mut Core) -> bool {
        if self.backlog.is_some() {
            return false;
        }
        let is_plain = core.shard.journal.plain().is_some();
        if !is_plain && core.shard.journal.serving().is_none() {
            return false;
        }
        // The stream begins behind them.
        self.uncommitted.clear();
        self.backlog = Some(Backlog::new(core.shard.journal.position().0));
        self.is_new = true;

        core.fx.reset_stream();
        // A new stream needs a new name: whoever knew the old one knows nothing of this.
        self.id = core.random_id();
        self.before = None;
        self.pinged_at_ms = core.now.mono_ms();
        tracing::info!(
            "Replication backlog created, my new replication ID is '{}'",
            self.id
        );
        true
    }

    /// The stream is not kept any more.
    pub(crate) fn end_stream(&mut self) {
        self.backlog = None;
        self.before = None;
    }

    /// This node's data are those of a stream of another primary.
    pub(crate) fn adopt_stream(&mut self, core: &mut Core, start: StreamStart) {
        set_position(core, start.offset);
        self.backlog = Some(Backlog::new(start.offset));
        self.is_new = false;
        self.id = start.id;
        self.before = None;
        self.none_since_ms = core.now.mono_ms();
    }

    /// The stream goes on under another name. Followers come back at once, and learn it.
    pub(crate) fn rename_stream(&mut self, core: &mut Core, id: String) {
        let offset = core.shard.journal.position().0;
        let id = std::mem::replace(&mut self.id, id);
        let goes_on = self.is_active();
        self.before = goes_on.then_some(StreamStart { id, offset });
        self.selected_before = None;
        self.drop_followers(core);
    }

    /// Gives the stream another name, under which no follower can go on.
    pub(crate) fn renew_id(&mut self, core: &mut Core) {
        self.id = core.random_id();
        self.before = None;
    }

    /// What this node executes from now on is a history of its own. Whoever has what was before can go on with it.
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

    /// Closes the connections of all followers.
    pub(crate) fn drop_followers(&mut self, core: &mut Core) {
        self.give_up_transfer(core);
        self.expected.clear();
        let all: Vec<ConnId> = self.iter().map(|(id, _)| id).collect();
        for id in all {
            core.close_client(id, Close::Now);
        }
    }

    /// Goes on with a stream at this place, where it has selected this database.
    pub(crate) fn go_on_from(&mut self, core: &mut Core, start: StreamStart, db: u16) {
        self.selected_before = Some(db);
        let id = match core.follows() {
            true => start.id.clone(),
            false => core.random_id(),
        };
        let before = (!core.follows()).then(|| start.clone());
        self.adopt_stream(core, StreamStart { id, ..start });
        self.before = before;
    }

    /// How much of the primary's stream this replica has, for whoever compares replicas. Sentinel
    /// has the one with the most take over. So what is here of another history counts as nothing.
    pub(crate) fn shown_offset(&self, core: &Core, following: &Following) -> u64 {
        let up = following.primary();
        let is_its = self.is_active() && up.is_some_and(|up| !up.is_unrelated());
        match core.settings.mode.is_durable() || is_its {
            true => following.stream_offset(core),
            false => 0,
        }
    }

    /// The name of the stream that this node's data are of.
    pub(crate) fn stream_id(&self, core: &Core) -> &str {
        // In a cluster a node hears whom it follows after its file is loaded. If nothing was
        // written since, it goes on there.
        let before = self.before.as_ref();
        let is_from_file = self.selected_before.is_some();
        let before =
            before.filter(|it| is_from_file && it.offset == core.shard.journal.position().0);
        before.map_or(&self.id, |before| &before.id)
    }

    /// Whether this replica has given its data up for those of its primary, which have not come.
    /// Should they never come, the RDB file is all that is left.
    pub(crate) fn lacks_data(&self, core: &Core) -> bool {
        core.follows() && !self.is_active() && core.engine.is_empty()
    }
}

pub(crate) fn set_position(core: &mut Core, offset: u64) {
    if let Some(journal) = core.shard.journal.plain() {
        journal.set_position(JournalPos(offset));
    }
}
