//! Validates the node's files at startup, and starts its Raft groups.

pub(crate) mod readiness;

use crate::bus::{BusNode, CONF_MAX_BYTES, conf_checksum};
use crate::error::ControlError;
use crate::membership::committed_slots::ShardReport;
use crate::membership::member::{self, Context, Member};
use crate::membership::{Shards, id_files, witness_records};
use crate::requests::quorum;
use crate::settings::Settings;
use futures_util::stream::{self, StreamExt};
use holdfast_cluster_bus::NodesConf;
use holdfast_executor::config::plain_text;
use holdfast_ids::{NodeId, ShardId};
use holdfast_raft_log as raft;
use holdfast_raft_log::disk::{self, Disk};
use std::io;
use std::path::Path;
use std::sync::Arc;
use tracing::{error, info, warn};

/// How many logs a witness opens at once. Each waits for several syncs, and can occupy a thread.
const WITNESS_STARTS_MAX: usize = 16;

/// Determines a data node's shard at startup from the marker files that are written when it changes
/// shards. Returns `None` if there are none.
///
/// `home` is the shard that the node was in, and `entering` is the one that it was moving to, if
/// any. `is_taken_in` is whether `entering` has already added this node. `known` lists the shards
/// whose logs exist.
///
/// A change ends by deleting `home`'s log and then atomically renaming the `entering` marker to
/// `home`. So if `home`'s log is gone, the change was nearly complete and the node belongs to
/// `entering`.
fn home_of(
    known: &[ShardId],
    home: Option<ShardId>,
    entering: Option<ShardId>,
    is_taken_in: bool,
) -> Option<ShardId> {
    match home {
        _ if is_taken_in => entering,
        Some(home) if known.contains(&home) => Some(home),
        Some(_) => entering,
        None => None,
    }
}

/// Called when the node ID in `nodes.conf` differs from the one in the ID file next to the logs.
/// Returns whether the cause is an interrupted `CLUSTER RESET HARD`, in which case the ID in
/// `nodes.conf` is valid.
///
/// A reset is assumed if a data node has a log written under that ID, or if a witness has no logs
/// left. Otherwise startup fails: an operator may have restored another member's `nodes.conf`, and
/// two nodes with the same ID could reach neither each other nor the rest of the shard.
async fn was_renamed(
    context: &Context,
    known: &[ShardId],
    is_witness: bool,
) -> Result<bool, ControlError> {
    Ok(match is_witness {
        true => known.is_empty(),
        false => context.shard_of_name(known).await?.is_some(),
    })
}

/// Checks that the existing logs match the configured role. An operator who omits `witness yes`
/// must get that diagnosis, not advice to empty the directory because a log is missing.
async fn check_roles(
    context: &Context,
    known: &[ShardId],
    is_witness: bool,
) -> Result<(), ControlError> {
    for shard in known {
        let dir = context.dir(*shard);
        let what = match (raft::role_of(&*context.disk, &dir).await, is_witness) {
            (Ok(Some(raft::Role::Witness)), false) => "a witness: start it with 'witness yes'",
            (Ok(Some(raft::Role::Data)), true) => {
                "a data node: start it without 'witness yes', and remove it from 'witness-nodes'"
            }
            // The role matches, or the log is unreadable. Damage is not handled here: it is
            // reported when the log is opened, and a witness can keep running without that log.
            _ => continue,
        };
        return Err(ControlError::Files(format!(
            "{} contains the log of {what}. To change this node's role, empty its directory. In a \
             cluster, first remove it from all shards with CLUSTER RESET",
            dir.display()
        )));
    }
    Ok(())
}

/// Converts a node of a durable server into a cluster node when it starts with
/// `cluster-enabled yes`. Its shard already owns all slots, so only the bus state file has to move
/// to the usual location.
async fn enter_cluster(disk: &dyn Disk, settings: &Settings) -> io::Result<()> {
    let (from, to) = (&settings.server_file, &settings.cluster_file);
    if disk.stat(from).await?.is_none() {
        return Ok(());
    }
    if disk.stat(to).await?.is_none_or(|file| file.len == 0) {
        let known = disk::read_all(disk, from, CONF_MAX_BYTES).await?;
        disk::replace(disk, to, known.into()).await?;
        info!("This node was part of a durable server and is now part of a cluster");
    }
    id_files::clear(disk, from).await
}

