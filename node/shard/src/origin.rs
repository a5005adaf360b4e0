//! The server outside of the shard that the shard follows (`REPLICAOF`), as the log has it.
//!
//! The bytes are those of `Origin` in `proto/proto/journal.proto`. They stand in the entry that has the
//! effects, and in snapshots. So whoever leads next goes on exactly where the data end.

use holdfast_proto::Message;
use holdfast_proto::journal as pb;

/// How far the shard is with that server's data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Reached {
    /// The shard has none of them. What it has is its own.
    #[default]
    Nothing,
    /// It has some keys of the server's file. Nobody may read them, and the next file begins anew.
    Part,
    /// It has all up to a place in the server's stream.
    Place {
        /// The stream's replication id.
        stream: String,
        offset: u64,
        /// The database that the stream has selected there.
        db: u16,
        /// Commands of the stream that the shard could not execute. Its data are not the server's
        /// then.
        refused: u64,
    },
}

impl Reached {
    /// The replication offset; 0 without one.
    pub fn offset(&self) -> u64 {
        match self {
            Reached::Place { offset, .. } => *offset,
            Reached::Nothing | Reached::Part => 0,
        }
    }
}

/// See the module's description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// Where clients reach the server. Not empty.
    pub host: String,
    /// Its port for clients.
    pub port: u16,
    /// How far the shard is with its data.
    pub reached: Reached,
    /// The shard has followed another server before, and has that one's data, as far as it knows.
    pub is_unrelated: bool,
}

impl Origin {
    /// For an entry. `None`: the shard follows nobody any more.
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

    /// Reads [`Origin::encode`]. `None` if the bytes are something else.
    pub fn decode(bytes: &[u8]) -> Option<Origin> {
        pb::Origin::decode(bytes).ok().and_then(Origin::from_proto)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_states_come_back() {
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
