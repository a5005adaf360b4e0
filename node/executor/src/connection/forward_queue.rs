//! State of a client whose commands this node forwards to other nodes.
//!
//! ```text
//!             ┌─► lane 0 ═► primary of one shard ═════► inbox 0 ─┐
//! commands ───┤                                                  ├─► replies, as in `order`
//!             └─► lane 1 ═► primary of another shard ═► inbox 1 ─┘
//! ```
//!
//! The lanes run concurrently, under three rules. A command that would break one waits until all
//! earlier commands are answered.
//!
//! 1. All unanswered commands for one slot are in one lane. They thus keep their order through
//!    redirections, slot migrations and failovers.
//! 2. A [barrier](Awaited::is_barrier) does not overlap with commands in other lanes.
//! 3. Reads at replicas do not overlap with commands at primaries.
//!
//! Only a proxy uses several lanes at once: on a cluster node, every command is a barrier. The
//! client of a durable server uses the first lane, except for reads at replicas.

pub(crate) mod inbox;
pub(crate) mod lane;
pub(crate) mod state;

use super::OwnedArgv;
use super::output::Output;
use super::replies::Replies;
use crate::journal::JournalPos;
use holdfast_ids::NodeId;
use holdfast_resp::Proto;
use inbox::{Broken, complete_len};
use lane::{Command, Effect, Lane, ReplicaUse};
use state::Prelude;
use std::collections::{BTreeSet, VecDeque};
use std::fmt;

/// Maximum number of unanswered commands per client. At the limit, the client's input is not read.
pub(crate) const COMMANDS_MAX: usize = 1000;

/// Maximum total size of a client's unanswered commands. A single larger command is still
/// forwarded.
pub(crate) const COMMAND_BYTES_MAX: usize = 256 * 1024;

/// Maximum capacity of a command or reply buffer that is kept for reuse.
pub(crate) const KEEP_BYTES: usize = 16 * 1024;

/// Maximum total size of the replies to the parts of one command.
const PARTS_BYTES_MAX: usize = 1 << 30;

/// Maximum number of untracked keys that are invalidated by name after a forwarded reply: those of
/// a client in broadcast mode, and those that a script does not declare. Beyond it, the client's
/// whole cache is invalidated.
pub(crate) const STALE_KEYS_MAX: usize = 100;

/// Special value for the position of a client's last write, meaning that the write was or may have
/// been lost. `WAIT` does not wait for such a write. See `durability::fail_held_writes`.
pub(crate) const LOST: JournalPos = JournalPos(u64::MAX);

/// Writes the reply to a command, given the encoded replies to its parts.
pub(crate) type Merge = Box<dyn FnOnce(&[Vec<u8>], Proto, &mut Vec<u8>) + Send>;

/// Where a reply is delivered.
#[derive(Default)]
pub(crate) enum Target {
    #[default]
    Client,
    /// The reply is suppressed (`CLIENT REPLY`).
    Nowhere,
    /// The reply is the primary's part of a [`Split`] transaction.
    Split,
    /// The reply is for one part of a command. The last part has the function that merges them.
    Part(Option<Merge>),
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Target::Client => "Client",
            Target::Nowhere => "Nowhere",
            Target::Split => "Split",
            Target::Part(_) => "Part",
        })
    }
}

/// A reply that has not been delivered.
#[derive(Debug, Default)]
pub(crate) struct Awaited {
    pub lane: usize,
    /// Encoded length of the command, and of the local replies that follow it.
    pub len: usize,
    pub target: Target,
    /// The command is ordered relative to those for other shards, because it blocks, has no keys,
    /// or changes the connection's state.
    pub is_barrier: bool,
    pub is_watch: bool,
    /// The client caches the result and expects invalidations (`CLIENT TRACKING`).
    pub is_cached: bool,
    pub may_publish: bool,
    /// The command is a transaction that may change the database.
    pub selects: bool,
    /// The client's permissions for its next commands depend on the outcome.
    pub stops_input: bool,
    /// Output that this node has produced for the client, such as an error. To preserve the order,
    /// it is sent after this reply.
    pub behind: Option<Box<Replies>>,
}

