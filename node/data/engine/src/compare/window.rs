//! The interface through which a value lists its items.

use super::{Cursor, Range, values};
use crate::keyspace::entry::{Cold, Entry};
use crate::tier::may_be_cold;
use crate::value::{Type, ValueRef};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A section of a value, counted from 1, and an index in that section.
pub type Offset = (u64, u128);

const NO_LIMIT: Offset = (u64::MAX, u128::MAX);
/// Estimated time to fetch and hash a short byte string.
const PART_NS: usize = 30;
/// Only this many bytes at each end of a longer element are hashed, because an item is indivisible.
const END_BYTES: usize = 512 << 10;

/// The estimated time after which a fingerprint omits the remaining items. Without a member order,
/// the estimate depends only on the content.
const FINGERPRINT_NS: usize = 1_000_000;

/// Returns the fingerprint of a value, unless all its fields have expired, and the estimated time.
pub(crate) fn fingerprint(value: ValueRef<'_>, now_ms: u64) -> (Option<u16>, usize) {
    let range = Range {
        from: Cursor::START,
        to: Cursor::END,
        now_ms,
        has_member_order: false,
    };
    let mut window = Window::new(&range, FINGERPRINT_NS);
    window.is_fingerprint = true;
    values::list_items(value, &mut window);
    let len = match value {
        _ if window.stop.is_none() => 0,
        ValueRef::Str(text) => text.len(),
        ValueRef::List(_) | ValueRef::Zset(_) => value.elements(),
        ValueRef::Set(_) | ValueRef::Hash(_) | ValueRef::Stream(_) | ValueRef::Boxed(_) => 0,
    };
    let hash = |sum| xxh3_64_with_seed(&len.to_le_bytes(), sum) as u16;
    (window.sum.map(hash), FINGERPRINT_NS - window.left_ns)
}

/// Hashes those items of a value that are in a range.
///
/// A value opens its sections in a fixed order, and enters the items of each by ascending index.
/// Sections, indexes and bytes must depend only on content that the log determines. A range can
/// start at any offset, even one that the value no longer has.
pub struct Window {
    pub(super) range: Range,
    pub(super) is_fingerprint: bool,
    left_ns: usize,
    from: Offset,
    to: Offset,
    section: u64,
    /// The first item for which the budget did not suffice.
    stop: Option<Offset>,
    /// The hash of the current item so far.
    item: u64,
    sum: Option<u64>,
}

impl Window {
    pub(super) fn new(range: &Range, left_ns: usize) -> Window {
        Window {
            range: *range,
            is_fingerprint: false,
            left_ns,
            from: (0, 0),
            to: NO_LIMIT,
            section: 0,
            stop: None,
            item: 0,
            sum: None,
        }
    }

    /// Returns the digest of a key, unless it has no items in the range, and the offset at which
    /// the budget ran out, if it did.
    pub(super) fn digest(
        &mut self,
        key: u128,
        entry: &Entry,
        uses_fingerprints: bool,
    ) -> (Option<u64>, Option<Offset>) {
        if entry.expire_at_ms() < self.range.now_ms {
            return (None, None);
        }
        let within = |cursor: Cursor| (cursor.key == key).then_some(cursor.offset);
        self.from = within(self.range.from).unwrap_or((0, 0));
        self.to = within(self.range.to).unwrap_or(NO_LIMIT);
        (self.section, self.sum) = (0, None);
        match entry.value() {
            Ok(value) if uses_fingerprints && may_be_cold(value) => {
                self.add_fingerprint(fingerprint(value, self.range.now_ms))
            }
            Ok(value) => values::list_items(value, self),
            Err(Cold) => {
                // Charge what the other node may need, so that it can cover the same range.
                let location = entry.cold_location();
                let len = location.len as usize;
                let ns = if entry.ty() == Type::Str {
                    len / 6
                } else {
                    len * 6
                };
                self.add_fingerprint((Some(location.summary.fingerprint), ns.min(FINGERPRINT_NS)));
            }
        }
        let digest = self.sum.map(|sum| {
            let expiry = entry.expire_at_ms().to_le_bytes();
            let parts = [
                &key.to_le_bytes()[..],
                &expiry,
                entry.ty().name().as_bytes(),
            ];
            (parts.iter()).fold(sum, |hash, part| xxh3_64_with_seed(part, hash))
        });
        (digest, self.stop)
    }

    fn add_fingerprint(&mut self, (fingerprint, ns): (Option<u16>, usize)) {
        if let Some(fingerprint) = fingerprint {
            self.item(|window| window.add(&fingerprint.to_le_bytes()));
        }
        self.charge(ns);
    }

    pub(super) fn is_spent(&self) -> bool {
        self.left_ns == 0
    }

    /// Accounts for work other than hashing.
    pub fn charge(&mut self, ns: usize) {
        self.left_ns = self.left_ns.saturating_sub(ns);
    }

    /// Opens the next section. Returns the index at which to start, or `None` to skip it.
    pub fn section(&mut self) -> Option<u128> {
        self.section += 1;
        let is_wanted = self.stop.is_none() && (self.from.0..=self.to.0).contains(&self.section);
        is_wanted.then_some(self.from.max((self.section, 0)).1)
    }

    /// Returns whether no later section is wanted.
    pub(super) fn has_ended(&self) -> bool {
        self.stop.is_some() || self.section >= self.to.0
    }

    /// Starts an item. Returns `false` if the range ends before it.
    pub fn enter(&mut self, index: u128) -> bool {
        let offset = (self.section, index);
        if offset >= self.to {
            return false;
        }
        if self.is_spent() && offset > self.from {
            self.stop.get_or_insert(offset);
            return false;
        }
        self.item = xxh3_64_with_seed(&index.to_le_bytes(), self.section);
        true
    }

    /// Returns whether an item of the current section is in the range, regardless of the budget.
    pub(super) fn contains(&self, index: impl FnOnce() -> u128) -> bool {
        let is_whole = self.from.0 < self.section && self.section < self.to.0;
        is_whole || (self.from..self.to).contains(&(self.section, index()))
    }

    /// Starts an item whose hash does not depend on its index.
    pub(super) fn enter_unordered(&mut self) {
        self.item = 0;
    }

    /// Adds bytes to the current item.
    pub fn add(&mut self, bytes: &[u8]) {
        if bytes.len() > 2 * END_BYTES {
            self.add_numbers(&[bytes.len() as u64]);
            self.add(&bytes[..END_BYTES]);
            return self.add(&bytes[bytes.len() - END_BYTES..]);
        }
        self.charge(PART_NS + bytes.len() / 6);
        self.item = xxh3_64_with_seed(bytes, self.item);
        self.sum = Some(self.sum.unwrap_or(0).wrapping_add(self.item));
    }

    pub fn add_numbers(&mut self, numbers: &[u64]) {
        numbers.iter().for_each(|it| self.add(&it.to_le_bytes()));
    }

    /// Lists a section with one item.
    pub fn item(&mut self, add: impl FnOnce(&mut Window)) {
        if self.section() == Some(0) && self.enter(0) {
            add(self);
        }
    }

    /// Lists a section of `len` items. `add` is called with consecutive indexes.
    pub fn items(&mut self, len: usize, mut add: impl FnMut(&mut Window, usize)) {
        let Some(first) = self.section() else { return };
        for index in first..len as u128 {
            if !self.enter(index) {
                break;
            }
            add(self, index as usize);
        }
    }
}
