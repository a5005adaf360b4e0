//! Detects outdated addresses: this node's stored IP address, and names that do not resolve.

use holdfast_cluster_bus::NodesConf;
use holdfast_cluster_bus::wire::flags;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};
use tracing::info;

/// Minimum interval between log messages about the same name.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of names that are logged per interval.
const NAMES_MAX: usize = 64;

/// Clears this node's stored address if the node cannot listen on it, as after its container was
/// replaced. The bus then adopts the address at which the first peer connects, instead of waiting a
/// node timeout for connections to the old one.
pub(super) fn forget_lost_address(conf: &mut NodesConf, bind: &[String]) {
    // Simulated addresses must not be checked against the real machine.
    if cfg!(madsim) {
        return;
    }
    let me = conf
        .nodes
        .iter_mut()
        .find(|it| it.flags & flags::MYSELF != 0);
    if let Some(me) = me
        && let Ok(ip) = me.ip.parse()
        && (!may_be_bound(ip, bind) || is_foreign(ip))
    {
        me.ip.clear();
        info!("This node no longer has the IP address {ip}");
    }
}

/// Returns `false` if `bind` consists of specific IP addresses other than `ip`.
fn may_be_bound(ip: IpAddr, bind: &[String]) -> bool {
    bind.iter().any(|word| {
        let bound = word.trim_start_matches('-').parse::<IpAddr>().ok();
        bound.is_none_or(|bound| bound.is_unspecified() || bound == ip)
    })
}

fn is_foreign(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// The host names that were recently logged as unresolvable.
#[derive(Debug, Default)]
pub(super) struct UnresolvedNames(BTreeMap<String, Instant>);

impl UnresolvedNames {
    pub fn log(&mut self, host: String, now: Instant) {
        self.0.retain(|_, logged| now - *logged < LOG_INTERVAL);
        if self.0.len() < NAMES_MAX && !self.0.contains_key(&host) {
            info!("Cannot reach the node {host}: its name does not resolve");
            self.0.insert(host, now);
        }
    }
}
