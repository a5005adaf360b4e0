//! The driver that an engine's owner calls.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use holdfast_engine::tier::{ColdKey, ColdRef, Handle, ReadError, SegmentInfo, SpillLimits};
use holdfast_engine::{Engine, Value};
use holdfast_raft_log::Attachments;
use tokio::sync::oneshot;

use crate::clean::Cleaner;
use crate::clock::{Clock, budget};
use crate::drain::Drain;
use crate::env::{Env, Signal, block_on, lock};
use crate::fetch::{Fetched, Fetcher, Purpose};
use crate::forced::Forced;
use crate::segment::Segment;
use crate::space::Space;
use crate::spill::{Allowance, Spiller};
use crate::stats::Stats;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Spill,
    /// Only fetches and cleans.
    Hold,
    /// Moves all values into memory, regardless of the limit.
    Drain,
}

#[derive(Clone, Copy)]
pub struct Settings {
    pub mode: Mode,
    /// The memory limit, or `u64::MAX`.
    pub memory_bytes: u64,
    /// The limit on live bytes in segments. 0 means what the disk allows.
    pub capacity_bytes: u64,
    pub limits: SpillLimits,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            mode: Mode::Hold,
            memory_bytes: u64::MAX,
            capacity_bytes: 0,
            limits: SpillLimits::new(usize::MAX),
        }
    }
}

impl Settings {
    pub fn capacity(&self) -> Option<u64> {
        (self.capacity_bytes > 0).then_some(self.capacity_bytes)
    }
}

/// Whether spilling can bring memory below the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It may, so writers should wait. This always ends.
    Progressing,
    NothingCanSpill,
    /// [`Settings::capacity_bytes`] is reached.
    AtCapacity,
    /// The disk is full, or writes fail or hang.
    DiskFull,
}

/// Moves one engine's values between memory and disk.
///
/// The owner calls [`step`](Self::step) and [`poll_fetched`](Self::poll_fetched) after it has used
/// the engine, when it is woken, and about every 100 ms. All times are monotonic.
pub struct Store {
    pub settings: Settings,
    env: Env,
    signal: Arc<Signal>,
    space: Space,
    fetcher: Fetcher,
    work: Work,
    cleans: bool,
}

/// The state that ends with the engine.
#[derive(Default)]
struct Work {
    spiller: Spiller,
    clock: Clock,
    forced: Forced,
    cleaner: Cleaner,
    drain: Drain,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Store").field(&self.env.dir.dir()).finish()
    }
}

impl Store {
    /// Performs no I/O. `wake` is called from any thread, and also from the store's own methods.
    pub fn new(dir: Attachments, wake: Arc<dyn Fn() + Send + Sync>) -> Store {
        let (settings, space, signal) = (Settings::default(), Space::default(), Signal::new(wake));
        let env = Env {
            dir,
            counters: Arc::default(),
            waker: Waker::from(signal.clone()),
            now_ms: 0,
            segment_bytes: space.segment_bytes(settings.memory_bytes),
        };
        let fetcher = Fetcher::new(env.waker.clone());
        Store {
            settings,
            env,
            signal,
            space,
            fetcher,
            work: Work::default(),
            cleans: true,
        }
    }

    /// Returns a store for another engine, with the same directory, settings and counters. It does
    /// not clean, because the records of keys that are not loaded yet look like garbage.
    pub fn for_loader(&self) -> Store {
        let mut store = Store::new(self.env.dir.clone(), Arc::new(|| {}));
        (store.settings, store.cleans) = (self.settings, false);
        store.env.counters = self.env.counters.clone();
        store
    }

    pub fn directory(&self) -> &Attachments {
        &self.env.dir
    }

    /// Writes future segments to `dir`, which is on the same disk.
    pub fn set_directory(&mut self, dir: Attachments) {
        if !self.env.dir.is_same(&dir) {
            (self.env.dir, self.space) = (dir, Space::default());
            self.reset();
        }
    }

    /// Abandons the work for an engine that was replaced. Pending fetches are still reported.
    pub fn reset(&mut self) {
        self.work = Work::default();
    }

