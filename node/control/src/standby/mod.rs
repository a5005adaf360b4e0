//! The link between a shard and its peer at another site. It runs on both leaders.
//!
//! - `exchange`: finds the peer's leader, exchanges reports with it, and reports problems.
//! - `mirror`, `copy`: pass the source's log and its initial snapshot to the executor.
//! - `slots`, `settings`: follow the source's slots, users and settings.
//!
//! The link has no durable state of its own, so it can be cancelled at any point.

mod client;
mod copy;
mod exchange;
mod failure;
mod mirror;
mod settings;
mod slots;

use client::Client;
pub(crate) use client::probe;
use failure::Failure;

use crate::peers::Credentials;
use crate::peers::directory::SharedDirectory;
use crate::shared_settings::Replicator;
use crate::sync_files::SyncFiles;
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::requests::WatchPairing;
use holdfast_executor::standby::Leading;
use holdfast_feed::FeedError;
use holdfast_standby::{Pairing, Problem, Report};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The delay before a request for which the executor was not ready is repeated.
const POLL: Duration = Duration::from_millis(1);
/// The first delay after a failure. It doubles with each further one.
const RETRY: Duration = Duration::from_millis(50);

/// What the link's tasks share while this node leads a paired shard.
struct Link {
    executor: ExecutorHandle,
    /// For calls to the nodes of this site.
    credentials: Credentials,
    directory: SharedDirectory,
    replicator: Option<Arc<Replicator>>,
    files: Arc<dyn SyncFiles>,
    /// The committed pairing. A mirror's position in it may be outdated.
    pairing: watch::Sender<Pairing>,
    /// The address of the peer's leader. It is set again whenever contact has been restored.
    leader: watch::Sender<Option<String>>,
    /// Why the mirror makes no progress.
    problem: watch::Sender<Option<Problem>>,
}

/// Runs a link whenever this node leads a paired shard, until the node stops.
pub(crate) async fn run(
    executor: ExecutorHandle,
    mut credentials: watch::Receiver<Credentials>,
    directory: SharedDirectory,
    replicator: Option<Arc<Replicator>>,
    files: Arc<dyn SyncFiles>,
) -> Option<()> {
    let mut leading = executor.run(WatchPairing()).await.ok()?;
    let identity = |it: &Leading| (it.term, it.pairing.id, it.pairing.peer);
    loop {
        let first = leading.wait_for(Option::is_some).await.ok()?.clone()?;
        let link = Link {
            executor: executor.clone(),
            credentials: credentials.borrow_and_update().clone(),
            directory: directory.clone(),
            replicator: replicator.clone(),
            files: files.clone(),
            pairing: watch::Sender::new(first.pairing.clone()),
            leader: watch::Sender::new(None),
            problem: watch::Sender::new(None),
        };
        let track = async {
            loop {
                leading.changed().await.ok()?;
                match &*leading.borrow_and_update() {
                    Some(it) if identity(it) == identity(&first) => {
                        link.pairing.send_replace(it.pairing.clone())
                    }
                    _ => return Some(()),
                };
            }
        };
        tokio::select! {
            biased;
            changed = credentials.changed() => changed.ok()?,
            ended = track => ended?,
            () = Box::pin(link.follow()) => {}
            () = Box::pin(exchange::run(&link)) => {}
        }
    }
}

impl Link {
    fn pairing(&self) -> Pairing {
        self.pairing.borrow().clone()
    }

    /// Runs a mirror's tasks whenever the shard is one. Never returns.
    async fn follow(&self) {
        let mut pairing = self.pairing.subscribe();
        let order = |it: &Pairing| it.is_reading().then_some(it.copy);
        loop {
            let current = order(&pairing.borrow());
            self.problem.send_replace(None);
            tokio::select! {
                biased;
                _ = pairing.wait_for(|it| order(it) != current) => {}
                () = mirror::follow(self), if current.is_some() => {}
                () = settings::follow(self), if current.is_some() => {}
            }
        }
    }

    /// Waits until the peer's leader has been found, and returns its last known address.
    async fn leader(&self) -> String {
        let mut leader = self.leader.subscribe();
        let found = leader
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|it| it.clone());
        found.expect("the link owns the sender")
    }

    /// Connects a mirror to its source's leader.
    async fn connect(&self) -> Result<Client, Failure> {
        match self.connect_to(&self.leader().await).await? {
            (client, report) if report.is_leader => Ok(client),
            _ => Err(not_leader()),
        }
    }

    /// Connects a mirror to a data node of its source.
    async fn connect_to(&self, address: &str) -> Result<(Client, Report), Failure> {
        let own = self.pairing();
        let (client, report) = Client::log_in(&self.credentials.tls, address, &own.terms).await?;
        if !is_source_of(&own, &report) {
            return Err(
                FeedError::TryAgain("The node is not the source of this copy".into()).into(),
            );
        }
        Ok((client, report))
    }
}

fn not_leader() -> Failure {
    Failure::Unreachable("the node is not its shard's primary".into())
}

/// Returns whether the mirror with the pairing `own` may read the log of the node that reported.
fn is_source_of(own: &Pairing, report: &Report) -> bool {
    let is_source = |it: &Pairing| (it.id, it.copy) == (own.id, own.copy) && !it.role.is_mirror();
    report.shard == own.peer && report.pairing.as_ref().is_some_and(is_source)
}
