//! The command path, and the turn around it: the only code that sees the whole executor.

pub(crate) mod checks;
mod commits;
mod cron;
pub(crate) mod defrag;
pub(crate) mod derived;
pub(crate) mod dispatch;
pub(crate) mod gathering;
mod huge_values;
pub(crate) mod input;
pub(crate) mod large_write;
pub(crate) mod leadership;
pub(crate) mod memory;
mod observe;
mod pause;
mod route;
mod script;
pub(crate) mod shutdown;
mod transactions;
mod turn;
pub(crate) mod upkeep;
