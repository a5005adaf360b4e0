//! Keeps later writes behind the queued or forwarded writes of a closed connection.
//!
//! A primary can return one write and execute the next, for example after an `ASK`, so the order of
//! sending is not enough. A closed connection therefore claims the keys of the writes in its lanes
//! until they are answered, and a later write to such a key stays unsent. It waits only for commands
//! that arrived before it, so there is no cycle.
//!
//! These claims take over from those on a connection's [input](super::claims).

use super::arrival::unless_unread;
use super::claims::{CHAIN_MAX, CLAIM_BYTES, EVERY_KEY, Key, written_keys};
use super::relay::{LaneId, lanes_of};
use crate::connection::argv::SHARED_BYTES_MIN;
use crate::connection::forward_queue::lane::{Command, Lane};
use crate::connection::{ConnId, Connection};
use crate::core::Core;
use holdfast_resp::parse_i64;
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};

/// A command or transaction with more arguments is not searched, and counts as writing its whole slot.
const ARGUMENTS_MAX: usize = 1024;

/// A write's slot, one of its keys, and its number in the order of arrival.
type Claim = (Option<u16>, Key, u64);
type Keys = SmallVec<Key, 4>;

/// A lane of a closed connection.
#[derive(Debug, Default)]
struct Claimant {
    /// The number of the latest command that has been searched.
    scanned: u64,
    /// Its claims, oldest first.
    claims: VecDeque<Claim>,
}

#[derive(Debug, Default)]
pub(super) struct LaneClaims {
    claimants: BTreeMap<LaneId, Claimant>,
    index: BTreeMap<Claim, LaneId>,
    /// Set once more than [`CHAIN_MAX`] claimants have unsent commands, until no claimant is left.
    /// Claimants then wait only until earlier writes are sent, and so share their commits.
    is_crowded: bool,
}

/// Consumes the header of an array or a string, and returns its length.
fn take_len(stored: &mut &[u8]) -> Option<usize> {
    let end = stored.iter().position(|it| *it == b'\r')?;
    let line = stored.split_off(..end + 2)?;
    parse_i64(line.get(1..end)?)?.try_into().ok()
}

/// Returns the keys that a command or transaction may write, unless it has too many arguments.
/// Shared arguments are not stored in the lane, so all keys of that size count as the empty one.
fn find_keys(core: &Core, mut stored: &[u8]) -> Option<Keys> {
    let (mut keys, mut room) = (Keys::new(), ARGUMENTS_MAX);
    while !stored.is_empty() {
        let argc = take_len(&mut stored)?;
        room = room.checked_sub(argc)?;
        let mut argv = SmallVec::<&[u8], 16>::new();
        for _ in 0..argc {
            let len = take_len(&mut stored)?;
            let len = if len < SHARED_BYTES_MIN { len } else { 0 };
            argv.push(&stored.split_off(..len + 2)?[..len]);
        }
        written_keys(core, core.table.find(&argv)?, &argv, |key| keys.push(key));
    }
    Some(keys)
}

/// Returns the keys that a command may write, given the part of it that is stored in its lane.
fn keys_of(core: &Core, command: &Command, stored: &[u8]) -> Keys {
    match command.writes() {
        true => find_keys(core, stored).unwrap_or_else(|| SmallVec::inline([EVERY_KEY])),
        false => Keys::new(),
    }
}

/// Returns whether the command with the number `arrival` has been sent.
fn is_sent(lane: &Lane, arrival: u64) -> bool {
    let unsent = lane.commands.get(lane.sent);
    unsent.is_none_or(|it| arrival < it.arrival)
}

