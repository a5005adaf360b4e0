//! Manual failover (`CLUSTER FAILOVER`) under `durability async`, on both the replica and its
//! primary.
//!
//! ```text
//! replica                             primary
//! MFSTART, PING ────────────────────► Action::PauseWrites
//!         ◄────────────────────────── PONG
//!                                     on_writes_paused(final offset)
//!         ◄────────────────────────── PING with the PAUSED flag
//! PING ─────────────────────────────►
//!         ◄────────────────────────── PONG with that flag and the offset
//! reaches the offset, then starts an election without waiting for a failure
//! ```
//!
//! No writes are lost, because none is acknowledged between the pause and the takeover. Only a
//! reply that follows the request on the same link counts, since any other message may describe an
//! earlier pause. A primary forgets its pause when it restarts, so the replica starts over when it
//! loses its replication link.

use super::{Bus, Ix, flags};
use crate::api::{Action, LinkId, Now};
use crate::injected::injected;
use crate::node::Node;
use crate::wire::{MessageType, mflags};
use holdfast_ids::NodeId;
use tracing::{info, warn};

/// The write pause of a manual failover expires after this many manual failover timeouts plus one
/// node timeout, unless the bus ends it earlier.
///
/// The extra node timeout covers a bus that has learned of the takeover, but blocks on the disk
/// before it can tell the executor. The executor stops serving once the bus has been blocked for
/// one node timeout. Writes must stay paused until then, or the old primary would accept writes
/// that are lost.
const PAUSE_TIMEOUTS: u64 = 2;

/// The mode of a `CLUSTER FAILOVER`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failover {
    /// The default: the primary pauses writes until this replica has caught up.
    Agreed,
    /// `FORCE`: skips coordination with the primary, but still requires an election.
    Force,
    /// `TAKEOVER`: skips the election as well.
    Takeover,
}

/// Error returned by `CLUSTER FAILOVER`. The messages match Valkey's, where it has them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FailoverError {
    /// This node is a primary.
    #[error("You should send CLUSTER FAILOVER to a replica")]
    NotReplica,
    /// This node's primary is unknown.
    #[error("I'm a replica but my master is unknown to me")]
    NoPrimary,
    /// This node's primary is unreachable.
    #[error("Master is down or failed, please use CLUSTER FAILOVER FORCE")]
    PrimaryDown,
    /// This node could not apply some of its primary's writes.
    #[error(
        "This replica lacks writes that it could not apply. Remove the cause and copy the data \
         again with CLIENT KILL TYPE primary. CLUSTER FAILOVER FORCE loses them"
    )]
    Incomplete,
    /// This node has discarded its data for a full sync.
    #[error("This replica is loading its primary's data. Try again when it has finished")]
    Loading,
}

/// The state of a replica's request that its primary pause.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Request {
    /// It must be sent again.
    Void,
    /// It was sent on this link, where this many replies precede the confirmation.
    Sent(LinkId, u32),
    /// It has arrived on this link.
    Confirmed(LinkId),
}

impl Request {
    fn link(self) -> Option<LinkId> {
        match self {
            Request::Void => None,
            Request::Sent(link, _) | Request::Confirmed(link) => Some(link),
        }
    }
}

/// State of a manual failover.
#[derive(Default, Debug)]
pub(super) struct Manual {
    /// The deadline; `None` if no manual failover is in progress.
    until: Option<u64>,
    /// On a replica: whether the election may start.
    may_start: bool,
    /// On a replica: its request, unless the failover is forced.
    request: Option<Request>,
    /// On a replica: the paused primary's final replication offset.
    goal: Option<u64>,
    /// On a primary: the replica that is to take over.
    candidate: Option<NodeId>,
    /// On a primary: whether writes are paused.
    is_paused: bool,
}

impl Manual {
    pub fn is_under_way(&self) -> bool {
        self.until.is_some()
    }

    /// Returns whether the replica may request votes. It may not after the deadline, when the
    /// primary resumes writes.
    pub fn may_start(&self, now: Now) -> bool {
        self.may_start && self.until.is_some_and(|until| now.mono_ms <= until)
    }
}

