//! A shard's replicated log: on-disk segments, the openraft integration and the witness.
//!
//! This crate owns a group's files, the Raft RPCs and their server, and one thread per group (a
//! task in the simulator) that writes and syncs the log. Entries are opaque to it. The [`App`]
//! interprets them.
//!
//! # Usage
//!
//! 1. Call [`RaftServer::new`] once per process, and [`Group::start`] once per shard. Before it
//!    returns, `start` calls [`App::install_snapshot`] with this node's newest snapshot, if any,
//!    and [`App::apply`] with every entry known to be committed.
//! 2. For a new shard, call [`Group::initialize`] once, on its first data node. All other nodes,
//!    including witnesses, call [`Group::join`] with the name of any member's node. It returns once
//!    the node is a voter.
//! 3. Watch [`Group::leadership`]. On **Leader**, all previously committed entries have been
//!    applied, and the node may serve and call [`Group::propose`] with that [`LeadershipId`]. On
//!    **Follower**, stop serving immediately. No further proposal enters the log.
//! 4. Execute first, then propose. Proposals of one leadership enter the log in call order and
//!    without gaps: if one is rejected, so are all later ones, and the leadership ends. The same
//!    node may then start another leadership in the same term, with a different [`LeadershipId`].
//! 5. A proposal is durable on a quorum when it is passed to [`App::apply`].
//!    [`LeadershipId::proposed`] returns whether an entry was proposed under the current
//!    leadership. The leader has already executed those entries, and only records that they are
//!    committed. All other entries must be executed, on both leader and followers.
//! 6. Reply to a read only if [`Group::lease_valid`] returns true after the read was executed.
//!    Otherwise hold the reply, since the lease may be renewed shortly. Alternatively, reply once
//!    [`Group::followed_since`] is later than the read's execution, which does not depend on clock
//!    accuracy. [`Group::confirm`] triggers such a confirmation without waiting for the next
//!    heartbeat.
//!
//! ## After losing leadership
//!
//! State that was executed but not committed must never be served. The lease is revoked first, and
//! then the leadership changes to [`Leadership::Follower`]. Each in-flight proposal either reaches
//! [`App::apply`], because it was committed (possibly by the next leader), or is lost. If all of
//! them arrive, the state is valid. If a different entry arrives while some of this node's
//! proposals are outstanding, the state has diverged and must be rebuilt. This may be done inside
//! `apply`, since replication continues meanwhile:
//!
//! - Start from an empty state, or from [`Group::latest_snapshot`]. The returned value keeps the
//!   file from being removed.
//! - Replay the following entries in batches with [`Group::read_committed`], up to the entry that
//!   revealed the divergence. This includes earlier entries of the current `apply` call. On
//!   [`ReadError::Purged`], restart from the newest snapshot.
//! - Apply the remaining entries of the current call.
//!
//! A new leadership on this node starts only after its own opening entry has been applied. By then,
//! every earlier proposal that was committed has been delivered.
//!
//! ## Snapshots
//!
//! Each data node takes its own snapshots, in turn, when its log exceeds `log_bytes_max` or after
//! [`Group::request_snapshot`]. See [`App::begin_snapshot`].
//!
//! # Modules
//!
//! - `log`: the on-disk log. Its documentation covers the layout and crash safety.
//! - `raft`: openraft's types, and the [fence](LeadershipId) that prevents gaps between proposals.
//!   `rt`: openraft's runtime.
//! - `sm`, `snapshots`: the openraft state machine and the snapshot files.
//! - `attachments`: immutable files that successive snapshots share.
//! - `retention`: entries and snapshots that are kept for readers of the log.
//! - `group`: the group handle, the state shared by its tasks, and the voting rules.
//! - `net`, `server`: the RPC client and server. Entries are pipelined over one stream per member.
//!   Heartbeats and snapshots use separate connections, as do forwarded client commands
//!   ([`Group::connect`]), which are opaque to the log.
//! - `handshake`, `connector`, `secret`: how members locate and authenticate each other. `channel`:
//!   encryption of their traffic.
//! - `promises`: how long a restarted member may still be bound by an earlier promise not to vote.
//! - `incarnations`, `greet`: detection of copied directories, and how a member learns that it was
//!   removed.
//! - `scrub`, `repair`: detection of damaged files, and their repair from other members.
//! - `rebuild`: offline recovery from one node's files after the permanent loss of a majority.
//! - `drive`: leadership, leases, snapshots and the witness. `members`: joining, leaving and
//!   leadership transfer. `failover`: elections after the leader's process has died.
//! - [`ticks`]: the shared schedule for periodic work.
//!
//! # Why a lease is safe
//!
//! A follower that receives a message from the leader at time *t* *promises* neither to vote nor to
//! stand for election before *t* + [`GroupConfig::promise`], which is at most `election_max`. The
//! leader measures its lease from when it *sent* the request that a quorum acknowledged, which is
//! earlier, and ends the lease early by a margin. Three further cases need care:
//!
//! - A restarted node has forgotten its promises, so it neither votes nor stands for `election_max`
//!   after startup.
//! - A leadership transfer releases the followers from their promises. The leader revokes its lease
//!   before it notifies them, and a transfer never releases a promise made to a later leader.
//! - Members may have different settings. Each one reports its promise duration in its responses,
//!   and persists it for its next incarnation (`promises`).
//!
//! Safety is at risk if the leader's clock measures too little time, or a follower's clock too
//! much. The two sides therefore use different clocks:
//!
//! | use | clock | reason |
//! |---|---|---|
//! | leader's lease | [`Clock`], includes suspension | a resumed leader must see its lease expired |
//! | follower's promise (openraft) | runtime's, excludes suspension | may last longer, never shorter |
//! | no voting after startup | runtime's | replaces a forgotten promise |
//!
//! - *Suspension* of the leader, a follower or all machines is safe. After resuming, a follower
//!   keeps its promise up to `election_max` longer than necessary.
//! - *Clock drift* is safe up to the ratio of `lease_margin` to `election_max`, 15 % by default. A
//!   quartz oscillator drifts by less than 0.01 %.
//! - *Wall clock jumps* have no effect, because leases do not use the wall clock.
//! - *A hypervisor pausing a virtual machine together with its clocks* is **not safe** until the
//!   next leader's first message arrives, and cannot be detected inside the machine. The same
//!   applies to suspension on systems other than Linux, which have no clock that includes it. Reads
//!   that wait for [`Group::followed_since`] remain safe, because they only compare the order of
//!   two readings of one clock.
//!
//! # Failure detection
//!
//! CPU overload must not cause a shard to lose its leader.
//!
//! - A member whose timers fire late neither stands for election nor votes until it has had time to
//!   read its pending messages.
//! - A leader grants no votes while a quorum has acknowledged it recently, even if its lease has
//!   just expired.
//! - Heartbeat responses count however late they arrive. A leader that has had no quorum for
//!   several election timeouts pauses its heartbeats, so that others can stand.
//!
//! Slow disks must not leave a shard without a leader. A voter persists its vote before granting
//! it, and a candidate persists its own vote before requesting others. A competing election during
//! that time would waste those votes.
//!
//! - A candidate waits for a vote as long as the connection stays open, up to 10 s.
//! - A member stands for election only after winning a pre-vote. A member that is persisting a
//!   vote, or has just done so, rejects pre-votes and starts none.
//! - A pre-vote needs no disk write, so a member whose vote was lost or that has restarted is soon
//!   asked again. An unresponsive member delays nothing.
//! - A new leader sends heartbeats immediately. The election result does not need to be persisted
//!   first, by the leader or by its voters.
//!
//! # The witness
//!
//! A [`Role::Witness`] stores the log but no application state, and normally does not stand for
//! election. If it has to reject a candidate that lacks entries the witness has, it stands for
//! election repeatedly while such a peer is seen. It then leads until a data node has the entire
//! log, and transfers leadership to that node. A witness accepts no proposals. It compacts its log
//! only up to the entries that every data voter has, which the leader reports with each append, or
//! up to a snapshot that the leader sent it to store because a data node is absent.

