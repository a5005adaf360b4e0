//! The turn around the command path: messages from the control thread, links to other nodes,
//! timers, and the slices of a suspended script. Only the driver calls this layer.

mod cron;
mod links;
mod messages;
mod script;
