//! Under `durability async`: `CLUSTER FAILOVER`, on the replica and on its primary.
//!
//! ```text
//! replica                             primary
//! MFSTART ──────────────────────────► Action::PauseWrites
//!                                     on_writes_paused(the stream's end)
//!         ◄────────────────────────── PING with that offset and the flag PAUSED
//! has reached the offset: an election that need not wait for a failure
//! ```
//!
//! Nothing is lost, since no write is answered between the pause and the takeover.

use super::{Bus, flags};
use crate::api::{Action, Now};
use crate::node::Node;
use crate::planted::planted;
use crate::wire::{MessageType, mflags};
use holdfast_ids::NodeId;
use tracing::{info, warn};

/// Clients wait for at most so many time-outs and a node time-out, should this node not end their
/// pause itself.
///
/// It may have heard who has taken over, and wait for its disk before it can say so. It serves
/// nobody once it has waited for a node time-out. Until then the pause has to last.
const PAUSE_TIMEOUTS: u64 = 2;

/// What kind of `CLUSTER FAILOVER`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failover {
    /// The primary has its clients wait until this node has everything.
    Agreed,
    /// `FORCE`: without the primary, but with the others' votes.
    Force,
    /// `TAKEOVER`: without asking anybody.
    Takeover,
}

/// Why a `CLUSTER FAILOVER` cannot be. The texts are Valkey's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FailoverError {
    /// This node is a primary.
    #[error("You should send CLUSTER FAILOVER to a replica")]
    NotReplica,
    /// Nothing is known of its primary.
    #[error("I'm a replica but my master is unknown to me")]
    NoPrimary,
    /// Its primary cannot be asked.
    #[error("Master is down or failed, please use CLUSTER FAILOVER FORCE")]
    PrimaryDown,
}

/// A failover that an operator has asked for.
#[derive(Default, Debug)]
pub(super) struct Manual {
    /// When it is given up; `None` if there is none.
    until: Option<u64>,
    /// On a replica: it may ask for votes.
    may_start: bool,
    /// On a replica: where the primary's stream ends.
    goal: Option<u64>,
    /// On a primary: the replica that is to take over.
    candidate: Option<NodeId>,
    /// On a primary: writes wait.
    is_paused: bool,
}

impl Manual {
    pub fn is_under_way(&self) -> bool {
        self.until.is_some()
    }

    /// Whether the replica may ask for votes. Once its time is up, its primary takes writes again.
    pub fn may_start(&self, now: Now) -> bool {
        self.may_start && self.until.is_some_and(|until| now.mono_ms <= until)
    }
}

impl Bus {
    /// `CLUSTER FAILOVER` under `durability async`. That it was accepted does not say that it will succeed.
    ///
    /// # Errors
    /// As Valkey refuses it; nothing has changed then.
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
        self.end_manual_failover();
        self.manual.until = Some(now.mono_ms + self.cfg.manual_failover_timeout_ms);
        match how {
            Failover::Agreed => {
                info!("Manual failover user request accepted.");
                self.request_failover();
            }
            Failover::Force => {
                info!("Forced failover user request accepted.");
                self.start_manual_failover();
            }
            Failover::Takeover => {
                info!("Taking over the primary (user request).");
                let shard = self.my().shard;
                // Others may have asked it last: its link says that it is there.
                let leads = |(_, node): (_, &Node)| {
                    let is_there = node.is_normal() && self.is_linked(node);
                    node.shard == shard && node.is_followed() && is_there
                };
                let is_led = self.table.iter().any(leads);
                // If nobody of the shard has been heard since this node's start, it may have a log.
                let may_have_log = self.has_log(&self.table.node(primary).id) != Some(false);
                let is_lost = may_have_log && !is_led;
                self.bump_epoch();
                self.take_over(now);
                if is_lost {
                    // The operator has decided that it is. It may still come back.
                    self.take_from_logs(&self.my().slots.clone());
                }
            }
        }
        Ok(())
    }

    /// An election may begin, whatever became of an earlier one.
    fn start_manual_failover(&mut self) {
        self.reset_election();
        self.manual.may_start = true;
        self.todo.failover = true;
    }

    /// On a replica: our primary has said where it has paused.
    pub(super) fn note_pause(&mut self, offset: u64) {
        if self.manual.is_under_way() && self.my().is_replica() && self.manual.goal.is_none() {
            info!("Received replication offset for paused primary manual failover: {offset}");
            self.manual.goal = Some(offset);
            self.todo.failover = true;
        }
    }

    /// On a replica: begins once it has all that the paused primary has.
    pub(super) fn check_caught_up(&mut self) {
        let is_waiting = self.manual.is_under_way() && !self.manual.may_start;
        let is_at_end = self.manual.goal == Some(self.my().offset);
        let has_all = is_at_end || planted("takeover_without_end");
        if is_waiting && self.source.is_linked && has_all {
            info!("All primary replication stream processed, manual failover can start.");
            self.start_manual_failover();
        }
    }

    /// On a primary: a replica of ours wants to take over (`MFSTART`).
    pub(super) fn begin_pause(&mut self, replica: NodeId, now: Now) {
        if !self.my().is_primary() {
            return;
        }
        info!("Manual failover requested by replica {replica}.");
        self.end_manual_failover();
        // The new pause takes the place of one that is under way.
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

    /// [`Action::PauseWrites`] has been carried out: this node's stream ends at `offset`. The replica is told at once.
    pub fn on_writes_paused(&mut self, pause: u64, offset: u64, now: Now) {
        // The answer to an earlier pause has an older offset.
        if pause == self.pauses && self.manual.candidate.is_some() {
            self.manual.is_paused = true;
            self.set_offset(offset);
            self.ping_candidate(now);
        }
    }

    /// The flag that says, on all messages, that our offset is final.
    ///
    /// Not while another node may claim slots of ours. The replica would take them, too. What it
    /// answers until it hears of that claim would be lost.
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

    /// What is due with every tick.
    pub(super) fn tend_manual_failover(&mut self, now: Now) {
        if self.manual.until.is_some_and(|until| until < now.mono_ms) {
            warn!("Manual failover timed out.");
            self.end_manual_failover();
        }
        self.ping_candidate(now);
    }

    fn end_manual_failover(&mut self) {
        self.todo.resume |= self.manual.candidate.is_some();
        self.manual = Manual::default();
    }

    /// This node's role has changed: whatever was under way is over.
    pub(super) fn forget_failovers(&mut self) {
        self.end_manual_failover();
        self.end_election();
    }
}
