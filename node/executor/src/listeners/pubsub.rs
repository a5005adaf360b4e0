//! Who listens to which channel, and delivering messages to them.

use crate::connection::ConnId;
use crate::connection::output::{FREE, HeldKind, UNIT_END};
use crate::connection::replies::Replies;
use crate::connection::text::Text;
use crate::core::control::ToControl;
use crate::core::observer::bytes_on_wire;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::passing::Event;
use bytes::Bytes;
use holdfast_engine::{Blobs, EventClass, EventList, glob, key_slot};
use holdfast_resp::{Proto, write};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

/// Bytes of messages for other nodes that wait for a commit. What is published beyond that is not
/// sent there, unless nothing else waits. So much waits only while the quorum does not answer, or
/// if one script publishes all of it. And messages need not come.
const OUTGOING_BYTES_MAX: usize = 64 << 20;
/// The same for keyspace events. The rest is for what clients publish.
const EVENT_BYTES_MAX: usize = OUTGOING_BYTES_MAX / 4;

/// Subscriptions by channel. The connections' own side is [`crate::connection::Subscriptions`].
#[derive(Debug, Default)]
pub struct Channels {
    /// `SUBSCRIBE`
    pub channels: BTreeMap<Box<[u8]>, BTreeSet<ConnId>>,
    /// `PSUBSCRIBE`
    pub patterns: BTreeMap<Box<[u8]>, BTreeSet<ConnId>>,
    /// `SSUBSCRIBE`
    pub shard_channels: BTreeMap<Box<[u8]>, BTreeSet<ConnId>>,
    /// For subscribers at other nodes.
    pub(crate) outgoing: Outgoing,
    /// There are messages that wait for the end of the transaction or script under way.
    pub(crate) is_open: bool,
    /// The clients whose outputs have some of them.
    receivers: Vec<ConnId>,
}

impl Channels {
    /// Whether somebody may be subscribed to keyspace events. A pattern may match any channel.
    pub(crate) fn may_match_events(&self) -> bool {
        let events: &[u8] = b"__key";
        let from = (Bound::Included(events), Bound::Unbounded);
        let next = self.channels.range::<[u8], _>(from).next();
        !self.patterns.is_empty() || next.is_some_and(|(name, _)| name.starts_with(events))
    }
}

/// Messages for other nodes that wait for a commit, and those that were published behind them.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    waiting: VecDeque<Waiting>,
    bytes: usize,
}

#[derive(Debug)]
pub(crate) enum Message {
    /// A client's, for all nodes.
    Published(ToControl),
    /// For nodes with subscribers to keyspace events.
    Event(Event),
}

#[derive(Debug)]
struct Waiting {
    message: Message,
    bytes: usize,
    needs: JournalPos,
    since_ms: u64,
}

impl Outgoing {
    /// Drops the messages for which `is_lost` holds, given what they need and since when they wait.
    pub fn drop_lost(&mut self, is_lost: impl Fn(JournalPos, u64) -> bool) {
        self.waiting.retain(|it| !is_lost(it.needs, it.since_ms));
        self.bytes = self.waiting.iter().map(|it| it.bytes).sum();
    }

    /// The transaction or script has ended: its messages depend on this from now on. Nobody else
    /// has published anything since it began.
    fn settle(&mut self, needs: JournalPos, now_ms: u64) {
        let last = self.waiting.iter_mut().rev();
        for it in last.take_while(|it| it.needs == UNIT_END) {
            (it.needs, it.since_ms) = (needs, now_ms);
        }
    }

    /// The next message, unless it depends on something beyond `durable`.
    fn next(&mut self, durable: JournalPos) -> Option<Message> {
        self.waiting.front().filter(|it| it.needs <= durable)?;
        let first = self.waiting.pop_front()?;
        self.bytes -= first.bytes;
        Some(first.message)
    }
}

impl Executor {
    /// Publishes a client's message, here and at the other nodes of a cluster. Returns how many
    /// subscribers this node has.
    ///
    /// A transaction or a script may tell of what it has read or written, or is about to write.
    /// Its message leaves once all of that is committed. If it is lost, so is the message.
    pub(crate) fn publish(&mut self, channel: &[u8], message: &[u8], sharded: bool) -> usize {
        let behind = self.behind_unit().unwrap_or(FREE);
        let receivers = self.deliver(channel, message, sharded, behind);
        if self.core.settings.has_bus {
            self.tell_nodes(channel, message, sharded, behind.0);
        }
        receivers
    }

