//! The `durable-nodes` directive, which lists the nodes of a durable server, and the settings
//! derived from it.

use crate::Config;
use holdfast_engine::sha1::sha1;
use std::collections::BTreeSet;

/// The default offset from the client port to the bus port.
const BUS_PORT_OFFSET: u16 = 10_000;

/// The error for a list of two nodes.
const TWO: &str = "durable-nodes needs a third node, such as one with 'witness yes', which needs \
     little memory and disk: with only two nodes, the server is unavailable whenever one is down";

/// The error for joining or leaving a durable server at run time.
const FIXED: &str =
    "a running node can only replace its list with another list of three nodes or more";

/// The error for a new list that shares no node with the current one, and so may describe a
/// different server.
const FOREIGN: &str = "the new list must share an address with the current list, spelled \
     identically. Replace nodes one at a time";

/// The address of a node. Its `Debug` output is part of [`Config::admission_digest`] and must not
/// change.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct NodePlace {
    /// A host name or an IP address.
    pub host: String,
    /// The client port.
    pub port: u16,
    /// The port for connections from other nodes.
    pub bus_port: u16,
}

impl std::fmt::Display for NodePlace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

/// Parses `host:port` or `host:port@bus-port`. An IPv6 address must be in brackets.
fn place_of(word: &str) -> Option<NodePlace> {
    let port_of = |text: &str| text.parse::<u16>().ok().filter(|port| *port != 0);
    let (place, bus_port) = match word.split_once('@') {
        Some((place, port)) => (place, Some(port_of(port)?)),
        None => (word, None),
    };
    let (host, port) = place.rsplit_once(':')?;
    let port = port_of(port)?;
    let bare = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let is_clear = bare.is_some() || !host.contains(':');
    let host = bare.unwrap_or(host).to_owned();
    let bus_port = bus_port.or_else(|| port.checked_add(BUS_PORT_OFFSET))?;
    (is_clear && !host.is_empty()).then_some(NodePlace {
        host,
        port,
        bus_port,
    })
}

/// Checks whether the list may change from `before` to `after` at run time.
///
/// # Errors
/// Returns the reason why the change is not allowed.
pub fn may_change(before: &str, after: &str) -> Result<(), String> {
    let (before, after) = (read(before)?, read(after)?);
    if after.len() < 3 || before.is_empty() {
        return Err(FIXED.into());
    }
    match after.iter().any(|place| before.contains(place)) {
        true => Ok(()),
        false => Err(FOREIGN.into()),
    }
}

/// Parses the value of `durable-nodes`.
///
/// # Errors
/// Fails on a malformed address, a duplicate, or a list of exactly two nodes.
pub fn read(value: &str) -> Result<Vec<NodePlace>, String> {
    let place = |word| {
        place_of(word).ok_or_else(|| {
            format!(
                "durable-nodes: '{word}' is not HOST:PORT, or HOST:PORT@BUSPORT if the bus port \
                 is not PORT plus {BUS_PORT_OFFSET}"
            )
        })
    };
    let places: Vec<NodePlace> = value
        .split_whitespace()
        .map(place)
        .collect::<Result<_, _>>()?;
    if places.iter().collect::<BTreeSet<_>>().len() < places.len() {
        return Err("durable-nodes lists a node twice".into());
    }
    match places.len() {
        2 => Err(TWO.into()),
        _ => Ok(places),
    }
}

impl Config {
    /// Returns the nodes of the durable server that this node belongs to, or an empty list if there
    /// is none.
    pub fn server_nodes(&self) -> Vec<NodePlace> {
        match self.yes("cluster-enabled") {
            true => Vec::new(),
            false => read(self.get("durable-nodes")).unwrap_or_default(),
        }
    }

    /// Returns a digest of the settings that a joining node must share with the node that admits
    /// it: `cluster-name` and the `durable-nodes` list, in any order. Returns `None` if neither is
    /// set.
    pub fn admission_digest(&self) -> Option<[u8; 20]> {
        let mut places = self.server_nodes();
        places.sort();
        let name = self.get("cluster-name");
        // With an empty name, this matches the digest that earlier releases send.
        (!places.is_empty() || !name.is_empty())
            .then(|| sha1(format!("{places:?}{name}").as_bytes()))
    }

    /// Returns the port on which this node listens for other nodes.
    ///
    /// As in Valkey, the default is derived from `port` or `tls-port`, depending on `tls-cluster`.
    /// The nodes of a durable server instead use the bus port from `durable-nodes`, with or without
    /// TLS, because that is where their peers connect.
    pub fn cluster_port(&self) -> u16 {
        let port = |name| u16::try_from(self.int(name)).unwrap_or(0);
        if port("cluster-port") != 0 {
            return port("cluster-port");
        }
        let client_ports = match self.yes("tls-cluster") {
            true => [port("tls-port"), port("port")],
            false => [port("port"), port("tls-port")],
        };
        let base = client_ports.into_iter().find(|port| *port != 0);
        let default = base.unwrap_or(0).saturating_add(BUS_PORT_OFFSET);
        let places = self.server_nodes();
        // Behind NAT, the ports in the list differ from the node's local ports.
        let is_translated = port("cluster-announce-bus-port") != 0;
        if is_translated || places.iter().any(|place| place.bus_port == default) {
            return default;
        }
        let own = places.iter().filter(|it| client_ports.contains(&it.port));
        let listed = common_bus_port(own).or_else(|| common_bus_port(places.iter()));
        listed.unwrap_or(default)
    }
}

