//! The tasks of a group: the leadership and its leases, the way of proposals into openraft, snapshots and
//! the cutting of the log, and a witness's short leaderships.

mod compaction;
mod leadership;
mod proposals;
mod witness;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft_rt::Instant as _;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::clock::promised_now;
use crate::greet::greet;
use crate::group::Core;
use crate::members;
use crate::propose::Pending;
use crate::repair;
use crate::rt;
use crate::scrub;
use crate::succeed::succeed;
use crate::ticks::{self, Cadence};
use crate::types::Role;
use compaction::cut;
pub use leadership::is_alone;
use leadership::{confirm, leader_term, leadership};
use proposals::pump;
use witness::witness;

/// How often things are looked at that are soon over.
const POLL: Duration = Duration::from_millis(40);
/// If a vote takes longer to write, openraft's clock stands still until it is there.
const SLOW_VOTE: Duration = Duration::from_secs(2);
/// A node that does not serve for so many election time-outs after it was elected has another one lead.
const ABSENT: u32 = 4;

/// Starts a group's tasks.
pub fn spawn(core: &Arc<Core>, proposals: mpsc::UnboundedReceiver<Option<Pending>>) {
    rt::spawn(pump(core.clone(), proposals));
    rt::spawn(leadership(core.clone()));
    rt::spawn(pace(core.clone()));
    rt::spawn(cut(core.clone()));
    rt::spawn(load(core.clone()));
    rt::spawn(greet(core.clone()));
    rt::spawn(confirm(core.clone()));
    rt::spawn(forget_promises(core.clone()));
    rt::spawn(scrub::run(core.clone()));
    match core.config.role {
        Role::Data => {
            rt::spawn(unmute(core.clone()));
            rt::spawn(members::tend(core.clone()));
            rt::spawn(succeed(core.clone()));
        }
        Role::Witness => {
            rt::spawn(witness(core.clone()));
        }
    }
}

/// Lets a data node stand for election once no promise of an earlier incarnation can be broken by it, and
/// its log is repaired.
async fn unmute(core: Arc<Core>) {
    repair::run(&core).await;
    if let Some(until) = core.candidacy.mute_until {
        let me = core.config.me;
        // The only voter has promised nobody anything.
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

/// What earlier incarnations have promised is over some time.
async fn forget_promises(core: Arc<Core>) {
    let Some(until) = core.candidacy.mute_until else {
        return;
    };
    sleep(until.saturating_duration_since(promised_now())).await;
    if let Err(error) = core.promises.forget_earlier().await {
        // The next start is silent for longer than it need be.
        tracing::debug!(shard = %core.config.shard, "the length of promises is not noted: {error}");
    }
}

impl Core {
    /// The time until the next tick: a moment at which a leader may have to say that it is there, and at which things are
    /// looked at that no event announces. What all groups of a process do again and again they do at these moments: a
    /// process that has nothing to do is woken up once for all of it.
    pub fn until_tick(&self) -> Duration {
        ticks::until(self.clock.now(), self.config.tick())
    }

    /// Sleeps until the first tick after `time`.
    pub async fn doze(&self, time: Duration) {
        let due = self.clock.now().after(time);
        sleep(time + ticks::until(due, self.config.tick())).await;
    }
}

/// Has a leader tell the others that it is there, and openraft look at its time-outs only where one may run out.
///
/// openraft's own clock would do both. But it wakes the process up sixty times a second for a heartbeat every 80 ms, and
/// for time-outs that each heartbeat puts off.
async fn pace(core: Arc<Core>) {
    let mut heartbeats = Cadence::default();
    loop {
        sleep(core.until_tick()).await;
        if core.stopping.load(Ordering::Relaxed) {
            return;
        }
        let (now, tick) = (core.clock.now(), core.config.tick());
        let leads = leader_term(&core, &core.metrics()).is_some();
        // openraft does nothing else while a vote is being written, which may take days where the
        // disk is full. Its clock would fill the queue of its own messages. It adds one itself once
        // the vote is there, and would wait for ever for room.
        let waits = core.log.is_voting_for(SLOW_VOTE);
        let is_timed = !leads && !waits && !core.heeds(now);
        core.raft.runtime_config().tick(is_timed);
        let left = ticks::until(now, tick);
        if leads
            && core.leases.speaks.load(Ordering::Relaxed)
            && heartbeats.is_due(now, left, tick, core.config.heartbeat)
            && core.raft.trigger().heartbeat().await.is_err()
        {
            return;
        }
    }
}

/// Has the state machine load each snapshot that has come, also if no entry comes after it.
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
            // It has stopped.
            Err(_) => return,
        }
    }
}
