//! Assembles a write that was logged in parts ([`holdfast_shard::unit`]).
//!
//! A reader can start between the parts, so they are collected backwards from the final entry.

use super::admission::READING_BYTES;
use super::positions::{STEP_BYTES, too_old};
use super::{Feed, Result, check_room, unreadable};
use crate::blocking::run_blocking;
use bytes::Bytes;
use holdfast_executor::core::reader_memory::Charge;
use holdfast_raft_log::EntryId;
use holdfast_shard::entry::Body;
use holdfast_shard::unit::{self, Piece};

/// The most entries by which the search moves back at a time.
const WINDOW_MAX: u64 = 1024;

impl Feed {
    /// Returns the effects of the unit that ends at entry `last`. `parts_len` is `None` if an older
    /// version wrote it. The search then continues to the start of that leader's entries.
    ///
    /// The caller must hold the permit of the pool for large reads.
    pub async fn assemble(
        &self,
        last: EntryId,
        unit: u64,
        pieces: Vec<Piece>,
        parts_len: Option<u64>,
    ) -> Result<(Bytes, Charge)> {
        let len = unit::len_of(&pieces);
        check_room(len + parts_len.unwrap_or(len))?;
        let charge = self
            .pools
            .large
            .charge((len + parts_len.unwrap_or(len)) as usize + READING_BYTES);
        let (mut parts, mut found) = (Vec::new(), 0);
        let (mut end, mut window) = (last.index, 1);
        while end > 0 && parts_len.is_none_or(|len| found < len) {
            let first = self.group.purged().map_or(0, |id| id.index + 1);
            if end <= first {
                return Err(too_old(last.index));
            }
            let from = end.saturating_sub(window).max(first);
            let (more, has_start) = self.parts_in(from, end - 1, last, unit).await?;
            found += more.iter().map(|it| it.len() as u64).sum::<u64>();
            parts.extend(more.into_iter().rev());
            if has_start {
                break;
            }
            (end, window) = (from, WINDOW_MAX.min(2 * window));
        }
        parts.reverse();
        check_room(len)?;
        // The work continues if the read is cancelled, so it owns the charge.
        let (effects, mut charge) =
            run_blocking(move || Ok((unit::assemble(&pieces, parts), charge)))
                .await
                .map_err(unreadable)?;
        charge.set(len as usize);
        // The reply is another copy.
        check_room(len)?;
        effects
            .map(|it| (it, charge))
            .filter(|_| parts_len.is_none_or(|len| len == found))
            .ok_or_else(|| unreadable(format!("the parts of entry {} do not fit", last.index)))
    }

    /// Returns the unit's parts in the entries `from..=to`, and whether its start was reached.
    async fn parts_in(
        &self,
        mut from: u64,
        to: u64,
        last: EntryId,
        number: u64,
    ) -> Result<(Vec<Bytes>, bool)> {
        let (mut parts, mut has_start) = (Vec::new(), false);
        while from <= to {
            check_room(READING_BYTES as u64)?;
            for entry in self.entries(from, to, STEP_BYTES).await? {
                from = entry.index + 1;
                let mut is_earlier = (entry.term, entry.leader) != (last.term, last.leader);
                match self.decode(&entry)?.map(|it| it.body) {
                    Some(Body::Part { unit, content }) if unit == number => parts.push(content),
                    Some(Body::Unit { unit, .. } | Body::Abort(unit)) => {
                        is_earlier |= unit == number
                    }
                    _ => {}
                }
                if is_earlier {
                    parts.clear();
                    has_start = true;
                }
            }
            tokio::task::yield_now().await;
        }
        Ok((parts, has_start))
    }
}
