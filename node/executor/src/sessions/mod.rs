//! Clients' sessions: their users, and the memory that they take.

pub(crate) mod access;
pub(crate) mod client_memory;
pub(crate) mod describe;
