//! Reply delivery: writing replies, holding them until the writes they depend on are durable, and
//! deferring commands to the control thread.

use super::Core;
use super::output_limits::{OUTPUT_TOO_LARGE, PUSHED_BYTES_MIN, fits_pushed};
use crate::connection::argv::keep_argv;
use crate::connection::output::{HeldKind, UNIT_END};
use crate::connection::replies::Replies;
use crate::connection::{Close, ConnId, Connection, ReplyMode};
use crate::journal::JournalPos;
use crate::table::{Entry, Special};
use crate::texts::as_redis;
use holdfast_config::{OutputLimit, Settings};
use holdfast_engine::Blobs;
use holdfast_resp::{Proto, UNCHECKED_BYTES, write};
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

    /// Adapts an error message to Redis's wording if Redis compatibility is enabled.
    pub(crate) fn worded<'a>(&self, error: &'a str) -> Cow<'a, str> {
        match self.settings.names_redis {
            true => as_redis(error),
            false => error.into(),
        }
    }

    /// Replies with an error and counts it in the statistics. `text` starts with the error code.
    pub(crate) fn reply_error(&mut self, id: ConnId, text: &str) {
        let text = self.worded(text);
        self.stats
            .count_error(text.split(' ').next().unwrap_or_default());
        if let Some(c) = self.conns.get_mut(id) {
            write::error(&mut c.out.buf, text.as_bytes());
        }
    }

    /// Like [`Core::reply_error`], for an error that is already RESP-encoded.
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

    /// Returns the buffer for a reply that is small, or no larger than its command. Other replies
    /// need `reply_bounded`.
    ///
    /// # Panics
    /// Panics if the connection has been removed, which cannot happen while its command is
    /// executing.
    pub(crate) fn out(&mut self, id: ConnId) -> &mut Vec<u8> {
        &mut self.conns[id].out.buf
    }

    /// Sends a command to the control thread and suspends the client until the reply arrives.
    pub(crate) fn defer(&mut self, id: ConnId, argv: &[&[u8]]) {
        if !self.control.is_present() {
            return self.reply_error(id, "ERR This instance has cluster support disabled");
        }
        // Undo `rename-command`: the control thread only knows the original names, and treats any
        // unknown command as `CLUSTER`.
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
        let is_witness = self.config.yes("witness");
        self.control.pending_changes.begin(token, argv, is_witness);
        self.control.send(crate::core::control::ToControl::Command {
            token,
            argv: argv
                .iter()
                .map(|a| bytes::Bytes::copy_from_slice(a))
                .collect(),
            client,
        });
    }

    /// Appends output that does not have to wait for a commit. It still follows any earlier output
    /// that does.
    pub(crate) fn append_free(&mut self, id: ConnId, bytes: &[u8]) {
        self.append_held(id, bytes, JournalPos(0), HeldKind::Free);
    }

    /// Appends output that may only be sent once the write stream is committed up to position
    /// `needs`.
    pub(crate) fn append_held(
        &mut self,
        id: ConnId,
        bytes: &[u8],
        needs: JournalPos,
        kind: HeldKind,
    ) {
        if !self.admits_reply(id, bytes.len()) {
            return;
        }
        let Some(c) = self.conns.get_mut(id).filter(|c| !c.out.is_cut) else {
            return;
        };
        let start = c.out.buf.len();
        c.out.buf.extend_from_slice(bytes);
        c.hold_until_replies(start);
        self.hold_reply(id, start, needs, kind);
        self.mark_dirty(id);
    }

    /// Appends the reply to a command that the client has been waiting for, unless `CLIENT REPLY`
    /// suppresses it. The reply is sent once the write stream is committed up to position `needs`.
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
            // The connection may need to be closed even though no reply is sent.
            ReplyMode::Off | ReplyMode::Skip => self.mark_dirty(id),
        }
    }

    /// Under `durability quorum`, withholds the output appended since `start` until the write
    /// stream is committed up to `needs`.
    ///
    /// Does nothing in other modes. There, if replies must wait for the disk,
    /// [`Core::hold_replies`] withholds all output at once at the end of the event loop iteration.
    /// Withholding one message earlier would split that output.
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
        if c.forwarding.is_some() {
            super::recorder::keep_reply(c, start, &*self.host);
        }
        c.out.hold(start, needs, kind, now, round);
        if self.budget.is_exhausted() {
            c.out.limit_held();
        }
        if c.out.held_len() > 0 {
            self.budget.on_held(c);
            self.holding.add(c);
        }
    }

    /// Withholds all client output of this event loop iteration until the write stream is on disk
    /// up to position `needs`.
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

    /// Returns the number of held replies across all connections.
    pub fn held_replies(&self) -> usize {
        let clients = self.holding.clients(&self.conns);
        clients.map(|c| c.out.held_len()).sum()
    }

    /// Returns the number of held replies that have been replaced by an error since startup.
    pub(crate) fn failed_replies(&self) -> u64 {
        self.holding.failed()
    }

    /// Returns the output buffer limit that applies to a client.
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

    /// Queues output to follow the client's next forwarded reply, or the rest of it. The
    /// queued bytes are subject to the client's hard output buffer limit.
    pub(crate) fn queue_after_reply(&mut self, id: ConnId, said: Replies) {
        let passed = self
            .conns
            .get_mut(id)
            .and_then(Connection::forward_queue_mut);
        let waiting = passed.map_or(0, |passed| passed.append_after_current(said));
        self.limit_queued_output(id, waiting);
    }

    fn limit_queued_output(&mut self, id: ConnId, waiting: usize) {
        let limit = self.output_limit_of(id).map_or(0, |limit| limit.hard_bytes);
        if limit > 0 && waiting > limit {
            self.stats.output_limit_disconnections += 1;
            self.warn_output_limit(id);
            self.close_client(id, Close::Now);
        } else if !fits_pushed(&*self.host, waiting) {
            self.evict_client(id, OUTPUT_TOO_LARGE);
        }
    }

    /// Appends a push message to a connection's output. The message is not sent until the write
    /// stream is committed up to `needs`. Returns whether the connection still exists.
    pub(crate) fn push_with(
        &mut self,
        id: ConnId,
        (needs, kind): (JournalPos, HeldKind),
        encode: impl FnOnce(&mut Vec<u8>, &mut Blobs, Proto),
    ) -> bool {
        let Some(c) = self.conns.get_mut(id) else {
            return false;
        };
        if c.is_forwarded_client() {
            // This connection represents a client of another node. That node sends the client its
            // push messages, so drop this one.
            return true;
        }
        if c.close == Close::Now {
            return true;
        }
        if self.current.client() == Some(id) {
            let mut kept = Replies::default();
            encode(&mut kept.buf, &mut kept.blobs, c.proto);
            self.current.keep_push(kept, needs, kind);
            if !fits_pushed(&*self.host, PUSHED_BYTES_MIN) {
                self.evict_client(id, OUTPUT_TOO_LARGE);
            }
            return true;
        }
        if c.in_turn.as_ref().is_some_and(|it| it.has_run) || c.is_within_reply() {
            let mut kept = Replies::default();
            encode(&mut kept.buf, &mut kept.blobs, c.proto);
            self.deliver_push(id, kept, needs, kind);
            return true;
        }
        let memory = |c: &Connection| c.out.buf.capacity() + c.out.blobs.bytes();
        let (start, before) = (c.out.buf.len(), memory(c));
        if before == 0 && self.host.memory_room() > 0 {
            c.out.make_room();
        }
        // The first shared payload is paid for by its sender.
        let is_first = c.out.blobs.bytes() == 0;
        encode(&mut c.out.buf, &mut c.out.blobs, c.proto);
        let after = if is_first {
            c.out.buf.capacity()
        } else {
            memory(c)
        };
        if after > before && !fits_pushed(&*self.host, after) {
            self.evict_client(id, OUTPUT_TOO_LARGE);
            if !self.is_scripting(id) {
                self.conns[id].out.abandon();
            }
            return true;
        }
        if needs == UNIT_END && !c.out.is_open() {
            self.holding.add_open(id);
        }
        let is_large = c.out.buf.len() > UNCHECKED_BYTES;
        self.hold_reply(id, start, needs, kind);
        self.mark_dirty(id);
        if is_large {
            self.bound_output(id);
        }
        true
    }

    /// Appends the push messages that were delayed until the client's own command finished.
    pub(crate) fn deliver_self_pushes(&mut self, id: ConnId) {
        for (message, needs, kind) in self.current.take_pushes() {
            self.deliver_push(id, message, needs, kind);
        }
    }

    /// Appends an encoded push message, after any reply that is still incomplete.
    fn deliver_push(&mut self, id: ConnId, message: Replies, needs: JournalPos, kind: HeldKind) {
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        if needs == UNIT_END {
            self.holding.add_open(id);
        }
        if let Some(whole) = c.in_turn.as_mut().filter(|it| it.has_run) {
            whole.push_bytes += message.len();
            whole.pushes.push((message, needs, kind));
            let waiting = whole.push_bytes;
            return self.limit_queued_output(id, waiting);
        }
        if c.is_within_reply() {
            return self.queue_after_reply(id, message);
        }
        let start = c.out.buf.len();
        if self.admits_reply(id, message.buf.len()) {
            self.conns[id].out.put_back(message);
            self.hold_reply(id, start, needs, kind);
        }
    }

    /// Returns an error message if the client is in RESP2 subscriber mode and the command is not
    /// allowed there.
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

    /// Returns the database that a command selects. An invalid index selects none.
    pub(crate) fn selected_by(&self, entry: &Entry, argv: &[&[u8]]) -> Option<u16> {
        let index = argv.get(1).filter(|_| entry.selects_db())?;
        let db = u16::try_from(holdfast_resp::parse_i64(index)?).ok();
        db.filter(|db| *db < self.settings.databases)
    }

    pub(crate) fn queue(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) {
        let selected = self.selected_by(entry, argv);
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        let Some(multi) = c.transaction.multi_mut() else {
            return;
        };
        multi.db = selected.unwrap_or(multi.db);
        multi.has_admin_commands |= entry.spec.flags.has(holdfast_engine::Flags::ADMIN);
        // An aborted transaction will not run, so there is no need to store further commands.
        if !multi.aborted {
            multi.bytes += argv.iter().map(|a| a.len() + 16).sum::<usize>();
            let padding = |it: &&[u8]| holdfast_heap::block_bytes(it.len()) - it.len();
            multi.padding_bytes += argv.iter().map(padding).sum::<usize>();
            multi.queue.push(keep_argv(&self.engine, argv));
        }
        write::simple(&mut c.out.buf, "QUEUED");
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
