//! Transfers leadership of this node's shard to another node, for `FAILOVER` and before shutdown.

use crate::durable::resync;
use crate::leadership::transfer::{self, INDEX_LIMIT, Purpose};
use crate::membership::member::Member;
use crate::reply::{encode, reply};
use holdfast_executor::mailbox::{DeferredToken, ExecutorHandle};
use holdfast_executor::requests::EndHandOver;
use holdfast_ids::NodeId;
use holdfast_raft_log::{ChangeError, Condition, Group};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

/// How long a primary that is shutting down tries to transfer leadership.
const HANDOVER_LIMIT: Duration = Duration::from_secs(2);
/// After a leadership transfer, how long to wait for the new leader to announce its slots on the
/// cluster bus. It does so as soon as it serves, so a longer delay suggests that it has failed.
const CLAIM_LIMIT: Duration = Duration::from_secs(1);
/// Poll interval while waiting for the new leader to announce its slots.
const CLAIM_POLL: Duration = Duration::from_millis(10);
/// Time allowed for other nodes to update their routing after the new leader has announced its
/// slots. The announcement reaches them at about the same time as it reaches this node.
const GRACE: Duration = Duration::from_millis(300);
/// Replaces [`GRACE`] in a cluster, whose clients keep this node in their slot maps until it
/// redirects them. With [`HANDOVER_LIMIT`] and [`CLAIM_LIMIT`], it must fit in the executor's
/// `SUCCESSOR_MS`.
const CLUSTER_GRACE: Duration = Duration::from_secs(1);

/// Timeout and poll interval of `FAILOVER`'s wait for a replica that is ready to serve.
const SUCCESSOR_LIMIT: Duration = Duration::from_secs(5);
const SUCCESSOR_POLL: Duration = Duration::from_millis(50);

/// Waits until a replica is ready to serve immediately. Also returns `Ok` if no replica is
/// reachable, since the handover itself reports that.
///
/// # Errors
/// Returns the best replica and its condition after [`SUCCESSOR_LIMIT`], or after
/// [`INDEX_LIMIT`] if it only lacks its search indexes.
async fn until_replica_can_serve(group: &Group) -> Result<(), (NodeId, Condition)> {
    let began = Instant::now();
    loop {
        let status = group.status();
        let replicas = status.voters().filter(|it| it.node != group.me());
        let best = replicas.map(|it| (status.condition_of(it), it.member.name));
        let unfit = |(best, _): &(Condition, _)| !best.can_take_over() && *best != Condition::Down;
        match best.min().filter(unfit) {
            None => return Ok(()),
            Some((Condition::Indexing, _)) if began.elapsed() < INDEX_LIMIT => {
                sleep(SUCCESSOR_POLL).await;
            }
            // This node cannot answer queries either.
            Some((Condition::Indexing, _))
                if status.voters().any(|it| {
                    it.node == group.me() && status.condition_of(it) == Condition::Indexing
                }) =>
            {
                return Ok(());
            }
            Some((condition, node)) if began.elapsed() > SUCCESSOR_LIMIT => {
                return Err((node, condition));
            }
            Some(_) => sleep(SUCCESSOR_POLL).await,
        }
    }
}

/// State shared by the tasks that transfer leadership.
#[derive(Clone)]
pub(crate) struct Handover {
    executor: ExecutorHandle,
    /// Held by the task that is transferring leadership to a replica.
    turn: Arc<Mutex<()>>,
    /// Whether another node has announced on the cluster bus that it leads the shard that this node
    /// used to lead.
    pub is_claimed_by_successor: Arc<AtomicBool>,
}

impl Handover {
    pub fn new(executor: ExecutorHandle) -> Handover {
        Handover {
            executor,
            turn: Arc::default(),
            is_claimed_by_successor: Arc::default(),
        }
    }

    /// Transfers leadership to `next` only to improve the placement of primaries.
    pub(super) async fn relocate(&self, group: &Group, next: NodeId) -> Result<(), ChangeError> {
        transfer::hand_over(&self.executor, &self.turn, group, next, Purpose::Placement).await
    }

    /// Starts a transfer to `next`, and logs the outcome.
    pub fn start(&self, group: &Group, next: NodeId) {
        let (Handover { executor, turn, .. }, group) = (self.clone(), group.clone());
        tokio::spawn(async move {
            let result =
                transfer::hand_over(&executor, &turn, &group, next, Purpose::Failover).await;
            transfer::log_outcome(next, result);
        });
    }

    /// Starts a transfer if this node is alive but rarely gets to run, or its disk hangs, and a
    /// replica would do better. The Raft group makes the decision.
    pub fn start_if_slow(&self, group: &Group) {
        if let Some(slow) = group.poll_slow_leader() {
            let next = slow.successor;
            warn!("{slow}: handing shard {} over to {next}", group.shard());
            self.start(group, next);
        }
    }

