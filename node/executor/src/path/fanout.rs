//! Module commands in a cluster: those that fan out to all shards, and the parts of them that this
//! node executes. See [`crate::fanout`].

use crate::connection::ConnId;
use crate::executor::Executor;
use crate::fanout::layout::is_primary;
use crate::forwarding::frames::Choices;
use crate::table::{Entry, Run};
use holdfast_engine::catalog::Kind;
use holdfast_engine::fanout::{Part, SPREAD};
use holdfast_engine::{Command, Flags, Group};
use holdfast_ids::ShardRole;

impl Executor {
    /// Returns whether a client's command needs other nodes of the cluster. `may_wait` is false in
    /// a transaction or script.
    #[inline(always)]
    pub(crate) fn fans_out(
        &mut self,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
        may_wait: bool,
    ) -> bool {
        entry.spec.group == Group::Module
            && self.core.settings.mode.is_cluster()
            && self.concerns_all(id, entry, argv)
            && self.needs_others(id, entry, may_wait)
    }

    pub(super) fn concerns_all(&self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let is_client = self.core.conns.get(id).is_some_and(|c| c.part().is_none());
        is_client && (SPREAD.first()).is_some_and(|it| (it.concerns_all)(entry.spec, argv))
    }

    fn needs_others(&mut self, id: ConnId, entry: &Entry, may_wait: bool) -> bool {
        let Some(routing) = &self.core.shard.routing else {
            return false;
        };
        if routing.former_route(0).is_some() {
            return false;
        }
        // A witness has no data, so it normally redirects the client to a shard with slots. If
        // there is no such shard, it must ask the other nodes, since it has no search index
        // definitions of its own.
        if routing.role == ShardRole::Witness {
            return routing.from_witness().is_none();
        }
        // If this shard has no search index definitions, always ask the other shards, even if it
        // owns all slots. It may have just received the slots from a shard that still has the
        // definitions.
        let is_new = self.core.engine.catalog.of(Kind::Search).is_empty();
        if may_wait && is_new && self.fan_outs.layout.shards(routing).len() > 1 {
            return true;
        }
        let reads = !entry.spec.flags.has(Flags::WRITE);
        let client = self.core.conns.get(self.core.client_behind(id));
        let is_served =
            is_primary(&self.core) || reads && client.is_some_and(|c| c.options.readonly());
        !is_served || !self.fan_outs.layout.has_all(&self.core)
    }

    /// Sends a command to all shards, and blocks the client until they have answered.
    pub(crate) fn fan_out(&mut self, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) {
        let (Run::Data(command), Some(spread)) = (entry.run, SPREAD.first()) else {
            return;
        };
        let c = &self.core.conns[id];
        let user = self.access.users.get(c.auth.user());
        let choices = Choices {
            db: c.db,
            proto: c.proto_for(&command.spec),
            durability: c.options.durability(),
            no_touch: c.options.no_touch(),
            is_free: user.is_some_and(|user| user.needs_no_password()),
            user: user.map(|user| user.name().into()).unwrap_or_default(),
            name: c.identity.name().into(),
            peer: (c.info.peer.map(|it| it.to_string().into_bytes().into())).unwrap_or_default(),
            ..Choices::default()
        };
        let reads_replicas = c.options.readonly();
        let token = self.core.await_answer(id);
        let (fan_out, waiter) = ((spread.begin)(command, argv), Some((id, token.seq)));
        (self.fan_outs).begin(fan_out, waiter, choices, reads_replicas);
    }

    /// Advances the fan-outs and delivers the replies of those that are complete.
    pub(crate) fn advance_fan_outs(&mut self) {
        for ((id, seq), reply) in self.fan_outs.advance(&mut self.core, &mut self.forwarding) {
            self.on_deferred_reply(id, seq, &reply);
        }
    }

    /// Executes a module command on a cluster node.
    pub(crate) fn run_in_cluster(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        command: &'static Command,
        argv: &[&[u8]],
        may_block: bool,
    ) {
        if self.fans_out(id, entry, argv, may_block) {
            if may_block {
                return self.fan_out(id, entry, argv);
            }
            let text = format!(
                "ERR '{}' needs all shards of the cluster, and cannot be part of a transaction or a script",
                entry.full_name
            );
            return self.core.reply_error(id, &text);
        }
        let asked = self.core.conns.get(id).and_then(|c| c.part());
        let note = asked.map(|it| it.note.clone());
        let is_change = entry.spec.flags.has(Flags::WRITE) && self.concerns_all(id, entry, argv);
        // A fan-out deletes in batches, so it is also used if this shard owns all slots.
        if is_change && may_block && !self.next_deletions(id, entry, argv).is_empty() {
            return self.fan_out(id, entry, argv);
        }
        let note = note.or(is_change.then(Vec::new));
        let executed = SPREAD.first().and_then(|it| (it.part)(entry.spec));
        let Some((note, executed)) = note.zip(executed) else {
            return self.run_data(id, entry, command, argv, may_block);
        };
        let has_data = !self.following.has_primary() || self.is_linked();
        let serving = self.fan_outs.layout.serving(&self.core);
        self.core.engine.finding.part = Some(Part {
            command,
            note,
            serving: serving.filter(|_| has_data),
        });
        self.run_data(id, entry, executed, argv, may_block);
    }

    /// Executes `FLUSHALL` or `FLUSHDB` on a cluster node.
    ///
    /// A flush also drops search index definitions, which all shards share. If this shard owns
    /// slots, the flush is therefore recorded and sent to the other shards. A flush on a shard
    /// without slots does not affect them.
    #[cold]
    pub(crate) fn flush_in_cluster(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        command: &'static Command,
        argv: &[&[u8]],
    ) {
        let has_slots = !self.core.engine.catalog.is_empty()
            && (self.fan_outs.layout.owned(&self.core)).is_some_and(|it| !it.is_empty());
        let spread = SPREAD.first().filter(|_| has_slots);
        let texts = spread.map(|it| (it.after_flush)(&self.core.engine));
        self.run_data(id, entry, command, argv, false);
        for text in texts.unwrap_or_default() {
            let definitions = self.core.engine.catalog.of(Kind::Search);
            if (Kind::Search.name_of(&text)).is_some_and(|name| !definitions.has(&name)) {
                let db = self.core.conns.get(id).map_or(0, |c| c.db);
                self.core.engine.show_only(None);
                self.core.execute_quietly(db, &Kind::Search.load(&text));
                self.core.note_written();
                self.fan_outs.share_again(0);
            }
        }
    }
}