impl Claimant {
    /// Claims the keys of a lane's new writes, up to its first blocking command.
    fn scan(&mut self, core: &Core, lane: &Lane, mut found: impl FnMut(Claim)) {
        let from = (lane.commands).partition_point(|it| it.arrival <= self.scanned);
        if lane.commands.get(from).is_none_or(|it| it.blocks) {
            return;
        }
        let offset = lane.commands.range(..from).map(|it| it.len).sum();
        for (command, stored) in lane.stored(from, offset).take_while(|it| !it.0.blocks) {
            self.scanned = command.arrival;
            for key in keys_of(core, command, stored) {
                let claim = (command.slot, key, command.arrival);
                self.claims.push_back(claim);
                found(claim);
            }
        }
    }
}

impl LaneClaims {
    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Adds the closed connections among `listed`, and ends the claims of answered writes.
    pub fn update(&mut self, core: &mut Core, listed: &[ConnId]) {
        let is_closed = |id: &&ConnId| core.conns.get(**id).is_some_and(Connection::is_peer_closed);
        let closed = listed.iter().filter(is_closed);
        for at in closed.flat_map(|id| lanes_of(core, *id)) {
            self.claimants.entry(at).or_default();
        }
        let mut unsent = 0;
        self.claimants.retain(|at, claimant| {
            let (lane, before) = (unless_unread(core, *at), claimant.claims.len());
            let first = lane.and_then(|it| it.commands.front());
            let first = first.map_or(u64::MAX, |it| it.arrival);
            let ended = claimant.claims.partition_point(|it| it.2 < first);
            for claim in claimant.claims.drain(..ended) {
                self.index.remove(&claim);
            }
            if let Some(lane) = lane {
                unsent += usize::from(lane.sent < lane.commands.len());
                claimant.scan(core, lane, |claim| self.index.extend([(claim, *at)]));
            } else {
                claimant.scanned = 0;
            }
            if let Some(c) = core.conns.get_mut(at.client) {
                c.load.lane_claim_bytes += claimant.claims.len() * CLAIM_BYTES;
                c.load.lane_claim_bytes -= before * CLAIM_BYTES;
            }
            at.get(core).is_some_and(Lane::is_busy)
        });
        self.is_crowded = unsent > CHAIN_MAX || self.is_crowded && !self.claimants.is_empty();
    }

    /// Searches a lane's unsent commands while they are due. Returns the number of the first that
    /// must wait for a claim, and the lane that has this claim.
    pub fn first_claimed(
        &self,
        core: &Core,
        at: LaneId,
        is_due: impl Fn(&Command) -> bool,
    ) -> Option<(u64, LaneId)> {
        let lane = at.get(core).filter(|_| !self.is_empty())?;
        let shares_commits = self.is_crowded && self.claimants.contains_key(&at);
        let delays = |&(&(slot, key, arrival), by): &(&Claim, &LaneId)| {
            // An endless script without keys must not keep all writes from getting `-BUSY`.
            let may_follow = shares_commits || (slot, key) == (None, EVERY_KEY);
            by.client != at.client
                && (by.get(core)).is_some_and(|it| !(may_follow && is_sent(it, arrival)))
        };
        let unsent = lane.stored(lane.sent, lane.sent_bytes);
        for (command, stored) in unsent.take_while(|it| is_due(it.0)) {
            let (slot, arrival) = (command.slot, command.arrival);
            // Each write has waited for the one before it, so the latest claim decides.
            let of_key = |key| {
                let mut earlier = self.index.range((slot, key, 0)..(slot, key, arrival));
                earlier.next_back().filter(delays)
            };
            let of_slot = || {
                self.claimants.iter().find_map(|(by, it)| {
                    let count = it.claims.partition_point(|it| it.2 < arrival);
                    let latest = it.claims.range(..count).rfind(|it| it.0 == slot)?;
                    Some((latest, by)).filter(delays)
                })
            };
            let mut keys = keys_of(core, command, stored).into_iter();
            let found = keys.find_map(|key| {
                let of_all = of_key(EVERY_KEY);
                of_all.or_else(|| {
                    if key == EVERY_KEY {
                        of_slot()
                    } else {
                        of_key(key)
                    }
                })
            });
            if let Some((_, by)) = found {
                return Some((arrival, *by));
            }
        }
        None
    }
}
