//! Operator commands for held keys: keys that a shard stores but hides from clients until an
//! operator decides what to do with them.
//!
//! Keys are held in three cases:
//!
//! - Another shard turned out to own their slots (`put-aside`).
//! - They were imported by a migration whose outcome is unknown, because the source shard does not
//!   respond (`in-doubt`).
//! - The shard does not own their slots for another reason, such as a restore.
//!
//! ```text
//! CLUSTER GETHELDSLOTS                  lists the held slots
//! CLUSTER ADOPTHELDSLOTS name           takes ownership of the slots, with these keys
//! CLUSTER DROPHELDSLOTS name            deletes the keys
//! CLUSTER EXPORTHELDSLOTS name file     writes the keys to an RDB file in the node's directory
//! ```

use crate::blocking::run_blocking;
use crate::cluster::{ShardError, refused};
use crate::durable::waiters::Waiters;
use crate::membership::slot_records::{COMMIT_LIMIT, commit, outcome};
use crate::peers::directory::Directory;
use bytes::Bytes;
use holdfast_cluster_bus as bus;
use holdfast_engine::SnapshotId;
pub use holdfast_executor::core::served::claimed;
use holdfast_executor::mailbox::{ExecutorGone, ExecutorHandle};
use holdfast_executor::migration::held::{DropStep, Held, Reason};
use holdfast_executor::requests::{AbortHeldExport, BeginHeldExport, DropForeign, StepHeldExport};
use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};
use holdfast_raft_log::disk::{Disk, DiskFile, OpenMode};
use holdfast_rdb::{Packer, RdbVersion};
use holdfast_resp::{Proto, write};
use holdfast_shard::entry::Level;
use holdfast_slot_migration::SlotRecord;
use holdfast_store::flatten::{Flattener, Options};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// The error returned while held keys are unavailable because the node is loading.
const LOADING: &str = "This node is loading its data. Try again later";
/// Retry interval while key deletion is blocked.
const DROP_POLL: Duration = Duration::from_millis(20);

/// Commits records that give up the slots on which other shards have newer claims. The caller
/// retries after a failure for as long as the claims persist.
pub async fn give_up(executor: &ExecutorHandle, waiters: &Waiters, claims: Vec<bus::SlotClaim>) {
    let records = executor.read(move |ex| {
        let slots = ex.core.shard.journal.slots()?;
        if ex.core.shard.journal.level() < Some(Level::UNITS) {
            return None;
        }
        Some(slots.give_up(claims.iter().flat_map(claimed), || JobId(rand::random())))
    });
    for record in records.await.ok().flatten().unwrap_or_default() {
        if let Err(error) = commit(executor, waiters, record).await {
            return info!(
                "Slots reassigned to other shards have not been quarantined yet: {error}"
            );
        }
    }
}

/// Logs a warning that keys were quarantined, with a pointer to the remedy.
pub fn warn_of_quarantine(name: JobId, slots: &SlotRanges, owner: ShardId) {
    let owner = match owner == ShardId::NONE {
        true => "a node without a log".to_owned(),
        false => format!("shard {owner}"),
    };
    warn!(
        "Slots {slots} turned out to belong to {owner}. Their keys are quarantined here as \
         {name}: see CLUSTER GETHELDSLOTS"
    );
}

/// The context for the held-slot commands.
#[derive(Clone)]
pub struct HeldContext {
    pub executor: ExecutorHandle,
    /// Used to wait for the outcome of proposed records.
    pub waiters: Waiters,
    /// The cluster as the bus sees it.
    pub directory: Arc<Directory>,
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    /// Reachable nodes of other shards, including forgotten ones.
    pub others: Vec<bus::OtherNode>,
    /// A node that has not reported its slots yet, and so might own slots that look unassigned.
    pub awaited: Option<NodeId>,
    /// A slot epoch greater than any known in the cluster.
    pub taken: u64,
}

const COMMANDS: [(&str, usize); 4] = [
    ("getheldslots", 2),
    ("adoptheldslots", 3),
    ("dropheldslots", 3),
    ("exportheldslots", 4),
];

fn which(argv: &[Bytes]) -> Option<(&'static str, usize)> {
    let [cluster, name, ..] = argv else {
        return None;
    };
    let named = |(known, _): &&(&str, usize)| name.eq_ignore_ascii_case(known.as_bytes());
    let found = COMMANDS.iter().find(named)?;
    cluster.eq_ignore_ascii_case(b"cluster").then_some(*found)
}

/// Returns whether `argv` is a held-slot command.
pub fn is_ours(argv: &[Bytes]) -> bool {
    which(argv).is_some()
}

