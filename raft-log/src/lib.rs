//! A shard's replicated log: segments on disk, openraft around them, and the witness.
//!
//! Owns the group's files, the Raft RPC with its server, and one thread a group (under the simulator: a
//! task) that writes and syncs the log. Never knows what an entry means; that is the [`App`]'s.
//!
//! # How to drive it
//!
//! 1. [`RaftServer::new`] once in the process; [`Group::start`] once for each shard. `start` returns after
//!    [`App::install_snapshot`] was called with this node's newest snapshot, if it has one, and
//!    [`App::apply`] with every entry known to be committed.
//! 2. A fresh shard: [`Group::initialize`] on its first data node, once. Everybody else, witnesses
//!    too: [`Group::join`] with the name of any member's node; it returns when the node votes.
//! 3. Watch [`Group::leadership`]. **Leader**: from now on this node may serve, and [`Group::propose`] under
//!    that [`LeadershipId`]. Everything committed before was applied before. **Follower**: stop serving at
//!    once; nothing proposed from now on enters the log.
//! 4. Execute first, propose behind. Proposals of one leadership enter the log in the order of the calls,
//!    without gaps: when one cannot be taken in, none after it is, and the leadership ends. It may be
//!    followed by another leadership of this very node in the very same term; its [`LeadershipId`] differs.
//! 5. A proposal is durable on a quorum when it comes to [`App::apply`]. Whether an entry is a proposal
//!    of the present leadership, [`LeadershipId::proposed`] tells; the leader has executed those already, and
//!    only notes how far they are committed. Every other entry is to be executed, on
//!    leader and follower alike.
//! 6. A read is answered only if [`Group::lease_valid`] says so after it was executed. Without a valid lease answer
//!    nothing yet: it may be renewed in a moment. Or it is answered once [`Group::followed_since`] is later than its
//!    execution, for which [`Group::confirm`] need not wait for the next heartbeat: then no clock matters.
//!
//! ## After losing leadership
//!
//! What was executed but not committed must not be served from, ever. The order is: the lease ends,
//! then the leadership is [`Leadership::Follower`]. The proposals still on their way either come to
//! [`App::apply`] (they were committed, perhaps by the next leader) or never do. If all of them did,
//! the state is good. If an entry arrives that is not the next one of this node's own proposals,
//! while some of these are outstanding, the state has diverged: throw it away and build it again,
//! within `apply` if you like (the log goes on meanwhile):
//!
//! - begin empty, or from [`Group::latest_snapshot`] (the value keeps the file from removal);
//! - then [`Group::read_committed`] from the entry behind it, in pieces, up to the entry that showed it, also where
//!   these are entries of the call at hand; [`ReadError::Purged`] says to begin again with the newest snapshot;
//! - then the rest of the call at hand.
//!
//! A new leadership of this node opens only after an entry of its own was applied, so by then it is known
//! which of the earlier proposals were committed: all those that were have come.
//!
//! ## Snapshots
//!
//! Taken when the log has more than `log_bytes_max` bytes, on every data node by itself, or after
//! [`Group::request_snapshot`]. See [`App::begin_snapshot`].
//!
//! # What is inside
//!
//! - `log`: the log on disk; its module docs have the layout and the crash arguments.
//! - `raft`: openraft's types; the [fence](LeadershipId) that keeps proposals without gaps. `rt`: its runtime.
//! - `sm`, `snapshots`: the state machine towards openraft, snapshot files.
//! - `group`: the handle of a group, what its tasks share, and whether this node votes.
//! - `net`, `server`: both sides of the RPC. Entries go over one stream a member, pipelined;
//!   heartbeats and snapshots have connections of their own. So has what clients say
//!   ([`Group::connect`]), which the log knows nothing of.
//! - `handshake`, `connector`, `secret`: how members find each other and prove that they are members.
//!   `channel`: nobody else takes part in what they say then.
//! - `promises`: for how long a member that starts may be bound by what it promised before.
//! - `incarnations`, `greet`: how a member is told from a copy of it, and learns that it was removed.
//! - `scrub`, `repair`: how damaged files are found, and restored from the other members.
//! - `rebuild`: what is done to a stopped node's files when a majority is gone for good.
//! - `drive`: leaderships, leases, snapshots, the witness. `members`: joining, leaving, handing over.
//!   `succeed`: elections after a leader whose process has died.
//! - [`ticks`]: when all is done that is done again and again.
//!
//! # Why a lease is safe
//!
//! A follower that has heard the leader at time *t* grants nobody its vote, and does not stand for election,
//! before *t* + `election_max`. The leader counts from when it *sent* what a quorum acknowledged, which
//! was earlier, and stops `lease_margin` before. Three holes that this would leave are closed here:
//! a restarted node has forgotten what it promised, so it neither votes nor stands for `election_max`
//! after its start; a leader that hands over, which lets the others off their promise, ends its
//! lease before it tells them, and lets nobody off a promise to a later leader; and members may
//! have different settings, so each says with its answers how long its promise is, and remembers
//! on its disk how long those of its last incarnation were (`promises`).
//!
//! Clocks can go wrong. What is dangerous is a leader's clock that counts too little, or a follower's that counts too
//! much. So the two sides use different clocks of their machines:
//!
//! | what | clock | why |
//! |---|---|---|
//! | the leader's lease | [`Clock`]: counts suspension | a leader that wakes up must know that its lease is over |
//! | a follower's promise, in openraft | the runtime's: does not | it may last longer than promised, never shorter |
//! | no vote after a start | the runtime's | it stands for a promise |
//!
//! - *A machine is suspended* (leader or follower, or all together): safe. A follower's promise then lasts up to
//!   `election_max` longer than it need, after it wakes up.
//! - *Clocks drift apart*: safe up to the ratio of `lease_margin` to `election_max`, 15 % by default. A quartz is off
//!   by less than 0.01 %.
//! - *The wall clock jumps*: nothing here looks at it.
//! - *A hypervisor stops a virtual machine and its clocks with it*, or the system has no clock that counts suspension
//!   (outside of Linux): **not safe** until the first message of the next leader comes in. Nothing inside
//!   the machine can tell. Reads that wait for [`Group::followed_since`] are safe even then, since they only compare
//!   the order of two moments of one clock.
//!
//! # Who suspects whom
//!
//! A busy machine must not cost a shard its leader.
//! - A member whose own timers fire late does not stand for election and grants no vote until it has had time to read
//!   what came in meanwhile.
//! - A leader votes for nobody while a quorum has followed it lately, also if its lease has just run out.
//! - Answers to heartbeats count whenever they come. A leader that has heard no quorum for several election time-outs
//!   falls silent for a while, so that others can stand.
//!
//! Slow disks must not keep a shard without a leader. A vote is on the voter's disk before it is
//! given, and a candidate's own vote before it asks for others. Another election meanwhile would
//! make these votes worthless.
//! - A candidate waits for a vote as long as the connection lasts, for 10 s at most.
//! - Nobody stands for election before a majority has said that it would vote for him. A member
//!   that is writing a vote, or has just done so, says no, and does not ask the others.
//! - That answer needs no disk. So a member whose vote was lost, or that has started again, is soon
//!   asked once more. One that is silent holds nobody up.
//! - A new leader speaks at once. That it was elected need not be on its disk, nor on its voters'.
//!
//! # The witness
//!
//! [`Role::Witness`] keeps the log and no state. It never stands for election by itself. When it has to
//! refuse a vote because the asker lacks entries that it has, it stands, again and again while such a
//! peer is seen; it leads until a data node has the whole log, and hands over. Nobody can propose
//! to it. It cuts its log only up to what every data voter has (the leader tells with each append), or up
//! to a snapshot that a leader gave it to keep because a data node stays away.