/// Returns the text of `nodes.conf`. It is empty after a read error, which the bus reports.
async fn conf_text(disk: &dyn Disk, path: &Path) -> String {
    let file = disk::read_all(disk, path, CONF_MAX_BYTES).await;
    let file = file.unwrap_or_default();
    String::from_utf8_lossy(&plain_text(&file).unwrap_or_default()).into_owned()
}

/// Refuses to start with a `nodes.conf` that fails its checksum.
async fn check_conf(disk: &dyn Disk, path: &Path) -> Result<(), ControlError> {
    if !conf_checksum::is_damaged(&conf_text(disk, path).await) {
        return Ok(());
    }
    Err(ControlError::Files(format!(
        "{} is damaged: it is truncated, or does not match its checksum. If you have edited it, \
         delete 'checksum' and its value from the last line. Otherwise replace this node. See \
         docs/recovery.md",
        path.display()
    )))
}

/// Returns the ID of a node whose ID file is missing: the one in its logs, or else the one in
/// `nodes.conf`, since a damaged or empty log records none. Returns `None` if the node has no log,
/// or if its logs disagree.
async fn recover_name(
    disk: &Arc<dyn Disk>,
    settings: &Settings,
) -> Result<Option<NodeId>, ControlError> {
    if disk.stat(&settings.raft_dir).await?.is_none() {
        return Ok(None);
    }
    let (mut has_log, mut names) = (false, Vec::new());
    for entry in disk.list(&settings.raft_dir).await? {
        if entry.is_dir && entry.name.parse::<ShardId>().is_ok() {
            has_log = true;
            let log = member::usable_log(disk, &settings.raft_dir.join(&entry.name)).await?;
            names.extend(log.and_then(|log| log.name()));
        }
    }
    names.dedup();
    let (name, source) = match names[..] {
        [name] => (Some(name), "the log"),
        [] if has_log && settings.has_bus => {
            let conf = NodesConf::parse(&conf_text(&**disk, &settings.nodes_conf).await);
            let myself = conf.ok().and_then(|conf| conf.myself());
            (myself.map(|(name, _)| name), "nodes.conf")
        }
        _ => return Ok(None),
    };
    let file = settings.name_file.display();
    Ok(name.inspect(|name| info!("{file} is missing. Using the ID {name} from {source}")))
}

/// Returns the advice for a node that can no longer use its directory.
fn start_afresh(settings: &Settings) -> &'static str {
    match settings.cluster {
        true => {
            "empty its directory to start as a new node, join it with CLUSTER MEET and \
             CLUSTER REPLICATE, and run CLUSTER FORGET for the old ID"
        }
        false => "empty its directory, and start it again as a new node",
    }
}

/// Refuses to start if the node's files contradict each other or its configuration.
///
/// `named` is the node ID recorded next to the logs, if any. `had_conf` is whether `nodes.conf`
/// existed before this start.
async fn check_files(
    context: &Context,
    settings: &Settings,
    known: &[ShardId],
    named: Option<NodeId>,
    had_conf: bool,
) -> Result<(), ControlError> {
    if let Some(name) = named
        && name != context.name
        && !was_renamed(context, known, settings.witness).await?
    {
        return Err(ControlError::Files(format!(
            "{}: it belongs to node {name}, but {} identifies this node as {}",
            settings.name_file.display(),
            settings.nodes_conf.display(),
            context.name
        )));
    }
    if named.is_none() {
        // An interrupted first start also leaves a log without an ID file, but no other member
        // knows that log.
        let mut has_history = had_conf && !known.is_empty();
        for shard in known {
            has_history |= raft::has_met_others(&*context.disk, &context.dir(*shard)).await?;
        }
        if has_history {
            return Err(ControlError::Files(format!(
                "{} is missing, and this node's ID cannot be read from its log. If another data \
                 node of the shard is healthy, {}",
                settings.name_file.display(),
                start_afresh(settings)
            )));
        }
    }
    if named.is_none() && had_conf {
        return Err(ControlError::Files(format!(
            "{} names node {}, but its log is gone from {}. A node that has lost its log must not \
             vote again under its old ID: {}",
            settings.nodes_conf.display(),
            context.name,
            settings.raft_dir.display(),
            start_afresh(settings)
        )));
    }
    let cluster_file = context.disk.stat(&settings.cluster_file).await?;
    if !settings.cluster && cluster_file.is_some_and(|file| file.len > 0) {
        // Running standalone, the node would accept writes for other nodes' slots.
        return Err(ControlError::Files(format!(
            "{} shows that this node is in a cluster: start it with 'cluster-enabled yes'. To run \
             it standalone from now on, remove that file",
            settings.cluster_file.display()
        )));
    }
    let server_file = &settings.server_file;
    if !settings.has_bus && context.disk.stat(server_file).await?.is_some() {
        // Running standalone, the node would wait for the other members forever.
        return Err(ControlError::Files(format!(
            "{} shows that this node is part of a durable server: start it with 'durable-nodes'. \
             If the server no longer has other nodes, remove that file",
            server_file.display()
        )));
    }
    Ok(())
}

