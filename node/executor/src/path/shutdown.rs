//! The end of the process, in order: followers are given a moment to catch up, and the RDB file is
//! written. A durable shard gets another leader first.

use crate::connection::{ConnId, State};
use crate::core::control::ToControl;
use crate::core::{Ending, Pause};
use crate::executor::Executor;
use crate::followers::shown::replicas;
use crate::persist::log::LogState;
use std::time::Duration;

/// A leader waits for its successor for so long at most. It takes longer only if the control thread
/// waits for a disk. Some service managers kill a process after 10 s.
const SUCCESSOR_MS: u64 = 5000;

/// How to end: the options of `SHUTDOWN`, or of the directive for the signal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShutdownOptions {
    /// Whether to save whatever `save` says; if nothing is said here, `save` decides.
    pub save: Option<bool>,
    /// Nobody is waited for.
    pub now: bool,
    /// Not even a failed save keeps the process alive.
    pub force: bool,
    /// A primary with slots stays: without it the cluster may be down.
    pub safe: bool,
    /// In a cluster, a replica that has everything takes over.
    pub failover: bool,
}

impl ShutdownOptions {
    /// As `shutdown-on-sigint` and `shutdown-on-sigterm` have them.
    pub(crate) fn from_directive(words: &str) -> Self {
        let mut options = ShutdownOptions::default();
        for word in words.split_whitespace() {
            match word {
                "save" => options.save = Some(true),
                "nosave" => options.save = Some(false),
                "now" => options.now = true,
                "force" => options.force = true,
                "safe" => options.safe = true,
                "failover" => options.failover = true,
                _ => {}
            }
        }
        options
    }
}

/// An end that waits for other nodes.
#[derive(Debug)]
pub(crate) struct Pending {
    awaited: Awaited,
    options: ShutdownOptions,
    until_ms: u64,
    /// Who waits for it, and is told when it comes to nothing.
    clients: Vec<ConnId>,
}

/// Which nodes an end waits for.
#[derive(Debug)]
enum Awaited {
    /// Followers, until they have everything. Writes wait with it.
    Followers {
        /// What `CLIENT PAUSE` has asked for.
        pause: Option<Pause>,
    },
    /// The next leader of this node's durable shard, until all know it. Clients are served
    /// meanwhile, or redirected.
    Successor,
}

impl Pending {
    /// What `CLIENT PAUSE` has asked for, if writes wait anyhow.
    pub(crate) fn pause_of_clients(&mut self) -> Option<&mut Option<Pause>> {
        match &mut self.awaited {
            Awaited::Followers { pause } => Some(pause),
            Awaited::Successor => None,
        }
    }
}

impl Executor {
    /// Begins to end the process: at once if nobody has to be waited for and there is no control thread.
    pub fn begin_shutdown(&mut self, options: ShutdownOptions, client: Option<ConnId>) {
        if self.core.ending != Ending::Running {
            return;
        }
        if let Some(pending) = &mut self.shutdown {
            pending.clients.extend(client);
            return self.wait_for_end(client);
        }
        let timeout_ms = self.core.config.size("shutdown-timeout") as u64 * 1000;
        // What this turn has written counts.
        self.flush_effects();
        let awaited = match !options.now && timeout_ms > 0 {
            true => self.await_others(options),
            false => None,
        };
        if let Some(awaited) = awaited {
            let limit_ms = match awaited {
                Awaited::Followers { .. } => timeout_ms,
                Awaited::Successor => timeout_ms.min(SUCCESSOR_MS),
            };
            self.shutdown = Some(Pending {
                awaited,
                options,
                until_ms: self.core.now.mono_ms() + limit_ms,
                clients: client.into_iter().collect(),
            });
            return self.wait_for_end(client);
        }
        match self.finish_shutdown(options) {
            // It is to hear no answer to what it has sent behind that.
            true => self.wait_for_end(client),
            false => client.into_iter().for_each(|id| self.tell_of_shutdown(id)),
        }
    }