pub mod disk;
pub mod planted;

mod acks;
mod app;
mod beats;
#[cfg(madsim)]
pub mod breaks;
#[cfg(not(madsim))]
mod channel;
pub mod clock;
#[cfg(not(madsim))]
mod connector;
mod drive;
mod error;
mod frames;
mod greet;
mod group;
#[cfg(not(madsim))]
mod handshake;
mod health;
mod incarnations;
mod lease;
mod links;
mod log;
mod members;
mod net;
mod promises;
mod propose;
mod raft;
mod rebuild;
mod repair;
mod rt;
mod scrub;
mod sealed;
mod secret;
mod server;
mod skipped;
mod sm;
mod snapshots;
mod succeed;
pub mod ticks;
mod types;
pub mod watch;

pub use app::{App, NoApp, SnapshotTask, SnapshotWriter, Written};
pub use clock::{Clock, Moment};
pub use error::{ChangeError, ProposeError, ReadError, StartError};
pub use group::Group;
#[cfg(not(madsim))]
pub use handshake::MAGIC;
pub use health::Condition;
pub use links::{
    Admission, Carried, Credentials, Dialing, Duplex, Links, PasswordHash, Place, password_hash,
};
pub use log::{identity_of, remove_log, role_of};
pub use rebuild::{Amends, Survivor, inspect, rebuild, unconfirmed};
pub use repair::{find_damage, salvage};
pub use rt::spawn;
pub use scrub::ScrubStats;
pub use secret::{SECRET_FILE, hash_secret};
pub use server::RaftServer;
pub use skipped::{Skipped, read_entry};
pub use types::{
    Committed, EntryId, Greeting, GroupConfig, GroupStatus, Leadership, LeadershipId, Member,
    MemberStatus, Role, SnapshotInfo,
};
