//! Encodes client commands and sends them to the node that executes them.

use super::frames;
use super::frames::{Choices, Kind, Offer};
use super::links::{Forwarding, Port, next_destination, primary_of};
use super::outcomes::Outcome;
use super::placement::may_write;
use super::preludes::put_prelude;
use super::recovery::acknowledge;
use super::relay::{LaneId, break_watches, put_unblock, queue_of};
use super::scripts::put_script;
use super::suspects::is_light;
use crate::acl::Access;
use crate::connection::argv::{Argument, SHARED_BYTES_MIN, shared_buffers};
use crate::connection::forward_queue::lane::{
    Chosen, Command, Effect, Lane, Marks, Opened, ReplicaUse,
};
use crate::connection::forward_queue::state::{Prelude, Report};
use crate::connection::forward_queue::{Awaited, ForwardQueue, Heading, LOST, Target};
use crate::connection::forwarded_client::{Origin, Session};
use crate::connection::side::Side;
use crate::connection::{Close, ConnId, Connection, DurabilityChoice, ReplyMode};
use crate::core::Core;
use crate::journal::JournalPos;
use crate::migration::exec::ExecMigrations;
use crate::scripts::{Cache, Scripts, sha_of};
use crate::table::{Entry, Special};
use crate::texts::POP_UNREAD;
use bytes::Bytes;
use holdfast_acl::UserId;
use holdfast_config::is_unknown_to_1_0;
use holdfast_engine::fanout::SPREAD;
use holdfast_engine::policy::Repeat;
use holdfast_engine::{Engine, Flags, Group};
use holdfast_ids::NodeId;
use holdfast_resp::write;
use smallvec::SmallVec;

/// A blocking pop that has waited this long is no longer sent for a client that has closed its side
/// of the connection. A client that half-closes right after the command still gets its reply.
const ABANDONED_MS: u64 = 100;

/// Appends the encoding of a command or transaction to a lane's buffer.
struct Encoder {
    bytes: Vec<u8>,
    /// The offset in `bytes` at which the encoding starts.
    start: usize,
    /// See [`Command::shared`].
    shared: Vec<(usize, Bytes)>,
}

impl Encoder {
    fn push(&mut self, engine: &Engine, argv: &[&[u8]]) {
        write::array(&mut self.bytes, argv.len());
        for arg in argv {
            if arg.len() < SHARED_BYTES_MIN {
                write::bulk(&mut self.bytes, arg);
                continue;
            }
            self.bytes.extend(format!("${}\r\n", arg.len()).bytes());
            let shared = Bytes::from_owner(Argument::keep(engine, arg));
            self.shared.push((self.bytes.len() - self.start, shared));
            self.bytes.extend_from_slice(b"\r\n");
        }
    }
}

/// Encodes a command for forwarding. In a cluster, the other node may not have the script of an
/// `EVALSHA`, so the command becomes `EVAL`. If the client cannot call that, returns the hash of
/// the script to send ahead instead.
fn write_command(
    out: &mut Encoder,
    core: &Core,
    (scripts, access): (&Scripts, &Access),
    id: ConnId,
    (entry, argv): (Option<&Entry>, &[&[u8]]),
) -> Option<[u8; 20]> {
    let name = match entry.map(|it| it.spec.name) {
        _ if core.settings.mode.is_durable_server() => None,
        Some("evalsha") => Some("eval"),
        Some("evalsha_ro") => Some("eval_ro"),
        _ => None,
    };
    let sha = name.and_then(|_| sha_of(argv.get(1)?));
    if let Some((name, body)) = name.zip(sha.and_then(|it| scripts.cache.body(&it))) {
        let mut eval = SmallVec::<&[u8], 16>::from(argv);
        (eval[0], eval[1]) = (name.as_bytes(), body);
        let entry = core.table.find(&eval).filter(|it| it.spec.name == name);
        if entry.is_some_and(|it| access.would_permit(core, id, it, &eval)) {
            out.push(&core.engine, &eval);
            return None;
        }
    }
    out.push(&core.engine, argv);
    sha
}