impl Awaited {
    /// Returns whether the reply, and the output behind it, only have to be copied to the client.
    fn is_verbatim(&self) -> bool {
        matches!(self.target, Target::Client)
            && !self.is_watch
            && !self.selects
            && self.behind.as_ref().is_none_or(|it| it.blobs.is_empty())
    }
}

/// Appends to a queue. The first allocation holds one element, because most clients never pipeline.
#[inline(always)]
fn push_back<T>(queue: &mut VecDeque<T>, element: T) {
    if queue.capacity() == 0 {
        queue.reserve_exact(1);
    }
    queue.push_back(element);
}

/// The properties of a command that determine its lane.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heading {
    pub slot: Option<u16>,
    /// The primary that serves the slot, if known. `Some(None)` is this node.
    pub to: Option<Option<NodeId>>,
    pub is_barrier: bool,
    /// The command is `WAIT` or `WAITAOF`, and needs the session of the last write.
    pub follows_write: bool,
    /// Set if `to` is a replica instead.
    pub replica: ReplicaUse,
}

/// A transaction in which some commands execute on this node and the others are forwarded to the
/// primary.
#[derive(Debug, Default)]
pub(crate) struct Split {
    /// The transaction's commands, in their original order.
    pub(crate) queue: Vec<SplitCommand>,
    /// The part of the primary's reply received so far.
    pub(crate) reply: Vec<u8>,
}

/// How one command of a [`Split`] transaction gets its reply.
#[derive(Debug)]
pub(crate) enum SplitCommand {
    /// The primary executes the command.
    Forwarded,
    /// This node executes the command after the primary's part.
    Local(OwnedArgv),
    /// The ACL rules have changed since the command was queued. It is answered with this error.
    Denied(String),
}

/// The replies so far to the parts of one command.
#[derive(Debug, Default)]
struct Parts {
    complete: Vec<Vec<u8>>,
    complete_bytes: usize,
    current: Vec<u8>,
}

/// The combined reply of a cluster's shards. A proxy withholds it until it knows that no slot has
/// moved during the command.
#[derive(Debug)]
pub(crate) struct Withheld {
    /// The proxy's count of slot moves when it chose the shards.
    pub(crate) moves: u64,
    pub(crate) reply: Vec<u8>,
}

/// Forwarding state of a client.
#[derive(Debug, Default)]
pub(crate) struct ForwardQueue {
    pub(crate) lanes: Vec<Lane>,
    /// The undelivered replies, in the order of their commands.
    order: VecDeque<Awaited>,
    /// Total length of the commands in `order`.
    command_bytes: usize,
    /// Number of barriers in `order`.
    barriers: usize,
    parts: Option<Box<Parts>>,
    /// The lane whose unanswered transactions decide the client's database. They are barriers, so
    /// later commands join that lane and run in whichever database results.
    pub(crate) undecided: Option<usize>,
    /// A command in `order`, or one that it has overlapped with, changes users or settings.
    pub(crate) administers: bool,
    /// Whether keys may be watched after the last queued command.
    watches: bool,
    /// The watched keys and their databases. In a cluster, all of the keys are in `watched_slot`.
    pub(crate) watched: BTreeSet<(u16, Box<[u8]>)>,
    pub(super) watched_bytes: usize,
    watched_slot: Option<u16>,
    /// The lane and the slot of the client's last forwarded write.
    wrote: Option<(usize, Option<u16>)>,
    /// The client's next command must first wait for the replies to all forwarded commands.
    pub(crate) is_waiting: bool,
    /// The client is in the list of clients with commands to send.
    pub(crate) is_listed: bool,
    /// The client is in the list of clients whose reply bytes have yet to be acknowledged.
    pub(crate) is_owing: bool,
    /// Keys that changed while a forwarded read of this caching client (`CLIENT TRACKING`) was in
    /// flight. The reply to that read may already be stale. An empty set means all keys.
    stale: Option<BTreeSet<Box<[u8]>>>,
    /// A reply has been relayed since `stale` was set. No commands are accepted until the keys are
    /// invalidated, since a continuous pipeline would postpone that indefinitely.
    is_stale_overdue: bool,
    /// This node has published a message for the client that may not have reached all nodes yet.
    pub(crate) has_published_here: bool,
    /// Whether this client's `PUBLISH` commands must be forwarded to the primary. Set once the
    /// client has forwarded a script, or a transaction that publishes. Their messages are sent by
    /// the primary, so a later message published on this node could overtake them.
    pub(crate) publishes_at_primary: bool,
    /// The split transaction that the last queued command belongs to, if any.
    pub(crate) split: Option<Box<Split>>,
    /// Set while the client's parked command has been forwarded to the shards.
    pub(crate) withheld: Option<Box<Withheld>>,
}

