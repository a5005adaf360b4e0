//! Resumes a suspended script, one time slice per turn.

use crate::connection::{ConnId, State, Wait};
use crate::core::observer::Cost;
use crate::executor::Executor;
use crate::scripts::calls::Access;
use crate::scripts::{Measured, Rest};
use crate::{replication, transactions};
use holdfast_script::Progress;
use smallvec::SmallVec;

impl Executor {
    /// Runs another time slice of the suspended script. Returns whether it has finished.
    pub(crate) fn script_turn(&mut self) -> bool {
        if self.scripts.is_waiting(&self.core) {
            return false;
        }
        if self.core.shard.gated {
            // Put other clients' pending writes into the log first. The script may read them, and
            // its reply waits only for the end of the log, which must therefore include them.
            self.flush_effects();
        }
        let Some(mut paused) = self.scripts.take_paused() else {
            return true;
        };
        let id = paused.run.caller;
        let now = self.core.now;
        self.scripts.late_now = paused.is_late.then_some(now);
        let begun_ns = self.core.observer.now_ns();
        // Time is frozen from the script's point of view.
        self.core.now = paused.run.now;
        std::mem::swap(&mut self.core.fx, &mut paused.fx);
        std::mem::swap(&mut self.core.current, &mut paused.current);
        // A client may have started watching a key in the meantime.
        self.core.update_tracking();
        paused.run.slice_ns = begun_ns;
        let (interpreter, run) = (&mut paused.interpreter, &mut paused.run);
        let progress = match &mut paused.replayed {
            Some(replayed) => replication::resume_replay(self, interpreter, run, replayed),
            None => {
                // The script's writes and other clients' input may have used memory.
                interpreter.limit_memory(self.core.host.memory_room());
                interpreter.resume(&mut Access { ex: self, run })
            }
        };
        let took_ns = self.core.observer.now_ns().saturating_sub(begun_ns);
        for measured in &mut paused.measured {
            measured.took_ns += took_ns;
        }
        if progress == Progress::Suspended {
            std::mem::swap(&mut self.core.fx, &mut paused.fx);
            std::mem::swap(&mut self.core.current, &mut paused.current);
            self.core.now = now;
            self.scripts.set_aside(paused);
            if self.scripts.has_become_late(&self.core) {
                // Retry parked commands, so that they get the `BUSY` error.
                self.core.wake(Wait::Script);
                self.retry_woken();
            }
            return false;
        }
        if let Some(replayed) = paused.replayed.take() {
            self.core.fx.end_unit();
            let unit = std::mem::replace(&mut self.core.fx, paused.fx);
            (self.core.now, self.core.current) = (now, paused.current);
            self.core.fx.take_back(unit);
            self.core
                .fx
                .set_enabled(self.core.shard.journal.wants_effects());
            self.core.update_tracking();
            let is_cut_off = paused.run.is_killed;
            replication::end_paused_replay(self, paused.interpreter, replayed, is_cut_off);
            self.resume_after_script(id);
            return true;
        }
        let start = self.core.conns[id].out.buf.len();
        self.core.current.set_reply_start(start);
        self.core.conns[id].out.put_back(paused.begun);
        let begin = self.core.conns[id].out.buf.len();
        self.scripts.end(
            &mut self.core,
            id,
            paused.interpreter,
            paused.run.program.kind(),
        );
        self.core.fx.end_unit();
        self.core.conns[id].state = State::Ready;
        let mut measured = paused.measured.into_iter();
        let entry = measured.as_slice().last();
        let entry = entry.map(|measured| self.core.table.entry(measured.entry));
        if let Some(script) = measured.next() {
            // `measured` holds the script's command, followed by `EXEC` if it ran in a transaction.
            // In that case, record the script as part of that transaction.
            self.core
                .current
                .set_within(!measured.as_slice().is_empty());
            self.observe_script(id, script, begin);
            self.core.current.set_within(false);
        }
        if let Some(Rest(queue)) = paused.transaction {
            transactions::continue_transaction(self, id, queue.into());
        }
        let unit = std::mem::replace(&mut self.core.fx, paused.fx);
        self.core.now = now;
        if let Some(again) = self.scripts.paused_mut() {
            // A later script in the same transaction has been suspended too. It now holds the
            // transaction's pending writes, so pass the remaining state to it.
            debug_assert!(unit.is_empty());
            again.current.join(self.core.current.depends());
            again.measured.extend(measured);
            again.was_asking = paused.was_asking;
            again.run.is_caller_gone = paused.run.is_caller_gone;
            self.core.current = paused.current;
            return false;
        }
        self.core.fx.take_back(unit);
        // Whether effects are needed may have changed while the script was suspended.
        self.core
            .fx
            .set_enabled(self.core.shard.journal.wants_effects());
        self.core.update_tracking();
        self.core.settle_unit();
        if let Some(exec) = measured.next() {
            self.observe_script(id, exec, start);
        }
        if self.caching.is_active() {
            self.after_tracked_command(id, entry);
        }
        self.after_command(id, start, paused.was_asking);
        self.core.current = paused.current;
        if paused.run.is_caller_gone {
            self.on_closed(id);
        }
        self.resume_after_script(id);
        true
    }

    fn observe_script(&mut self, id: ConnId, measured: Measured, reply_start: usize) {
        let entry = self.core.table.entry(measured.entry);
        let argv: SmallVec<&[u8], 16> = measured.argv.iter().map(|arg| &arg[..]).collect();
        let reply = self.core.conns.get(id).map(|c| &c.out);
        let bytes = reply.map_or(0, |out| out.bytes_since(reply_start));
        if reply.is_some_and(|out| out.buf.get(reply_start) == Some(&b'-')) {
            self.core.stats.fail_quietly(entry.id);
        }
        let cost = Cost {
            took_ns: measured.took_ns,
            reply_bytes: bytes,
        };
        let replicas = self.online_replicas();
        self.core
            .observe_unblocked(id, entry, &argv, cost, measured.request_bytes, replicas);
        self.core.feed_monitors(id, entry, &argv);
    }

    /// Resumes the messages and clients that waited for a script to finish.
    fn resume_after_script(&mut self, id: ConnId) {
        while !self.scripts.is_paused()
            && let Some(message) = self.kept_messages.pop_front()
        {
            self.on_message(message);
        }
        self.core.mark_dirty(id);
        // The others go first, so that a pipeline of long scripts cannot starve them.
        self.core.wake(Wait::Script);
        self.retry_woken();
        self.resume(id);
    }
}
