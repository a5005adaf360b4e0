//! The command path, and the turn around it. It calls the parts in order, and acts on their outcomes.

mod blocking;
pub(crate) mod checks;
mod clients;
mod cron;
mod derived;
pub(crate) mod dispatch;
mod effects;
mod ending;
pub(crate) mod eviction;
mod fanout;
mod huge_values;
pub(crate) mod input;
mod large_writes;
pub(crate) mod leadership;
mod links;
mod observe;
mod passing;
mod pause;
mod replace;
mod route;
mod script;
mod script_calls;
mod split;
mod stages;
mod transactions;
mod turn;