/// Returns whether the command takes ownership of slots and therefore needs a fresh epoch.
pub fn takes_slots(argv: &[Bytes]) -> bool {
    which(argv).is_some_and(|(name, _)| name == "adoptheldslots")
}

/// Executes a command and returns its encoded reply.
pub async fn run(cx: HeldContext, argv: Vec<Bytes>, proto: Proto) -> Vec<u8> {
    let mut reply = Vec::new();
    let Some((command, words)) = which(&argv) else {
        return reply;
    };
    let result = if argv.len() == words {
        execute(&cx, command, &argv[2..], proto, &mut reply).await
    } else {
        let why = format!("wrong number of arguments for 'cluster|{command}' command");
        Err(ShardError::Refused(why))
    };
    if let Err(why) = result {
        write::error(&mut reply, why.reply_text().as_bytes());
    }
    reply
}

async fn execute(
    cx: &HeldContext,
    command: &str,
    args: &[Bytes],
    proto: Proto,
    reply: &mut Vec<u8>,
) -> Result<(), ShardError> {
    let held = cx.executor.read(|ex| ex.held_slots()).await;
    let held = held.map_err(refused)?.ok_or_else(|| refused(LOADING))?;
    let Some(name) = args.first() else {
        write_held(&held, proto, reply);
        return Ok(());
    };
    let text = String::from_utf8_lossy(name);
    let it = JobId::parse(name).and_then(|name| held.iter().find(|it| it.name == name));
    let it = it.ok_or_else(|| {
        refused(format!(
            "No held slots named {text}. If their keys have since been quarantined, they have a \
             new name: see CLUSTER GETHELDSLOTS"
        ))
    })?;
    let job = it.name;
    let taken = cx.taken;
    let leads = cx
        .executor
        .read(|ex| ex.core.shard.journal.serving().is_some());
    if command != "exportheldslots" && !leads.await.map_err(refused)? {
        // A replica lists held slots too, so an operator may well send the command there. Reject it
        // now, because the later checks give advice that only applies to the leader.
        return Err(ShardError::NotLeader);
    }
    match command {
        "adoptheldslots" => {
            may_adopt(it, cx)?;
            let slots = it.slots.clone();
            let record = match it.reason {
                // The log has no migration job for these slots, so assign them directly instead of
                // referring to a job.
                Reason::Foreign => SlotRecord::Assign { slots, taken },
                Reason::PutAside | Reason::InDoubt | Reason::Rebuilt => {
                    SlotRecord::Take { job, taken }
                }
            };
            commit(&cx.executor, &cx.waiters, record).await?;
            info!(
                "Slots {} were adopted by this shard on user request",
                it.slots
            );
        }
        "dropheldslots" => {
            may_drop(it, cx)?;
            match it.reason {
                Reason::Foreign => drop_foreign(cx, &it.slots).await?,
                Reason::PutAside | Reason::InDoubt | Reason::Rebuilt => drop_job(cx, it).await?,
            }
            info!(
                "{} held keys of slots {} were dropped on user request",
                it.keys, it.slots
            );
        }
        _ => {
            let file = args.get(1).map(|file| String::from_utf8_lossy(file));
            let file = file.unwrap_or_default();
            if file.is_empty() || Path::new(&*file).file_name() != Some(file.as_ref().as_ref()) {
                return Err(refused("The file name must not contain a path"));
            }
            let path = cx.dir.join(&*file);
            export(cx, it, &path)
                .await
                .map_err(|error| refused(format!("{}: {error}", path.display())))?;
        }
    }
    write::ok(reply);
    Ok(())
}

/// Aborts an import job and deletes its keys.
///
/// Normally, committing the `Abort` record deletes the keys. The exception is a job started by
/// `SETSLOT … NODE`: its keys arrived beforehand through `MIGRATE`, and `Abort` keeps them. For
/// such a job, this function also clears the slots' importing state and deletes the keys in a
/// separate step.
async fn drop_job(cx: &HeldContext, held: &Held) -> Result<(), ShardError> {
    let job = held.name;
    let is_claim = cx.executor.read(move |ex| {
        let log = ex.core.shard.journal.slots();
        log.is_some_and(|log| log.claims().contains_key(&job))
    });
    let is_claim = is_claim.await.map_err(refused)?;
    // Clear the importing state before the abort. As long as the job exists, no command can put the
    // slots back into that state.
    for slot in held.slots.iter().filter(|_| is_claim) {
        commit(&cx.executor, &cx.waiters, SlotRecord::SetStable { slot }).await?;
    }
    commit(&cx.executor, &cx.waiters, SlotRecord::Abort { job }).await?;
    match is_claim {
        true => drop_foreign(cx, &held.slots).await,
        false => Ok(()),
    }
}

