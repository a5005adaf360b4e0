//! Client sessions: access control, input parsing, memory limits, invalidation messages and large
//! writes.

pub(crate) mod access;
pub(crate) mod client_memory;
pub(crate) mod describe;
pub(crate) mod invalidation;
pub(crate) mod large_writes;
pub(crate) mod parse_ahead;