    /// Tells other nodes what the end waits for. Returns which, if there are any.
    fn await_others(&mut self, options: ShutdownOptions) -> Option<Awaited> {
        let leads = self.core.leads();
        if (leads
            || self
                .core
                .shard
                .leadership
                .has_just_led(self.core.now.mono_ms()))
            && self.core.control.is_present()
            && !options.force
        {
            self.core.control.send(ToControl::HandOver);
            return Some(Awaited::Successor);
        }
        if self.may_end(options) {
            return None;
        }
        tracing::info!("Waiting for replicas before shutting down.");
        self.abort_handover("the server is shutting down");
        self.followers.wants_acks = true;
        let pause = self.core.pause();
        // Not as one that clients have asked for, though another one of the server's own may be
        // under way.
        self.core.pause = Some(Pause {
            until_ms: u64::MAX,
            all: pause.is_some_and(|pause| pause.all),
        });
        Some(Awaited::Followers { pause })
    }

    /// The control thread has done what [`ToControl::HandOver`] asks for, or cannot: the process
    /// ends with this turn. A script that has written nothing ends before.
    pub fn end_hand_over(&mut self) {
        if let Some(pending) = &mut self.shutdown
            && matches!(pending.awaited, Awaited::Successor)
        {
            pending.until_ms = self.core.now.mono_ms();
            self.end_harmless_script();
        }
    }

    /// Whether nobody has to be waited for. A replica that is to take over has to know which slots
    /// are this node's.
    fn may_end(&self, options: ShutdownOptions) -> bool {
        self.followers_are_level() && !(options.failover && self.awaits_claim())
    }

    /// Whether the process is about to end.
    pub(crate) fn is_stopping(&self) -> bool {
        self.shutdown.is_some() || self.core.ending != Ending::Running
    }

    fn wait_for_end(&mut self, client: Option<ConnId>) {
        if let Some(c) = client.and_then(|id| self.core.conns.get_mut(id)) {
            c.state = State::Ending;
        }
    }

    /// How long an end under way waits for other nodes yet, in milliseconds.
    pub(crate) fn shutdown_in_ms(&self) -> Option<u64> {
        let pending = self.shutdown.as_ref()?;
        Some(pending.until_ms.saturating_sub(self.core.now.mono_ms()))
    }

    /// Gives up an end that waits. Whether there was one.
    pub(crate) fn abort_shutdown(&mut self) -> bool {
        let Some(pending) = self.shutdown.take() else {
            return false;
        };
        self.go_on_running(pending);
        true
    }

    /// An end that has waited comes to nothing.
    fn go_on_running(&mut self, pending: Pending) {
        if let Awaited::Followers { pause } = pending.awaited {
            self.core.end_own_pause(pause);
        }
        for id in pending.clients {
            self.tell_of_shutdown(id);
        }
    }

    /// Ends the process once everybody waited for is there, or the time is over.
    pub(crate) fn shutdown_turn(&mut self) {
        let Some(pending) = &self.shutdown else {
            return;
        };
        let (options, is_late) = (pending.options, self.shutdown_in_ms() == Some(0));
        if matches!(pending.awaited, Awaited::Successor) && !is_late {
            return;
        }
        self.flush_effects();
        if !self.may_end(options) && !is_late {
            return;
        }
        if let Some(pending) = self.shutdown.take()
            && !self.finish_shutdown(options)
        {
            self.go_on_running(pending);
        }
    }

    /// Says how far the replicas are that will be left alone.
    fn tell_of_replicas(&self) {
        let end = self.core.shard.journal.position().0;
        let all = replicas(self);
        let lagging = all.iter().filter(|replica| replica.acked != end);
        let mut behind = 0;
        for replica in lagging {
            behind += 1;
            tracing::info!(
                "Lagging replica {}:{} reported offset {} behind master, lag={}, state={}.",
                replica.host,
                replica.port,
                end.saturating_sub(replica.acked),
                replica.lag_s,
                replica.state
            );
        }
        if !all.is_empty() {
            tracing::info!(
                "{} of {} replicas are in sync when shutting down.",
                all.len() - behind,
                all.len()
            );
        }
    }

