//! What the threads of a backup share: the writer, cancellation, and the record of progress.

use super::Error;
use super::output::{RetryLog, log};
use crate::common::age::now_ms;
use crate::common::archive::foreign_files;
use crate::common::screen::{bytes, counted};
use holdfast_archive::{Error as ArchiveError, HEARTBEAT, Location, Retention};
use holdfast_archive::{Patience, Writer};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

/// How often a waiting thread checks its condition.
const POLL: Duration = Duration::from_millis(25);
pub const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The process exits this long after a signal, which is within Kubernetes' default grace period.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// How often the stored catalog is read back.
const CATALOG_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A refusal by the storage is final after this time. A change of keys causes brief ones.
const DENIAL_TIMEOUT: Duration = Duration::from_secs(15);
/// Bounds the memory for snapshots, and the load on the cluster.
const UPLOADS_MAX: usize = 3;

/// A condition that is set once.
#[derive(Clone, Default)]
pub struct Flag(Arc<AtomicBool>);

impl Flag {
    pub fn set(&self) {
        self.0.store(true, SeqCst);
    }

    pub fn is_set(&self) -> bool {
        self.0.load(SeqCst)
    }

    /// Fails with [`Error::Interrupted`] if the flag is set.
    pub fn check(&self) -> Result<(), Error> {
        self.sleep(Duration::ZERO)
    }

    /// Sleeps, and fails with [`Error::Interrupted`] as soon as the flag is set.
    pub fn sleep(&self, time: Duration) -> Result<(), Error> {
        match wait(time, || self.is_set()) {
            true => Err(Error::Interrupted),
            false => Ok(()),
        }
    }
}

/// Returns whether the condition was met in time.
pub fn wait(timeout: Duration, mut is_met: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    while !is_met() {
        match timeout.saturating_sub(started.elapsed()) {
            Duration::ZERO => return false,
            left => thread::sleep(left.min(POLL)),
        }
    }
    true
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread has panicked")
}

/// Returns a flag that SIGTERM and SIGINT set. A second signal ends the process.
pub fn stop_on_signals() -> Result<Flag, Error> {
    let signals = Signals::new([SIGINT, SIGTERM]);
    let mut signals =
        signals.map_err(|it| Error::Failed(format!("cannot handle signals: {it}")))?;
    let stop = Flag::default();
    let flag = stop.clone();
    thread::spawn(move || {
        signals.forever().next();
        flag.set();
        // `timeout` and some supervisors send one signal to both the process and its group.
        thread::sleep(RETRY_DELAY);
        signals.pending().count();
        wait(SHUTDOWN_TIMEOUT, || signals.pending().next().is_some());
        eprintln!("holdfast backup: stopped before the latest changes were stored");
        std::process::exit(1);
    });
    Ok(stop)
}

pub struct Session {
    pub writer: Writer,
    /// Set by a signal or a fatal error.
    pub stop: Flag,
    fatal: Arc<OnceLock<Error>>,
    uploads: AtomicUsize,
    /// When data was last copied, and the latest failure since.
    progress: Mutex<(Instant, Option<String>)>,
}

/// Allows one snapshot to be copied.
pub struct Permit<'a>(&'a AtomicUsize);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// Waits for an unavailable bucket until the session stops, and ends the session after `timeout`.
struct Outages {
    stop: Flag,
    fatal: Arc<OnceLock<Error>>,
    timeout: Duration,
    retries: Mutex<RetryLog>,
}

impl Patience for Outages {
    fn keeps_waiting(&self, error: &ArchiveError, waited: Duration) -> bool {
        if waited >= self.timeout {
            let reason = format!("no progress for {} s: {error}", self.timeout.as_secs());
            self.fatal.get_or_init(|| Error::Failed(reason));
            self.stop.set();
        } else if !self.stop.is_set() {
            lock(&self.retries).on_failure(error);
        }
        !self.stop.is_set()
    }

    fn on_recovery(&self) {
        lock(&self.retries).on_success();
    }
}

impl Session {
    /// `timeout` limits each outage of a bucket.
    pub fn open(location: &Location, stop: &Flag, timeout: Duration) -> Result<Session, Error> {
        if let Some(text) = foreign_files(location) {
            log(format!("WARNING {text}"));
        }
        let fatal = Arc::default();
        let outages = Outages {
            stop: stop.clone(),
            fatal: Arc::clone(&fatal),
            timeout,
            retries: Mutex::new(RetryLog::new("storage")),
        };
        let writer = Writer::open_with(location, Box::new(outages), |delay| {
            log(format!(
                "waiting {} s to see if another writer is running",
                delay.as_secs()
            ));
        })?;
        if let Some(fault) = writer.fault() {
            log(format!("WARNING {fault}"));
        }
        if !writer.is_fenced() {
            log("the service has no conditional writes; checking for other writers separately");
        }
        Ok(Session {
            writer,
            stop: stop.clone(),
            fatal,
            uploads: AtomicUsize::new(0),
            progress: Mutex::new((Instant::now(), None)),
        })
    }

