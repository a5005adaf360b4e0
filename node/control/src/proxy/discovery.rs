//! Keeps a proxy's list of nodes current.
//!
//! One node is polled over a client connection. If it fails, or a listed node is unreachable, the
//! seeds are resolved again, and they and the listed nodes are tried in random order. If no seed
//! of a site responds at the start, the other site supplies its addresses.

use super::commands::{self, call};
use super::dialer::Dialer;
use super::ldap;
use super::listing::Listing;
use crate::names::addresses_of;
use holdfast_executor::forwarding::proxy::KnownNode;
use holdfast_executor::mailbox::{ExecutorGone, ExecutorHandle};
use holdfast_executor::requests::{SetDirectory, SetKnownNodes, SetProxyConnects, SetProxyProblem};
use holdfast_raft_log::{Credentials, Links, Transport, spawn};
use holdfast_resp::reply::Reply;
use rand::seq::SliceRandom;
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Poll interval while no node has replied.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Delay between the attempts of a search, which overlap so that a frozen node does not hold it up.
const STAGGER: Duration = Duration::from_millis(50);
/// Timeout for connecting to a node and getting its reply.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Allows for one retry by the system's resolver.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(7);
/// Number of polls between two tests of a new connection.
const POLLS_PER_CHECK: u64 = 10;
/// Maximum number of listed nodes that one search tries in addition to the seeds.
const LISTED_MAX: usize = 8;

/// Why a node did not supply a listing. A permanent failure sorts last.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Failure {
    Transient(String),
    /// Retrying does not help unless the proxy's options or the server change.
    Permanent(String),
}

impl Failure {
    fn of_io(address: &str, error: &io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::InvalidData => Failure::Permanent(format!("{address}: {error}")),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => Failure::Transient(
                format!("{address} closed the connection. Check whether it uses TLS"),
            ),
            _ => Failure::Transient(format!("{address}: {error}")),
        }
    }

    fn of_reply(address: &str, error: &[u8]) -> Failure {
        let error = String::from_utf8_lossy(error);
        let is = |start: &str| error.starts_with(start);
        Failure::Permanent(if is("WRONGPASS") {
            format!("{address} rejected the user name or password")
        } else if is("NOAUTH") {
            format!("{address} needs a password. Use --password-file or HOLDFAST_PASSWORD")
        } else if is("ERR AUTH") {
            format!("{address} has no password, but the proxy was given one")
        } else if is("NOPERM") {
            format!(
                "the proxy's user needs the permission '+holdfast|nodes' on {address}, and \
                 '+psync' too if that node runs an earlier release"
            )
        } else if is("ERR unknown command") {
            format!("{address} is not a Holdfast server, or is too old for a proxy")
        } else if is("ERR unknown subcommand") {
            format!("{address} runs a version of Holdfast that is too old for a proxy")
        } else if is("DENIED") || is("ERR A proxy") || is("ERR 'holdfast") {
            format!("{address}: {}", error.trim_start_matches("ERR "))
        } else {
            return Failure::Transient(format!("{address}: {error}"));
        })
    }
}

/// A node that is asked for listings.
struct Source {
    host: String,
    port: u16,
    stream: Option<Transport>,
}

