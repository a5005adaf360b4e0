//! A connection's output buffer, including held replies: replies that cannot be sent until the
//! journal has committed the writes that they depend on.
//!
//! ```text
//! buf:  [ written | writable | held reply | held reply | … ]
//!         ..sent    ..free     held[0]      held[1]
//! ```
//!
//! Replies are sent in command order, so everything after a held reply is held too. If nothing is
//! held, all of `buf` is writable.
//!
//! Between commands, the buffer contains only complete replies and messages. A command that has to
//! wait stores its partial output elsewhere until it resumes.
//!
//! Long strings are not copied into `buf`. `blobs` stores them with their insertion offsets, which
//! are always inside a reply. Internal offsets and lengths refer to `buf` alone, while the sizes
//! reported to callers include the strings.

use super::HELD_PER_CONNECTION_MAX;
use super::flow::{Elsewhere, Flow, Trim};
use super::load::SMALL_BYTES;
use super::replies::Replies;
use crate::journal::JournalPos;
use holdfast_engine::Blobs;
use std::collections::VecDeque;
use std::sync::Arc;

/// A non-empty buffer is compacted once its written prefix reaches this size and is at least half
/// of the buffer. Compaction therefore never moves more bytes than were written.
const COMPACT_BYTES: usize = 64 * 1024;
/// Maximum capacity that is allocated before it is needed.
const PLANNED_BYTES_MAX: usize = 256 * 1024;

/// Minimum buffer capacity, as in Valkey. Enough for a typical reply.
const ROOM_BYTES_MIN: usize = 1024;
/// Size of Valkey's fixed per-client reply buffer. Valkey stores further output in a list.
pub const FIRST_CHUNK_BYTES: usize = 16 * 1024;

pub(crate) const FREE: (JournalPos, HeldKind) = (JournalPos(0), HeldKind::Free);

/// Returns the capacity that a reply buffer should shrink to, or `None` to keep it. An idle
/// client's buffer is freed. Other buffers shrink to their recent `peak` if that is below half of
/// the capacity.
fn shrunk_capacity(room: usize, peak: usize, is_silent: bool) -> Option<usize> {
    match is_silent {
        true => (room > 0).then_some(0),
        false => {
            let half = room / 2;
            (half >= ROOM_BYTES_MIN && peak < half).then(|| ROOM_BYTES_MIN.max(peak + 1))
        }
    }
}

/// Placeholder for the position in the write stream at which the running transaction or script will
/// end. That position is not known until it finishes. Meanwhile, output that reveals its writes is
/// held with this value, and [`Output::settle`] later fills in the real one.
pub(crate) const UNIT_END: JournalPos = JournalPos(u64::MAX);

/// The kind of a reply that is being withheld from the client. It determines when the reply may be
/// sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldKind {
    /// The reply to a write. Released once the write is committed, under any leader.
    Write,
    /// The reply to a read. It may be sent while the leader's lease is valid, or once a quorum has
    /// confirmed, after the read, that this node is still the leader.
    Read,
    /// A notification about a write. Released once the write is committed, and dropped if the
    /// outcome is unknown.
    Message,
    /// A key invalidation. Released once the write is committed, and also if the outcome is
    /// unknown.
    Invalidation,
    /// Has no dependency and only waits for earlier replies.
    Free,
}

#[derive(Debug)]
struct Held {
    len: usize,
    needs: JournalPos,
    kind: HeldKind,
    since_ms: u64,
    /// For a read: the number of the first quorum check that counts for it. A quorum check confirms
    /// that this node is still the leader, and only counts if it started after the read.
    round: u64,
    /// See [`Output::next_changes_db`].
    changes_db: bool,
}

