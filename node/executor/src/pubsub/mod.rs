//! Pub/sub subscriptions and message delivery.

pub(crate) mod commands;
pub(crate) mod remote;

use crate::account::{Account, Charge};
use crate::connection::output::{FREE, HeldKind, UNIT_END};
use crate::connection::replies::Replies;
use crate::connection::text::Text;
use crate::connection::{Close, ConnId, Connection, Subscriptions};
use crate::core::Core;
use crate::core::control::ToControl;
use crate::core::observer::bytes_on_wire;
use crate::journal::JournalPos;
use crate::pubsub::remote::{Event, Published};
use bytes::Bytes;
use holdfast_engine::{Blobs, EventClass, EventList, glob, key_slot};
use holdfast_resp::{Proto, format_i64, write};
use remote::OtherNodes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

/// Limit on the size of published messages that wait for a commit before they are sent to other
/// nodes. Further messages are not sent to other nodes at all, and proxies disconnect their
/// subscribers. If the queue is empty, a message of any size is accepted.
///
/// The limit is only reached if the quorum does not respond, or if one script publishes that much.
const OUTGOING_BYTES_MAX: usize = 64 << 20;
/// Keyspace events for other nodes are dropped once the queue reaches this size. It is lower than
/// `OUTGOING_BYTES_MAX`, so that room remains for messages that clients publish.
const EVENT_BYTES_MAX: usize = OUTGOING_BYTES_MAX / 4;
/// The number of entries for which an empty queue keeps its capacity.
const OUTGOING_SPARE_MAX: usize = 1024;

/// The kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Channel,
    Pattern,
    Shard,
}

impl Kind {
    pub fn of(self, subs: &mut Subscriptions) -> &mut BTreeSet<Box<[u8]>> {
        match self {
            Kind::Channel => &mut subs.channels,
            Kind::Pattern => &mut subs.patterns,
            Kind::Shard => &mut subs.shard_channels,
        }
    }

    pub fn words(self) -> (&'static [u8], &'static [u8]) {
        match self {
            Kind::Channel => (b"subscribe", b"unsubscribe"),
            Kind::Pattern => (b"psubscribe", b"punsubscribe"),
            Kind::Shard => (b"ssubscribe", b"sunsubscribe"),
        }
    }
}

/// Decides whether a client's subscription to a channel or pattern does not get a message.
pub(crate) trait Skips: Fn(Kind, &[u8], ConnId) -> bool {}

impl<F: Fn(Kind, &[u8], ConnId) -> bool> Skips for F {}

/// Approximate memory of a channel's entry and its set of subscribers, without its name.
const CHANNEL_BYTES: usize = 160;
/// This many bytes of dropped subscriptions are processed per turn, however short memory is.
const LEFT_BYTES_MIN: usize = 256 << 10;

/// Subscribers by channel. The per-connection view is [`crate::connection::Subscriptions`].
#[derive(Debug, Default)]
pub struct Channels {
    /// Subscribers by channel (`SUBSCRIBE`).
    channels: BTreeMap<Box<[u8]>, BTreeSet<ConnId>>,
    /// Subscribers by pattern (`PSUBSCRIBE`).
    patterns: BTreeMap<Box<[u8]>, BTreeSet<ConnId>>,
    /// Subscribers by shard channel (`SSUBSCRIBE`).
    shard_channels: BTreeMap<Box<[u8]>, BTreeSet<ConnId>>,
    /// Messages queued for subscribers on other nodes.
    outgoing: Outgoing,
    /// Whether any messages wait for the end of the current transaction or script.
    is_open: bool,
    /// Bytes queued for other nodes of the cluster.
    link_bytes: Account,
    /// Covers the maps of subscribers, and all copies of the names.
    charge: Charge,
    /// Names whose subscriber count has changed. `Some` only while other nodes cache the counts.
    changed: Option<Vec<(Kind, Box<[u8]>)>>,
    /// Further such names, which have lost a subscriber. One client can drop any number at once,
    /// so they are processed as memory allows.
    left: BTreeSet<(Kind, Box<[u8]>)>,
}

impl Channels {
    pub(crate) fn new(account: &Account) -> Channels {
        Channels {
            charge: account.charge(0),
            ..Channels::default()
        }
    }

