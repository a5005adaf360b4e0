//! Runs a task on its own stack, and lends it the engine for one slice at a time.
//!
//! The engine may change or move between slices. This is sound because of three rules:
//!
//! 1. A task's closure is `'static`, so it reaches the engine only through its [`Scope`].
//! 2. The scope's pointers are replaced at the start of each slice, and [`Task::resume`] borrows
//!    their targets until the slice ends.
//! 3. Every reference into the engine borrows a [`Reading`], and a task does not pause while a
//!    `Reading` exists.

use std::cell::Cell;
use std::ptr::NonNull;
use std::thread::{self, ThreadId};

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, Yielder};

use super::Slice;
use crate::derived::Clock;
use crate::engine::Engine;
use crate::retained::{OldValues, Retention};
use crate::value::ValueRef;

/// The size of a main thread's stack. Only the pages that a task touches use memory.
const STACK_BYTES: usize = 8 << 20;
/// Number of calls of [`Scope::tick`] per poll.
const TICKS_PER_POLL: u32 = 128;

/// The stack of a task. Allocating one takes system calls, so it should be reused.
pub struct Stack(DefaultStack);

impl Stack {
    /// Returns `None` if the operating system refuses the memory.
    pub fn allocate() -> Option<Stack> {
        DefaultStack::new(STACK_BYTES).ok().map(Stack)
    }
}

/// What a task may use during one slice.
#[derive(Clone, Copy)]
struct Loan {
    /// `None` if the task is cancelled.
    engine: Option<NonNull<Engine>>,
    old_values: Option<NonNull<OldValues>>,
    end_ns: u64,
    polls: u64,
}

impl Loan {
    /// Lets a cancelled task run to its end.
    const NOTHING: Loan = Loan {
        engine: None,
        old_values: None,
        end_ns: u64::MAX,
        polls: u64::MAX,
    };
}

/// A task's access to the keys and to its scheduler.
pub struct Scope<'a> {
    yielder: Option<&'a Yielder<Loan, ()>>,
    clock: Clock,
    loan: Cell<Loan>,
    /// The number of existing [`Reading`]s.
    readings: Cell<usize>,
    /// The number of polls in this slice.
    polls: Cell<u64>,
    ticks: Cell<u32>,
}

impl<'a> Scope<'a> {
    fn new(yielder: Option<&'a Yielder<Loan, ()>>, clock: Clock, loan: Loan) -> Scope<'a> {
        Scope {
            yielder,
            clock,
            loan: Cell::new(loan),
            readings: Cell::new(0),
            polls: Cell::new(0),
            ticks: Cell::new(0),
        }
    }

    /// Returns a scope that never pauses, for running the same code outside a task.
    pub fn at_once(engine: &'a Engine) -> Scope<'a> {
        let loan = Loan {
            engine: Some(engine.into()),
            ..Loan::NOTHING
        };
        Scope::new(None, engine.finding.clock, loan)
    }

    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// Pauses if the slice is over. Returns `false` if the task is cancelled, in which case all
    /// keys appear missing and the task should return soon.
    #[inline]
    pub fn poll(&self) -> bool {
        if let Some(yielder) = self.yielder {
            let loan = self.loan.get();
            self.polls.set(self.polls.get() + 1);
            let is_over = self.polls.get() >= loan.polls || self.clock.now_ns() >= loan.end_ns;
            if is_over && self.readings.get() == 0 {
                self.loan.set(yielder.suspend(()));
                self.polls.set(0);
            }
        }
        self.loan.get().engine.is_some()
    }

    /// Polls occasionally. For steps that take about as long as reading the clock.
    #[inline]
    pub fn tick(&self) {
        self.ticks.set(self.ticks.get().wrapping_add(1));
        if self.ticks.get().is_multiple_of(TICKS_PER_POLL) {
            self.poll();
        }
    }

    /// Gives access to the keys. The task does not pause until the result is dropped.
    #[inline]
    pub fn read(&self) -> Reading<'_> {
        self.readings.set(self.readings.get() + 1);
        Reading(self)
    }
}

/// Access to the keys within one slice.
pub struct Reading<'a>(&'a Scope<'a>);

impl Reading<'_> {
    /// Like [`Engine::resident`], but prefers the old values of the task's [`Retention`].
    #[inline]
    pub fn stored(&self, db: u16, key: &[u8]) -> Option<(ValueRef<'_>, Option<u64>)> {
        let loan = self.0.loan.get();
        // SAFETY: in a task, the targets are borrowed until the slice ends, which cannot happen
        // while `self` exists. Otherwise, the scope itself borrows the engine.
        let (engine, old) =
            unsafe { (loan.engine?.as_ref(), loan.old_values.map(|it| it.as_ref())) };
        old.and_then(|it| it.get(db, key))
            .or_else(|| engine.resident(db, key))
    }
}

impl Drop for Reading<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.readings.set(self.0.readings.get() - 1);
    }
}

/// A computation over the keys that can pause. It must be resumed on the thread that created it,
/// and leaks its memory if another thread drops it unfinished.
pub struct Task<R: 'static> {
    /// `None` once the task has finished.
    coroutine: Option<Coroutine<Loan, (), R, DefaultStack>>,
    clock: Clock,
    thread: ThreadId,
    is_cancelled: bool,
    held: super::Held,
}

// SAFETY: only the thread that created the task accesses the contents of its stack.
unsafe impl<R> Send for Task<R> {}

impl<R> Task<R> {
    pub fn new(
        stack: Stack,
        clock: Clock,
        body: impl FnOnce(&Scope<'_>) -> R + 'static,
    ) -> Task<R> {
        let start =
            move |yielder: &Yielder<Loan, ()>, loan| body(&Scope::new(Some(yielder), clock, loan));
        Task {
            coroutine: Some(Coroutine::with_stack(stack.0, start)),
            clock,
            thread: thread::current().id(),
            is_cancelled: false,
            held: super::Held::default(),
        }
    }

    /// Runs one slice. Returns the result and the stack if the task has finished.
    ///
    /// # Panics
    ///
    /// Panics if the task has already finished, or was created on another thread.
    pub fn resume(
        &mut self,
        engine: &Engine,
        retention: Option<&Retention>,
        slice: Slice,
    ) -> Option<(R, Stack)> {
        assert_eq!(
            self.thread,
            thread::current().id(),
            "a task stays on its thread"
        );
        let loan = Loan {
            engine: (!self.is_cancelled).then(|| engine.into()),
            old_values: retention
                .and_then(|it| engine.retained.of(it))
                .map(NonNull::from),
            end_ns: self.clock.now_ns().saturating_add(slice.ns),
            polls: slice.polls,
        };
        let coroutine = self.coroutine.as_mut().expect("an unfinished task");
        let result = self.held.measure(|| coroutine.resume(loan)).as_return()?;
        Some((result, Stack(self.coroutine.take()?.into_stack())))
    }

    /// Returns the working memory of the task, without its stack.
    pub fn held_bytes(&self) -> usize {
        self.held.bytes()
    }

    /// Makes all further polls return `false`. The task's result is then meaningless.
    pub fn cancel(&mut self) {
        self.is_cancelled = true;
    }

    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled
    }
}

impl<R> Drop for Task<R> {
    fn drop(&mut self) {
        let Some(mut coroutine) = self.coroutine.take() else {
            return;
        };
        if self.thread != thread::current().id() {
            return std::mem::forget(coroutine);
        }
        // Release builds cannot unwind a stack, so the task must return on its own.
        while coroutine.started() && !coroutine.done() {
            coroutine.resume(Loan::NOTHING);
        }
    }
}
