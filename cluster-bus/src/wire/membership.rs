//! What a node is part of: a cluster, or a durable server whose nodes clients see as one.

use holdfast_ids::ShardId;

/// See the module's description. It decides which nodes may meet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Membership {
    /// A node of a cluster without a name. Also what earlier versions and Valkey say.
    #[default]
    Cluster,
    /// A node of a cluster, with a digest of its `cluster-name`. Earlier versions read this as
    /// [`Membership::Cluster`].
    NamedCluster([u8; 20]),
    /// A node that is to be in a durable server, and is in none. With a digest of the server's
    /// name and list of nodes: two lists may have some of them in common by mistake.
    Free([u8; 20]),
    /// A node of the durable server whose shard this is.
    Server(ShardId),
    /// A node of a durable server that has yet to read in which one it is.
    Starting,
}

/// Bytes of a membership in a header.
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
            // Of a later version, which may say more.
            _ => Membership::Starting,
        }
    }

    /// Whether a node that is not known yet may be taken in. `known`: the durable server whose
    /// members are known here already, if any.
    ///
    /// All slots belong to the one shard of a durable server. If two servers met, or one met a
    /// cluster, the older claim would lose, and its shard would put all of its keys aside.
    ///
    /// A server becomes a cluster's first shard node by node. Others are taken in when all are nodes
    /// of that: one that is not would go on to serve slots that the shard has given away.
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
    fn a_membership_is_read_as_it_was_written() {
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