    /// Returns the memory that a subscription adds. The only one of a channel includes its entry.
    fn subscription_bytes(name: &[u8], is_only: bool) -> usize {
        let name = holdfast_heap::block_bytes(name.len());
        name + usize::from(is_only) * (name + CHANNEL_BYTES)
    }

    /// Whether any subscription could match a keyspace event. Every pattern is assumed to match.
    pub(crate) fn may_match_events(&self) -> bool {
        let has_channel = |prefix: &[u8]| {
            let from = (Bound::Included(prefix), Bound::Unbounded);
            let next = self.channels.range::<[u8], _>(from).next();
            next.is_some_and(|(name, _)| name.starts_with(prefix))
        };
        !self.patterns.is_empty() || has_channel(b"__key") || has_channel(b"__subkey")
    }

    /// Returns the subscribers of each channel or pattern of the given kind.
    pub(crate) fn of(&self, kind: Kind) -> &BTreeMap<Box<[u8]>, BTreeSet<ConnId>> {
        match kind {
            Kind::Channel => &self.channels,
            Kind::Pattern => &self.patterns,
            Kind::Shard => &self.shard_channels,
        }
    }

    fn of_mut(&mut self, kind: Kind) -> &mut BTreeMap<Box<[u8]>, BTreeSet<ConnId>> {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
            Kind::Shard => &mut self.shard_channels,
        }
    }

    /// Adds a subscription, and returns whether it is new. The caller must then call
    /// [`Channels::note_interest`].
    pub(crate) fn subscribe(&mut self, c: &mut Connection, kind: Kind, name: &[u8]) -> bool {
        let subs = c.subs.get_or_insert_default();
        let is_new = kind.of(subs).insert(name.into());
        if is_new {
            subs.bytes += Self::subscription_bytes(name, true);
            let subscribers = self.of_mut(kind).entry(name.into()).or_default();
            subscribers.insert(c.conn);
            let bytes = Self::subscription_bytes(name, subscribers.len() == 1);
            self.charge.resize(self.charge.bytes() + bytes);
            self.note_changed(kind, name);
        }
        is_new
    }

    /// Removes a subscription. The caller must then call [`Channels::note_interest`].
    pub(crate) fn unsubscribe(&mut self, c: &mut Connection, kind: Kind, name: &[u8]) {
        if let Some(subs) = &mut c.subs
            && kind.of(subs).remove(name)
        {
            subs.bytes = subs
                .bytes
                .saturating_sub(Self::subscription_bytes(name, true));
            self.remove_subscriber(c.conn, kind, name);
        }
    }

    fn remove_subscriber(&mut self, id: ConnId, kind: Kind, name: &[u8]) {
        let map = self.of_mut(kind);
        if let Some(set) = map.get_mut(name) {
            set.remove(&id);
            let bytes = Self::subscription_bytes(name, set.is_empty());
            if set.is_empty() {
                map.remove(name);
            }
            self.charge
                .resize(self.charge.bytes().saturating_sub(bytes));
            if self.changed.is_some() && self.left.insert((kind, name.into())) {
                self.charge
                    .resize(self.charge.bytes() + Self::left_bytes(name));
            }
        }
    }

    fn note_changed(&mut self, kind: Kind, name: &[u8]) {
        if let Some(changed) = &mut self.changed {
            changed.push((kind, name.into()));
        }
    }

    /// Returns the names whose subscriber count has changed since the last call. `records` says
    /// whether to keep recording until the next call, and `room` is the free memory per link.
    pub(crate) fn take_changed(
        &mut self,
        records: bool,
        room: impl Fn() -> usize,
    ) -> Vec<(Kind, Box<[u8]>)> {
        let mut changed =
            std::mem::replace(&mut self.changed, records.then(Vec::new)).unwrap_or_default();
        let mut bytes = 0;
        while (bytes < LEFT_BYTES_MIN || bytes < room() / 8)
            && let Some(it) = self.left.pop_first()
        {
            bytes += Self::left_bytes(&it.1);
            changed.push(it);
        }
        self.charge
            .resize(self.charge.bytes().saturating_sub(bytes));
        changed
    }

    fn left_bytes(name: &[u8]) -> usize {
        holdfast_heap::block_bytes(name.len()) + 2 * size_of::<(Kind, Box<[u8]>)>()
    }

    /// Enables the collection of keyspace events while there are subscribers.
    pub(crate) fn note_interest(&self, core: &mut Core) {
        core.interest.subscribers = !self.channels.is_empty() || !self.patterns.is_empty();
        core.update_tracking();
    }

    /// Whether any messages wait for the end of the current transaction or script.
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        self.is_open
    }

    /// Drops messages for other nodes whose writes may never commit. `is_lost` receives the
    /// position that a message waits for and the time at which it was queued, and returns whether
    /// to drop it.
    pub(crate) fn drop_lost(&mut self, is_lost: impl Fn(JournalPos, u64) -> bool) {
        self.outgoing.drop_lost(is_lost);
    }

    /// Returns the bytes queued for other nodes of the cluster.
    pub(crate) fn link_bytes(&self) -> u64 {
        self.link_bytes.get()
    }

    /// Shares the counter of queued bytes with the cluster bus.
    pub(crate) fn count_with(&mut self, bytes: Account) {
        self.link_bytes = bytes;
    }

    /// Publishes a client's message locally and to the other nodes of a cluster. Returns the number
    /// of local receivers.
    ///
    /// A message from a transaction or script may reveal data that it read, wrote or is about to
    /// write. The message is therefore held until all of that is committed, and dropped if the
    /// commit fails.
    pub(crate) fn publish(
        &mut self,
        core: &mut Core,
        forwarding: &mut impl OtherNodes,
        channel: &[u8],
        message: &[u8],
        sharded: bool,
    ) -> usize {
        let behind = self.behind_unit(core).unwrap_or(FREE);
        let receivers = self.deliver(core, channel, message, sharded, behind);
        if core.settings.mode.has_bus() {
            self.publish_to_nodes(core, forwarding, channel, message, sharded, behind.0);
        }
        receivers
    }

    /// If a client's transaction or script is running under `durability quorum`, returns the marker
    /// with which its messages are withheld until its writes commit. The position is a placeholder
    /// until the transaction or script ends. Returns `None` otherwise.
    fn behind_unit(&mut self, core: &Core) -> Option<(JournalPos, HeldKind)> {
        let is_open = core.shard.gated
            && core.fx.is_in_unit()
            // Exclude commands replicated from a primary, which has already committed them.
            && core.current.client().is_some_and(|id| id != ConnId::SCRIPT)
            && !core.follows_log();
        self.is_open |= is_open;
        is_open.then_some((UNIT_END, HeldKind::Message))
    }

    /// Called when a client's transaction or script has ended. The messages that it published now
    /// wait for the same commit as its reply.
    #[cold]
    pub(crate) fn settle_messages(&mut self, core: &mut Core, forwarding: &mut impl OtherNodes) {
        self.is_open = false;
        let needs = core.current.depends().needs;
        let behind = match needs > core.shard.journal.durable() {
            true => (needs, HeldKind::Message),
            false => FREE,
        };
        let now_ms = core.now.mono_ms();
        core.holding.settle_open(&mut core.conns, behind, now_ms);
        core.current.settle_pushes(behind);
        self.outgoing.settle(behind.0, now_ms);
        self.release_published(core, forwarding);
    }

    fn publish_to_nodes(
        &mut self,
        core: &mut Core,
        forwarding: &mut impl OtherNodes,
        channel: &[u8],
        message: &[u8],
        sharded: bool,
        needs: JournalPos,
    ) {
        let bytes = size_of::<ToControl>() + channel.len() + message.len();
        let outgoing = &self.outgoing;
        if !outgoing.waiting.is_empty() && outgoing.bytes + bytes > OUTGOING_BYTES_MAX {
            return forwarding.report_dropped(&Published {
                channel,
                message,
                sharded,
            });
        }
        let message = ToControl::Publish {
            channel: Bytes::copy_from_slice(channel),
            message: Bytes::copy_from_slice(message),
            sharded,
            counted: self.link_bytes.charge(bytes),
            except: Vec::new(),
        };
        self.send_behind(core, forwarding, Message::Published(message), bytes, needs);
    }

    fn send_event_to_nodes(
        &mut self,
        core: &mut Core,
        forwarding: &mut impl OtherNodes,
        channel: &[u8],
        message: &[u8],
        needs: JournalPos,
    ) {
        let event = Event::new(channel, message);
        let bytes = size_of::<Waiting>() + event.bytes();
        if self.outgoing.bytes + bytes > EVENT_BYTES_MAX {
            forwarding.report_dropped(&Published {
                channel,
                message,
                sharded: false,
            });
            return forwarding.drop_event(core.now.mono_ms());
        }
        self.send_behind(core, forwarding, Message::Event(event), bytes, needs);
    }

    /// Sends a message to other nodes once the write stream is committed up to `needs`. It never
    /// overtakes messages that are already queued.
    fn send_behind(
        &mut self,
        core: &mut Core,
        forwarding: &mut impl OtherNodes,
        message: Message,
        bytes: usize,
        needs: JournalPos,
    ) {
        if self.outgoing.waiting.is_empty() && needs == JournalPos(0) {
            return send_to_nodes(core, forwarding, message);
        }
        // The queue may be half empty.
        let charge = self.charge.another(
            size_of::<Waiting>()
                + match message {
                    Message::Published(_) => size_of::<Waiting>(),
                    Message::Event(_) => bytes,
                },
        );
        let outgoing = &mut self.outgoing;
        outgoing.bytes += bytes;
        outgoing.waiting.push_back(Waiting {
            _charge: charge,
            message,
            bytes,
            needs,
            since_ms: core.now.mono_ms(),
        });
    }

    /// Sends the queued messages whose dependencies are now committed.
    pub(crate) fn release_published(&mut self, core: &mut Core, forwarding: &mut impl OtherNodes) {
        if self.outgoing.waiting.is_empty() {
            return;
        }
        let durable = core.shard.journal.durable();
        while let Some(message) = self.outgoing.next(durable) {
            send_to_nodes(core, forwarding, message);
        }
    }

    /// Delivers a message from another node to local subscribers.
    pub fn deliver_published(
        &self,
        core: &mut Core,
        channel: &[u8],
        message: &[u8],
        sharded: bool,
    ) {
        self.deliver(core, channel, message, sharded, FREE);
    }

    /// Disconnects the subscribers of a message that a node had no capacity to send, as if it had
    /// exceeded their output buffer limit.
    pub(crate) fn close_receivers(&self, core: &mut Core, it: &Published, skips: impl Skips) {
        let kind = if it.sharded {
            Kind::Shard
        } else {
            Kind::Channel
        };
        let direct = self.of(kind).get_key_value(it.channel).map(|it| (kind, it));
        let patterns = self.patterns.iter().filter(|_| !it.sharded);
        let matching = patterns.filter(|(pattern, _)| glob::matches(pattern, it.channel));
        let all = matching.map(|it| (Kind::Pattern, it)).chain(direct);
        let all = all.flat_map(|(kind, (name, ids))| ids.iter().map(move |id| (kind, name, *id)));
        for (_, _, id) in all.filter(|(kind, name, id)| !skips(*kind, name, *id)) {
            if core.conns.get(id).is_some_and(|c| c.close != Close::Now) {
                core.stats.output_limit_disconnections += 1;
                core.warn_output_limit(id);
                core.close_client(id, Close::Now);
            }
        }
    }

    fn deliver(
        &self,
        core: &mut Core,
        channel: &[u8],
        message: &[u8],
        sharded: bool,
        behind: (JournalPos, HeldKind),
    ) -> usize {
        let published = Published {
            channel,
            message,
            sharded,
        };
        self.deliver_except(core, &published, behind, |_: Kind, _: &[u8], _: ConnId| {
            false
        })
    }

    /// Delivers a message to the local subscribers, except those that `skips` selects. Returns the
    /// number of receivers.
    pub(crate) fn deliver_except(
        &self,
        core: &mut Core,
        it: &Published,
        behind: (JournalPos, HeldKind),
        skips: impl Skips,
    ) -> usize {
        let (channel, message, sharded) = (it.channel, it.message, it.sharded);
        let mut receivers = 0;
        let of = if sharded { Kind::Shard } else { Kind::Channel };
        let direct = self.of(of).get(channel);
        if direct.is_none() && (sharded || self.patterns.is_empty()) {
            return 0;
        }
        let kind: &[u8] = if sharded { b"smessage" } else { b"message" };
        let text = Text::of_argument(message, &core.engine);
        if let Some(ids) = direct {
            let skips = |id| skips(of, channel, id);
            receivers += push_to(core, (ids, skips), &[kind, channel], &text, behind);
        }
        if sharded {
            let bytes = bytes_on_wire(&[kind, channel, message]);
            core.observer.count_message(channel, receivers * bytes);
            return receivers;
        }
        for (pattern, ids) in &self.patterns {
            if glob::matches(pattern, channel) {
                let parts: [&[u8]; 3] = [b"pmessage", pattern, channel];
                let skips = |id| skips(Kind::Pattern, pattern, id);
                receivers += push_to(core, (ids, skips), &parts, &text, behind);
            }
        }
        receivers
    }

    /// Delivers the accumulated keyspace events to local subscribers and, on a durable server, to
    /// those of all nodes. Events of uncommitted writes are held as long as the writes' replies.
    pub(crate) fn deliver_events(&mut self, core: &mut Core, forwarding: &mut impl OtherNodes) {
        if !core.fx.has_events() {
            return;
        }
        let mut behind = FREE;
        if let Some(unit) = self.behind_unit(core) {
            behind = unit;
        } else if core.shard.gated && !core.follows_log() {
            // Wait for all writes so far. This is enough even in the middle of a transaction,
            // because a transaction is one log entry and commits as a whole.
            let last = JournalPos(core.shard.journal.position().0 + core.fx.len() as u64);
            if last > core.shard.journal.durable() {
                behind = (last, HeldKind::Message);
            }
        }
        let events = core.fx.take_events();
        self.deliver_list(core, forwarding, &events, behind);
    }

    /// Delivers the keyspace events of a committed entry that another node executed.
    pub(crate) fn deliver_applied(
        &mut self,
        core: &mut Core,
        forwarding: &mut impl OtherNodes,
        events: &EventList,
    ) {
        self.deliver_list(core, forwarding, events, FREE);
    }

    fn deliver_list(
        &mut self,
        core: &mut Core,
        forwarding: &mut impl OtherNodes,
        events: &EventList,
        behind: (JournalPos, HeldKind),
    ) {
        let wanted = core.settings.events;
        let is_sent = forwarding.sends_events();
        let mut channel = Vec::with_capacity(128);
        for (index, (db, event, key)) in events.iter().enumerate() {
            // An import only repeats what its source has already reported.
            if core.engine.hides_key(key) {
                continue;
            }
            let (db, event) = (format_i64(i64::from(db)), event.as_bytes());
            let mut publish = |to, word: &str, name: &[&[u8]], message: &[u8]| {
                if !wanted.meets(to) {
                    return;
                }
                channel.clear();
                for part in [b"__", word.as_bytes(), b"@", db.as_bytes(), b"__:"] {
                    channel.extend_from_slice(part);
                }
                name.iter().for_each(|part| channel.extend_from_slice(part));
                self.deliver(core, &channel, message, false, behind);
                if is_sent {
                    self.send_event_to_nodes(core, forwarding, &channel, message, behind.0);
                }
            };
            publish(EventClass::KEYSPACE, "keyspace", &[key], event);
            publish(EventClass::KEYEVENT, "keyevent", &[event], key);
            let Some(fields) = events.fields(index) else {
                continue;
            };
            // Fields are listed as `length:name`, separated by commas.
            let sized = |name: &[u8]| [format!("{}:", name.len()).as_bytes(), name].concat();
            let list: Vec<_> = fields.iter().map(|field| sized(field)).collect();
            let list = list.join(&b',');
            let message = [event, b"|", &list].concat();
            publish(EventClass::SUBKEYSPACE, "subkeyspace", &[key], &message);
            let message = [&sized(key)[..], b"|", &list].concat();
            publish(EventClass::SUBKEYEVENT, "subkeyevent", &[event], &message);
            // A newline in the key would make the channel's name ambiguous.
            if !key.contains(&b'\n') {
                for field in fields {
                    publish(
                        EventClass::SUBKEYSPACE_ITEM,
                        "subkeyspaceitem",
                        &[key, b"\n", field],
                        event,
                    );
                }
            }
            publish(
                EventClass::SUBKEYSPACE_EVENT,
                "subkeyspaceevent",
                &[event, b"|", key],
                &list,
            );
        }
    }

    /// Ends subscriptions to shard channels whose slots are now unassigned or owned by another
    /// shard, and notifies the subscribers.
    pub(crate) fn drop_moved_channels(&mut self, core: &mut Core) {
        // In a durable server, one shard owns all slots, so no channel can move. Its subscriptions
        // must also survive periods in which no primary is known.
        let Some(routing) = core
            .shard
            .routing
            .as_ref()
            .filter(|_| !core.settings.mode.is_durable_server())
        else {
            return;
        };
        // Also consult the Raft log. During a leader change, the routing table may briefly list no
        // owner for slots that this shard still owns.
        let is_owned = |slot| core.standing_to(slot).is_some_and(|it| it.owned);
        let is_gone = |slot| {
            let is_free = routing.owner(slot).is_none() && !is_owned(slot);
            is_free || routing.is_elsewhere(slot)
        };
        let moved: Vec<Box<[u8]>> = self
            .shard_channels
            .keys()
            .filter(|name| is_gone(key_slot(name)))
            .cloned()
            .collect();
        for name in moved {
            let ids = self.shard_channels.get(&name).cloned();
            for id in ids.into_iter().flatten() {
                self.remove_subscriber(id, Kind::Shard, &name);
                let Some(c) = core.conns.get_mut(id) else {
                    continue;
                };
                let Some(subs) = c.subs.as_mut() else {
                    continue;
                };
                subs.shard_channels.remove(&name);
                subs.bytes = subs
                    .bytes
                    .saturating_sub(Self::subscription_bytes(&name, true));
                let left = subs.shard_channels.len();
                if subs.is_empty() {
                    c.subs = None;
                }
                core.push_with(id, FREE, |out, _, proto| {
                    write::push(out, proto, 3);
                    write::bulk(out, b"sunsubscribe");
                    write::bulk(out, &name);
                    write::int(out, left as i64);
                });
            }
        }
    }

    /// Removes all subscriptions of a closing connection.
    pub(crate) fn drop_subscriptions(&mut self, core: &mut Core, id: ConnId) {
        let Some(subs) = core.conns.get_mut(id).and_then(|c| c.subs.take()) else {
            return;
        };
        for (kind, names) in [
            (Kind::Channel, subs.channels),
            (Kind::Pattern, subs.patterns),
            (Kind::Shard, subs.shard_channels),
        ] {
            for name in names {
                self.remove_subscriber(id, kind, &name);
            }
        }
        self.note_interest(core);
    }
}

