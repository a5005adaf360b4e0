//! Replies: written, held until what they depend on is durable, or left to the control thread.

use super::Core;
use crate::connection::output::{HeldKind, UNIT_END};
use crate::connection::replies::Replies;
use crate::connection::{Close, ConnId, Connection, ReplyMode, State};
use crate::journal::JournalPos;
use crate::table::{Entry, Special};
use crate::texts::as_redis;
use holdfast_config::{OutputLimit, Settings};
use holdfast_engine::Blobs;
use holdfast_resp::{Proto, write};
use std::borrow::Cow;

impl Core {
    pub(crate) fn mark_transaction_failed(&mut self, id: ConnId) {
        if let Some(m) = self
            .conns
            .get_mut(id)
            .and_then(|c| c.transaction.multi_mut())
        {
            m.aborted = true;
        }
    }

    /// An error in the words of the server that this one is to be like.
    pub(crate) fn worded<'a>(&self, error: &'a str) -> Cow<'a, str> {
        match self.settings.names_redis {
            true => as_redis(error),
            false => error.into(),
        }
    }

    /// Replies with an error, given with its code word, and counts it.
    pub(crate) fn reply_error(&mut self, id: ConnId, text: &str) {
        let text = self.worded(text);
        self.stats
            .count_error(text.split(' ').next().unwrap_or_default());
        if let Some(c) = self.conns.get_mut(id) {
            write::error(&mut c.out.buf, text.as_bytes());
        }
    }

    /// [`Core::reply_error`] for an encoded error.
    pub(crate) fn reply_raw_error(&mut self, id: ConnId, encoded: &[u8]) {
        let text = String::from_utf8_lossy(encoded);
        self.stats.count_error(
            text.trim_start_matches('-')
                .split(' ')
                .next()
                .unwrap_or_default(),
        );
        if let Some(c) = self.conns.get_mut(id) {
            c.out.buf.extend_from_slice(encoded);
        }
    }

    /// Where a command's reply goes.
    ///
    /// # Panics
    /// If the connection is gone, which it cannot be while its command executes.
    pub(crate) fn out(&mut self, id: ConnId) -> &mut Vec<u8> {
        &mut self.conns[id].out.buf
    }

    /// Hands a command to the control thread; the client waits for its answer.
    pub(crate) fn defer(&mut self, id: ConnId, argv: &[&[u8]]) {
        if !self.control.is_present() {
            return self.reply_error(id, "ERR This instance has cluster support disabled");
        }
        // It knows no names of `rename-command`, and takes what it does not know for `CLUSTER`.
        let found = self.table.find(argv);
        let own_words = found.and_then(|entry| self.table.own_words(entry.id, argv));
        let argv = own_words.as_deref().unwrap_or(argv);
        let keys_in_slot = match argv {
            [_, sub, slot, ..] if sub.eq_ignore_ascii_case(b"setslot") => {
                holdfast_resp::parse_i64(slot)
                    .and_then(|n| u16::try_from(n).ok())
                    .map_or(0, |slot| self.keys_in_slot(slot))
            }
            _ => 0,
        };
        let c = &self.conns[id];
        let client = crate::core::control::ClientInfo {
            keys_in_slot,
            id: c.id,
            proto: c.proto,
            db: c.db,
            peer: c.info.peer,
            local: c.info.local,
            reach: c.info.reach(),
        };
        let token = self.await_answer(id);
        self.control.send(crate::core::control::ToControl::Command {
            token,
            argv: argv
                .iter()
                .map(|a| bytes::Bytes::copy_from_slice(a))
                .collect(),
            client,
        });
    }

    /// Appends to a connection's output what depends on nothing.
    pub(crate) fn append_free(&mut self, id: ConnId, bytes: &[u8]) {
        self.append_held(id, bytes, JournalPos(0), HeldKind::Free);
    }

    /// Appends to a connection's output what depends on a position.
    pub(crate) fn append_held(
        &mut self,
        id: ConnId,
        bytes: &[u8],
        needs: JournalPos,
        kind: HeldKind,
    ) {
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        let start = c.out.buf.len();
        c.out.buf.extend_from_slice(bytes);
        c.hold_behind_answers(start);
        self.hold_reply(id, start, needs, kind);
        self.mark_dirty(id);
    }

    /// [`Core::append_held`] for the answer that a client has waited for, if it wants one
    /// (`CLIENT REPLY`).
    pub(crate) fn append_answer(
        &mut self,
        id: ConnId,
        bytes: &[u8],
        (needs, kind): (JournalPos, HeldKind),
    ) {
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        let mode = c.reply;
        if mode == ReplyMode::Skip {
            c.reply = ReplyMode::On;
        }
        match mode {
            ReplyMode::On | ReplyMode::SkipNext => self.append_held(id, bytes, needs, kind),
            // The connection may be over without a reply.
            ReplyMode::Off | ReplyMode::Skip => self.mark_dirty(id),
        }
    }

    /// Marks the reply or message appended since `start` as held, if it depends on anything.
    ///
    /// Where the journal gates no replies, the end of the turn marks all that the turn has said
    /// ([`Core::hold_replies`]). A message marked before would part that.
    pub(crate) fn hold_reply(
        &mut self,
        id: ConnId,
        start: usize,
        needs: JournalPos,
        kind: HeldKind,
    ) {
        if !self.shard.gated {
            return;
        }
        let now = self.now.mono_ms();
        let asks = kind == HeldKind::Read && self.settings.reads_ask_quorum;
        let round = self.holding.round(asks);
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        c.out.hold(start, needs, kind, now, round);
        if c.out.held_len() > 0 {
            self.holding.add(c);
        }
    }

    /// Has all that this turn has said to clients wait for this position.
    pub(crate) fn hold_replies(&mut self, needs: JournalPos) {
        let now_ms = self.now.mono_ms();
        for id in self.dirty.iter() {
            if let Some(c) = self.conns.get_mut(*id)
                && !c.role.is_replica()
                && c.out.hold_rest(needs, now_ms)
            {
                self.holding.add(c);
            }
        }
    }

    /// Replies that are held, over all connections.
    pub fn held_replies(&self) -> usize {
        let clients = self.holding.clients(&self.conns);
        clients.map(|c| c.out.held_len()).sum()
    }

    /// Held replies that were answered by an error, since the start.
    pub(crate) fn failed_replies(&self) -> u64 {
        self.holding.failed()
    }

    /// What limits a client's output.
    pub(crate) fn output_limit_of(&self, id: ConnId) -> Option<OutputLimit> {
        self.conns.get(id).map(|c| limit_of(&self.settings, c))
    }

    pub(crate) fn warn_output_limit(&self, id: ConnId) {
        if let Some(c) = self.conns.get(id) {
            tracing::warn!(
                "Client id={} addr={} closed for overcoming of output buffer limits.",
                c.id,
                c.info.peer_name()
            );
        }
    }

    /// Tells a client something behind the answer that it has a part of. As much may wait there as otherwise in its output.
    pub(crate) fn tell_behind_answer(&mut self, id: ConnId, said: Replies) {
        let limit = self.output_limit_of(id).map_or(0, |limit| limit.hard_bytes);
        let passed = self.conns.get_mut(id).and_then(Connection::passed_mut);
        let waiting = passed.map_or(0, |passed| passed.tell_next(said));
        if limit > 0 && waiting > limit {
            self.stats.output_limit_disconnections += 1;
            self.warn_output_limit(id);
            self.close_client(id, Close::Now);
        }
    }

    /// Appends a push message to a connection's output, to leave when what it depends on allows it. Returns whether the
    /// connection is still there.
    pub(crate) fn push_with(
        &mut self,
        id: ConnId,
        (needs, kind): (JournalPos, HeldKind),
        encode: impl FnOnce(&mut Vec<u8>, &mut Blobs, Proto),
    ) -> bool {
        let Some(c) = self.conns.get_mut(id) else {
            return false;
        };
        if c.is_guest() {
            // Its own node tells it.
            return true;
        }
        if self.current.client() == Some(id) {
            let mut kept = Replies::default();
            encode(&mut kept.buf, &mut kept.blobs, c.proto);
            self.current.keep_push(kept, needs, kind);
            return true;
        }
        if c.is_within_answer() {
            let mut kept = Replies::default();
            encode(&mut kept.buf, &mut kept.blobs, c.proto);
            self.tell_behind_answer(id, kept);
            return true;
        }
        let start = c.out.buf.len();
        encode(&mut c.out.buf, &mut c.out.blobs, c.proto);
        if needs == UNIT_END && !c.out.is_open() {
            self.holding.add_open(id);
        }
        self.hold_reply(id, start, needs, kind);
        self.mark_dirty(id);
        true
    }

    /// Appends the messages that had to wait for the end of a client's own command.
    pub(crate) fn deliver_self_pushes(&mut self, id: ConnId) {
        for (message, needs, kind) in self.current.take_pushes() {
            let Some(c) = self.conns.get_mut(id) else {
                continue;
            };
            if c.is_within_answer() {
                self.tell_behind_answer(id, message);
                continue;
            }
            let start = c.out.buf.len();
            c.out.put_back(message);
            self.hold_reply(id, start, needs, kind);
        }
    }

    /// Why a client that speaks RESP2 may not send a command: it has subscriptions.
    #[inline(always)]
    pub(crate) fn refuses_subscriber(&self, id: ConnId, entry: &Entry) -> Option<String> {
        let subscribes = matches!(
            entry.special,
            Special::Subscriber | Special::SubscriberNotQueued
        );
        let c = self.conns.get(id).filter(|_| !subscribes)?;
        let is_refused = c.proto == Proto::Resp2 && c.subs.as_ref().is_some_and(|s| !s.is_empty());
        is_refused.then(|| {
            format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                entry.full_name
            )
        })
    }

    pub(crate) fn queue(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) {
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        let Some(multi) = c.transaction.multi_mut() else {
            return;
        };
        if entry.spec.name == "select"
            && let Some(db) = argv.get(1).and_then(|db| holdfast_resp::parse_i64(db))
        {
            // What is no database is refused when it is executed, and leaves the selected one.
            multi.db = u16::try_from(db).unwrap_or(multi.db);
        }
        // An aborted transaction will not run: what follows need not be kept.
        if !multi.aborted {
            multi.bytes += argv.iter().map(|a| a.len() + 16).sum::<usize>();
            multi
                .queue
                .push(argv.iter().map(|a| Box::from(*a)).collect());
        }
        write::simple(&mut c.out.buf, "QUEUED");
    }

    /// Keeps a command until a load that has just begun is over, or takes longer than most.
    pub(crate) fn wait_for_load(&mut self, id: ConnId, argv: &[&[u8]]) {
        if let Some(c) = self.conns.get_mut(id) {
            c.state = State::Parked(argv.iter().map(|a| Box::from(*a)).collect());
            self.postponed.await_load(id);
        }
    }
}

pub(crate) fn limit_of(settings: &Settings, c: &Connection) -> OutputLimit {
    if c.role.is_replica() {
        settings.output_replica
    } else if c.is_subscriber() {
        settings.output_pubsub
    } else {
        settings.output_normal
    }
}
