//! Starting a planned node, connecting to it, and reading its log.

use super::plan::{NodePlan, Shape};
use crate::common::process::{Process, spawn, tail};
use holdfast_client::{Address, ClientError, Connection, Target};
use std::net::Ipv4Addr;
use std::time::Duration;
use std::{fs, io};

/// Bounds each single wait for a node's answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// What [`start`] could not do.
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
pub fn start(shape: &Shape, node: &NodePlan) -> Result<Process, StartError> {
    let begin = || {
        fs::create_dir_all(&node.dir)?;
        if !node.config_file().exists() {
            // A disk that is full leaves no half of it, which would be taken for the whole next time.
            let new = node.config_file().with_extension("new");
            fs::write(&new, shape.config(node))?;
            fs::rename(&new, node.config_file())?;
        }
        spawn([node.config_file()], &node.dir, &node.log_file())
    };
    begin().map_err(|reason| StartError {
        port: node.port,
        reason,
    })
}

/// The last lines that a node wrote, for a message about its failure.
pub fn last_words(node: &NodePlan) -> String {
    tail(&node.log_file())
}

/// The node's address, with the password from its configuration file.
pub fn target(node: &NodePlan) -> Target {
    Target {
        password: Some(node.password()).filter(|password| !password.is_empty()),
        ..Target::plain(Address::Tcp(Ipv4Addr::LOCALHOST.to_string(), node.port))
    }
}

/// Connects to a node, and logs in if it has a password.
pub fn connect(node: &NodePlan) -> Result<Connection, ClientError> {
    target(node).connect_within(PATIENCE)
}
