//! Parses the parts of a server's `INFO` that a migration depends on.

use super::memory::Memory;
use super::screen::counted;
use super::waits::Progress;
use holdfast_client::{Info, Place};
use holdfast_ids::SLOTS;
use std::collections::BTreeMap;
use std::fmt;

/// The server implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Software {
    Redis,
    Valkey,
    Holdfast,
}

impl fmt::Display for Software {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Software::Redis => "Redis",
            Software::Valkey => "Valkey",
            Software::Holdfast => "Holdfast",
        })
    }
}

/// The state of a replica's link to its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// The replica is receiving the replication stream.
    Up,
    /// The replica is receiving or loading the RDB file. Holds the remaining bytes, if known.
    Copying(Option<u64>),
    /// The replica is trying to connect.
    Down,
}

/// A server's replication role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    Primary,
    Replica { primary: Place, link: Link },
}

/// The point at which a server's history diverged from its former primary's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The replication id that both shared.
    pub stream: String,
    /// The last shared offset.
    pub offset: u64,
}

/// A server's state, as reported by `INFO`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Facts {
    pub place: Place,
    /// The `run_id`, if reported.
    pub run: Option<String>,
    /// The id of the durable server or shard that the node belongs to.
    pub shard: Option<String>,
    pub software: Software,
    /// The version string.
    pub version: String,
    pub is_clustered: bool,
    /// Whether the server is in a cluster in which a single shard serves all slots.
    pub is_only_shard: bool,
    /// Whether the server runs with `durability quorum`.
    pub has_quorum: bool,
    /// The primary's address, if this is a non-leader node of a durable server.
    pub leader: Option<Place>,
    /// Whether the server is loading its data.
    pub is_loading: bool,
    /// Whether a replica is waiting for the server to write an RDB file (`wait_bgsave`).
    pub keeps_waiting: bool,
    /// Whether the server has an append-only file or a durable log.
    pub has_log: bool,
    /// Whether an AOF rewrite is running or scheduled. Until it completes, the AOF may lack the
    /// replicated data.
    pub rewrites_log: bool,
    /// Whether the last AOF write or rewrite failed.
    pub log_has_failed: bool,
    pub role: Role,
    /// The replication id. A connected replica has the same id as its primary.
    pub stream: String,
    /// The replication offset. On a replica, the offset executed so far.
    pub offset: u64,
    pub divergence: Option<Divergence>,
    /// The key count of each non-empty database.
    pub keys: BTreeMap<u32, u64>,
    /// The configured number of databases, if it can be queried.
    pub databases: Option<u32>,
    /// Number of function libraries, if the server supports functions.
    pub libraries: Option<u64>,
    pub memory_bytes: u64,
    pub memory: Memory,
    pub progress: Progress,
    /// Total number of client connections accepted.
    pub connections: u64,
    /// Number of replicated commands that failed. Redis and Valkey count since `CONFIG RESETSTAT`.
    pub refused: u64,
    /// Whether this is Redis with expiring hash fields, which it digests differently from Valkey.
    pub has_redis_field_expiry: bool,
}

