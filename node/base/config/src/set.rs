//! `CONFIG SET` and `CONFIG GET`: changing and querying directives at run time.

use super::table::MARKED;
use super::{
    Config, DIRECTIVES, HIDDEN, IMMUTABLE, Kind, MULTI, NodeMode, OWN, PROTECTED, durable_nodes,
    has_wildcard, id_of, lookup, values,
};
use holdfast_engine::EventClass;
use holdfast_engine::glob::matches_nocase;

/// A `CONFIG SET` error. Its `Display` output is the error reply without the leading `-`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SetError {
    #[error("ERR Unknown option or number of arguments for CONFIG SET - '{0}'")]
    Unknown(String),
    /// The directive could not be set to the given value.
    #[error("ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}")]
    Refused {
        /// The name or alias that the client used.
        name: String,
        reason: String,
    },
}

/// Returns the directive's alias if `name` matches it, and its main name otherwise.
fn spelling(id: usize, name: &str) -> &'static str {
    let d = &DIRECTIVES[id];
    match d.alias.eq_ignore_ascii_case(name) {
        true => d.alias,
        false => d.name,
    }
}

impl Config {
    /// Records a value that a command has changed, without validating it.
    ///
    /// # Panics
    /// Panics if `name` is not in [`DIRECTIVES`].
    pub fn note(&mut self, name: &str, value: String) {
        let id = id_of(name);
        (self.values[id], self.given[id]) = (value, true);
    }

    /// Sets a directive even if it is immutable at run time. Used to start nodes programmatically.
    ///
    /// # Errors
    /// Returns the reason why the value is invalid.
    pub fn force(&mut self, name: &str, value: &str) -> Result<(), String> {
        if let Some(id) = lookup(name) {
            // Replace the previous value, even for `save`, which normally accumulates.
            self.given[id] = false;
        }
        self.directive(&[name.to_string(), value.to_string()], 0)
    }

