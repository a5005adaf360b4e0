//! Resolves host names, and connects to the first address that answers.
//!
//! A lookup occupies a thread and cannot be cancelled. During a DNS outage, every redial would add
//! one. Callers therefore share the running lookup of a name, and the threads are limited and
//! separate from those for disk I/O.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;

const LOOKUPS_MAX: usize = 16;
const STACK_BYTES: usize = 512 << 10;
/// Retry interval while the maximum number of lookups is running.
const RETRY: Duration = Duration::from_millis(10);
/// How long an address may be silent before the next one is tried as well.
const STAGGER: Duration = Duration::from_millis(250);

type Found = Result<Vec<SocketAddr>, String>;
type Lookup = watch::Receiver<Option<Found>>;

/// The running lookups, by name.
struct Lookups(BTreeMap<String, Lookup>);

impl Lookups {
    /// Joins or starts the lookup of `host`. Returns `None` if too many others are running.
    fn join(&mut self, host: &str, resolve: fn(&str) -> Found) -> io::Result<Option<Lookup>> {
        self.0.retain(|_, it| it.borrow().is_none());
        if !self.0.contains_key(host) && self.0.len() < LOOKUPS_MAX {
            let ((sender, lookup), name) = (watch::channel(None), host.to_owned());
            let thread = std::thread::Builder::new()
                .name("dns".into())
                .stack_size(STACK_BYTES);
            thread.spawn(move || sender.send_replace(Some(resolve(&name))))?;
            self.0.insert(host.into(), lookup);
        }
        Ok(self.0.get(host).cloned())
    }
}

fn ask_system(host: &str) -> Found {
    (host, 0)
        .to_socket_addrs()
        .map(Vec::from_iter)
        .map_err(|error| error.to_string())
}

/// Returns the addresses of a host. Unlike tokio's function, it may be cancelled and called again
/// any number of times.
///
/// # Errors
/// Fails if the name does not resolve.
pub async fn lookup_host((host, port): (&str, u16)) -> io::Result<std::vec::IntoIter<SocketAddr>> {
    static RUNNING: Mutex<Lookups> = Mutex::new(Lookups(BTreeMap::new()));
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![(ip, port).into()].into_iter());
    }
    let join = || {
        RUNNING
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .join(host, ask_system)
    };
    let mut lookup = loop {
        match join()? {
            Some(lookup) => break lookup,
            None => tokio::time::sleep(RETRY).await,
        }
    };
    let found = lookup
        .wait_for(Option::is_some)
        .await
        .map_err(io::Error::other)?
        .clone();
    let mut found = found
        .expect("the lookup has ended")
        .map_err(io::Error::other)?;
    found.iter_mut().for_each(|it| it.set_port(port));
    Ok(found.into_iter())
}

/// Dials `places` concurrently, with a head start for the earlier ones.
///
/// # Errors
/// Fails if no address is reachable.
pub async fn connect_any<F>(
    places: &[SocketAddr],
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<TcpStream>
where
    F: Future<Output = io::Result<TcpStream>> + Send + 'static,
{
    if let [only] = places {
        return connect(*only).await;
    }
    let mut failed = io::Error::from(io::ErrorKind::AddrNotAvailable);
    let (mut untried, mut attempts) = (places.iter().copied(), tokio::task::JoinSet::new());
    loop {
        if let Some(to) = untried.next() {
            attempts.spawn(connect(to));
        }
        match tokio::time::timeout(STAGGER, attempts.join_next()).await {
            Ok(Some(ended)) => match ended? {
                Ok(stream) => return Ok(stream),
                Err(error) => failed = error,
            },
            Ok(None) => return Err(failed),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stalled_lookups_are_shared_and_limited() {
        static OUTAGE: Mutex<()> = Mutex::new(());
        fn resolve(_: &str) -> Found {
            OUTAGE
                .lock()
                .map(|_| Vec::new())
                .map_err(|it| it.to_string())
        }
        let mut lookups = Lookups(BTreeMap::new());
        let mut join = |name: usize| lookups.join(&name.to_string(), resolve).expect("a thread");
        let mut first = {
            let _outage = OUTAGE.lock();
            let first = join(0).expect("a lookup");
            assert_eq!((0..100).filter_map(&mut join).count(), LOOKUPS_MAX);
            assert!(join(0).is_some_and(|it| it.same_channel(&first)));
            first
        };
        first.wait_for(Option::is_some).await.expect("a result");
        assert!(join(0).is_some_and(|it| !it.same_channel(&first)));
    }
}
