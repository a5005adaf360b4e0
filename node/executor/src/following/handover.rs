//! `FAILOVER`: a primary under `durability async` gives its office to one of its followers, and
//! follows that from then on. Nothing is lost: writes wait until the follower has everything.

use crate::connection::ConnId;
use crate::core::Pause;
use crate::executor::Executor;

/// The follower that is to be the primary.
type Target = (String, u16);

/// A handover under way.
#[derive(Debug)]
pub(crate) struct Handover {
    /// `None`: whoever has everything first.
    target: Option<Target>,
    until_ms: Option<u64>,
    /// When the time is over it happens all the same.
    is_forced: bool,
    /// This node follows the target already, which has yet to accept that.
    is_under_way: bool,
    /// The target may have lacked writes by then.
    is_lossy: bool,
    /// What `CLIENT PAUSE` has asked for.
    pause: Option<Pause>,
}

impl Handover {
    /// As `INFO` has it.
    pub fn word(&self) -> &'static str {
        match self.is_under_way {
            true => "failover-in-progress",
            false => "waiting-for-sync",
        }
    }

    /// What `CLIENT PAUSE` has asked for, while writes wait anyhow.
    pub fn pause_of_clients(&mut self) -> &mut Option<Pause> {
        &mut self.pause
    }

    fn name(&self) -> String {
        match &self.target {
            Some((host, port)) => format!("{host}:{port}"),
            None => "any replica".into(),
        }
    }
}

impl Executor {
    /// Begins to hand over, to a certain follower or to any.
    pub(crate) fn begin_handover(
        &mut self,
        target: Option<Target>,
        timeout_ms: Option<u64>,
        is_forced: bool,
    ) {
        let now_ms = self.core.now.mono_ms();
        let handover = Handover {
            target,
            until_ms: timeout_ms.map(|ms| now_ms.saturating_add(ms)),
            is_forced,
            is_under_way: false,
            is_lossy: false,
            pause: self.core.pause(),
        };
        tracing::info!("FAILOVER requested to {}.", handover.name());
        self.begin_pause(u64::MAX, false);
        self.following.handover = Some(Box::new(handover));
        self.followers.wants_acks = true;
    }

    /// Gives the handover up. `false`: there is none.
    pub(crate) fn abort_handover(&mut self, reason: &str) -> bool {
        let Some(handover) = &self.following.handover else {
            return false;
        };
        tracing::info!("FAILOVER to {} aborted: {reason}", handover.name());
        if handover.is_under_way {
            self.replica_of_nobody();
        }
        self.end_handover();
        true
    }

    /// The target has accepted, or it is given up.
    fn end_handover(&mut self) {
        if let Some(handover) = self.following.handover.take() {
            self.core.end_own_pause(handover.pause);
        }
    }

    /// Whether the target, whose stream is at offset `at`, lacks writes that it had when it was
    /// chosen.
    pub(super) fn is_target_behind(&self, at: u64) -> bool {
        let handover = self.following.handover.as_deref();
        handover.is_some_and(|handover| !handover.is_lossy)
            && at < self.core.shard.journal.position().0
    }

    /// The target is a primary now.
    pub(super) fn on_handed_over(&mut self) {
        if self.following.handover.is_some() {
            self.unblock_for_replica();
            self.end_handover();
        }
    }

    /// Looks whether the target has everything.
    pub(crate) fn handover_cron(&mut self) {
        let Some(handover) = self
            .following
            .handover
            .as_deref()
            .filter(|h| !h.is_under_way)
        else {
            return;
        };
        let (now_ms, is_forced) = (self.core.now.mono_ms(), handover.is_forced);
        let is_late = handover.until_ms.is_some_and(|at| at <= now_ms);
        if is_late && !is_forced {
            self.abort_handover("Replica never caught up before timeout");
            return;
        }
        // What this turn has written counts.
        self.flush_effects();
        let end = self.core.shard.journal.position().0;
        // Whoever loads a file still has acknowledged nothing, which may be all that there is.
        let online = self.followers.iter().filter(|(id, _)| self.is_online(*id));
        let level = online.filter(|(_, f)| f.acked == end);
        let level = level.map(|(id, f)| (crate::followers::shown::address(self, id, f), f.port));
        let mut level = level.collect::<Vec<Target>>().into_iter();
        let Some(handover) = self.following.handover.as_deref() else {
            return;
        };
        let target = match &handover.target {
            Some(target) if is_late => {
                tracing::info!(
                    "FAILOVER to {} time out exceeded, failing over.",
                    handover.name()
                );
                Some(target.clone())
            }
            Some(target) => level.find(|known| known == target),
            None => level.next(),
        };
        let Some((host, port)) = target else {
            // They say how far they are every second. To ask would move the stream's end.
            return;
        };
        if !is_late {
            tracing::info!("Failover target {host}:{port} is synced, failing over.");
        }
        if let Some(handover) = &mut self.following.handover {
            handover.is_under_way = true;
            handover.is_lossy = is_late;
            handover.target = Some((host.clone(), port));
        }
        self.replica_of(host, port);
    }

    /// A follower that can take over, if there is one at this address.
    pub(crate) fn follower_at(&self, host: &str, port: u16) -> Option<ConnId> {
        let here = |(id, f): &(ConnId, &crate::followers::Follower)| {
            f.port == port
                && crate::followers::shown::address(self, *id, f).eq_ignore_ascii_case(host)
        };
        self.followers.iter().find(here).map(|(id, _)| id)
    }
}