    /// Returns the function with which a key file's reader opens the segments that it lists.
    pub fn opener(&self) -> Box<dyn FnMut(SegmentInfo) -> Result<Handle, String> + Send> {
        let (dir, counters) = (self.env.dir.clone(), self.env.counters.clone());
        Box::new(move |info| match dir.get(info.id) {
            Some(file) if (file.meta().len, file.meta().checksum) == (info.len, info.checksum) => {
                Ok(Segment::open(file, counters.clone()))
            }
            _ => Err(format!(
                "segment {:032x} is not part of the snapshot",
                info.id
            )),
        })
    }

    /// Does a bounded amount of background work, given the memory in use. Returns whether another
    /// step should follow at once.
    pub fn step(&mut self, engine: &mut Engine, used_bytes: u64, now_ms: u64) -> bool {
        self.signal.is_raised.store(false, Ordering::Relaxed);
        let mut has_more = self.step_common(engine, now_ms);
        let allowance = self.allowance(engine);
        let (env, work) = (&self.env, &mut self.work);
        match self.settings.mode {
            // Both would move the front hand.
            _ if work.forced.is_running() => {}
            Mode::Spill => {
                let sink = &mut work.spiller.sink(env, allowance);
                has_more |= work.clock.step(engine, &self.settings, used_bytes, sink);
            }
            Mode::Hold | Mode::Drain => {
                work.spiller.close();
                work.clock = Clock::default();
            }
        }
        match self.settings.mode {
            Mode::Drain => has_more |= work.drain.step(env, engine, &mut self.fetcher),
            Mode::Spill | Mode::Hold => work.drain = Drain::default(),
        }
        self.fetcher.submit(env);
        has_more || self.signal.is_raised.load(Ordering::Relaxed)
    }

    /// The part of a step that does not depend on the memory in use.
    fn step_common(&mut self, engine: &mut Engine, now_ms: u64) -> bool {
        let (mode, is_forced) = (self.settings.mode, !self.work.forced.is_idle());
        self.env.now_ms = now_ms;
        self.space.step(
            &self.env,
            mode == Mode::Spill || is_forced || engine.has_locations(),
        );
        self.env.segment_bytes = self.space.segment_bytes(self.settings.memory_bytes);
        if self.work.spiller.poll(&self.env) {
            self.work.clock.wake_back_hand();
        }
        let mut has_more = false;
        // Draining empties the segments anyway.
        if (self.cleans && mode != Mode::Drain) || self.work.cleaner.is_running() {
            has_more = self.work.cleaner.step(&self.env, engine, &self.space);
        }
        if is_forced {
            let allowance = self.allowance(engine);
            let sink = &mut self.work.spiller.sink(&self.env, allowance);
            has_more |= self.work.forced.step(engine, sink);
        }
        has_more
    }

    fn allowance(&self, engine: &Engine) -> Allowance {
        let (spiller, is_cleaning) = (&self.work.spiller, self.work.cleaner.is_running());
        spiller.allowance(&self.env, engine, &self.settings, &self.space, is_cleaning)
    }

    /// Meaningful only above the memory limit. It reflects deletions at once, without a step.
    pub fn verdict(&self, engine: &Engine) -> Verdict {
        let Work { clock, spiller, .. } = &self.work;
        match self.settings.mode {
            Mode::Spill => clock.verdict(&self.env, engine, spiller, self.allowance(engine)),
            Mode::Hold | Mode::Drain => Verdict::NothingCanSpill,
        }
    }

    /// Starts another attempt to free memory. A verdict assumes that writers have waited for it.
    pub fn forget_verdict(&mut self) {
        self.work.clock.forget_verdict();
    }

    /// Queues a read that caches the value, or returns `false` if one is pending. The store bounds
    /// the reads in flight, and the caller those in the queue.
    pub fn fetch(&mut self, key: ColdKey) -> bool {
        self.fetcher.push(key, Purpose::Install)
    }

    /// Queues a read that leaves the engine unchanged. [`Self::poll_fetched`] sends the result.
    pub fn read(&mut self, key: ColdKey) -> oneshot::Receiver<Result<Value, ReadError>> {
        let (reply, result) = oneshot::channel();
        self.fetcher.push(key, Purpose::Reply(reply));
        result
    }

    pub fn is_fetching(&self, cold: &ColdRef) -> bool {
        self.fetcher.is_installing(cold)
    }

    /// Returns the number of reads that are queued or in flight.
    pub fn pending_reads(&self) -> usize {
        self.fetcher.pending
    }

