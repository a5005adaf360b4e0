//! Another node leads this node's shard before the process ends.

use crate::event_loop::messages::reply;
use crate::event_loop::{Control, HANDOVER_LIMIT};
use crate::requests::quorum;
use holdfast_executor::requests::EndHandOver;
use holdfast_executor::seam::DeferredToken;
use holdfast_ids::NodeId;
use holdfast_raft_log::{ChangeError, Condition, Group};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

/// A new leader claims its slots on the bus as soon as it serves. One that has not done so in this
/// time may have failed.
const CLAIM_LIMIT: Duration = Duration::from_secs(1);
/// How often it is looked whether it has.
const CLAIM_POLL: Duration = Duration::from_millis(10);
/// The claim reaches all nodes at about the same time. So long others may take to show it to their
/// clients.
const GRACE: Duration = Duration::from_millis(300);

/// How long `FAILOVER` waits for a replica that could serve at once, and how often it checks.
const SUCCESSOR_LIMIT: Duration = Duration::from_secs(5);
const SUCCESSOR_POLL: Duration = Duration::from_millis(50);

/// Waits until a replica could serve at once. Also returns if no replica answers: the handover
/// reports that.
///
/// # Errors
/// The best replica and its condition, after [`SUCCESSOR_LIMIT`].
async fn until_replica_can_serve(group: &Group) -> Result<(), (NodeId, Condition)> {
    let began = Instant::now();
    loop {
        let status = group.status();
        let replicas = status.voters().filter(|it| it.node != group.me());
        let best = replicas.map(|it| (status.condition_of(it), it.member.name));
        let unfit = |(best, _): &(Condition, _)| !best.can_take_over() && *best != Condition::Down;
        match best.min().filter(unfit) {
            None => return Ok(()),
            Some((condition, node)) if began.elapsed() > SUCCESSOR_LIMIT => {
                return Err((node, condition));
            }
            Some(_) => sleep(SUCCESSOR_POLL).await,
        }
    }
}

/// State shared by the tasks that transfer leadership.
#[derive(Default)]
pub(crate) struct Handover {
    /// Held by the task that hands the shard over to a replica.
    pub handing_over: Arc<Mutex<()>>,
    /// The bus has heard another node claim the shard that this one has led.
    pub is_claimed_by_successor: Arc<AtomicBool>,
}

impl Control {
    /// `FAILOVER`: another node is to lead, and this one stays.
    pub(crate) fn hand_over_for(&self, token: DeferredToken) {
        let group = self.own_group().cloned();
        let (executor, turn) = (self.executor.clone(), self.handover.handing_over.clone());
        tokio::spawn(async move {
            let handing_over = async {
                let group = group?;
                match until_replica_can_serve(&group).await {
                    Ok(()) => quorum::hand_over_to_successor(&executor, &turn, &group).await,
                    Err((node, condition)) => {
                        let why = format!("node {node} {condition}");
                        Some((node, Err(ChangeError::Busy(why))))
                    }
                }
            };
            let bytes = match handing_over.await {
                Some((_, Ok(()))) => "+OK\r\n".to_owned(),
                Some((_, Err(error))) => {
                    format!("-ERR The replica does not take over: {error}\r\n")
                }
                None => "-ERR FAILOVER requires connected replicas.\r\n".to_owned(),
            };
            reply(&executor, token, bytes.into_bytes());
        });
    }

    /// Hands the shard over if there is somebody to take it, and has the executor end.
    ///
    /// The executor redirects clients until the other nodes know the new leader. Until then these
    /// send clients here, who would find nobody.
    pub(crate) fn hand_over_and_end(&self) {
        let group = self.own_group().cloned();
        let (executor, turn) = (self.executor.clone(), self.handover.handing_over.clone());
        let is_claimed = self.handover.is_claimed_by_successor.clone();
        tokio::spawn(async move {
            let mut handing_over =
                pin!(async { quorum::hand_over_to_successor(&executor, &turn, &group?).await });
            let outcome = timeout(HANDOVER_LIMIT, handing_over.as_mut()).await;
            let is_late = outcome.is_err();
            match outcome {
                Ok(None) => {}
                Ok(Some((next, Ok(())))) => {
                    info!("Handed the shard over to {next}");
                    let claimed = async {
                        while !is_claimed.load(Ordering::Relaxed) {
                            sleep(CLAIM_POLL).await;
                        }
                    };
                    // Without a claim there is no more to wait for.
                    let _ = timeout(CLAIM_LIMIT, claimed).await;
                    sleep(GRACE).await;
                }
                Ok(Some((_, Err(error)))) => warn!("The shard was not handed over: {error}"),
                Err(_) => warn!("The shard was not handed over in time"),
            }
            // Without an executor the process ends anyhow.
            let _ = executor.run_now(EndHandOver()).await;
            if is_late {
                // Writes wait until it is over. `SHUTDOWN ABORT` may have the node go on.
                handing_over.await;
            }
        });
    }
}