    /// Transfers leadership so that this node can be replaced, unless a transfer is in progress.
    pub fn yield_to_replacement(&self, group: Option<&Group>) {
        let Some(group) = group.filter(|_| self.turn.try_lock().is_ok()).cloned() else {
            return;
        };
        let Handover { executor, turn, .. } = self.clone();
        tokio::spawn(async move {
            match transfer::hand_over_to_successor(&executor, &turn, &group).await {
                Some((next, Ok(()))) => {
                    info!("Handed the shard over to {next}: this node is not in 'durable-nodes'");
                }
                Some((next, failed)) => transfer::log_outcome(next, failed),
                None => {}
            }
        });
    }

    /// Transfers leadership to a replica that can serve. Returns `None` if there is no replica.
    async fn step_down(&self, group: Option<&Group>) -> Option<Result<(), String>> {
        let group = group?;
        let result = match until_replica_can_serve(group).await {
            Ok(()) => {
                transfer::hand_over_to_successor(&self.executor, &self.turn, group)
                    .await?
                    .1
            }
            Err((node, condition)) => Err(ChangeError::Busy(format!("node {node} {condition}"))),
        };
        Some(result.map_err(|error| format!("ERR The replica does not take over: {error}")))
    }

    /// Handles `FAILOVER`: transfers leadership while this node keeps running.
    pub fn on_failover(&self, group: Option<Group>, token: DeferredToken) {
        let this = self.clone();
        tokio::spawn(async move {
            let alone = || Err("ERR FAILOVER requires connected replicas.".into());
            let result = this.step_down(group.as_ref()).await.unwrap_or_else(alone);
            reply(&this.executor, token, encode(result));
        });
    }

    /// Handles `HOLDFAST RESYNC`, for which a primary must first become a replica.
    pub fn on_resync(&self, member: Option<&Member>, token: DeferredToken) {
        let this = self.clone();
        let member = member.map(|it| (it.shard.clone(), it.group.clone()));
        tokio::spawn(async move {
            let result = async {
                let (shard, group) = member.ok_or("ERR A change of shard is in progress")?;
                if group.status().leader == Some(group.me()) {
                    let stepped_down = this.step_down(Some(&group)).await;
                    stepped_down.ok_or("ERR No other data node is connected")??;
                }
                let result = resync::run(&shard, &group).await;
                result.map_err(|error| format!("ERR The resync failed: {error}"))
            };
            reply(&this.executor, token, encode(result.await));
        });
    }

    /// Transfers leadership if there is a successor, then lets the executor shut down.
    ///
    /// The executor keeps redirecting clients until the other nodes know the new leader, because
    /// until then they still send clients to this node.
    pub fn begin_shutdown(&self, group: Option<Group>, is_cluster: bool) {
        let grace = if is_cluster { CLUSTER_GRACE } else { GRACE };
        let Handover { executor, turn, .. } = self.clone();
        let is_claimed = self.is_claimed_by_successor.clone();
        tokio::spawn(async move {
            let mut handing_over =
                pin!(async { transfer::hand_over_to_successor(&executor, &turn, &group?).await });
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
                    // Continue the shutdown even if the new leader's announcement does not arrive
                    // in time.
                    let _ = timeout(CLAIM_LIMIT, claimed).await;
                    sleep(grace).await;
                }
                Ok(Some((_, Err(error)))) => warn!("Failed to hand the shard over: {error}"),
                Err(_) => warn!("Timed out handing the shard over"),
            }
            // If the executor has stopped, the process is exiting anyway.
            let _ = executor.run_now(EndHandOver()).await;
            if is_late {
                // Let the transfer finish: writes are paused until it does, and `SHUTDOWN ABORT`
                // may keep the node running.
                handing_over.await;
            }
        });
    }
}

/// Transfers leadership if there is a successor, so that the shard avoids an election when this
/// node closes its log. Usually [`Handover::begin_shutdown`] has already done that.
pub(crate) async fn at_exit(group: &Group) {
    let handing_over = async {
        let next = group.next_leader().await?;
        Some((next, group.transfer_to(next).await))
    };
    match timeout(HANDOVER_LIMIT, handing_over).await {
        // There is no successor, or this node is no longer the leader.
        Ok(None | Some((_, Err(ChangeError::NotLeader { .. })))) => {}
        Ok(Some((next, Ok(())))) => info!("Handed the shard over to {next}"),
        Ok(Some((_, Err(error)))) => warn!("Failed to hand the shard over: {error}"),
        Err(_) => warn!("Timed out handing the shard over"),
    }
}