    fn tell_of_shutdown(&mut self, id: ConnId) {
        match self.core.conns.get_mut(id) {
            Some(c) => c.state = State::Ready,
            None => return,
        }
        self.core
            .reply_error(id, "ERR Errors trying to SHUTDOWN. Check logs.");
        self.core.mark_dirty(id);
        // It may have sent more behind that.
        self.core.postponed.unblock(id);
    }

    /// Whether the process ends. If not, the log says why.
    fn finish_shutdown(&mut self, options: ShutdownOptions) -> bool {
        // Those of a durable shard have all that was acknowledged.
        if self.core.shard.journal.slots().is_none() {
            self.tell_of_replicas();
        }
        let ends = self.may_leave_slots(options) && self.close_files(options);
        if ends && options.failover {
            self.leave_slots_to_replica();
        }
        if ends && self.core.control.is_present() {
            self.core.ending = Ending::Stopping;
            self.core.control.send(ToControl::Shutdown);
        } else if ends {
            self.core.ending = Ending::Done;
        } else {
            tracing::warn!(
                "Errors trying to shut down the server. Check the logs for more information."
            );
        }
        ends
    }

    /// Whether the cluster can do without this node, or has to. A durable shard's primary hands its office over.
    fn may_leave_slots(&self, options: ShutdownOptions) -> bool {
        let routing = self
            .core
            .shard
            .routing
            .as_deref()
            .filter(|_| !self.core.settings.quorum);
        let serves =
            routing.is_some_and(|it| !self.core.follows() && !it.slots_of(&it.me).is_empty());
        if !options.safe || !serves {
            return true;
        }
        tracing::warn!(
            "This is a voting primary. Shutting down may cause the cluster to go down. {}",
            if options.force {
                "Exit anyway."
            } else {
                "Can't exit."
            }
        );
        options.force
    }

    /// Starts the program anew (for tests), as if it had crashed. Returns only if that fails; the
    /// log says why.
    pub(crate) fn crash_and_recover(&mut self, delay: Duration) {
        self.core.host.sleep(delay);
        let error = self.core.host.restart_process();
        tracing::warn!("The server cannot be started anew: {error}");
    }