    /// Applies all of `pairs` or none (`CONFIG SET`). Returns the names of the directives that were
    /// set.
    ///
    /// # Errors
    /// Returns the error for the first rejected pair.
    pub fn set_all(
        &mut self,
        pairs: &[(&str, &str)],
        allow_protected: bool,
    ) -> Result<Vec<&'static str>, SetError> {
        // As in Valkey, a directive may appear once by name and once by alias, and the last value
        // wins.
        let mut seen: Vec<&'static str> = Vec::with_capacity(pairs.len());
        let mut ids: Vec<usize> = Vec::with_capacity(pairs.len());
        for (name, value) in pairs {
            let refused = |reason: &str| SetError::Refused {
                name: name.to_string(),
                reason: reason.to_string(),
            };
            let id = lookup(name).ok_or_else(|| SetError::Unknown(name.to_string()))?;
            let flags = DIRECTIVES[id].flags;
            // Tools that write back every setting skip only the immutable ones of Valkey 9.1.
            let changes = flags & (OWN | MARKED) == 0 || *value != self.values[id];
            if flags & IMMUTABLE != 0 && changes {
                return Err(refused("can't set immutable config"));
            }
            if flags & PROTECTED != 0 && !allow_protected {
                return Err(refused("can't set protected config"));
            }
            let spelled = spelling(id, name);
            if seen.contains(&spelled) {
                return Err(refused("duplicate parameter"));
            }
            seen.push(spelled);
            ids.push(id);
        }
        let mut new = Vec::with_capacity(pairs.len());
        for (((_, value), id), spelled) in pairs.iter().zip(&ids).zip(&seen) {
            let d = &DIRECTIVES[*id];
            let refused = |reason: String| SetError::Refused {
                name: spelled.to_string(),
                reason,
            };
            let words: Vec<&str> = if d.flags & MULTI != 0 {
                value.split(' ').collect()
            } else {
                vec![value]
            };
            let before = &self.values[*id];
            let value = values::canonical(d, &words, before).map_err(refused)?;
            if d.name == "durable-nodes" && value != *before {
                durable_nodes::may_change(before, &value).map_err(refused)?;
            }
            new.push(value);
        }
        let has_log = self.has_append_only_file();
        let is_durable_cluster = NodeMode::of(self) == NodeMode::DurableCluster;
        let keeps_port =
            !self.server_nodes().is_empty() || is_durable_cluster && seen.contains(&"tls-cluster");
        let listens_at = keeps_port.then(|| self.cluster_port());
        for (id, value) in ids.iter().zip(new) {
            let before = &self.values[*id];
            match DIRECTIVES[*id].name {
                "dir" => {
                    self.home.get_or_insert_with(|| before.clone());
                    if has_log {
                        self.log_home.get_or_insert_with(|| before.clone());
                    }
                }
                "appendonly" if *before != value => self.log_home = None,
                _ => {}
            }
            self.values[*id] = value;
            self.given[*id] = true;
        }
        // Pin the bus port, because the other nodes expect it to stay the same after a restart.
        // With TLS, the file may later get `port 0`, from which it can no longer be derived.
        let enables_tls = seen.contains(&"tls-cluster") && self.yes("tls-cluster");
        if let Some(port) = listens_at.filter(|port| enables_tls || *port != self.cluster_port()) {
            self.note("cluster-port", port.to_string());
        }
        Ok(ids.into_iter().map(|id| DIRECTIVES[id].name).collect())
    }

    /// Formats a value for `CONFIG GET`.
    pub(super) fn shown(&self, id: usize) -> String {
        let value = &self.values[id];
        match (&DIRECTIVES[id].kind, EventClass::parse(value)) {
            (Kind::EventClasses, Some(classes)) => classes.to_string(),
            (Kind::MemoryLimit, _) => self.maxmemory_bytes().to_string(),
            _ => value.clone(),
        }
    }

    /// Returns the names and values that match any of the patterns, sorted by name (`CONFIG GET`).
    pub fn matching(&self, patterns: &[&[u8]]) -> Vec<(String, String)> {
        let mut found = std::collections::BTreeMap::new();
        for pattern in patterns {
            if !has_wildcard(pattern) {
                let name = String::from_utf8_lossy(pattern).to_ascii_lowercase();
                if let Some(id) = lookup(&name) {
                    found.insert(name, self.shown(id));
                }
                continue;
            }
            let matches =
                |name: &&str| !name.is_empty() && matches_nocase(pattern, name.as_bytes());
            let all = DIRECTIVES.iter().enumerate();
            for (id, d) in all.filter(|(_, d)| d.flags & HIDDEN == 0) {
                let names = [d.name, d.alias].into_iter().filter(matches);
                found.extend(names.map(|name| (name.to_string(), self.shown(id))));
            }
        }
        found.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;

    #[test]
    fn durability_directives_are_marked_as_specific_to_holdfast() {
        let is_own = |name: &str| name.starts_with("durab") || name.starts_with("raft-");
        for directive in DIRECTIVES.iter().filter(|it| is_own(it.name)) {
            assert_ne!(directive.flags & OWN, 0, "{}", directive.name);
        }
    }

    #[test]
    fn an_immutable_directive_of_a_newer_server_accepts_its_current_value() {
        let mut c = Config::default();
        assert!(c.set_all(&[("backupdirname", "backupdir")], false).is_ok());
        assert!(c.set_all(&[("backupdirname", "other")], false).is_err());
        assert!(c.set_all(&[("databases", "16")], false).is_err());
    }

    #[test]
    fn byte_sizes_use_64_bits_where_valkey_does() {
        let mut c = Config::default();
        let highest = u64::MAX.to_string();
        for name in ["maxmemory", "cluster-link-sendbuf-limit"] {
            c.set_all(&[(name, &highest)], false).expect("set");
            assert_eq!(c.get(name), highest);
        }
        assert_eq!(Settings::of(&c).memory_bytes_max, u64::MAX);
        assert!(
            c.rewritten("", false, &[])
                .contains(&format!("maxmemory {highest}\n"))
        );
        let refused = |c: &mut Config, name: &str, value: &str| {
            let e = c.set_all(&[(name, value)], true).unwrap_err().to_string();
            e.split_once(" - ").expect("a reason").1.to_string()
        };
        assert_eq!(
            refused(&mut c, "proto-max-bulk-len", &highest),
            "argument must be between 1048576 and 9223372036854775807 inclusive"
        );
        assert_eq!(
            refused(&mut c, "slot-migration-max-failover-repl-bytes", "-2"),
            "argument must be between -1 and 9223372036854775807 inclusive"
        );
        assert_eq!(
            refused(&mut c, "maxmemory-clients", "9223372036854775808"),
            "percentage argument must be less or equal to 100"
        );
        assert_eq!(
            refused(&mut c, "maxmemory-clients", "-5%"),
            "argument must be a memory or percent value"
        );
        c.set_all(&[("hz", "1000"), ("maxmemory", "")], false)
            .expect("set");
        assert_eq!((c.get("hz"), c.get("maxmemory")), ("500", "0"));
    }

    #[test]
    fn config_set_is_all_or_nothing() {
        let mut c = Config::default();
        let e = c
            .set_all(&[("timeout", "5"), ("maxclients", "zero")], false)
            .unwrap_err();
        assert_eq!(
            e.to_string(),
            "ERR CONFIG SET failed (possibly related to argument 'maxclients') - argument couldn't be parsed into an integer"
        );
        assert_eq!(c.get("timeout"), "0");
        assert!(c.set_all(&[("databases", "4")], false).is_err());
        let e = c.set_all(&[("slowlog-max-len", "-1")], false).unwrap_err();
        assert!(e.to_string().contains("'slowlog-max-len'"), "{e}");
        let twice = [("slowlog-max-len", "1"), ("SLOWLOG-max-len", "2")];
        assert!(c.set_all(&twice, false).is_err());
        let by_both = [
            ("slowlog-max-len", "1"),
            ("commandlog-slow-execution-max-len", "2"),
        ];
        assert!(c.set_all(&by_both, false).is_ok());
        assert_eq!(c.get("slowlog-max-len"), "2");
        c.set_all(&[("client-output-buffer-limit", "pubsub 1mb 0 0")], false)
            .unwrap();
        assert_eq!(
            c.get("client-output-buffer-limit"),
            "normal 0 0 0 slave 268435456 67108864 60 pubsub 1048576 0 0"
        );
    }

    /// Checks that setting a protected directive requires permission. Otherwise a client could
    /// write files anywhere the server can.
    #[test]
    fn protected_directives_need_permission() {
        let mut c = Config::default();
        for name in ["dir", "dbfilename"] {
            let before = c.get(name).to_owned();
            assert!(c.set_all(&[(name, "x")], false).is_err());
            assert_eq!(c.get(name), before);
            assert!(c.set_all(&[(name, "x")], true).is_ok());
            assert_eq!(c.get(name), "x");
        }
    }

    /// `CONFIG SET durable-nodes` cannot move a node into or out of a durable server. Otherwise the
    /// node would try to reach a durable server that it is not a member of.
    #[test]
    fn a_node_stays_in_its_durable_server() {
        let args = "--durability quorum --durable-nodes a:7 b:7 c:7";
        let args: Vec<&str> = args.split(' ').collect();
        let mut c = Config::from_args(&args).expect("a configuration");
        for (nodes, may) in [
            ("", false),
            ("a:7", false),
            ("d:7 e:7 f:7", false),
            ("a:7 b:7 d:7", true),
        ] {
            let set = c.set_all(&[("durable-nodes", nodes)], false);
            assert_eq!(set.is_ok(), may, "{nodes}");
        }
        let mut alone = Config::default();
        let nodes = [("durable-nodes", "a:7 b:7 c:7")];
        assert!(alone.set_all(&nodes, false).is_err());
    }

    #[test]
    fn values_are_found_by_name_and_by_pattern() {
        let c = Config::default();
        let names = |patterns: &[&[u8]]| -> Vec<String> {
            let found = c.matching(patterns).into_iter();
            found.map(|(name, _)| name).collect()
        };
        let port = ("port".to_string(), "6379".to_string());
        assert_eq!(c.matching(&[b"PORT", b"nothing"]), [port]);
        assert_eq!(
            names(&[b"maxmemory-p*", b"timeout"]),
            ["maxmemory-policy", "timeout"]
        );
        let hidden = "lua-enable-insecure-api";
        assert_eq!(names(&[hidden.as_bytes()]), [hidden]);
        let all = names(&[b"*"]);
        assert!(all.len() > 200 && !all.contains(&hidden.to_string()));
        assert!(!all.contains(&String::new()));
    }

    /// Password directives count as sensitive and others do not. Sensitive values must be redacted
    /// from the slow log.
    #[test]
    fn passwords_are_secrets_and_ports_are_not() {
        for (name, is_secret) in [
            ("requirepass", true),
            ("PrimaryAuth", true),
            ("masterauth", true),
            ("port", false),
            ("nothing", false),
        ] {
            let known = crate::is_sensitive(name.as_bytes());
            assert_eq!(known, is_secret, "{name}");
        }
    }

    #[test]
    fn invalid_values_are_rejected() {
        for (name, value) in [
            ("port", "70000"),
            ("port", "-1"),
            ("timeout", "-1"),
            ("databases", "0"),
            ("maxclients", "1x"),
            ("appendfsync", "sometimes"),
            ("appendonly", "maybe"),
            ("maxmemory", "lots"),
            ("maxmemory-clients", "101%"),
            ("notify-keyspace-events", "?"),
            ("save", "5"),
            ("save", "0 1"),
            ("save", "1 -1"),
            ("save", "x y"),
            ("replicaof", "a"),
            ("replicaof", "a 70000"),
            ("unixsocketperm", "1000"),
            ("latency-tracking-info-percentiles", "101"),
        ] {
            let mut c = Config::default();
            assert!(c.force(name, value).is_err(), "{name} {value}");
        }
    }
}
