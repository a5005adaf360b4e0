//! What the control thread takes from the configuration.

use crate::migration::peer::Credentials;
use holdfast_executor::config::Config;
use holdfast_raft_log::{GroupConfig, ticks};
use holdfast_shard::entry::Level;
use holdfast_slot_migration::Limits;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// See the module's description.
pub struct Settings {
    /// `cluster-enabled`: slots move, and clients see them.
    pub cluster: bool,
    /// [`Config::has_bus`]
    pub has_bus: bool,
    /// `durability quorum`.
    pub quorum: bool,
    /// `witness`.
    pub witness: bool,
    /// See [`nodes_conf`].
    pub nodes_conf: PathBuf,
    /// `cluster-config-file`: it is there only if this node is in a cluster.
    pub cluster_file: PathBuf,
    /// What a node of a durable server has instead, beside its logs.
    pub server_file: PathBuf,
    /// Directory of the groups' directories.
    pub raft_dir: PathBuf,
    /// The file with the name that the logs were written under.
    pub name_file: PathBuf,
    /// Puts the configuration's figures into a group's settings.
    pub tune: Arc<dyn Fn(&mut GroupConfig) + Send + Sync>,
    /// How nodes authenticate with each other's clients' ports.
    pub credentials: Credentials,
    /// Limits of slot migrations.
    pub migration_limits: Limits,
    /// Finished slot migrations that are shown.
    pub migration_log_max: usize,
}

/// Limits of slot migrations. A figure for `slot-migration-max-failover-repl-bytes` below the built-in one counts as
/// that: with none at all, constant writes would put the end off for ever. A target may lag as replicas may
/// (`client-output-buffer-limit`), but always by what a snapshot has on its way.
pub fn migration_limits(config: &Config) -> Limits {
    let default = Limits::default();
    let backlog = holdfast_executor::config::Settings::of(config)
        .output_replica
        .hard_bytes as u64;
    let lag = config.int("slot-migration-max-failover-repl-bytes");
    Limits {
        pause_timeout_ms: milliseconds(config, "cluster-manual-failover-timeout").max(1),
        silence_timeout_ms: milliseconds(config, "repl-timeout").max(1) * 1000,
        pause_lag_bytes: match u64::try_from(lag) {
            Ok(lag) => lag.clamp(default.pause_lag_bytes, default.pause_lag_bytes_max),
            Err(_) => default.pause_lag_bytes_max,
        },
        backlog_bytes_max: match backlog {
            0 => default.backlog_bytes_max,
            bytes => bytes.max(2 * default.window_bytes),
        },
        ..default
    }
}

/// How many finished slot migrations are shown.
pub fn migration_log_max(config: &Config) -> usize {
    config.size("cluster-slot-migration-log-max-len")
}

/// What the bus of a durable server's node keeps.
fn server_file(config: &Config) -> PathBuf {
    config.raft_dir().join("nodes.conf")
}

/// What the bus keeps: `cluster-config-file`. That of a durable server lies beside its logs. Whoever
/// finds a `nodes.conf` may rely on it that the node is in a cluster, and is not to start alone.
pub fn nodes_conf(config: &Config) -> PathBuf {
    match config.has_bus() && !config.yes("cluster-enabled") {
        true => server_file(config),
        false => config.path(config.get("cluster-config-file")),
    }
}

/// What this node shows other primaries, but for TLS.
pub fn credentials(config: &Config) -> Credentials {
    let given = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    Credentials {
        user: given(config.get("primaryuser")),
        password: given(config.password_for_nodes()),
        ..Credentials::default()
    }
}

fn milliseconds(config: &Config, name: &str) -> u64 {
    u64::try_from(config.int(name)).unwrap_or(0)
}

/// Where nobody writes, nothing else is heard of a member. One that says nothing for two seconds
/// counts as gone.
const HEARTBEAT_MAX: Duration = Duration::from_secs(1);

/// Puts `raft-election-timeout` into a group's settings.
fn set_time_outs(group: &mut GroupConfig, election: Duration) {
    group.election_max = election;
    // A follower waits for `election_max`, and then for a random time between the two: less than
    // twice `election_max` in all.
    group.election_min = election / 3;
    // So many that a lease goes on when one is lost, and no more: they wake idle nodes up.
    group.heartbeat = ticks::whole((election * 2 / 7).min(HEARTBEAT_MAX));
    group.lease_margin = election / 6;
}

/// How long one file of a shard's log is: `raft-segment-bytes`, but so that a log of `log_max`
/// bytes has 4 files or more, and no more than 1024.
///
/// Only whole files go when the log is cut. With longer ones it would always count as too long, and
/// be cut behind one snapshot after another. And each file is open. With shorter ones descriptors
/// would run out while a member is away, and the node could not start again.
fn segment_bytes(wanted: u64, log_max: u64) -> u64 {
    const USUAL: u64 = 64 << 20;
    wanted.clamp((log_max / 1024).min(USUAL), log_max / 4)
}

