//! The transitions of a [`Pairing`]. Every member evaluates them when it applies their entry.

use crate::{ADDRESSES_MAX, Pairing, Progress, Role, Terms};
use holdfast_feed::Position;
use holdfast_ids::{ShardId, SlotRanges};
use std::collections::BTreeSet;

/// Leaves room for increments, and fits a RESP integer.
const GENERATION_MAX: u64 = 1 << 62;
/// The longest host name, and a port.
const ADDRESS_BYTES_MAX: usize = 261;
/// Each interrupted replacement of the key adds one.
const ADMITTED_MAX: usize = 16;

/// An action that takes effect only on a pairing with this ID and generation. A repeated or delayed
/// change is therefore harmless.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Change {
    pub id: u64,
    /// 0 for an unpaired shard.
    pub generation: u64,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Makes an unpaired shard or a source the source of a new copy.
    Pair {
        generation: u64,
        copy: u64,
        terms: Terms,
    },
    /// Makes any shard but a source an empty mirror. The leader deletes its data, which requires
    /// `replace` if there is any, and gives up all but `slots`.
    Reset {
        generation: u64,
        copy: u64,
        terms: Terms,
        slots: SlotRanges,
        replace: bool,
    },
    /// Lets an empty mirror start its copy.
    Copy,
    /// Tells a source that its mirror has finished the copy.
    Copied,
    /// Prepares `Update`: links may log in with the current key or that of `terms`.
    Admit {
        terms: Terms,
    },
    /// Drops all keys but the current one, whose ID must be `kept`.
    Retire {
        kept: u64,
    },
    /// Replaces the terms. The secret stays if the key's ID is unchanged.
    Update {
        terms: Terms,
    },
    /// Replaces the learned addresses.
    Learn {
        addresses: Vec<String>,
    },
    Demote,
    /// Makes a mirror that has reached the peer's `Demote` entry the next generation's source.
    Promote {
        index: u64,
    },
    /// Makes a demoted shard a mirror at `since`. A mirror only adopts the generation.
    Follow {
        generation: u64,
        since: Position,
    },
    /// Moves a mirror to the next generation, so that no `Promote` of this one can succeed.
    Refuse,
    /// Makes the peer of a mirror that has refused the next generation's source.
    Resume,
    /// Prepares `Force` or `Remove`.
    Stop {
        generation: u64,
    },
    /// Makes a stopped shard a source, with the generation that `Stop` gave.
    Force,
    /// Fences a source. One that has been demoted meanwhile may be able to follow instead.
    Fence {
        fork: Option<Position>,
        by: u64,
    },
    /// Fences a demoted shard that cannot follow its peer.
    FenceDemoted {
        fork: Option<Position>,
        by: u64,
    },
    Remove,
}

/// Why a change had no effect, or may have had none. The text is the error reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("TRYAGAIN This node does not lead its shard, so the change may not have been made")]
    NotLeader,
    #[error("TRYAGAIN Another change of the standby is in progress")]
    Busy,
    #[error("TRYAGAIN The shard's standby role or generation has changed")]
    Stale,
    #[error("TRYAGAIN The standby has not caught up")]
    Behind,
    #[error("TRYAGAIN Slots are being moved, or are quarantined (see CLUSTER GETHELDSLOTS)")]
    OpenMoves,
    #[error("ERR The standby has not finished its initial copy")]
    NotCopied,
    #[error("ERR The target has data. Use --replace to delete it")]
    HasData,
    #[error("ERR The shard replicates another server. Run REPLICAOF NO ONE first")]
    Replicating,
    #[error("ERR A standby requires that the upgrade is finalized")]
    NotFinalized,
    #[error("ERR Invalid change of the standby")]
    Invalid,
}

/// The entry that carries a change, and the shard's state before it.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    pub position: Position,
    pub time_ms: u64,
    pub has_open_moves: bool,
    /// Whether `REPLICAOF` is in effect.
    pub is_replicating: bool,
}

fn require(condition: bool, refusal: Refusal) -> Result<(), Refusal> {
    condition.then_some(()).ok_or(refusal)
}

fn check_addresses(addresses: &[String]) -> Result<(), Refusal> {
    let is_valid =
        |it: &String| it.len() <= ADDRESS_BYTES_MAX && it.bytes().all(|b| b.is_ascii_graphic());
    require(
        addresses.len() <= ADDRESSES_MAX && addresses.iter().all(is_valid),
        Refusal::Invalid,
    )
}

