//! Makes only the calling client wait for [the node's files](super::file_io).
//!
//! A transaction cannot wait between its commands, so all waiting happens before or after them:
//!
//! - A command or `EXEC` is parked until the files that it needs have been read.
//! - A command that writes a file replies with a placeholder. The whole reply is then
//!   [set aside](super::transactions) until the result of the write can replace it.
//! - No file gets a [draft](super::drafts), which a restart would take for an edit. The write waits
//!   until the draft is committed, and fails if it is undone.

use super::certificates::{self, Certificates};
use super::changes::finish_change;
use super::config_command::rewrite_error;
use super::file_io::{self, Reads, Target, Write, Written};
use crate::connection::deferred_transaction::SavedOn;
use crate::connection::{ConnId, Wait};
use crate::core::Core;
use crate::executor::Executor;
use crate::settings::{Change, Outcome, SharedSettings};
use crate::table::{Entry, Special};
use holdfast_resp::write;
use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};

const NOT_SAVED: &str = "ERR There was an error trying to save the ACLs. Please check the server logs for more information";
const CANCELED: &str = "TRYAGAIN The file was not written, because a concurrent change of users or settings was not confirmed";

/// The state of a client whose commands use files.
#[derive(Default)]
pub(super) struct Waiter {
    /// The batch that reads for the parked command.
    reads_in: Option<u64>,
    pub certificates: Certificates,
    writes: BTreeMap<Target, PendingReply>,
    /// The request that sends the reply, which has been set aside.
    held: Option<Change>,
}

struct PendingReply {
    /// `None` while the write is postponed.
    batch: Option<u64>,
    /// Random, so that no other part of a transaction's reply contains it.
    placeholder: String,
    result: Option<Result<(), String>>,
}

impl PendingReply {
    fn is_postponed(&self) -> bool {
        self.batch.is_none() && self.result.is_none()
    }
}

/// Calls `visit` for a command, or for the commands of an `EXEC` that may use files.
fn for_each_command(
    core: &Core,
    id: ConnId,
    (entry, argv): (&Entry, &[&[u8]]),
    mut visit: impl FnMut(&Entry, &[&[u8]]),
) {
    let multi = match core.conns[id].transaction.multi() {
        None => return visit(entry, argv),
        Some(multi) if entry.special == Special::Exec && multi.has_admin_commands => multi,
        Some(_) => return,
    };
    for argv in &multi.queue {
        let argv: Vec<&[u8]> = argv.iter().map(|it| &it[..]).collect();
        if let Some(entry) = core.table.find(&argv) {
            visit(entry, &argv);
        }
    }
}

