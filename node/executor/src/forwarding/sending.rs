//! Encodes client commands and sends them to the node that executes them.

use super::frames;
use super::frames::{Choices, Kind};
use super::links::{Forwarding, next_destination};
use super::placement::{advances_cursor, may_write, waits_at_stream_end};
use super::relay::forget_answers;
use super::scripts::put_script;
use crate::connection::forward_queue::{Chosen, Command, ForwardQueue, LOST, Opened};
use crate::connection::forwarded_client::{End, Session};
use crate::connection::side::Side;
use crate::connection::{Close, ConnId, Connection, DurabilityChoice, ReplyMode};
use crate::core::Core;
use crate::journal::JournalPos;
use crate::migrate::exec::ExecMigrations;
use crate::scripts::{Cache, Scripts, sha_of};
use crate::sessions::access::Access;
use crate::table::{Entry, Special};
use holdfast_engine::Flags;
use holdfast_ids::NodeId;
use holdfast_resp::write;
use smallvec::SmallVec;

/// A blocking pop that has waited this long is no longer sent for a client that has closed its side
/// of the connection. A client that half-closes right after the command still gets its reply.
const ABANDONED_MS: u64 = 100;

/// Encodes a command for forwarding. In a cluster, the other node may not have the script of an
/// `EVALSHA`, so the command becomes `EVAL`. If the client cannot call that, returns the hash of
/// the script to send ahead instead.
fn write_command(
    out: &mut Vec<u8>,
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
        let mut eval = SmallVec::<[&[u8]; 16]>::from_slice(argv);
        (eval[0], eval[1]) = (name.as_bytes(), body);
        let entry = core.table.find(&eval).filter(|it| it.spec.name == name);
        if entry.is_some_and(|it| access.would_permit(core, id, it, &eval)) {
            write::command(out, &eval);
            return None;
        }
    }
    write::command(out, argv);
    sha
}

/// Writes the frames for the first `upto` commands of a client's queue, except those already sent.
fn write_commands(
    out: &mut Vec<u8>,
    passed: &mut ForwardQueue,
    cache: &Cache,
    upto: usize,
    (to, session): (Option<NodeId>, Session),
    durability: DurabilityChoice,
    last_write: &mut JournalPos,
) {
    let mut from = passed.start + passed.sent_bytes;
    let mut at = from;
    let mut last_scripts: &[[u8; 20]] = &[];
    for command in passed.queue.range(passed.sent..upto) {
        if command.writes {
            let is_async = durability == DurabilityChoice::Async;
            passed.async_write_at = is_async.then_some(to);
            // A new write clears the marker of an earlier lost write, unless its reply is
            // suppressed. In that case `CLIENT REPLY ON` must still report the loss.
            if *last_write == LOST && !command.is_silent {
                *last_write = JournalPos(0);
            }
        }
        if !command.scripts.is_empty() && *command.scripts != *last_scripts {
            frames::put_stream(out, Kind::Commands, session, &passed.bytes[from..at]);
            from = at;
            last_scripts = &command.scripts;
            for sha in last_scripts {
                put_script(out, session, cache, sha);
            }
        }
        if command.is_exec {
            frames::put_stream(out, Kind::Commands, session, &passed.bytes[from..at]);
            let rest = &passed.bytes[at..at + command.len];
            frames::put(out, Kind::Transaction, session, |out| {
                out.extend_from_slice(rest)
            });
            from = at + command.len;
        }
        at += command.len;
    }
    frames::put_stream(out, Kind::Commands, session, &passed.bytes[from..at]);
    (passed.sent, passed.sent_bytes) = (upto, at - passed.start);
}

impl Chosen {
    fn of(c: &Connection, asks: bool) -> Chosen {
        Chosen {
            asks,
            db: c.db,
            proto: c.proto,
            durability: c.options.durability(),
            no_touch: c.options.no_touch(),
            wants_flat_search: c.options.wants_flat_search(),
            import_source: c.options.import_source(),
            tracks_reads: c.tracking.as_ref().is_some_and(|it| !it.is_bcast()),
            user: c.auth.user(),
        }
    }
}