pub mod batch_sizes;
pub mod disk;
pub mod injected_bugs;

mod acks;
mod app;
mod app_calls;
mod attachments;
mod background;
#[cfg(not(madsim))]
mod channel;
pub mod checksummed;
pub mod clock;
#[cfg(madsim)]
pub mod connection_faults;
#[cfg(not(madsim))]
mod connector;
mod drive;
mod error;
mod failover;
mod fetch;
mod frames;
#[cfg(fuzzing)]
pub mod fuzz;
mod greet;
mod group;
#[cfg(not(madsim))]
mod handshake;
mod health;
mod heartbeats;
mod incarnations;
mod lease;
mod links;
mod log;
mod members;
#[cfg(test)]
mod models;
mod net;
pub mod node_channel;
mod promises;
mod propose;
mod raft;
mod rebuild;
mod repair;
mod retention;
mod rope;
mod rt;
mod scrub;
mod secret;
mod server;
mod shard_time;
mod skipped;
mod slowness;
mod sm;
mod snapshots;
pub mod ticks;
mod types;
pub mod watch;

pub use app::{App, NoApp, SnapshotTask, SnapshotWriter, Written};
pub use app_calls::{CallHandler, Caller};
pub use attachments::{
    Attachment, AttachmentMeta, AttachmentReader, AttachmentWriter, Attachments,
};
pub use background::on_thread;
pub use clock::{Clock, Moment};
pub use error::{ChangeError, ProposeError, ReadError, StartError};
pub use fetch::{Fetched, KeyRequest, KeySource};
pub use group::Group;
#[cfg(not(madsim))]
pub use handshake::MAGIC;
pub use health::Condition;
pub use incarnations::has_met_others;
pub use links::{
    Admission, Credentials, Dialing, Duplex, Links, PasswordHash, Place, Transport, password_hash,
};
pub use log::{identity_of, remove_log, role_of};
pub use members::JoinsSuspended;
pub use rebuild::{Amendments, Survivor, inspect, rebuild, unconfirmed};
pub use repair::{find_damage, salvage};
pub use retention::{Retention, RetentionSource};
pub use rt::spawn;
pub use scrub::ScrubStats;
pub use secret::{SECRET_FILE, hash_secret};
pub use server::RaftServer;
pub use shard_time::{ShardTime, WallClock};
pub use skipped::{Skipped, read_entry};
pub use slowness::SlowLeader;
pub use types::{
    Committed, EntryId, Greeting, GroupConfig, GroupStatus, Leadership, LeadershipId, Member,
    MemberStatus, Role, SnapshotInfo,
};
