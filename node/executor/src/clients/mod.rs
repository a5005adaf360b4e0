//! Client connections as users see them: the `CLIENT` and connection commands, limits on clients,
//! and maintenance notifications. [`crate::connection`] has the state of one client.

pub(crate) mod commands;
pub(crate) mod connection_commands;
mod filter;
pub(crate) mod limits;
pub(crate) mod maintenance;
pub(crate) mod memory;
pub(crate) mod overload;

pub(crate) use limits::{check_clients, evict_clients};
pub(crate) use overload::{is_at_maxclients, relieve_overload, serve_detached};