/// What the node's files held before this start.
pub(crate) struct Files {
    /// The node ID recorded next to the logs.
    pub named: Option<NodeId>,
    /// Whether `nodes.conf` existed.
    had_conf: bool,
}

/// Reads the node's ID, and checks `nodes.conf` before the bus loads it.
pub(crate) async fn read_files(
    disk: &Arc<dyn Disk>,
    settings: &Settings,
) -> Result<Files, ControlError> {
    let mut named = id_files::read(&**disk, &settings.name_file).await?;
    if settings.cluster && settings.quorum {
        enter_cluster(&**disk, settings).await?;
    }
    let conf = disk.stat(&settings.nodes_conf).await?;
    let had_conf = conf.is_some_and(|file| file.len > 0);
    if settings.has_bus {
        match check_conf(&**disk, &settings.nodes_conf).await {
            // Operators of plain nodes may edit the file, as they do with Valkey.
            Err(damage) if !settings.quorum => warn!("{damage}"),
            checked => checked?,
        }
    }
    if named.is_none() && settings.quorum {
        named = recover_name(disk, settings).await?;
    }
    Ok(Files { named, had_conf })
}

/// Validates the logs and starts a witness's groups. For a data node, returns the group to start.
pub(crate) async fn start_groups(
    shards: &mut Shards,
    context: Context,
    settings: &Settings,
    node: Option<&mut BusNode>,
    Files { named, had_conf }: Files,
) -> Result<Option<PendingMember>, ControlError> {
    let shard = node.as_ref().map(|node| node.bus.my_shard());
    raft::disk::remove_temporary(&*context.disk, &settings.raft_dir, None).await;
    let known = context.known_shards().await?;
    check_roles(&context, &known, settings.witness).await?;
    check_files(&context, settings, &known, named, had_conf).await?;
    if settings.witness {
        start_witness_groups(shards, &context, settings, known).await?;
        shards.context = Some(context);
        shards.publish(ShardReport::default(), node);
        return Ok(None);
    }
    // This file exists if a move to another shard was interrupted.
    let entering: Option<ShardId> =
        id_files::read(&*context.disk, &context.entering_file()).await?;
    let entered = match entering {
        Some(target) if known.contains(&target) => context.was_admitted(target).await?,
        _ => false,
    };
    let home = match named {
        Some(_) => id_files::read(&*context.disk, &context.home_file()).await?,
        None => None,
    };
    let home = home_of(&known, home, entering, entered);
    // If there are several logs and no `nodes.conf`, choose the shard whose log was written
    // under this node's ID. This can happen after two interrupted starts: the first left an
    // unused log behind, and the second stopped before it wrote `nodes.conf`.
    let shard = match named.is_some() && !had_conf && known.len() > 1 {
        true => context.shard_of_name(&known).await?.or(shard),
        false => shard,
    };
    let shard = match (home, shard, known.as_slice()) {
        (Some(home), ..) => home,
        // The log is authoritative. `nodes.conf` only mirrors what the bus knew, and may be
        // stale.
        (None, _, [only]) if named.is_some() => *only,
        (None, Some(shard), _) => shard,
        (None, None, [only]) => *only,
        (None, None, []) => ShardId(rand::random()),
        (None, None, _) => {
            return Err(ControlError::Files(format!(
                "{}: contains the logs of several shards",
                settings.raft_dir.display()
            )));
        }
    };
    let must_exist = named.is_some() && entering != Some(shard);
    if must_exist && !known.contains(&shard) {
        // A witness that is in no shard also has no log.
        let may_be_witness = match known.is_empty() {
            true => ". If it is a witness, start it with 'witness yes' instead",
            false => "",
        };
        return Err(ControlError::Files(format!(
            "{}: the log of shard {shard} is gone. A node that has lost its log must not vote \
             again under its old ID: {}{may_be_witness}",
            context.dir(shard).display(),
            start_afresh(settings)
        )));
    }
    if let Some(node) = node {
        // `nodes.conf` may still name the previous shard, and other nodes trust what this node
        // announces about itself.
        node.bus.enter_shard(shard);
    }
    // If the interrupted move to another shard has succeeded, this node has left all other shards,
    // or had no data in them.
    let obsolete = known.into_iter().filter(|other| entered && *other != shard);
    Ok(Some(PendingMember {
        context,
        shard,
        is_new: named.is_none(),
        must_exist,
        knows_peers: must_exist && had_conf,
        obsolete: obsolete.collect(),
    }))
}

