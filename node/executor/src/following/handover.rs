//! `FAILOVER`: a primary under `durability async` gives its leadership to one of its followers, and
//! follows that from then on. Nothing is lost: writes wait until the follower has everything.

use super::Following;
use crate::core::{Core, Pause};

/// The follower that is to be the primary.
pub(crate) type Target = (String, u16);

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

    /// Its target, for the log.
    pub fn name(&self) -> String {
        match &self.target {
            Some((host, port)) => format!("{host}:{port}"),
            None => "any replica".into(),
        }
    }

    /// Whether this node follows the target already.
    pub fn is_under_way(&self) -> bool {
        self.is_under_way
    }

    pub fn is_late(&self, now_ms: u64) -> bool {
        self.until_ms.is_some_and(|at| at <= now_ms)
    }

    /// Whether it happens all the same when it is late.
    pub fn is_forced(&self) -> bool {
        self.is_forced
    }
}

impl Following {
    /// Writes wait from now on. `pause`: what `CLIENT PAUSE` has asked for.
    pub(crate) fn begin_handover(
        &mut self,
        core: &Core,
        target: Option<Target>,
        timeout_ms: Option<u64>,
        is_forced: bool,
        pause: Option<Pause>,
    ) {
        let now_ms = core.now.mono_ms();
        let handover = Handover {
            target,
            until_ms: timeout_ms.map(|ms| now_ms.saturating_add(ms)),
            is_forced,
            is_under_way: false,
            is_lossy: false,
            pause,
        };
        tracing::info!("FAILOVER requested to {}.", handover.name());
        self.handover = Some(Box::new(handover));
    }

    /// The target has accepted, or it is given up.
    pub(crate) fn end_handover(&mut self, core: &mut Core) {
        if let Some(handover) = self.handover.take() {
            core.end_own_pause(handover.pause);
        }
    }

    /// Whether the target, whose stream is at offset `at`, lacks writes that it had when it was
    /// chosen.
    pub(crate) fn is_target_behind(&self, core: &Core, at: u64) -> bool {
        let handover = self.handover.as_deref();
        handover.is_some_and(|handover| !handover.is_lossy) && at < core.shard.journal.position().0
    }

    /// Whom this node follows from now on, if any. `level`: the followers that have everything.
    pub(crate) fn choose_target(&mut self, level: Vec<Target>, is_late: bool) -> Option<Target> {
        let mut level = level.into_iter();
        let handover = self.handover.as_deref()?;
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
        // They say how far they are every second. To ask would move the stream's end.
        let (host, port) = target?;
        if !is_late {
            tracing::info!("Failover target {host}:{port} is synced, failing over.");
        }
        if let Some(handover) = &mut self.handover {
            handover.is_under_way = true;
            handover.is_lossy = is_late;
            handover.target = Some((host.clone(), port));
        }
        Some((host, port))
    }
}
