//! `--follow`: archives until a signal arrives, and waits out outages of the cluster and storage.

use super::Error;
use super::options::Options;
use super::output::{RetryLog, log};
use super::session::{Flag, Session, stop_on_signals, wait};
use super::settings::SettingsCopier;
use super::source::{Source, Topology};
use super::workers::Workers;
use holdfast_archive::{Error as ArchiveError, Kind, Writer, format_time};
use holdfast_heap::Slabs;
use std::thread;
use std::time::Duration;

const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the shards may take to reach the ends of their logs after a signal.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Retention lists the whole archive, so it runs only this many times per retention period.
const SWEEPS_PER_PERIOD: u64 = 24;
const SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(3600);

pub fn run(options: &Options, source: Source) -> Result<(), Error> {
    let stop = stop_on_signals()?;
    let session = match open(options, &stop) {
        Err(Error::Interrupted) => return Ok(()),
        session => session?,
    };
    log(format!(
        "archiving to {} under the name {}",
        options.location,
        options.name(&session.writer)
    ));
    if options.retention.is_none() {
        log("no backup will expire, because --keep is not set");
    }
    let latest = session.run(options.interval, |session| {
        follow(session, options, source);
        session.writer.commit()?;
        Ok(session.writer.view(|it| it.backups.last().cloned()))
    })?;
    log(match latest {
        Some(backup) => format!("stopped; the newest backup covers {}", backup.range()),
        None => "stopped; the archive has no complete backup".into(),
    });
    Ok(())
}

fn open(options: &Options, stop: &Flag) -> Result<Session, Error> {
    let mut retries = RetryLog::new("storage");
    loop {
        match Session::open(&options.location, stop, Duration::MAX) {
            Err(Error::Archive(error @ ArchiveError::Unavailable { .. })) => {
                retries.on_failure(&error);
                stop.sleep(OBSERVE_INTERVAL)?;
            }
            result => return result,
        }
    }
}

fn observe(session: &Session, source: &mut Source) -> Result<Topology, Error> {
    let topology = source.observe()?;
    if !topology.is_durable() {
        return Err(Error::Failed(
            "--follow needs the log of 'durability quorum' on every shard. Take one-time backups \
             without --follow, or see 'holdfast make-durable'"
                .into(),
        ));
    }
    topology.claim(&session.writer)?;
    Ok(topology)
}

fn follow(session: &Session, options: &Options, mut source: Source) {
    thread::scope(|scope| {
        let mut workers = Workers::new(scope, session, options);
        let mut retries = RetryLog::new("source").with_grace();
        let (mut has_started, mut ranges) = (false, RangeLog::new(&session.writer));
        let mut settings = SettingsCopier::new();
        while !session.stop.is_set() {
            let result = observe(session, &mut source).and_then(|topology| {
                // Nothing is deleted before the archive is known to belong to this cluster.
                if !std::mem::replace(&mut has_started, true) {
                    scope.spawn(|| keep_pruning(session, options));
                }
                settings.update(session, &topology);
                workers.update(&topology);
                topology.check_logins()?;
                topology.check_complete()?;
                workers.check_targets()
            });
            match result {
                Ok(()) => retries.on_success(),
                Err(error @ Error::Failed(_)) if !has_started => session.fail(error),
                Err(error) => session.on_failure(&mut retries, &error),
            }
            wait(OBSERVE_INTERVAL, || {
                if has_started {
                    ranges.update(&session.writer);
                }
                session.stop.is_set()
            });
            release_idle_memory();
        }
        if has_started && let Ok(topology) = observe(session, &mut source) {
            settings.update(session, &topology);
        }
        if !wait(DRAIN_TIMEOUT, || workers.have_ended()) {
            log("WARNING stopping before the end of every shard's log");
        }
    });
}

/// Returns memory to the OS if it has been free since the previous call. The allocator releases idle
/// memory only on request.
fn release_idle_memory() {
    holdfast_heap::age(&mut Slabs::default());
    while holdfast_heap::release_step() {}
}

/// Logs each new start of the continuous backup, and the gap before it, whatever its cause.
struct RangeLog {
    from_ms: Option<u64>,
    /// The start of the open backup when the archiver started.
    resumed_ms: Option<u64>,
    /// The start of the last gap that needs no further message.
    gap_ms: Option<u64>,
}

impl RangeLog {
    fn new(writer: &Writer) -> RangeLog {
        RangeLog {
            from_ms: None,
            resumed_ms: writer.committed_backup().map(|it| it.from_ms),
            gap_ms: writer
                .committed_backup()
                .and_then(|it| gap_before(writer, it.from_ms)),
        }
    }

    fn update(&mut self, writer: &Writer) {
        let Some(from_ms) = writer.committed_backup().map(|it| it.from_ms) else {
            return;
        };
        if self.from_ms.replace(from_ms) == Some(from_ms) {
            return;
        }
        let from = format_time(from_ms);
        if let Some(gap_ms) = gap_before(writer, from_ms)
            && self.gap_ms.replace(gap_ms) != Some(gap_ms)
        {
            log(format!(
                "WARNING the continuous backup has a gap from {} to {from}, because it lacks a \
                 part of some shard's history. To undo a mistake from that time, run \
                 'holdfast backup DIR --from HOST:PORT --history' now",
                format_time(gap_ms)
            ));
        }
        // The objects of an earlier writer have not been verified.
        log(match self.resumed_ms == Some(from_ms) {
            true => format!("extending the continuous backup that starts at {from}"),
            false => format!("the continuous backup can be restored from {from}"),
        });
    }
}

/// Returns the end of the last continuous backup that precedes `from_ms`.
fn gap_before(writer: &Writer, from_ms: u64) -> Option<u64> {
    writer.view(|catalog| {
        let backups = catalog
            .backups
            .iter()
            .filter(|it| it.kind == Kind::Continuous);
        backups.map(|it| it.until_ms).rfind(|ms| *ms < from_ms)
    })
}

fn keep_pruning(session: &Session, options: &Options) {
    let keep_ms = options
        .retention
        .and_then(|it| it.keep_ms)
        .unwrap_or(u64::MAX);
    let interval = Duration::from_millis(keep_ms / SWEEPS_PER_PERIOD);
    let mut retries = RetryLog::new("retention");
    // The previous writer may have left unreferenced objects.
    let mut has_garbage = true;
    loop {
        let retained = options.retention.map_or(Ok(false), |it| session.retain(it));
        has_garbage |= !matches!(retained, Ok(false));
        let swept = if has_garbage { session.sweep() } else { Ok(()) };
        has_garbage = swept.is_err();
        match swept.and(retained) {
            Ok(_) => retries.on_success(),
            // A bucket that forbids deletions can still take backups.
            Err(error) => drop(retries.on_failure(&error)),
        }
        if session
            .stop
            .sleep(interval.clamp(OBSERVE_INTERVAL, SWEEP_INTERVAL_MAX))
            .is_err()
        {
            return;
        }
    }
}
