//! Copies one shard's log to a chain, and starts a new chain when the log cannot be continued.
//!
//! The log is copied while a snapshot is being uploaded, so a slow upload does not require the
//! nodes to keep a long log.

use super::options::Options;
use super::output::{RetryLog, log, short};
use super::session::{Flag, RETRY_DELAY, Session, lock, wait};
use super::snapshot::Pinned;
use super::{Error, source};
use crate::common::age::now_ms;
use crate::common::log_client::{LogClient, LogError};
use crate::common::screen::bytes;
use holdfast_archive::{
    Chain, Error as ArchiveError, Jump, Mark, Object, ReadTime, Snapshot, format_time,
};
use holdfast_client::Target;
use holdfast_feed::{self as feed, Batch, FeedError, LogInfo, Position, Read, Request, Start};
use holdfast_ids::ShardId;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

/// A one-time backup fails after this many chains of one shard have failed.
const ATTEMPTS_MAX: u32 = 5;
/// The longest delay before another snapshot is copied after a failure.
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The timeout of a read doubles after each expiry, because a record can be very large.
const READ_TIMEOUT_MIN: Duration = Duration::from_secs(5);
const READ_TIMEOUT_MAX: Duration = Duration::from_secs(320);
/// The interval of reads while a shard exports slots, after which it may be removed at once.
const EXPORT_INTERVAL: Duration = Duration::from_millis(100);
/// How often the existence of a chain's newest snapshot is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// To bound the time of a restore, a snapshot is also due when the log since the previous one
/// exceeds this size and this multiple of that snapshot's size.
const REPLAY_BYTES: u64 = 1 << 30;
const REPLAY_FACTOR: u64 = 4;
/// The upload of a tiered shard is large. By default, it waits until the log has reached this
/// fraction of the previous one, but only for this long, so that old data still expires.
const TIERED_LOG_DIVISOR: u64 = 4;
const TIERED_EVERY: Duration = Duration::from_secs(7 * 24 * 3600);

/// What a shard's thread shares with the main thread.
#[derive(Default)]
pub struct Control {
    pub nodes: Mutex<Vec<Target>>,
    pub read_bytes: AtomicU64,
    /// The primary's memory usage.
    pub memory_bytes: AtomicU64,
    pub is_tiered: AtomicBool,
    pub cancel: Flag,
    /// The chain's first progress marker, once the chain has a snapshot. Otherwise 0.
    pub ready_ms: AtomicU64,
}

#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub session: &'a Session,
    pub options: &'a Options,
    pub control: &'a Control,
    pub shard: ShardId,
    /// All shards are read at whole intervals after this instant.
    pub started: Instant,
}

fn backoff(failures: u32) -> Duration {
    RETRY_DELAY
        .saturating_mul(2_u32.saturating_pow(failures))
        .min(BACKOFF_MAX)
}

fn is_gap(error: &Error) -> bool {
    matches!(
        error,
        Error::Node(LogError::Feed(
            FeedError::TooOld(_) | FeedError::OtherHistory(_)
        ))
    )
}