/// Writes the frames for the first `upto` commands of a lane, except those already sent.
fn write_commands(
    port: &mut Port,
    lane: &mut Lane,
    cache: &Cache,
    upto: usize,
    Opened {
        to,
        session,
        chosen,
        ..
    }: Opened,
    last_write: &mut JournalPos,
) {
    let mut from = lane.start + lane.sent_bytes;
    let mut at = from;
    let mut last_scripts: &[[u8; 20]] = &[];
    for (index, command) in (lane.sent..).zip(lane.commands.range_mut(lane.sent..upto)) {
        let out = &mut port.out;
        command.marks.forget();
        command.report = match port.has_preludes {
            true => Report::Unchanged,
            false => Report::Missing,
        };
        if command.writes() {
            let is_async = chosen.durability == DurabilityChoice::Async;
            lane.async_write_at = is_async.then_some(to);
            // A new write clears the marker of an earlier lost write, unless its reply is
            // suppressed. In that case `CLIENT REPLY ON` must still report the loss.
            if *last_write == LOST && !command.is_silent {
                *last_write = JournalPos(0);
            }
        }
        if !command.scripts.is_empty() && *command.scripts != *last_scripts {
            frames::put_stream(out, Kind::Commands, session, &lane.bytes[from..at]);
            from = at;
            last_scripts = &command.scripts;
            for sha in last_scripts {
                put_script(out, session, cache, sha);
            }
        }
        if index > 0 && command.has_prelude() {
            // Ahead of the pending commands, so that the other node executes all as one read.
            put_prelude(out, session, lane.answered + index as u64, command.prelude);
        }
        if command.is_exec || !command.shared.is_empty() {
            frames::put_stream(out, Kind::Commands, session, &lane.bytes[from..at]);
            write_separately(port, session, command, &lane.bytes[at..at + command.len]);
            from = at + command.len;
        }
        at += command.len;
    }
    let rest = &lane.bytes[from..at];
    frames::put_stream(&mut port.out, Kind::Commands, session, rest);
    (lane.sent, lane.sent_bytes) = (upto, at - lane.start);
}

/// Writes the frames for a transaction, or for a command with shared arguments. `stored` is the
/// part of its encoding that is in the lane.
fn write_separately(port: &mut Port, session: Session, command: &Command, stored: &[u8]) {
    if command.is_exec {
        let len = stored.len() + command.shared_bytes();
        frames::put_head(&mut port.out, Kind::Transaction, session, len);
    }
    let put_text = |out: &mut Vec<u8>, text: &[u8]| match command.is_exec {
        true => out.extend_from_slice(text),
        false => frames::put_stream(out, Kind::Commands, session, text),
    };
    let mut from = 0;
    for (at, bytes) in &command.shared {
        put_text(&mut port.out, &stored[from..*at]);
        for piece in bytes.chunks(frames::PIECE_BYTES) {
            if !command.is_exec {
                frames::put_head(&mut port.out, Kind::Commands, session, piece.len());
            }
            port.put_shared(bytes.slice_ref(piece));
        }
        from = *at;
    }
    put_text(&mut port.out, &stored[from..]);
}

/// What a command, or any command of a transaction, may do.
#[derive(Default)]
struct Traits {
    effect: Effect,
    is_unlogged: bool,
    may_publish: bool,
    runs_scripts: bool,
}

impl Traits {
    fn add(&mut self, core: &Core, scripts: &Scripts, (entry, argv): (&Entry, &[&[u8]])) {
        let spec = entry.spec;
        let (effect, is_unlogged) = match spec.repeat.resolve(argv) {
            Repeat::Write => (Effect::Writes, false),
            Repeat::UnloggedWrite => (Effect::Writes, true),
            Repeat::Script if may_write_there(core, scripts, entry, argv) => {
                (Effect::Writes, false)
            }
            Repeat::Script | Repeat::Safe => (Effect::Reads, false),
            Repeat::PubSub => (Effect::Publishes, false),
            Repeat::Cursor => (Effect::Positions, true),
            Repeat::StreamEnd => (Effect::Positions, false),
            Repeat::Never | Repeat::NotForwarded | Repeat::Depends(_) => {
                (Effect::Administers, true)
            }
        };
        let writes_everywhere = spec.group == Group::Module
            && effect == Effect::Writes
            && core.settings.mode.is_cluster()
            && SPREAD.iter().any(|it| (it.concerns_all)(spec, argv));
        self.effect = self.effect.max(effect);
        self.is_unlogged |= is_unlogged || writes_everywhere;
        self.runs_scripts |= entry.runs_scripts;
        self.may_publish |= entry.runs_scripts || spec.flags.has(Flags::PUBSUB);
    }
}

