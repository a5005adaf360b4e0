//! Whether a node belongs to a cluster or to a durable server, a group of nodes that clients see as
//! a single server.

use holdfast_ids::ShardId;

/// The kind of deployment that a node belongs to. Determines which nodes may meet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Membership {
    /// A node of an unnamed cluster. Valkey and earlier releases always advertise this.
    #[default]
    Cluster,
    /// A node of a cluster, with a digest of its `cluster-name`. Earlier releases read this as
    /// [`Membership::Cluster`].
    NamedCluster([u8; 20]),
    /// A node that is configured for a durable server but has not joined one yet. Holds a hash of
    /// the configured server name and node list. Peers compare it, so that two servers whose node
    /// lists overlap by mistake do not merge.
    Free([u8; 20]),
    /// A node of the durable server with this shard ID.
    Server(ShardId),
    /// A node of a durable server that has not loaded its shard ID yet.
    Starting,
}

/// Encoded size of a membership in the header, in bytes.
pub(super) const MEMBERSHIP_LEN: usize = 22;

impl Membership {
    pub(crate) fn is_cluster(self) -> bool {
        matches!(self, Membership::Cluster | Membership::NamedCluster(_))
    }

    pub(super) fn encode(self) -> [u8; MEMBERSHIP_LEN] {
        let mut out = [0; MEMBERSHIP_LEN];
        let (kind, more) = match self {
            Membership::Cluster => (0, None),
            Membership::NamedCluster(name) => (0, Some(name)),
            Membership::Free(list) => (1, Some(list)),
            Membership::Server(shard) => (2, Some(shard.0)),
            Membership::Starting => (3, None),
        };
        out[0] = kind;
        out[1..21].copy_from_slice(&more.unwrap_or_default());
        out
    }

    pub(super) fn decode(bytes: &[u8; MEMBERSHIP_LEN]) -> Membership {
        let [kind, more @ .., _] = bytes;
        match kind {
            0 if *more == [0; 20] => Membership::Cluster,
            0 => Membership::NamedCluster(*more),
            1 => Membership::Free(*more),
            2 => Membership::Server(ShardId(*more)),
            // Treat unknown kinds from later releases like `Starting`.
            _ => Membership::Starting,
        }
    }

    /// Returns whether an unknown node with membership `other` may be added to the node table.
    /// `known` is the shard ID of the durable server whose nodes are already in the table, if any.
    ///
    /// A durable server is a single shard that owns all slots. It must not meet another server or a
    /// cluster, because their slot claims would conflict, and the losing shard would stop serving
    /// all of its keys.
    ///
    /// A durable server can be converted into the first shard of a cluster, one node at a time. No
    /// new node is accepted until all are converted, because an unconverted node would keep serving
    /// slots that the shard has migrated away.
    pub(crate) fn admits(self, other: Membership, known: Option<ShardId>) -> bool {
        match (self, other) {
            (Membership::Cluster | Membership::NamedCluster(_), _) => {
                self == other && known.is_none()
            }
            (Membership::Starting, _) => false,
            (_, Membership::Cluster | Membership::NamedCluster(_) | Membership::Starting) => false,
            (Membership::Free(mine), Membership::Free(list)) => mine == list,
            (_, Membership::Free(_)) => true,
            (Membership::Free(_), Membership::Server(shard)) => known.is_none_or(|it| it == shard),
            (Membership::Server(mine), Membership::Server(shard)) => mine == shard,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn membership_round_trips() {
        let shard = ShardId([7; 20]);
        for membership in [
            Membership::Cluster,
            Membership::NamedCluster([3; 20]),
            Membership::Free([9; 20]),
            Membership::Server(shard),
            Membership::Starting,
        ] {
            assert_eq!(Membership::decode(&membership.encode()), membership);
        }
        assert_eq!(Membership::decode(&[9; 22]), Membership::Starting);
    }

    #[test]
    fn nodes_of_two_servers_or_of_a_cluster_do_not_meet() {
        let [a, b] = [1, 2].map(|n| ShardId([n; 20]));
        let (free, of_a, of_b) = (
            Membership::Free([9; 20]),
            Membership::Server(a),
            Membership::Server(b),
        );
        let [shop, blog] = [3, 4].map(|n| Membership::NamedCluster([n; 20]));
        for (one, other, known, may) in [
            (shop, shop, None, true),
            (shop, blog, None, false),
            (shop, Membership::Cluster, None, false),
            (Membership::Cluster, shop, None, false),
            (free, shop, None, false),
            (Membership::Cluster, Membership::Cluster, None, true),
            (Membership::Cluster, Membership::Cluster, Some(a), false),
            (Membership::Cluster, free, None, false),
            (of_a, Membership::Cluster, None, false),
            (of_a, of_b, None, false),
            (of_a, of_a, None, true),
            (of_a, free, None, true),
            (free, free, None, true),
            (free, Membership::Free([2; 20]), None, false),
            (free, of_a, None, true),
            (free, of_a, Some(a), true),
            (free, of_b, Some(a), false),
            (free, Membership::Starting, None, false),
            (Membership::Starting, free, None, false),
        ] {
            assert_eq!(one.admits(other, known), may, "{one:?} {other:?} {known:?}");
        }
    }
}
