//! The simulation runs, which are only built with `--cfg madsim`.

mod afterwards;
mod boot;
mod by_hand;
pub mod cluster_client;
mod copies;
mod divergence;
mod driver;
mod expiries;
pub mod files;
pub mod formation;
mod forwarding;
pub mod log_app;
pub mod log_subject;
mod logins;
mod looks;
mod members;
mod memory;
mod moves;
pub mod node_subject;
mod operator;
pub mod plain_subject;
mod readers;
pub mod resp;
mod rot;
pub mod run;
mod search;
mod server_subject;
mod shapes;
mod unchecked;
mod upgrades;
mod watch;
pub mod workload;
pub mod world;

pub use boot::standalone;
