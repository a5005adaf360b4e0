//! Commands that access keys without naming them, such as search queries.
//!
//! A command that needs an index waits until the index is complete, while other clients continue.
//! A write to an index that has a backlog also waits. See [`crate::search::indexing`].

use crate::acl::Access;
use crate::connection::argv::keep_argv;
use crate::connection::{ConnId, Wait};
use crate::core::Core;
use crate::executor::Executor;
use crate::memory;
use crate::persistence::Persistence;
use crate::search::indexing::Indexing;
use crate::search::queries::Queries;
use crate::table::{Entry, Special};
use holdfast_engine::task::Status;
use holdfast_engine::{CommandSpec, Flags, Group, Key};
use smallvec::SmallVec;

/// Maximum wait for an index. The command then runs anyway and reports the indexing progress to its
/// client.
const WAIT_MS: u64 = 30_000;

const TARGET_CHANGED: &str = "ERR The index or its alias was redefined while its documents were \
    being deleted. Some documents were deleted, and no index was dropped";

/// Returns whether this is a module command that accesses keys without naming them.
#[inline]
pub(crate) fn finds_keys(spec: &CommandSpec) -> bool {
    spec.group == Group::Module && spec.has_unknown_keys()
}

/// Returns whether this is a module command that may run in slices.
#[inline]
pub(crate) fn may_pause(spec: &CommandSpec) -> bool {
    spec.flags.has(Flags::RESUMABLE) || spec.group == Group::Module && spec.has_unknown_keys()
}

impl Executor {
    /// Saves the graphs of the search indexes before the process exits. Blocks until it is done.
    pub fn save_graphs(&mut self) {
        if saves_graphs(&self.core, &self.persist) && self.fatal().is_none() {
            self.indexing.graphs.save_now(&mut self.core);
        }
    }

    /// Returns whether work on search indexes continues in the next turn.
    #[inline]
    pub fn is_indexing(&self) -> bool {
        self.indexing.is_busy()
    }
}

/// Prepares for a command that finds keys without naming them, such as a search query.
/// Restricts the keys that it may return or delete to those that the client's ACL user may
/// access.
#[cold]
pub(crate) fn prepare_finding(core: &mut Core, access: &Access, id: ConnId, spec: &CommandSpec) {
    core.engine.finding.clock = core.clock;
    if spec.flags.has(Flags::RESUMABLE) {
        return;
    }
    let (Some(c), Some(keys)) = (core.conns.get(id), spec.keys.first()) else {
        return;
    };
    let permitted = access.users.permitted_keys(c.auth.user(), keys.flags);
    core.engine.show_only(permitted);
    let finding = &mut core.engine.finding;
    finding.deletable = access
        .users
        .permitted_keys(c.auth.user(), Key::RM.and(Key::DELETE));
    let user = access.users.get(c.auth.user());
    let name = user.map_or(&[][..], |user| user.name());
    name.clone_into(&mut finding.user);
}

/// Whether keys are arriving from a file or from the part of the log that predates the start.
fn is_replaying(core: &Core, persist: &Persistence) -> bool {
    persist.is_loading() || core.shard.catches_up || !core.shard.journal.is_whole()
}

/// Whether the graphs are worth saving: the keys are complete and will survive a restart.
fn saves_graphs(core: &Core, persist: &Persistence) -> bool {
    let has_files = persist.has_points() || core.config.yes("appendonly");
    (has_files || core.settings.mode.is_durable()) && !is_replaying(core, persist)
}

/// Does this turn's work on derived state.
pub(crate) fn derive(ex: &mut Executor, is_cron_due: bool) {
    if is_cron_due && saves_graphs(&ex.core, &ex.persist) {
        ex.indexing.graphs.plan_save(&mut ex.core);
    }
    let is_replaying = ex.core.engine.derives() && is_replaying(&ex.core, &ex.persist);
    if ex
        .indexing
        .step(&mut ex.core, is_replaying, ex.queries.is_busy())
    {
        ex.core.wake(Wait::Index);
    }
    if ex.core.engine.derives() && ex.core.settings.memory_bytes_max > 0 {
        memory::note_inherited_usage(ex, is_replaying);
    }
}