impl ForwardQueue {
    /// Returns whether any command is awaiting its reply.
    pub fn awaits_answers(&self) -> bool {
        !self.order.is_empty()
    }

    /// Returns the size of the unanswered commands, with their bookkeeping.
    pub(crate) fn unanswered_bytes(&self) -> usize {
        self.command_bytes + self.order.len() * (size_of::<Awaited>() + size_of::<Command>())
    }

    /// Returns the size of the replies that wait for those of other shards.
    pub(crate) fn early_bytes(&self) -> usize {
        self.collected_bytes() + self.lanes.iter().map(|it| it.inbox.len()).sum::<usize>()
    }

    /// Returns the memory of the commands and the undelivered replies.
    pub(crate) fn capacity(&self) -> usize {
        let lanes: usize = self.lanes.iter().map(Lane::capacity).sum();
        let stored = self
            .lanes
            .iter()
            .map(|it| it.bytes.len().saturating_sub(it.start));
        let shared = self.command_bytes.saturating_sub(stored.sum());
        let parts = (self.parts.as_ref()).map_or(0, |it| it.complete_bytes + it.current.capacity());
        let kept = self.withheld.as_ref().map_or(0, |it| it.reply.capacity())
            + self.split.as_ref().map_or(0, |it| it.reply.capacity());
        lanes + shared + parts + kept + self.order.capacity() * size_of::<Awaited>()
    }

    /// Returns the existing lane in which a command belongs.
    fn find_lane(&self, heading: Heading) -> Option<usize> {
        match self.wrote {
            Some((lane, _)) if heading.follows_write => Some(lane),
            _ if self.watches() && heading.slot == self.watched_slot => {
                self.lanes.iter().position(|it| it.holds_watches)
            }
            _ => (self.lanes.iter())
                .position(|it| it.home == heading.to && it.replica == heading.replica),
        }
    }

    /// Returns whether a command may be queued now, under the rules in the module documentation.
    pub(crate) fn admits(&self, heading: Heading) -> bool {
        let own = self.find_lane(heading);
        let is_exclusive = heading.is_barrier || self.barriers > 0;
        let conflicts = |lane: &Lane| {
            let is_mixed = lane.replica == ReplicaUse::Returned
                || lane.replica.is_at_replica() != heading.replica.is_at_replica();
            lane.is_busy()
                && (is_exclusive || is_mixed || heading.slot.is_none_or(|it| lane.has_slot(it)))
        };
        (self.lanes.iter().enumerate()).all(|(at, lane)| Some(at) == own || !conflicts(lane))
    }

    /// Returns the lane for a command, and creates it if necessary. Commands of a durable server
    /// need no heading.
    #[inline]
    pub(crate) fn lane_for(&mut self, heading: Option<Heading>) -> usize {
        let found = match heading {
            Some(heading) => self.find_lane(heading),
            None => (!self.lanes.is_empty()).then_some(0),
        };
        found.unwrap_or_else(|| self.add_lane(heading))
    }

    /// Returns whether any read that was meant for a replica is unanswered.
    pub(crate) fn awaits_replica_reads(&self) -> bool {
        (self.lanes.iter()).any(|it| it.is_busy() && it.replica != ReplicaUse::None)
    }