impl Context<'_> {
    pub fn name(&self) -> String {
        format!("shard {}", short(self.shard))
    }

    pub fn nodes(&self) -> Vec<Target> {
        lock(&self.control.nodes).clone()
    }

    /// Connects to the primary. A node changes its mode only by restarting, so the archive learns
    /// of cluster mode before it gets any record that moves a slot.
    pub fn connect(&self) -> Result<(LogClient, LogInfo), Error> {
        let (client, info) = source::connect(self.shard, &self.nodes())?;
        self.session.writer.set_cluster(info.is_cluster);
        Ok((client, info))
    }

    /// Runs until it is cancelled, or until the session stops and the log has been read to its end.
    pub fn run(self, mut resumed: Option<u64>) {
        let Context {
            session,
            options,
            control,
            ..
        } = self;
        let writer = &session.writer;
        // A new shard's history must start before it gained slots, or the backup has a gap.
        let is_new_shard = options.follow && writer.committed_backup().is_some();
        let mut is_oldest = options.history || is_new_shard;
        let (mut failures, mut retries) = (0, RetryLog::new(self.name()));
        let mut pin_retries = RetryLog::new(self.name()).with_grace();
        while !control.cancel.is_set() {
            let (chain, first) = match resumed.take() {
                Some(chain) => (chain, None),
                None if session.stop.is_set() => return,
                None => match Pinned::new(self, is_oldest, &control.cancel) {
                    Ok(pinned) => {
                        pin_retries.on_success();
                        (self.start_chain(&pinned), Some(pinned))
                    }
                    Err(Error::Interrupted) => return,
                    Err(error) => {
                        session.on_failure(&mut pin_retries, &error);
                        thread::sleep(RETRY_DELAY);
                        continue;
                    }
                },
            };
            let result = thread::scope(|scope| Copier::new(self, scope, chain, first).run());
            control.ready_ms.store(0, SeqCst);
            let (end_ms, is_usable) =
                writer.view_chain(chain, |it| (it.end.time_ms, !it.snapshots.is_empty()));
            let error = match result {
                Ok(()) | Err(Error::Interrupted) if options.follow && is_usable => return,
                Ok(()) | Err(Error::Interrupted) => return writer.close_chain(chain),
                Err(error) => error,
            };
            writer.close_chain(chain);
            is_oldest &= !(options.follow && (is_usable || is_gap(&error)));
            if options.follow && is_usable {
                (failures, retries) = (0, RetryLog::new(self.name()));
                self.log_gap(&error, end_ms);
                continue;
            }
            failures += 1;
            if !options.follow && failures == ATTEMPTS_MAX {
                return session.fail(Error::Failed(format!("{}: {error}", self.name())));
            }
            session.on_failure(&mut retries, &error);
            wait(backoff(failures), || {
                control.cancel.is_set() || session.stop.is_set()
            });
        }
    }

    fn log_gap(&self, error: &Error, end_ms: u64) {
        let cause = match error {
            Error::Node(LogError::Feed(FeedError::TooOld(_))) => "the archive fell too far behind",
            Error::Archive(_) => "the archive has lost an object",
            _ => "the shard's history has changed",
        };
        log(format!(
            "WARNING {}: {cause} ({error}). The archive has a gap after {}; starting again from a \
             new snapshot",
            self.name(),
            format_time(end_ms)
        ));
    }

    fn start_chain(&self, Pinned { snapshot, .. }: &Pinned<'_>) -> u64 {
        let start = Mark {
            position: snapshot.position,
            time_ms: snapshot.time_ms.unwrap_or(0),
            slots: Arc::clone(&snapshot.slots),
        };
        self.session
            .writer
            .start_chain(self.options.chain_state(), start)
    }
}

type Copied = (feed::Snapshot, Object);

/// Extends one chain.
struct Copier<'scope, 'env> {
    context: Context<'env>,
    scope: &'scope Scope<'scope, 'env>,
    chain: u64,
    /// The connection to the primary.
    client: Option<LogClient>,
    read_timeout: Duration,
    read_retries: RetryLog,
    store_retries: RetryLog,
    /// The earliest time that the log has shown, and the first progress marker.
    first_ms: Option<u64>,
    marker_ms: Option<u64>,
    /// The last acknowledgement that was sent.
    acknowledged: Option<(Position, u64)>,
    /// Whether the current connection has accepted it. If not, it is repeated after each read.
    is_ack_confirmed: bool,
    ack_retries: RetryLog,
    /// What to acknowledge while the chain is not part of a backup.
    initial_ack: (Position, u64),
    upload: Option<ScopedJoinHandle<'scope, Result<Copied, Error>>>,
    cancel_upload: Flag,
    upload_failures: u32,
    /// The chain's next segment and log size when the upload started.
    upload_start: (u64, u64),
    /// A stored snapshot that the chain has not reached yet.
    uploaded: Option<Copied>,
    /// When this process last added a snapshot, or started.
    snapshot_at: Instant,
    /// When the newest snapshot was last checked.
    checked: Option<Instant>,
    /// The last [`Chain::fault`] that was logged.
    fault: Option<String>,
}

