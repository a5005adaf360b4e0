//! The reply to `CLUSTER NODES`.

use crate::Place;

/// The relevant fields of one line of `CLUSTER NODES`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeLine {
    /// 40 hexadecimal digits.
    pub id: String,
    /// The client address, such as `127.0.0.1:7000`.
    pub address: String,
    /// The cluster bus port.
    pub bus_port: u16,
    /// `myself`, `master`, `slave`, `fail?` and so on.
    pub flags: Vec<String>,
    /// The id of the node's primary, if the node is a replica.
    pub primary: Option<String>,
    /// Whether the bus link to the node is up. Always true for `myself`.
    pub connected: bool,
    /// Inclusive slot ranges. Importing and migrating markers are ignored.
    pub slots: Vec<(u16, u16)>,
}

impl NodeLine {
    /// Parses the output of `CLUSTER NODES`.
    pub fn parse_all(text: &str) -> Vec<NodeLine> {
        text.lines().filter_map(NodeLine::parse).collect()
    }

    /// Parses one line. `None` if it is malformed.
    pub fn parse(line: &str) -> Option<NodeLine> {
        let mut fields = line.split_ascii_whitespace();
        let id = fields.next()?.to_owned();
        // `127.0.0.1:7000@17000,hostname`
        let (address, rest) = fields.next()?.split_once('@')?;
        let bus_port = rest.split(',').next()?.parse().ok()?;
        let address = address.to_owned();
        let flags = fields.next()?.split(',').map(str::to_owned).collect();
        let primary = fields.next().filter(|id| *id != "-").map(str::to_owned);
        let connected = fields.nth(3)? == "connected";
        let slots = fields
            .filter_map(|range| {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                Some((first.parse().ok()?, last.parse().ok()?))
            })
            .collect();
        Some(NodeLine {
            id,
            address,
            bus_port,
            flags,
            primary,
            connected,
            slots,
        })
    }

    /// Returns the node's client address, or `None` if the host is unknown.
    pub fn place(&self) -> Option<Place> {
        Place::parse(&self.address)
    }

    pub fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|f| f == flag)
    }

    /// Returns the node's address, or its id if the address is unknown.
    pub fn name(&self) -> &str {
        match self.has("noaddr") {
            true => &self.id,
            false => &self.address,
        }
    }

    /// Returns whether the queried node considers this node healthy.
    pub fn is_healthy(&self) -> bool {
        let ill = ["fail", "fail?", "handshake", "noaddr"];
        !ill.iter().any(|flag| self.has(flag)) && (self.connected || self.has("myself"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_cluster_nodes() {
        let line = "07c3 127.0.0.1:7000@17000,,shard-id=ab myself,master - 0 1426238317239 2 connected 0-99 105 [93->-ef]";
        let node = NodeLine::parse(line).expect("a node");
        assert_eq!((&*node.id, &*node.address), ("07c3", "127.0.0.1:7000"));
        assert!(node.has("myself") && node.has("master") && node.is_healthy());
        assert_eq!(node.primary, None);
        assert_eq!(node.slots, [(0, 99), (105, 105)]);
        let line = "e7d1 127.0.0.1:7001@17001 slave,fail? 07c3 0 1426238316232 2 connected";
        let node = NodeLine::parse(line).expect("a node");
        assert_eq!(node.primary.as_deref(), Some("07c3"));
        assert!(!node.is_healthy());
        assert_eq!(NodeLine::parse("too short"), None);
    }

    #[test]
    fn other_nodes_are_found_in_a_cluster() {
        let line = "07c3 127.0.0.1:30004@31004,host slave e7d1 0 1426238317239 4 connected";
        let place = |line| NodeLine::parse(line).expect("a node").place();
        assert_eq!(place(line), Place::parse("127.0.0.1:30004"));
        assert!(place(line).is_some());
        assert_eq!(
            place("07c3 :30004@31004 myself,master - 0 0 1 connected"),
            None
        );
    }
}
