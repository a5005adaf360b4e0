//! Command forwarding. A node of a durable server forwards client commands to the primary and
//! relays the replies. With `cluster-pass-on`, a cluster node does the same for commands whose keys
//! are on another node.
//!
//! ```text
//! client ─► connection on this node ═══ one link for all clients ═══► forwarded client on the primary
//! ```
//!
//! - [`destination`]: decides where a command executes, from what [`placement`] collects.
//! - [`dispatch`]: acts on that decision. [`fast_path`] is the shortcut for plain commands, and
//!   [`split`] handles commands that run in several places.
//! - [`sending`] and [`relay`]: a client's commands and their replies. [`preludes`] keeps the
//!   session's state in order with them, and [`arrival`] orders the writes of different clients.
//! - [`outcomes`]: what happens to unanswered commands when the primary changes.
//! - [`suspects`]: finds the command among them that makes primaries fail.
//! - [`sentinel_grace`]: delays the writes at a former primary until Sentinel clients have left.
//! - [`silence`]: notices a primary whose packets are lost.
//! - [`recovery`]: asks the next primary which of them were committed. [`receipts`] answers, and
//!   [`watches`] restores the client's watches.
//! - [`forwarded_clients`]: forwarded clients on the primary, which are connections without a
//!   socket.
//! - [`links`]: the links and their destinations. [`receive`] handles what arrives on them, and
//!   [`messages`] defines the interface to the link driver.
//! - [`link_auth`]: which logins may open links. [`late_logins`] closes clients whose login was
//!   revoked.
//! - [`published`]: messages and keyspace events for subscribers on other nodes.
//! - [`scripts`]: the script cache, which all nodes of a durable server share.
//! - [`peers`]: links between all nodes of a durable server, for [`published`] messages, for
//!   [`subscribers`] and for commands that [`gather`] results from each node.
//! - [`subrequests`]: the per-shard parts of commands that span all shards of a cluster.
//! - [`replica_reads`]: reads that a replica executes itself, once the primary has confirmed that
//!   its data is current. [`read_index`] is the primary's side.
//! - [`proxy`]: the same forwarding in a process without data.
//! - [`frames`]: the wire format.
//!
//! A client's session settings stay on its own node, which sends them to the primary. Transactions
//! are also queued there until `EXEC`. Watches and blocking state live on the primary. A command
//! that executes locally waits until all earlier forwarded commands are answered, unless it is
//! independent of them.
//!
//! The link driver treats the data as an opaque byte stream and does not preserve message
//! boundaries.

mod arrival;
mod claims;
mod destination;
mod dispatch;
mod fast_path;
mod forwarded_clients;
pub(crate) mod frames;
#[cfg(fuzzing)]
pub mod fuzz;
mod gather;
mod lane_claims;
mod late_logins;
mod link_auth;
pub(crate) mod links;
pub(crate) mod messages;
mod outage;
mod outcomes;
mod peers;
pub(crate) mod placement;
mod ports;
mod preludes;
pub mod proxy;
mod published;
mod read_index;
mod receipts;
mod receive;
mod recovery;
mod redial;
pub(crate) mod relay;
mod replica_reads;
pub(crate) mod requests;
mod scripts;
mod sending;
mod sentinel_grace;
mod silence;
mod split;
mod subrequests;
mod subscribers;
mod suspects;
mod watches;

pub(crate) use claims::{await_claims, claim_keys, has_backlog, may_delay};
pub(crate) use dispatch::{
    end_forwarded_client, end_forwarded_clients, forward, forward_in_cluster,
};
pub(crate) use outcomes::SUSPECTED;
pub(crate) use preludes::apply_prelude;
pub(crate) use proxy::dispatch::has_proxy_started;
pub(crate) use receive::{expire_forwarded, on_forwarding, process_loopback, send_over_links};
pub(crate) use replica_reads::{admit_read, await_round, returns_to_primary, serve_replica_reads};
pub(crate) use split::parts::split_by_slot;
pub(crate) use subrequests::INTERRUPTED;
pub(crate) use watches::send_watch_marks;

pub use crate::connection::forwarded_client::LinkId;
pub use link_auth::Gate;
pub use links::ShardView;
pub use messages::{FromLinks, Links, ToLinks};
