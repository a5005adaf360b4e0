//! The threads that perform blocking disk operations.
//!
//! A job gets an idle thread or a new one, so a slow or hung file delays no other. Idle threads
//! exit, so their number follows the operations in progress rather than the number of logs.
//!
//! Unlike tokio's blocking pool, this one can shrink and still keep a last thread, for when the
//! system refuses to create more. Jobs then wait in order of arrival.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::rt::lock;

/// The pool of this process. The limit is for a hung disk, on which abandoned operations pile up.
pub static POOL: Pool = Pool::new(1024, Duration::from_secs(5));

/// Enough to decode nested values. A whole stack counts against `RLIMIT_DATA`, even if it is unused.
const STACK_BYTES: usize = 2 << 20;

type Job = Box<dyn FnOnce() + Send>;

pub struct Pool {
    threads_max: usize,
    stack_bytes: usize,
    idle_timeout: Duration,
    state: Mutex<State>,
}

struct State {
    jobs: VecDeque<Job>,
    /// The most recently used thread is last and gets the next job, so that the others time out.
    idle: Vec<Thread>,
    threads: usize,
    /// Whether a job in the queue got no thread.
    is_exhausted: bool,
}

impl Pool {
    pub const fn new(threads_max: usize, idle_timeout: Duration) -> Pool {
        let state = Mutex::new(State {
            jobs: VecDeque::new(),
            idle: Vec::new(),
            threads: 0,
            is_exhausted: false,
        });
        Pool {
            threads_max,
            stack_bytes: STACK_BYTES,
            idle_timeout,
            state,
        }
    }

    pub const fn with_stack(mut self, bytes: usize) -> Pool {
        self.stack_bytes = bytes;
        self
    }

    /// Runs `job` on one of the threads.
    ///
    /// # Errors
    /// Fails if the pool's first thread cannot be created.
    pub fn run(&'static self, job: Job) -> io::Result<()> {
        let mut state = lock(&self.state);
        let (idle, threads) = (state.idle.pop(), state.threads);
        if idle.is_none() && state.threads < self.threads_max {
            match thread::Builder::new()
                .name("disk".into())
                .stack_size(self.stack_bytes)
                .spawn(|| self.work())
            {
                Ok(_) => state.threads += 1,
                Err(error) if state.threads == 0 => return Err(error),
                Err(_) => {}
            }
        }
        state.is_exhausted |= idle.is_none() && state.threads == threads;
        state.jobs.push_back(job);
        drop(state);
        if let Some(thread) = idle {
            thread.unpark();
        }
        Ok(())
    }

    /// Runs a future that may block. It occupies no thread while it is pending.
    ///
    /// # Errors
    /// Same as [`Pool::run`].
    pub fn spawn(&'static self, future: BoxedFuture) -> io::Result<()> {
        let phase = Mutex::new(Phase::Running);
        let task = Arc::new(Task { pool: self, phase });
        self.run(Box::new(|| task.poll(future)))
    }

    /// Offers the calling thread for the next job. The current job must not block afterwards.
    ///
    /// A job calls this before it wakes its owner, which may run first. Each step of a sequence
    /// would otherwise start another thread on a busy machine.
    pub fn release_thread(&self) {
        lock(&self.state).idle.push(thread::current());
    }

    /// Ends a job by sending its result. An unwanted result is dropped, which may block.
    pub fn finish<T>(&self, done: oneshot::Sender<T>, result: T) {
        if !done.is_closed() {
            self.release_thread();
            drop(done.send(result));
        }
    }

    fn work(&self) {
        let (me, mut used) = (thread::current(), Instant::now());
        loop {
            let mut state = lock(&self.state);
            state.idle.retain(|it| it.id() != me.id());
            if let Some(job) = state.jobs.pop_front() {
                state.is_exhausted &= !state.jobs.is_empty();
                drop(state);
                // The job's owner notices a panic, because its channel closes.
                let _ = catch_unwind(AssertUnwindSafe(job));
                used = Instant::now();
                continue;
            }
            let left = self.idle_timeout.checked_sub(used.elapsed());
            if left.is_none() && !state.idle.is_empty() {
                state.threads -= 1;
                return;
            }
            state.idle.push(me.clone());
            drop(state);
            left.map_or_else(thread::park, thread::park_timeout);
        }
    }
}

type BoxedFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

struct Task {
    pool: &'static Pool,
    phase: Mutex<Phase>,
}

enum Phase {
    Pending(BoxedFuture),
    Running,
    /// Woken while it was running.
    Woken,
}