impl Forwarding {
    /// Queues a command for the primary of `slot`. It is sent at the end of this event loop
    /// iteration, and kept until it is answered so that it can be resent.
    ///
    /// `read` lists keys that must be invalidated in the client's cache (`CLIENT TRACKING`) after
    /// the reply.
    pub(crate) fn keep_command(
        &mut self,
        core: &mut Core,
        (scripts, access): (&Scripts, &Access),
        id: ConnId,
        (entry, argv): (&'static Entry, &[&[u8]]),
        slot: Option<u16>,
        read: &[Box<[u8]>],
    ) {
        let now_ms = core.now.mono_ms();
        let is_exec = entry.special == Special::Exec;
        let is_watch = entry.spec.name == "watch";
        let mut writes = may_write_there(core, scripts, entry, argv, slot);
        // Like a write, a published message must not be sent twice.
        let mut says = entry.spec.flags.has(Flags::PUBSUB);
        let mut runs_script = entry.runs_scripts;
        let mut is_positional = advances_cursor(entry) || waits_at_stream_end(argv);
        let queue = match is_exec {
            true => core.conns.get_mut(id).and_then(|c| c.transaction.take()),
            false => None,
        };

        for argv in queue.iter().flat_map(|multi| &multi.queue) {
            let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
            if let Some(entry) = core.table.find(&argv) {
                writes |= may_write_there(core, scripts, entry, &argv, slot);
                says |= entry.spec.flags.has(Flags::PUBSUB);
                runs_script |= entry.runs_scripts;
                is_positional |= advances_cursor(entry);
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
        let db = c.db;
        let side = c
            .forwarding
            .get_or_insert_with(|| Box::new(Side::Client(ForwardQueue::default())));
        let Side::Client(passed) = &mut **side else {
            return;
        };
        passed.publishes_at_primary |= says || runs_script;
        let before = passed.bytes.len();
        let (mut bytes, mut ahead) = (std::mem::take(&mut passed.bytes), Vec::new());
        for argv in queue.iter().flat_map(|multi| &multi.queue) {
            let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
            let command = (core.table.find(&argv), &argv[..]);
            let sha = write_command(&mut bytes, core, (scripts, access), id, command);
            ahead.extend(sha);
        }
        let sha = write_command(&mut bytes, core, (scripts, access), id, (Some(entry), argv));
        ahead.extend(sha);
        ahead.dedup();
        let Some(passed) = core.conns[id].forward_queue_mut() else {
            return;
        };
        passed.bytes = bytes;
        if passed.sent == passed.queue.len() {
            passed.unsent_since_ms = now_ms;
        }
        passed.queue.push_back(Command {
            len: passed.bytes.len() - before,
            since_ms,
            writes,
            is_once: writes || says,
            is_positional,
            blocks: entry.spec.flags.has(Flags::BLOCKING),
            is_exec,
            is_watch,
            has_watches: is_exec && passed.watches(),
            losses: 0,
            is_silent,
            is_cached: is_tracking && (is_exec || runs_script || !writes || !read.is_empty()),
            scripts: ahead.into(),
            selects: queue.map(|multi| multi.db).filter(|next| *next != db),
            slot,
            behind: None,
        });
        read.iter().for_each(|key| passed.note_stale(Some(key)));
        if writes {
            passed.wrote = Some(slot);
        }
        if is_watch {
            passed.watch(db, &argv[1..], slot);
        } else if is_exec {
            passed.unwatch();
        }
        self.list_sender(core, id);
    }

    /// Closes a client without sending its queued commands.
    fn abandon(&mut self, core: &mut Core, id: ConnId) {
        self.leave_primary(core, id);
        forget_answers(core, id);
        core.close_client(id, Close::AfterReplies);
    }

    /// Sends a client's queued commands to their destination, unless they have to wait.
    pub(crate) fn send_forwarded(
        &mut self,
        core: &mut Core,
        cache: &Cache,
        access: &Access,
        migrate: &ExecMigrations,
        id: ConnId,
    ) {
        let now_ms = core.now.mono_ms();
        if let Some(passed) = core.conns.get_mut(id).and_then(|c| c.forward_queue_mut()) {
            passed.is_listed = false;
        }
        let Some(passed) = core.conns.get(id).and_then(Connection::passed) else {
            return;
        };
        let Some(first) = passed.queue.front() else {
            return;
        };
        let (is_idle, has_watches) = (passed.sent == 0, first.has_watches);
        if is_idle && is_abandoned(&core.conns[id], passed, now_ms) {
            return self.abandon(core, id);
        }
        let (opened, again) = (passed.session, passed.again.filter(|_| is_idle));
        let waits = |to| again.is_some_and(|(node, until_ms)| node == to && now_ms < until_ms);
        let to = next_destination(core, migrate, passed).filter(|to| !waits(*to));
        let Some(to) = to.filter(|to| self.reaches(*to)) else {
            return self.list_sender(core, id);
        };
        if opened.is_none_or(|it| it.to != to) {
            self.leave_others(core, id, to);
            if has_watches {
                // The transaction's keys were watched on another node, so it must abort.
                return self.on_session_over(core, id, End::default());
            }
        }
        let leads = core.leads();
        let Some(c) = core.conns.get_mut(id) else {
            return;
        };
        let asks = c.passed().is_some_and(|passed| passed.asked.is_some());
        let (chosen, peer) = (Chosen::of(c, asks), c.info.peer);
        let (name, input_over) = (c.identity.name(), c.input.is_over());
        let Some(Side::Client(passed)) = c.forwarding.as_deref_mut() else {
            return;
        };
        let upto = if asks { 1 } else { passed.queue.len() };
        let known = passed.session;
        let session = known.map_or_else(
            || {
                self.sessions_begun += 1;
                let session = Session(self.sessions_begun);
                self.sessions.insert((to, session), id);
                session
            },
            |it| it.session,
        );
        let Some(out) = self.line_out(to) else {
            return;
        };
        if passed.sent < upto && known.is_none_or(|it| it.chosen != chosen) {
            let user = access.users.get(chosen.user);
            let is_written_elsewhere = passed.async_write_at.is_some_and(|at| at != to);
            // The client's last write may have been executed while this node was the primary. If it
            // is still uncommitted and this node no longer leads, treat it as lost.
            let is_lost =
                c.last_write == LOST || !leads && c.last_write > core.shard.journal.durable();
            let first = passed
                .queue
                .front()
                .filter(|it| it.blocks && known.is_none());
            let choices = Choices {
                db: chosen.db,
                proto: chosen.proto,
                durability: chosen.durability,
                no_touch: chosen.no_touch,
                wants_flat_search: chosen.wants_flat_search,
                import_source: chosen.import_source,
                tracks_reads: chosen.tracks_reads,
                databases: core.settings.databases,
                has_written: passed.wrote.is_some() || c.last_write > JournalPos(0),
                has_lost: is_written_elsewhere || is_lost,
                is_new: known.is_none(),
                is_free: user.is_some_and(|user| user.needs_no_password()),
                is_asking: asks,
                waited_ms: first.map_or(0, |it| now_ms.saturating_sub(it.since_ms)),
                user: user.map(|user| user.name().into()).unwrap_or_default(),
                name: name.into(),
                peer: peer
                    .map(|peer| peer.to_string().into_bytes().into())
                    .unwrap_or_default(),
                ..Choices::default()
            };
            frames::put(out, Kind::Open, session, |out| choices.encode(out));
            // `ASKING` applies to only one command.
            let chosen = Chosen {
                asks: false,
                ..chosen
            };
            passed.session = Some(Opened {
                to,
                session,
                chosen,
            });
        }
        write_commands(
            out,
            passed,
            cache,
            upto,
            (to, session),
            chosen.durability,
            &mut c.last_write,
        );
        if is_idle {
            passed.sent_since_ms = now_ms;
        }
        if input_over && !std::mem::replace(&mut passed.is_over_told, true) {
            frames::put_number(out, Kind::InputOver, session, 0);
        }
    }
}

/// Returns whether a queued command would pop an element that no client receives.
fn is_abandoned(c: &Connection, passed: &ForwardQueue, now_ms: u64) -> bool {
    let is_old_pop = |it: &Command| it.blocks && it.writes && now_ms >= it.since_ms + ABANDONED_MS;
    c.input.is_over() && passed.queue.iter().any(is_old_pop)
}

/// Returns whether a command may change data on the shard that owns `slot`. For `FCALL` on another
/// shard, the local function's flags are ignored, because that shard may have a different function
/// of the same name.
fn may_write_there(
    core: &Core,
    scripts: &Scripts,
    entry: &Entry,
    argv: &[&[u8]],
    slot: Option<u16>,
) -> bool {
    let is_function = entry.spec.name.starts_with("fcall");
    let flags = match is_function && !is_of_shard(core, slot) {
        true => entry.spec.flags,
        false => scripts.flags_of(core, entry, argv),
    };
    may_write(entry, flags)
}

/// Returns whether this node's shard owns `slot`. Commands without a slot belong to this shard too.
pub(crate) fn is_of_shard(core: &Core, slot: Option<u16>) -> bool {
    slot.is_none_or(|slot| core.standing_to(slot).is_some_and(|it| it.owned))
}
