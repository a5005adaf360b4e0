//! Graceful shutdown: gives replicas time to catch up, then writes the RDB file. The leader of a
//! durable shard first transfers its leadership, and a node of a durable server asks its clients to
//! reconnect.

use crate::clients::maintenance::MOVING_MS;
use crate::connection::ConnId;
use crate::connection::forward_queue::lane::Lane;
use crate::core::control::ToControl;
use crate::core::{Core, Pause, RunState};
use crate::executor::Executor;
use crate::persistence::aof::AofState;
use crate::replication::primary::{Replicas, listing};
use crate::shutdown::{
    Awaited, Pending, ShutdownOptions, may_leave_slots, report_failed_shutdown, wait_for_end,
};
use crate::{health, persistence, replication};
use holdfast_ids::NodeId;
use holdfast_raft_log::Condition;
use std::time::Duration;

/// Maximum wait for the replies to forwarded commands.
const DRAIN_MS: u64 = 2000;
/// The same for blocking commands, which may never be answered.
const BLOCKED_DRAIN_MS: u64 = 100;

/// Starts the shutdown. It completes immediately if there is no node to wait for and no control
/// thread.
pub(crate) fn begin_shutdown(ex: &mut Executor, options: ShutdownOptions, client: Option<ConnId>) {
    if ex.core.run_state != RunState::Running {
        return;
    }
    if let Some(pending) = &mut ex.shutdown {
        pending.add_client(client);
        let may_skip = matches!(
            pending.awaited(),
            Awaited::Indexes | Awaited::Clients { .. }
        );
        if may_skip && (options.now || options.force) {
            pending.end_now(&ex.core);
        }
        return wait_for_end(&mut ex.core, client);
    }
    let timeout_ms = shutdown_timeout_ms(&ex.core);
    // Replicas must also get this turn's writes.
    ex.core.expect_flushed();
    let awaited = match !options.now && timeout_ms > 0 {
        true => await_others(ex, options),
        false => None,
    };
    if let Some(awaited) = awaited {
        ex.shutdown = Some(Pending::new(&ex.core, awaited, options, timeout_ms, client));
        return wait_for_end(&mut ex.core, client);
    }
    match finish_shutdown(ex, options) {
        // Block the client, so that it gets no replies to the commands it sent after
        // `SHUTDOWN`.
        true => wait_for_end(&mut ex.core, client),
        false => client
            .into_iter()
            .for_each(|id| report_failed_shutdown(&mut ex.core, id)),
    }
}

/// Starts the work with other nodes that must precede the shutdown: transferring leadership, or
/// asking replicas to acknowledge all writes. Returns what to wait for, if anything.
fn await_others(ex: &mut Executor, options: ShutdownOptions) -> Option<Awaited> {
    let leads = ex.core.leads();
    if (leads || ex.core.shard.leadership.has_just_led(ex.core.now.mono_ms()))
        && ex.core.control.is_present()
        && !options.force
    {
        // Waiting is pointless if this node cannot answer queries either.
        if !ex.indexing.is_incomplete()
            && let Some((condition, node)) = successor_without_indexes(ex)
        {
            let node = health::address_of(&ex.core, &node);
            tracing::info!("Waiting before handing the shard over: node {node} {condition}");
            return Some(Awaited::Indexes);
        }
        ex.core.control.send(ToControl::HandOver);
        return Some(Awaited::Successor);
    }
    await_clients(ex, options, false).or_else(|| await_replicas(ex, options))
}

fn shutdown_timeout_ms(core: &Core) -> u64 {
    core.config.size("shutdown-timeout") as u64 * 1000
}

/// Asks clients to reconnect if another node can serve them. Cluster clients are not asked,
/// because each of their connections is meant for one node.
fn await_clients(ex: &mut Executor, options: ShutdownOptions, has_led: bool) -> Option<Awaited> {
    let can_move = ex.maintenance.is_used()
        && ex.core.settings.mode.is_durable_server()
        && !ex.core.leads()
        && ex.forwarding.reaches_primary(&ex.core);
    if !can_move || options.force || shutdown_timeout_ms(&ex.core) < MOVING_MS {
        return None;
    }
    ex.maintenance.announce_shutdown(&mut ex.core);
    if !ex.maintenance.awaits_clients(&ex.core) {
        return None;
    }
    tracing::info!("Waiting for clients to reconnect before shutting down.");
    Some(Awaited::Clients { has_led })
}

