//! Starting a planned node, and connecting to it.

use super::plan::{NodePlan, Shape};
use crate::common::process::{Process, spawn};
use holdfast_client::login::{environment, inherited_password};
use holdfast_client::{Address, ClientError, Target};
use std::net::Ipv4Addr;
use std::time::Duration;
use std::{fs, io};

/// Timeout for each reply from a node.
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// Writes the node's configuration file if there is none, and starts the node.
pub fn start(shape: &Shape, node: &NodePlan, metrics_port: u16) -> Result<Process, String> {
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
    let port = node.port;
    begin().map_err(|error: io::Error| format!("cannot start the node on port {port}: {error}"))
}

/// The node's address, with the password from its configuration file, or else the environment's
/// login.
pub fn target(node: &NodePlan) -> Target {
    let mut target = Target::plain(Address::Tcp(Ipv4Addr::LOCALHOST.to_string(), node.port));
    target.password = Some(node.password()).filter(|it| !it.is_empty());
    if target.password.is_none()
        && let Some(password) = inherited_password(environment)
    {
        target.user = environment("HOLDFAST_USER").filter(|it| !it.is_empty());
        (target.password, target.is_login_optional) = (Some(password), true);
    }
    target
}

/// Reads a key. A primary serves keys only once it is the Raft leader and holds a lease.
pub fn read(node: &NodePlan, key: &str) -> Result<(), ClientError> {
    let mut connection = target(node).connect_within(TIME_LIMIT)?;
    connection.query(&["EXISTS", key]).map(drop)
}