/// The output of one connection.
#[derive(Debug, Default)]
pub struct Output {
    /// Replies are appended here.
    pub buf: Vec<u8>,
    /// Long shared strings to be inserted at offsets in `buf`.
    pub blobs: Blobs,
    /// Whether output was dropped at a limit, so that no further reply may follow.
    pub is_cut: bool,
    /// The next reply is that of a transaction that has changed the database. If an error replaces
    /// it, the client cannot know its database, so the output ends there.
    pub(crate) next_changes_db: bool,
    sent: usize,
    /// End of the writable part of `buf`. Only meaningful while `held` is not empty.
    free: usize,
    held: VecDeque<Held>,
    /// Total length in `buf` of the held replies.
    held_bytes: usize,
    /// Number of entries at the front of `held` that must be released before a command executes.
    /// Later ones do not count, because other clients can keep adding messages.
    blocking: usize,
    /// Number of entries in `held` from the first one that waits for [`UNIT_END`] to the end, or 0
    /// if none waits for it.
    open: usize,
    /// The capacity for the next replies, based on the last. A buffer larger than the minimum is freed
    /// whenever it is empty, so that connections share memory through the allocator.
    planned: usize,
    /// The length of `buf` when it was last emptied. One long reply alone does not raise `planned`.
    last_sent: usize,
    /// Peak length of `buf` since the last reset.
    peak: usize,
    peak_reset_ms: u64,
    elsewhere: Option<Elsewhere>,
}

impl Output {
    /// Switches to having an I/O thread write the output.
    pub fn write_elsewhere(&mut self, flow: Arc<Flow>) {
        self.elsewhere = Some(Elsewhere::new(flow));
    }

    /// Switches back to writing the output on this thread. `unwritten` is the output that the I/O
    /// thread returned, and is sent first.
    pub fn write_here(&mut self, mut unwritten: Replies) {
        self.elsewhere = None;
        if unwritten.is_empty() {
            return;
        }
        let free = self.free.saturating_sub(self.sent);
        let blobs = self.blobs.split_off(self.sent);
        let own = Replies::new(self.buf.split_off(self.sent), blobs);
        unwritten.trim();
        self.free = unwritten.buf.len() + free;
        unwritten.append(own);
        (self.buf, self.blobs, self.sent) = (unwritten.buf, unwritten.blobs, 0);
    }

    /// Discards all pending output.
    pub fn abandon(&mut self) {
        self.is_cut = true;
        self.buf = Vec::new();
        self.blobs = Blobs::default();
        self.held.clear();
        (self.sent, self.free) = (0, 0);
        (self.held_bytes, self.open, self.blocking) = (0, 0, 0);
    }

    /// Returns the number of bytes handed to the I/O thread but not yet written.
    pub fn in_flight(&self) -> usize {
        self.elsewhere.as_ref().map_or(0, Elsewhere::in_flight)
    }

    /// Returns the length and capacity of the I/O thread's query buffer.
    pub(crate) fn elsewhere_query(&self) -> Option<(usize, usize)> {
        self.elsewhere.as_ref().map(|e| e.flow.query())
    }

    /// Returns the combined capacity of this buffer and the I/O thread's reply buffer.
    pub(crate) fn room(&self) -> usize {
        self.buf.capacity() + self.elsewhere_room()
    }

    /// Returns the actual or planned capacity of the larger reply buffer. With an I/O thread, two
    /// buffers alternate: one is written to the socket while the other is filled.
    pub(crate) fn largest_room(&self) -> usize {
        (self.buf.capacity().max(self.planned)).max(self.elsewhere_room())
    }

    fn elsewhere_room(&self) -> usize {
        self.elsewhere.as_ref().map_or(0, |e| e.flow.reply_room())
    }

    /// Takes the pending shrink request for the I/O thread, if any.
    pub fn take_trim(&mut self) -> Option<Trim> {
        self.elsewhere.as_mut().and_then(|e| e.trim.take())
    }

