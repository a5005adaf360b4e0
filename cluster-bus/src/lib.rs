//! Cluster membership and ownership of the 16384 slots: Valkey's bus protocol, gossip, failure
//! detection, slot ownership as peers see it, and `nodes.conf`.
//!
//! This crate has no sockets, files, threads, clocks or entropy sources. [`Bus`] receives
//! timestamped events and returns actions. It neither moves keys nor replicates data. Under
//! `durability async` it elects primaries by Valkey's rules. Under `durability quorum` a shard is
//! *durable*: it has a Raft log, its primary is the Raft leader, and the bus only advertises the
//! log's state ([`Bus::set_self`]).

mod api;
pub mod bus;
mod claim;
mod conf;
mod injected;
mod node;
mod rng;
mod upgrade;
mod view;
pub mod wire;

pub use api::{Action, BusConfig, CommittedShard, LinkId, Now, OtherNode, Stats};
pub use bus::{
    Bus, DebugFault, DownReason, EpochError, Failover, FailoverError, ForgetError, MeetError,
    ReplicateError, SlotError,
};
pub use claim::{ClaimsOfLeaders, SlotClaim, SlotClaims};
pub use conf::{ConfError, ConfNode, NodesConf};
#[cfg(madsim)]
pub use injected::inject;
pub use node::NO_OWNER;
pub use upgrade::{UpgradeStage, UpgradeStages};
pub use view::{LinkView, NodeView, Reach};
pub use wire::Membership;