/// Delays a command until the search indexes that it reads or writes have caught up. Returns
/// whether the command was delayed.
pub(crate) fn waits_for_derived(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> bool {
    if ex.queries.has_clients() {
        match ex.queries.status(&mut ex.core, id) {
            Status::Running => {
                ex.core.park(id, Wait::Query, argv);
                return true;
            }
            Status::Finished { .. } => return false,
            Status::Gone => {}
        }
    }
    if finds_keys(entry.spec) && ex.indexing.has_lost_target(&ex.core, id, entry, argv) {
        ex.reject(id, entry, TARGET_CHANGED);
        return true;
    }
    // Do not delay a large write whose arguments were already put in the Raft log in advance.
    // It must execute now.
    if ex.large_writes.executing().is_some() || !may_wait_longer(ex, id) {
        return false;
    }
    if needs_index(&mut ex.core, id, entry, argv) || outpaces_index(ex, id, entry, argv) {
        park_for_index(ex, id, argv, false);
    } else if finds_keys(entry.spec) && deletes_early(ex, id, entry, argv) {
        park_for_index(ex, id, argv, true);
        ex.indexing.pin_target(&ex.core, id, entry, argv);
        ex.indexing.retry_soon();
    } else {
        return false;
    }
    true
}

/// Delays the data of an incoming slot migration while an index has a full backlog. Queries
/// would otherwise wait until all imported keys are indexed. Returns whether it was delayed.
pub(crate) fn import_waits_for_derived(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) -> bool {
    let waits = ex.core.engine.derived_is_backlogged() && may_wait_longer(ex, id);
    if waits {
        park_for_index(ex, id, argv, false);
    }
    waits
}

fn may_wait_longer(ex: &Executor, id: ConnId) -> bool {
    // Giving up on a paused query would make it finish at once, which stalls all clients.
    let awaits_query = ex.queries.is_busy() && !ex.indexing.is_building();
    let is_recent = |since_ms| awaits_query || ex.core.now.mono_ms() < since_ms + WAIT_MS;
    ex.core
        .conns
        .get(id)
        .is_some_and(|c| c.waits_since_ms.is_none_or(is_recent))
}

/// Parks a command. It keeps its place in the queue, unless it `has_worked`.
fn park_for_index(ex: &mut Executor, id: ConnId, argv: &[&[u8]], has_worked: bool) {
    let Some(c) = ex.core.conns.get_mut(id) else {
        return;
    };
    if has_worked {
        ex.core.postponed.forget_order();
    }
    if has_worked || c.waits_since_ms.is_none() {
        ex.indexing.targets.remove(&id);
        c.waits_since_ms = Some(ex.core.now.mono_ms());
    }
    ex.indexing.await_one(&ex.core);
    ex.park(id, Wait::Index, keep_argv(&ex.core.engine, argv));
}

/// Whether a command may write to an index that has a full backlog.
fn outpaces_index(ex: &mut Executor, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
    let writes = Flags::WRITE.and(Flags::MAY_REPLICATE);
    if entry.spec.flags.has_any(Flags::READONLY.and(Flags::PUBSUB))
        || !ex.has_flags(id, entry, argv, writes)
        || ex.refuses_writes_as_copy()
    {
        return false;
    }
    if entry.special == Special::Exec {
        let mut keys = ex.named_keys(id, entry, argv).keys.into_iter();
        return keys.any(|(db, key)| ex.core.engine.derived_holds_write(db, Some(&key)));
    }
    let (engine, db) = (&mut ex.core.engine, ex.core.conns[id].db);
    let (mut waits, mut has_keys) = (false, false);
    // The command itself refuses arguments that match no key spec.
    let _ = entry.spec.each_key(argv, &mut |at, _| {
        has_keys = true;
        waits = waits || engine.derived_holds_write(db, argv.get(at).copied());
    });
    let may_write_any = !has_keys && entry.runs_scripts;
    waits || may_write_any && engine.derived_holds_write(db, None)
}

/// If the command would delete too many keys for one step, deletes some of them and returns
/// `true`. In a cluster, the command's fan-out does that once all shards have accepted it.
#[cold]
fn deletes_early(ex: &mut Executor, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
    if !entry.spec.flags.has(Flags::WRITE)
        || ex.core.settings.mode.is_cluster()
        || ex.core.may_be_copy()
    {
        return false;
    }
    let (db, keys) = (
        ex.core.conns[id].db,
        next_deletions(&mut ex.core, &ex.access, id, entry, argv),
    );
    let mut unlink: Vec<&[u8]> = vec![b"UNLINK"];
    unlink.extend(keys.iter().map(Vec::as_slice));
    !keys.is_empty()
        && ex.ahead_of_reply(id, |ex| {
            let is_done = ex.core.execute_quietly(db, &unlink);
            ex.note_background_writes();
            is_done
        })
}

/// Returns the next batch of keys if the command would delete too many for one step.
pub(super) fn next_deletions(
    core: &mut Core,
    access: &Access,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> Vec<Vec<u8>> {
    prepare_finding(core, access, id, entry.spec);
    let (db, now_ms) = (core.conns[id].db, core.now.unix_ms());
    let keys = core.engine.early_deletions((entry.spec, argv), db, now_ms);
    core.engine.show_only(None);
    keys
}

/// Whether a command needs a search index that is not up to date. For `EXEC`, checks each
/// queued command.
fn needs_index(core: &mut Core, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
    let unix_ms = core.data_time_ms();
    let Some(c) = core.conns.get_mut(id) else {
        return false;
    };
    let (engine, db) = (&mut core.engine, c.db);
    let mut is_early = |entry: &Entry, argv: &[&[u8]]| {
        finds_keys(entry.spec) && engine.derived_holds_back((entry.spec, argv), db, unix_ms)
            || entry.runs_scripts && engine.derived_holds_script(db)
    };
    match c
        .transaction
        .multi()
        .filter(|_| entry.special == Special::Exec)
    {
        Some(multi) => multi.queue.iter().any(|argv| {
            let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
            core.table.find(&argv).is_some_and(|it| is_early(it, &argv))
        }),
        None => is_early(entry, argv),
    }
}

impl Queries {
    /// Parks the client if the command that has just executed continues in later slices.
    #[cold]
    pub(crate) fn park_if_paused(&mut self, core: &mut Core, id: ConnId, argv: &[&[u8]]) {
        let permit = core.engine.finding.permit.take();
        if let Some(permit) = permit.filter(|it| it.has_paused) {
            self.add(core, id, permit.ticket);
            core.park(id, Wait::Query, argv);
        }
    }
}

impl Indexing {
    /// Records which index a parked command has begun to delete documents from.
    fn pin_target(&mut self, core: &Core, id: ConnId, entry: &Entry, argv: &[&[u8]]) {
        let (conns, targets) = (&core.conns, &mut self.targets);
        targets.retain(|id, _| conns.get(*id).is_some());
        let target = core.engine.derived_target((entry.spec, argv), conns[id].db);
        if let Some(pinned) = conns[id].waits_since_ms.zip(target) {
            targets.insert(id, pinned);
        }
    }

    /// Whether a command that has begun to delete documents now refers to a different index, for
    /// example because an alias was updated. It must not delete that index's documents too.
    #[cold]
    fn has_lost_target(&self, core: &Core, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let (Some((since_ms, pinned)), Some(c)) = (self.targets.get(&id), core.conns.get(id))
        else {
            return false;
        };
        let target = || core.engine.derived_target((entry.spec, argv), c.db);
        // If the name is gone but the index is not, an alias was deleted.
        let remains = || core.engine.catalog.iter().any(|it| it.1 == *pinned);
        c.waits_since_ms == Some(*since_ms) && target().map_or_else(remains, |it| it != *pinned)
    }
}