/// Pauses writes and asks the replicas to acknowledge them, unless they have caught up.
fn await_replicas(ex: &mut Executor, options: ShutdownOptions) -> Option<Awaited> {
    if may_end(ex, options) {
        return None;
    }
    tracing::info!("Waiting for replicas before shutting down.");
    replication::abort_handover(ex, "the server is shutting down");
    ex.replicas.ask_for_acks();
    let pause = ex.core.pause();
    // Pause writes by setting the field directly. The usual path could record the pause as one
    // requested by a client, if the server has already started a pause of its own.
    ex.core.pause = Some(Pause {
        until_ms: u64::MAX,
        all: pause.is_some_and(|pause| pause.all),
    });
    Some(Awaited::Replicas { pause })
}

/// If this node leads a shard with search indexes, and its best successor is on the way to
/// completing them, returns that node and its condition.
fn successor_without_indexes(ex: &Executor) -> Option<(Condition, NodeId)> {
    if !ex.core.leads() || !ex.core.engine.derives() {
        return None;
    }
    let status = health::shard_status(ex)?;
    let replicas = status.voters().filter(|it| Some(it.node) != status.leader);
    let best = replicas.map(|it| (status.condition_of(it), it.member.name));
    let transient = [Condition::Indexing, Condition::Behind, Condition::Loading];
    best.min().filter(|it| transient.contains(&it.0))
}

/// Starts the leadership transfer once a successor has its indexes or the wait has timed out.
fn poll_successor_indexes(ex: &mut Executor, is_late: bool) {
    if let Some((condition, node)) = successor_without_indexes(ex) {
        if !is_late {
            return;
        }
        tracing::warn!(
            "Handing the shard over although node {} {condition}, so queries will wait. A \
             higher 'shutdown-timeout' allows more time",
            health::address_of(&ex.core, &node)
        );
    }
    if let Some(pending) = &mut ex.shutdown {
        pending.await_successor(&ex.core);
        ex.core.control.send(ToControl::HandOver);
    }
}

/// Called when the control thread has finished or given up transferring leadership
/// ([`ToControl::HandOver`]). The shutdown then completes in this event loop iteration. If a
/// script is running and has not written anything, it is killed first.
pub(crate) fn end_hand_over(ex: &mut Executor) {
    if let Some(pending) = &mut ex.shutdown
        && pending.awaits_successor()
    {
        pending.end_now(&ex.core);
        ex.scripts.end_harmless();
    }
}

/// Whether the shutdown can stop waiting. All replicas must have caught up.
///
/// With `SHUTDOWN FAILOVER`, no slot migration may be about to complete either. The replica
/// that takes over must know which slots this node owns.
fn may_end(ex: &Executor, options: ShutdownOptions) -> bool {
    ex.replicas.replicas_are_caught_up(&ex.core)
        && !(options.failover && ex.migrate.awaits_claim(&ex.core))
}

/// Returns the remaining time in milliseconds that a pending shutdown waits for other nodes.
pub(crate) fn shutdown_in_ms(ex: &Executor) -> Option<u64> {
    let pending = ex.shutdown.as_ref()?;
    Some(pending.left_ms(&ex.core))
}

/// Aborts a pending shutdown. Returns whether there was one.
pub(crate) fn abort_shutdown(ex: &mut Executor) -> bool {
    let Some(pending) = ex.shutdown.take() else {
        return false;
    };
    pending.abort(&mut ex.core);
    true
}