impl Chosen {
    fn of(c: &Connection, lane: &Lane) -> Chosen {
        Chosen {
            asks: lane.asked.is_some(),
            is_replica_read: lane.replica.is_at_replica(),
            db: lane.db,
            proto: c.proto,
            durability: c.options.durability(),
            no_touch: c.options.no_touch(),
            no_evict: c.options.no_evict(),
            wants_flat_search: c.options.wants_flat_search(),
            import_source: c.options.import_source(),
            tracks_reads: c.tracking.as_ref().is_some_and(|it| !it.is_bcast()),
            is_tracking: c.tracking.is_some(),
            renames: c.identity.renames(),
            user: c.auth.user(),
        }
    }
}

impl Forwarding {
    /// Queues a command for the primary that `heading` names, or for that of a durable server. It
    /// is sent at the end of this turn, and kept until it is answered so that it can be resent.
    ///
    /// `read` lists keys that must be invalidated in the client's cache (`CLIENT TRACKING`) after
    /// the reply.
    pub(crate) fn keep_command(
        &mut self,
        core: &mut Core,
        (scripts, access): (&Scripts, &Access),
        id: ConnId,
        (entry, argv): (&'static Entry, &[&[u8]]),
        heading: Option<Heading>,
        read: &[Box<[u8]>],
    ) {
        let slot = heading.and_then(|it| it.slot);
        let now_ms = core.now.mono_ms();
        let is_exec = entry.special == Special::Exec;
        let is_watch = entry.spec.flags.has(Flags::WATCHES);
        let mut traits = Traits::default();
        traits.add(core, scripts, (entry, argv));
        let queue = match is_exec {
            true => core.conns.get_mut(id).and_then(|c| c.transaction.take()),
            false => None,
        };

        let (mut selects, mut needs_1_1) = (None, false);
        for argv in queue.iter().flat_map(|multi| &multi.queue) {
            let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
            if let Some(entry) = core.table.find(&argv) {
                traits.add(core, scripts, (entry, &argv));
                selects = core.selected_by(entry, &argv).or(selects);
                needs_1_1 |= is_unknown_to_1_0(&entry.full_name, argv.len());
            }
        }

        let Some(c) = core.conns.get_mut(id) else {
            return;
        };
        c.activity.count_commands(1);
        if is_watch {
            c.transaction.on_watch_command();
        }
        let since_ms = c.waits_since_ms.unwrap_or(now_ms);
        let is_silent = c.reply != ReplyMode::On;
        let is_tracking = c.tracking.is_some();
        let remembers = c.tracking.as_ref().is_some_and(|it| it.remembers());
        let (db, user) = (c.db, c.auth.user());
        let side = c
            .forwarding
            .get_or_insert_with(|| Box::new(Side::Client(ForwardQueue::default())));
        let Side::Client(passed) = &mut **side else {
            return;
        };
        passed.publishes_at_primary |= traits.may_publish;
        let lane = passed.lane_for(heading);
        let mut encoder = Encoder {
            start: passed.lanes[lane].bytes.len(),
            bytes: std::mem::take(&mut passed.lanes[lane].bytes),
            shared: Vec::new(),
        };
        let mut ahead = Vec::new();
        for argv in queue.iter().flat_map(|multi| &multi.queue) {
            core.engine.offer(shared_buffers(argv));
            let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
            let command = (core.table.find(&argv), &argv[..]);
            let sha = write_command(&mut encoder, core, (scripts, access), id, command);
            ahead.extend(sha);
            core.engine.withdraw();
        }
        let command = (Some(entry), argv);
        let sha = write_command(&mut encoder, core, (scripts, access), id, command);
        ahead.extend(sha);
        ahead.dedup();
        let Some(passed) = core.conns[id].forward_queue_mut() else {
            return;
        };
        let len = encoder.bytes.len() - encoder.start;
        passed.lanes[lane].bytes = encoder.bytes;
        let blocks = entry.spec.may_block(argv);
        let selects = selects.filter(|next| *next != db || passed.undecided.is_some());
        let command = Command {
            len,
            is_light: encoder.shared.is_empty() && is_light(entry, argv) || blocks,
            shared: encoder.shared.into(),
            since_ms,
            arrival: self.arrivals.number(),
            prelude: Prelude::default(),
            report: Report::Unchanged,
            effect: traits.effect,
            is_unlogged: traits.is_unlogged,
            blocks,
            unblock: None,
            is_exec,
            is_doomed: is_exec && passed.watches() && !passed.lanes[lane].holds_watches,
            needs_1_1,
            selects,
            marks: if is_watch {
                Marks::Missing
            } else {
                Marks::Unwatched
            },
            losses: 0,
            strikes: 0,
            is_silent,
            caches_script: traits.runs_scripts && remembers,
            scripts: ahead.into(),
            slot,
        };
        let awaited = Awaited {
            lane,
            len: len + command.shared_bytes(),
            target: if is_silent {
                Target::Nowhere
            } else {
                Target::Client
            },
            is_barrier: heading.is_some_and(|it| it.is_barrier),
            is_watch,
            is_cached: is_tracking
                && (is_exec || entry.runs_scripts || !command.writes() || !read.is_empty()),
            may_publish: traits.may_publish,
            selects: selects.is_some(),
            stops_input: selects.is_some() && !has_all_databases(access, user),
            behind: None,
        };
        passed.push(command, awaited, db, now_ms);
        if !std::mem::replace(&mut passed.is_listed, true) {
            self.listed.push(id);
        }
        if is_watch {
            passed.watch(lane, db, &argv[1..], slot);
        } else if is_exec {
            passed.unwatch();
        }
        (read.iter()).for_each(|key| core.conns[id].note_stale(Some(key)));
    }

    /// Marks a client as taken from the list of senders.
    pub(super) fn unlist_sender(&mut self, core: &mut Core, id: ConnId) {
        if let Some(passed) = queue_of(core, id) {
            passed.is_listed = false;
        }
        // The client of a deleted user is closing, and has been reset to the default user. Its
        // commands must not be sent in that name.
        if let Some(c) = core.conns.get(id)
            && c.close != Close::Open
            && !c.auth.is_authenticated()
            && let Some(passed) = c.forward_queue()
            && passed.lanes.iter().any(|it| it.sent < it.commands.len())
        {
            self.disconnect(core, id, Close::Now);
        }
    }

    /// Sends a lane's next commands while they are due, unless they have to wait.
    pub(super) fn send_forwarded(
        &mut self,
        core: &mut Core,
        (cache, access, migrate): (&Cache, &Access, &ExecMigrations),
        at: LaneId,
        is_due: impl Fn(&Command) -> bool,
    ) {
        let Some((to, upto)) = self.prepare_lane(core, migrate, at, is_due) else {
            return;
        };
        let repeats = at
            .get(core)
            .is_some_and(|it| it.sent < upto && it.commands[it.sent].losses > 0);
        if repeats && !self.admit_suspects(core, at, to, upto) {
            return;
        }
        self.update_session(core, access, migrate, at, to, upto);
        self.send_lane(core, cache, at, upto);
        if repeats {
            self.ask_for_survival(core, at);
        }
    }

    /// Returns where a lane's commands can go now, and how many of them, including those already
    /// sent. Closes the lane's session if it is with another node.
    fn prepare_lane(
        &mut self,
        core: &mut Core,
        migrate: &ExecMigrations,
        at: LaneId,
        is_due: impl Fn(&Command) -> bool,
    ) -> Option<(Option<NodeId>, usize)> {
        let now_ms = core.now.mono_ms();
        if let Some(lane) = at.get_mut(core).filter(|it| it.is_unsent()) {
            if lane.apply_first_prelude() || lane.has_stale_watches && !lane.is_watching() {
                self.close_session(lane);
            }
            if let ReplicaUse::At(node) = lane.replica
                && (!self.reaches(Some(node)) || lane.avoids(Some(node), now_ms))
            {
                lane.replica.give_up();
            }
        }
        if is_abandoned(core.conns.get(at.client)?, at.get(core)?, now_ms) {
            at.get_mut(core)?.ends_at_pop = true;
        }
        let lane = at.get(core)?;
        let (first, is_at_replica) = (lane.commands.front()?, lane.replica.is_at_replica());
        let is_cut = |it: &Command| lane.ends_at_pop && it.blocks && it.writes();
        if lane.sent == 0 && is_cut(first) {
            core.note_dropped(at.client, POP_UNREAD);
            self.disconnect(core, at.client, Close::AfterReplies);
            return None;
        }
        let to = next_destination(core, migrate, lane);
        let stays = lane
            .session
            .is_some_and(|it| to.is_none_or(|to| it.to == to));
        let to = to.filter(|to| !lane.avoids(*to, now_ms));
        let offer = match to {
            Some(to) if is_at_replica && self.reaches(to) => Offer::Unrecorded,
            Some(to) => self.offer_of(to),
            None => Offer::Wait,
        };
        let restores_watches = lane.marks.are_known() && offer != Offer::Unrecorded;
        let loses_watches = lane.is_watching() && !stays && !restores_watches;
        if first.is_doomed || first.is_exec && loses_watches {
            // The transaction's keys were watched in another session.
            self.settle(core, at, vec![Outcome::Aborted]);
            return None;
        }
        let port = to.and_then(|to| self.uplink_buffers(to));
        let takes_preludes = port.as_ref().is_some_and(|it| it.has_preludes);
        let is_congested =
            lane.sent < lane.commands.len() && port.is_some_and(|it| !it.takes_commands());
        let Some(to) = to.filter(|_| offer != Offer::Wait && !is_congested) else {
            self.list_sender(core, at.client);
            return None;
        };
        if first.needs_1_1 && !takes_preludes && lane.sent == 0 {
            self.settle(core, at, vec![Outcome::Unsupported]);
            return None;
        }
        // A command must not overtake the subscriptions that a proxy has received before it.
        let held_ms = self.unconfirmed_since_ms(core, at.client, to);
        let is_held = |it: &Command| it.since_ms >= held_ms;
        if lane.commands.get(lane.sent).is_some_and(is_held) {
            self.list_sender(core, at.client);
            return None;
        }
        let has_held = lane.commands.back().is_some_and(is_held);
        let mut last_slot = None;
        let is_for_node = |it: &&Command| {
            !is_held(it)
                && !is_cut(it)
                && is_due(it)
                && (is_at_replica
                    || last_slot.replace(it.slot) == Some(it.slot)
                    || primary_of(core, migrate, it.slot) == Some(to))
        };
        let upto = match lane.asked {
            Some(_) => 1,
            None => {
                let unsent = lane.commands.range(lane.sent..);
                lane.sendable(lane.sent + unsent.take_while(is_for_node).count())
            }
        };
        // After an upgrade, replace an unrecorded session as soon as that loses nothing.
        let is_outdated = matches!(offer, Offer::Ticket(_))
            && lane.session.is_some_and(|it| it.ticket.is_none())
            && lane.sent == 0
            && !lane.holds_watches
            && !lane.is_watching();
        if !stays || is_outdated {
            if !restores_watches {
                at.get_mut(core)?.marks.forget();
            }
            break_watches(core, at);
            self.close_session(at.get_mut(core)?);
        }
        if has_held {
            self.list_sender(core, at.client);
        }
        Some((to, at.get(core)?.pipelined(upto, takes_preludes)))
    }

    /// Opens the lane's session, or sends the client's settings if they have changed.
    fn update_session(
        &mut self,
        core: &mut Core,
        access: &Access,
        migrate: &ExecMigrations,
        at: LaneId,
        to: Option<NodeId>,
        upto: usize,
    ) {
        let Some(lane) = at.get(core).filter(|it| it.sent < upto) else {
            return;
        };
        let c = &core.conns[at.client];
        let chosen = Chosen::of(c, lane);
        let (session, ticket) = match lane.session {
            // `Open` takes effect on arrival, so it would also apply to commands in flight.
            Some(opened) if lane.sent > 0 || opened.chosen == chosen => return,
            Some(opened) => (opened.session, opened.ticket),
            None => {
                self.sessions_begun += 1;
                self.sessions.insert((to, Session(self.sessions_begun)), at);
                let ticket = match self.offer_of(to) {
                    Offer::Ticket(ticket) => Some(ticket),
                    Offer::Wait | Offer::Unrecorded => None,
                };
                (Session(self.sessions_begun), ticket)
            }
        };
        let choices = Choices {
            ticket: ticket.map_or(0, |it| it.nonce),
            origin: self
                .proxy()
                .filter(|_| chosen.is_tracking)
                .map(|it| Origin {
                    proxy: it.id,
                    client: at.client,
                }),
            ..choices_of(core, access, c, lane, to, chosen)
        };
        let mut later = lane.commands.range(upto..);
        let is_home = later.all(|it| primary_of(core, migrate, it.slot) == Some(to));
        if let Some((out, lane)) = self.uplink_out(to).zip(at.get_mut(core)) {
            acknowledge(out, lane);
            frames::put(out, Kind::Open, session, |out| choices.encode(out));
            if choices.is_new
                && let Marks::Known(marks) = &lane.marks
            {
                frames::put(out, Kind::Rewatch, session, |out| out.extend(marks));
            }
            if !chosen.asks && is_home {
                lane.home = Some(to);
            }
            // `ASKING` applies to only one command.
            let chosen = Chosen {
                asks: false,
                ..chosen
            };
            lane.session = Some(Opened {
                to,
                session,
                chosen,
                ticket,
            });
        }
    }

    fn send_lane(&mut self, core: &mut Core, cache: &Cache, at: LaneId, upto: usize) {
        let c = &mut core.conns[at.client];
        let Some(Side::Client(passed)) = c.forwarding.as_deref_mut() else {
            return;
        };
        let lane = &mut passed.lanes[at.index];
        let Some(opened) = lane.session else {
            return;
        };
        let Some(port) = self.uplink_buffers(opened.to) else {
            return;
        };
        let sends_first = lane.sent == 0;
        if sends_first {
            lane.sent_since_ms = core.now.mono_ms();
        }
        acknowledge(&mut port.out, lane);
        write_commands(port, lane, cache, upto, opened, &mut c.last_write);
        let out = &mut port.out;
        if sends_first {
            put_unblock(out, lane);
        }
        if c.input.is_over() && !std::mem::replace(&mut lane.is_input_over_sent, true) {
            frames::put_number(out, Kind::InputOver, opened.session, 0);
        }
    }
}

/// Returns the state that node `to` needs to execute a lane's commands as the client's own.
fn choices_of(
    core: &Core,
    access: &Access,
    c: &Connection,
    lane: &Lane,
    to: Option<NodeId>,
    chosen: Chosen,
) -> Choices {
    let user = access.users.get(chosen.user);
    let is_written_elsewhere = lane.async_write_at.is_some_and(|at| at != to);
    // The client's last write may have been executed while this node was the primary. If it is
    // still uncommitted and this node no longer leads, treat it as lost.
    let is_lost =
        c.last_write == LOST || !core.leads() && c.last_write > core.shard.journal.durable();
    let is_new = lane.session.is_none();
    let blocked = lane.commands.front().filter(|it| it.blocks && is_new);
    let peer = c.info.peer.map(|peer| peer.to_string().into_bytes());
    Choices {
        db: chosen.db,
        proto: chosen.proto,
        durability: chosen.durability,
        no_touch: chosen.no_touch,
        is_evictable: !chosen.no_evict,
        wants_flat_search: chosen.wants_flat_search,
        import_source: chosen.import_source,
        tracks_reads: chosen.tracks_reads,
        is_replica_read: chosen.is_replica_read,
        databases: core.settings.databases,
        timeout_ms: core.settings.durability_timeout_ms,
        has_written: c.forward_queue().is_some_and(|it| it.wrote().is_some())
            || c.last_write > JournalPos(0),
        has_lost: is_written_elsewhere || is_lost,
        is_new,
        is_free: user.is_some_and(|user| user.needs_no_password()),
        is_asking: chosen.asks,
        waited_ms: blocked.map_or(0, |it| core.now.mono_ms().saturating_sub(it.since_ms)),
        user: user.map(|user| user.name().into()).unwrap_or_default(),
        login: (c.auth.login.as_deref())
            .filter(|_| c.auth.user() == chosen.user)
            .map(|it| it.clone().shifted(-(core.now.mono_ms() as i64))),
        name: c.identity.name().into(),
        peer: peer.unwrap_or_default().into(),
        ..Choices::default()
    }
}

/// Returns whether a user's permissions are the same in all databases.
fn has_all_databases(access: &Access, user: UserId) -> bool {
    access.users.get(user).is_some_and(|user| {
        let mut selectors = user.selectors().iter().chain([user.root()]);
        selectors.all(|it| it.describe_databases() == "alldbs")
    })
}

/// Returns whether a blocking write would pop an element that no client receives.
fn is_abandoned(c: &Connection, lane: &Lane, now_ms: u64) -> bool {
    let is_old_pop =
        |it: &Command| it.blocks && it.writes() && now_ms >= it.since_ms + ABANDONED_MS;
    c.load.is_detached
        || c.input.is_over() && lane.sent == 0 && lane.commands.iter().any(is_old_pop)
}

/// Returns whether a command may change data on the primary. For `FCALL`, the local function's flags
/// are ignored, because the primary may have a different function of the same name.
fn may_write_there(core: &Core, scripts: &Scripts, entry: &Entry, argv: &[&[u8]]) -> bool {
    let flags = match entry.spec.flags.has(Flags::FUNCTION) {
        true => entry.spec.flags,
        false => scripts.flags_of(core, entry, argv),
    };
    may_write(entry, flags)
}

/// Returns whether this node's shard owns `slot`. Commands without a slot belong to this shard too.
pub(crate) fn is_of_shard(core: &Core, slot: Option<u16>) -> bool {
    slot.is_none_or(|slot| core.standing_to(slot).is_some_and(|it| it.owned))
}