impl Bus {
    /// Implements `CLUSTER FAILOVER` under `durability async`. `Ok` means that the request was
    /// accepted, not that the failover will succeed.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as Valkey, without changing any state.
    pub fn fail_over(&mut self, how: Failover, now: Now) -> Result<(), FailoverError> {
        let me = self.my();
        if !me.is_replica() {
            return Err(FailoverError::NotReplica);
        }
        let primary = me.replica_of.ok_or(FailoverError::NoPrimary)?;
        let node = self.table.node(primary);
        if how == Failover::Agreed && (node.has(flags::FAIL) || !self.is_linked(node)) {
            return Err(FailoverError::PrimaryDown);
        }
        if how == Failover::Agreed && self.source.is_incomplete {
            return Err(FailoverError::Incomplete);
        }
        if how == Failover::Takeover && self.source.is_loading {
            return Err(FailoverError::Loading);
        }
        self.end_manual_failover();
        self.manual.until = Some(now.mono_ms + self.cfg.manual_failover_timeout_ms);
        if how != Failover::Agreed && !self.has_copy() && self.table.node(primary).offset != 0 {
            warn!("This replica has none of its primary's data. The failover will discard it.");
        }
        match how {
            Failover::Agreed => {
                info!("Manual failover user request accepted.");
                self.request_pause(primary, now);
            }
            Failover::Force => {
                info!("Forced failover user request accepted.");
                self.start_manual_failover();
            }
            Failover::Takeover => {
                info!("Taking over the primary (user request).");
                let shard = self.my().shard;
                // Check whether the shard has a reachable Raft leader. Test the link instead of the
                // time of the last pong, because this node skips its own pings while gossip reports
                // the leader as healthy.
                let leads = |(_, node): (_, &Node)| {
                    let is_there = node.is_normal() && self.is_linked(node);
                    node.shard == shard && node.is_followed() && is_there
                };
                let is_led = self.table.iter().any(leads);
                // If the primary has not reported its durability mode since our startup, assume
                // that it may have a Raft log.
                let may_have_log = self.has_log(&self.table.node(primary).id) != Some(false);
                let is_lost = may_have_log && !is_led;
                self.bump_epoch();
                self.take_over(now);
                if is_lost {
                    // With `TAKEOVER`, the operator has declared the Raft-replicated shard lost.
                    // Record newer claims to its slots, so that it gives them up if it does return.
                    self.take_from_logs(&self.my().slots.clone());
                }
            }
        }
        Ok(())
    }

    /// Sends the request, and then a ping on the same link.
    fn request_pause(&mut self, primary: Ix, now: Now) {
        self.manual.request = Some(Request::Void);
        if let Some(link) = self.table.node(primary).conn.link
            && self.request_failover()
        {
            let earlier = self.links.get(&link).map_or(0, |it| it.unanswered);
            self.manual.request = Some(Request::Sent(link, earlier));
            self.send_ping(link, MessageType::Ping, now);
        }
    }

    /// On a replica: stops relying on the primary's pause until a new request is confirmed.
    pub(super) fn void_request(&mut self) {
        if self.manual.request.and_then(Request::link).is_some() {
            info!("Manual failover interrupted: a link to the primary was lost.");
            self.manual.request = Some(Request::Void);
            (self.manual.goal, self.manual.may_start) = (None, false);
            self.end_election();
        }
    }

    /// On a replica: sends a void or lost request again once the primary's stream is back.
    fn repeat_request(&mut self, primary: Ix, now: Now) {
        let link = self.manual.request.and_then(Request::link);
        if self.manual.goal.is_none() && link != self.table.node(primary).conn.link {
            self.void_request();
        }
        // The primary would stay paused for a whole timeout, even if this node gives up first.
        let half_ms = self.cfg.manual_failover_timeout_ms / 2;
        let has_time = self.manual.until >= Some(now.mono_ms + half_ms);
        if self.manual.request == Some(Request::Void) && self.source.is_linked && has_time {
            self.request_pause(primary, now);
        }
    }

    /// On a replica: counts a reply on an outbound link towards the confirmation of the request.
    pub(super) fn note_reply(&mut self, link: LinkId) {
        if let Some(Request::Sent(sent_on, earlier)) = self.manual.request
            && sent_on == link
        {
            self.manual.request = Some(match earlier.checked_sub(1) {
                Some(rest) => Request::Sent(link, rest),
                None => Request::Confirmed(link),
            });
        }
    }

    /// Allows an election to start, regardless of the outcome of any earlier one.
    fn start_manual_failover(&mut self) {
        self.reset_election();
        self.manual.may_start = true;
        self.todo.failover = true;
    }