    fn add_lane(&mut self, heading: Option<Heading>) -> usize {
        let (home, replica) = heading.map_or_else(Default::default, |it| (it.to, it.replica));
        if replica.is_at_replica() && self.lanes.is_empty() {
            self.lanes.push(Lane::default());
        }
        let is_spare = |at: &usize| {
            let lane = &self.lanes[*at];
            let is_duplicate = || self.lanes[..*at].iter().any(|it| it.home == lane.home);
            let is_for_primary = *at == 0 || self.wrote.is_some_and(|it| it.0 == *at);
            let is_reserved = lane.holds_watches || replica.is_at_replica() && is_for_primary;
            let is_unused = lane.session.is_none() || lane.replica == ReplicaUse::Returned;
            !lane.is_busy() && !is_reserved && (is_unused || is_duplicate())
        };
        let at = (0..self.lanes.len()).find(is_spare).unwrap_or_else(|| {
            self.lanes.reserve_exact(1);
            self.lanes.push(Lane::default());
            self.lanes.len() - 1
        });
        (self.lanes[at].home, self.lanes[at].replica) = (home, replica);
        at
    }

    /// Queues a command whose encoding has been appended to its lane's buffer. `db` is the client's
    /// database.
    #[inline(always)]
    pub(crate) fn push(&mut self, mut command: Command, awaited: Awaited, db: u16, now_ms: u64) {
        let lane = &mut self.lanes[awaited.lane];
        let selects = self.undecided.is_none() && lane.last_db.replace(db) != Some(db);
        command.prelude = Prelude {
            db: selects.then_some(db),
            unwatches: std::mem::take(&mut lane.unwatches_next),
        };
        if awaited.selects {
            (self.undecided, lane.last_db) = (Some(awaited.lane), None);
            lane.selecting += 1;
        }
        self.administers =
            self.administers && self.awaits_answers() || command.effect == Effect::Administers;
        if command.writes() {
            self.wrote = Some((awaited.lane, command.slot));
        }
        self.command_bytes += awaited.len;
        self.barriers += usize::from(awaited.is_barrier);
        self.lanes[awaited.lane].push(command, now_ms);
        push_back(&mut self.order, awaited);
    }

    /// Diverts the reply to the command queued last, unless it is suppressed.
    pub(crate) fn divert_last(&mut self, target: Target) {
        // The local commands of a split transaction depend on its reply in any case.
        let is_needed = matches!(target, Target::Split);
        if let Some(last) = self.order.back_mut()
            && (is_needed || matches!(last.target, Target::Client))
        {
            last.target = target;
        }
    }

    /// Accepts reply bytes for lane `index`. Complete replies whose turn has come bypass the inbox,
    /// and are copied to `out` together. The others are left to [`ForwardQueue::deliver`].
    pub(crate) fn receive(
        &mut self,
        index: usize,
        mut bytes: &[u8],
        out: &mut Vec<u8>,
        now_ms: u64,
    ) -> Result<(), Broken> {
        let (lane, mut end) = (&mut self.lanes[index], 0);
        if lane.inbox.len() == 0 && !lane.inbox.is_streaming() {
            while let Some(first) = self.order.front()
                && first.lane == index
                && first.is_verbatim()
                && let Some(len) = complete_len(&bytes[end..])
            {
                end += len;
                if let Some(behind) = &first.behind {
                    out.extend_from_slice(&bytes[..end]);
                    out.extend_from_slice(&behind.buf);
                    (bytes, end) = (&bytes[end..], 0);
                }
                self.command_bytes -= first.len;
                self.barriers -= usize::from(first.is_barrier);
                self.order.pop_front();
                lane.pop(now_ms);
            }
        }
        out.extend_from_slice(&bytes[..end]);
        lane.receive(&bytes[end..], now_ms)
    }

    /// Frees the buffers of a client that has no commands. A deep pipeline leaves over 100 KiB.
    pub(crate) fn shrink(&mut self) {
        if !self.awaits_answers() && self.order.capacity() > 0 {
            self.order.shrink_to_fit();
            self.lanes.iter_mut().for_each(Lane::shrink);
        }
    }

