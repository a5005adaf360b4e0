//! Detects conflicting directives and directives that have no effect.

use super::{Config, DIRECTIVES, Directive, Support, durable_nodes, lookup};

/// Returns a warning for the server log if an unsupported directive is set to a non-default value.
pub(super) fn idle_warning(d: &Directive, value: &str) -> Option<String> {
    match d.support {
        Support::Idle(why) if value != d.default => {
            Some(format!("The directive '{}' has no effect: {why}.", d.name))
        }
        _ => None,
    }
}

impl Config {
    /// Checks constraints between directives, once the whole configuration has been read.
    pub(super) fn check(&self) -> Result<(), String> {
        let fail = |reason: &str| Err(reason.to_owned());
        if self.yes("cluster-enabled") && !self.get("replicaof").is_empty() {
            return fail("replicaof directive not allowed in cluster mode");
        }
        if let Some((_, reason)) = self.idle_guards().first() {
            return fail(reason);
        }
        let is_bare = self.has_bus() && !self.yes("tls-cluster");
        if is_bare && self.yes("cluster-bus-port-protected-mode") {
            return fail("cluster-bus-port-protected-mode needs tls-cluster");
        }
        if !self.get("aclfile").is_empty() && !self.users.is_empty() {
            return fail(
                "Configuring Holdfast with users defined in the configuration file and at the same setting an ACL file path is invalid. This setup is very likely to lead to configuration errors and security holes, please define either an ACL file or declare users directly in your configuration file, but not both.",
            );
        }
        if self.yes("witness") && !self.has_bus() {
            return fail("witness yes needs cluster-enabled yes or durable-nodes");
        }
        if !self.get("witness-nodes").is_empty() && !self.has_bus() {
            return fail("witness-nodes needs cluster-enabled yes or durable-nodes");
        }
        if !self.get("durable-nodes").is_empty() && self.get("durability") != "quorum" {
            return fail("durable-nodes needs durability quorum");
        }
        if !self.get("ext-storage-path").is_empty() && self.get("durability") == "quorum" {
            return fail(
                "ext-storage-path needs durability async: a durable node's cold values are part \
                 of its snapshot, and stay in 'dir'",
            );
        }
        if self.int("sentinel-port") != 0 && self.get("durable-nodes").is_empty() {
            return fail("sentinel-port needs durable-nodes");
        }
        if !self.yes("cluster-enabled") {
            durable_nodes::read(self.get("durable-nodes"))?;
        }
        Ok(())
    }

    /// Returns `true` if the server writes an append-only file. A durable shard uses its replicated
    /// log instead.
    pub fn has_append_only_file(&self) -> bool {
        self.yes("appendonly") && self.get("durability") != "quorum"
    }

    /// Returns `true` if this node uses the cluster bus, as a member of either a cluster or a
    /// durable server.
    pub fn has_bus(&self) -> bool {
        self.yes("cluster-enabled") || !self.get("durable-nodes").is_empty()
    }

    /// Returns `true` if this node forwards client commands and accepts forwarded ones, which
    /// requires a cluster of durable shards.
    pub fn forwards_commands(&self) -> bool {
        let is_durable = self.yes("cluster-enabled") && self.get("durability") == "quorum";
        is_durable && self.yes("cluster-pass-on")
    }

    /// Returns the directives that are set to protect data but cannot do so under
    /// `durability quorum`, each with an error message. Ignoring them would give the operator a
    /// false sense of safety.
    pub fn idle_guards(&self) -> Vec<(&'static str, &'static str)> {
        if self.get("durability") != "quorum" {
            return Vec::new();
        }
        let is_bare = self.has_bus() && !self.yes("tls-cluster");
        let guards = [
            (
                "replicaof",
                !self.get("replicaof").is_empty(),
                "replicaof needs durability async: under durability quorum, replicas follow the \
                 shard's log",
            ),
            (
                "tls-replication",
                is_bare && self.yes("tls-replication"),
                "tls-replication needs tls-cluster under durability quorum: the shard's log \
                 contains all data and is replicated over the cluster bus port",
            ),
        ];
        let idle = guards.into_iter().filter(|(_, is_set, _)| *is_set);
        idle.map(|(name, _, reason)| (name, reason)).collect()
    }

