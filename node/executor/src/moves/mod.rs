//! Slots and keys that move between shards: exports, `MIGRATE`, slot records and write pauses.
//!
//! The state and the rules are in [`crate::migrate`]. The operations here also resume or redirect
//! the clients that wait for the affected slots.

pub(crate) mod keys;
mod slots;
