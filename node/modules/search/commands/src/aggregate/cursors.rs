//! `FT.AGGREGATE` cursors. A cursor holds the complete result of one aggregation, so all its pages
//! reflect the same state of the data.

use std::collections::BTreeMap;

use holdfast_aggregate::{Output, Result, Row};
use holdfast_engine::Rng;

use crate::query::reader::Format;

const CURSORS_MAX: usize = 1024;
pub(crate) const CURSORS_OF_INDEX_MAX: usize = 128;
/// Memory limit for all cursors combined.
const BYTES_MAX: usize = 1 << 30;
/// Number of rows of closed cursors to free per call of `expire`.
const FREED_ROWS: usize = 512;
/// Maximum number of closed cursors waiting to be freed incrementally. Any further cursor is freed
/// immediately.
const ENDED_MAX: usize = 8;

pub(crate) struct Cursor {
    pub db: u16,
    pub index: Vec<u8>,
    pub user: Vec<u8>,
    pub idle_ms_max: u64,
    pub(super) pages: Pages,
}

impl Cursor {
    pub fn allocated_bytes(&self) -> usize {
        size_of::<Cursor>()
            + self.index.len()
            + self.user.len()
            + allocated_bytes(&self.pages.output)
    }
}

/// Rows that have not been sent yet.
pub(super) struct Pages {
    pub output: Output,
    pub format: Format,
    pub page_rows: usize,
    /// [`Row::counted`] of the last row sent.
    pub counted: usize,
}

#[derive(Default)]
pub(crate) struct Cursors {
    /// The open cursors by id, each with its expiry time.
    open: BTreeMap<u64, (Cursor, u64)>,
    /// A lower bound on the next expiry time.
    due_ms: u64,
    ended: Vec<Output>,
    /// The [`allocated_bytes`] of the open cursors.
    open_bytes: usize,
}

/// Estimates the memory of rows, including spare capacity and the allocator's rounding.
fn allocated_bytes(output: &Output) -> usize {
    let spare_rows = output.rows.capacity() - output.rows.len();
    output.memory + output.memory / 4 + spare_rows * size_of::<Row>()
}

impl Cursors {
    /// Returns an unused id for a new cursor, or an error if the cursor would exceed a limit.
    /// Cursors take at most as much memory as the `room` that they leave.
    pub(super) fn reserve(&self, cursor: &Cursor, room: usize, rng: &mut Rng) -> Result<u64> {
        if self.count(cursor.db, &cursor.index) >= CURSORS_OF_INDEX_MAX {
            return Err("Too many cursors allocated for index".into());
        }
        if self.len() >= CURSORS_MAX {
            return Err("Too many cursors allocated".into());
        }
        let all = self.open.values().map(|it| &it.0).chain([cursor]);
        if all.map(|it| it.pages.output.memory).sum::<usize>() > BYTES_MAX {
            return Err(format!("Cursors cannot hold more than {BYTES_MAX} bytes"));
        }
        let bytes = self.open_bytes + cursor.allocated_bytes();
        crate::query::check_room(bytes, room.max(holdfast_resp::UNCHECKED_BYTES))?;
        let mut id = 1 + rng.below(i32::MAX as u64 - CURSORS_MAX as u64);
        while self.open.contains_key(&id) {
            id += 1;
        }
        Ok(id)
    }

    pub(super) fn put(&mut self, id: u64, cursor: Cursor, now_ms: u64) {
        let expires_ms = now_ms.saturating_add(cursor.idle_ms_max);
        self.due_ms = self.due_ms.min(expires_ms);
        self.open_bytes += cursor.allocated_bytes();
        self.open.insert(id, (cursor, expires_ms));
    }

    /// Removes and returns an unexpired cursor. A cursor is visible only to the user who created
    /// it.
    pub(super) fn take(&mut self, id: u64, user: &[u8], now_ms: u64) -> Option<Cursor> {
        (self.open.get(&id))
            .filter(|(cursor, expires_ms)| cursor.user == user && now_ms < *expires_ms)?;
        let (cursor, _) = self.open.remove(&id)?;
        self.open_bytes -= cursor.allocated_bytes();
        Some(cursor)
    }

    /// Closes a cursor and queues its rows to be freed incrementally.
    pub(super) fn end(&mut self, cursor: Cursor) {
        if self.ended.len() < ENDED_MAX {
            self.ended.push(cursor.pages.output);
        }
    }

    fn end_all(&mut self, ends: impl Fn(&Cursor, u64) -> bool) -> usize {
        let ended = self.open.extract_if(.., |_, it| ends(&it.0, it.1));
        let ended: Vec<Cursor> = ended.map(|it| it.1.0).collect();
        let count = ended.len();
        for cursor in ended {
            self.open_bytes -= cursor.allocated_bytes();
            self.end(cursor);
        }
        count
    }

    /// Closes the cursors whose idle timeout has passed, and returns their number. Cheap if none is
    /// due.
    pub fn expire(&mut self, now_ms: u64) -> usize {
        if let Some(output) = self.ended.last_mut() {
            (0..FREED_ROWS).for_each(|_| drop(output.take_row()));
            self.ended.pop_if(|it| it.rows.is_empty());
        }
        if now_ms < self.due_ms {
            return 0;
        }
        let count = self.end_all(|_, expires_ms| expires_ms <= now_ms);
        self.due_ms = self.open.values().map(|it| it.1).min().unwrap_or(u64::MAX);
        count
    }

    pub fn drop_index(&mut self, db: u16, name: &[u8]) {
        self.end_all(|it, _| it.db == db && it.index == name);
    }

    pub fn count(&self, db: u16, name: &[u8]) -> usize {
        let all = self.open.values();
        all.filter(|it| it.0.db == db && it.0.index == name).count()
    }

    pub fn allocated_bytes(&self) -> usize {
        self.open_bytes + self.ended.iter().map(allocated_bytes).sum::<usize>()
    }

    pub fn len(&self) -> usize {
        self.open.len()
    }
}
