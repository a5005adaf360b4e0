//! The background tasks of a group. They manage leadership and leases, submit proposals to
//! openraft, take snapshots and compact the log. They also run the brief leaderships of a witness
//! (a voter that stores the log but no data).

mod compaction;
mod leadership;
mod probe;
mod proposals;
mod stall;
pub(crate) mod witness;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft_rt::Instant as _;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::clock::promised_now;
use crate::failover::{succeed, watch_silence};
use crate::greet::greet;
use crate::group::Core;
use crate::log::hang::{Finding, HANG, HangDetector, SAMPLE_INTERVAL};
use crate::members;
use crate::propose::Pending;
use crate::repair;
use crate::rt;
use crate::scrub;
use crate::ticks::{self, Cadence};
use crate::types::Role;
use compaction::cut;
pub use compaction::{Claim, Pressure, Reservation, Room, Turn, space_and_share};
pub use leadership::is_alone;
use leadership::{confirm, leader_term, leadership};
use probe::probe;
use proposals::pump;
use witness::witness;

/// Polling interval for short-lived conditions.
const POLL: Duration = Duration::from_millis(40);
/// Number of election timeouts after which a leader that cannot serve transfers leadership.
const UNAVAILABLE_ELECTION_TIMEOUTS: u32 = 4;

/// Spawns the background tasks that a member needs to vote and to follow a leader.
pub fn spawn(core: &Arc<Core>, proposals: mpsc::UnboundedReceiver<Option<Pending>>) {
    rt::spawn(pump(core.clone(), proposals));
    rt::spawn(leadership(core.clone()));
    rt::spawn(load(core.clone()));
    rt::spawn(greet(core.clone()));
    rt::spawn(confirm(core.clone()));
    rt::spawn(forget_promises(core.clone()));
    rt::spawn(watch_disk(core.clone()));
    rt::spawn(core.snapshots.attachments().clone().remove_until_closed());
}

/// Spawns the remaining tasks, once the `App` has loaded its state. Until then, a data node does
/// not stand for election.
pub fn spawn_after_load(core: &Arc<Core>) {
    rt::spawn(cut(core.clone()));
    rt::spawn(scrub::run(core.clone()));
    match core.config.role {
        Role::Data => {
            rt::spawn(unmute(core.clone()));
            rt::spawn(members::tend(core.clone()));
            rt::spawn(succeed(core.clone()));
            rt::spawn(watch_silence(core.clone()));
            rt::spawn(probe(core.clone()));
        }
        Role::Witness => {
            rt::spawn(witness(core.clone()));
        }
    }
}

/// Allows a data node to stand for election after startup. First waits until its log is repaired,
/// and until any promise not to vote that it made to a leader before the restart has expired.
async fn unmute(core: Arc<Core>) {
    repair::run(&core).await;
    if let Some(until) = core.candidacy.mute_until {
        let me = core.config.me;
        // A sole voter has promised nothing to another leader, so it need not wait.
        let others = core.raft.with_raft_state(move |state| {
            state
                .membership_state
                .effective()
                .voter_ids()
                .any(|voter| voter != me)
        });
        if others.await.unwrap_or(true) {
            sleep(until.saturating_duration_since(promised_now())).await;
        }
    }
    core.candidacy.allow_standing();
    core.wake.notify_one();
}

/// Before a restart, this node may have promised a leader not to vote for some time. Waits until
/// that time has passed, then removes the old promise duration from disk so that the next start
/// does not wait for it again.
async fn forget_promises(core: Arc<Core>) {
    let Some(until) = core.candidacy.mute_until else {
        return;
    };
    sleep(until.saturating_duration_since(promised_now())).await;
    if let Err(error) = core.promises.forget_earlier().await {
        // Harmless: the next start only waits longer than necessary before voting.
        tracing::debug!(shard = %core.config.shard, "cannot persist the promise duration: {error}");
    }
}

/// Detects that the log's disk hangs, and that it has recovered.
async fn watch_disk(core: Arc<Core>) {
    let (mut detector, shard) = (HangDetector::default(), core.config.shard);
    let probes = &core.server.scrub_counters().probes;
    while !core.stopping.load(Ordering::Relaxed) {
        let began = core.clock.now();
        core.doze(SAMPLE_INTERVAL).await;
        let elapsed = core.clock.now().since(began);
        match detector.poll(core.log.activity(), probes, Instant::now(), elapsed) {
            Some(Finding::ProbeIsDue) => core.log.probe(),
            Some(Finding::Hangs) => tracing::error!(
                %shard,
                "The disk hangs: a write to {} has not completed in {} s. This node is not ready \
                 until the disk recovers",
                core.config.dir.display(),
                HANG.as_secs()
            ),
            Some(Finding::Recovered) => tracing::info!(%shard, "The disk responds again"),
            None => {}
        }
    }
}

impl Core {
    /// Returns the time until the next tick. On a tick, a leader may send heartbeats, and
    /// conditions that have no notification are polled. All groups in a process run their periodic
    /// work on the same ticks, so an idle process wakes up only once for all of it.
    pub fn until_tick(&self) -> Duration {
        ticks::until(self.clock.now(), self.config.tick())
    }

    /// Sleeps until the first tick after `time`.
    pub async fn doze(&self, time: Duration) {
        let due = self.clock.now().after(time);
        sleep(time + ticks::until(due, self.config.tick())).await;
    }

    /// Like [`Core::doze`], but returns `false` as soon as the group stops.
    pub async fn rest(&self, time: Duration) -> bool {
        let mut stopped = self.stopped.subscribe();
        tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => false,
            () = self.doze(time) => true,
        }
    }
}

/// Triggers heartbeats until this node no longer leads. openraft's own timer would wake the process
/// between ticks.
async fn pace(core: Arc<Core>) {
    let mut heartbeats = Cadence::default();
    loop {
        sleep(core.until_tick()).await;
        if core.stopping.load(Ordering::Relaxed) || leader_term(&core, &core.metrics()).is_none() {
            return;
        }
        let (now, tick) = (core.clock.now(), core.config.tick());
        let left = ticks::until(now, tick);
        if core.leases.speaks.load(Ordering::Relaxed)
            && heartbeats.is_due(now, left, tick, core.config.heartbeat)
            && core.raft.trigger().heartbeat().await.is_err()
        {
            return;
        }
    }
}

/// Makes the state machine load each received snapshot, even if no entry follows it.
async fn load(core: Arc<Core>) {
    loop {
        core.applied.unloaded.notified().await;
        if core.stopping.load(Ordering::Relaxed) {
            return;
        }
        let loading = core
            .raft
            .with_state_machine(|machine| Box::pin(async move { machine.load().await }));
        match loading.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                return core
                    .log
                    .fail(format!("a snapshot cannot be loaded: {error}"));
            }
            // openraft has stopped.
            Err(_) => return,
        }
    }
}
