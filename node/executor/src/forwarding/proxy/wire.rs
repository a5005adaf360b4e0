//! The messages between a proxy and a node. Each is the payload of a [`Kind::Proxy`] frame, and
//! starts with its [`Type`]. Numbers are little-endian. Unknown types are skipped.

use crate::forwarding::frames::{self, Invalid, Kind, NO_CLIENT};
use holdfast_ids::{NodeId, SlotSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Type {
    /// To the node, first on every link: the ID that the proxy expects it to have.
    Greeting = 1,
    /// To the node: makes this a feed link. One byte, which is 1 if changed keys are wanted.
    Attach = 2,
    /// To the node: a [subscriber count](crate::forwarding::subscribers).
    Subscribers = 3,
    /// To the node: a number (8 bytes), which it returns after it has sent its current state.
    Sync = 4,
    /// From the node: a [`Lead`], or nothing if the node is not a primary.
    Lead = 5,
    /// From a primary: its users, in the format of an ACL file.
    Users = 6,
    /// From the node: a [published](crate::forwarding::published) message or a keyspace event.
    Published = 7,
    /// From a primary: a key that has changed.
    Changed = 8,
    /// From a primary: any key may have changed.
    AllChanged = 9,
    /// From a primary: the values of the [`MIRRORED`] directives, as `name value` lines.
    Directives = 10,
}

/// The directives that a proxy takes from the primary, because they affect commands and checks that
/// it executes itself.
pub(crate) const MIRRORED: [&str; 6] = [
    "protected-mode",
    "proto-max-bulk-len",
    "client-query-buffer-limit",
    "client-output-buffer-limit",
    "extended-redis-compatibility",
    "reported-redis-version",
];

/// Appends a message whose body is written by `write`.
pub(crate) fn put_with(out: &mut Vec<u8>, of: Type, write: impl FnOnce(&mut Vec<u8>)) {
    frames::put(out, Kind::Proxy, NO_CLIENT, |out| {
        out.push(of as u8);
        write(out);
    });
}

pub(crate) fn put(out: &mut Vec<u8>, of: Type, body: &[u8]) {
    put_with(out, of, |out| out.extend_from_slice(body));
}

/// Splits a message into its type and body. Returns `None` if the type is unknown.
pub(crate) fn open(payload: &[u8]) -> Option<(Type, &[u8])> {
    let (code, body) = payload.split_first()?;
    let all = [
        Type::Greeting,
        Type::Attach,
        Type::Subscribers,
        Type::Sync,
        Type::Lead,
        Type::Users,
        Type::Published,
        Type::Changed,
        Type::AllChanged,
        Type::Directives,
    ];
    Some((all.into_iter().find(|it| *it as u8 == *code)?, body))
}

/// Returns the bytes with which a proxy starts each link to `node`.
pub fn greeting(node: NodeId) -> Vec<u8> {
    let mut out = Vec::new();
    put(&mut out, Type::Greeting, &node.0);
    out
}

/// A node's report that it is the primary of its shard.
///
/// ```text
/// term (8 bytes) | databases (2 bytes) | 1 in a cluster (1 byte) | bitmap of slots (2048 bytes)
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lead {
    pub term: u64,
    pub databases: u16,
    pub is_cluster: bool,
    pub slots: SlotSet,
}

impl Lead {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.term.to_le_bytes());
        out.extend_from_slice(&self.databases.to_le_bytes());
        out.push(self.is_cluster.into());
        self.slots.write_bitmap(out);
    }

    pub fn decode(body: &[u8]) -> Result<Lead, Invalid> {
        let (term, body) = body.split_first_chunk().ok_or(Invalid)?;
        let (&[low, high, is_cluster], body) = body.split_first_chunk().ok_or(Invalid)?;
        Ok(Lead {
            term: u64::from_le_bytes(*term),
            databases: u16::from_le_bytes([low, high]),
            is_cluster: is_cluster == 1,
            slots: SlotSet::from_bitmap(body.first_chunk().ok_or(Invalid)?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lead_has_a_stable_encoding() {
        let lead = Lead {
            term: 7,
            databases: 16,
            is_cluster: true,
            slots: SlotSet::from_ranges([(0, 2)]),
        };
        let mut bytes = Vec::new();
        lead.encode(&mut bytes);
        assert_eq!(bytes[..13], [7, 0, 0, 0, 0, 0, 0, 0, 16, 0, 1, 7, 0]);
        assert_eq!(Lead::decode(&bytes[..bytes.len() - 1]), Err(Invalid));
        // A later version may append fields.
        bytes.push(1);
        assert_eq!(Lead::decode(&bytes), Ok(lead));
    }
}
