//! Starting a planned node, connecting to it, and reading its log.

use super::plan::{NodePlan, Shape};
use crate::common::process::{Process, spawn, tail};
use holdfast_client::{Address, ClientError, Connection, Target};
use std::net::Ipv4Addr;
use std::time::Duration;
use std::{fs, io};

/// Timeout for each reply from a node.
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// The error returned by [`start`].
#[derive(Debug, thiserror::Error)]
#[error("cannot start the node on port {port}: {reason}")]
pub struct StartError {
    port: u16,
    reason: io::Error,
}

/// Writes the node's configuration file if there is none, and starts the node.
///
/// # Errors
/// [`StartError`]
pub fn start(shape: &Shape, node: &NodePlan, metrics_port: u16) -> Result<Process, StartError> {
    let begin = || {
        fs::create_dir_all(&node.dir)?;
        if !node.config_file().exists() {
            // Write and rename, so that a full disk cannot leave a partial file for the next start
            // to use.
            let new = node.config_file().with_extension("new");
            fs::write(&new, shape.config(node))?;
            fs::rename(&new, node.config_file())?;
        }
        let args = [
            node.config_file().into_os_string(),
            "--metrics-port".into(),
            metrics_port.to_string().into(),
        ];
        spawn(args, &node.dir, &node.log_file())
    };
    begin().map_err(|reason| StartError {
        port: node.port,
        reason,
    })
}

/// Returns the last lines of a node's log, for use in a failure message.
pub fn log_tail(node: &NodePlan) -> String {
    tail(&node.log_file())
}

/// The node's address, with the password from its configuration file.
pub fn target(node: &NodePlan) -> Target {
    Target {
        password: Some(node.password()).filter(|password| !password.is_empty()),
        ..Target::plain(Address::Tcp(Ipv4Addr::LOCALHOST.to_string(), node.port))
    }
}

/// Connects to a node and authenticates if it has a password.
pub fn connect(node: &NodePlan) -> Result<Connection, ClientError> {
    target(node).connect_within(TIME_LIMIT)
}