    /// Moves the writable output to `into`, which must be empty, for an I/O thread to write.
    /// Returns the number of bytes moved.
    pub fn hand_over(&mut self, into: &mut Replies) -> usize {
        let end = self.ready_end();
        if end == self.sent {
            return 0;
        }
        self.peak = self.peak.max(self.buf.len());
        let n;
        if self.sent == 0 && end == self.buf.len() {
            n = end + self.blobs.bytes();
            std::mem::swap(&mut self.buf, &mut into.buf);
            std::mem::swap(&mut self.blobs, &mut into.blobs);
            self.free = 0;
        } else {
            into.buf.extend_from_slice(&self.buf[self.sent..end]);
            let held = self.blobs.split_off(end);
            let mut blobs = std::mem::take(&mut self.blobs);
            blobs.shift(self.sent);
            n = end - self.sent + blobs.bytes();
            into.blobs.append(0, blobs);
            self.blobs.append(end, held);
            self.sent_up_to(end);
        }
        if let Some(elsewhere) = &mut self.elsewhere {
            elsewhere.given += n as u64;
        }
        n
    }

    /// Allocates the planned capacity if the buffer is unallocated.
    #[inline]
    pub fn make_room(&mut self) {
        if self.buf.capacity() == 0 {
            self.buf.reserve_exact(self.planned.max(ROOM_BYTES_MIN));
        }
    }

    /// Reuses the drained buffer of `from` if this output has no allocation of its own.
    pub fn use_room(&mut self, from: &mut Replies) {
        if self.buf.capacity() == 0 && from.is_empty() {
            std::mem::swap(&mut self.buf, &mut from.buf);
        }
        self.make_room();
    }

    /// Releases capacity that has not been used recently, or all of it if the client is idle
    /// (`is_silent`). The recorded peak is reset every `reset_after_ms`.
    pub fn shrink(&mut self, now_ms: u64, reset_after_ms: u64, is_silent: bool) {
        if self.buf.is_empty() {
            if is_silent {
                self.blobs.shrink();
                self.held.shrink_to_fit();
            }
            if let Some(room) = shrunk_capacity(self.buf.capacity(), self.peak, is_silent) {
                self.buf = Vec::with_capacity(room);
            }
            if let Some(room) = shrunk_capacity(self.planned, self.peak, is_silent) {
                self.planned = room;
            }
        }
        if now_ms.saturating_sub(self.peak_reset_ms) >= reset_after_ms {
            self.peak = self.buf.len();
            self.peak_reset_ms = now_ms;
        }
    }

    /// Queues a shrink request if the I/O thread's buffers are oversized, and returns whether it
    /// did.
    ///
    /// `idle_ms` is the client's idle time, and `is_silent` means that it has been idle long enough
    /// to free the reply buffer entirely. If `replies` is false, only the query buffer is
    /// considered.
    pub(crate) fn shrink_elsewhere(
        &mut self,
        idle_ms: u64,
        is_silent: bool,
        replies: bool,
    ) -> bool {
        let peak = self.peak;
        self.elsewhere.as_mut().is_some_and(|e| {
            e.look(idle_ms, |room| match replies {
                true => shrunk_capacity(room, peak, is_silent),
                false => None,
            })
        })
    }

    /// Returns the recent peak length of the buffer.
    pub fn peak(&self) -> usize {
        self.peak
    }

    /// Returns the end offset of the writable part of `buf`.
    #[inline]
    fn ready_end(&self) -> usize {
        if self.held.is_empty() {
            self.buf.len()
        } else {
            self.free
        }
    }

    /// Returns whether any output is writable.
    #[inline]
    pub fn is_ready(&self) -> bool {
        self.sent < self.ready_end()
    }

    /// Returns the writable output as a sequence of slices.
    pub fn ready(&self) -> impl Iterator<Item = &[u8]> {
        self.blobs.parts(&self.buf, self.sent, self.ready_end())
    }

    /// Records that the first `n` bytes of [`Output::ready`] have been written.
    pub fn on_written(&mut self, n: usize) {
        let sent = self.blobs.on_written(self.sent, n);
        self.sent_up_to(sent);
    }