    /// Returns a warning for the server log if the directive `name` is set but has no effect.
    pub fn idle_warning(&self, name: &str) -> Option<String> {
        let id = lookup(name)?;
        let (d, value) = (&DIRECTIVES[id], &self.values[id]);
        if self.get("durability") == "quorum" {
            let why = match d.name {
                "save" if !value.is_empty() => {
                    "data is persisted in the shard's log. Use BGSAVE to create a backup file"
                }
                "appendonly" if value == "yes" => "data is persisted in the shard's log",
                "cluster-replica-no-failover" if value == "yes" => {
                    "any data node may have to lead the shard"
                }
                _ => return idle_warning(d, value),
            };
            return Some(format!(
                "The directive '{}' has no effect under 'durability quorum': {why}.",
                d.name
            ));
        }
        if d.name == "cluster-pass-on" && value == "yes" {
            let why = "it needs 'durability quorum'";
            return Some(format!("The directive '{}' has no effect: {why}.", d.name));
        }
        idle_warning(d, value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_directives_warn_only_if_noticeable() {
        let warnings = |args: &[&str]| {
            let c = Config::from_args(args).expect("a value");
            c.warnings().to_vec()
        };
        for (args, told) in [
            (["--tls-dh-params-file", "dh.pem"], Some("elliptic-curve")),
            (
                ["--search-default-scorer", "BM25STD.NORM"],
                Some("treated as"),
            ),
            (["--raft-port", "0"], None),
            (["--raft-port", "35702"], Some("'cluster-port'")),
            (
                ["--raft-announce-ip", "10.0.0.1"],
                Some("'cluster-announce-ip'"),
            ),
            (
                ["--raft-announce-port", "7000"],
                Some("'cluster-announce-bus-port'"),
            ),
            (
                ["--slave-ignore-maxmemory", "no"],
                Some("'replica-ignore-maxmemory' has no effect"),
            ),
            (["--activerehashing", "no"], None),
            (["--cluster-migration-barrier", "5"], None),
        ] {
            let said = warnings(&args);
            assert_eq!(said.len(), usize::from(told.is_some()), "{args:?}");
            assert!(
                said.iter().all(|it| it.contains(told.unwrap_or_default())),
                "{said:?}"
            );
        }
    }

    #[test]
    fn replicaof_is_rejected_under_quorum() {
        let args = ["--replicaof", "127.0.0.1 6379"];
        assert!(Config::from_args(&args).is_ok());
        let args = [&args[..], &["--durability", "quorum"]].concat();
        let error = Config::from_args(&args).expect_err("refused").to_string();
        assert!(error.contains("needs durability async"), "{error}");
    }

    /// A durable cluster node must report `tls-replication` as ineffective without `tls-cluster`,
    /// because it would still send the shard's log in plaintext.
    #[test]
    fn tls_replication_requires_tls_cluster_under_quorum() {
        let guards = |more: &[(&str, &str)]| {
            let mut c = Config::default();
            let all = [("durability", "quorum"), ("tls-replication", "yes")];
            for (name, value) in all.iter().chain(more) {
                c.force(name, value).expect("set");
            }
            let names = c.idle_guards().into_iter().map(|(name, _)| name);
            names.collect::<Vec<_>>()
        };
        assert_eq!(guards(&[("cluster-enabled", "yes")]), ["tls-replication"]);
        let both = [("cluster-enabled", "yes"), ("tls-cluster", "yes")];
        assert!(guards(&both).is_empty());
        assert!(guards(&[]).is_empty(), "it sends its log to nobody");
    }

    #[test]
    fn a_protected_bus_port_requires_tls_cluster() {
        for (is_cluster, is_tls, is_valid) in [
            ("yes", "no", false),
            ("yes", "yes", true),
            ("no", "no", true),
        ] {
            let mut c = Config::default();
            for (name, value) in [
                ("cluster-bus-port-protected-mode", "yes"),
                ("cluster-enabled", is_cluster),
                ("tls-cluster", is_tls),
            ] {
                c.force(name, value).expect("set");
            }
            assert_eq!(c.check().is_ok(), is_valid, "{is_cluster} {is_tls}");
        }
    }

    #[test]
    fn directives_unused_under_quorum_warn() {
        let warnings = |args: &[&str]| {
            let c = Config::from_args(args).expect("a configuration");
            c.warnings().len()
        };
        for (name, idle, value) in [
            ("--save", "", "60 1"),
            ("--appendonly", "no", "yes"),
            ("--cluster-replica-no-failover", "no", "yes"),
        ] {
            assert_eq!(warnings(&[name, value]), 0, "{name}");
            assert_eq!(warnings(&["--durability", "quorum", name, idle]), 0);
            assert_eq!(warnings(&["--durability", "quorum", name, value]), 1);
        }
        let config = Config::from_args(&["--durability", "quorum", "--appendonly", "yes"]);
        assert!(!config.expect("accepted").has_append_only_file());
    }

    /// A configuration with conflicting directives must be rejected. Accepting it would suggest
    /// durability or access control that is not in effect.
    #[test]
    fn conflicting_directives_are_rejected() {
        for (line, is_valid) in [
            ("--replicaof a 1", true),
            ("--replicaof a 1 --cluster-enabled yes", false),
            ("--replicaof a 1 --durability quorum", false),
            ("--user a on --aclfile x", false),
            ("--aclfile x", true),
            ("--witness yes --durability quorum", false),
            (
                "--witness yes --durability quorum --cluster-enabled yes",
                true,
            ),
            ("--durable-nodes a:7 b:7 c:7", false),
            ("--durable-nodes a:7 b:7 c:7 --durability quorum", true),
            (
                "--durable-nodes a:7 b:7 c:7 --durability quorum --witness yes",
                true,
            ),
            ("--durable-nodes a:7 b --durability quorum", false),
            ("--sentinel-port 5 --durability quorum", false),
            (
                "--sentinel-port 5 --durability quorum --durable-nodes a:7 b:7 c:7",
                true,
            ),
        ] {
            let args: Vec<&str> = line.split(' ').collect();
            assert_eq!(Config::from_args(&args).is_ok(), is_valid, "{line}");
        }
    }

    #[test]
    fn forwarding_requires_a_durable_cluster_and_the_directive() {
        for n in 0..8 {
            let yes = |bit: u8| if n & bit != 0 { "yes" } else { "no" };
            let durability = if n & 4 != 0 { "quorum" } else { "async" };
            let mode = ["--cluster-enabled", yes(1), "--cluster-pass-on", yes(2)];
            let c = Config::from_args(&[&mode[..], &["--durability", durability]].concat());
            let c = c.expect("a configuration");
            assert_eq!(c.forwards_commands(), n == 7, "{n}");
            assert_eq!(c.has_bus(), n & 1 != 0);
        }
    }
}
