//! The leases that allow a leader to serve reads, accept proposals and send heartbeats.

use std::sync::atomic::AtomicBool;

use crate::clock::Moment;
use crate::lease::Lease;
use crate::types::GroupConfig;
use crate::watch;

/// A leader whom no quorum has followed for so many election time-outs falls silent, so that others stand.
const PATIENCE: u32 = 3;

/// A leader's leases. The leadership task renews them when a quorum acknowledges its messages.
pub(crate) struct Leases {
    /// For reads: shorter than the followers'.
    pub read: Lease,
    /// While it lasts, openraft takes proposals.
    pub writable: Lease,
    /// While it lasts, this leader trusts that it is one: it sends heartbeats, and votes for nobody.
    pub followed: Lease,
    /// Changes when reads that wait for [`Group::followed_since`] should look again.
    pub confirmed: watch::Sender<Option<Moment>>,
    /// As leader: it tells the others that it is there.
    pub speaks: AtomicBool,
}

impl Leases {
    /// No lease is granted yet.
    pub(super) fn new(config: &GroupConfig) -> Leases {
        Leases {
            read: Lease::new(config.lease_under(None)),
            // A proposal may wait for openraft for as long as the rest of its lease.
            writable: Lease::new(config.election_max - config.lease_margin * 2),
            followed: Lease::new(config.election_max * PATIENCE),
            confirmed: watch::channel(None).0,
            speaks: AtomicBool::new(true),
        }
    }
}
