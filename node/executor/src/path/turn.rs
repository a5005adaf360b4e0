//! Turns: time comes in, messages come in, effects go to the journal, replies are released.

use super::leadership::role_name;
use super::shutdown::ShutdownOptions;
use crate::connection::output::FREE;
use crate::connection::{Close, ConnId, State};
use crate::core::Ending;
use crate::core::host::Now;
use crate::executor::Executor;
use crate::routing::Routing;
use crate::seam::ToExecutor;
use std::time::Duration;

impl Executor {
    /// The time of what follows.
    pub fn begin_turn(&mut self, now: Now) {
        self.core.now = now;
        self.observe_turn();
    }

    /// Stops for a while. What follows the command under way sees the later time.
    pub(crate) fn sleep(&mut self, time: Duration) {
        self.core.host.sleep(time);
        self.slept_us += u64::try_from(time.as_micros()).unwrap_or(u64::MAX / 2);
    }

    /// Puts the clock forward by what the command under way has slept.
    pub(crate) fn wake(&mut self) {
        let slept_us = std::mem::take(&mut self.slept_us);
        self.core.now.unix_us += slept_us;
        self.core.now.mono_us += slept_us;
    }

    /// Takes a message of the control thread.
    pub fn on_message(&mut self, message: ToExecutor) {
        let Some(message) = self.keep_message(message) else {
            return;
        };
        match message {
            ToExecutor::Wake => {}
            ToExecutor::Routing(table) => {
                let before = self.core.shard.routing.clone();
                let is_same = before.as_ref().is_some_and(|it| it.shares_runs(&table));
                if self.core.settings.cluster_enabled && !is_same {
                    self.core.engine.set_slot_run_ends(table.run_ends());
                }
                if let Some(before) = before.filter(|it| !it.shares_owners(&table)) {
                    let owner = |table: &Routing, slot| table.owner(slot).map(|it| it.node);
                    let has_moved = |slot| owner(&before, slot) != owner(&table, slot);
                    self.core.observer.reset_moved_slots(has_moved);
                    let is_mine = |slot| owner(&table, slot) == Some(table.me);
                    self.break_watches_in(|slot| has_moved(slot) && !is_mine(slot));
                }
                let role = role_name(self);
                self.core.shard.routing = Some(table);
                self.own_slots();
                if role_name(self) != role {
                    self.show_role();
                }
                self.drop_moved_channels();
                self.redirect_displaced();
                self.redirect_waiting();
                self.retry_parked();
            }
            ToExecutor::Durable { upto } => self.on_durable(upto),
            ToExecutor::Reply { token, bytes } => {
                self.on_deferred_reply(token.conn, token.seq, &bytes)
            }
            ToExecutor::Publish {
                channel,
                message,
                sharded,
            } => {
                self.deliver_published(&channel, &message, sharded);
            }
            ToExecutor::Request { request, now } => {
                if !now {
                    // It may end the term in which the turn so far was executed.
                    self.flush_effects();
                }
                request.carry_out(self);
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
            }
            ToExecutor::Passing(news) => self.on_passing(news),
            ToExecutor::Shutdown { interrupted } => {
                let words = self.core.config.get(match interrupted {
                    true => "shutdown-on-sigint",
                    false => "shutdown-on-sigterm",
                });
                self.begin_shutdown(ShutdownOptions::from_directive(words), None);
            }
            ToExecutor::Exit => self.core.ending = Ending::Done,
        }
    }

    fn on_deferred_reply(&mut self, id: ConnId, seq: u64, bytes: &[u8]) {
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        let is_last = matches!(c.state, State::Deferred(waiting) if waiting == seq);
        if !is_last && !c.in_turn.as_ref().is_some_and(|it| it.has_sent(seq)) {
            return;
        }
        if id == ConnId::SCRIPT {
            return self.on_script_reply(bytes);
        }
        if is_last {
            c.state = State::Ready;
        }
        if bytes.first() == Some(&b'-') {
            self.core.stats.fail(c.last_command, bytes);
        }
        if let Some(whole) = &mut c.in_turn {
            whole.add_answer(bytes);
        } else if c.close != Close::Now {
            // Behind replies that are held still.
            self.core.append_answer(id, bytes, FREE);
        }
        if is_last {
            self.go_on_in_turn(id);
            self.resume(id);
        }
    }
}