impl<'scope, 'env> Copier<'scope, 'env> {
    fn new(
        context: Context<'env>,
        scope: &'scope Scope<'scope, 'env>,
        chain: u64,
        first: Option<Pinned<'env>>,
    ) -> Self {
        let (writer, name) = (&context.session.writer, context.name());
        let end = writer.view_chain(chain, |it| it.end.clone());
        log(match &first {
            Some(first) => format!(
                "{name}: copying a snapshot of {}",
                bytes(first.snapshot.len)
            ),
            None => format!("{name}: resuming after {}", format_time(end.time_ms)),
        });
        let start_ms = first.as_ref().map_or(end.time_ms, |it| it.now_ms);
        let covered_ms = writer.view(|it| it.backups.last().map_or(start_ms, |it| it.until_ms));
        let cancel = Flag::default();
        Copier {
            context,
            scope,
            chain,
            client: None,
            read_timeout: READ_TIMEOUT_MIN,
            read_retries: RetryLog::new(&name).with_grace(),
            store_retries: RetryLog::new(&name),
            first_ms: None,
            marker_ms: None,
            acknowledged: None,
            is_ack_confirmed: false,
            ack_retries: RetryLog::new(format!("{name}: reporting the lag")).with_grace(),
            initial_ack: (end.position, covered_ms),
            cancel_upload: cancel.clone(),
            upload: first.map(|pinned| scope.spawn(move || pinned.copy(chain, &cancel))),
            upload_failures: 0,
            upload_start: (0, 0),
            uploaded: None,
            snapshot_at: Instant::now(),
            checked: None,
            fault: None,
        }
    }

    fn view<T>(&self, read: impl FnOnce(&Chain) -> T) -> T {
        self.context.session.writer.view_chain(self.chain, read)
    }

    /// An error other than [`Error::Interrupted`] means that the chain cannot be continued.
    fn run(mut self) -> Result<(), Error> {
        let Context {
            session,
            control,
            started,
            ..
        } = self.context;
        loop {
            control.cancel.check()?;
            self.check_stored();
            let is_last = session.stop.is_set();
            let elapsed_ms = || started.elapsed().as_millis() as u64;
            let asked_ms = elapsed_ms();
            let batch = match self.read() {
                Ok(batch) => batch,
                Err(error) if is_gap(&error) => return Err(error),
                Err(error) => {
                    session.on_failure(&mut self.read_retries, &error);
                    control.cancel.sleep(RETRY_DELAY)?;
                    continue;
                }
            };
            self.read_retries.on_success();
            let (has_more, is_complete) = (batch.has_more, batch.complete_ms.is_some());
            let time = ReadTime {
                monotonic_ms: asked_ms..elapsed_ms(),
                unix_ms: now_ms(),
            };
            self.store(&batch, &time)?;
            self.acknowledge(!self.is_ack_confirmed);
            self.poll_upload()?;
            match (has_more, is_complete) {
                (true, _) => session.on_progress(),
                (false, true) if is_last => return Ok(()),
                (false, true) => self.pause(),
                (false, false) => {
                    // The node is no longer the primary.
                    self.client = None;
                    control.cancel.sleep(RETRY_DELAY)?;
                }
            }
        }
    }

    /// Detects the loss of the newest snapshot, for example to a bucket's expiry rule, and damage at
    /// the end of a resumed chain.
    fn check_stored(&mut self) {
        let interval = CHECK_INTERVAL.min(self.context.options.snapshot_every);
        if self.checked.is_none_or(|at| at.elapsed() >= interval) {
            let is_first = self.checked.replace(Instant::now()).is_none();
            self.context.session.writer.check_end(self.chain, is_first);
        }
        if self.fault.is_none()
            && let Some(fault) = self.view(|it| it.fault.clone())
        {
            log(format!(
                "WARNING {}: {fault}, so some times cannot be restored; copying a new snapshot",
                self.context.name()
            ));
            self.fault = Some(fault);
        }
    }

    fn read(&mut self) -> Result<Batch, Error> {
        let context = self.context;
        let end = self.view(|it| it.end.position);
        let read = Read {
            bytes: context.control.read_bytes.load(SeqCst),
            ..Read::new(Start::At(end))
        };
        self.is_ack_confirmed &= self.client.is_some();
        let mut client = match self.client.take() {
            Some(client) => client,
            None => context.connect()?.0,
        };
        client.set_timeout(self.read_timeout)?;
        let started = Instant::now();
        let error = match client.read(read) {
            Ok(batch) => {
                (self.client, self.read_timeout) = (Some(client), READ_TIMEOUT_MIN);
                return Ok(batch);
            }
            Err(error) => error,
        };
        if started.elapsed() >= self.read_timeout {
            self.read_timeout = (self.read_timeout * 2).min(READ_TIMEOUT_MAX);
        }
        // Another member may have kept more of the log.
        if let LogError::Feed(FeedError::TooOld(_)) = error {
            let nodes = context.nodes();
            let mut batches = nodes
                .iter()
                .flat_map(|it| LogClient::connect(it)?.read(read));
            if let Some(batch) = batches.find(|it| it.next.index > end.index) {
                return Ok(batch);
            }
        }
        // Only the shard's current primary can declare a gap.
        let error = error.into();
        if is_gap(&error) {
            let info = client.info()?;
            if !info.is_primary || info.last.shard != context.shard {
                return Err(Error::NotReady("the primary has changed".into()));
            }
        }
        Err(error)
    }

