//! The end of the process, in order: followers are given a moment to catch up, and the RDB file is
//! written. A durable shard gets another leader first.

use crate::connection::ConnId;
use crate::core::control::ToControl;
use crate::core::{Ending, Pause};
use crate::executor::Executor;
use crate::followers::shown::replicas;
use crate::persist::log::LogState;
use crate::upkeep::shutdown::{
    Awaited, Pending, ShutdownOptions, may_leave_slots, tell_of_shutdown, wait_for_end,
};
use std::time::Duration;

impl Executor {
    /// Begins to end the process: at once if nobody has to be waited for and there is no control thread.
    pub fn begin_shutdown(&mut self, options: ShutdownOptions, client: Option<ConnId>) {
        if self.core.ending != Ending::Running {
            return;
        }
        if let Some(pending) = &mut self.shutdown {
            pending.add_client(client);
            return wait_for_end(&mut self.core, client);
        }
        let timeout_ms = self.core.config.size("shutdown-timeout") as u64 * 1000;
        // What this turn has written counts.
        self.flush_effects();
        let awaited = match !options.now && timeout_ms > 0 {
            true => self.await_others(options),
            false => None,
        };
        if let Some(awaited) = awaited {
            self.shutdown = Some(Pending::new(
                &self.core, awaited, options, timeout_ms, client,
            ));
            return wait_for_end(&mut self.core, client);
        }
        match self.finish_shutdown(options) {
            // It is to hear no answer to what it has sent behind that.
            true => wait_for_end(&mut self.core, client),
            false => client
                .into_iter()
                .for_each(|id| tell_of_shutdown(&mut self.core, id)),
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
        self.followers.ask_for_acks();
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
            && pending.awaits_successor()
        {
            pending.end_now(&self.core);
            self.scripts.end_harmless();
        }
    }

    /// Whether nobody has to be waited for. A replica that is to take over has to know which slots
    /// are this node's.
    fn may_end(&self, options: ShutdownOptions) -> bool {
        self.followers.followers_are_level(&self.core)
            && !(options.failover && self.migrate.awaits_claim(&self.core))
    }

    /// How long an end under way waits for other nodes yet, in milliseconds.
    pub(crate) fn shutdown_in_ms(&self) -> Option<u64> {
        let pending = self.shutdown.as_ref()?;
        Some(pending.left_ms(&self.core))
    }

    /// Gives up an end that waits. Whether there was one.
    pub(crate) fn abort_shutdown(&mut self) -> bool {
        let Some(pending) = self.shutdown.take() else {
            return false;
        };
        pending.abort(&mut self.core);
        true
    }

    /// Ends the process once everybody waited for is there, or the time is over.
    pub(crate) fn shutdown_turn(&mut self) {
        let Some(pending) = &self.shutdown else {
            return;
        };
        let (options, is_late) = (pending.options(), self.shutdown_in_ms() == Some(0));
        if pending.awaits_successor() && !is_late {
            return;
        }
        self.flush_effects();
        if !self.may_end(options) && !is_late {
            return;
        }
        if let Some(pending) = self.shutdown.take()
            && !self.finish_shutdown(options)
        {
            pending.abort(&mut self.core);
        }
    }

    /// Says how far the replicas are that will be left alone.
    fn tell_of_replicas(&self) {
        let end = self.core.shard.journal.position().0;
        let all = replicas(&self.core, &self.followers);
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

    /// Whether the process ends. If not, the log says why.
    fn finish_shutdown(&mut self, options: ShutdownOptions) -> bool {
        // Those of a durable shard have all that was acknowledged.
        if self.core.shard.journal.slots().is_none() {
            self.tell_of_replicas();
        }
        let ends = may_leave_slots(&self.core, options) && self.close_files(options);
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

    /// Starts the program anew (for tests), as if it had crashed. Returns only if that fails; the
    /// log says why.
    pub(crate) fn crash_and_recover(&mut self, delay: Duration) {
        self.core.host.sleep(delay);
        let error = self.core.host.restart_process();
        tracing::warn!("The server cannot be started anew: {error}");
    }

    /// Writes what is to be on the disk. Whether that has succeeded, or does not matter.
    fn close_files(&mut self, options: ShutdownOptions) -> bool {
        if self.aof.state() == LogState::Waiting && self.aof.rewriting().is_some() {
            // The next start would look for a file that is not there yet.
            if !options.force {
                tracing::warn!("Writing initial AOF, can't exit.");
                return false;
            }
            tracing::warn!("Writing initial AOF. Exiting anyway.");
        }
        if self.persist.is_enabled() {
            self.persist
                .cancel_background_save(&mut self.core, &mut self.aof);
            let has_points = self.persist.has_points();
            let wanted = options
                .save
                .unwrap_or(has_points && !self.followers.lacks_data(&self.core));
            // Memory has half of what is in a file, or less than a file that has just come.
            if wanted && !self.is_loading() && !self.following.awaits_file() {
                tracing::info!("Saving the final RDB snapshot before exiting.");
                if self.save_now().is_err() && !options.force {
                    tracing::warn!("Error trying to save the DB, can't exit.");
                    return false;
                }
            }
        }
        if self.aof.state() == LogState::Waiting
            && self.aof.rewriting().is_none()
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
    use crate::upkeep::shutdown::SUCCESSOR_MS;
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
        t.ex.persist
            .begin_loading(&t.ex.core, &t.ex.aof, None, Purpose::Start);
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
