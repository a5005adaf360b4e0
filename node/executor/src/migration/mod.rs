//! The executor's part in slot migrations.
//!
//! - [`exec`]: the state, and the events for the control thread.
//! - [`exports`] and [`imports`]: the two ends of a job, whose data has the format in [`stream`].
//! - [`decoding`]: decodes large keys on another thread.
//! - [`plain`]: imports on a node without a replicated log.
//! - [`throttle`]: slows writers that outpace an export.
//! - [`pauses`]: delays commands while slots change hands.
//! - [`slots`]: the log records that change a shard's slots.
//! - [`paired`]: the changes that a standby rules out.
//! - [`held`]: hidden keys of slots that were given away or are in doubt.
//! - [`keys`]: deletes the keys of whole slots.
//! - [`migrate_keys`]: `MIGRATE`, whose table entry is in [`commands`].

pub(crate) mod commands;
pub(crate) mod decoding;
pub mod exec;
mod exports;
pub mod held;
mod imports;
pub(crate) mod keys;
pub mod migrate_keys;
mod paired;
mod pauses;
pub mod plain;
pub(crate) mod requests;
mod rests;
pub mod slots;
pub mod stream;
mod throttle;

pub(crate) use crate::migration::migrate_keys::{collect_keys, finish_migrate};
pub(crate) use exec::migrate_on_leadership;
pub(crate) use exports::{begin_export, end_export, export_step};
pub(crate) use imports::{
    awaits_decoding, begin_import, close_import, import_command, is_logged_first, migrate_on_closed,
};
pub(crate) use keys::{delete_slot, drop_foreign, flush_slot_like_primary, lose_slots};
pub(crate) use pauses::{pause_slots, release_handed_off, resume_slots};
pub(crate) use plain::{
    adopt_plain_import, begin_plain_import, drop_plain_import, leave_plain_jobs,
};
#[cfg(test)]
pub(crate) use slots::slot_change_refusal;
pub(crate) use slots::{
    end_shard, migrate_on_records, propose_by_command, propose_hand_off_if_empty, propose_record,
    propose_slots, propose_stage, rerun_blocked_elsewhere, settle_slots,
};
pub(crate) use throttle::{throttle_exports, waits_for_target};
