//! Finds the leader of the peer shard, and exchanges reports with it. The exchange has its own
//! connection, so a transfer does not delay it.

use super::client::split;
use super::{Client, Failure, Link, RETRY, is_source_of, not_leader};
use futures_util::stream::{FuturesUnordered, StreamExt};
use holdfast_executor::core::routing::is_local;
use holdfast_executor::requests::{ChangePairing, NoteLinkProblem, NotePeerReport, ReportStandby};
use holdfast_executor::standby::mirror::MirrorError;
use holdfast_feed::FeedError;
use holdfast_standby::{
    ADDRESSES_MAX, Action, Pairing, Problem, ProblemKind, Progress, READER, Report, Request, Role,
    Wire,
};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;
use tracing::{info, warn};

/// The interval between reports. A change of the pairing is reported at once.
const INTERVAL: Duration = Duration::from_secs(1);
/// Limits one search: seeds, learned addresses, and those to which the nodes refer.
const VISITS_MAX: usize = 3 * ADDRESSES_MAX;

/// Never returns.
pub(super) async fn run(link: &Link) {
    let mut changes = link.pairing.subscribe();
    let (mut leader, mut logged, mut retry) = (None, None, RETRY);
    loop {
        let (problem, delay) = match round(link, &mut leader).await {
            Ok(()) => {
                retry = RETRY;
                (link.problem.borrow().clone(), INTERVAL)
            }
            Err(problem) => {
                retry = INTERVAL.min(retry * 2);
                (problem, retry)
            }
        };
        if problem.is_some() || leader.is_some() {
            let kind = problem.as_ref().map(|it| it.kind);
            match &problem {
                _ if logged == Some(kind) => {}
                Some(problem) => warn!("The standby link has a problem: {}", problem.text),
                None => info!("The standby link is up"),
            }
            logged = Some(kind);
            // If the executor has stopped, the link is about to end.
            let _ = link.executor.run(NoteLinkProblem(problem)).await;
        }
        let _ = timeout(delay, changes.changed()).await;
    }
}

/// Exchanges one pair of reports. The connection to the `leader` is kept only after a success.
async fn round(link: &Link, leader: &mut Option<(String, Client)>) -> Result<(), Option<Problem>> {
    if let Some((address, client)) = leader
        && greet(link, address, client).await.is_ok()
    {
        return Ok(());
    }
    *leader = None;
    let (address, mut client) = search(link).await?;
    link.leader.send_replace(Some(address.clone()));
    greet(link, &address, &mut client)
        .await
        .map_err(|it| it.problem(&address))?;
    *leader = Some((address, client));
    Ok(())
}