    /// What a message depends on that comes from a client's transaction or script: the end of that.
    /// `None` if it comes from something else, or waits for nothing.
    fn behind_unit(&mut self) -> Option<(JournalPos, HeldKind)> {
        let is_open = self.core.shard.gated
            && self.core.fx.is_in_unit()
            // What a primary sends is committed there.
            && self.core.current.client().is_some_and(|id| id != ConnId::SCRIPT)
            && !self.core.follows_log();
        self.channels.is_open |= is_open;
        is_open.then_some((UNIT_END, HeldKind::Message))
    }

    /// A client's command has ended, and with it the transaction or script. The messages of that
    /// depend on the same as the command's reply.
    #[cold]
    pub(crate) fn settle_messages(&mut self) {
        self.channels.is_open = false;
        let needs = self.core.current.depends().needs;
        let behind = match needs > self.core.shard.journal.durable() {
            true => (needs, HeldKind::Message),
            false => FREE,
        };
        let now_ms = self.core.now.mono_ms();
        for id in self.channels.receivers.drain(..) {
            if let Some(c) = self.core.conns.get_mut(id) {
                c.out.settle(behind, now_ms);
            }
        }
        self.core.current.settle_pushes(behind);
        self.channels.outgoing.settle(behind.0, now_ms);
        self.release_published();
    }

    fn tell_nodes(&mut self, channel: &[u8], message: &[u8], sharded: bool, needs: JournalPos) {
        let bytes = size_of::<ToControl>() + channel.len() + message.len();
        let outgoing = &self.channels.outgoing;
        if !outgoing.waiting.is_empty() && outgoing.bytes + bytes > OUTGOING_BYTES_MAX {
            return;
        }
        let message = ToControl::Publish {
            channel: Bytes::copy_from_slice(channel),
            message: Bytes::copy_from_slice(message),
            sharded,
            counted: self.link_bytes.count(bytes),
        };
        self.send_behind(Message::Published(message), bytes, needs);
    }

    fn tell_event(&mut self, channel: &[u8], message: &[u8], needs: JournalPos) {
        let event = Event::new(channel, message);
        let bytes = size_of::<Waiting>() + event.bytes();
        if self.channels.outgoing.bytes + bytes > EVENT_BYTES_MAX {
            return self.passing.drop_event(self.core.now.mono_ms());
        }
        self.send_behind(Message::Event(event), bytes, needs);
    }

    /// Sends a message to other nodes, behind those that wait, and once all is committed that it
    /// depends on.
    fn send_behind(&mut self, message: Message, bytes: usize, needs: JournalPos) {
        if self.channels.outgoing.waiting.is_empty() && needs == JournalPos(0) {
            return self.send_to_nodes(message);
        }
        let outgoing = &mut self.channels.outgoing;
        outgoing.bytes += bytes;
        outgoing.waiting.push_back(Waiting {
            message,
            bytes,
            needs,
            since_ms: self.core.now.mono_ms(),
        });
    }

    fn send_to_nodes(&mut self, message: Message) {
        match message {
            Message::Published(message) => self.core.control.send(message),
            Message::Event(event) => self.passing.send_event(&event, self.core.now.mono_ms()),
        }
    }

    /// Tells other nodes of the messages that depend on nothing any more.
    pub(crate) fn release_published(&mut self) {
        if self.channels.outgoing.waiting.is_empty() {
            return;
        }
        let durable = self.core.shard.journal.durable();
        while let Some(message) = self.channels.outgoing.next(durable) {
            self.send_to_nodes(message);
        }
    }

    /// Sends a message of another node to this node's subscribers.
    pub fn deliver_published(&mut self, channel: &[u8], message: &[u8], sharded: bool) {
        self.deliver(channel, message, sharded, FREE);
    }

