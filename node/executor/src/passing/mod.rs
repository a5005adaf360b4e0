//! A node of a durable server passes clients' commands on to the primary, and its replies back. With `cluster-pass-on` a node of a
//! cluster does so with commands whose keys another one has.
//!
//! ```text
//! client ─► this node: its connection ═══ one link for all clients ═══► a primary: a guest, which is a connection without a socket
//! ```
//! - [`places`]: which commands the primary executes.
//! - [`relay`]: what is sent, what waits for an answer, and what becomes of it when the primary changes.
//! - [`guests`]: clients of other nodes, at the primary.
//! - [`lines`]: the links, and which node they go to.
//! - [`events`]: keyspace events for subscribers at other nodes.
//! - [`scripts`]: the script cache, which all nodes of a durable server share.
//! - [`peers`]: links between all its nodes, for [`subscribers`] and for commands that [`gather`] from each node.
//! - [`asking`]: the parts of commands that concern all shards of a cluster.
//! - [`frames`]: what is said there.
//!
//! What a client has chosen stays at its own node, which tells the primary. So do transactions until `EXEC`. Only what a client watches
//! and waits for is at the primary. A command that is executed here waits until all are answered that were passed on before it: the
//! two nodes never have to agree on an order.
//!
//! The driver of the links knows nothing of what they carry: it moves bytes, which may come in other pieces than they were sent in.

pub(crate) mod asking;
pub(crate) mod events;
pub(crate) mod frames;
pub(crate) mod gather;
pub(crate) mod guests;
pub(crate) mod lines;
pub(crate) mod messages;
pub(crate) mod peers;
pub(crate) mod places;
pub(crate) mod relay;
pub(crate) mod scripts;
pub(crate) mod sending;
pub(crate) mod subscribers;

pub use crate::connection::guest::LinkId;
pub use lines::ShardView;
pub use messages::{FromLinks, Links, ToLinks};
