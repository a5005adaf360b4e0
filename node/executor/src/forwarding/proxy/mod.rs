//! `holdfast proxy`: an executor without data or a log, which forwards commands as a witness does.
//!
//! A proxy is not on the cluster bus. Instead, it keeps a *feed link* to every node, in addition to
//! the links that carry commands:
//!
//! ```text
//! proxy ── subscriber counts, whether clients track keys, sync requests ──► node
//!       ◄── leadership and slots, users, messages, changed keys, sync replies ──
//! ```
//!
//! Every node thus knows the proxy's subscriptions before it becomes the primary, and reports its
//! election without being asked. A message is sent by the node on which it was published, so no
//! other node repeats it.
//!
//! - [`wire`]: the messages.
//! - [`attached`]: a node's side of the feed links.
//! - [`feeds`]: the proxy's side, and the commands that wait for a round trip.
//! - [`order`]: keeps subscriptions in order with their confirmations and with later commands.
//! - [`shards`]: commands that cover all shards of a cluster.
//! - [`logins`], [`vouchers`] and [`reach`]: what a proxy's permission lets it do.
//! - [`replicas`]: which reads go to which replica.
//! - [`denials`]: reports rejected logins and commands to the primary's `ACL LOG`.
//! - [`owners`]: derives the routing table from the nodes' reports.
//! - [`sites`]: chooses between a source and its standby.
//! - [`merge`]: combines the replies of a cluster's shards.

pub(crate) mod attached;
pub(crate) mod denials;
pub(crate) mod dispatch;
pub(crate) mod feeds;
pub(crate) mod logins;
mod merge;
mod order;
mod owners;
mod reach;
mod renames;
mod replicas;
pub(super) mod shards;
pub(crate) mod sites;
pub(crate) mod turn;
mod users;
pub(crate) mod vouchers;
pub(crate) mod wire;

pub use feeds::KnownNode;
pub use wire::greeting;
