//! Reads the source's log, and passes its records to the executor. One batch is received while the
//! previous one is applied, so the mirror holds at most two.

use super::client::DATA_TIMEOUT;
use super::{Client, Failure, Link, POLL, RETRY, copy, slots};
use futures_util::future::try_join;
use holdfast_executor::executor::Executor;
use holdfast_executor::mailbox::Charge;
use holdfast_executor::requests::{BeginMirror, MirrorRecords};
use holdfast_executor::standby::mirror::{MirrorError, Mirrored, Records};
use holdfast_feed::{Batch, FeedError, LogInfo, Position, READ_BYTES_MAX, Read, Request, Start};
use holdfast_raft_log::injected_bugs::injected;
use holdfast_standby::{Problem, ProblemKind};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// An entry without a record, such as `Demote`, does not end a read's wait. This time therefore
/// adds to the pause of a switchover.
const BLOCK_MS: u64 = 200;
/// Keeps a nearby standby from costing the source one read per entry.
const READ_INTERVAL: Duration = Duration::from_millis(10);
/// Covers the header of a batch, unless its slot state is unusually large.
const HEADER_BYTES: usize = 8 << 10;
const RETRY_MAX: Duration = Duration::from_secs(2);
/// Repeating a copy is expensive for both sites.
const COPY_RETRY_MAX: Duration = Duration::from_secs(60);

/// Never returns.
pub(super) async fn follow(link: &Link) {
    let (mut contact, mut retry) = (link.leader.subscribe(), RETRY);
    loop {
        let leader = link.leader().await;
        contact.mark_unchanged();
        let mut result = session(link, &leader).await;
        if matches!(result, Err(Failure::Reply(FeedError::TooOld(_)))) {
            // A leader that joined recently has less of the log than the other members.
            for member in link.pairing().learned.iter().filter(|it| **it != leader) {
                let other = session(link, member).await;
                if matches!(other, Ok(()) | Err(Failure::Mirror(_))) {
                    result = other;
                    break;
                }
            }
        }
        let problem = result.as_ref().err().and_then(|it| it.problem(&leader));
        let is_copy = link.pairing().role.is_incomplete();
        retry = match problem.as_ref().map(|it| it.kind) {
            Some(ProblemKind::Full | ProblemKind::Apply) if is_copy => {
                (retry * 2).clamp(RETRY_MAX, COPY_RETRY_MAX)
            }
            Some(_) if is_copy || link.problem.borrow().is_some() => RETRY_MAX.min(retry * 2),
            _ => RETRY,
        };
        if problem.is_some() {
            link.problem.send_replace(problem);
        }
        if matches!(result, Err(Failure::Mirror(MirrorError::Diverged(_)))) {
            // Only a new copy helps, and ordering one restarts this task.
            return std::future::pending().await;
        }
        let _ = timeout(retry, contact.changed()).await;
    }
}

/// Follows the node at `address`, until there may be a better one.
async fn session(link: &Link, address: &str) -> Result<(), Failure> {
    let plan = link
        .executor
        .run(BeginMirror())
        .await?
        .ok_or(MirrorError::Ended)?;
    let position = match plan.position {
        Some(position) => position,
        None => copy::run(link, address, plan.session, plan.request).await?,
    };
    let mut contact = link.leader.subscribe();
    let (mut client, _) = link.connect_to(address).await?;
    client.timeout = DATA_TIMEOUT;
    let mismatch = compare_modes(link, &mut client).await?;
    let charge = link.executor.read(Executor::export_charge).await?;
    let (sender, mut batches) = mpsc::channel(1);
    // What has arrived is applied even if the connection fails.
    let reading = async {
        tokio::select! {
            biased;
            _ = contact.changed() => Ok(Ok(())),
            result = read(client, position, &charge, sender) => Ok(result),
        }
    };
    let applying = async {
        while let Some((mut batch, _charge)) = batches.recv().await {
            if injected("mirror_skips_record") && batch.records.len() > 10 {
                batch.records.pop();
            }
            apply(link, plan.session, batch.into()).await?;
            link.problem.send_replace(mismatch.clone());
        }
        Ok::<(), Failure>(())
    };
    try_join(reading, applying).await?.0
}

/// Detects that one site has restarted as a cluster. The mirror still follows, to protect the data.
async fn compare_modes(link: &Link, client: &mut Client) -> Result<Option<Problem>, Failure> {
    const TEXT: &str = "Only one site has 'cluster-enabled yes', which prevents a switchover. Run \
         'holdfast standby remove', convert the other site, and create the standby again";
    let source = LogInfo::decode(client.call(&Request::Info.words()).await?)?;
    let is_cluster = link.executor.read(|ex| ex.core.settings.mode.is_cluster());
    Ok((is_cluster.await? != source.is_cluster).then(|| Problem {
        kind: ProblemKind::Settings,
        text: TEXT.into(),
    }))
}

/// Reads until the end of the log of a node that does not lead. Each batch is charged to the
/// account of `account`.
async fn read(
    mut client: Client,
    from: Position,
    account: &Charge,
    batches: mpsc::Sender<(Batch, Charge)>,
) -> Result<(), Failure> {
    let request = |position| {
        Request::Read(Read {
            start: Start::At(position),
            block_ms: BLOCK_MS,
            bytes: READ_BYTES_MAX,
        })
        .words()
    };
    client.send(&request(from)).await?;
    while let Ok(permit) = batches.reserve().await {
        let due = Instant::now() + READ_INTERVAL;
        // With a backlog, the next request travels while this reply is still arriving.
        let ahead = Batch::continuation(client.peek(HEADER_BYTES).await?);
        let charge = account.another(client.reply_bytes());
        if let Some(next) = ahead {
            client.send(&request(next)).await?;
        }
        let batch = Batch::decode(client.receive().await?)?;
        let (next, is_last) = (batch.next, !batch.has_more && batch.complete_ms.is_none());
        permit.send((batch, charge));
        if is_last {
            break;
        }
        if ahead.is_none() {
            sleep_until(due).await;
            client.send(&request(next)).await?;
        }
    }
    Ok(())
}

async fn apply(link: &Link, session: u64, mut records: Records) -> Result<(), Failure> {
    loop {
        let mirrored = link.executor.run(MirrorRecords(session, records)).await??;
        records = match mirrored {
            Mirrored::Done => return Ok(()),
            Mirrored::More(rest) => rest,
            Mirrored::Later(rest) => {
                sleep(POLL).await;
                rest
            }
            Mirrored::Slots(change, position, rest) => {
                slots::follow(link, session, &change.state, Some(position)).await?;
                rest
            }
        };
    }
}