/// Finishes a pending shutdown once the other nodes are ready or the timeout has passed.
pub(crate) fn shutdown_turn(ex: &mut Executor) {
    if let RunState::Draining { since_ms } = ex.core.run_state {
        let waited_ms = ex.core.now.mono_ms() - since_ms;
        return stop_when_drained(&mut ex.core, waited_ms);
    }
    let Some(pending) = &ex.shutdown else {
        return;
    };
    let (options, is_late) = (pending.options(), shutdown_in_ms(ex) == Some(0));
    let next = match *pending.awaited() {
        Awaited::Indexes => return poll_successor_indexes(ex, is_late),
        Awaited::Successor if !is_late => return,
        Awaited::Successor => await_clients(ex, options, true),
        Awaited::Clients { has_led } => {
            if !is_late && ex.maintenance.awaits_clients(&ex.core) {
                return;
            }
            (!has_led).then(|| await_replicas(ex, options)).flatten()
        }
        Awaited::Replicas { .. } => {
            ex.core.expect_flushed();
            if !may_end(ex, options) && !is_late {
                return;
            }
            None
        }
    };
    ex.core.expect_flushed();
    let timeout_ms = shutdown_timeout_ms(&ex.core);
    if let (Some(next), Some(pending)) = (next, &mut ex.shutdown) {
        return pending.await_next(&ex.core, next, timeout_ms);
    }
    if let Some(pending) = ex.shutdown.take()
        && !finish_shutdown(ex, options)
    {
        pending.abort(&mut ex.core);
    }
}

/// Stops the control thread unless a forwarded command is still in flight. Its client would
/// otherwise see a closed connection, and might repeat a write that has taken effect.
fn stop_when_drained(core: &mut Core, waited_ms: u64) {
    let is_awaited = |lane: &Lane| {
        let blocks = lane.commands.front().is_some_and(|it| it.blocks);
        let limit_ms = if blocks { BLOCKED_DRAIN_MS } else { DRAIN_MS };
        (lane.sent > 0 || lane.recovery.is_some()) && waited_ms < limit_ms
    };
    let queues = core.conns.iter().filter_map(|c| c.forward_queue());
    if !queues.flat_map(|it| &it.lanes).any(is_awaited) {
        core.run_state = RunState::Stopping;
        core.control.send(ToControl::Shutdown);
    }
}

