//! Makes a detached server reject writes, which would never reach the server that replaced it.
//!
//! Redis and Valkey have no read-only mode for a primary, so it is set to require more replicas
//! than it can have. Unlike a pause, this gives clients an error, and can be saved in its file.

use crate::common::peer::{Peer, PeerError};

const REPLICAS: &str = "min-replicas-to-write";
const LAG: &str = "min-replicas-max-lag";
/// Also distinguishes the fence from an operator's setting.
const UNATTAINABLE: &str = "1000000";

pub const REMEDY: &str = "CONFIG SET min-replicas-to-write 0";

pub fn raise(server: &mut Peer) -> Result<(), PeerError> {
    // A lag of 0 disables the check.
    if server.directive(LAG)?.as_deref() == Some("0") {
        server.set(LAG, "10")?;
    }
    server.set(REPLICAS, UNATTAINABLE)
}

/// Checks that an earlier migration has not fenced the server to which clients are to move.
pub fn check_absent(server: &mut Peer) -> Result<(), String> {
    match server.directive(REPLICAS) {
        Ok(Some(value)) if value == UNATTAINABLE => Err(format!(
            "{} rejects writes since an earlier --finish. Run {REMEDY} there, and remove that \
             directive from its configuration file",
            server.place
        )),
        _ => Ok(()),
    }
}