    /// Writes what is to be on the disk. Whether that has succeeded, or does not matter.
    fn close_files(&mut self, options: ShutdownOptions) -> bool {
        if self.log.state == LogState::Waiting && self.log.rewriting().is_some() {
            // The next start would look for a file that is not there yet.
            if !options.force {
                tracing::warn!("Writing initial AOF, can't exit.");
                return false;
            }
            tracing::warn!("Writing initial AOF. Exiting anyway.");
        }
        if self.persist.is_enabled() {
            self.cancel_background_save();
            let has_points = self.persist.has_points();
            let wanted = options.save.unwrap_or(has_points && !self.lacks_data());
            // Memory has half of what is in a file, or less than a file that has just come.
            if wanted && !self.is_loading() && !self.awaits_file() {
                tracing::info!("Saving the final RDB snapshot before exiting.");
                if self.save_now().is_err() && !options.force {
                    tracing::warn!("Error trying to save the DB, can't exit.");
                    return false;
                }
            }
        }
        if self.log.state == LogState::Waiting
            && self.log.rewriting().is_none()
            && let Err(e) = self.write_first_base()
        {
            tracing::warn!("Error writing the initial AOF: {e}");
            if !options.force {
                return false;
            }
        }
        self.close_log();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::control::{ControlInbox, control_queue};
    use crate::persist::load::Purpose;
    use crate::seam::ToExecutor;
    use crate::tests::Test;
    use holdfast_ids::ShardRole;

    /// The leader of a durable shard, and what it tells its control thread.
    fn leader() -> (Test, ControlInbox) {
        let mut t = Test::new(true);
        let (control, inbox) = control_queue();
        t.ex.core.control = control;
        (t, inbox)
    }

    /// Other nodes send clients here until they know who leads next.
    #[test]
    fn a_leader_serves_until_its_successor_is_known() {
        let (mut t, mut inbox) = leader();
        let (client, operator) = (t.connect(), t.connect());
        t.send(operator, "SHUTDOWN\nPING\n");
        assert!(matches!(inbox.try_recv(), Ok(ToControl::HandOver)));
        t.send(client, "PING\n");
        t.ex.on_role(ShardRole::Replica, 2);
        t.pass(1000);
        t.send(client, "PING\n");
        assert!(inbox.try_recv().is_err(), "the others have yet to hear it");
        t.ex.end_hand_over();
        t.pass(0);
        assert!(matches!(inbox.try_recv(), Ok(ToControl::Shutdown)));
        // The log is being closed, and then the driver has its last turn.
        t.send(client, "PING\n");
        t.ex.on_message(ToExecutor::Exit);
        t.send(client, "PING\n");
        assert_eq!(t.read(client), "+PONG\n".repeat(4));
        assert_eq!(t.read(operator), "");
    }

    /// Somebody has had a replica take over, to stop this node then.
    #[test]
    fn a_node_that_has_just_led_goes_on_until_its_successor_is_known() {
        for (later_ms, ends) in [(0, false), (2000, true)] {
            let (mut t, mut inbox) = leader();
            t.ex.core.note_leader(true, None);
            t.ex.core.note_leader(false, None);
            t.ex.on_role(ShardRole::Replica, 2);
            t.pass(later_ms);
            t.ex.begin_shutdown(ShutdownOptions::default(), None);
            let mut told = std::iter::from_fn(|| inbox.try_recv().ok());
            let is_over = told.any(|it| matches!(it, ToControl::Shutdown));
            assert_eq!(is_over, ends, "{later_ms} ms later");
        }
    }

    /// The control thread may wait for a disk that hangs.
    #[test]
    fn a_leader_waits_for_its_successor_only_so_long() {
        let wait = ShutdownOptions::default();
        let now = ShutdownOptions { now: true, ..wait };
        let force = ShutdownOptions {
            force: true,
            ..wait
        };
        for (options, limit_ms) in [(wait, SUCCESSOR_MS), (now, 0), (force, 0)] {
            let (mut t, mut inbox) = leader();
            let mut is_over = || {
                let mut told = std::iter::from_fn(|| inbox.try_recv().ok());
                told.any(|it| matches!(it, ToControl::Shutdown))
            };
            t.ex.begin_shutdown(options, None);
            if limit_ms > 0 {
                t.pass(limit_ms - 1);
                assert!(!is_over());
                t.pass(1);
            }
            assert!(is_over(), "{options:?}");
        }
    }

    /// It may have been begun while replicas were waited for.
    #[test]
    fn half_of_a_file_is_not_saved() {
        let mut t = Test::new(false);
        t.ex.persist.enable();
        assert!(!t.ex.close_files(ShutdownOptions::default()), "no disk");
        t.ex.begin_loading(None, Purpose::Start);
        assert!(t.ex.close_files(ShutdownOptions::default()));
    }

    /// Who has only the one for SIGTERM say `force` does not lose data by Ctrl-C.
    #[test]
    fn each_signal_has_a_directive() {
        for interrupted in [false, true] {
            let mut t = Test::with(false, &[("shutdown-on-sigterm", "force")]);
            t.ex.persist.enable();
            // There is no disk.
            t.ex.on_message(ToExecutor::Shutdown { interrupted });
            assert_eq!(t.ex.core.ending() == Ending::Running, interrupted);
        }
    }

    #[test]
    fn directives() {
        assert_eq!(
            ShutdownOptions::from_directive("default"),
            ShutdownOptions::default()
        );
        assert_eq!(
            ShutdownOptions::from_directive("nosave now force"),
            ShutdownOptions {
                save: Some(false),
                now: true,
                force: true,
                ..ShutdownOptions::default()
            }
        );
    }
}
