//! Types shared by all crates: ids of nodes, members, shards and jobs, shard roles, and sets of
//! hash slots.
//!
//! A slot is a number below [`SLOTS`].

mod epoch;
mod names;
mod ranges;
mod role;
mod slots;
mod spellings;

pub use epoch::{ALONE, SETTLED, SlotEpoch};
pub use names::{BadId, ID_TEXT_LEN, JobId, MemberId, NodeId, ShardId};
pub use ranges::{RangeError, SlotRanges};
pub use role::ShardRole;
pub use slots::{BITMAP_LEN, SLOTS, SlotSet};