impl Source {
    /// Returns the reply to `HOLDFAST NODES`, or the error reply to the login.
    async fn ask(&mut self, dialer: &Dialer) -> io::Result<Reply> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let mut stream = commands::connect(dialer, &self.host, self.port).await?;
                let Credentials { user, password } = dialer.credentials();
                let mut auth = vec![&b"AUTH"[..], user.as_bytes(), password.as_bytes()];
                auth.retain(|it| !it.is_empty());
                if !password.is_empty()
                    && let error @ Reply::Error(_) = call(&mut stream, &auth).await?
                {
                    return Ok(error);
                }
                self.stream.insert(stream)
            }
        };
        call(stream, &[b"HOLDFAST", b"NODES"]).await
    }

    async fn fetch(mut self, dialer: &Dialer, is_seed: bool) -> Found {
        let address = format!("{}:{}", self.host, self.port);
        let reply = timeout(TIMEOUT, self.ask(dialer)).await;
        let listing = match reply.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(Reply::Error(error)) => return Err(Failure::of_reply(&address, &error)),
            Ok(reply) => Listing::parse(&reply, &self.host, dialer.is_tls()),
            Err(error) => return Err(Failure::of_io(&address, &error)),
        };
        // Another system may have taken over an address. Follow it only if the operator named that
        // address, and nothing is left of the known system.
        let may_switch = is_seed && dialer.reachable().is_empty();
        let is_other_site = |it: &Listing| {
            !dialer.listing().nodes.is_empty() && it.overlaps(&dialer.other_site().listing())
        };
        let problem = match listing {
            None => "is not a Holdfast server",
            Some(it) if it.has_tls_links && !dialer.is_tls() => {
                "has 'tls-cluster yes'. Use its TLS port and --tls"
            }
            Some(it) if is_other_site(&it) => "belongs to the other site",
            Some(it) if may_switch || it.overlaps(&dialer.listing()) => return Ok((self, it)),
            Some(_) => "belongs to another server or cluster",
        };
        Err(Failure::Permanent(format!("{address} {problem}")))
    }
}

type Found = Result<(Source, Listing), Failure>;

/// Asks every address of a host, unless the search has ended.
async fn try_host(host: String, port: u16, is_seed: bool, dialer: Dialer, to: mpsc::Sender<Found>) {
    let found = timeout(LOOKUP_TIMEOUT, addresses_of(&host)).await;
    let mut addresses = found.unwrap_or_default();
    if addresses.is_empty() {
        let failure = Failure::Transient(format!("the name {host} does not resolve"));
        return drop(to.send(Err(failure)).await);
    }
    addresses.shuffle(&mut rand::rng());
    for ip in addresses.into_iter().take_while(|_| !to.is_closed()) {
        let (host, stream) = (ip.to_string(), None);
        let (source, dialer, to) = (Source { host, port, stream }, dialer.clone(), to.clone());
        // The receiver is gone if another node has replied first.
        spawn(async move { drop(to.send(source.fetch(&dialer, is_seed).await).await) });
        sleep(STAGGER).await;
    }
}

/// Returns the first listing that a seed or a listed node supplies, or else the worst failure.
async fn search(seeds: &[(String, u16)], dialer: &Dialer) -> Found {
    let mut hosts = Vec::new();
    for node in dialer.listing().nodes.iter().filter(|it| it.port != 0) {
        hosts.extend(node.hosts.iter().map(|it| (it.clone(), node.port, false)));
    }
    hosts.shuffle(&mut rand::rng());
    hosts.truncate(LISTED_MAX);
    hosts.extend(seeds.iter().map(|(host, port)| (host.clone(), *port, true)));
    hosts.shuffle(&mut rand::rng());
    let ((to, mut results), dialer) = (mpsc::channel(1), dialer.clone());
    spawn(async move {
        for (host, port, is_seed) in hosts.into_iter().take_while(|_| !to.is_closed()) {
            spawn(try_host(host, port, is_seed, dialer.clone(), to.clone()));
            sleep(STAGGER).await;
        }
    });
    let mut worst = Failure::Transient(String::new());
    while let Some(result) = results.recv().await {
        match result {
            Ok(found) => return Ok(found),
            Err(failure) => worst = worst.max(failure),
        }
    }
    Err(worst)
}

/// Finds a site at the addresses that the other site has recorded. It asks a random node there,
/// because the polled one may be a witness. Another system may have taken over an address, so the
/// result must have the same pairing.
async fn search_through_other_site(dialer: &Dialer) -> Option<(Source, Listing)> {
    let (_, other) = search(&[], &dialer.other_site()).await.ok()?;
    let found = search(&other.other_site, dialer).await.ok();
    found.filter(|(_, it)| it.pairing == other.pairing && !it.overlaps(&other))
}