/// The group of a data node whose files are valid, before its data is loaded.
pub(crate) struct PendingMember {
    pub context: Context,
    pub shard: ShardId,
    /// Whether the node was already in this shard and has its `nodes.conf`. Otherwise the bus must
    /// not run before the group has started, because it would write that file too early.
    pub knows_peers: bool,
    is_new: bool,
    must_exist: bool,
    /// The shards whose logs must be deleted.
    obsolete: Vec<ShardId>,
}

impl PendingMember {
    /// Loads the data and starts the group, or bootstraps it if the node is new.
    pub async fn start(&self, name_file: &Path) -> Result<Member, ControlError> {
        let (context, shard) = (&self.context, self.shard);
        let member = context.start_member(shard, self.must_exist).await?;
        if !member.group.is_initialized() {
            if self.is_new {
                let initialized = member.group.initialize().await;
                initialized.map_err(member::MemberError::from)?;
            } else {
                info!(
                    "This node has no data of shard {shard} yet. If none arrives within a minute \
                 and this is a cluster, run CLUSTER REPLICATE again"
                );
            }
        }
        for other in &self.obsolete {
            quorum::remove(context, *other).await;
        }
        context.arrive(shard).await?;
        // Write the ID file last, so that the node can start afresh after a crash before this
        // point.
        id_files::write(&*context.disk, name_file, context.name).await?;
        Ok(member)
    }
}