async fn greet(link: &Link, address: &str, client: &mut Client) -> Result<(), Failure> {
    let own = link
        .executor
        .run(ReportStandby())
        .await?
        .map_err(|_| MirrorError::Ended)?;
    let pairing = own.pairing.clone().ok_or(MirrorError::Ended)?;
    let peer = Report::decode(
        &client
            .call(&Request::Hello(Box::new(own)).to_args())
            .await?,
    )?;
    if !peer.is_leader || peer.shard != pairing.peer {
        return Err(not_leader());
    }
    let (addresses, is_source) = (
        reachable(&peer.addresses, address),
        is_source_of(&pairing, &peer),
    );
    link.executor.run(NotePeerReport(peer)).await?;
    if !addresses.is_empty() && addresses != pairing.learned {
        // The next round repeats a change that fails.
        let change = pairing.change(Action::Learn { addresses });
        drop(link.executor.run(ChangePairing(change)).await?);
    }
    if is_source
        && let Role::Mirror(Progress::At {
            position,
            complete_ms,
        }) = pairing.role
    {
        let ack = holdfast_feed::Request::Ack {
            name: READER.into(),
            position,
            time_ms: complete_ms,
        };
        match client.call(&ack.words()).await {
            // The mirror itself reports a position that the source rejects.
            Ok(_) | Err(Failure::Reply(_)) => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

/// Returns the `addresses` that the node at `origin` has named, as this site must dial them.
fn reachable(addresses: &[String], origin: &str) -> Vec<String> {
    let origin = split(origin).map_or("", |it| it.0);
    let translate = |address: &String| match split(address)? {
        (_, 0) => None,
        // A loopback address refers to the machine of the node that replied.
        (host, port) if host.is_empty() || (is_local(host) && !is_local(origin)) => {
            Some(format!("{origin}:{port}"))
        }
        _ => Some(address.clone()),
    };
    let sorted: BTreeSet<String> = addresses.iter().filter_map(translate).collect();
    sorted.into_iter().take(ADDRESSES_MAX).collect()
}

struct Found {
    /// The connection, if the node leads the peer shard.
    leader: Option<Client>,
    /// The addresses of the peer shard's data nodes.
    named: Vec<String>,
}

async fn visit(link: &Link, pairing: &Pairing, address: &str) -> Result<Found, Failure> {
    let (mut client, report) =
        Client::log_in(&link.credentials.tls, address, &pairing.terms).await?;
    let is_leader = report.shard == pairing.peer && report.is_leader;
    let named = match report.shard == pairing.peer {
        true => report.addresses,
        false => Vec::decode(
            &client
                .call(&Request::Locate(pairing.peer).to_args())
                .await?,
        )?,
    };
    Ok(Found {
        leader: is_leader.then_some(client),
        named: reachable(&named, address),
    })
}

/// Tries all known addresses at once, so that dead nodes do not delay the search.
///
/// An address that the leader does not announce is the last resort: if it is a load balancer's, the
/// link's other connections can arrive at other nodes.
async fn search(link: &Link) -> Result<(String, Client), Option<Problem>> {
    let pairing = &link.pairing();
    let mut addresses = [&pairing.learned[..], &pairing.terms.seeds[..]].concat();
    let (mut seen, mut visits) = (BTreeSet::new(), FuturesUnordered::new());
    let (mut members, mut problems) = (BTreeSet::from_iter(pairing.learned.clone()), Vec::new());
    let mut indirect = None;
    loop {
        for address in std::mem::take(&mut addresses) {
            if seen.len() < VISITS_MAX && seen.insert(address.clone()) {
                visits.push(async move { (visit(link, pairing, &address).await, address) });
            }
        }
        match visits.next().await {
            Some((Ok(Found { leader, named }), address)) => {
                match leader {
                    Some(client) if named.contains(&address) => return Ok((address, client)),
                    Some(client) => indirect = Some((address, client)),
                    None => {}
                }
                members.extend(named.clone());
                addresses = named;
            }
            // A witness cannot help, and is no cause of the failure.
            Some((Err(Failure::Reply(FeedError::NoLog(_))), _)) => {}
            Some((Err(failure), address)) => {
                problems.extend(failure.problem(&address).map(|it| (address, it)))
            }
            None => break,
        }
    }
    if let Some(found) = indirect {
        return Ok(found);
    }
    // Report the most specific failure, preferably of one of the peer's own nodes.
    problems.sort_by_key(|(address, it)| {
        (
            it.kind != ProblemKind::Tls,
            !members.contains(address),
            it.kind == ProblemKind::Unreachable,
        )
    });
    let leaderless = Problem {
        kind: ProblemKind::Unreachable,
        text: format!(
            "found no primary of shard {} at the other site",
            pairing.peer
        ),
    };
    Err(Some(
        problems.into_iter().next().map_or(leaderless, |it| it.1),
    ))
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use crate::sync_files::{Kept, Pieces, SyncFiles};
    use holdfast_executor::mailbox::{Wake, executor_queue};
    use holdfast_executor::persistence::{LoadRequest, RdbIn};
    use holdfast_ids::ShardId;
    use std::io::{self, ErrorKind::Unsupported};
    use std::path::{Path, PathBuf};
    use std::sync::Arc;
    use tokio::sync::watch;

    struct NoFiles;

    impl SyncFiles for NoFiles {
        fn keep(&self, _: &[PathBuf; 2]) -> io::Result<Kept> {
            Err(Unsupported.into())
        }

        fn open(&self, _: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
            Err(Unsupported.into())
        }

        fn unlink(&self, _: &Path) -> io::Result<()> {
            Err(Unsupported.into())
        }

        fn open_fed(&self, _: LoadRequest, _: Option<u64>) -> io::Result<(Box<dyn RdbIn>, Pieces)> {
            Err(Unsupported.into())
        }
    }

    #[tokio::test]
    async fn a_lasting_problem_is_logged_at_once_and_not_repeated() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
        let _logging = tracing::subscriber::set_default(subscriber.finish());
        let (executor, mut inbox) = executor_queue(Wake::Channel);
        let link = Link {
            executor,
            credentials: Default::default(),
            directory: Default::default(),
            replicator: None,
            files: Arc::new(NoFiles),
            // Without an address of the other site, every round fails.
            pairing: watch::Sender::new(Pairing {
                id: 1,
                generation: 1,
                copy: 1,
                role: Role::Mirror(Progress::Empty),
                stopped: None,
                peer: ShardId([1; 20]),
                terms: Default::default(),
                learned: Vec::new(),
                admitted: Vec::new(),
            }),
            leader: watch::Sender::new(None),
            problem: watch::Sender::new(None),
        };
        let mut running = std::pin::pin!(run(&link));
        for _ in 0..3 {
            // A round ends by reporting its problem to the executor.
            tokio::select! {
                () = &mut running => panic!("the exchange has ended"),
                _ = inbox.next() => {}
            }
            let text = std::fs::read_to_string(log.path()).unwrap();
            assert_eq!(text.matches("found no primary").count(), 1, "{text}");
        }
    }
}
