//! A shard's replicated state in a standby relationship.

use holdfast_feed::Position;
use holdfast_ids::ShardId;
use std::fmt;

/// The reserved name under which a mirror is registered as a reader of its source's log.
pub const READER: &str = holdfast_feed::STANDBY_READER;
/// The limit for seeds, and for learned addresses.
pub const ADDRESSES_MAX: usize = 64;

/// The random secret with which links log in.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Key {
    /// A public random number that identifies the secret.
    pub id: u64,
    /// All zeros in reports.
    pub secret: [u8; 32],
}

impl Key {
    /// Compares the secret in constant time.
    pub fn accepts(&self, secret: &[u8; 32]) -> bool {
        let bytes = self.secret.iter().zip(secret);
        bytes.fold(0, |sum, (a, b)| std::hint::black_box(sum | (a ^ b))) == 0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({:x})", self.id)
    }
}

/// What `holdfast standby create` configures. It is the same on all shards of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Terms {
    pub key: Key,
    /// Each shard of this site with its peer. Both sites list the pairs in the same order.
    pub pairs: Vec<(ShardId, ShardId)>,
    /// Client addresses of the other site, as `HOST:PORT`.
    pub seeds: Vec<String>,
    /// Whether the other site's addresses use TLS.
    pub is_tls: bool,
}

impl Terms {
    /// Translates a shard of this site to its peer.
    pub fn peer_of(&self, own: ShardId) -> Option<ShardId> {
        self.pairs.iter().find(|it| it.0 == own).map(|it| it.1)
    }

    /// Translates a shard of the other site to its peer at this site.
    pub fn own_of(&self, peer: ShardId) -> Option<ShardId> {
        self.pairs.iter().find(|it| it.1 == peer).map(|it| it.0)
    }
}

/// How much of its source a mirror has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Progress {
    /// The mirror waits until all shards of its site are reset.
    Empty,
    /// It may have a part of a snapshot.
    Copying,
    /// It has the source's log up to `position`, and all writes up to the source's Unix time
    /// `complete_ms`.
    At {
        position: Position,
        complete_ms: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// The only role that accepts writes.
    Source {
        /// Whether the mirror has finished its copy.
        is_copied: bool,
        /// The entry with which this shard became the source.
        since: Position,
        /// If it was a mirror until then, its position in the peer's log.
        fork: Option<Position>,
    },
    /// A source that stopped writes for a switchover, with the entry at `index`.
    Demoted {
        index: u64,
        time_ms: u64,
    },
    Mirror(Progress),
    /// The shard needs a new copy. The peer lacks its writes after `fork`, or any of them if that
    /// is unknown.
    Fenced {
        fork: Option<Position>,
        /// The generation that has fenced the shard, which a promotion must exceed.
        by: u64,
    },
}

impl Role {
    pub fn is_source(&self) -> bool {
        matches!(self, Role::Source { .. })
    }

    pub fn is_mirror(&self) -> bool {
        matches!(self, Role::Mirror(_))
    }

    /// Returns whether this is a mirror without a complete copy.
    pub fn is_incomplete(&self) -> bool {
        matches!(self, Role::Mirror(Progress::Empty | Progress::Copying))
    }

    /// Returns a mirror's position in its source's log.
    pub fn position(&self) -> Option<Position> {
        match self {
            Role::Mirror(Progress::At { position, .. }) => Some(*position),
            _ => None,
        }
    }

    /// Returns the name that operators see.
    pub fn name(&self) -> &'static str {
        match self {
            Role::Source { .. } => "source",
            Role::Demoted { .. } => "demoted",
            Role::Mirror(_) => "standby",
            Role::Fenced { .. } => "fenced",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Pairing {
    /// Identifies the relationship. Never 0.
    pub id: u64,
    /// Rises by 1 when a switchover is decided, by 2 with a new copy, and by much more with a forced
    /// promotion.
    pub generation: u64,
    /// Identifies the latest order for a copy.
    pub copy: u64,
    pub role: Role,
    /// The generation of a forced promotion or removal that has begun. A mirror no longer reads.
    pub stopped: Option<u64>,
    pub peer: ShardId,
    pub terms: Terms,
    /// Client addresses of the other site that the link has discovered.
    pub learned: Vec<String>,
    /// The keys that the other site may use while the key is being replaced.
    pub admitted: Vec<Key>,
}

impl Pairing {
    /// Returns the keys with which a link may log in.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        std::iter::once(&self.terms.key).chain(&self.admitted)
    }

    /// Returns a copy without the secrets.
    pub fn redacted(&self) -> Pairing {
        let mut pairing = self.clone();
        pairing.terms.key.secret = [0; 32];
        for key in &mut pairing.admitted {
            key.secret = [0; 32];
        }
        pairing
    }

    /// Returns the highest generation of either site that the pairing records.
    pub fn highest_generation(&self) -> u64 {
        match self.role {
            Role::Fenced { by, .. } => by.max(self.generation),
            _ => self.generation,
        }
    }

    /// Returns whether the shard should apply its peer's snapshot or records.
    pub fn is_reading(&self) -> bool {
        self.stopped.is_none() && matches!(self.role, Role::Mirror(it) if it != Progress::Empty)
    }

    /// Applies the progress that a committed entry carries.
    pub fn on_progress(&mut self, progress: Progress) {
        if let Role::Mirror(current) = &mut self.role {
            *current = progress;
        }
    }

    /// A rebuilt log may lack entries, so a mirror's position no longer describes its data.
    pub fn on_rebuilt(&mut self) {
        if self.role.position().is_some() {
            self.role = Role::Fenced {
                fork: None,
                by: self.generation,
            };
        }
    }
}