    fn deliver(
        &mut self,
        channel: &[u8],
        message: &[u8],
        sharded: bool,
        behind: (JournalPos, HeldKind),
    ) -> usize {
        let mut receivers = 0;
        let map = if sharded {
            &self.channels.shard_channels
        } else {
            &self.channels.channels
        };
        let direct: Vec<ConnId> = map
            .get(channel)
            .map(|s| s.iter().copied().collect())
            .unwrap_or_default();
        if direct.is_empty() && (sharded || self.channels.patterns.is_empty()) {
            return 0;
        }
        let kind: &[u8] = if sharded { b"smessage" } else { b"message" };
        let text = Text::of_argument(message, &self.core.engine);
        for id in direct {
            receivers += usize::from(self.push_to(id, &[kind, channel], &text, behind));
        }
        if sharded {
            let bytes = bytes_on_wire(&[kind, channel, message]);
            self.core.observer.count_message(channel, receivers * bytes);
        }
        if !sharded && !self.channels.patterns.is_empty() {
            let matching: Vec<(Box<[u8]>, ConnId)> = self
                .channels
                .patterns
                .iter()
                .filter(|(pattern, _)| glob::matches(pattern, channel))
                .flat_map(|(pattern, ids)| ids.iter().map(move |id| (pattern.clone(), *id)))
                .collect();
            for (pattern, id) in matching {
                let parts: [&[u8]; 3] = [b"pmessage", &pattern, channel];
                receivers += usize::from(self.push_to(id, &parts, &text, behind));
            }
        }
        receivers
    }

    /// Sends the keyspace events that have gathered to this node's subscribers, and to those of all nodes of a
    /// durable server. What they say of writes that are not committed leaves no sooner than the writes' replies.
    pub(crate) fn deliver_events(&mut self) {
        if !self.core.fx.has_events() {
            return;
        }
        let mut behind = FREE;
        if let Some(unit) = self.behind_unit() {
            behind = unit;
        } else if self.core.shard.gated && !self.core.follows_log() {
            // A primary's transaction is one entry: any position in it is committed with all of it.
            let last = JournalPos(self.core.shard.journal.position().0 + self.core.fx.len() as u64);
            if last > self.core.shard.journal.durable() {
                behind = (last, HeldKind::Message);
            }
        }
        let events = self.core.fx.take_events();
        self.deliver_list(&events, behind);
    }

    /// Sends the keyspace events of a committed entry that another node has executed.
    pub(crate) fn deliver_applied(&mut self, events: &EventList) {
        self.deliver_list(events, FREE);
    }

    fn deliver_list(&mut self, events: &EventList, behind: (JournalPos, HeldKind)) {
        let wanted = self.core.settings.events;
        let is_sent = self.passing.sends_events();
        let mut channel = Vec::new();
        for (db, event, key) in events.iter() {
            for (to, word, name, message) in [
                (EventClass::KEYSPACE, "keyspace", key, event.as_bytes()),
                (EventClass::KEYEVENT, "keyevent", event.as_bytes(), key),
            ] {
                if wanted.meets(to) {
                    channel.clear();
                    channel.extend_from_slice(format!("__{word}@{db}__:").as_bytes());
                    channel.extend_from_slice(name);
                    self.deliver(&channel, message, false, behind);
                    if is_sent {
                        self.tell_event(&channel, message, behind.0);
                    }
                }
            }
        }
    }

    fn push_to(
        &mut self,
        id: ConnId,
        parts: &[&[u8]],
        message: &Text<'_>,
        behind: (JournalPos, HeldKind),
    ) -> bool {
        self.push_with(id, behind, |out, blobs, proto| {
            write::push(out, proto, parts.len() + 1);
            for part in parts {
                write::bulk(out, part);
            }
            write::bulk_len(out, message.len());
            message.write_line(out, blobs);
        })
    }

    /// Appends a push message to a connection's output, to leave when what it depends on allows it. Returns whether the
    /// connection is still there.
    pub(crate) fn push_with(
        &mut self,
        id: ConnId,
        (needs, kind): (JournalPos, HeldKind),
        encode: impl FnOnce(&mut Vec<u8>, &mut Blobs, Proto),
    ) -> bool {
        let Some(c) = self.core.conns.get_mut(id) else {
            return false;
        };
        if c.is_guest() {
            // Its own node tells it.
            return true;
        }
        if self.core.current.client() == Some(id) {
            let mut kept = Replies::default();
            encode(&mut kept.buf, &mut kept.blobs, c.proto);
            self.core.current.keep_push(kept, needs, kind);
            return true;
        }
        if c.is_within_answer() {
            let mut kept = Replies::default();
            encode(&mut kept.buf, &mut kept.blobs, c.proto);
            self.core.tell_behind_answer(id, kept);
            return true;
        }
        let start = c.out.buf.len();
        encode(&mut c.out.buf, &mut c.out.blobs, c.proto);
        if needs == UNIT_END && !c.out.is_open() {
            self.channels.receivers.push(id);
        }
        self.core.hold_reply(id, start, needs, kind);
        self.core.mark_dirty(id);
        true
    }