/// Messages for other nodes that wait for a commit, and those queued after them.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    waiting: VecDeque<Waiting>,
    bytes: usize,
}

#[derive(Debug)]
pub(crate) enum Message {
    /// A message published by a client, for all nodes.
    Published(ToControl),
    /// A keyspace event, for nodes that have subscribers to such events.
    Event(Event),
}

#[derive(Debug)]
struct Waiting {
    message: Message,
    bytes: usize,
    needs: JournalPos,
    since_ms: u64,
    /// Covers what the message does not charge itself.
    _charge: Charge,
}

impl Outgoing {
    /// Drops the messages that match `is_lost`, which gets the required position and the enqueue
    /// time.
    pub fn drop_lost(&mut self, is_lost: impl Fn(JournalPos, u64) -> bool) {
        self.waiting.retain(|it| !is_lost(it.needs, it.since_ms));
        self.bytes = self.waiting.iter().map(|it| it.bytes).sum();
    }

    /// Called when a transaction or script ends. Makes the messages that it published wait for
    /// position `needs` instead of the placeholder. They are at the back of the queue, since no
    /// other client can publish while it runs.
    fn settle(&mut self, needs: JournalPos, now_ms: u64) {
        let last = self.waiting.iter_mut().rev();
        for it in last.take_while(|it| it.needs == UNIT_END) {
            (it.needs, it.since_ms) = (needs, now_ms);
        }
    }