/// Validates new terms, restores their secret, and returns them with the peer of `shard`.
fn accept(
    terms: &Terms,
    current: Option<&Pairing>,
    shard: ShardId,
) -> Result<(Terms, ShardId), Refusal> {
    let mut terms = terms.clone();
    if let Some(current) = current.filter(|it| it.terms.key.id == terms.key.id) {
        terms.key = current.terms.key;
    }
    check_addresses(&terms.seeds)?;
    let own: BTreeSet<_> = terms.pairs.iter().map(|it| it.0).collect();
    let peers: BTreeSet<_> = terms.pairs.iter().map(|it| it.1).collect();
    let is_one_to_one = own.len().min(peers.len()) == terms.pairs.len();
    require(
        is_one_to_one && terms.key.secret != [0; 32],
        Refusal::Invalid,
    )?;
    let peer = terms.peer_of(shard).ok_or(Refusal::Invalid)?;
    Ok((terms, peer))
}

/// If both sites were promoted, the peer's `fork` dates from an earlier change of roles. The entries
/// that a shard in `role` has mirrored since then are not its own writes.
fn skip_mirrored(fork: Position, role: Role) -> Position {
    match role {
        Role::Source {
            is_copied: true,
            since,
            fork: Some(_),
        } if fork.index < since.index => since,
        _ => fork,
    }
}

impl Change {
    /// Returns the pairing after this change.
    pub fn apply(
        &self,
        current: Option<&Pairing>,
        context: &Context,
    ) -> Result<Option<Pairing>, Refusal> {
        let expected = current.map_or((self.id, 0), |it| (it.id, it.generation));
        require((self.id, self.generation) == expected, Refusal::Stale)?;
        let (generation, copy, terms, role) = match &self.action {
            Action::Pair {
                generation,
                copy,
                terms,
            } => {
                require(current.is_none_or(|it| it.role.is_source()), Refusal::Stale)?;
                require(!context.has_open_moves, Refusal::OpenMoves)?;
                // A former source that is not fenced yet still needs the fork.
                let fork = match current.map(|it| it.role) {
                    Some(Role::Source { fork, .. }) => fork,
                    _ => None,
                };
                (
                    generation,
                    copy,
                    terms,
                    Role::Source {
                        is_copied: false,
                        since: context.position,
                        fork,
                    },
                )
            }
            Action::Reset {
                generation,
                copy,
                terms,
                ..
            } => {
                require(
                    current.is_none_or(|it| !it.role.is_source()),
                    Refusal::Stale,
                )?;
                (generation, copy, terms, Role::Mirror(Progress::Empty))
            }
            Action::Remove => return Ok(None),
            _ => {
                return self
                    .modify(current.ok_or(Refusal::Stale)?, context)
                    .map(Some);
            }
        };
        require(!context.is_replicating, Refusal::Replicating)?;
        require(self.id != 0, Refusal::Invalid)?;
        let (terms, peer) = accept(terms, current, context.position.shard)?;
        Ok(Some(Pairing {
            id: self.id,
            generation: self.later(*generation)?,
            copy: *copy,
            role,
            stopped: None,
            peer,
            terms,
            learned: current.map_or(Vec::new(), |it| it.learned.clone()),
            admitted: Vec::new(),
        }))
    }

    fn later(&self, generation: u64) -> Result<u64, Refusal> {
        require(
            self.generation < generation && generation < GENERATION_MAX,
            Refusal::Invalid,
        )?;
        Ok(generation)
    }

