//! State machines for both sides of migrating hash slots between shards.
//!
//! # Overview
//!
//! The crate is sans-I/O: it has no sockets, keys, clocks, threads or entropy sources. Events and
//! the current time are passed to the `on_…` methods, `poll_action` returns the work to do, and
//! `poll_timeout` returns the next deadline. After every event, poll actions until there are none.
//!
//! - [`ShardSlots`] is the slot state decided by a shard's log, and [`SlotRecord`] is one log
//!   entry. The state is replicated: every member applies every committed record in log order.
//! - [`SourceJob`] and [`TargetJob`] drive one migration on the primaries of the two shards. They
//!   are not replicated. They are discarded when the primary changes, and the new primary completes
//!   the work listed by [`ShardSlots::unfinished`] (`SourceJob::recover_export`,
//!   `SourceJob::recover_handed_off`, `TargetJob::recover`).
//! - [`ClaimJob`] and [`GrantJob`] are the target and source of a legacy, key-by-key migration
//!   (`SETSLOT … NODE`).
//! - [`Migrations`] holds all of a node's jobs, handles leadership changes and answers requests
//!   from other shards. It is the driver's entry point.
//! - [`PlainMigrations`] is the equivalent for a node without a log (`durability async`). It
//!   follows Valkey's rules.
//!
//! # The commit point
//!
//! ```text
//! source's log                               target's log
//!   Export(job, slots → target)
//!             ── ESTABLISH ───────────────►    Stage(job, slots)        keys hidden
//!             ── snapshot, then effects ──►    … the data …
//!             ── PAUSED position ─────────►    Staged(job, position)
//!             ◄───────── REQUEST-FAILOVER ──
//!   HandOff(job)   committed: THE DECISION
//!             ── FAILOVER-GRANTED ────────►    Adopt(job)               owner; keys visible
//!             ◄──────────────── ADOPTED ────
//!   Forget(job)
//! ```
//!
//! *Effects* are the replicated commands that writes produce. Until `HandOff` is committed, any
//! failure on either side ends in `Abort` at the source. After that the job cannot be stopped: the
//! source keeps notifying and the target keeps querying until `Adopt` is committed.
//!
//! # Slots taken from an unreachable shard
//!
//! An operator may reassign a shard's slots while its log still owns them. Each ownership has a
//! [`SlotEpoch`](holdfast_ids::SlotEpoch), and the greater one wins. A shard that learns of a
//! greater epoch stops serving the slot and commits a `PutAside`. This quarantines the keys: they
//! stay hidden until an operator takes them (`Take`) or drops them (`Abort`). The same two records
//! resolve a staging or claim whose source is permanently lost.
//!
//! # Rebuilt shards
//!
//! A shard that has lost most of its members is rebuilt from one member, whose log may be missing
//! its tail. Three rules prevent it from deleting keys that exist nowhere else.
//!
//! - As a target, it may have lost the record that it received all data or adopted the slots. A
//!   `Rebuilt` record appended to its log marks this, and its stagings are kept until another shard
//!   is known to have their keys.
//! - As a source, it may be missing a `HandOff`, so it never reports earlier jobs as aborted. If
//!   other shards own the slots, the target quarantines the staged keys.
//! - It may also contain a `HandOff` that was never committed, while another primary kept serving
//!   the slots. The rebuild removes such a record from the log. If the target adopted the slots
//!   after all, it has the greater epoch, and the keys here are quarantined.
//!
//! # Requirements on the driver
//!
//! 1. *Records take effect when applied from the committed log*, also on the primary. No slot
//!    change is executed before its commit. After applying a record, pass it and the result of
//!    [`ShardSlots::apply`] to the job that it names.
//! 2. *Proposals follow execution order.* The executor is the only proposer, and `Pause` takes
//!    effect there immediately: no later log entry contains an effect on the paused slots until
//!    `Resume` or the handoff. Neither clients nor expiry write to them.
//! 3. *The snapshot and the capture of effects start at the same instant*, and both feed one
//!    ordered stream: first a key's pre-image, if it has not been sent yet, then the effect that
//!    changes it.
//! 4. *Aborting a staging ends its data.* The target's executor stops executing the link's data in
//!    the event loop turn in which the `Abort` is proposed, and likewise after `PAUSED`. A job's
//!    data therefore lies between `Stage` and `Staged` or `Abort` in the log, and dropping the
//!    slots when `Abort` is applied leaves them empty on every member.
//! 5. *One job, one link.* The link is an ordered stream without gaps, which at worst is truncated.
//!    A lost link is never reopened for the same job.
//! 6. *Answers are committed first.* The primary answers a query about a job
//!    ([`ShardSlots::outcome`]) only from applied state, while it holds a valid lease, and after it
//!    has applied all entries from earlier terms. If the job is undecided, it proposes `Abort`,
//!    waits until that is applied, and checks again.
//! 7. *After applying a handoff, the source replies `-MOVED` before the target is notified*,
//!    because the `FAILOVER-GRANTED` action is emitted after the record is applied.

mod claim;
mod codec;
mod dispute;
mod epoch;
mod grant;
mod limits;
mod manager;
mod message;
mod mirror;
mod notice;
mod plain;
mod rebuilt;
mod record;
mod source;
mod state;
mod target;
mod view;

pub use claim::{ClaimAction, ClaimJob};
pub use codec::DecodeError;
pub use dispute::Claimed;
pub use epoch::SlotEpochs;
pub use grant::{GrantAction, GrantJob};
pub use limits::{Limits, Now};
pub use manager::{
    Action, Answer, ClaimId, Migrations, Request, RequestId, StartError, followed_views,
};
pub use message::{LinkMessage, encode_command, encode_failure, parse_failure};
pub use mirror::{Gate, MirrorStep, Unmirrorable};
pub use notice::ImportNotice;
pub use plain::{PlainAction, PlainMigrations};
pub use record::SlotRecord;
pub use source::{SourceAction, SourceJob, SourceState};
pub use state::{
    Applied, Aside, Claim, Export, HandedOff, JobOutcome, ShardSlots, SlotError, Staging,
    Unfinished,
};
pub use target::{TargetAction, TargetJob, TargetState};
pub use view::{Ending, JobView, Operation, Progress};