    /// Removes and returns the next message, unless it depends on a position beyond `durable`.
    fn next(&mut self, durable: JournalPos) -> Option<Message> {
        self.waiting.front().filter(|it| it.needs <= durable)?;
        let first = self.waiting.pop_front()?;
        self.bytes -= first.bytes;
        if self.waiting.capacity() > (4 * self.waiting.len()).max(OUTGOING_SPARE_MAX) {
            self.waiting.shrink_to(2 * self.waiting.len());
        }
        Some(first.message)
    }
}

fn send_to_nodes(core: &mut Core, forwarding: &mut impl OtherNodes, message: Message) {
    match message {
        Message::Published(mut for_bus) => {
            if let ToControl::Publish {
                channel,
                message,
                sharded,
                except,
                ..
            } = &mut for_bus
            {
                let published = Published {
                    channel,
                    message,
                    sharded: *sharded,
                };
                match forwarding.publish(&published, core.now.mono_ms()) {
                    Some(reached) => *except = reached,
                    None => return,
                }
            }
            core.control.send(for_bus);
        }
        Message::Event(event) => forwarding.send_event(&event, core.now.mono_ms()),
    }
}

/// Sends a message that consists of `parts` and `message`. Returns the number of receivers.
fn push_to(
    core: &mut Core,
    (ids, skips): (&BTreeSet<ConnId>, impl Fn(ConnId) -> bool),
    parts: &[&[u8]],
    message: &Text<'_>,
    behind: (JournalPos, HeldKind),
) -> usize {
    let write_head = |out: &mut Vec<u8>| {
        parts.iter().for_each(|part| write::bulk(out, part));
        write::bulk_len(out, message.len());
    };
    let mut head = Vec::new();
    if ids.len() > 1 {
        write_head(&mut head);
    }
    let shared = message.shared_among(ids.len());
    let message = shared.as_ref().unwrap_or(message);
    let push = |id: &&ConnId| {
        let encode = |out: &mut Vec<u8>, blobs: &mut Blobs, proto: Proto| {
            write::push(out, proto, parts.len() + 1);
            match head.is_empty() {
                true => write_head(out),
                false => out.extend_from_slice(&head),
            }
            message.write_line(out, blobs);
        };
        // A client's own message follows its reply, which a proxy receives over another link.
        if core.settings.is_proxy
            && let Some(c) = core.conns.get(**id)
            && c.forward_queue().is_some_and(|it| it.awaits_publisher())
        {
            let mut kept = Replies::default();
            encode(&mut kept.buf, &mut kept.blobs, c.proto);
            core.queue_after_reply(**id, kept);
            return true;
        }
        core.push_with(**id, behind, encode)
    };
    ids.iter().filter(|id| !skips(**id)).filter(push).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Test;

    /// The queue of messages for other nodes must be bounded, because clients keep publishing while
    /// the quorum does not respond.
    #[test]
    fn outgoing_queue_is_bounded() {
        let mut t = Test::new(true);
        for _ in 0..3 {
            t.ex.pubsub.publish_to_nodes(
                &mut t.ex.core,
                &mut t.ex.forwarding,
                b"c",
                b"m",
                false,
                JournalPos(1),
            );
            t.ex.pubsub.outgoing.bytes = OUTGOING_BYTES_MAX;
        }
        assert_eq!(t.ex.pubsub.outgoing.waiting.len(), 1);
        // Keyspace events leave capacity for client messages.
        t.ex.pubsub.outgoing.bytes = EVENT_BYTES_MAX;
        t.ex.pubsub.send_event_to_nodes(
            &mut t.ex.core,
            &mut t.ex.forwarding,
            b"c",
            b"m",
            JournalPos(1),
        );
        assert_eq!(t.ex.pubsub.outgoing.waiting.len(), 1);
        t.ex.pubsub.publish_to_nodes(
            &mut t.ex.core,
            &mut t.ex.forwarding,
            b"c",
            b"m",
            false,
            JournalPos(1),
        );
        assert_eq!(t.ex.pubsub.outgoing.waiting.len(), 2);
        t.ex.pubsub.outgoing.drop_lost(|_, _| true);
        assert_eq!(t.ex.pubsub.outgoing.bytes, 0);
    }

    /// Charged memory does not count against `maxmemory`, so an excessive charge would hide data.
    #[test]
    fn a_dropped_subscription_is_charged_for_its_name_until_it_is_reported() {
        let (mut t, account, name) = (Test::new(false), Account::default(), [b'c'; 1000]);
        let (id, mut channels) = (t.connect(), Channels::new(&account));
        let c = &mut t.ex.core.conns[id];
        channels.subscribe(c, Kind::Channel, &name);
        let subscribed = account.get();
        assert!(channels.take_changed(true, || 0).is_empty());
        channels.unsubscribe(c, Kind::Channel, &name);
        assert!((name.len() as u64..subscribed).contains(&account.get()));
        assert_eq!(channels.take_changed(true, || 0).len(), 1);
        assert_eq!(account.get(), 0);
    }
}
