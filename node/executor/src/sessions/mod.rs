//! Clients' sessions: their users, their input, their memory, and writes that are logged first.

pub(crate) mod access;
pub(crate) mod ahead;
pub(crate) mod client_memory;
pub(crate) mod describe;
pub(crate) mod invalidation;
pub(crate) mod large_writes;
