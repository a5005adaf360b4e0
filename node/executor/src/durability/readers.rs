//! Tracks the registered readers of the log, and derives what the log must keep for them.
//!
//! An archive acknowledges its progress about once per second. The primary logs only a few of these
//! acknowledgements, which is enough for a successor to retain the log and to report a dead
//! archive.

use crate::core::Core;
use crate::journal::quorum::QuorumJournal;
use holdfast_feed::FeedError;
use holdfast_raft_log::Retention;
use holdfast_shard::history::{History, Mark, ReaderNote, STREAM};
use holdfast_standby::{READER, Role};
use std::fmt::Write;

/// A reader's progress is logged when its time has changed by this much.
pub const NOTE_INTERVAL_MS: u64 = 30_000;
/// How long the log is retained after the last read of the change stream.
const STREAM_RETENTION_MS: u64 = 3_600_000 + 2 * NOTE_INTERVAL_MS;
const ARCHIVES_MAX: usize = 16;

/// Returns the archives and the standby.
fn named_readers(history: &History) -> impl Iterator<Item = (&String, &Mark)> {
    history.readers.iter().filter(|(name, _)| *name != STREAM)
}

fn archives(history: &History) -> impl Iterator<Item = (&String, &Mark)> {
    named_readers(history).filter(|(name, _)| *name != READER)
}

impl QuorumJournal {
    /// Records a reader's progress. Returns `false` if the note has to be committed first, in which
    /// case the caller repeats it.
    pub(crate) fn note_reader(&mut self, note: ReaderNote) -> Result<bool, FeedError> {
        if self.replica().serving().is_none() {
            return Err(FeedError::TryAgain("This node is not the primary".into()));
        }
        // A late acknowledgement must not register a former standby again.
        let role = self.replica().pairing().map(|it| it.role);
        if note.name == READER && !matches!(role, Some(Role::Source { .. } | Role::Demoted { .. }))
        {
            return Ok(true);
        }
        let history = self.replica().history();
        let is_full = ![STREAM, READER].contains(&note.name.as_str())
            && archives(&history).count() >= ARCHIVES_MAX;
        match (history.readers.get(&note.name).copied(), note.reached) {
            (None, None) => return Ok(true),
            (None, Some(_)) if is_full => {
                return Err(FeedError::Other(format!(
                    "The shard has {ARCHIVES_MAX} archives: remove one with HOLDFAST LOG FORGET"
                )));
            }
            (Some(logged), Some(now))
                if logged.time_ms.abs_diff(now.time_ms) < NOTE_INTERVAL_MS =>
            {
                let registered = history.readers.clone();
                self.acknowledged
                    .retain(|name, _| registered.contains_key(name));
                self.acknowledged.insert(note.name, (logged, now));
                return Ok(true);
            }
            _ => {}
        }
        if let Some(proposal) = self.replica_mut().propose_note(note) {
            self.send(proposal);
        }
        Ok(false)
    }

    /// Returns a reader's latest progress, given the one that is `logged`.
    fn progress_of(&self, name: &str, logged: &Mark) -> Mark {
        match self.acknowledged.get(name) {
            Some((after, latest)) if after == logged => *latest,
            _ => *logged,
        }
    }

    /// Returns the lag in milliseconds and the name of the slowest archive, if any is registered.
    pub(crate) fn slowest_archive(&self, now_ms: u64) -> Option<(u64, String)> {
        let history = self.replica().history();
        let lags = archives(&history).map(|(name, logged)| {
            (
                now_ms.abs_diff(self.progress_of(name, logged).time_ms),
                name,
            )
        });
        lags.max().map(|(lag_ms, name)| (lag_ms, name.clone()))
    }

    /// Returns whether an archive has yet to store the last change of the shard's slots.
    pub(crate) fn awaits_archive(&self) -> bool {
        let history = self.replica().history();
        let mut marks = archives(&history).map(|(name, logged)| self.progress_of(name, logged));
        marks.any(|mark| mark.index < history.last_change())
    }

    /// Returns whether this source's mirror has yet to commit the last change of the shard's slots.
    pub(crate) fn awaits_standby(&self) -> bool {
        let history = self.replica().history();
        let logged = history.readers.get(READER);
        logged.is_some_and(|it| self.progress_of(READER, it).index < history.last_change())
    }

    /// Writes the archives' fields of `INFO durability`. Only the primary knows the exact lag.
    pub(crate) fn archive_info(&self, now_ms: u64, out: &mut String) {
        let history = self.replica().history();
        // Writing to a `String` cannot fail.
        let _ = write!(
            out,
            "durability_archives:{}\r\n",
            archives(&history).count()
        );
        if self.replica().serving().is_none() {
            return;
        }
        for (number, (name, logged)) in archives(&history).enumerate() {
            let Mark { index, time_ms } = self.progress_of(name, logged);
            // A time in the future, left by a wrong clock, must not hide a dead archive.
            let lag_ms = now_ms.abs_diff(time_ms);
            let _ = write!(
                out,
                "durability_archive{number}:name={name},index={index},lag_ms={lag_ms}\r\n"
            );
        }
        let worst_ms = self.slowest_archive(now_ms).map_or(0, |it| it.0);
        let _ = write!(out, "durability_archive_lag_ms:{worst_ms}\r\n");
    }
}

/// Returns what every member keeps, or `None` while this node is replaying its log.
pub fn retention(core: &Core) -> Option<Retention> {
    let journal = &core.shard.journal;
    let history = journal
        .quorum()
        .filter(|_| !journal.is_unread())?
        .replica()
        .history();
    let age_ms = |mark: &Mark| core.now.unix_ms().abs_diff(mark.time_ms);
    let stream = history
        .readers
        .get(STREAM)
        .filter(|it| age_ms(it) < STREAM_RETENTION_MS);
    let readers = named_readers(&history).map(|(_, mark)| mark).chain(stream);
    let undo_ms = core.config.size("raft-log-undo-seconds") as u64 * 1000;
    // Flushes have commit times, which are ahead of a clock that was set back.
    let now_ms = core.now.unix_ms().max(history.time_ms.unwrap_or(0));
    let flushes = history.flushes.iter();
    let flushes = flushes.filter(|it| now_ms.abs_diff(it.time_ms) < undo_ms);
    Some(Retention {
        after: readers.map(|mark| mark.index).min(),
        undoable: flushes.map(|mark| mark.index).collect(),
    })
}
