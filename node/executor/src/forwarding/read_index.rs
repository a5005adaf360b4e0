//! The primary's side of [reads at replicas](super::replica_reads): answers each request with the
//! log index and the time that the replica's data must reflect.
//!
//! ```text
//! request   shard (20 bytes) | the replica's next expiry (8 bytes)
//! answer    log index (8 bytes) | time (8 bytes)
//! ```
//!
//! The frame's session field holds the request's number. Times are Unix times in milliseconds.

use super::frames::{self, Invalid, Kind};
use super::links::Forwarding;
use crate::connection::forwarded_client::{LinkId, Session};
use crate::core::Core;
use crate::journal::{Journal, JournalPos};
use bytes::{Buf, BufMut};
use holdfast_ids::ShardId;
use holdfast_raft_log::Moment;
use std::collections::VecDeque;

/// Maximum number of requests that wait for an answer. A replica repeats one that was dropped.
const REQUESTS_MAX: usize = 1024;
/// Maximum number of turns with uncommitted writes whose times are tracked individually.
const TURNS_MAX: usize = 64;
/// How late a key may expire at a replica. Beyond this, the answer waits for a commit.
pub(super) const EXPIRY_LAG_MS: u64 = 50;
/// Limits the work per request to find out whether the replica has an expired key.
const EXPIRY_STEPS_MAX: usize = 16;

/// The state that a replica must reach before it executes the reads of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadIndex {
    pub index: u64,
    /// The time by which the reads judge expiry.
    pub time_ms: u64,
}

impl ReadIndex {
    pub fn put_request(out: &mut Vec<u8>, number: u64, shard: ShardId, core: &mut Core) {
        core.engine
            .raise_next_expiry(core.now.unix_ms(), EXPIRY_STEPS_MAX);
        frames::put(out, Kind::ReadIndex, Session(number), |out| {
            out.extend_from_slice(&shard.0);
            out.put_u64_le(core.engine.next_expiry_ms().unwrap_or(u64::MAX));
        });
    }

    pub fn decode(mut rest: &[u8]) -> Result<ReadIndex, Invalid> {
        let (index, time_ms) = (rest.try_get_u64_le()?, rest.try_get_u64_le()?);
        Ok(ReadIndex { index, time_ms })
    }
}

#[derive(Debug)]
struct Request {
    link: LinkId,
    number: Session,
    shard: ShardId,
    arrived: Moment,
    arrived_ms: u64,
    /// Whether the replica has a key whose TTL has run out.
    has_expired_key: bool,
    has_asked_quorum: bool,
}

/// The requests that a primary has not answered yet.
#[derive(Debug, Default)]
pub(crate) struct ReadRequests {
    waiting: Vec<Request>,
    /// Every write that was executed before this time is committed. A key that had expired by then
    /// stays expired, whereas an uncommitted write may have extended a later expiry.
    settled_ms: u64,
    /// Later times, each with the end of the writes that were executed before it.
    unsettled: VecDeque<(JournalPos, u64)>,
}

impl ReadRequests {
    /// Advances the settled time. A suspended script writes at the time at which it started.
    pub fn settle(&mut self, core: &Core, has_paused_script: bool) {
        let (now_ms, turns) = (core.now.unix_ms(), &mut self.unsettled);
        if !core.leads() {
            turns.clear();
            self.settled_ms = now_ms;
            return;
        }
        if !has_paused_script {
            let (end, is_full) = (core.executed_position(), turns.len() == TURNS_MAX);
            if turns.back().is_some_and(|last| last.0 == end || is_full) {
                turns.pop_back();
            }
            turns.push_back((end, now_ms));
        }
        let durable = core.shard.journal.durable();
        let settled = turns.iter().take_while(|it| it.0 <= durable).count();
        if let Some((_, time_ms)) = turns.drain(..settled).next_back() {
            self.settled_ms = time_ms;
        }
    }

    pub(super) fn on_request(
        &mut self,
        core: &Core,
        (link, number): (LinkId, Session),
        mut rest: &[u8],
    ) -> Result<(), Invalid> {
        let (shard, expiry_ms) = (ShardId(frames::take(&mut rest)?), rest.try_get_u64_le()?);
        let group = core.shard.journal.quorum().and_then(|it| it.group());
        if let Some(group) = group.filter(|_| self.waiting.len() < REQUESTS_MAX) {
            self.waiting.push(Request {
                link,
                number,
                shard,
                arrived: group.clock().now(),
                arrived_ms: core.now.unix_ms(),
                has_expired_key: expiry_ms <= core.now.unix_ms(),
                has_asked_quorum: false,
            });
        }
        Ok(())
    }
}

impl Request {
    /// Returns the answer, unless this node cannot serve reads itself at present.
    fn answer(&mut self, core: &Core, settled_ms: u64) -> Option<ReadIndex> {
        let journal = core.shard.journal.quorum()?;
        let group = journal.group().filter(|it| it.shard() == self.shard)?;
        let is_late = self.has_expired_key && settled_ms + EXPIRY_LAG_MS < self.arrived_ms;
        let serves = core.leads()
            && journal.refusal(false).is_none()
            && core.shard.routing.as_ref().is_some_and(|it| it.introduced);
        if is_late || !serves {
            return None;
        }
        // Another replica may have served an entry that this executor has not applied yet.
        let index = (journal.replica().last_applied()?.index).max(group.read_index());
        let is_confirmed = !core.settings.reads_ask_quorum && journal.lease_valid()
            || journal.followed_since() > Some(self.arrived);
        if !is_confirmed && !std::mem::replace(&mut self.has_asked_quorum, true) {
            group.confirm(self.arrived);
        }
        let time_ms = settled_ms.min(self.arrived_ms);
        is_confirmed.then_some(ReadIndex { index, time_ms })
    }
}

impl Forwarding {
    /// Answers the replicas' requests that no longer have to wait. Called at the end of a turn.
    pub(super) fn answer_read_requests(&mut self, core: &Core, has_paused_script: bool) {
        let requests = &mut self.read_requests;
        if requests.waiting.is_empty() {
            return;
        }
        requests.settle(core, has_paused_script);
        requests.waiting.retain_mut(|request| {
            let Some(port) = self.ports.get_mut(&request.link) else {
                return false;
            };
            let Some(answer) = request.answer(core, requests.settled_ms) else {
                return true;
            };
            frames::put(&mut port.out, Kind::ReadIndex, request.number, |out| {
                out.put_u64_le(answer.index);
                out.put_u64_le(answer.time_ms);
            });
            false
        });
    }
}
