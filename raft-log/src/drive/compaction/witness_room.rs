//! Estimates whether the witnesses keep room for the next snapshot while a data voter is absent.
//!
//! A witness's log grows until a snapshot has arrived. Once it has taken that snapshot's room, it
//! can never be compacted. So the leader first takes a snapshot early, and then holds proposals.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use holdfast_ids::MemberId;
use holdfast_proto::raft::SnapshotAdvice;

use super::LOG_CHECK_INTERVAL;
use super::peers::{Peer, ask_all};
use super::room::{MARGIN_SEGMENTS, needed_bytes};
use crate::group::Core;
use crate::rt::{self, lock};
use crate::types::Role;

/// Proposals wait only for a log of at least the snapshot's size divided by this. A disk of the
/// required size has room for twice as much.
const LOG_DIVISOR: u64 = 4;

#[derive(Default)]
pub struct WitnessRoom(Mutex<State>);

#[derive(Default)]
struct State {
    /// The bytes proposed so far. Fields that end in `_at` hold earlier values.
    logged: u64,
    /// Where the snapshot that is being written began.
    writing_at: Option<u64>,
    is_asking: bool,
    witnesses: BTreeMap<MemberId, Witness>,
}

#[derive(Default)]
struct Witness {
    /// Not updated during a transfer, whose file takes an unknown part of the space.
    advice: SnapshotAdvice,
    asked_at: u64,
    /// Where the snapshot that is being sent began.
    sending_at: Option<u64>,
    /// The index of the last snapshot that it accepted from this node.
    accepted: Option<u64>,
}

/// Marks a witness as receiving a snapshot, until dropped.
pub struct Transfer<'a>(&'a WitnessRoom, MemberId);

impl Transfer<'_> {
    pub fn on_accepted(&self, index: u64, advice: SnapshotAdvice) {
        let mut state = lock(&self.0.0);
        let logged = state.logged;
        let witness = state.witnesses.entry(self.1).or_default();
        (witness.advice, witness.asked_at) = (advice, logged);
        witness.accepted = Some(index);
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        lock(&self.0.0)
            .witnesses
            .entry(self.1)
            .or_default()
            .sending_at = None;
    }
}

impl WitnessRoom {
    pub fn on_logged(&self, bytes: u64) {
        lock(&self.0).logged += bytes;
    }

    pub fn set_writing(&self, is_writing: bool) {
        let mut state = lock(&self.0);
        state.writing_at = is_writing.then_some(state.logged);
    }

    /// `tail` is the size of the log after the snapshot.
    pub fn begin_transfer(&self, id: MemberId, advice: SnapshotAdvice, tail: u64) -> Transfer<'_> {
        let mut state = lock(&self.0);
        let logged = state.logged;
        let witness = state.witnesses.entry(id).or_default();
        (witness.advice, witness.asked_at) = (advice, logged);
        witness.sending_at = Some(logged.saturating_sub(tail));
        Transfer(self, id)
    }

    pub fn is_sending(&self) -> bool {
        lock(&self.0)
            .witnesses
            .values()
            .any(|it| it.sending_at.is_some())
    }

    /// Returns whether proposals must wait, and requests a snapshot well before they must.
    pub fn poll_hold(&self, core: &Arc<Core>) -> bool {
        let current = core.snapshots.current();
        let (covered, file) = current.map_or((0, 0), |it| (it.index(), it.bytes()));
        let segment = core.config.segment_bytes;
        let matched = core.context.all_data_matched.load(Ordering::Relaxed);
        let lags = core.log.purged().is_some_and(|id| id.index >= matched)
            || core.log.bytes_after(matched.saturating_sub(1)) > segment;
        let (needed, long) = (needed_bytes(core), segment.max(file / LOG_DIVISOR));
        let has_gain = core.log.bytes_after(covered) >= long / 2;
        let mut state = lock(&self.0);
        if !lags {
            state.witnesses.retain(|_, it| it.sending_at.is_some());
            return false;
        }
        if !std::mem::replace(&mut state.is_asking, true) {
            rt::spawn(refresh(core.clone(), state.logged));
        }
        let mut must_wait = false;
        for witness in state.witnesses.values() {
            // The space is unknown, or no snapshot can help.
            if witness.advice.free_bytes <= file {
                continue;
            }
            let since = state.logged - witness.asked_at;
            let free = witness.advice.free_bytes.saturating_sub(since);
            let log = witness.advice.log_bytes.saturating_add(since);
            let is_critical = log >= long && free < needed;
            let is_near = has_gain && log >= long / 2 && free < needed + long;
            let pending_at = witness.sending_at.or(state.writing_at);
            if pending_at.is_none() && (is_critical || is_near) {
                let wanted = &core.compaction.cover_wanted;
                wanted.fetch_max(covered + 1, Ordering::Relaxed);
            }
            // The first snapshot replaces no file, and the log after it must leave room for another.
            let tail = pending_at.map_or(0, |at| state.logged - at);
            let blocks_second = witness.accepted < Some(matched)
                && tail >= long
                && free.saturating_add(log) < 2 * file + tail + MARGIN_SEGMENTS * segment;
            must_wait |= is_critical || blocks_second;
        }
        must_wait
    }
}

/// Asks the witnesses in the background, so that a silent one delays no proposal.
async fn refresh(core: Arc<Core>, asked_at: u64) {
    let room = &core.compaction.pressure.witnesses;
    let mut peers = Peer::all(&core, Role::Witness);
    {
        let witnesses = &mut lock(&room.0).witnesses;
        witnesses.retain(|id, _| peers.iter().any(|it| it.id == *id));
        peers.retain(|peer| {
            witnesses
                .get(&peer.id)
                .is_none_or(|it| it.sending_at.is_none())
        });
    }
    let answers = ask_all(&core, &mut peers).await;
    for (peer, advice) in peers.into_iter().zip(answers) {
        let mut state = lock(&room.0);
        let witness = state.witnesses.entry(peer.id).or_default();
        if witness.sending_at.is_none() {
            (witness.advice, witness.asked_at) = (advice, asked_at);
        }
    }
    tokio::time::sleep(LOG_CHECK_INTERVAL).await;
    lock(&room.0).is_asking = false;
}
