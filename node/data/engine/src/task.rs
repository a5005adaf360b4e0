//! Read-only commands that run in slices, so that other commands execute in between.
//!
//! The executor allows a command to pause by giving it a [`Permit`]. The command runs its work as a
//! [`Task`]. If the first slice does not complete the task, the module keeps it, and the command
//! returns without a reply. The executor grants further slices through [`Tasks`], and executes the
//! command again with the same ticket to obtain the reply.
//!
//! A command whose module has no derived state uses a [`Resumable`], which the engine keeps.

mod coroutine;
mod resumable;

pub use coroutine::{Reading, Scope, Stack, Task};
pub use resumable::Resumable;
pub(crate) use resumable::Resumables;

use crate::engine::Engine;

/// The limits of one slice. A task pauses at the first [poll](Scope::poll) that reaches either.
#[derive(Clone, Copy, Debug)]
pub struct Slice {
    pub ns: u64,
    /// Ends slices where the clock does not advance, as in the simulator.
    pub polls: u64,
}

impl Slice {
    pub const UNLIMITED: Slice = Slice::of_ns(u64::MAX);

    pub const fn of_ns(ns: u64) -> Slice {
        Slice {
            ns,
            polls: u64::MAX,
        }
    }
}

/// Identifies a paused command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// Allows the current command to pause; see [`Finding::permit`](crate::derived::Finding::permit).
#[derive(Clone, Copy, Debug)]
pub struct Permit {
    pub ticket: Ticket,
    pub first_slice: Slice,
    /// Set by the command if it has paused instead of replying.
    pub has_paused: bool,
}

/// The state of a paused command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Running,
    /// The reply is ready. `took_ns` is the duration of all slices except the first.
    Finished {
        took_ns: u64,
    },
    /// The task was discarded, for example by a flush. The command must start again.
    Gone,
}

/// The result of [`Tasks::run_slice`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Activity {
    /// Whether `run_slice` must be called again.
    pub has_more: bool,
    /// Whether commands that had to wait for a task may be able to run now.
    pub admits_waiting: bool,
}

/// The paused commands of a module; see [`Derived::tasks`](crate::derived::Derived::tasks).
pub trait Tasks {
    /// Gives a slice to the next task.
    fn run_slice(&mut self, engine: &Engine, slice: Slice) -> Activity;

    /// Runs all tasks to completion.
    fn finish_all(&mut self, engine: &Engine);

    fn status(&self, ticket: Ticket) -> Status;

    /// Discards a task or its reply. A task may need more slices to free its memory.
    fn cancel(&mut self, ticket: Ticket);
}

/// The working memory of a paused command: what its slices have allocated and not freed.
#[derive(Default)]
struct Held(isize);

impl Held {
    fn measure<R>(&mut self, slice: impl FnOnce() -> R) -> R {
        let before = holdfast_heap::thread_balance();
        let result = slice();
        self.0 += holdfast_heap::thread_balance().wrapping_sub(before);
        result
    }

    fn bytes(&self) -> usize {
        self.0.max(0) as usize
    }
}

impl Engine {
    fn with_tasks<R>(&mut self, f: impl FnOnce(&mut dyn Tasks, &Engine) -> R) -> Option<R> {
        self.with_states(|all, engine| Some(f(all.iter_mut().find_map(|it| it.tasks())?, engine)))
    }

    /// Calls [`Tasks::run_slice`], and gives a slice to the next [`Resumable`].
    pub fn run_task_slice(&mut self, slice: Slice) -> Activity {
        let activity = self.with_tasks(|tasks, engine| tasks.run_slice(engine, slice));
        self.release_retained();
        let mut activity = activity.unwrap_or_default();
        activity.has_more |= self.resume_next(slice);
        activity
    }

    /// Runs all tasks to completion, and releases the values that were kept for them.
    pub fn finish_tasks(&mut self) {
        self.with_tasks(|tasks, engine| tasks.finish_all(engine));
        self.release_retained();
    }

    pub fn task_status(&mut self, ticket: Ticket) -> Status {
        let status = self.resumables.status(ticket);
        let status = status.or_else(|| self.with_tasks(|tasks, _| tasks.status(ticket)));
        status.unwrap_or(Status::Gone)
    }

    /// Calls [`Tasks::cancel`].
    pub fn cancel_task(&mut self, ticket: Ticket) {
        self.resumables.cancel(ticket);
        self.with_tasks(|tasks, _| tasks.cancel(ticket));
    }

    /// Returns [`may_show`](Self::may_show) as a filter that outlives the current command, or
    /// `None` if it accepts all keys. The command must not call `may_show` afterwards.
    pub fn take_key_filter(&mut self) -> Option<crate::KeyFilter> {
        if !self.restricts_keys() {
            return None;
        }
        let filters = [self.finding.served.take(), self.shown.take()];
        let hidden = self.hidden.clone();
        Some(Box::new(move |key| {
            let is_hidden = hidden
                .as_ref()
                .is_some_and(|it| it.contains(crate::key_slot(key)));
            !is_hidden && filters.iter().flatten().all(|accepts| accepts(key))
        }))
    }
}