impl Facts {
    /// Parses the output of `INFO`, followed in cluster mode by that of `CLUSTER INFO`.
    ///
    /// # Errors
    /// Returns a user-facing message if a required field is missing.
    pub fn read(place: Place, info: &Info, databases: Option<u32>) -> Result<Facts, String> {
        let field = |name: &str| info.get(name);
        let number = |name: &str| info.number(name);
        let (software, version) = [
            (Software::Holdfast, "holdfast_version"),
            (Software::Valkey, "valkey_version"),
            (Software::Redis, "redis_version"),
        ]
        .into_iter()
        .find_map(|(software, name)| Some((software, field(name)?)))
        .ok_or("INFO does not report a version")?;
        let is_loading = number("loading") == Some(1);
        let has_quorum = field("durability_mode") == Some("quorum");
        // A durable server's log serves the same purpose as an AOF.
        let has_log = has_quorum || number("aof_enabled") == Some(1);
        let rewrites = ["aof_rewrite_in_progress", "aof_rewrite_scheduled"];
        let statuses = ["aof_last_bgrewrite_status", "aof_last_write_status"];
        let role = match field("role").ok_or("INFO does not report a role")? {
            "master" => Role::Primary,
            _ => {
                let copies = is_loading || number("master_sync_in_progress") == Some(1);
                let link = match field("master_link_status") {
                    Some("up") => Link::Up,
                    _ if copies => Link::Copying(number("master_sync_left_bytes")),
                    _ => Link::Down,
                };
                let port = field("master_port").and_then(|it| it.parse().ok());
                let primary = Place {
                    host: field("master_host").unwrap_or_default().to_owned(),
                    port: port.unwrap_or(0),
                };
                Role::Replica { primary, link }
            }
        };
        let leader = match &role {
            // In a Raft-replicated server, followers report their leader as their primary. The
            // leader is excluded here, because it too reports the replica role while it replicates
            // from an external server.
            Role::Replica { primary, .. }
                if has_quorum && field("durability_office") != Some("leader") =>
            {
                Some(primary.clone()).filter(|place| !place.host.is_empty())
            }
            _ => None,
        };
        let offset = match role {
            Role::Primary => number("master_repl_offset"),
            Role::Replica { .. } => number("slave_repl_offset"),
        };
        // `second_repl_offset` is the first offset that is not shared, or -1 if there is no
        // previous history.
        let divergence = number("second_repl_offset").and_then(|next| {
            Some(Divergence {
                stream: field("master_replid2")?.to_owned(),
                offset: next.checked_sub(1)?,
            })
        });
        Ok(Facts {
            place,
            run: field("run_id").map(str::to_owned),
            shard: field("durability_shard").map(str::to_owned),
            software,
            version: version.to_owned(),
            is_clustered: number("cluster_enabled") == Some(1),
            is_only_shard: number("cluster_size") == Some(1)
                && number("cluster_slots_assigned") == Some(u64::from(SLOTS)),
            has_quorum,
            leader,
            is_loading,
            keeps_waiting: info
                .records("slave")
                .any(|(_, it)| it.get("state") == Some(&"wait_bgsave")),
            has_log,
            rewrites_log: has_log && rewrites.into_iter().any(|name| number(name) == Some(1)),
            log_has_failed: has_log && statuses.into_iter().any(|name| field(name) == Some("err")),
            role,
            stream: field("master_replid").unwrap_or_default().to_owned(),
            offset: offset.unwrap_or(0),
            divergence,
            keys: info.keyspace(),
            databases,
            libraries: number("number_of_libraries"),
            memory_bytes: number("used_memory").unwrap_or(0)
                + number("ext_storage_cold_bytes").unwrap_or(0),
            memory: Memory::read(info),
            progress: Progress::read(info),
            connections: number("total_connections_received").unwrap_or(0),
            refused: number("unapplied_writes")
                .or(number("unexpected_error_replies"))
                .unwrap_or(0),
            has_redis_field_expiry: software == Software::Redis
                && info
                    .records("db")
                    .any(|(_, it)| it.get("subexpiry").is_some_and(|count| *count != "0")),
        })
    }

    /// Returns whether both describe the same server, which may have several addresses or, if
    /// durable, several nodes.
    pub fn is_same_as(&self, other: &Facts) -> bool {
        self.run.is_some() && self.run == other.run
            || self.shard.is_some() && self.shard == other.shard
    }

    /// Fails if this Holdfast server could not apply some writes.
    pub fn check_complete(&self) -> Result<(), String> {
        let progress = &self.progress;
        let reason = progress
            .unapplied_error
            .as_deref()
            .or(progress.link_error.as_deref());
        match progress.unapplied {
            0 => Ok(()),
            count => Err(format!(
                "{} has refused {} of its primary, so its copy is incomplete ({}). \
                 Remove the cause, and copy again with --replace. With --to-file, first run \
                 REPLICAOF NO-ONE FORCE there",
                self.place,
                counted(count, "command"),
                reason.unwrap_or("see the server logs")
            )),
        }
    }

    /// Returns the total key count across all databases.
    pub fn keys_total(&self) -> u64 {
        self.keys.values().sum()
    }

    /// Returns whether the server can load a full synchronization from Holdfast. Redis before 7.0
    /// cannot read the RDB file, and fails only after discarding its own data.
    pub fn reads_copies(&self) -> bool {
        self.software != Software::Redis || self.release() >= (7, 0)
    }

    /// Returns whether the server reports itself as its own primary. A witness (a node that only
    /// votes) does this so that clients do not mistake it for a primary.
    pub fn follows_itself(&self) -> bool {
        matches!(&self.role, Role::Replica { primary, .. } if *primary == self.place)
    }

    /// Returns whether this is a member of a durable shard that knows no primary, for example
    /// during an election.
    pub fn lacks_primary(&self) -> bool {
        matches!(&self.role, Role::Replica { primary, .. } if primary.host.is_empty())
    }

    /// Returns the state of the replication link, or `None` for a primary.
    pub fn link(&self) -> Option<Link> {
        match self.role {
            Role::Primary => None,
            Role::Replica { link, .. } => Some(link),
        }
    }

    /// Returns whether the server is receiving or loading its primary's RDB file.
    pub fn is_copying(&self) -> bool {
        matches!(self.link(), Some(Link::Copying(_)))
    }

    /// Returns whether the server can safely become a replica of its former primary again: it can
    /// load a full synchronization, and has executed no writes since it was detached.
    pub fn may_copy_again(&self) -> bool {
        self.reads_copies() && self.divergence.is_some() && !self.has_diverged()
    }