/// Deletes the keys of slots that this shard does not own. A failure may leave some of them
/// deleted.
async fn drop_foreign(cx: &HeldContext, slots: &SlotRanges) -> Result<(), ShardError> {
    let (mut from, mut since) = (0, Instant::now());
    loop {
        let step = cx.executor.run(DropForeign(slots.clone(), from));
        match step.await.map_err(refused)? {
            DropStep::Dropped { record, next } => {
                outcome(&cx.waiters, record).await?;
                (from, since) = (next, Instant::now());
            }
            DropStep::Later if since.elapsed() < COMMIT_LIMIT => {
                tokio::time::sleep(DROP_POLL).await;
            }
            DropStep::Later => {
                return Err(refused(
                    "Writes or slot changes are pending on this shard. Try again later",
                ));
            }
            DropStep::Done => return Ok(()),
            DropStep::NotLeading => return Err(ShardError::NotLeader),
        }
    }
}

/// Checks that no other node owns, or might own, the slots.
fn may_adopt(held: &Held, cx: &HeldContext) -> Result<(), ShardError> {
    let owned = |slot: u16| Some((slot, cx.directory.owner(slot)?.node));
    if let Some((slot, node)) = held.slots.iter().find_map(owned) {
        return Err(refused(format!(
            "Slot {slot} is owned by node {node}. First run CLUSTER DELSLOTS there and here or, \
             if its shard is permanently lost, CLUSTER FORGET for its nodes"
        )));
    }
    // A forgotten node may still serve the slots, or their shard may not have elected a leader yet.
    let claimed = |other: &bus::OtherNode| {
        let is_claimed = |slot: &u16| other.claims.iter().any(|it| it.has(*slot));
        Some((held.slots.iter().find(is_claimed)?, other.id))
    };
    if let Some((slot, node)) = cx.others.iter().find_map(claimed) {
        return Err(refused(format!(
            "Slot {slot} is still served by node {node}. First run CLUSTER DELSLOTS there or, if \
             its shard is permanently lost, CLUSTER FORGET for all of its nodes"
        )));
    }
    match cx.awaited {
        Some(node) => Err(refused(format!(
            "Node {node} may own these slots but has not reported its slots yet. Try again in a \
             few seconds. If it is lost permanently, run CLUSTER FORGET for it"
        ))),
        None => Ok(()),
    }
}

/// Checks that held keys may be dropped. If they come from a migration whose outcome is unknown,
/// they may be the only copy. They are then kept as long as any known node might belong to the
/// source shard, which could still report the outcome.
fn may_drop(held: &Held, cx: &HeldContext) -> Result<(), ShardError> {
    let directory = &cx.directory;
    let in_doubt = match held.reason {
        Reason::PutAside | Reason::Foreign => false,
        // The migration's outcome is unknown, and even a reachable source may be unable to report
        // it. The outcome stops mattering once all of the slots belong to a shard other than the
        // source and this one.
        Reason::InDoubt | Reason::Rebuilt => !held
            .slots
            .iter()
            .all(|slot| is_given_away(slot, held, directory)),
    };
    // Matches nodes of the source shard. Its slot claims are not enough to recognize it, because it
    // has none if it handed off its last slots. So also check which shard the node leads.
    let decides = |other: &&bus::OtherNode| {
        let owners = other.claims.iter().map(|it| it.owner);
        let mut shards = owners.chain(other.leads);
        shards.any(|shard| shard == held.shard)
    };
    if in_doubt && let Some(peer) = directory.unplaced() {
        return Err(refused(format!(
            "Node {} has not reported its shard yet, and that shard may decide the ownership of \
             these slots: wait for the node, or run CLUSTER FORGET if it is lost permanently",
            peer.node
        )));
    }
    let deciding = directory.of_shard(held.shard, None);
    match deciding.first().filter(|_| in_doubt) {
        Some(peer) if held.reason == Reason::Rebuilt => Err(refused(format!(
            "These keys may be the only copy of their slots. If the slots have no owner, run \
             CLUSTER ADOPTHELDSLOTS. Alternatively, run CLUSTER EXPORTHELDSLOTS, then CLUSTER \
             ADDSLOTS on a node of a third shard, after which the keys can be dropped. If the \
             shard of node {} is permanently lost, run CLUSTER FORGET for its nodes first",
            peer.node
        ))),
        Some(peer) => Err(refused(format!(
            "Node {} of the shard that decides the ownership of these slots is still known. If \
             that shard is permanently lost, run CLUSTER FORGET for its nodes first",
            peer.node
        ))),
        None => match cx.others.iter().find(decides).filter(|_| in_doubt) {
            Some(other) => Err(refused(format!(
                "Node {} leads the shard that decides the ownership of these slots, and is \
                 reachable: run CLUSTER MEET for it",
                other.id
            ))),
            None => Ok(()),
        },
    }
}