/// Parks an administrative command or `EXEC` until the files that it needs have been read.
#[inline(never)]
pub(crate) fn await_files(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> ControlFlow<()> {
    if ex.core.settings.is_proxy {
        return Continue(());
    }
    let (mut reads, mut plan) = (Reads::default(), certificates::Plan::default());
    let config = &ex.core.config;
    for_each_command(&ex.core, id, (entry, argv), |entry, argv| {
        match entry.full_name.as_str() {
            "acl|load" if !config.get("aclfile").is_empty() => reads.acl = true,
            "config|rewrite" if config.file().is_some() => reads.add(Reads::for_rewrite(ex)),
            "config|set" => plan.add(&ex.core, id, argv),
            _ => {}
        }
    });
    if (reads == Reads::default() || has_read(ex, id, reads)) && plan.ensure_loaded(ex, id) {
        return Continue(());
    }
    ex.core.park(id, Wait::Files, argv);
    Break(())
}

fn has_read(ex: &mut Executor, id: ConnId, reads: Reads) -> bool {
    let requested = ex
        .shared_settings
        .io
        .waiters
        .get(&id)
        .and_then(|it| it.reads_in);
    let batch = requested.unwrap_or_else(|| file_io::request(ex, |it| it.reads.add(reads)));
    let io = &mut ex.shared_settings.io;
    if batch > io.finished {
        io.waiters.entry(id).or_default().reads_in = Some(batch);
    }
    batch <= io.finished
}

/// Returns a function that adds a write to a batch.
fn writing(
    ex: &Executor,
    target: Target,
    write: Write,
) -> impl FnOnce(&mut file_io::Batch) + use<> {
    let reads = match target {
        Target::Acl => Reads::default(),
        Target::Main => Reads::for_rewrite(ex),
    };
    move |batch: &mut file_io::Batch| {
        batch.writes.insert(target, write);
        batch.reads.add(reads);
    }
}

/// Starts the writes that have waited for drafts, if none is left.
pub(super) fn write_postponed(ex: &mut Executor) {
    if !ex.shared_settings.drafts.is_empty() {
        return;
    }
    for (target, write) in std::mem::take(&mut ex.shared_settings.io.postponed) {
        let io = &mut ex.shared_settings.io;
        let replies = io
            .waiters
            .values_mut()
            .filter_map(|it| it.writes.get_mut(&target));
        for reply in replies.filter(|it| it.is_postponed()) {
            reply.batch = Some(io.started + 1);
        }
        if target == Target::Acl {
            // An `ACL LOAD` that waits for its turn must not find the former text.
            io.contents.acl = Some(Ok(write.text.clone()));
        }
        let add = writing(ex, target, write);
        file_io::request(ex, add);
    }
}

/// Fails the writes that have waited for drafts, because they contain the undone changes.
pub(super) fn cancel_postponed(io: &mut file_io::FileIo) {
    io.postponed.clear();
    let replies = io
        .waiters
        .values_mut()
        .flat_map(|it| it.writes.values_mut());
    for reply in replies.filter(|it| it.is_postponed()) {
        reply.result = Some(Err(CANCELED.into()));
    }
}

/// Writes a file for the current command, and replies with the result.
pub(super) fn write_and_reply(ex: &mut Executor, id: ConnId, target: Target, mut write: Write) {
    let is_postponed = !ex.shared_settings.drafts.is_empty();
    if !is_postponed && !ex.core.host.has_file_threads() {
        let mut batch = file_io::Batch::default();
        writing(ex, target, write)(&mut batch);
        let written = batch.run_here(ex);
        match report(&ex.core, target, &written[&target]) {
            Ok(()) => write::ok(ex.core.out(id)),
            Err(error) => return ex.core.reply_error(id, &error),
        }
    } else {
        let batch = if is_postponed {
            let io = &mut ex.shared_settings.io;
            if target == Target::Main {
                write.base = io.contents.main(&ex.core).ok();
            }
            io.postponed.insert(target, write);
            None
        } else {
            let add = writing(ex, target, write);
            Some(file_io::request(ex, add))
        };
        let writes = &mut ex.shared_settings.io.waiters.entry(id).or_default().writes;
        let placeholder = match writes.remove(&target) {
            Some(earlier) => earlier.placeholder,
            None => format!("+PENDING {:016x}\r\n", ex.core.host.seed()),
        };
        ex.core.out(id).extend_from_slice(placeholder.as_bytes());
        writes.insert(
            target,
            PendingReply {
                batch,
                placeholder,
                result: None,
            },
        );
    }
    // The reply also waits for the record of the files, without which the next start could
    // misjudge an edit.
    ex.core.current.note_settings(SavedOn::ThisNode);
}

/// Logs the result of a write, and converts it for the client.
fn report(core: &Core, target: Target, result: &std::io::Result<()>) -> Result<(), String> {
    match (target, result) {
        (Target::Acl, Ok(())) => {}
        (Target::Acl, Err(e)) => {
            let name = core.config.get("aclfile");
            tracing::warn!("The ACL file '{name}' cannot be written: {e}");
            return Err(NOT_SAVED.into());
        }
        (Target::Main, Ok(())) => tracing::info!("CONFIG REWRITE executed with success."),
        (Target::Main, Err(e)) => return Err(rewrite_error(&e.to_string())),
    }
    Ok(())
}

/// Hands the results of the batch that has just finished to its clients.
pub(super) fn on_batch(ex: &mut Executor, written: &Written) {
    let io = &mut ex.shared_settings.io;
    for (target, result) in written {
        let result = report(&ex.core, *target, result);
        let replies = io
            .waiters
            .values_mut()
            .filter_map(|it| it.writes.get_mut(target));
        for reply in replies.filter(|it| it.batch == Some(io.finished)) {
            reply.result = Some(result.clone());
        }
    }
    for (id, waiter) in &io.waiters {
        if waiter.reads_in == Some(io.finished) {
            ex.core.wake_client(*id, Wait::Files);
        }
    }
}

/// Completes the replies whose files have been written.
pub(super) fn release_replies(ex: &mut Executor) {
    let is_done = |_: &ConnId, it: &mut Waiter| {
        it.held.is_some() && it.writes.values().all(|it| it.result.is_some())
    };
    let done = Vec::from_iter(ex.shared_settings.io.waiters.extract_if(.., is_done));
    for (id, Waiter { writes, held, .. }) in done {
        let has_written = writes.values().any(|it| it.result == Some(Ok(())));
        for pending in writes.into_values() {
            fill_in(&mut ex.core, id, pending);
        }
        let Some(change) = held else { continue };
        match &ex.shared_settings.feed {
            Some(feed) if has_written || !change.is_local() => feed.request(change),
            _ => finish_change(ex, change.token, &Outcome::default()),
        }
    }
}

fn fill_in(core: &mut Core, id: ConnId, pending: PendingReply) {
    let Some(c) = core.conns.get_mut(id) else {
        return;
    };
    let mut reply = Vec::new();
    match pending.result {
        Some(Err(error)) => {
            write::error(&mut reply, error.as_bytes());
            core.stats.fail(c.activity.last_command(), &reply);
        }
        _ => write::ok(&mut reply),
    }
    if let Some(whole) = &mut c.in_turn {
        whole.replace(pending.placeholder.as_bytes(), &reply);
    }
}

impl SharedSettings {
    /// Returns whether a client's reply has placeholders.
    pub(super) fn awaits_writes(&self, id: ConnId) -> bool {
        (self.io.waiters.get(&id)).is_some_and(|it| !it.writes.is_empty())
    }

    /// Forgets the placeholders of a reply that an error replaces. Its files are still written.
    pub(super) fn forget_writes(&mut self, id: ConnId) {
        if let Some(waiter) = self.io.waiters.get_mut(&id) {
            waiter.writes.clear();
        }
    }

    /// Delays `change` until its client's files have been written.
    pub(super) fn hold_for_writes(&mut self, change: Change) {
        let waiter = self.io.waiters.entry(change.token.conn).or_default();
        waiter.held = Some(change);
    }

    /// Ends a parked command, so that the client's next one reads the files again.
    pub(crate) fn end_file_wait(&mut self, id: ConnId) {
        if let Some(waiter) = self.io.waiters.get_mut(&id) {
            waiter.reads_in = None;
            waiter.certificates.expire();
        }
    }

    /// Forgets a closed client. Its files are still written.
    pub(crate) fn forget_client(&mut self, id: ConnId) {
        self.drafts.remove_client(id);
        if let Some(change) = self.io.waiters.remove(&id).and_then(|it| it.held) {
            self.confirming.remove(&change.token.seq);
            if let Some(feed) = &self.feed {
                feed.request(change);
            }
        }
    }
}
