//! The `MIGRATE` connection cache, which reuses connections for further keys to the same server.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_net::tls::Tls;
use holdfast_net::tls::peer::PeerStream;

/// Maximum number of cached connections.
const KEPT_MAX: usize = 64;
/// Idle timeout of a cached connection.
pub const KEPT_FOR: Duration = Duration::from_secs(10);

/// The cache key: host and port.
type Place = (String, u16);

/// A cache of idle connections, at most one per server.
#[derive(Debug, Default)]
pub struct Sockets {
    /// The TLS configuration for new connections.
    pub tls: Tls,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    /// Each connection has a sequence number that orders it by age.
    streams: BTreeMap<Place, (u64, PeerStream)>,
    next: u64,
}

impl Sockets {
    pub fn new(tls: Tls) -> Sockets {
        Sockets {
            tls,
            kept: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of cached connections.
    pub fn count(&self) -> usize {
        self.lock().streams.len()
    }

    /// Removes and returns the cached connection to a server, if there is one.
    pub fn take(&self, host: &str, port: u16) -> Option<PeerStream> {
        let found = self.lock().streams.remove(&(host.to_string(), port));
        found.map(|(_, stream)| stream)
    }

    /// Caches a connection that has no outstanding replies. Returns the number to pass to
    /// [`expire`](Self::expire) after the idle timeout.
    pub fn keep(&self, host: &str, port: u16, stream: PeerStream) -> u64 {
        let mut kept = self.lock();
        let number = kept.next;
        kept.next += 1;
        if kept.streams.len() >= KEPT_MAX {
            let oldest = kept.streams.iter().min_by_key(|(_, (n, _))| *n);
            if let Some(place) = oldest.map(|(place, _)| place.clone()) {
                kept.streams.remove(&place);
            }
        }
        kept.streams
            .insert((host.to_string(), port), (number, stream));
        number
    }

    /// Closes the connection cached as `number`, unless it has been reused since.
    pub fn expire(&self, number: u64) {
        self.lock().streams.retain(|_, (n, _)| *n != number);
    }
}