/// Returns whether `slot` is known to belong to a non-durable node, or to a shard that is neither
/// this one nor the source of the migration (`held.shard`).
fn is_given_away(slot: u16, held: &Held, directory: &Directory) -> bool {
    let claim = directory.heard_elsewhere(slot);
    let is_third = claim.is_some_and(|claim| claim.owner != held.shard);
    let owner = directory.owner(slot);
    is_third || owner.is_some_and(|owner| owner.has_log == Some(false))
}

fn write_held(all: &[Held], proto: Proto, out: &mut Vec<u8>) {
    write::array(out, all.len());
    for held in all {
        let (reason, message) = match held.reason {
            Reason::PutAside => (
                "put-aside",
                "The slots belong to another shard, which may lack some of these keys. \
                 EXPORTHELDSLOTS writes them to a file, DROPHELDSLOTS deletes them",
            ),
            Reason::InDoubt => (
                "in-doubt",
                "The source shard must confirm whether it has handed off the slots. If it is lost \
                 permanently, FORGET its nodes, then run ADOPTHELDSLOTS or DROPHELDSLOTS",
            ),
            Reason::Rebuilt => (
                "rebuilt",
                "This shard was rebuilt during or after the import. These keys may be the only \
                 copy of the slots, and some may be missing. They are deleted automatically once \
                 another shard is known to have them. If the slots have no owner, run \
                 ADOPTHELDSLOTS",
            ),
            Reason::Foreign => (
                "not-owned",
                "This shard does not own the slots. The keys were left by a restore, by DELSLOTS, \
                 or by an unfinished manual migration, in which case they may be the only copy. \
                 EXPORTHELDSLOTS writes them to a file, DROPHELDSLOTS deletes them. If the slots \
                 have no owner, ADOPTHELDSLOTS adopts them",
            ),
        };
        write::map(out, proto, 6);
        let mut text = |name: &str, value: &str| {
            write::bulk(out, name.as_bytes());
            write::bulk(out, value.as_bytes());
        };
        text("name", &held.name.to_string());
        text("reason", reason);
        text("slot_ranges", &held.slots.to_string());
        text("shard", &held.shard.to_string());
        text("message", message);
        write::bulk(out, b"keys");
        write::int(out, i64::try_from(held.keys).unwrap_or(i64::MAX));
    }
}

/// Writes the keys to a new RDB file that Holdfast or Valkey can load.
async fn export(cx: &HeldContext, held: &Held, path: &Path) -> std::io::Result<()> {
    // Prefer the RDB version that older servers can read, and fall back to the newer one if a key
    // needs it.
    let mut written = write_file(cx, held, path, RdbVersion::V11).await;
    if matches!(written, Ok(false)) {
        cx.disk.remove(path).await?;
        written = write_file(cx, held, path, RdbVersion::V80).await;
    }
    if written.is_err() {
        // Remove the partial file, unless creation failed because a file of that name already
        // existed.
        let ours = !matches!(&written, Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists);
        if ours && let Err(error) = cx.disk.remove(path).await {
            warn!("{}: {error}", path.display());
        }
    }
    written.map(drop)
}

fn gone(error: ExecutorGone) -> std::io::Error {
    std::io::Error::other(error.to_string())
}

/// Writes the RDB file. Returns `Ok(false)` if `version` cannot represent one of the keys.
async fn write_file(
    cx: &HeldContext,
    held: &Held,
    path: &Path,
    version: RdbVersion,
) -> std::io::Result<bool> {
    let file = cx.disk.open(path, OpenMode::CreateNew).await?;
    let begun = cx
        .executor
        .run(BeginHeldExport(held.slots.clone(), version));
    let begun = begun.await.map_err(gone)?;
    let id = begun.ok_or_else(|| std::io::Error::other(LOADING))?;
    let written = write_keys(cx, id, version, &*file).await;
    if written.is_err() {
        // If the executor has exited, there is no export to abort.
        let _ = cx.executor.run(AbortHeldExport(id)).await;
        return written;
    }
    file.sync().await?;
    if let Some(dir) = path.parent() {
        cx.disk.sync_dir(dir).await?;
    }
    written
}