    /// Returns the size of the replies that are collected to be merged into one.
    #[inline]
    pub(crate) fn collected_bytes(&self) -> usize {
        let parts = (self.parts.as_ref()).map_or(0, |it| it.complete_bytes + it.current.len());
        parts + self.split.as_ref().map_or(0, |it| it.reply.len())
    }

    /// Moves the replies whose turn has come to the client's output. Updates the selected database.
    pub(crate) fn deliver(
        &mut self,
        out: &mut Output,
        proto: Proto,
        db: &mut u16,
    ) -> Result<(), Broken> {
        if let Some(lane) = self.undecided.take_if(|it| self.lanes[*it].selecting == 0) {
            *db = self.lanes[lane].db;
        }
        while let Some(first) = self.order.front() {
            let buffer = match first.target {
                Target::Client => Some(&mut out.buf),
                Target::Nowhere => None,
                Target::Split => self.split.as_mut().map(|it| &mut it.reply),
                Target::Part(_) => {
                    let parts = self.parts.get_or_insert_default();
                    if parts.complete_bytes + parts.current.len() > PARTS_BYTES_MAX {
                        return Err(Broken::TooLarge);
                    }
                    Some(&mut parts.current)
                }
            };
            let is_final = self.lanes[first.lane].inbox.deliver(buffer);
            let Some((is_final, done)) =
                is_final.and_then(|it| Some((it, self.order.pop_front()?)))
            else {
                break;
            };
            self.command_bytes -= done.len;
            self.barriers -= usize::from(done.is_barrier);
            if is_final {
                return Err(Broken::UnknownDatabase);
            }
            // A failed `WATCH` must not bind later commands to its node.
            let lane = &self.lanes[done.lane];
            if done.is_watch && lane.holds_watches && !lane.may_watch() {
                self.unwatch();
            }
            if let Target::Part(merge) = done.target
                && let Some(mut parts) = self.parts.take()
            {
                parts.complete_bytes += parts.current.len();
                parts.complete.push(std::mem::take(&mut parts.current));
                let withheld = self.withheld.as_mut().map(|it| &mut it.reply);
                match merge {
                    Some(merge) => merge(&parts.complete, proto, withheld.unwrap_or(&mut out.buf)),
                    None => self.parts = Some(parts),
                }
            }
            if let Some(behind) = done.behind {
                out.put_back(*behind);
            }
        }
        Ok(())
    }

    /// Returns the lane of the next reply, if its command may block.
    pub(crate) fn blocking_lane(&self) -> Option<&Lane> {
        let lane = &self.lanes[self.order.front()?.lane];
        lane.commands.front()?.blocks.then_some(lane)
    }

    pub(crate) fn blocking_lane_mut(&mut self) -> Option<&mut Lane> {
        let lane = &mut self.lanes[self.order.front()?.lane];
        lane.commands.front()?.blocks.then_some(lane)
    }

    /// Returns whether keys are watched on the primary.
    pub fn watches(&self) -> bool {
        self.watches
    }

    /// Clears all watches.
    pub(crate) fn unwatch(&mut self) {
        self.watched.clear();
        self.watched_bytes = 0;
        self.watches = false;
        for lane in &mut self.lanes {
            lane.holds_watches = false;
        }
    }

    /// Records a forwarded `WATCH`.
    pub(crate) fn watch(&mut self, lane: usize, db: u16, keys: &[&[u8]], slot: Option<u16>) {
        for key in keys {
            if self.watched.insert((db, Box::from(*key))) {
                self.watched_bytes += holdfast_heap::block_bytes(key.len());
            }
        }
        self.watched_slot = slot;
        self.watches = true;
        self.lanes[lane].holds_watches = true;
    }

    /// Returns the slot of the remotely watched keys.
    pub fn watched_slot(&self) -> Option<u16> {
        self.watched_slot.filter(|_| self.watches())
    }