    /// Appends the messages that had to wait for the end of a client's own command.
    pub(crate) fn deliver_self_pushes(&mut self, id: ConnId) {
        for (message, needs, kind) in self.core.current.take_pushes() {
            let Some(c) = self.core.conns.get_mut(id) else {
                continue;
            };
            if c.is_within_answer() {
                self.core.tell_behind_answer(id, message);
                continue;
            }
            let start = c.out.buf.len();
            c.out.put_back(message);
            self.core.hold_reply(id, start, needs, kind);
        }
    }

    /// Ends the subscriptions to shard channels whose slots belong to another shard now, or to
    /// nobody, and tells the subscribers.
    pub(crate) fn drop_moved_channels(&mut self) {
        let Some(routing) = &self.core.shard.routing else {
            return;
        };
        // While a durable shard changes its leader, the table may name nobody for its slots.
        let is_owned = |slot| self.core.standing_to(slot).is_some_and(|it| it.owned);
        let is_gone = |slot| {
            let is_free = routing.owner(slot).is_none() && !is_owned(slot);
            is_free || routing.is_elsewhere(slot)
        };
        let moved: Vec<Box<[u8]>> = self
            .channels
            .shard_channels
            .keys()
            .filter(|name| is_gone(key_slot(name)))
            .cloned()
            .collect();
        for name in moved {
            let ids = self.channels.shard_channels.remove(&name);
            for id in ids.into_iter().flatten() {
                let Some(c) = self.core.conns.get_mut(id) else {
                    continue;
                };
                let Some(subs) = c.subs.as_mut() else {
                    continue;
                };
                subs.shard_channels.remove(&name);
                let left = subs.shard_channels.len();
                if subs.is_empty() {
                    c.subs = None;
                }
                self.push_with(id, FREE, |out, _, proto| {
                    write::push(out, proto, 3);
                    write::bulk(out, b"sunsubscribe");
                    write::bulk(out, &name);
                    write::int(out, left as i64);
                });
            }
        }
    }

    /// Removes every subscription of a connection that goes away.
    pub(crate) fn drop_subscriptions(&mut self, id: ConnId) {
        let Some(subs) = self.core.conns.get_mut(id).and_then(|c| c.subs.take()) else {
            return;
        };
        for (names, map) in [
            (&subs.channels, &mut self.channels.channels),
            (&subs.patterns, &mut self.channels.patterns),
            (&subs.shard_channels, &mut self.channels.shard_channels),
        ] {
            for name in names {
                if let Some(set) = map.get_mut(name) {
                    set.remove(&id);
                    if set.is_empty() {
                        map.remove(name);
                    }
                }
            }
        }
        self.update_tracking();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Test;

    /// Clients go on to publish while the quorum does not answer.
    #[test]
    fn only_so_much_waits_to_be_told_to_other_nodes() {
        let mut t = Test::new(true);
        for _ in 0..3 {
            t.ex.tell_nodes(b"c", b"m", false, JournalPos(1));
            t.ex.channels.outgoing.bytes = OUTGOING_BYTES_MAX;
        }
        assert_eq!(t.ex.channels.outgoing.waiting.len(), 1);
        // Keyspace events leave room for others.
        t.ex.channels.outgoing.bytes = EVENT_BYTES_MAX;
        t.ex.tell_event(b"c", b"m", JournalPos(1));
        assert_eq!(t.ex.channels.outgoing.waiting.len(), 1);
        t.ex.tell_nodes(b"c", b"m", false, JournalPos(1));
        assert_eq!(t.ex.channels.outgoing.waiting.len(), 2);
        t.ex.channels.outgoing.drop_lost(|_, _| true);
        assert_eq!(t.ex.channels.outgoing.bytes, 0);
    }
}