    fn modify(&self, current: &Pairing, context: &Context) -> Result<Pairing, Refusal> {
        let mut next = current.clone();
        let source = match current.role {
            role @ Role::Source { .. } => role,
            role => Role::Source {
                is_copied: true,
                since: context.position,
                fork: role.position(),
            },
        };
        match (&self.action, current.role) {
            (Action::Update { terms }, _) => {
                (next.terms, next.peer) = accept(terms, Some(current), context.position.shard)?;
                require(next.peer == current.peer, Refusal::Invalid)?;
            }
            (Action::Admit { terms }, _) => {
                let (terms, _) = accept(terms, Some(current), context.position.shard)?;
                for key in [current.terms.key, terms.key] {
                    next.admitted.retain(|it| it.id != key.id);
                    next.admitted.insert(0, key);
                }
                next.admitted.truncate(ADMITTED_MAX);
            }
            (Action::Retire { kept }, _) if *kept == current.terms.key.id => next.admitted.clear(),
            (Action::Learn { addresses }, _) => {
                check_addresses(addresses)?;
                next.learned.clone_from(addresses);
            }
            (Action::Stop { generation }, _) => {
                next.stopped = next.stopped.max(Some(self.later(*generation)?))
            }
            (Action::Force, role) => {
                require(!role.is_incomplete(), Refusal::NotCopied)?;
                next.generation = next.stopped.take().ok_or(Refusal::Stale)?;
                next.role = source;
            }
            (&Action::Fence { fork, by }, role @ Role::Source { .. })
            | (&Action::FenceDemoted { fork, by }, role @ Role::Demoted { .. }) => {
                next.role = Role::Fenced {
                    fork: fork.map(|it| skip_mirrored(it, role)),
                    by: self.later(by)?,
                }
            }
            _ if current.stopped.is_some() => return Err(Refusal::Stale),
            (Action::Copy, Role::Mirror(Progress::Empty)) => {
                next.role = Role::Mirror(Progress::Copying)
            }
            (Action::Copied, Role::Source { since, fork, .. }) => {
                next.role = Role::Source {
                    is_copied: true,
                    since,
                    fork,
                }
            }
            (Action::Demote, Role::Source { is_copied, .. }) => {
                require(is_copied, Refusal::NotCopied)?;
                require(!context.has_open_moves, Refusal::OpenMoves)?;
                next.role = Role::Demoted {
                    index: context.position.index,
                    time_ms: context.time_ms,
                };
            }
            (Action::Promote { index }, Role::Mirror(Progress::At { position, .. })) => {
                require(position.index >= *index, Refusal::Behind)?;
                (next.generation, next.role) = (self.generation + 1, source);
            }
            (&Action::Follow { generation, since }, Role::Demoted { time_ms, .. }) => {
                next.generation = self.later(generation)?;
                next.role = Role::Mirror(Progress::At {
                    position: since,
                    complete_ms: time_ms,
                });
            }
            (Action::Follow { generation, .. }, Role::Mirror(_)) => {
                next.generation = self.later(*generation)?
            }
            (Action::Refuse, Role::Mirror(_)) => next.generation += 1,
            (Action::Resume, Role::Source { .. } | Role::Demoted { .. }) => {
                (next.generation, next.role) = (self.generation + 1, source);
            }
            _ => return Err(Refusal::Stale),
        }
        Ok(next)
    }
}

impl Pairing {
    /// Returns a change that is conditional on this pairing's generation.
    pub fn change(&self, action: Action) -> Change {
        Change {
            id: self.id,
            generation: self.generation,
            action,
        }
    }

    /// Returns the change that the peer shard's committed pairing calls for. That may be outdated.
    pub fn react(&self, peer: &Pairing) -> Option<Change> {
        if peer.id != self.id || self.terms.peer_of(peer.peer) != Some(self.peer) {
            return None;
        }
        let is_linked = peer.copy == self.copy && self.stopped.is_none();
        let generation = peer.generation;
        let action = match (self.role, peer.role) {
            (
                Role::Source {
                    is_copied: false, ..
                },
                Role::Mirror(Progress::At { .. }),
            ) if is_linked => Action::Copied,
            (role, Role::Source { since, fork, .. }) if generation > self.generation => {
                match role {
                    Role::Demoted { index, .. }
                        if is_linked && fork.is_some_and(|it| it.index >= index) =>
                    {
                        Action::Follow { generation, since }
                    }
                    Role::Mirror(_) if is_linked => Action::Follow { generation, since },
                    Role::Source { .. } => Action::Fence {
                        fork,
                        by: generation,
                    },
                    Role::Demoted { .. } => Action::FenceDemoted {
                        fork,
                        by: generation,
                    },
                    Role::Mirror(_) | Role::Fenced { .. } => return None,
                }
            }
            _ => return None,
        };
        Some(self.change(action))
    }

    /// Returns whether both shards accept writes and neither will yield.
    pub fn conflicts_with(&self, peer: &Pairing) -> bool {
        (self.id, self.generation) == (peer.id, peer.generation)
            && self.role.is_source()
            && peer.role.is_source()
    }
}