/// Logs how far the replicas lag at shutdown.
fn log_replica_lag(core: &Core, replicas: &Replicas) {
    let end = core.shard.journal.position().0;
    let all = listing::replicas(core, replicas);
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

/// Completes the shutdown. Returns `false` and logs the reason if it cannot.
fn finish_shutdown(ex: &mut Executor, options: ShutdownOptions) -> bool {
    // The replicas of a durable shard already have every acknowledged write.
    if ex.core.shard.journal.slots().is_none() {
        log_replica_lag(&ex.core, &ex.replicas);
    }
    let ends = may_leave_slots(&ex.core, options) && close_files(ex, options);
    if ends && options.failover {
        replication::leave_slots_to_replica(ex);
    }
    if ends && ex.core.control.is_present() {
        let since_ms = ex.core.now.mono_ms();
        ex.core.run_state = RunState::Draining { since_ms };
        let skips = options.now || options.force || shutdown_timeout_ms(&ex.core) == 0;
        stop_when_drained(&mut ex.core, if skips { DRAIN_MS } else { 0 });
    } else if ends {
        ex.core.run_state = RunState::Done;
    } else {
        tracing::warn!(
            "Errors trying to shut down the server. Check the logs for more information."
        );
    }
    ends
}

/// Restarts the process as if it had crashed (for tests). Returns only on failure, which is
/// logged.
pub(crate) fn crash_and_recover(core: &Core, delay: Duration) {
    core.host.sleep(delay);
    let error = core.host.restart_process();
    tracing::warn!("The server cannot be restarted: {error}");
}

/// Writes and closes the persistence files. Returns whether the shutdown may proceed.
pub(crate) fn close_files(ex: &mut Executor, options: ShutdownOptions) -> bool {
    if ex.aof.state() == AofState::Waiting && ex.aof.rewriting().is_some() {
        // Refuse to exit, because the next start would look for a base file that does not exist
        // yet.
        if !options.force {
            tracing::warn!("Writing initial AOF, can't exit.");
            return false;
        }
        tracing::warn!("Writing initial AOF. Exiting anyway.");
    }
    if ex.persist.is_enabled() {
        ex.persist.cancel_background_save(&mut ex.core, &mut ex.aof);
        let has_points = ex.persist.has_points();
        let wanted = options
            .save
            .unwrap_or(has_points && !ex.replicas.lacks_data(&ex.core));
        // Skip the save if memory holds a partially loaded file, or is older than a file just
        // received.
        let is_partial = ex.persist.is_loading() || ex.core.is_standby_incomplete();
        if wanted && !is_partial && !ex.upstream.awaits_file() {
            tracing::info!("Saving the final RDB snapshot before exiting.");
            if persistence::save_now(ex).is_err() && !options.force {
                tracing::warn!("Error trying to save the DB, can't exit.");
                return false;
            }
        }
    }
    if ex.aof.state() == AofState::Waiting
        && ex.aof.rewriting().is_none()
        && let Err(e) = persistence::write_first_base(ex)
    {
        tracing::warn!("Error writing the initial AOF: {e}");
        if !options.force {
            return false;
        }
    }
    persistence::close_aof(ex);
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::control::{ControlInbox, control_queue};
    use crate::mailbox::ToExecutor;
    use crate::persistence::rdb::load::Purpose;
    use crate::shutdown::SUCCESSOR_MS;
    use crate::tests::Test;
    use holdfast_ids::ShardRole;

    /// Returns the leader of a durable shard and the inbox of its control thread.
    fn leader() -> (Test, ControlInbox) {
        let mut t = Test::new(true);
        let (control, inbox) = control_queue();
        t.ex.core.control = control;
        (t, inbox)
    }

    /// A leader that shuts down keeps serving until its successor is known, because other nodes
    /// send clients here until they know the next leader.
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
        crate::shutdown::end_hand_over(&mut t.ex);
        t.pass(0);
        assert!(matches!(inbox.try_recv(), Ok(ToControl::Shutdown)));
        // The node still answers while its Raft log is being closed, and in the last event loop
        // iteration after `Exit`.
        t.send(client, "PING\n");
        t.ex.on_message(ToExecutor::Exit);
        t.send(client, "PING\n");
        assert_eq!(t.read(client), "+PONG\n".repeat(4));
        assert_eq!(t.read(operator), "");
    }

    /// A node that has just lost leadership also delays its shutdown until its successor is known.
    /// This happens when an operator fails over to a replica and then stops this node.
    #[test]
    fn former_leader_serves_until_successor_is_known() {
        for (later_ms, ends) in [(0, false), (2000, true)] {
            let (mut t, mut inbox) = leader();
            t.ex.core.note_leader(true, None);
            t.ex.core.note_leader(false, None);
            t.ex.on_role(ShardRole::Replica, 2);
            t.pass(later_ms);
            crate::shutdown::begin_shutdown(&mut t.ex, ShutdownOptions::default(), None);
            let mut told = std::iter::from_fn(|| inbox.try_recv().ok());
            let is_over = told.any(|it| matches!(it, ToControl::Shutdown));
            assert_eq!(is_over, ends, "{later_ms} ms later");
        }
    }

    /// A shutdown waits only a limited time for a successor, because the control thread may be
    /// stuck on a hung disk.
    #[test]
    fn wait_for_successor_times_out() {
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
            crate::shutdown::begin_shutdown(&mut t.ex, options, None);
            if limit_ms > 0 {
                t.pass(limit_ms - 1);
                assert!(!is_over());
                t.pass(1);
            }
            assert!(is_over(), "{options:?}");
        }
    }

    /// A shutdown must not save partially loaded data. The load may have started while the shutdown
    /// waited for replicas.
    #[test]
    fn partially_loaded_data_is_not_saved() {
        let mut t = Test::new(false);
        t.ex.persist.enable();
        assert!(
            !crate::shutdown::close_files(&mut t.ex, ShutdownOptions::default()),
            "no disk"
        );
        t.ex.persist
            .begin_loading(&t.ex.core, &t.ex.aof, None, Purpose::Start);
        assert!(crate::shutdown::close_files(
            &mut t.ex,
            ShutdownOptions::default()
        ));
    }

    /// Each signal has its own shutdown directive. `force` in `shutdown-on-sigterm` must not apply
    /// to Ctrl-C, where it would let the server exit after a failed save and lose data.
    #[test]
    fn each_signal_has_a_directive() {
        for interrupted in [false, true] {
            let mut t = Test::with(false, &[("shutdown-on-sigterm", "force")]);
            t.ex.persist.enable();
            // The test has no disk, so the final save fails.
            t.ex.on_message(ToExecutor::Shutdown { interrupted });
            assert_eq!(t.ex.core.run_state() == RunState::Running, interrupted);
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