    /// Returns whether the server has executed writes since it was detached from its former
    /// primary.
    pub fn has_diverged(&self) -> bool {
        let divergence = self.divergence.as_ref();
        divergence.is_some_and(|divergence| self.has_changed_since(divergence))
    }

    /// Returns whether the replication offset has advanced past the divergence point `divergence`.
    pub fn has_changed_since(&self, divergence: &Divergence) -> bool {
        self.offset > divergence.offset
    }

    /// Returns the major and minor version.
    pub fn release(&self) -> (u32, u32) {
        let mut numbers = self.version.split('.').map(|n| n.parse().unwrap_or(0));
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(port: u16) -> Place {
        Place {
            host: "10.0.0.1".to_owned(),
            port,
        }
    }

    #[test]
    fn a_primary_that_was_a_replica() {
        let info = "# Server\r\nredis_version:7.2.4\r\nvalkey_version:8.0.1\r\nredis_mode:standalone\r\n\
                    run_id:ab\r\nloading:0\r\naof_enabled:1\r\naof_rewrite_in_progress:0\r\naof_rewrite_scheduled:1\r\n\
                    used_memory:1000\r\nrole:master\r\ntotal_connections_received:3\r\n\
                    unexpected_error_replies:4\r\n\
                    master_replid:aa\r\nmaster_replid2:bb\r\nmaster_repl_offset:50\r\nsecond_repl_offset:41\r\n\
                    slave0:ip=10.0.0.2,port=7,state=wait_bgsave,offset=0,lag=0\r\n\
                    cluster_enabled:0\r\ndb0:keys=5,expires=1,avg_ttl=0\r\ndb12:keys=2,expires=0\r\n";
        let facts = Facts::read(place(1), &info.into(), Some(16)).expect("facts");
        assert_eq!(
            facts,
            Facts {
                place: place(1),
                run: Some("ab".to_owned()),
                shard: None,
                software: Software::Valkey,
                version: "8.0.1".to_owned(),
                is_clustered: false,
                is_only_shard: false,
                has_quorum: false,
                leader: None,
                is_loading: false,
                keeps_waiting: true,
                has_log: true,
                rewrites_log: true,
                log_has_failed: false,
                role: Role::Primary,
                stream: "aa".to_owned(),
                offset: 50,
                divergence: Some(Divergence {
                    stream: "bb".to_owned(),
                    offset: 40
                }),
                keys: BTreeMap::from([(0, 5), (12, 2)]),
                databases: Some(16),
                libraries: None,
                memory_bytes: 1000,
                memory: Memory {
                    used: 1000,
                    ..Memory::default()
                },
                progress: Progress::default(),
                connections: 3,
                refused: 4,
                has_redis_field_expiry: false,
            }
        );
        assert_eq!((facts.keys_total(), facts.release()), (7, (8, 0)));
    }

    #[test]
    fn a_replica_and_its_link() {
        let role = |more: &str| {
            let info = format!(
                "redis_version:6.2.7\r\nrole:slave\r\nmaster_host:10.0.0.1\r\nmaster_port:7\r\n\
                 slave_repl_offset:9\r\nmaster_repl_offset:10\r\nsecond_repl_offset:-1\r\n{more}\r\n"
            );
            let facts = Facts::read(place(1), &info.into(), None).expect("facts");
            assert_eq!((facts.offset, facts.divergence), (9, None));
            match facts.role {
                Role::Replica { primary, link } if primary == place(7) => link,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(role("master_link_status:up"), Link::Up);
        assert_eq!(role("master_link_status:down"), Link::Down);
        let syncs =
            "master_link_status:down\r\nmaster_sync_in_progress:1\r\nmaster_sync_left_bytes:70";
        assert_eq!(role(syncs), Link::Copying(Some(70)));
    }

    #[test]
    fn a_node_of_a_durable_server_names_its_primary() {
        let leader = |leadership: &str| {
            let info = format!(
                "redis_version:7.2.4\r\nholdfast_version:0.1.0\r\nrole:slave\r\nmaster_host:10.0.0.1\r\n\
                 master_port:7\r\ndurability_mode:quorum\r\ndurability_office:{leadership}\r\n"
            );
            let facts = Facts::read(place(1), &info.into(), None).expect("facts");
            assert!(facts.has_log && facts.has_quorum);
            facts.leader
        };
        assert_eq!(leader("follower"), Some(place(7)));
        // For the leader, `master_host` is the external server that it replicates from.
        assert_eq!(leader("leader"), None);
    }

    #[test]
    fn incomplete_info_is_rejected() {
        assert!(Facts::read(place(1), &"role:master".into(), None).is_err());
        assert!(Facts::read(place(1), &"redis_version:7.0.0".into(), None).is_err());
    }
}