    pub fn pending_read_bytes(&self) -> u64 {
        self.fetcher.pending_bytes
    }

    /// Starts the queued reads as one batch.
    pub fn submit(&mut self) {
        self.fetcher.submit(&self.env);
    }

    /// Installs the values that have arrived. Reports each fetch, and each failed read of draining.
    pub fn poll_fetched(&mut self, engine: &mut Engine, out: &mut Vec<Fetched>) {
        self.fetcher.poll(&self.env, engine, out);
    }

    /// Lets the next steps make these keys cold, regardless of their size and of the mode.
    pub fn spill_keys(&mut self, keys: Vec<(u16, Box<[u8]>)>) {
        self.work.forced.add(keys);
    }

    /// Like [`Self::spill_keys`], for all keys. Its last step is not bounded.
    pub fn spill_all(&mut self) {
        self.work.forced.wants_all = true;
    }

    /// Completes the requested spills and the segments being spilled. Returns what prevented that,
    /// or else [`Verdict::Progressing`].
    pub async fn finish(&mut self, engine: &mut Engine, now_ms: u64) -> Verdict {
        std::future::poll_fn(|cx| {
            self.register(cx);
            let has_more = self.step_common(engine, now_ms);
            let Work {
                forced, spiller, ..
            } = &mut self.work;
            if forced.is_idle() {
                spiller.set_urgent(true);
                spiller.close();
                if spiller.is_idle() {
                    let failure = spiller.is_failing().then_some(Verdict::DiskFull);
                    let obstacle = forced.obstacle.take().or(failure);
                    return Poll::Ready(obstacle.unwrap_or(Verdict::Progressing));
                }
            }
            pending(cx, has_more)
        })
        .await
    }

    /// Takes steps, at least one, until memory is within the limit or spilling cannot achieve that.
    /// A loader calls it after each batch. It needs no runtime.
    pub async fn make_room(
        &mut self,
        engine: &mut Engine,
        mut used_bytes: impl FnMut(&Engine) -> u64,
        now_ms: u64,
    ) -> Verdict {
        std::future::poll_fn(|cx| {
            self.register(cx);
            let used = used_bytes(engine);
            let has_more = self.step(engine, used, now_ms);
            let is_freeing = engine.free_step(budget());
            // Only a step that sees the success ends the attempt.
            match self.verdict(engine) {
                _ if used <= self.settings.memory_bytes => Poll::Ready(Verdict::Progressing),
                Verdict::Progressing => pending(cx, has_more || is_freeing),
                verdict => Poll::Ready(verdict),
            }
        })
        .await
    }

    /// Blocks for [`Self::finish`]. Returns `None` if the disk stalls. Later steps then continue.
    pub fn finish_blocking(&mut self, engine: &mut Engine, now_ms: u64) -> Option<Verdict> {
        block_on(self.finish(engine, now_ms))
    }

    /// Blocks for [`Self::make_room`]. Returns `None` if the disk stalls.
    pub fn make_room_blocking(
        &mut self,
        engine: &mut Engine,
        used_bytes: impl FnMut(&Engine) -> u64,
        now_ms: u64,
    ) -> Option<Verdict> {
        block_on(self.make_room(engine, used_bytes, now_ms))
    }

    fn register(&self, cx: &Context<'_>) {
        *lock(&self.signal.waiter) = Some(cx.waker().clone());
    }

    /// Returns whether the disk had no room for segments when it was last measured.
    pub fn lacks_room(&self) -> bool {
        self.space.free_bytes(&self.env) == 0
    }

    pub fn stats(&self) -> Stats {
        Stats {
            disk_bytes: self.env.dir.disk_bytes(),
            disk_capacity_bytes: self.space.capacity_bytes(),
            free_bytes: self.space.free_bytes(&self.env),
            ..self.env.counters.load()
        }
    }

    pub fn reset_stats(&self) {
        self.env.counters.reset();
    }
}

fn pending<T>(cx: &Context<'_>, has_more: bool) -> Poll<T> {
    if has_more {
        cx.waker().wake_by_ref();
    }
    Poll::Pending
}

#[cfg(all(test, not(madsim)))]
impl Store {
    /// Returns whether the segment being spilled is urgent, if there is one.
    pub(crate) fn is_urgent(&self) -> Option<bool> {
        self.work.spiller.is_urgent()
    }
}