impl Settings {
    /// Reads the configuration.
    ///
    /// # Errors
    /// Directives that contradict each other, in words.
    pub fn of(config: &Config) -> Result<Settings, String> {
        let cluster = config.yes("cluster-enabled");
        let quorum = config.get("durability") == "quorum";
        let witness = config.yes("witness");
        let has_bus = config.has_bus();
        if witness && !(has_bus && quorum) {
            return Err(
                "'witness yes' needs 'durability quorum', and 'cluster-enabled yes' or 'durable-nodes'".into(),
            );
        }
        let election = Duration::from_millis(milliseconds(config, "raft-election-timeout"));
        let log_max = config.size("raft-log-max-bytes") as u64;
        let segment = segment_bytes(config.size("raft-segment-bytes") as u64, log_max);
        let format_level = match config.size("debug-format-level") {
            0 => Level::NEWEST,
            older => Level(u32::try_from(older).unwrap_or(u32::MAX)).min(Level::NEWEST),
        };
        let scrub_rate = config.size("raft-scrub-rate") as u64;
        let tune = move |group: &mut GroupConfig| {
            group.level = format_level.0;
            set_time_outs(group, election);
            group.segment_bytes = segment;
            group.log_bytes_max = log_max;
            group.scrub_rate = scrub_rate;
            group.log_bytes_keep = (log_max / 4).min(group.log_bytes_keep);
        };
        let raft_dir = config.raft_dir();
        Ok(Settings {
            cluster,
            has_bus,
            quorum,
            witness,
            nodes_conf: nodes_conf(config),
            cluster_file: config.path(config.get("cluster-config-file")),
            server_file: server_file(config),
            name_file: raft_dir.join("node"),
            raft_dir,
            tune: Arc::new(tune),
            credentials: credentials(config),
            migration_limits: migration_limits(config),
            migration_log_max: migration_log_max(config),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_ids::{MemberId, NodeId, ShardId};
    use holdfast_raft_log::{Member, MemberStatus, Role};

    fn group(election_ms: u64) -> GroupConfig {
        let (shard, name) = (ShardId([1; 20]), NodeId([2; 20]));
        let me = MemberId([3; 20]);
        let mut group = GroupConfig::new(shard, name, me, Role::Data, PathBuf::new());
        set_time_outs(&mut group, Duration::from_millis(election_ms));
        group
    }

    /// Otherwise openraft does not start.
    #[test]
    fn heartbeats_come_sooner_than_anybody_stands_for_election() {
        for ms in 50..=60_000 {
            let group = group(ms);
            let in_time = group.heartbeat.as_millis() < group.election_min.as_millis();
            assert!(in_time && group.election_min < group.election_max, "{ms}");
        }
    }

    /// Clocks may go at different rates: an old leader would still answer while another one serves.
    #[test]
    fn a_lease_ends_well_before_others_are_free_to_vote() {
        for ms in [50, 450, 60_000] {
            let group = group(ms);
            assert!(group.lease_margin >= group.election_max / 10, "{ms}");
        }
    }

    #[test]
    fn members_of_an_idle_shard_count_as_reachable() {
        for ms in [450, 8000, 10_000, 60_000] {
            let group = group(ms);
            let member = MemberStatus {
                node: group.me,
                member: Member::default(),
                voter: true,
                matched: None,
                // One may be lost.
                heard: Some(group.heartbeat * 2),
                keeps_up: true,
                greeted: None,
            };
            assert!(member.is_reachable(), "{ms}");
        }
    }

    #[test]
    fn a_log_has_some_files_and_not_too_many() {
        let mib = 1 << 20;
        for (wanted, log_max, is) in [
            (64 * mib, 1024 * mib, 64 * mib),
            (64 * mib, 32 * mib, 8 * mib),
            (4096 * mib, 1024 * mib, 256 * mib),
            (mib / 16, 1024 * mib, mib),
            (mib / 16, mib, mib / 16),
            (mib / 16, i64::MAX as u64, 64 * mib),
        ] {
            assert_eq!(segment_bytes(wanted, log_max), is, "{wanted} of {log_max}");
        }
    }

    #[test]
    fn a_leader_sends_heartbeats_while_it_is_awake_anyhow() {
        let group = group(450);
        assert_eq!(group.heartbeat, ticks::TICK);
        // One may be lost.
        assert!(group.heartbeat * 2 < group.election_max - group.lease_margin);
    }
}
