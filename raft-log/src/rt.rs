//! The async runtime for openraft: tokio in production, madsim in the simulator.

mod watch;

use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft_rt::{AsyncRuntime, OptionalSend};
#[cfg(not(madsim))]
use openraft_rt_tokio::TokioRuntime as Machine;
#[cfg(madsim)]
use sim::SimRuntime as Machine;
use tokio::task::JoinHandle;
use watch::FifoWatch;

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Spawns a task.
///
/// tokio's task code is monomorphized for each future type. Boxing the future reduces that to one
/// instance per output type.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::task::spawn(Box::pin(future) as Boxed<T>)
}

/// Locks a mutex, even if it is poisoned.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The runtime that openraft uses.
pub type Runtime = Tuned<Machine>;

/// A runtime with boxed tasks and a cheaper watch channel.
#[derive(Debug)]
pub struct Tuned<M>(M);

impl<M: AsyncRuntime> AsyncRuntime for Tuned<M> {
    type JoinError = M::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = M::JoinHandle<T>;
    type Sleep = M::Sleep;
    type Instant = M::Instant;
    type TimeoutError = M::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = M::Timeout<R, T>;
    type ThreadLocalRng = M::ThreadLocalRng;
    type Mpsc = M::Mpsc;
    type Watch = FifoWatch;
    type Oneshot = M::Oneshot;
    type Mutex<T: OptionalSend + 'static> = M::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // Boxed to limit monomorphization, as in the free function `spawn`.
        M::spawn(Box::pin(future) as Boxed<T::Output>)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        M::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        M::sleep_until(deadline)
    }

    fn timeout<R, F>(duration: Duration, future: F) -> Self::Timeout<R, F>
    where
        F: Future<Output = R> + OptionalSend,
    {
        M::timeout(duration, future)
    }

    fn timeout_at<R, F>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F>
    where
        F: Future<Output = R> + OptionalSend,
    {
        M::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        M::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        M::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Tuned(M::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(madsim)]
mod sim {
    use std::future::Future;
    use std::pin::Pin;
    use std::task::{Context, Poll};
    use std::time::Duration;

    use openraft_rt::{AsyncRuntime, Instant as _, OptionalSend};
    use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot};
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::{Boxed, FifoWatch};
    use crate::clock::faults::AwakeInstant;

    /// A runtime with madsim's tasks and clock. It uses tokio's channels where those wake in FIFO
    /// order.
    #[derive(Debug)]
    pub struct SimRuntime;

    /// Error returned when a [`Timeout`] elapses.
    #[derive(Debug)]
    pub struct TimedOut;

    impl std::fmt::Display for TimedOut {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("timed out")
        }
    }

    impl std::error::Error for TimedOut {}

    /// A future with a timeout.
    pub struct Timeout<F> {
        future: Pin<Box<F>>,
        sleep: Boxed<()>,
    }

    impl<F: Future> Future for Timeout<F> {
        type Output = Result<F::Output, TimedOut>;

        fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
            if let Poll::Ready(output) = self.future.as_mut().poll(cx) {
                return Poll::Ready(Ok(output));
            }
            self.sleep.as_mut().poll(cx).map(|()| Err(TimedOut))
        }
    }

    impl AsyncRuntime for SimRuntime {
        type JoinError = madsim::task::JoinError;
        type JoinHandle<T: OptionalSend + 'static> = madsim::task::JoinHandle<T>;
        type Sleep = Boxed<()>;
        type Instant = AwakeInstant;
        type TimeoutError = TimedOut;
        type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
        type ThreadLocalRng = SmallRng;
        type Mpsc = TokioMpsc;
        type Watch = FifoWatch;
        type Oneshot = TokioOneshot;
        type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

        fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
        where
            T: Future + OptionalSend + 'static,
            T::Output: OptionalSend + 'static,
        {
            madsim::task::spawn(future)
        }

        fn sleep(duration: Duration) -> Self::Sleep {
            Box::pin(madsim::time::sleep(duration))
        }

        fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
            Box::pin(madsim::time::sleep(
                deadline.saturating_duration_since(AwakeInstant::now()),
            ))
        }

        fn timeout<R, F>(duration: Duration, future: F) -> Self::Timeout<R, F>
        where
            F: Future<Output = R> + OptionalSend,
        {
            Timeout {
                future: Box::pin(future),
                sleep: Self::sleep(duration),
            }
        }

        fn timeout_at<R, F>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F>
        where
            F: Future<Output = R> + OptionalSend,
        {
            Self::timeout(
                deadline.saturating_duration_since(AwakeInstant::now()),
                future,
            )
        }

        fn is_panic(error: &Self::JoinError) -> bool {
            error.is_panic()
        }

        fn thread_rng() -> Self::ThreadLocalRng {
            SmallRng::seed_from_u64(madsim::rand::random())
        }

        fn new(_threads: usize) -> Self {
            SimRuntime
        }

        fn block_on<F, T>(&mut self, _future: F) -> T
        where
            F: Future<Output = T>,
        {
            panic!("madsim owns the executor")
        }
    }
}
