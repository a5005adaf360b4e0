//! The origin: the external primary that a shard replicates from (`REPLICAOF`), as recorded in the
//! log.
//!
//! It is encoded as `Origin` from `proto/proto/journal.proto`, and stored in snapshots and in the
//! same entry as the replicated effects. A new leader can therefore resume replication exactly
//! where the data ends.

use holdfast_proto::Message;
use holdfast_proto::journal as pb;

/// The shard's progress in replicating the origin's data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Reached {
    /// The shard has none of the origin's data. Any data that it has is its own.
    #[default]
    Nothing,
    /// The shard has loaded part of the origin's snapshot. These keys must not be served, and the
    /// next full sync starts from scratch.
    Part,
    /// The shard has all data up to an offset in the origin's replication stream.
    Place {
        /// The stream's replication id.
        stream: String,
        offset: u64,
        /// The database selected in the stream at that offset.
        db: u16,
        /// The number of replicated commands that the shard could not execute. If nonzero, its data
        /// differs from the origin's. Bit 62 is not part of the count: it is set while the shard
        /// cannot accept the next command.
        refused: u64,
    },
}

impl Reached {
    /// Returns the replication offset, or 0 if there is none.
    pub fn offset(&self) -> u64 {
        match self {
            Reached::Place { offset, .. } => *offset,
            Reached::Nothing | Reached::Part => 0,
        }
    }
}

/// The external primary that a shard replicates from, and the shard's progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The origin's host name or address. Never empty.
    pub host: String,
    /// The origin's client port.
    pub port: u16,
    /// The replication progress.
    pub reached: Reached,
    /// Whether the shard's data is known to come from an earlier origin rather than from this one.
    pub is_unrelated: bool,
}

impl Origin {
    /// Converts to the form stored in an entry. `None` encodes the end of replication.
    pub(crate) fn to_proto(origin: Option<&Origin>) -> pb::Origin {
        let Some(Origin {
            host,
            port,
            reached,
            is_unrelated,
        }) = origin
        else {
            return pb::Origin::default();
        };
        let (stream, offset, db, refused) = match reached {
            Reached::Place {
                stream,
                offset,
                db,
                refused,
            } => (stream.clone(), *offset, u32::from(*db), *refused),
            Reached::Nothing | Reached::Part => Default::default(),
        };
        pb::Origin {
            host: host.clone(),
            port: u32::from(*port),
            partial: *reached == Reached::Part,
            stream,
            offset,
            db,
            refused,
            unrelated: *is_unrelated,
        }
    }

    pub(crate) fn from_proto(origin: pb::Origin) -> Option<Origin> {
        let number = |n: u32| u16::try_from(n).unwrap_or(u16::MAX);
        let reached = match origin.partial {
            true => Reached::Part,
            false if origin.stream.is_empty() => Reached::Nothing,
            false => Reached::Place {
                stream: origin.stream,
                offset: origin.offset,
                db: number(origin.db),
                refused: origin.refused,
            },
        };
        (!origin.host.is_empty()).then(|| Origin {
            host: origin.host,
            port: number(origin.port),
            reached,
            is_unrelated: origin.unrelated,
        })
    }

    pub fn encode(&self) -> Vec<u8> {
        Origin::to_proto(Some(self)).encode_to_vec()
    }

    /// Decodes the output of [`Origin::encode`]. Returns `None` if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Option<Origin> {
        pb::Origin::decode(bytes).ok().and_then(Origin::from_proto)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_states_round_trip() {
        let place = Reached::Place {
            stream: "a".repeat(40),
            offset: 1 << 40,
            db: 9,
            refused: 2,
        };
        for (reached, is_unrelated) in [
            (Reached::Nothing, true),
            (Reached::Part, false),
            (place.clone(), false),
            (place, true),
        ] {
            let origin = Origin {
                host: "10.0.0.1".into(),
                port: 6379,
                reached,
                is_unrelated,
            };
            assert_eq!(Origin::decode(&origin.encode()), Some(origin));
        }
        assert_eq!(Origin::from_proto(Origin::to_proto(None)), None);
        assert_eq!(Origin::decode(b"\xff\xff"), None);
    }
}