    /// Returns the slot of the last forwarded write, or `None` if there is none or the client has
    /// written locally since. `Some(None)` is a write that was not routed by slot.
    pub fn wrote(&self) -> Option<Option<u16>> {
        self.wrote.map(|(_, slot)| slot)
    }

    /// Clears the record of the last forwarded write. Called when this node executes the client's
    /// writes itself.
    pub fn forget_write(&mut self) {
        self.wrote = None;
        for lane in &mut self.lanes {
            lane.async_write_at = None;
        }
    }

    /// Returns whether the next command must go to the same node as the previous ones.
    pub fn is_bound(&self) -> bool {
        self.awaits_answers() || self.watches()
    }

    /// Returns whether the client's further commands must wait.
    pub fn is_full(&self) -> bool {
        self.order.len() >= COMMANDS_MAX
            || self.is_stale_overdue
            || self.command_bytes >= COMMAND_BYTES_MAX
            || self.order.back().is_some_and(|last| last.stops_input)
    }

    /// Returns whether the client has received only part of a reply.
    pub(crate) fn is_within_reply(&self) -> bool {
        (self.order.front()).is_some_and(|it| self.lanes[it.lane].inbox.is_streaming())
    }

    /// Returns whether the next reply is that of a command that may publish.
    pub(crate) fn awaits_publisher(&self) -> bool {
        self.order.front().is_some_and(|it| it.may_publish)
    }

    /// Moves the output after offset `start` behind all outstanding replies.
    pub(crate) fn append_after_replies(&mut self, out: &mut Output, start: usize) {
        let len = out.bytes_since(start);
        let Some(last) = self.order.back_mut().filter(|_| len > 0) else {
            return;
        };
        last.len += len;
        self.command_bytes += len;
        let behind = last.behind.get_or_insert_default();
        if out.blobs.is_empty() {
            behind.buf.extend_from_slice(&out.buf[start..]);
            out.truncate(start);
        } else {
            behind.append(out.take_since(start));
        }
    }

    /// Queues local output to follow the reply that is currently being relayed. Returns the total
    /// bytes queued there.
    pub(crate) fn append_after_current(&mut self, output: Replies) -> usize {
        self.order.front_mut().map_or(0, |first| {
            let behind = first.behind.get_or_insert_default();
            behind.append(output);
            behind.len()
        })
    }

    pub(crate) fn awaits_cached(&self) -> bool {
        self.order.iter().any(|command| command.is_cached)
    }

    /// Returns `false` if it is cheap to see that no undelivered reply's command names `key`.
    pub(crate) fn may_name(&self, key: &[u8]) -> bool {
        const SEARCHED_BYTES_MAX: usize = 1024;
        let unanswered: usize = self.lanes.iter().map(|it| it.commands.len()).sum();
        let names = |it: &Lane| it.bytes[it.start..].windows(key.len()).any(|it| it == key);
        self.command_bytes > SEARCHED_BYTES_MAX
            || unanswered != self.order.len()
            || self.parts.is_some()
            || key.is_empty()
            || self.lanes.iter().any(names)
    }

    /// Returns the keys to invalidate after replies were relayed. Normally that waits for the last
    /// reply that the client will cache, but not for a command that may block.
    pub(crate) fn due_stale(&mut self) -> Option<BTreeSet<Box<[u8]>>> {
        self.is_stale_overdue = self.stale.is_some() && self.awaits_cached();
        match self.is_stale_overdue {
            false => self.stale.take(),
            true if self.blocking_lane().is_some() => self.stale.clone(),
            true => None,
        }
    }

    /// Has `key` invalidated after the next replies, or all keys if `None`. More than `keys_max`
    /// count as all.
    pub(crate) fn add_stale(&mut self, key: Option<&[u8]>, keys_max: usize) {
        match (&mut self.stale, key) {
            (None, Some(key)) => self.stale = Some([key.into()].into()),
            (Some(keys), Some(_)) if keys.is_empty() => {}
            (Some(keys), Some(key)) if keys.len() < keys_max => {
                keys.insert(key.into());
            }
            _ => self.stale = Some(BTreeSet::new()),
        }
    }
}