impl Task {
    fn poll(self: Arc<Self>, mut future: BoxedFuture) {
        let waker = Waker::from(self.clone());
        let mut context = Context::from_waker(&waker);
        while future.as_mut().poll(&mut context).is_pending() {
            let mut phase = lock(&self.phase);
            if let Phase::Running = std::mem::replace(&mut *phase, Phase::Running) {
                *phase = Phase::Pending(future);
                return;
            }
            drop(phase);
            let mut pool = lock(&self.pool.state);
            if pool.is_exhausted {
                return pool.jobs.push_back(Box::new(|| self.poll(future)));
            }
        }
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let mut phase = lock(&self.phase);
        if let Phase::Pending(future) = std::mem::replace(&mut *phase, Phase::Woken) {
            *phase = Phase::Running;
            drop(phase);
            // Cannot fail: the pool has had a thread since the task was spawned.
            let _ = self.pool.run(Box::new(|| self.poll(future)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};

    use super::*;

    #[test]
    fn blocked_tasks_have_a_thread_each_and_pending_ones_have_none() {
        const TASKS: usize = 8;
        const LONG: Duration = Duration::from_secs(60);
        static POOL: Pool = Pool::new(64, Duration::from_millis(10));
        static ALL_BLOCK: Barrier = Barrier::new(TASKS);
        let (done, finished) = mpsc::channel();
        let tasks = [(); TASKS].map(|()| {
            let ((wake, mut woken), done) = (tokio::sync::mpsc::unbounded_channel(), done.clone());
            let task = async move {
                while woken.recv().await.is_some() {
                    ALL_BLOCK.wait();
                    tokio::task::yield_now().await;
                    done.send(()).unwrap();
                }
            };
            POOL.spawn(Box::pin(task)).unwrap();
            wake
        });
        for _ in 0..2 {
            tasks.iter().for_each(|task| task.send(()).unwrap());
            (0..TASKS).for_each(|_| finished.recv_timeout(LONG).unwrap());
            let began = Instant::now();
            while lock(&POOL.state).threads != 1 {
                assert!(began.elapsed() < LONG);
                thread::sleep(POOL.idle_timeout);
            }
        }
    }

    #[test]
    fn a_sequence_of_jobs_uses_one_thread_even_if_its_owner_runs_first() {
        static POOL: Pool = Pool::new(64, Duration::from_secs(60));
        /// Starts the next job before the thread of the last one has returned to the pool.
        struct Owner(u32, mpsc::Sender<()>);
        impl Wake for Owner {
            fn wake(self: Arc<Self>) {
                match self.0 {
                    0 => self.1.send(()).unwrap(),
                    left => start(Owner(left - 1, self.1.clone())),
                }
            }
        }
        fn start(owner: Owner) {
            let ((done, mut result), waker) = (oneshot::channel(), Waker::from(Arc::new(owner)));
            let polled = Pin::new(&mut result).poll(&mut Context::from_waker(&waker));
            assert!(polled.is_pending());
            let job = move || {
                POOL.finish(done, ());
                drop(result);
            };
            POOL.run(Box::new(job)).unwrap();
        }
        let (end, ended) = mpsc::channel();
        start(Owner(10, end));
        ended.recv_timeout(Duration::from_secs(60)).unwrap();
        assert_eq!(lock(&POOL.state).threads, 1);
    }

    #[tokio::test]
    async fn a_task_that_yields_shares_the_last_thread() {
        static POOL: Pool = Pool::new(1, Duration::ZERO);
        let (done, finished) = oneshot::channel();
        let (release, released) = mpsc::channel::<()>();
        let task = async move {
            while released.try_recv().is_err() {
                tokio::task::yield_now().await;
            }
            done.send(()).unwrap();
        };
        POOL.spawn(Box::pin(task)).unwrap();
        POOL.run(Box::new(move || release.send(()).unwrap()))
            .unwrap();
        let finished = tokio::time::timeout(Duration::from_secs(60), finished);
        assert_eq!(finished.await, Ok(Ok(())));
    }

    #[test]
    fn when_no_thread_can_be_created_a_job_waits_for_an_existing_one_or_fails() {
        // The stack is larger than the address space.
        static POOL: Pool = Pool::new(64, Duration::ZERO).with_stack(1 << 60);
        let (done, finished) = mpsc::channel();
        let job = |number: u32| -> Job {
            let done = done.clone();
            Box::new(move || done.send(number).unwrap())
        };
        assert!(POOL.run(job(0)).is_err());

        // The pool has one thread, which is busy until two jobs have arrived.
        lock(&POOL.state).threads = 1;
        POOL.run(job(1)).unwrap();
        POOL.run(job(2)).unwrap();
        thread::spawn(|| POOL.work());
        for number in [1, 2] {
            assert_eq!(finished.recv_timeout(Duration::from_secs(60)), Ok(number));
        }
    }
}
