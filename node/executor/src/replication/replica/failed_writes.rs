//! Tracks the writes from a primary or an append-only file that this node could not apply.
//!
//! While there are any, the node is not ready and is promoted only by force. The count is stored
//! with the data, so that a restart or a copy does not hide it: in the log of a durable shard, in
//! an auxiliary field of RDB files, and in a comment line of the append-only file.

use super::Upstream;
use super::failure::printable;
use crate::core::{Core, RunState};
use crate::executor::Executor;
use crate::persistence;
use crate::persistence::command_stream::Stop;
use holdfast_shard::origin::Reached;

/// Fatal error for a replica that is configured to exit rather than diverge from its primary.
const OTHER_DATA: &str = "This replica failed to execute a command from its primary, and is \
     exiting as configured by 'propagation-error-behavior'.";
/// Like [`OTHER_DATA`], while an append-only file is loaded.
pub(crate) const FAILED_IN_FILE: &str = "A command in the append-only file failed, and this \
     server is exiting as configured by 'propagation-error-behavior'.";

/// The bit of a durable shard's `refused` count that is set while the shard cannot accept the
/// stream's next command. It is not a separate field, because older members must also preserve it
/// and refuse a promotion.
pub(crate) const BLOCKED: u64 = 1 << 62;

/// How much of a command's name and first argument is reported.
const WORD_BYTES_MAX: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct Unapplied {
    /// Unused under `durability quorum`, where the log has the count.
    pub(super) count: u64,
    /// Whether the count was read from a file.
    is_stored: bool,
    /// The first failure that this process has seen.
    first_error: Option<String>,
}

impl Upstream {
    /// Returns a lower bound of the number of writes that this node's data lacks.
    pub(crate) fn unapplied(&self, core: &Core) -> u64 {
        if !core.settings.mode.is_durable() {
            return self.unapplied.count;
        }
        let refused = |reached: &Reached| match reached {
            Reached::Place { refused, .. } => {
                (refused & !BLOCKED) + u64::from(refused & BLOCKED != 0)
            }
            Reached::Nothing | Reached::Part => 0,
        };
        match self.primary() {
            Some(up) => refused(&up.reached),
            None => (core.shard.journal.origin()).map_or(0, |it| refused(&it.reached)),
        }
    }

    /// Returns whether no write has failed. A durable shard that is only blocked is complete.
    pub(super) fn is_complete(&self, core: &Core) -> bool {
        match core.settings.mode.is_durable() {
            true => !self.has_logged_failure(),
            false => self.unapplied.count == 0,
        }
    }

    fn has_logged_failure(&self) -> bool {
        let reached = self.primary().map(|up| &up.reached);
        matches!(reached, Some(Reached::Place { refused, .. }) if refused & !BLOCKED > 0)
    }

    pub(crate) fn first_unapplied(&self) -> Option<&str> {
        self.unapplied.first_error.as_deref()
    }

    /// Counts a failed command. Returns whether it is the first.
    pub(crate) fn note_unapplied(&mut self, argv: &[&[u8]], error: &str, is_file: bool) -> bool {
        if let Some(up) = self.primary_conn.as_deref_mut()
            && let Reached::Place { refused, .. } = &mut up.reached
        {
            *refused = refused.saturating_add(1);
        }
        let state = &mut self.unapplied;
        state.first_error.get_or_insert_with(|| {
            let words = argv.iter().take(2);
            let words = words.map(|it| &it[..it.len().min(WORD_BYTES_MAX)]);
            let words: Vec<_> = words.map(String::from_utf8_lossy).collect();
            printable(&format!("{}: {error}", words.join(" ")))
        });
        let is_first = state.count == 0;
        // A file can have both a count and the commands that were counted.
        if !(is_file && state.is_stored) {
            state.count = state.count.saturating_add(1);
        }
        is_first
    }

    /// Records that a durable shard cannot accept the stream's next command for now.
    pub(crate) fn note_blocked(&mut self, link: u64, reason: &str) {
        if let Some(up) = self.linked(link) {
            up.failure.set_reason(reason);
            if let Reached::Place { refused, .. } = &mut up.reached {
                *refused |= BLOCKED;
            }
        }
    }

    /// Adopts the count of data that is being loaded, or resets it.
    pub(crate) fn set_unapplied(&mut self, count: u64) {
        // An append-only file has one count for each failure.
        if count > 0 && !self.unapplied.is_stored {
            tracing::warn!(
                "The loaded file records writes that could not be applied. Unless that loss was \
                 accepted, INFO replication counts them in unapplied_writes"
            );
        }
        self.unapplied = Unapplied {
            count,
            is_stored: count > 0,
            first_error: None,
        };
    }

    /// Fails if a durable shard must not continue after a failed write. Its leader does not exit,
    /// because that could lose the entry that records the failure.
    pub(super) fn check_logged_failure(&self, core: &Core) -> Result<(), Stop> {
        match self.has_logged_failure() && self.stops_at_failure(core, false) {
            true => Err(Stop::AfterFailure),
            false => Ok(()),
        }
    }

    /// Returns whether `propagation-error-behavior` forbids continuing after a failed write.
    fn stops_at_failure(&self, core: &Core, is_file: bool) -> bool {
        match core.config.get("propagation-error-behavior") {
            // A replica's file has the command at which it exited. It must be able to restart, in
            // order to copy the data again.
            "panic" if is_file => !self.unapplied.is_stored,
            "ignore" => false,
            // On a writable replica, a client's write may be the cause. Valkey continues too.
            _ => !is_file && (core.settings.replica_read_only || core.settings.mode.is_durable()),
        }
    }
}

/// Reports that a command from the primary or the append-only file failed on this node, and
/// applies `propagation-error-behavior`.
pub(super) fn report_failed_write(ex: &mut Executor, is_file: bool, argv: &[&[u8]], error: &str) {
    ex.core.stats.unexpected_errors += 1;
    let name = String::from_utf8_lossy(argv.first().copied().unwrap_or_default());
    let event = match is_file {
        true => "This server is sending an error to its AOF-loading-client",
        false => "This replica is sending an error to its primary",
    };
    tracing::error!(
        "== CRITICAL == {event}: '{error}' after processing the command '{}'",
        name.to_ascii_lowercase()
    );
    if ex.upstream.note_unapplied(argv, error, is_file) {
        tracing::error!(
            "The data is incomplete. This node is not ready until a full synchronization, or \
             until REPLICAOF NO-ONE FORCE accepts the loss"
        );
    }
    if !is_file {
        // The note precedes all later writes, so no crash can keep those without it.
        persistence::log_unapplied(ex);
    }
    if ex.upstream.stops_at_failure(&ex.core, is_file) && !ex.core.settings.mode.is_durable() {
        ex.persist
            .fail(if is_file { FAILED_IN_FILE } else { OTHER_DATA });
        ex.core.set_run_state(RunState::Done);
    }
}

/// Declares a plain primary's data complete, after an operator has accepted the loss.
pub(crate) fn accept_unapplied(ex: &mut Executor) {
    let count = ex.upstream.unapplied(&ex.core);
    if count == 0 || ex.core.settings.mode.is_durable() {
        return;
    }
    tracing::warn!("Continuing without the writes that could not be applied ({count})");
    ex.upstream.set_unapplied(0);
    persistence::log_unapplied(ex);
    // The RDB file may still have the count.
    ex.core.fx.add_dirty(1);
    if ex.persist.has_points() {
        ex.persist.schedule();
    }
    // Other servers have different data at the same offset, so they need a full sync.
    ex.replicas.renew_id(&mut ex.core);
    ex.replicas.drop_replicas(&mut ex.core);
}