/// Returns the bus port if it is the same for all of `places`.
fn common_bus_port<'a>(mut places: impl Iterator<Item = &'a NodePlace>) -> Option<u16> {
    let first = places.next()?.bus_port;
    places.all(|place| place.bus_port == first).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(host: &str, port: u16, bus_port: u16) -> NodePlace {
        NodePlace {
            host: host.into(),
            port,
            bus_port,
        }
    }

    #[test]
    fn addresses_have_a_host_and_one_or_two_ports() {
        let read = read("a:6379 [::1]:7000 10.0.0.3:6379@7").expect("a list");
        let expected = [
            place("a", 6379, 16379),
            place("::1", 7000, 17000),
            place("10.0.0.3", 6379, 7),
        ];
        assert_eq!(read, expected);
        assert_eq!(read[1].to_string(), "[::1]:7000");
    }

    /// The nodes of a durable server authenticate to each other with `requirepass` unless
    /// `primaryauth` is set.
    #[test]
    fn node_password_falls_back_to_requirepass() {
        let shown = |args: &[&str]| {
            let config = crate::Config::from_args(args).expect("a configuration");
            config.password_for_nodes().to_owned()
        };
        let nodes = ["--durability", "quorum", "--durable-nodes", "a:1 b:1 c:1"];
        let own = ["--requirepass", "one"];
        assert_eq!(shown(&own), "");
        assert_eq!(shown(&[&nodes[..], &own].concat()), "one");
        let both = [&nodes[..], &own, &["--primaryauth", "two"]].concat();
        assert_eq!(shown(&both), "two");
    }

    #[test]
    fn new_list_must_overlap_the_current_one() {
        let change = |after| may_change("a:1 b:1 c:1", after);
        assert_eq!(change("a:1 d:1 c:1"), Ok(()));
        assert_eq!(change("d:1 e:1 f:1 a:1"), Ok(()));
        assert_eq!(change("d:1 e:1 a:2"), Err(FOREIGN.into()));
        for (before, after) in [("a:1 b:1 c:1", ""), ("", "a:1 b:1 c:1")] {
            assert_eq!(may_change(before, after), Err(FIXED.into()));
        }
    }

    fn server(nodes: &str, more: &str) -> Config {
        let args = format!("--durability quorum --durable-nodes {nodes} {more}");
        let args: Vec<&str> = args.split_whitespace().collect();
        Config::from_args(&args).expect("a configuration")
    }

    #[test]
    fn the_digest_covers_the_list_and_the_name() {
        let digest = |nodes, more| server(nodes, more).admission_digest();
        let plain = digest("a:1 b:1 c:1", "");
        let place = |host| format!("NodePlace {{ host: \"{host}\", port: 1, bus_port: 10001 }}");
        let released = format!("[{}]", ["a", "b", "c"].map(place).join(", "));
        assert_eq!(plain, Some(sha1(released.as_bytes())));
        assert_eq!(plain, digest("c:1 a:1 b:1", ""));
        assert_ne!(plain, digest("a:1 b:1 d:1", ""));
        assert_ne!(plain, digest("a:1 b:1 c:1", "--cluster-name shop"));
        assert_eq!(digest("a:1 b:1 c:1", "--cluster-enabled yes"), None);
    }

    #[test]
    fn bus_port_follows_the_list() {
        for (nodes, more, port) in [
            ("a:1 a:2 a:3", "--port 2", 10_002),
            (
                "a:1 a:2 a:3",
                "--port 2 --tls-port 9 --tls-cluster yes",
                10_002,
            ),
            (
                "a:7 a:8 a:9",
                "--port 2 --tls-port 9 --tls-cluster yes",
                10_009,
            ),
            ("a:7 a:8 a:9", "--port 2 --tls-port 9", 10_009),
            (
                "a:1 b:1 c:1",
                "--port 0 --tls-port 9 --tls-cluster yes",
                10_001,
            ),
            ("a:1@5 a:2@6 a:3@7", "--port 2", 6),
            ("a:1 b:1 c:1", "--port 1 --cluster-port 5", 5),
            (
                "a:1 b:1 c:1",
                "--port 2 --cluster-announce-bus-port 10001",
                10_002,
            ),
            ("a:1 b:1 c:1", "--port 2 --cluster-enabled yes", 10_002),
        ] {
            assert_eq!(server(nodes, more).cluster_port(), port, "{nodes} {more}");
        }
    }

    /// Changing the client port must set `cluster-port` explicitly, so that `CONFIG REWRITE`
    /// persists the bus port. After the change, no entry of `durable-nodes` matches this node.
    /// Enabling TLS does the same, because the plain port is often closed later in the file.
    #[test]
    fn bus_port_is_pinned_when_client_ports_change() {
        for (change, pinned) in [
            (("port", "0"), "10002"),
            (("tls-cluster", "yes"), "10002"),
            (("tls-port", "8"), "0"),
        ] {
            let mut config = server("a:1 a:2 a:3", "--port 2 --tls-port 9");
            assert!(config.set_all(&[change], false).is_ok());
            assert_eq!(config.get("cluster-port"), pinned, "{change:?}");
        }
    }

    #[test]
    fn invalid_lists_are_reported() {
        for (value, told) in [
            ("a:1 b:1", "third node"),
            ("a:1 a:1 b:1", "twice"),
            ("a b:1 c:1", "'a'"),
            ("::1:6379 b:1 c:1", "'::1:6379'"),
            ("a:60000 b:1 c:1", "'a:60000'"),
            ("a:0 b:1 c:1", "'a:0'"),
        ] {
            let error = read(value).expect_err(value);
            assert!(error.contains(told), "{value}: {error}");
        }
    }
}