    /// Runs `work` while another thread commits about once per `interval`, then closes the archive.
    pub fn run<T>(
        self,
        interval: Duration,
        work: impl FnOnce(&Session) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let done = Flag::default();
        let result = thread::scope(|scope| {
            scope.spawn(|| self.keep_committing(interval, &done));
            let result = work(&self);
            done.set();
            result
        });
        self.check_catalog();
        let closed = self.writer.close();
        let value = self.fatal.get().cloned().map_or(result, Err)?;
        Ok(closed.map(|()| value)?)
    }

    /// The shards are read at the same instants, so one commit normally covers a segment of each.
    fn keep_committing(&self, interval: Duration, done: &Flag) {
        let mut retries = RetryLog::new("manifest");
        let period = (interval * 5 / 4).min(HEARTBEAT);
        let (started, mut checked) = (Instant::now(), Instant::now());
        while done.sleep(period / 4).is_ok() {
            wait(period * 3 / 4, || {
                done.is_set() || self.writer.have_all_advanced()
            });
            match self.writer.keep_alive(started.elapsed()) {
                Ok(()) => {
                    retries.on_success();
                    if checked.elapsed() >= CATALOG_CHECK_INTERVAL {
                        self.check_catalog();
                        checked = Instant::now();
                    }
                }
                Err(error @ (ArchiveError::Unavailable { .. } | ArchiveError::Denied { .. })) => {
                    self.on_failure(&mut retries, &error.into());
                }
                Err(error) => return self.fail(error.into()),
            }
        }
    }

    fn check_catalog(&self) {
        if let Some(fault) = self.writer.check_catalog() {
            log(format!("WARNING {fault}; storing the catalog again"));
        }
    }

    /// Ends the session with an error.
    pub fn fail(&self, error: Error) {
        self.fatal.get_or_init(|| error);
        self.stop.set();
    }

    pub fn on_progress(&self) {
        *lock(&self.progress) = (Instant::now(), None);
    }

    /// Records a failure that the caller retries. The storage's lasting refusal ends the session.
    pub fn on_failure(&self, retries: &mut RetryLog, error: &Error) {
        let is_denied = matches!(error, Error::Archive(ArchiveError::Denied { .. }));
        if retries.time_denied(is_denied) >= DENIAL_TIMEOUT {
            return self.fail(error.clone());
        }
        let message = retries.on_failure(error);
        lock(&self.progress).1 = Some(message);
    }

    /// Fails if no data has been copied for `timeout`.
    pub fn check_progress(&self, timeout: Duration) -> Result<(), Error> {
        let (since, failure) = &*lock(&self.progress);
        if since.elapsed() < timeout {
            return Ok(());
        }
        let reason = failure.as_deref().unwrap_or(
            "a node or the storage does not respond, or the shards do not agree on their slots",
        );
        Err(Error::Failed(format!(
            "no progress for {} s: {reason}",
            timeout.as_secs()
        )))
    }

    pub fn permit(&self, cancel: &Flag) -> Result<Permit<'_>, Error> {
        let take = |count| (count < UPLOADS_MAX).then_some(count + 1);
        while self.uploads.try_update(SeqCst, SeqCst, take).is_err() {
            cancel.sleep(POLL)?;
        }
        Ok(Permit(&self.uploads))
    }

    /// See [`Writer::retain`].
    pub fn retain(&self, retention: Retention) -> Result<bool, Error> {
        Ok(self
            .writer
            .retain(retention, now_ms(), || self.stop.is_set())?)
    }

    /// Applies retention while no shard is being copied.
    pub fn prune(&self, retention: Retention) -> Result<(), Error> {
        let retained = self.retain(retention);
        self.writer.discard_unused();
        self.sweep().and(retained.map(drop))
    }

    /// Deletes expired objects and the remains of interrupted backups.
    pub fn sweep(&self) -> Result<(), Error> {
        let deleted = self.writer.sweep(|| self.stop.is_set())?;
        if deleted.objects > 0 {
            let objects = counted(deleted.objects, "expired or unused object");
            log(format!("deleted {objects} ({})", bytes(deleted.bytes)));
        }
        Ok(())
    }
}