    fn sent_up_to(&mut self, sent: usize) {
        self.sent = sent;
        self.peak = self.peak.max(self.buf.len());
        if self.sent == self.buf.len() {
            let usual = std::mem::replace(&mut self.last_sent, sent).min(sent);
            if self.buf.capacity() > ROOM_BYTES_MIN {
                self.planned = (usual + usual / 8).min(PLANNED_BYTES_MAX);
                self.buf = Vec::new();
            } else {
                self.buf.clear();
            }
            self.sent = 0;
            self.free = 0;
        } else if self.sent >= COMPACT_BYTES && self.sent >= self.buf.len() / 2 {
            self.buf.drain(..self.sent);
            self.blobs.shift(self.sent);
            self.free = self.free.saturating_sub(self.sent);
            self.sent = 0;
        }
    }

    /// Returns the number of unwritten bytes, including held replies.
    pub fn pending_bytes(&self) -> usize {
        self.buf.len() - self.sent + self.blobs.bytes() + self.in_flight()
    }

    /// Returns the number of bytes appended after offset `start` of `buf`.
    #[inline]
    pub fn bytes_since(&self, start: usize) -> usize {
        self.buf.len().saturating_sub(start) + self.blobs.bytes_since(start)
    }

    /// Removes and returns the output appended after offset `start` of `buf`.
    pub(crate) fn take_since(&mut self, start: usize) -> Replies {
        let start = start.min(self.buf.len());
        let blobs = self.blobs.split_off(start);
        Replies::new(self.buf.split_off(start), blobs)
    }

    /// Appends output that was removed earlier.
    pub(crate) fn put_back(&mut self, replies: Replies) {
        self.blobs.append(self.buf.len(), replies.blobs);
        self.buf.extend_from_slice(&replies.buf);
    }

    /// Discards the output appended after offset `start` of `buf`.
    pub fn truncate(&mut self, start: usize) {
        self.buf.truncate(start);
        self.blobs.truncate(start);
    }

    /// Returns the pending bytes that count against output buffer limits. Like Valkey, this
    /// excludes the fixed per-client buffer and rounds the rest up to whole allocator blocks.
    pub fn listed_bytes(&self) -> usize {
        const BLOCK_BYTES: usize = 20 * 1024;
        let rest = self.pending_bytes().saturating_sub(FIRST_CHUNK_BYTES);
        rest.div_ceil(BLOCK_BYTES) * BLOCK_BYTES
    }

    /// Returns the number of held replies.
    pub fn held_len(&self) -> usize {
        self.held.len()
    }