    /// Nothing more is read while the storage fails, so the backlog stays in the nodes' logs.
    fn store(&mut self, batch: &Batch, time: &ReadTime) -> Result<(), Error> {
        let Context {
            session, control, ..
        } = self.context;
        let last_jump = |it: &Chain| it.timeline.jumps().last().cloned();
        let known = self.view(last_jump);
        while let Err(error) = session.writer.append(self.chain, batch, time.clone()) {
            session.on_failure(&mut self.store_retries, &error.into());
            control.cancel.sleep(RETRY_DELAY)?;
        }
        self.store_retries.on_success();
        let is_new = |jump: &Jump| known.is_none_or(|it| !it.is_continued_by(jump));
        if let Some(jump) = self.view(last_jump).filter(is_new) {
            log(format!(
                "WARNING {}: its clock {}",
                self.context.name(),
                jump.describe()
            ));
        }
        let before_records = batch.records.iter().find_map(|it| Some(it.time_ms? - 1));
        self.first_ms = self.first_ms.or(before_records).or(batch.complete_ms);
        self.marker_ms = self.marker_ms.or(batch.complete_ms);
        Ok(())
    }

    /// Reports the committed position, which the nodes keep the log for, and the time up to which a
    /// restore is possible, from which they compute the lag.
    fn acknowledge(&mut self, repeats: bool) {
        let Context {
            session, options, ..
        } = self.context;
        let Some(client) = self.client.as_mut().filter(|_| options.follow) else {
            return;
        };
        let (mut position, mut time_ms) = self.acknowledged.unwrap_or(self.initial_ack);
        // A shard without slots may be removed once its log is acknowledged, so its first snapshot
        // must be stored by then.
        let has_snapshot = session
            .writer
            .view_chain(self.chain, |it| !it.snapshots.is_empty());
        if let Some(end) = session.writer.committed_end(self.chain)
            && (has_snapshot || !end.slots.owned().is_empty())
        {
            position = end.position;
            // After a fault, no later time can be restored until there is a new snapshot.
            let backup = session
                .writer
                .committed_backup()
                .filter(|_| self.fault.is_none());
            if let Some(backup) = backup.filter(|it| it.chains.contains(&self.chain)) {
                time_ms = if backup.is_exact {
                    end.time_ms
                } else {
                    backup.until_ms
                };
            }
        }
        if self.acknowledged.replace((position, time_ms)) == Some((position, time_ms)) && !repeats {
            return;
        }
        let name = options.name(&session.writer);
        let reply = client.call(&Request::Ack {
            name,
            position,
            time_ms,
        });
        self.is_ack_confirmed = reply.is_ok();
        match reply {
            Ok(_) => self.ack_retries.on_success(),
            Err(error @ LogError::Feed(_)) => drop(self.ack_retries.on_failure(&error)),
            Err(_) => self.client = None,
        }
    }

    /// Waits until the next read is due.
    fn pause(&mut self) {
        let Context {
            session,
            options,
            control,
            started,
            ..
        } = self.context;
        let interval = match self.view(|it| it.end.slots.exports().is_empty()) {
            true => options.interval,
            false => options.interval.min(EXPORT_INTERVAL),
        };
        let phase =
            Duration::from_nanos((started.elapsed().as_nanos() % interval.as_nanos()) as u64);
        wait(interval - phase, || {
            self.acknowledge(false);
            let is_uploaded = self.upload.as_ref().is_some_and(|it| it.is_finished());
            is_uploaded || session.stop.is_set() || control.cancel.is_set()
        });
    }

