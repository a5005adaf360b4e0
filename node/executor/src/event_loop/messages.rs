//! The driver's interface to a turn: sets the time, delivers messages from the control thread, and
//! collects the connections that have output.

use crate::connection::ConnId;
use crate::core::RunState;
use crate::core::host::Now;
use crate::core::routing::Routing;
use crate::durability::exec::own_slots;
use crate::executor::Executor;
use crate::mailbox::ToExecutor;
use crate::replication::role::role_name;
use crate::shutdown::ShutdownOptions;
use crate::{forwarding, persistence, pipeline, replication, shutdown};

impl Executor {
    /// Starts a turn at time `now`.
    pub fn begin_turn(&mut self, now: Now) {
        self.core.observe_turn();
        self.core.set_time(now);
        if self.core.shard.gated {
            (self.forwarding.read_requests).settle(&self.core, self.scripts.is_paused());
        }
    }

    /// Handles a message from the control thread.
    pub fn on_message(&mut self, message: ToExecutor) {
        let Some(message) = self.keep_message(message) else {
            return;
        };
        match message {
            ToExecutor::Wake | ToExecutor::Client(..) => {}
            ToExecutor::Routing(table) => {
                let before = self.core.shard.routing.clone();
                let is_same = before.as_ref().is_some_and(|it| it.shares_runs(&table));
                if self.core.settings.mode.is_cluster() && !is_same {
                    self.core.engine.set_slot_run_ends(table.run_ends());
                }
                if let Some(before) = before.filter(|it| !it.shares_owners(&table)) {
                    let owner = |table: &Routing, slot| table.owner(slot).map(|it| it.node);
                    let has_moved = |slot| owner(&before, slot) != owner(&table, slot);
                    self.core.observer.reset_moved_slots(has_moved);
                    let is_mine = |slot| owner(&table, slot) == Some(table.me);
                    self.watchers
                        .break_watches_in(&mut self.core, |slot| has_moved(slot) && !is_mine(slot));
                }
                let role = role_name(self);
                pipeline::close_stranded_subscribers(&mut self.core, &table);
                self.core.shard.routing = Some(table);
                own_slots(&mut self.core);
                if self.core.settings.mode.is_cluster() {
                    self.fan_outs.on_routing(&self.core, &mut self.forwarding);
                }
                if role_name(self) != role {
                    replication::show_role(self);
                }
                self.pubsub.drop_moved_channels(&mut self.core);
                self.blocked.wake_displaced(&mut self.core);
                self.blocked.redirect(&mut self.core);
                self.core.reroute_parked();
                self.retry_woken();
            }
            ToExecutor::Reply { token, bytes } => {
                self.core.control.pending_changes.end(token);
                self.on_deferred_reply(token.conn, token.seq, &bytes)
            }
            ToExecutor::Publish {
                channel,
                message,
                sharded,
            } => {
                self.pubsub
                    .deliver_published(&mut self.core, &channel, &message, sharded);
            }
            ToExecutor::Request { request, now } => {
                if !now {
                    // Put the pending writes into the log first. The request may end the leadership
                    // under which they were executed.
                    self.flush_effects();
                }
                let woken = self.core.postponed.woken_len();
                request(self);
                // The commands that the request has woken go before new input.
                if self.core.postponed.woken_len() > woken && !self.scripts.is_paused() {
                    self.retry_woken();
                }
            }
            ToExecutor::Read { read, now } => {
                if !now {
                    self.flush_effects();
                }
                read(self);
            }
            #[cfg(any(test, madsim))]
            ToExecutor::Visit(visit) => {
                self.flush_effects();
                visit(self);
                self.retry_woken();
            }
            ToExecutor::Forwarding(news) => forwarding::on_forwarding(self, news),
            ToExecutor::Shutdown { .. } if self.core.settings.is_proxy => {
                self.forwarding.stop_proxy(&mut self.core)
            }
            ToExecutor::Shutdown { interrupted } => {
                self.flush_effects();
                let words = self.core.config.get(match interrupted {
                    true => "shutdown-on-sigint",
                    false => "shutdown-on-sigterm",
                });
                shutdown::begin_shutdown(self, ShutdownOptions::from_directive(words), None);
            }
            ToExecutor::Exit => self.core.run_state = RunState::Done,
        }
    }

    /// Defers a message until the suspended script has finished, or returns it if it can be handled
    /// now.
    pub(crate) fn keep_message(&mut self, message: ToExecutor) -> Option<ToExecutor> {
        if !self.scripts.is_paused() {
            return Some(message);
        }
        match message {
            ToExecutor::Request { now: true, .. }
            | ToExecutor::Read { now: true, .. }
            | ToExecutor::Wake
            | ToExecutor::Client(..)
            | ToExecutor::Publish { .. }
            | ToExecutor::Reply { .. }
            | ToExecutor::Forwarding(_)
            | ToExecutor::Exit => return Some(message),
            // The final save must not happen in the middle of a script. Kill the script if it has
            // not written.
            ToExecutor::Shutdown { .. } => self.scripts.end_harmless(),
            // Only the newest routing table matters.
            ToExecutor::Routing(_) => {
                let last = self.kept_messages.back_mut();
                if let Some(last @ ToExecutor::Routing(_)) = last {
                    *last = message;
                    return None;
                }
            }
            ToExecutor::Request { .. } | ToExecutor::Read { .. } => {}
            #[cfg(any(test, madsim))]
            ToExecutor::Visit(_) => {}
        }
        self.kept_messages.push_back(message);
        None
    }

    /// Whether the driver should read from any client. Returns `false` under backpressure, such as
    /// a full queue to the control thread.
    pub fn takes_input(&self) -> bool {
        self.core.executes()
            && !self.core.control.is_congested()
            && !persistence::waits_for_disk(self)
            && !self.blocked.is_serving()
    }

    /// Fills `into` with the connections that have output or must be closed. Some may no longer
    /// exist.
    pub fn take_dirty(&mut self, into: &mut Vec<ConnId>) {
        into.clear();
        crate::clients::relieve_overload(self);
        if self.forwarding.is_active() {
            forwarding::send_over_links(self);
        }
        crate::clients::serve_detached(self);
        self.core.dirty.take(&mut self.core.conns, into);
        if self.core.settings.client_bytes_max > 0 {
            // Update the clients' memory usage again, since output may have been added after the
            // last check. This matters for clients that never read it.
            into.iter()
                .for_each(|id| self.client_memory.note(&mut self.core, *id));
        }
    }
}