    /// Returns the memory of the held replies, without shared strings.
    #[inline]
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes + self.held.len() * size_of::<Held>()
    }

    /// Returns the memory of the list of held replies.
    pub(crate) fn index_bytes(&self) -> usize {
        self.held.capacity() * size_of::<Held>()
    }

    /// Stops the client until the replies that it holds now are released, unless they are small.
    pub(crate) fn limit_held(&mut self) {
        if self.held_bytes() >= SMALL_BYTES {
            self.blocking = self.held.len();
        }
    }

    /// Returns whether held replies must be released before the next command executes.
    #[inline]
    pub(crate) fn holds_too_much(&self) -> bool {
        self.blocking > 0 || self.held.len() >= HELD_PER_CONNECTION_MAX
    }

    /// Returns whether the I/O thread has seen the peer close its side.
    pub(crate) fn has_hung_up_elsewhere(&self) -> bool {
        self.elsewhere
            .as_ref()
            .is_some_and(|e| e.flow.has_hung_up())
    }

    /// Returns whether all output has been written or handed over.
    pub fn is_empty(&self) -> bool {
        self.sent == self.buf.len()
    }

    /// Withholds the output appended since `start`, as one reply, until the write stream is
    /// committed up to `needs`.
    ///
    /// A read must also wait for confirmation that this node is still the leader. `round` numbers
    /// the first quorum check that can confirm it. [`Output::release`] passes that number to its
    /// callback.
    pub fn hold(
        &mut self,
        start: usize,
        needs: JournalPos,
        kind: HeldKind,
        now_ms: u64,
        round: u64,
    ) {
        debug_assert!(self.held.is_empty() || self.held_end() == start);
        // Held replies must be contiguous. Otherwise part of this reply would be released with
        // another one.
        let start = match self.held.is_empty() {
            true => start,
            false => self.held_end(),
        };
        let len = self.buf.len() - start;
        let changes_db = std::mem::take(&mut self.next_changes_db);
        if len == 0 || (self.held.is_empty() && kind == HeldKind::Free) {
            return;
        }
        self.held_bytes += len;
        match self.held.back_mut() {
            None => self.free = start,
            // Merge adjacent entries of these kinds. Read and write replies stay separate, so that
            // each can be replaced by an error.
            Some(last)
                if matches!(
                    kind,
                    HeldKind::Free | HeldKind::Message | HeldKind::Invalidation
                ) && last.kind == kind
                    && last.needs == needs =>
            {
                last.len += len;
                return;
            }
            Some(_) => {}
        }
        if needs == UNIT_END || self.is_open() {
            self.open += 1;
        }
        self.held.push_back(Held {
            len,
            needs,
            kind,
            since_ms: now_ms,
            round,
            changes_db,
        });
        // A later write commits only if an earlier one does. A read can fail on its own.
        if changes_db && kind == HeldKind::Read {
            self.blocking = self.held.len();
        }
    }

    /// Holds all unwritten output that is not yet held as one reply that depends on `needs`.
    /// Returns whether any output is held.
    pub fn hold_rest(&mut self, needs: JournalPos, now_ms: u64) -> bool {
        let start = match self.held.is_empty() {
            true => self.sent,
            false => self.held_end(),
        };
        if start < self.buf.len() {
            if self.held.is_empty() {
                self.free = start;
            }
            let len = self.buf.len() - start;
            self.held_bytes += len;
            self.held.push_back(Held {
                len,
                needs,
                kind: HeldKind::Free,
                since_ms: now_ms,
                round: 0,
                changes_db: false,
            });
        }
        !self.held.is_empty()
    }

    /// Returns the end offset of the held output. Only meaningful if something is held.
    fn held_end(&self) -> usize {
        self.free + self.held_bytes
    }

    /// Makes held replies writable, in order, as long as the position that each depends on is at
    /// most `durable`. Returns whether any were released.
    ///
    /// A read is also subject to `may_read`, which receives the `round` given to [`Output::hold`]
    /// and returns whether this node's leadership is confirmed. If it is not, that read and all
    /// later replies stay held.
    pub fn release(&mut self, durable: JournalPos, mut may_read: impl FnMut(u64) -> bool) -> bool {
        let mut any = false;
        while let Some(first) = self.held.front() {
            if first.needs > durable || (first.kind == HeldKind::Read && !may_read(first.round)) {
                break;
            }
            self.free += first.len;
            self.held_bytes -= first.len;
            self.held.pop_front();
            self.blocking = self.blocking.saturating_sub(1);
            any = true;
        }
        any
    }

    /// Discards all held replies.
    pub fn drop_held(&mut self) {
        if !self.held.is_empty() {
            self.truncate(self.free);
            self.held.clear();
            (self.held_bytes, self.open, self.blocking) = (0, 0, 0);
        }
    }

    /// Returns when the oldest held reply was produced, in milliseconds, or `None` if nothing is
    /// held.
    ///
    /// Also returns `None` if that reply is waiting for a transaction or script to finish. Those
    /// writes have not been proposed yet, so the wait says nothing about the quorum.
    pub fn held_since_ms(&self) -> Option<u64> {
        let first = self.held.front().filter(|h| h.needs != UNIT_END);
        first.map(|h| h.since_ms)
    }

    /// Returns whether any output is waiting for [`UNIT_END`].
    pub(crate) fn is_open(&self) -> bool {
        self.open > 0
    }

    /// Called when a transaction or script ends. Output about its writes was held with the
    /// placeholder position [`UNIT_END`], and now gets the real position and kind.
    pub(crate) fn settle(&mut self, (needs, kind): (JournalPos, HeldKind), now_ms: u64) {
        let open = std::mem::take(&mut self.open);
        for held in self.held.iter_mut().rev().take(open) {
            if held.needs == UNIT_END {
                (held.needs, held.kind, held.since_ms) = (needs, kind, now_ms);
            }
        }
    }

    /// Lets held invalidations be sent without waiting for their writes to commit. Applies to those
    /// for which `which(position, held_since_ms)` is true.
    pub fn free_invalidations(&mut self, mut which: impl FnMut(JournalPos, u64) -> bool) {
        for held in &mut self.held {
            if held.kind == HeldKind::Invalidation && which(held.needs, held.since_ms) {
                held.kind = HeldKind::Free;
                held.needs = JournalPos(0);
            }
        }
    }

    /// Calls `replace(kind, position, held_since_ms)` for each held reply. If it returns an error
    /// message, that message replaces the reply and no longer waits for a commit. Returns the
    /// number of replaced replies.
    pub fn replace(
        &mut self,
        mut replace: impl FnMut(HeldKind, JournalPos, u64) -> Option<&'static [u8]>,
    ) -> usize {
        if self.held.is_empty() {
            return 0;
        }
        let tail = self.buf.split_off(self.free);
        let mut blobs = self.blobs.split_off(self.free);
        let mut at = 0;
        let mut count = 0;
        let mut last = None;
        for (index, held) in self.held.iter_mut().enumerate() {
            let old = &tail[at..at + held.len];
            at += held.len;
            let behind = blobs.split_off(held.len);
            let own = std::mem::replace(&mut blobs, behind);
            let new = match replace(held.kind, held.needs, held.since_ms) {
                Some(error) => {
                    count += 1;
                    last = held.changes_db.then_some(index);
                    held.kind = HeldKind::Free;
                    held.needs = JournalPos(0);
                    error
                }
                None => {
                    self.blobs.append(self.buf.len(), own);
                    old
                }
            };
            held.len = new.len();
            self.buf.extend_from_slice(new);
            if last.is_some() {
                break;
            }
        }
        if let Some(last) = last {
            self.held.truncate(last + 1);
            self.blocking = self.blocking.min(self.held.len());
            self.is_cut = true;
        }
        self.held_bytes = self.buf.len() - self.free;
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready(o: &Output) -> Vec<u8> {
        o.ready().collect::<Vec<_>>().concat()
    }

    fn put(o: &mut Output, bytes: &[u8], needs: u64, kind: HeldKind) {
        let start = o.buf.len();
        o.buf.extend_from_slice(bytes);
        o.hold(start, JournalPos(needs), kind, 5, 0);
    }

    #[test]
    fn later_messages_do_not_prolong_a_limit() {
        let mut o = Output::default();
        put(&mut o, b"w", 1, HeldKind::Write);
        put(&mut o, &[b'm'; SMALL_BYTES], 2, HeldKind::Message);
        o.limit_held();
        put(&mut o, b"m", 3, HeldKind::Message);
        o.release(JournalPos(1), |_| true);
        assert!(o.holds_too_much());
        o.release(JournalPos(2), |_| true);
        assert!(!o.holds_too_much());

        o.next_changes_db = true;
        put(&mut o, b"r", 3, HeldKind::Read);
        put(&mut o, b"m", 4, HeldKind::Message);
        assert!(o.holds_too_much());
        o.release(JournalPos(3), |_| true);
        assert!(!o.holds_too_much());
    }

    #[test]
    fn replies_are_released_in_order() {
        let mut o = Output::default();
        put(&mut o, b"a", 0, HeldKind::Free);
        assert_eq!(ready(&o), b"a");
        put(&mut o, b"w", 10, HeldKind::Write);
        put(&mut o, b"r", 0, HeldKind::Read);
        put(&mut o, b"f", 0, HeldKind::Free);
        assert_eq!(ready(&o), b"a");
        o.on_written(1);
        assert!(!o.release(JournalPos(9), |_| true));
        assert!(o.release(JournalPos(10), |_| false));
        assert_eq!(ready(&o), b"w");
        o.on_written(1);
        o.release(JournalPos(10), |_| true);
        assert_eq!(ready(&o), b"rf");
        o.on_written(2);
        assert!(o.is_empty());
    }

    #[test]
    fn unused_capacity_is_released() {
        let mut o = Output::default();
        o.make_room();
        for _ in 0..2 {
            assert!(o.largest_room() <= ROOM_BYTES_MIN);
            o.buf.resize(40_000, 0);
            o.on_written(40_000);
        }
        o.shrink(1000, 5000, false);
        assert!(o.largest_room() >= 40_000);
        o.shrink(7000, 5000, false);
        o.shrink(7100, 5000, false);
        o.make_room();
        assert_eq!(o.buf.capacity(), ROOM_BYTES_MIN);
        // Unwritten output is never discarded.
        o.buf.resize(40_000, 0);
        o.shrink(20_000, 5000, false);
        o.shrink(20_100, 5000, true);
        assert_eq!(ready(&o).len(), 40_000);
        o.on_written(40_000);
        o.shrink(20_200, 5000, true);
        assert_eq!(o.largest_room(), 0);
    }

    #[test]
    fn a_large_buffer_exists_only_while_it_has_output() {
        let mut o = Output::default();
        o.make_room();
        o.buf.resize(100, 0);
        o.on_written(100);
        assert_eq!(o.room(), ROOM_BYTES_MIN);
        o.buf.resize(40_000, 0);
        o.on_written(10_000);
        assert_eq!(ready(&o).len(), 30_000);
        o.on_written(30_000);
        assert_eq!(o.room(), 0);
        o.make_room();
        assert_eq!(o.room(), ROOM_BYTES_MIN, "one long reply plans nothing");
        o.buf.resize(40_000, 0);
        o.on_written(40_000);
        o.make_room();
        assert_eq!(o.room(), 45_000);
    }

    #[test]
    fn io_thread_buffers_are_shrunk() {
        let (mut o, flow) = (Output::default(), Arc::new(Flow::default()));
        o.write_elsewhere(flow.clone());
        assert!(!o.shrink_elsewhere(9000, true, true));
        flow.note_reply_room(40_000);
        assert_eq!((o.largest_room(), o.room()), (40_000, 40_000));
        // A recently used buffer is not shrunk.
        put(&mut o, &[b'x'; 30_000], 0, HeldKind::Free);
        o.hand_over(&mut Replies::default());
        assert!(!o.shrink_elsewhere(10, false, true));
        o.shrink(9000, 5000, false);
        assert!(!o.shrink_elsewhere(10, false, false));
        assert!(o.shrink_elsewhere(10, false, true));
        let trim = o.take_trim().expect("a trim request");
        assert_eq!(trim.reply_room, Some(ROOM_BYTES_MIN as u32));
        // Only the query buffer needs shrinking.
        flow.note_reply_room(0);
        flow.note_query(10, 16_384);
        assert!(!o.shrink_elsewhere(2000, false, true));
        assert!(o.shrink_elsewhere(3000, false, true));
        assert_eq!(o.take_trim().and_then(|t| t.reply_room), None);
    }

    #[test]
    fn messages_about_a_lost_write_are_dropped() {
        let mut o = Output::default();
        put(&mut o, b"m1", 10, HeldKind::Message);
        put(&mut o, b"m2", 10, HeldKind::Message);
        put(&mut o, b"m3", 20, HeldKind::Message);
        assert_eq!(o.held_len(), 2);
        assert_eq!(ready(&o), b"");
        let lost = |k, at| (k == HeldKind::Message && at > JournalPos(10)).then_some(&b""[..]);
        o.replace(|k, at, _| lost(k, at));
        assert!(o.release(JournalPos(10), |_| false));
        assert_eq!(ready(&o), b"m1m2");
        assert_eq!(o.held_len(), 0);
    }

    #[test]
    fn messages_of_a_transaction_wait_for_its_end() {
        let mut o = Output::default();
        put(&mut o, b"m0", 10, HeldKind::Message);
        put(&mut o, b"m1", UNIT_END.0, HeldKind::Message);
        put(&mut o, b"i", 20, HeldKind::Invalidation);
        put(&mut o, b"m2", UNIT_END.0, HeldKind::Message);
        o.release(JournalPos(20), |_| true);
        assert_eq!(ready(&o), b"m0");
        assert_eq!(o.held_since_ms(), None);
        o.settle((JournalPos(30), HeldKind::Message), 7);
        assert_eq!((o.held_since_ms(), o.is_open()), (Some(7), false));
        o.release(JournalPos(29), |_| true);
        assert_eq!(ready(&o), b"m0");
        o.release(JournalPos(30), |_| true);
        assert_eq!(ready(&o), b"m0m1im2");
    }

    #[test]
    fn invalidations_of_a_lost_write_follow_its_error() {
        let mut o = Output::default();
        put(&mut o, b"w1", 10, HeldKind::Write);
        put(&mut o, b"i1", 10, HeldKind::Invalidation);
        put(&mut o, b"i2", 20, HeldKind::Invalidation);
        o.release(JournalPos(9), |_| true);
        assert_eq!(ready(&o), b"");
        o.replace(|k, _, _| (k == HeldKind::Write).then_some(b"-E".as_slice()));
        o.free_invalidations(|at, _| at <= JournalPos(10));
        o.release(JournalPos(9), |_| true);
        assert_eq!(ready(&o), b"-Ei1");
        o.free_invalidations(|_, since| since == 5);
        o.release(JournalPos(9), |_| true);
        assert_eq!(ready(&o), b"-Ei1i2");
    }

    #[test]
    fn output_is_handed_to_an_io_thread() {
        let mut o = Output::default();
        let flow = Arc::new(Flow::default());
        o.write_elsewhere(flow.clone());
        put(&mut o, b"abc", 0, HeldKind::Free);
        put(&mut o, b"w", 10, HeldKind::Write);
        let mut given = Replies::default();
        assert_eq!((o.hand_over(&mut given), &given.buf[..]), (3, &b"abc"[..]));
        assert_eq!((o.in_flight(), o.pending_bytes()), (3, 4));
        given.clear(0);
        assert_eq!(o.hand_over(&mut given), 0);
        assert!(!flow.on_written(2));
        assert_eq!((o.in_flight(), o.pending_bytes()), (1, 2));
        o.release(JournalPos(10), |_| true);
        assert_eq!((o.hand_over(&mut given), &given.buf[..]), (1, &b"w"[..]));
        assert!(o.is_empty());
        flow.wait_for_room();
        assert!(flow.on_written(1) && !flow.on_written(1));
        assert_eq!((o.in_flight(), o.pending_bytes()), (0, 0));
        // A whole buffer is handed over without copying, and returned bytes are placed before newer
        // output.
        put(&mut o, b"whole", 0, HeldKind::Free);
        let address = o.buf.as_ptr();
        given.clear(0);
        assert_eq!(o.hand_over(&mut given), 5);
        assert_eq!((given.buf.as_ptr(), o.buf.len()), (address, 0));
        put(&mut o, b"+", 0, HeldKind::Free);
        put(&mut o, b"h", 20, HeldKind::Write);
        o.write_here(Replies::new(b"ole".to_vec(), Blobs::default()));
        assert_eq!((ready(&o), o.pending_bytes()), (b"ole+".to_vec(), 5));
        o.release(JournalPos(20), |_| true);
        assert_eq!(ready(&o), b"ole+h");
    }

    #[test]
    fn held_replies_become_errors_in_place() {
        let mut o = Output::default();
        put(&mut o, b"w1", 10, HeldKind::Write);
        put(&mut o, b"read", 10, HeldKind::Read);
        put(&mut o, b"w2", 20, HeldKind::Write);
        let n = o.replace(|k, _, _| (k == HeldKind::Read).then_some(b"-E".as_slice()));
        assert_eq!(n, 1);
        o.release(JournalPos(20), |_| false);
        assert_eq!(ready(&o), b"w1-Ew2");
    }
}
