//! Keeps a standby's users and settings equal to its source's. The owners of slot 0 do this for
//! their sites, because they order the changes.

use super::{Client, Failure, Link};
use holdfast_executor::requests::{NoteFollowProblem, ReportStandby};
use holdfast_raft_log::spawn;
use holdfast_standby::{Report, Request, Wire};
use std::time::Duration;
use tokio::time::sleep;

/// The interval between comparisons of the digests.
const INTERVAL: Duration = Duration::from_millis(250);
/// The delay after a failed attempt, each of which transfers all values and writes to the log.
const RETRY: Duration = Duration::from_secs(2);

/// Never returns.
pub(super) async fn follow(link: &Link) {
    let mut equal_ms = None;
    loop {
        // The exchange of reports shows failures of the connection.
        let _ = poll(link, &mut equal_ms).await;
        sleep(INTERVAL).await;
    }
}

/// Returns when this shard does not order its site's settings, or the peer is no longer the leader.
///
/// `equal_ms` is the executor's last monotonic time at which the source had this site's values.
async fn poll(link: &Link, equal_ms: &mut Option<u64>) -> Result<(), Failure> {
    let ordering = || link.replicator.clone().filter(|it| it.leads_first_shard());
    let (mut client, mut attempted) = (None::<Client>, None);
    while let Some(replicator) = ordering() {
        let client = match &mut client {
            Some(client) => client,
            None => client.insert(link.connect().await?),
        };
        let asked_ms = link.executor.read(|ex| ex.core.now.mono_ms()).await?;
        let source = Report::decode(&client.call(&Request::Status.to_args()).await?)?;
        let own = link
            .executor
            .run(ReportStandby())
            .await?
            .map_err(Failure::other)?;
        if !source.is_leader {
            return Ok(());
        }
        match source.settings_digest.zip(own.settings_digest) {
            None => {}
            Some((theirs, ours)) if theirs == ours => {
                (attempted, *equal_ms) = (None, Some(asked_ms));
                link.executor.run(NoteFollowProblem(None)).await?;
            }
            Some(digests) => {
                let text = client.call(&Request::Settings.to_args()).await?;
                let text = String::from_utf8_lossy(&text).into();
                // A separate task concludes the draft even if the link ends.
                let taking = spawn(replicator.follow(text, *equal_ms));
                let error = taking.await.map_err(Failure::other)?.err();
                // A first attempt can fail because of a failover, or a move of slot 0.
                if attempted.replace(digests.1) == Some(digests.1) {
                    let why = error.unwrap_or_else(|| "they still differ".into());
                    link.executor.run(NoteFollowProblem(Some(why))).await?;
                    sleep(RETRY).await;
                }
            }
        }
        sleep(INTERVAL).await;
    }
    link.executor.run(NoteFollowProblem(None)).await?;
    Ok(())
}
