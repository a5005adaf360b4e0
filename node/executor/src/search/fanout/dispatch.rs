//! Module commands in a cluster: those that fan out to all shards, and the parts of them that this
//! node executes. See [`crate::search::fanout`].

use crate::connection::ConnId;
use crate::core::Core;
use crate::executor::Executor;
use crate::forwarding::frames::Choices;
use crate::search::fanout::FanOuts;
use crate::search::fanout::layout::is_primary;
use crate::search::schedule::next_deletions;
use crate::table::{Entry, Run};
use holdfast_engine::catalog::Kind;
use holdfast_engine::fanout::{Gather, Part, SPREAD};
use holdfast_engine::policy::AtProxy;
use holdfast_engine::{Command, Flags, Group};
use holdfast_ids::ShardRole;

pub(crate) fn concerns_all(core: &Core, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
    let is_client = core.conns.get(id).is_some_and(|c| c.part().is_none());
    is_client
        && (SPREAD.first()).is_some_and(|it| (it.concerns_all)(entry.spec, argv))
        && !is_merged_by_proxy(core, id, entry)
}

/// Returns whether the client's proxy sends the command to each shard itself.
fn is_merged_by_proxy(core: &Core, id: ConnId, entry: &Entry) -> bool {
    let client = core.conns.get(core.client_behind(id));
    matches!(entry.spec.at_proxy, AtProxy::AllShards(_))
        && client
            .and_then(|c| c.forwarded_client())
            .is_some_and(|it| it.is_proxied)
}

/// Sends a command to all shards, and blocks the client until they have answered.
fn fan_out(ex: &mut Executor, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) {
    let (Run::Data(command), Some(spread)) = (entry.run, SPREAD.first()) else {
        return;
    };
    let c = &ex.core.conns[id];
    let user = ex.access.users.get(c.auth.user());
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
    let token = ex.core.await_answer(id);
    let (fan_out, waiter) = ((spread.begin)(command, argv), Some((id, token.seq)));
    (ex.fan_outs).begin(fan_out, waiter, choices, reads_replicas);
}

/// Advances the fan-outs and delivers the replies of those that are complete.
pub(crate) fn advance_fan_outs(ex: &mut Executor) {
    for ((id, seq), reply) in ex.fan_outs.advance(&mut ex.core, &mut ex.forwarding) {
        ex.on_deferred_reply(id, seq, &reply);
    }
}

/// Executes a module command on a cluster node.
pub(crate) fn run_in_cluster(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    command: &'static Command,
    argv: &[&[u8]],
    may_block: bool,
) {
    if ex
        .fan_outs
        .fans_out(&mut ex.core, id, entry, argv, may_block)
    {
        if may_block {
            return fan_out(ex, id, entry, argv);
        }
        let text = format!(
            "ERR '{}' needs all shards of the cluster, and cannot be part of a transaction or a script",
            entry.full_name
        );
        return ex.core.reply_error(id, &text);
    }
    let asked = ex.core.conns.get(id).and_then(|c| c.part());
    let note = asked.map(|it| it.note.clone());
    let is_change = entry.spec.flags.has(Flags::WRITE) && concerns_all(&ex.core, id, entry, argv);
    // A fan-out deletes in batches, so it is also used if this shard owns all slots.
    if is_change
        && may_block
        && !next_deletions(&mut ex.core, &ex.access, id, entry, argv).is_empty()
    {
        return fan_out(ex, id, entry, argv);
    }
    let note = note.or(is_change.then(Vec::new));
    let executed = SPREAD.first().and_then(|it| (it.part)(entry.spec));
    let Some((note, executed)) = note.zip(executed) else {
        return ex.run_data(id, entry, command, argv, may_block);
    };
    let has_data = !ex.core.role().has_primary() || ex.upstream.is_linked();
    let serving = ex.fan_outs.layout.serving(&ex.core);
    ex.core.engine.finding.part = Some(Part {
        command,
        note,
        serving: serving.filter(|_| has_data),
    });
    ex.run_data(id, entry, executed, argv, may_block);
}

/// Executes `FLUSHALL` or `FLUSHDB` on a cluster node.
///
/// A flush also drops search index definitions, which all shards share. If this shard owns
/// slots, the flush is therefore recorded and sent to the other shards. A flush on a shard
/// without slots does not affect them.
#[cold]
pub(crate) fn flush_in_cluster(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    command: &'static Command,
    argv: &[&[u8]],
) {
    let has_slots = !ex.core.engine.catalog.is_empty()
        && (ex.fan_outs.layout.owned(&ex.core)).is_some_and(|it| !it.is_empty());
    let spread = SPREAD.first().filter(|_| has_slots);
    let texts = spread.map(|it| (it.after_flush)(&ex.core.engine));
    ex.run_data(id, entry, command, argv, false);
    for text in texts.unwrap_or_default() {
        let definitions = ex.core.engine.catalog.of(Kind::Search);
        if (Kind::Search.name_of(&text)).is_some_and(|name| !definitions.has(&name)) {
            let db = ex.core.conns.get(id).map_or(0, |c| c.db);
            ex.core.engine.show_only(None);
            ex.core.execute_quietly(db, &Kind::Search.load(&text));
            ex.core.note_written();
            ex.fan_outs.share_again(0);
        }
    }
}

impl FanOuts {
    /// Returns whether a client's command needs other nodes of the cluster. `may_wait` is false in
    /// a transaction or script.
    #[inline(always)]
    pub(crate) fn fans_out(
        &mut self,
        core: &mut Core,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
        may_wait: bool,
    ) -> bool {
        entry.spec.group == Group::Module
            && core.settings.mode.is_cluster()
            && concerns_all(core, id, entry, argv)
            && self.needs_others(core, id, entry, may_wait)
    }

    fn needs_others(&mut self, core: &mut Core, id: ConnId, entry: &Entry, may_wait: bool) -> bool {
        let Some(routing) = &core.shard.routing else {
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
        if Gather::of(entry.spec).is_some() {
            return !self.layout.has_all(core);
        }
        // If this shard has no search index definitions, always ask the other shards, even if it
        // owns all slots. It may have just received the slots from a shard that still has the
        // definitions.
        let is_new = core.engine.catalog.of(Kind::Search).is_empty();
        if may_wait && is_new && self.layout.shards(routing).len() > 1 {
            return true;
        }
        let reads = !entry.spec.flags.has(Flags::WRITE);
        let client = core.conns.get(core.client_behind(id));
        let is_served = is_primary(core) || reads && client.is_some_and(|c| c.options.readonly());
        !is_served || !self.layout.has_all(core)
    }
}
