//! The control thread's settings, derived from the server configuration.

use crate::bus::NodeLinks;
use crate::peers::Credentials;
use holdfast_executor::config::Config;
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_raft_log::disk::Disk;
use holdfast_raft_log::{GroupConfig, ticks};
use holdfast_shard::entry::Level;
use holdfast_shard::finalized::Finalized;
use holdfast_slot_migration::Limits;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The configuration, and the handles that all features use. It holds no state of any feature.
pub(crate) struct Env {
    /// The current configuration.
    pub config: Config,
    pub settings: Settings,
    pub executor: ExecutorHandle,
    pub disk: Arc<dyn Disk>,
    /// Whether formats that the previous release cannot read may be used.
    pub finalized: Finalized,
}

impl Env {
    /// Returns the cluster state shared with the Raft groups, on a durable or cluster node.
    pub fn links(&self) -> Option<&NodeLinks> {
        self.settings.credentials.links.as_ref()
    }
}

/// The control thread's settings.
pub struct Settings {
    /// `cluster-enabled`: slots can migrate and are visible to clients.
    pub cluster: bool,
    /// Whether this node runs the cluster bus, because `cluster-enabled` or `durable-nodes` is set.
    pub has_bus: bool,
    /// `durability quorum`.
    pub quorum: bool,
    /// `witness`.
    pub witness: bool,
    /// Path of the file in which the cluster bus stores its state. See [`nodes_conf`].
    pub nodes_conf: PathBuf,
    /// Path of `cluster-config-file`. The file only exists if this node is in a cluster.
    pub cluster_file: PathBuf,
    /// Path of the bus state file of a durable server (a single shard outside a cluster). It is
    /// stored next to the Raft logs and used instead of `cluster_file`.
    pub server_file: PathBuf,
    /// The parent directory of the groups' directories.
    pub raft_dir: PathBuf,
    /// The file that records the node ID under which the logs were written.
    pub name_file: PathBuf,
    /// The newest log format level that this node supports.
    pub format_level: Level,
    /// Applies the configured values to a group's settings.
    pub tune: Arc<dyn Fn(&mut GroupConfig) + Send + Sync>,
    /// Credentials for connecting to other nodes' client ports.
    pub credentials: Credentials,
    /// Limits of slot migrations.
    pub migration_limits: Limits,
    /// Maximum number of finished slot migrations to report.
    pub migration_log_max: usize,
}

/// Derives the limits of slot migrations from the configuration. Two values are adjusted:
///
/// - The lag at which the source may pause writes (`slot-migration-max-failover-repl-bytes`) is
///   raised to a built-in minimum. If no lag were allowed, constant writes would postpone
///   completion forever.
/// - The data buffered for a target is limited by the `client-output-buffer-limit` for replicas.
///   That limit is raised if necessary, so that the snapshot data in flight always fits.
fn migration_limits(config: &Config) -> Limits {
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

/// Returns the path of the bus state file for a node of a durable server.
fn server_file(config: &Config) -> PathBuf {
    config.raft_dir().join("nodes.conf")
}

/// Returns the path of the bus state file, normally `cluster-config-file`.
///
/// A durable server (a single shard outside a cluster) stores the file next to its Raft logs
/// instead. A `nodes.conf` in the usual location therefore always means that the node is in a
/// cluster and must not start standalone.
pub fn nodes_conf(config: &Config) -> PathBuf {
    match config.has_bus() && !config.yes("cluster-enabled") {
        true => server_file(config),
        false => config.path(config.get("cluster-config-file")),
    }
}

/// Returns the credentials that this node presents to other primaries, without the TLS settings.
fn credentials(config: &Config) -> Credentials {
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

/// Maximum heartbeat interval. It must stay below the two seconds of silence after which a member
/// counts as unreachable, because an idle shard has no other traffic.
const HEARTBEAT_MAX: Duration = Duration::from_secs(1);

/// The most by which a dead primary is replaced before the election timeout. Leases lose about as
/// much, and a long timeout indicates a network on which they are slow to renew.
const EARLY_ELECTION_MAX: Duration = Duration::from_millis(180);

/// Derives a group's timeouts from `raft-election-timeout`.
fn set_time_outs(group: &mut GroupConfig, election: Duration) {
    group.election_max = election;
    // A follower starts an election after `election_max` plus `election_min`. If that fails, the
    // second part becomes a random time of up to `election_max`.
    group.election_min = election / 2;
    // Heartbeats wake up idle nodes, so send them as rarely as possible while their responses
    // still arrive within the leader's lease.
    group.heartbeat = ticks::whole((election * 2 / 7).min(HEARTBEAT_MAX));
    group.lease_margin = election / 6;
    group.early_election = (election * 2 / 5).min(EARLY_ELECTION_MAX);
}

/// Returns the log segment size: `raft-segment-bytes`, clamped so that a log of `log_max` bytes has
/// between 4 and 1024 segments.
///
/// Compaction only deletes whole segments. With larger segments the log would always exceed its
/// limit and trigger one snapshot after another. Every segment is also kept open, so smaller ones
/// would exhaust file descriptors while a member is down and prevent the node from restarting.
fn segment_bytes(wanted: u64, log_max: u64) -> u64 {
    const USUAL: u64 = 64 << 20;
    wanted.clamp((log_max / 1024).min(USUAL), log_max / 4)
}

impl Settings {
    /// Applies the directives of slot migrations and logins, which can change at run time.
    pub fn on_config(&mut self, config: &Config) {
        self.migration_limits = migration_limits(config);
        self.migration_log_max = config.size("cluster-slot-migration-log-max-len");
        let Credentials { user, password, .. } = credentials(config);
        (self.credentials.user, self.credentials.password) = (user, password);
    }

    /// Derives the settings from the configuration.
    ///
    /// # Errors
    /// Returns a message if directives contradict each other.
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
            format_level,
            tune: Arc::new(tune),
            credentials: credentials(config),
            migration_limits: migration_limits(config),
            migration_log_max: config.size("cluster-slot-migration-log-max-len"),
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

    /// The heartbeat interval must be shorter than the election timeout for every setting, or
    /// openraft refuses to start.
    #[test]
    fn heartbeat_is_shorter_than_election_timeout() {
        for ms in 50..=60_000 {
            let group = group(ms);
            let in_time = group.heartbeat.as_millis() < group.election_min.as_millis();
            assert!(in_time && group.election_min < group.election_max, "{ms}");
        }
    }

    /// A lease must end well before other members may vote. Clocks may run at different rates, so
    /// without a margin an old leader could still serve alongside a new one.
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
                // One heartbeat may be lost.
                heard: Some(group.heartbeat * 2),
                keeps_up: true,
                greeted: None,
            };
            assert!(member.is_reachable(), "{ms}");
        }
    }

    #[test]
    fn segment_size_bounds_the_segment_count() {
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
    fn heartbeats_align_with_ticks() {
        let group = group(450);
        assert_eq!(group.heartbeat, ticks::TICK);
        // One lost heartbeat must not allow an election.
        assert!(group.heartbeat * 2 < group.promise());
    }

    /// The election timeout is documented to cover six round trips.
    #[test]
    fn a_lease_is_renewed_in_time_on_the_slowest_supported_network() {
        for ms in 50..=60_000 {
            let group = group(ms);
            let margin = group.lease_margin.div_duration_f64(group.election_max);
            let lease = group.promise().mul_f64(1.0 - margin);
            assert!(group.heartbeat + group.election_max / 6 < lease, "{ms}");
        }
    }
}