/// Reports whether a new connection to a node works. The open one outlives an expired certificate or
/// a changed password, but a failover needs new ones.
async fn check_new_connection(host: String, port: u16, dialer: Dialer, executor: ExecutorHandle) {
    let stream = None;
    let found = Source { host, port, stream }.fetch(&dialer, false).await;
    if let Err(Failure::Permanent(text) | Failure::Transient(text)) = &found {
        tracing::warn!("Cannot open a new connection, which a failover needs: {text}");
    }
    // `run` notices if the executor has exited.
    let _ = executor
        .run_now(SetProxyConnects(dialer.site, found.is_ok()))
        .await;
}

async fn set_directory(
    has_ldap: bool,
    dialer: &Dialer,
    executor: &ExecutorHandle,
) -> Result<(), ExecutorGone> {
    let directory = has_ldap.then(|| ldap::start(dialer, executor));
    executor.run_now(SetDirectory(directory)).await
}

/// Passes a changed listing to the dialer and the executor.
async fn adopt(
    listing: Listing,
    is_active: bool,
    dialer: &Dialer,
    executor: &ExecutorHandle,
) -> Result<(), ExecutorGone> {
    let before = dialer.listing();
    if listing == *before {
        return Ok(());
    }
    if is_active && listing.has_ldap != before.has_ldap {
        set_directory(listing.has_ldap, dialer, executor).await?;
    }
    let nodes = listing.nodes.iter().map(|it| KnownNode {
        id: it.id,
        shard: it.shard,
        site: dialer.site,
        host: it.hosts[0].clone(),
        port: it.port,
    });
    let nodes = SetKnownNodes(dialer.site, nodes.collect());
    dialer.set_listing(listing);
    executor.run_now(nodes).await
}

/// Runs until the executor exits. Fails only before the first listing: afterwards, the open links
/// may still serve clients.
pub(super) async fn run(
    seeds: &[(String, u16)],
    dialer: &Dialer,
    executor: &ExecutorHandle,
) -> Result<(), String> {
    let (mut source, mut problem, mut polls) = (None::<Source>, None, 0_u64);
    let mut was_active = dialer.site == 0;
    loop {
        // A node that is cut off from the others does not learn their new addresses.
        let polled = match source.take().filter(|_| dialer.failure().is_none()) {
            Some(source) => source.fetch(dialer, false).await.ok(),
            None => None,
        };
        let found = match polled {
            Some(found) => Ok(found),
            None => {
                let mut found = search(seeds, dialer).await;
                if matches!(found, Err(Failure::Transient(_))) && dialer.listing().nodes.is_empty()
                {
                    found = search_through_other_site(dialer).await.map_or(found, Ok);
                }
                let _ = executor
                    .run_now(SetProxyConnects(dialer.site, found.is_ok()))
                    .await;
                found
            }
        };
        let mut pause = POLL_INTERVAL;
        dialer.set_unusable(matches!(found, Err(Failure::Permanent(_))));
        problem = match found {
            Ok((_, it))
                if dialer.listing().nodes.is_empty()
                    && it.overlaps(&dialer.other_site().listing()) =>
            {
                return Err("--standby names the same server or cluster as the arguments".into());
            }
            Ok((replied, listing)) => {
                polls += 1;
                if polls.is_multiple_of(POLLS_PER_CHECK) {
                    let host = replied.host.clone();
                    spawn(check_new_connection(
                        host,
                        replied.port,
                        dialer.clone(),
                        executor.clone(),
                    ));
                }
                source = Some(replied);
                // If the executor has exited, the next request fails too.
                let _ = adopt(listing, was_active, dialer, executor).await;
                dialer.failure()
            }
            Err(Failure::Permanent(text)) if dialer.has_no_usable_site() => return Err(text),
            Err(Failure::Permanent(text) | Failure::Transient(text)) => {
                if problem.as_ref() != Some(&text) {
                    tracing::warn!("Cannot get the list of nodes, retrying: {text}");
                }
                if dialer.reachable().is_empty() {
                    pause = RETRY_INTERVAL;
                }
                Some(text)
            }
        };
        let report = SetProxyProblem(dialer.site, problem.clone());
        let Ok(is_active) = executor.run_now(report).await else {
            return Ok(());
        };
        if !std::mem::replace(&mut was_active, is_active) && is_active {
            let _ = set_directory(dialer.listing().has_ldap, dialer, executor).await;
        }
        sleep(pause).await;
    }
}
