//! Resolves host names without blocking the control loop.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Half of the process's limit, so that the names of peers can still be resolved.
const LOOKUPS_MAX: usize = 8;
/// Allows for one retry by the system's resolver, whose default timeout is five seconds.
const TIMEOUT: Duration = Duration::from_secs(7);

/// Returns no addresses if the name does not resolve.
#[cfg(not(madsim))]
pub(crate) async fn addresses_of(host: &str) -> Vec<IpAddr> {
    let found = holdfast_net::names::lookup_host((host, 0)).await;
    found.map_or_else(|_| Vec::new(), |all| all.map(|it| it.ip()).collect())
}

/// The simulator has no DNS, so hosts must be IP addresses.
#[cfg(madsim)]
pub(crate) async fn addresses_of(host: &str) -> Vec<IpAddr> {
    host.parse().into_iter().collect()
}

/// Resolves names that clients supply, a limited number at a time.
#[derive(Clone, Debug)]
pub(crate) struct Resolver(Arc<Semaphore>);

impl Resolver {
    pub fn new() -> Resolver {
        Resolver(Arc::new(Semaphore::new(LOOKUPS_MAX)))
    }

    /// Returns one address, of the preferred family if possible, or `None` if none is found in time.
    pub async fn resolve(self, host: String, prefers_ipv6: bool) -> Option<IpAddr> {
        let lookup = async {
            let permit = self.0.acquire_owned().await.ok()?;
            // A lookup cannot be cancelled, so it keeps its permit beyond the timeout.
            let task = tokio::spawn(async move {
                let _permit = permit;
                addresses_of(&host).await
            });
            task.await.ok()
        };
        let addresses = tokio::time::timeout(TIMEOUT, lookup).await.ok()??;
        addresses
            .into_iter()
            .min_by_key(|ip| ip.is_ipv6() != prefers_ipv6)
    }
}