    /// Adds a finished snapshot to the chain, and starts the next one when it is due.
    fn poll_upload(&mut self) -> Result<(), Error> {
        let options = self.context.options;
        if let Some(upload) = self.upload.take_if(|it| it.is_finished()) {
            match upload.join().expect("the thread has not panicked") {
                Ok(copied) => (self.uploaded, self.upload_failures) = (Some(copied), 0),
                Err(error) if self.view(|it| it.snapshots.is_empty()) => return Err(error),
                Err(error) => {
                    let name = self.context.name();
                    log(format!(
                        "WARNING {name}: cannot copy a snapshot: {error}; retrying"
                    ));
                    self.upload_failures += 1;
                }
            }
        }
        self.add_snapshot();
        let is_idle = self.upload.is_none() && self.uploaded.is_none();
        // A chain cannot have two snapshots at one position, so an idle shard needs a new chain.
        let ends_at_snapshot = self.view(|it| {
            it.snapshots.last().map(|it| it.mark.position.index) == Some(it.end.position.index)
        });
        if let Some(fault) = self.fault.take_if(|_| ends_at_snapshot || !options.follow) {
            return Err(ArchiveError::Invalid(fault).into());
        }
        let waited = self.snapshot_at.elapsed();
        let by_volume = !options.is_schedule_given && self.context.control.is_tiered.load(SeqCst);
        let is_due = self.fault.is_some()
            || self.view(|it| is_snapshot_due(it, waited, options.snapshot_every, by_volume));
        if options.follow && is_idle && is_due {
            self.upload_start = self.view(|it| (it.next_segment, it.log_bytes));
            let (context, chain, cancel) = (self.context, self.chain, self.cancel_upload.clone());
            let delay = backoff(self.upload_failures) - backoff(0);
            let index = self.view(|it| it.end.position.index);
            self.upload = Some(self.scope.spawn(move || {
                cancel.sleep(delay)?;
                let pinned = Pinned::new(context, false, &cancel)?;
                if pinned.snapshot.position.index < index {
                    return Err(Error::NotReady("the primary is behind the archive".into()));
                }
                pinned.copy(chain, &cancel)
            }));
        }
        Ok(())
    }

    fn add_snapshot(&mut self) {
        let Context {
            session,
            options,
            control,
            ..
        } = self.context;
        let (end, is_first) = self.view(|it| (it.end.clone(), it.snapshots.is_empty()));
        // A one-time backup must not use a chain before it has all writes from before the start.
        let Some(first_ms) = self
            .first_ms
            .filter(|_| options.follow || self.marker_ms.is_some())
        else {
            return;
        };
        let is_reached = |it: &mut Copied| it.0.position.index <= end.position.index;
        let Some((snapshot, object)) = self.uploaded.take_if(is_reached) else {
            return;
        };
        let (index, sequence) = snapshot.position.stream_id();
        log(format!(
            "{}: stored {} ({}, stream ID {index}-{sequence})",
            self.context.name(),
            object.name,
            bytes(object.bytes)
        ));
        // A snapshot without a time gets the earliest time at which it is known to be usable.
        let usable_ms = if is_first { first_ms } else { end.time_ms + 1 };
        let mark = Mark {
            position: snapshot.position,
            time_ms: snapshot.time_ms.unwrap_or(usable_ms),
            slots: snapshot.slots,
        };
        let (segment, log_bytes) = self.upload_start;
        let snapshot = Snapshot {
            object,
            mark,
            emptied: snapshot.emptied,
            segment,
            log_bytes,
        };
        session.writer.add_snapshot(self.chain, snapshot);
        (self.fault, self.snapshot_at) = (None, Instant::now());
        control.ready_ms.store(self.marker_ms.unwrap_or(0), SeqCst);
    }
}

impl Drop for Copier<'_, '_> {
    fn drop(&mut self) {
        self.cancel_upload.set();
    }
}

/// A shard without writes needs no further snapshot. `waited` also counts constant times.
fn is_snapshot_due(chain: &Chain, waited: Duration, every: Duration, by_volume: bool) -> bool {
    chain.snapshots.last().is_some_and(|last| {
        let log_bytes = chain.log_bytes - last.log_bytes;
        let age = Duration::from_millis(chain.end.time_ms.abs_diff(last.mark.time_ms));
        let is_long = log_bytes > REPLAY_BYTES.max(REPLAY_FACTOR * last.object.bytes);
        let has_writes = log_bytes > 0 && chain.end.position.index > last.mark.position.index;
        let every = match by_volume {
            true => tiered_interval(every, log_bytes, last.object.bytes),
            false => every,
        };
        has_writes && (age.max(waited) >= every || is_long)
    })
}

fn tiered_interval(every: Duration, log_bytes: u64, snapshot_bytes: u64) -> Duration {
    match log_bytes < snapshot_bytes / TIERED_LOG_DIVISOR {
        true => TIERED_EVERY,
        false => every,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tiered_snapshot_waits_for_enough_log() {
        let every = Duration::from_secs(60);
        assert_eq!(tiered_interval(every, 249, 1000), TIERED_EVERY);
        assert_eq!(tiered_interval(every, 250, 1000), every);
    }
}
