//! Detects a server that still uses the directory, whose later writes the conversion would miss.
//!
//! Holdfast servers hold a shared lock on their directory, and the conversion an exclusive one.
//! Valkey, Redis and earlier releases take no lock, so their addresses are checked as well.

use holdfast_executor::config::Config;
use holdfast_net::listen::listen_tcp;
use std::fs::{File, TryLockError};
use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Takes an exclusive lock that keeps Holdfast servers out of the directory until the result is
/// dropped.
///
/// # Errors
/// Fails if the directory is in use or cannot be opened.
pub fn lock_out_servers(config: &Config) -> Result<File, String> {
    let path = config.dir();
    let dir = File::open(&path).map_err(|e| format!("{}: {e}", path.display()))?;
    match dir.try_lock() {
        Err(TryLockError::WouldBlock) => Err(format!(
            "a server or another make-durable uses {}. Stop the server first",
            path.display()
        )),
        // Some file systems do not support locks. The other checks still apply.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(dir),
    }
}

/// Checks that no server is listening on the configured ports or Unix socket.
///
/// # Errors
/// Fails if one of the addresses is in use.
pub fn check_addresses(config: &Config) -> Result<(), String> {
    let busy = |place: String| {
        Err(format!(
            "a process is listening at {place}. Stop the server first"
        ))
    };
    let ports = ["port", "tls-port"].map(|name| u16::try_from(config.int(name)).unwrap_or(0));
    for port in ports.into_iter().filter(|port| *port != 0) {
        for host in config.get("bind").split_whitespace() {
            let host = host.trim_start_matches('-');
            if is_taken(host, port) {
                return busy(format!("port {port} of {host}"));
            }
        }
    }
    match config.get("unixsocket") {
        path if !path.is_empty() && UnixStream::connect(config.path(path)).is_ok() => {
            busy(path.to_owned())
        }
        _ => Ok(()),
    }
}

/// Returns whether the address is in use. Probes by binding, which for a wildcard also detects a
/// listener on any specific address.
fn is_taken(host: &str, port: u16) -> bool {
    match listen_tcp(host, port, 1).map_err(|e| e.kind()) {
        Err(io::ErrorKind::AddrInUse) => true,
        // This user cannot bind a privileged port, so try connecting instead.
        Err(io::ErrorKind::PermissionDenied) => {
            let host = match host {
                "*" => "127.0.0.1",
                "::*" => "::1",
                host => host,
            };
            let mut addresses = (host, port).to_socket_addrs().into_iter().flatten();
            addresses.any(|it| TcpStream::connect_timeout(&it, CONNECT_TIMEOUT).is_ok())
        }
        _ => false,
    }
}