/// Starts a witness's group for each shard in `known`, and rejoins those whose logs are lost.
async fn start_witness_groups(
    shards: &mut Shards,
    context: &Context,
    settings: &Settings,
    known: Vec<ShardId>,
) -> Result<(), ControlError> {
    id_files::write(&*context.disk, &settings.name_file, context.name).await?;
    let (mut failed, mut missing) = (None, Vec::new());
    // A directory without a log is left over from an interrupted join.
    let start = |shard| async move { (shard, context.start_witness(shard, false).await) };
    let starts = stream::iter(known).map(start).buffered(WITNESS_STARTS_MAX);
    for (shard, started) in starts.collect::<Vec<_>>().await {
        let group = match started {
            Ok(group) => group,
            Err(error) => {
                // Keep going, since the other shards still need this witness.
                error!("This witness is not participating in shard {shard}: {error}");
                missing.push(shard);
                failed = Some(error);
                continue;
            }
        };
        match group.is_initialized() {
            true => {
                witness_records::add(context, shard).await;
                info!("Witness of shard {shard}");
            }
            false => warn!(
                "This witness has no log of shard {shard} yet. If none arrives within a \
                 minute and this is a cluster, run CLUSTER REPLICATE again"
            ),
        }
        shards.witness.insert(shard, group);
    }
    if let Some(error) = failed.filter(|_| shards.witness.is_empty()) {
        return Err(error.into());
    }
    missing.extend(witness_records::lost(context).await?);
    missing
        .into_iter()
        .for_each(|shard| context.return_to(shard));

    Ok(())
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use crate::bus::NodeLinks;
    use holdfast_raft_log::RaftServer;
    use holdfast_raft_log::disk::{Crash, Disk, MemDisk};

    /// Performs the file operations of a change of shard, in the same order as the real code.
    async fn change(context: &Context, from: ShardId, to: ShardId) -> std::io::Result<()> {
        context.set_out(from, to).await?;
        if from == to {
            quorum::remove(context, from).await;
        }
        context.disk.create_dir_all(&context.dir(to)).await?;
        if from != to {
            quorum::remove(context, from).await;
        }
        context.arrive(to).await
    }

    /// The error for starting a witness as a data node must name `witness yes`, which is easily
    /// omitted from a command line.
    #[tokio::test]
    async fn starting_a_witness_as_a_data_node_names_the_missing_directive() {
        let server = RaftServer::new(Arc::new(NodeLinks::default()));
        let context = Context::alone(&MemDisk::new(), &server);
        let shards = [1, 2].map(|n| ShardId([n; 20]));
        for shard in shards {
            let group = context.start_witness(shard, false).await;
            group.expect("an empty log").stop().await;
        }
        let checked = check_roles(&context, &shards, true).await;
        assert!(checked.is_ok());
        let refused = check_roles(&context, &shards, false).await;
        let text = refused.expect_err("it is a witness").to_string();
        assert!(text.contains("start it with 'witness yes'"), "{text}");
    }

    #[tokio::test]
    async fn a_disk_error_is_not_taken_for_a_missing_log() {
        let (disk, server) = (
            MemDisk::new(),
            RaftServer::new(Arc::new(NodeLinks::default())),
        );
        let context = Context::alone(&disk, &server);
        let shards @ [used, unused] = [1, 2].map(|n| ShardId([n; 20]));
        let group = context.start_witness(used, false).await;
        group.expect("an empty log").stop().await;
        let made = disk.create_dir_all(&context.dir(unused)).await;
        made.expect("a directory");
        assert!(context.shard_of_name(&shards).await.is_ok());
        disk.refuse_opening(true);
        let found = context.shard_of_name(&shards).await;
        assert!(matches!(found, Err(raft::StartError::Disk(_))), "{found:?}");
    }

    #[tokio::test]
    async fn shard_change_survives_a_crash_at_any_step() {
        let [first, second, unused] = [1, 2, 3].map(|n| ShardId([n; 20]));
        let server = RaftServer::new(Arc::new(NodeLinks::default()));
        for (crash, to) in [
            (Crash::LoseUnsynced, second),
            (Crash::KeepAll, second),
            (Crash::LoseUnsynced, first),
            (Crash::KeepAll, first),
        ] {
            for steps in 0.. {
                let disk = MemDisk::new();
                let context = Context::alone(&disk, &server);
                // A directory left by an earlier start must not mislead the next one.
                for shard in [first, unused] {
                    let made = disk.create_dir_all(&context.dir(shard)).await;
                    made.expect("a directory");
                }
                disk.power_off_after(steps);
                let is_over = change(&context, first, to).await.is_ok();
                disk.crash(crash);
                let known = context.known_shards().await.expect("a directory");
                let home = id_files::read(&disk, &context.home_file()).await;
                let entering = id_files::read(&disk, &context.entering_file()).await;
                let entering = entering.expect("a name, if any");
                let found = home_of(&known, home.expect("a name, if any"), entering, false);
                // Until a marker is written, `nodes.conf` determines the shard.
                let found = found.unwrap_or(first);
                let may_begin = known.contains(&found) || entering == Some(found);
                assert!(found != unused && may_begin, "{crash:?}, {steps} steps");
                if is_over {
                    assert_eq!(found, to);
                    break;
                }
            }
        }
    }
}
