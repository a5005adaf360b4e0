//! The work of a turn (one event loop iteration) other than client commands: messages from the
//! control thread, links to other nodes, timers, and the time slices of a suspended script. Only
//! the driver calls this layer.

mod cron;
mod links;
mod messages;
mod proxy;
mod script;
