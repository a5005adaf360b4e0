//! Paused commands that keep their progress in a value instead of on a stack.
//!
//! The engine retains nothing for them and delays no write. The command itself must account for
//! what has changed when it collects the result.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};

use super::{Held, Slice, Status, Ticket};
use crate::engine::Engine;

/// Only this many paused commands get slices and hold working memory. The others wait in order.
const ACTIVE_MAX: usize = 8;

/// The work of a read-only command that can stop and continue.
pub trait Resumable: Any + Send {
    /// Works until `may_continue` returns `false`. Returns whether the work has ended.
    fn resume(&mut self, engine: &Engine, may_continue: &mut dyn FnMut() -> bool) -> bool;

    /// Discards the progress and frees its memory.
    fn reset(&mut self);
}

struct Paused {
    work: Box<dyn Resumable>,
    status: Status,
    took_ns: u64,
    held: Held,
}

/// The paused commands of an engine, at most one per client.
#[derive(Default)]
pub(crate) struct Resumables {
    all: BTreeMap<Ticket, Paused>,
    running: VecDeque<Ticket>,
}

impl Resumables {
    pub(crate) fn held_bytes(&self) -> usize {
        self.all.values().map(|it| it.held.bytes()).sum()
    }

    pub(super) fn status(&self, ticket: Ticket) -> Option<Status> {
        self.all.get(&ticket).map(|it| it.status)
    }

    pub(super) fn cancel(&mut self, ticket: Ticket) {
        if self.all.remove(&ticket).is_some() {
            self.running.retain(|it| *it != ticket);
        }
    }
}

impl Engine {
    /// Runs `work` for the current command, and returns it if it has ended. Otherwise the command
    /// must return without a reply, and is executed again to call [`Engine::take_resumed`].
    pub fn run_resumable<T: Resumable>(&mut self, mut work: T) -> Option<T> {
        let Some(mut permit) = self.finding.permit else {
            work.resume(self, &mut || true);
            return Some(work);
        };
        let mut held = Held::default();
        if held.measure(|| self.resume_for(&mut work, permit.first_slice)) {
            return Some(work);
        }
        if self.resumables.running.len() >= ACTIVE_MAX {
            held.measure(|| work.reset());
        }
        let paused = Paused {
            work: Box::new(work),
            status: Status::Running,
            took_ns: 0,
            held,
        };
        self.resumables.all.insert(permit.ticket, paused);
        self.resumables.running.push_back(permit.ticket);
        permit.has_paused = true;
        self.finding.permit = Some(permit);
        None
    }

    /// Returns the ended work of the current command, if the command had paused.
    pub fn take_resumed<T: Resumable>(&mut self) -> Option<T> {
        let ticket = self.finding.permit?.ticket;
        let work: Box<dyn Any> = self.resumables.all.remove(&ticket)?.work;
        work.downcast().ok().map(|it| *it)
    }

    /// Gives a slice to the next command. Returns whether any needs more.
    pub(super) fn resume_next(&mut self, slice: Slice) -> bool {
        if let Some(ticket) = self.resumables.running.pop_front()
            && let Some(mut paused) = self.resumables.all.remove(&ticket)
        {
            let began_ns = self.finding.clock.now_ns();
            let has_ended = (paused.held).measure(|| self.resume_for(&mut *paused.work, slice));
            paused.took_ns += self.finding.clock.now_ns().saturating_sub(began_ns);
            let Resumables { all, running } = &mut self.resumables;
            if has_ended {
                let took_ns = paused.took_ns;
                paused.status = Status::Finished { took_ns };
            } else {
                running.insert(running.len().min(ACTIVE_MAX - 1), ticket);
            }
            all.insert(ticket, paused);
        }
        !self.resumables.running.is_empty()
    }

    fn resume_for(&self, work: &mut dyn Resumable, slice: Slice) -> bool {
        let clock = self.finding.clock;
        let (end_ns, mut polls) = (clock.now_ns().saturating_add(slice.ns), 0);
        work.resume(self, &mut || {
            polls += 1;
            polls < slice.polls && clock.now_ns() < end_ns
        })
    }
}
