//! The leases that allow a leader to serve reads, accept proposals and send heartbeats.

use std::sync::atomic::AtomicBool;

use crate::clock::Moment;
use crate::lease::Lease;
use crate::types::GroupConfig;
use crate::watch;

/// Number of election timeouts without a quorum after which a leader pauses its heartbeats, so that
/// others can stand for election.
const QUORUM_LOSS_ELECTION_TIMEOUTS: u32 = 3;

/// A leader's leases. The leadership task renews them when a quorum acknowledges its messages.
pub(crate) struct Leases {
    /// The read lease. Shorter than the followers' promises not to vote.
    pub read: Lease,
    /// The lease during which openraft accepts proposals.
    pub writable: Lease,
    /// While this lease is valid, the leader assumes that it still leads: it sends heartbeats and
    /// grants no votes.
    pub followed: Lease,
    /// Notifies reads that are waiting for [`Group::followed_since`] to advance.
    pub confirmed: watch::Sender<Option<Moment>>,
    /// Whether this node sends heartbeats while it is leader.
    pub speaks: AtomicBool,
}

impl Leases {
    /// No lease is granted yet.
    pub(super) fn new(config: &GroupConfig) -> Leases {
        Leases {
            read: Lease::new(config.lease_under(None)),
            // Shorter than openraft's own lease, so that a proposal accepted here is not rejected
            // after it has waited in openraft's queue.
            writable: Lease::new(config.election_max - config.lease_margin * 2),
            followed: Lease::new(config.election_max * QUORUM_LOSS_ELECTION_TIMEOUTS),
            confirmed: watch::channel(None).0,
            speaks: AtomicBool::new(true),
        }
    }
}