    /// On a replica: handles a message on `link` that shows its primary paused at `offset`.
    pub(super) fn note_pause(&mut self, link: LinkId, offset: u64, now: Now) {
        let Some(request) = self.manual.request.filter(|_| self.manual.goal.is_none()) else {
            return;
        };
        if request == Request::Confirmed(link) {
            info!("Received replication offset for paused primary manual failover: {offset}");
            self.manual.goal = Some(offset);
            self.todo.failover = true;
        } else if let Some(link) = request.link() {
            self.send_ping(link, MessageType::Ping, now);
        }
    }

    /// On a replica: starts the election once it has caught up with the paused primary, and
    /// abandons it if more writes arrive.
    pub(super) fn check_caught_up(&mut self) {
        if !matches!(self.manual.request, Some(Request::Confirmed(_))) {
            return;
        }
        let is_at_end = self.manual.goal == Some(self.my().offset);
        let has_all = is_at_end || injected("takeover_without_end");
        if !self.manual.may_start && self.source.is_linked && has_all {
            info!("All primary replication stream processed, manual failover can start.");
            self.start_manual_failover();
        } else if self.manual.may_start && !has_all {
            warn!("Manual failover aborted: the primary is no longer paused.");
            self.forget_failovers();
        }
    }

    /// On a primary: handles `MFSTART` from one of its replicas by pausing writes.
    pub(super) fn begin_pause(&mut self, replica: NodeId, now: Now) {
        if !self.my().is_primary() {
            return;
        }
        info!("Manual failover requested by replica {replica}.");
        self.end_manual_failover();
        // The new pause supersedes any pause in progress, so do not resume writes.
        self.todo.resume = false;
        let limit_ms = self.cfg.manual_failover_timeout_ms;
        self.manual.until = Some(now.mono_ms + limit_ms);
        self.manual.candidate = Some(replica);
        self.pauses += 1;
        self.actions.push_back(Action::PauseWrites {
            pause: self.pauses,
            for_ms: limit_ms * PAUSE_TIMEOUTS + self.cfg.node_timeout_ms,
        });
    }

    /// Reports that [`Action::PauseWrites`] has taken effect at replication offset `offset`.
    /// Notifies the replica immediately.
    pub fn on_writes_paused(&mut self, pause: u64, offset: u64, now: Now) {
        // Ignore the completion of an earlier pause, whose offset is stale.
        if pause == self.pauses && self.manual.candidate.is_some() {
            self.manual.is_paused = true;
            self.set_offset(offset);
            self.ping_candidate(now);
        }
    }

    /// Returns the `PAUSED` message flag, which tells the replica that our offset is final and it
    /// may take over. Otherwise returns 0.
    ///
    /// The flag is withheld while a migration target has permission to take some of our slots. The
    /// replica would claim those slots as well, and any writes that it acknowledged before seeing
    /// the target's claim would be lost.
    pub(super) fn pause_flag(&self) -> u8 {
        let is_final = self.manual.is_paused && self.moves.granted.is_empty();
        match is_final && self.my().is_primary() {
            true => mflags::PAUSED,
            false => 0,
        }
    }

    fn ping_candidate(&mut self, now: Now) {
        let candidate = self.manual.candidate.filter(|_| self.manual.is_paused);
        let Some(ix) = candidate.and_then(|id| self.table.lookup(&id)) else {
            return;
        };
        if let Some(link) = self.table.node(ix).conn.link {
            self.send_ping(link, MessageType::Ping, now);
        }
    }

    /// Enforces the manual failover timeout, and repeats its messages. Called on every tick.
    pub(super) fn tend_manual_failover(&mut self, now: Now) {
        if self.manual.until.is_some_and(|until| until < now.mono_ms) {
            warn!("Manual failover timed out.");
            self.end_manual_failover();
        }
        if let Some(primary) = self.my().replica_of {
            self.repeat_request(primary, now);
        }
        self.ping_candidate(now);
    }

    fn end_manual_failover(&mut self) {
        self.todo.resume |= self.manual.candidate.is_some();
        self.manual = Manual::default();
    }

    /// Cancels any election or forced failover, because they began while this replica had data. An
    /// agreed failover continues, since it waits for the primary's offset.
    pub(super) fn note_data_discarded(&mut self) {
        if self.manual.is_under_way() && self.manual.request.is_none() {
            warn!("Manual failover aborted: a full sync has discarded this replica's data.");
            self.end_manual_failover();
        }
        self.end_election();
    }

    /// Cancels any manual failover or election after a role change.
    pub(super) fn forget_failovers(&mut self) {
        self.end_manual_failover();
        self.end_election();
    }
}