/// Writes the output of a running export. Another thread reads its cold values.
async fn write_keys(
    cx: &HeldContext,
    id: SnapshotId,
    version: RdbVersion,
    file: &dyn DiskFile,
) -> std::io::Result<bool> {
    let memory = (cx.executor).read(|ex| (ex.core.engine.entry_bytes() as u64, ex.export_charge()));
    let (memory_bytes, mut references) = memory.await.map_err(gone)?;
    let mut flattener = Flattener::new(Options {
        version,
        memory_bytes,
        ..Options::default()
    });
    let (mut packer, mut offset) = (Packer::new(true), 0);
    loop {
        let step = cx.executor.run(StepHeldExport(id)).await;
        let Some((drafts, done)) = step.map_err(gone)? else {
            let why = cx
                .executor
                .read(move |ex| ex.core.engine.snapshot_failure(id));
            return Err(std::io::Error::other(why.await.map_err(gone)?));
        };
        for draft in drafts {
            flattener.feed(draft);
            references.resize(flattener.memory_bytes());
            loop {
                let work = move || -> std::io::Result<_> {
                    let bytes = flattener.poll()?.map(|it| packer.pack(it));
                    Ok((bytes, (flattener, packer)))
                };
                let (bytes, returned) = run_blocking(work).await?;
                (flattener, packer) = returned;
                let Some(bytes) = bytes else { break };
                let len = bytes.len() as u64;
                file.write_at(offset, bytes.into()).await?;
                offset += len;
            }
        }
        if let Some(complete) = done {
            let checksum = packer.seal().to_vec();
            file.write_at(offset, checksum.into()).await?;
            return Ok(complete);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::directory::Peer;
    use holdfast_executor::mailbox::{Wake, executor_queue};
    use holdfast_raft_log::disk::MemDisk;

    /// Returns held keys from a migration whose outcome is unknown, and a context that knows no
    /// other nodes.
    fn in_doubt() -> (Held, HeldContext) {
        let held = Held {
            name: JobId([1; 20]),
            reason: Reason::InDoubt,
            slots: SlotRanges::single(5),
            shard: ShardId([2; 20]),
            keys: 1,
        };
        let (executor, _) = executor_queue(Wake::Channel);
        let cx = HeldContext {
            executor,
            waiters: Waiters::default(),
            directory: Arc::default(),
            disk: Arc::new(MemDisk::new()),
            dir: PathBuf::new(),
            others: Vec::new(),
            awaited: None,
            taken: 1,
        };
        (held, cx)
    }

    /// Keys from a migration with an unknown outcome must not be dropped while the source shard
    /// still responds, even if its nodes were removed with `CLUSTER FORGET`. This also holds if the
    /// source claims no slots, because it may have handed off its last ones.
    #[test]
    fn keys_in_doubt_are_kept_while_a_forgotten_source_answers() {
        let (held, mut cx) = in_doubt();
        assert!(may_drop(&held, &cx).is_ok(), "it is lost");
        cx.others.push(bus::OtherNode {
            id: NodeId([3; 20]),
            leads: Some(ShardId([2; 20])),
            claims: Vec::new(),
        });
        assert!(may_drop(&held, &cx).is_err());
    }

    /// Keys from a migration with an unknown outcome may be dropped once a third node, here a
    /// non-durable one, owns their slots. Otherwise they could be stuck forever, because a source
    /// that was rebuilt can never report the outcome.
    #[test]
    fn in_doubt_keys_can_be_dropped_once_a_third_party_owns_the_slots() {
        let (held, mut cx) = in_doubt();
        let peer = |n: u8| Peer {
            node: NodeId([n; 20]),
            shard: ShardId([n; 20]),
            host: "h".into(),
            port: 1,
            tls_port: 0,
            primary: true,
            has_log: Some(n == 2),
            shard_is_guessed: false,
        };
        for (owner, is_kept) in [(2, true), (3, false)] {
            let owned = [(SlotRanges::single(5), NodeId([owner; 20]))];
            cx.directory = Arc::new(Directory::new(vec![peer(2), peer(3)], &owned));
            assert_eq!(may_drop(&held, &cx).is_err(), is_kept, "node {owner}");
        }
    }

    /// Held keys must not be adopted while some node has not reported its slots yet. That node may
    /// own the slots, and the adoption's newer epoch would take them from it.
    #[test]
    fn adoption_is_refused_while_a_possible_owner_is_awaited() {
        let (held, mut cx) = in_doubt();
        assert!(may_adopt(&held, &cx).is_ok());
        cx.awaited = Some(NodeId([3; 20]));
        assert!(may_adopt(&held, &cx).is_err());
    }
}
