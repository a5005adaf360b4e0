//! The value of a hash key: a listpack of alternating fields and values while small, a record table
//! when large.
//!
//! A small hash with a long element or an expiring field is a [packed table](super::packed_table),
//! in the layout of [`hash_pack`]. Conversions only go from a plain listpack to a packed table to a
//! record table.
//!
//! An expired field is hidden from clients but stays stored until an effect deletes it. Methods
//! that read fields for a client take the current time and skip expired fields. Pass [`ALL_FIELDS`]
//! as the time to include them.

use std::sync::Arc;

use super::hash_pack::{self, FIELDS_MAX};
use super::limits::TypeLimits;
use super::listpack::{ENTRY_OVERHEAD_MAX, Elem, ElemSet, Listpack, MAX_BYTES};
use super::packed::PackedBox;
use super::packed_table::{self, BYTES_MAX, is_marked};
use super::record_table::{self, Put, RecordTable};
use crate::keyspace::due::NEVER;
use crate::rng::Rng;
use holdfast_heap::{Mover, Relocate};
use smallvec::SmallVec;

/// Sentinel for the current time that makes expired fields visible.
pub const ALL_FIELDS: u64 = 0;

/// Sentinel expiry time of a field that never expires.
pub const NO_EXPIRY: u64 = NEVER;

/// The value of a hash key. Fields are unique.
#[derive(Debug, Clone)]
pub enum HashValue {
    /// Fields in insertion order: a plain listpack or a packed table. See
    /// [`as_listpack`](Self::as_listpack).
    Pack(Listpack),
    Table(PackedBox<RecordTable>),
}

/// How setting a field affects its expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldTtl {
    Clear,
    /// Keep the current expiry, unless it has already passed.
    Keep,
    /// Expire at this time, in Unix milliseconds.
    At(u64),
}

/// The outcome of setting a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldSet {
    /// The field did not exist.
    Added,
    Replaced,
    /// The field existed but had expired, so clients see it as new.
    ReplacedExpired,
}

/// A field's name, value and expiry time ([`NO_EXPIRY`] if it has none).
pub type Field<'a> = (Elem<'a>, Elem<'a>, u64);

#[inline]
fn is_live(expire_at_ms: u64, now_ms: u64) -> bool {
    expire_at_ms >= now_ms
}

/// Returns the position of the first field and the number of elements per field, in a plain
/// listpack or a packed table.
#[inline]
fn layout(lp: &Listpack) -> (Option<usize>, usize) {
    match is_marked(lp) {
        true => (hash_pack::first(lp), hash_pack::STRIDE),
        false => (lp.first(), 2),
    }
}

/// Returns the value at position `at`, and the expiry time of its field.
#[inline]
fn value_at(lp: &Listpack, at: usize) -> (Elem<'_>, u64) {
    match is_marked(lp) {
        true => hash_pack::value_at(lp, at),
        false => (lp.get(at), NEVER),
    }
}

/// Returns `true` if a field and its value are short enough for a plain listpack.
#[inline]
fn fits(lp: &Listpack, field: &[u8], value: &[u8], limits: &TypeLimits) -> bool {
    field.len().max(value.len()) <= limits.hash_value
        && lp.byte_len() + field.len() + value.len() <= MAX_BYTES
}

impl FieldTtl {
    /// Returns the new expiry of a field whose old one is `old` (`None` if the field is new).
    #[inline]
    fn applied_to(self, old: Option<u64>, now_ms: u64) -> u64 {
        match (self, old) {
            (FieldTtl::At(at), _) => at.min(NEVER - 1),
            (FieldTtl::Keep, Some(at)) if is_live(at, now_ms) => at,
            _ => NEVER,
        }
    }
}

impl Default for HashValue {
    fn default() -> Self {
        Self::new()
    }
}

impl HashValue {
    /// Creates an empty hash in the listpack encoding.
    pub fn new() -> Self {
        HashValue::Pack(Listpack::new())
    }

    /// Creates a hash from an untrusted listpack of fields and values.
    ///
    /// # Errors
    /// Fails if the number of elements is odd or a field is duplicated.
    pub fn from_listpack(lp: Listpack, limits: &TypeLimits) -> Result<Self, &'static str> {
        let n = lp.len();
        if !n.is_multiple_of(2) {
            return Err("hash listpack with an odd number of elements");
        }
        if lp.has_duplicates(2) {
            return Err("hash listpack with a duplicate field");
        }
        let is_small =
            n / 2 <= limits.hash_entries && lp.iter().all(|e| e.byte_len() <= limits.hash_value);
        let mut hash = HashValue::Pack(lp);
        if !is_small {
            hash.leave_listpack(n / 2, limits);
        }
        Ok(hash)
    }

    /// Returns the listpack of alternating fields and values, if the hash has Valkey's `listpack`
    /// encoding.
    #[inline]
    pub fn as_listpack(&self) -> Option<&Listpack> {
        match self {
            HashValue::Pack(lp) if !is_marked(lp) => Some(lp),
            _ => None,
        }
    }

    /// Returns the name reported by `OBJECT ENCODING`.
    pub fn encoding(&self) -> &'static str {
        self.as_listpack().map_or("hashtable", |_| "listpack")
    }

    /// Returns the number of fields, including expired ones.
    pub fn len(&self) -> usize {
        match self {
            HashValue::Pack(lp) if is_marked(lp) => hash_pack::len(lp),
            HashValue::Pack(lp) => lp.len() / 2,
            HashValue::Table(t) => t.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.as_listpack()
            .map_or_else(|| self.len() == 0, Listpack::is_empty)
    }

    /// Returns the value and the expiry time of `field`, unless it is missing or expired.
    #[inline]
    pub(super) fn find(&self, field: &[u8], now_ms: u64) -> Option<(Elem<'_>, u64)> {
        let (value, expire_at_ms, _) = self.locate(field, now_ms)?;
        Some((value, expire_at_ms))
    }

    /// Like [`find`](Self::find), but also returns the value's position in a plain listpack.
    #[inline]
    pub(super) fn locate(
        &self,
        field: &[u8],
        now_ms: u64,
    ) -> Option<(Elem<'_>, u64, Option<usize>)> {
        let mut position = None;
        let found = match self {
            HashValue::Pack(lp) => {
                let (first, stride) = layout(lp);
                let at = lp.next(lp.find(field, first, stride)?)?;
                position = (!is_marked(lp)).then_some(at);
                value_at(lp, at)
            }
            HashValue::Table(t) => t.get(field).map(|r| (Elem::Str(r.value), r.expire_at_ms))?,
        };
        is_live(found.1, now_ms).then_some((found.0, found.1, position))
    }

    /// Returns the value of `field`, unless it is missing or expired.
    #[inline]
    pub fn get(&self, field: &[u8], now_ms: u64) -> Option<Elem<'_>> {
        self.find(field, now_ms).map(|(value, _)| value)
    }

    /// Calls `visit` with each of `fields` and the result of [`get`](Self::get) for it.
    #[inline]
    pub fn get_each(
        &self,
        fields: &[&[u8]],
        now_ms: u64,
        mut visit: impl FnMut(&[u8], Option<Elem<'_>>),
    ) {
        let (HashValue::Pack(lp), ElemSet::SEARCHES_MIN..) = (self, fields.len()) else {
            return fields.iter().for_each(|it| visit(it, self.get(it, now_ms)));
        };
        let mut wanted = ElemSet::with_capacity(fields.len());
        let numbers = fields.iter().map(|it| wanted.number(Elem::Str(it)));
        let numbers: SmallVec<_, 16> = numbers.collect();
        let mut values: SmallVec<_, 16> = smallvec::from_elem(None, wanted.len());
        lp.find_all(&wanted, layout(lp), |number, at| {
            let (value, expire_at_ms) = value_at(lp, at);
            values[number] = is_live(expire_at_ms, now_ms).then_some(value);
        });
        for (field, number) in fields.iter().zip(numbers) {
            visit(field, values[number]);
        }
    }

    /// Returns the value of `field`, even an expired one, if replies can share it.
    pub(crate) fn shared_value(&self, field: &[u8]) -> Option<&Arc<Vec<u8>>> {
        match self {
            HashValue::Pack(_) => None,
            HashValue::Table(t) => t.shared_value(field),
        }
    }

    /// Returns `true` if `field` exists and has not expired.
    pub fn contains(&self, field: &[u8], now_ms: u64) -> bool {
        self.expiry(field, now_ms).is_some()
    }

    /// Returns the expiry time of `field` ([`NO_EXPIRY`] if it has none), or `None` if it is
    /// missing or expired.
    pub fn expiry(&self, field: &[u8], now_ms: u64) -> Option<u64> {
        self.find(field, now_ms).map(|(_, at)| at)
    }

    /// Converts to a record table.
    fn make_table(&mut self, capacity: usize) {
        if let HashValue::Pack(_) = self {
            let mut table = RecordTable::with_capacity(capacity.max(self.len()));
            for (field, value, at) in self.iter() {
                table.put(field.bytes(&mut None), value.bytes(&mut None), at);
            }
            table.noted = self.noted();
            *self = HashValue::Table(PackedBox::new(table));
        }
    }

    /// Converts a plain listpack to a packed table, or to a record table if it is too large.
    fn pack_table(&mut self) {
        match self.as_listpack() {
            Some(lp) if lp.len() / 2 <= FIELDS_MAX && lp.byte_len() <= BYTES_MAX => {
                *self = HashValue::Pack(hash_pack::new(self.iter()));
                self.unpack_if_oversized();
            }
            Some(_) => self.make_table(0),
            None => {}
        }
    }

    fn unpack_if_oversized(&mut self) {
        if matches!(self, HashValue::Pack(lp) if is_marked(lp) && hash_pack::is_oversized(lp)) {
            self.make_table(0);
        }
    }

    /// Converts to the `hashtable` encoding, in a form that suits at least `fields` fields.
    pub fn leave_listpack(&mut self, fields: usize, limits: &TypeLimits) {
        if fields > limits.hash_entries.min(FIELDS_MAX) {
            self.make_table(fields);
        } else {
            self.pack_table();
        }
    }

    /// Converts ahead of time if setting `pairs` would exceed the limits of the current form.
    pub fn prepare<'a>(
        &mut self,
        pairs: impl ExactSizeIterator<Item = &'a [u8]>,
        limits: &TypeLimits,
    ) {
        let HashValue::Pack(lp) = self else {
            return;
        };
        let fields = pairs.len() / 2;
        let lengths = pairs.map(<[u8]>::len);
        let (bytes, longest) = lengths.fold((0, 0), |(sum, max), n| (sum + n, n.max(max)));
        let stays_plain = !is_marked(lp)
            && fields <= limits.hash_entries
            && longest <= limits.hash_value
            && lp.byte_len() + bytes <= MAX_BYTES;
        if stays_plain {
            return;
        }
        if bytes > BYTES_MAX {
            self.make_table(fields);
        } else {
            self.leave_listpack(fields, limits);
        }
    }

    /// Sets `field` and clears its expiry. Returns `true` if the field is new.
    pub fn set(&mut self, field: &[u8], value: &[u8], limits: &TypeLimits) -> bool {
        self.put(field, value, FieldTtl::Clear, ALL_FIELDS, limits) == FieldSet::Added
    }

    /// Sets fields and clears their expiry. Calls `on_expired` for each field that had expired, and
    /// returns the number of fields that are new to clients.
    pub fn set_all<'a>(
        &mut self,
        pairs: &[[&'a [u8]; 2]],
        now_ms: u64,
        limits: &TypeLimits,
        mut on_expired: impl FnMut(&'a [u8]),
    ) -> usize {
        self.prepare(pairs.as_flattened().iter().copied(), limits);
        if let HashValue::Table(table) = self {
            table.reserve(pairs);
        } else if pairs.len() >= ElemSet::SEARCHES_MIN
            && let Some(added) = self.set_all_packed(pairs, limits)
        {
            return added;
        }
        let mut added = 0;
        for [field, value] in pairs {
            let set = self.put(field, value, FieldTtl::Clear, now_ms, limits);
            added += usize::from(set != FieldSet::Replaced);
            if set == FieldSet::ReplacedExpired {
                on_expired(field);
            }
        }
        added
    }

    /// Sets the fields of a prepared hash in one pass, and returns the number of new ones. Does
    /// nothing and returns `None` if a field has an expiry or the hash might change its form.
    fn set_all_packed(&mut self, pairs: &[[&[u8]; 2]], limits: &TypeLimits) -> Option<usize> {
        let len = self.len();
        let (false, HashValue::Pack(lp)) = (self.has_expiring(), self) else {
            return None;
        };
        let (fields_max, bytes_max) = match is_marked(lp) {
            true => (limits.hash_entries.min(FIELDS_MAX), BYTES_MAX),
            false => (limits.hash_entries, MAX_BYTES),
        };
        let (first, stride) = layout(lp);
        let (mut fields, mut bytes) = (ElemSet::with_capacity(pairs.len()), lp.byte_len());
        let mut values = SmallVec::<_, 16>::with_capacity(pairs.len());
        for [field, value] in pairs {
            bytes += field.len() + value.len() + stride * ENTRY_OVERHEAD_MAX;
            match values.get_mut(fields.number(Elem::Str(field))) {
                Some(earlier) => *earlier = Some(*value),
                None => values.push(Some(*value)),
            }
        }
        let mut found = SmallVec::<_, 16>::new();
        lp.find_all(&fields, (first, stride), |number, at| {
            found.push((number, at))
        });
        let added = fields.len() - found.len();
        if len + added > fields_max || bytes > bytes_max {
            return None;
        }
        // Replace from the back, so that the remaining positions stay valid.
        for &(number, at) in found.iter().rev() {
            lp.replace(at, values[number].take().expect("fields are unique"));
        }
        let new = fields.as_slice().iter().zip(values);
        let new =
            new.filter_map(|(field, value)| Some([*field, Elem::Str(value?), hash_pack::UNSET]));
        lp.extend(new.flat_map(|elements| elements.into_iter().take(stride)));
        Some(added)
    }

    /// Replaces the value of `field`, which [`locate`](Self::locate) has just found at `at`. Does
    /// nothing and returns `false` if the hash would have to change its form.
    pub(super) fn replace_at(
        &mut self,
        at: usize,
        field: &[u8],
        value: &[u8],
        limits: &TypeLimits,
    ) -> bool {
        if let HashValue::Pack(lp) = self
            && fits(lp, field, value, limits)
        {
            lp.replace(at, value);
            return true;
        }
        false
    }

    /// Sets `field`, updating its expiry according to `ttl`.
    #[inline]
    pub fn put(
        &mut self,
        field: &[u8],
        value: &[u8],
        ttl: FieldTtl,
        now_ms: u64,
        limits: &TypeLimits,
    ) -> FieldSet {
        if let HashValue::Pack(lp) = self
            && !is_marked(lp)
        {
            let large = !fits(lp, field, value, limits) || matches!(ttl, FieldTtl::At(_));
            if !large {
                if let Some(at) = lp.find(field, lp.first(), 2) {
                    let at = lp.next(at).expect("a value follows its field");
                    lp.replace(at, value);
                    return FieldSet::Replaced;
                }
                lp.push_pair(field, value);
                if lp.len() / 2 > limits.hash_entries {
                    self.make_table(0);
                }
                return FieldSet::Added;
            }
        }
        if field.len() + value.len() > BYTES_MAX {
            self.make_table(0);
        } else {
            self.pack_table();
        }
        let expiry = |old| ttl.applied_to(old, now_ms);
        let put = match self {
            HashValue::Pack(lp) => {
                let put = hash_pack::put_with(lp, field, value, expiry);
                if hash_pack::len(lp) > limits.hash_entries || hash_pack::is_oversized(lp) {
                    self.make_table(0);
                }
                put
            }
            HashValue::Table(table) => table.put_with(field, value, expiry),
        };
        match put {
            Put::Added => FieldSet::Added,
            Put::Replaced(at) if is_live(at, now_ms) => FieldSet::Replaced,
            Put::Replaced(_) => FieldSet::ReplacedExpired,
        }
    }

    /// Adds a field without copying a huge value. `record` holds the field's name, which has
    /// `field_len` bytes, followed by the value. Returns `false` if the field existed.
    pub fn load_long(
        &mut self,
        record: Vec<u8>,
        field_len: usize,
        ttl: FieldTtl,
        limits: &TypeLimits,
    ) -> bool {
        let (field, value) = record.split_at(field_len);
        if value.len() > limits.hash_value || self.as_listpack().is_none() {
            self.make_table(0);
        }
        let HashValue::Table(table) = self else {
            return self.put(field, value, ttl, ALL_FIELDS, limits) == FieldSet::Added;
        };
        let expire_at_ms = ttl.applied_to(None, ALL_FIELDS);
        table.put_owned(record, field_len, expire_at_ms) == Put::Added
    }

    /// Sets the expiry of an existing field ([`NO_EXPIRY`] removes it), converting to the
    /// `hashtable` encoding if necessary.
    pub fn set_expiry(&mut self, field: &[u8], expire_at_ms: u64) {
        if expire_at_ms != NEVER {
            self.pack_table();
        }
        match self {
            HashValue::Pack(lp) if is_marked(lp) => hash_pack::set_expiry(lp, field, expire_at_ms),
            HashValue::Pack(_) => {}
            HashValue::Table(t) => _ = t.set_expiry(field, expire_at_ms),
        }
        self.unpack_if_oversized();
    }

    /// Removes `field` unless it has expired. Returns `true` if it was removed.
    pub fn remove(&mut self, field: &[u8], now_ms: u64) -> bool {
        if now_ms != ALL_FIELDS && self.has_expiring() && !self.contains(field, now_ms) {
            return false;
        }
        match self {
            HashValue::Pack(lp) => {
                let (first, stride) = layout(lp);
                let found = lp.find(field, first, stride);
                found.map(|at| lp.remove(at, stride)).is_some()
            }
            HashValue::Table(t) => t.remove(field).is_some(),
        }
    }

    /// Removes up to about `max` expired fields and returns their names.
    pub(crate) fn take_expired(&mut self, now_ms: u64, max: usize) -> Vec<Box<[u8]>> {
        match self {
            HashValue::Pack(lp) if is_marked(lp) => hash_pack::take_expired(lp, now_ms, max),
            HashValue::Pack(_) => Vec::new(),
            HashValue::Table(t) => t.take_expired(now_ms, max),
        }
    }

    /// Returns `true` if `field` is still stored but has expired.
    pub(crate) fn has_expired(&self, field: &[u8], now_ms: u64) -> bool {
        let expiry = self.expiry(field, ALL_FIELDS);
        expiry.is_some_and(|at| !is_live(at, now_ms))
    }

    /// Returns expired fields, including those that [`take_expired`](Self::take_expired) would not
    /// remove yet. Examines about `max` fields.
    pub(crate) fn first_expired(&self, now_ms: u64, max: usize) -> Vec<Box<[u8]>> {
        match self {
            HashValue::Pack(lp) if is_marked(lp) => hash_pack::expiring_before(lp, now_ms, max),
            HashValue::Pack(_) => Vec::new(),
            HashValue::Table(t) => t.expired(now_ms, max),
        }
    }

    /// Returns the names of all expired fields.
    pub(crate) fn expired(&self, now_ms: u64) -> Vec<Box<[u8]>> {
        if !self.has_expiring() {
            return Vec::new();
        }
        let expired = self.iter().filter(|(.., at)| !is_live(*at, now_ms));
        expired.map(|(field, ..)| field.to_boxed()).collect()
    }

    /// Removes all expired fields and returns their number.
    pub(crate) fn drop_expired(&mut self, now_ms: u64) -> usize {
        /// Limits the names that are copied at a time.
        const BATCH: usize = 1024;
        let before = self.len();
        while !self.take_expired(now_ms, BATCH).is_empty() {}
        for field in self.expired(now_ms) {
            self.remove(&field, ALL_FIELDS);
        }
        before - self.len()
    }

    /// Returns `true` if any field has an expiry, even one that has passed.
    #[inline]
    pub fn has_expiring(&self) -> bool {
        match self {
            HashValue::Pack(lp) => is_marked(lp) && hash_pack::expiring(lp).next().is_some(),
            HashValue::Table(t) => t.expiring_len() > 0,
        }
    }

    /// Returns the time at which fields are next due for expiry, or [`NO_EXPIRY`] if no field has
    /// one.
    #[inline]
    pub(crate) fn next_due(&self) -> u64 {
        match self {
            HashValue::Pack(lp) if is_marked(lp) => hash_pack::next_due(lp),
            HashValue::Pack(_) => NEVER,
            HashValue::Table(t) => t.next_due(),
        }
    }

    /// Returns the time under which this hash is registered in the keyspace's field expiry index,
    /// or [`NO_EXPIRY`] if it is not registered.
    #[inline]
    pub(crate) fn noted(&self) -> u64 {
        match self {
            HashValue::Pack(lp) if is_marked(lp) => hash_pack::noted(lp),
            HashValue::Pack(_) => NEVER,
            HashValue::Table(t) => t.noted,
        }
    }

    /// Sets the value returned by [`noted`](Self::noted).
    pub(crate) fn set_noted(&mut self, at_ms: u64) {
        match self {
            HashValue::Pack(lp) if is_marked(lp) => hash_pack::set_noted(lp, at_ms),
            HashValue::Pack(_) => {}
            HashValue::Table(t) => t.noted = at_ms,
        }
    }

    /// Returns `true` if the keyspace's field expiry index needs an update: the hash has expiring
    /// fields but is not registered, no longer has any, or is due earlier than registered.
    #[inline]
    pub(crate) fn needs_expiry_index_update(&self) -> bool {
        let (due, noted) = (self.next_due(), self.noted());
        due < noted || (due == NEVER && noted != NEVER)
    }

    /// Returns a uniformly random field, which may be expired.
    pub fn random(&self, rng: &mut Rng) -> Option<Field<'_>> {
        match self {
            HashValue::Pack(lp) if is_marked(lp) => {
                hash_pack::iter_from(lp, rng.index(self.len())).next()
            }
            HashValue::Pack(lp) => {
                Iter::Pack(lp.iter_from(lp.seek(2 * rng.index(self.len())))).next()
            }
            HashValue::Table(t) => t
                .random(rng)
                .map(|r| (Elem::Str(r.key), Elem::Str(r.value), r.expire_at_ms)),
        }
    }

    /// Iterates over all fields, including expired ones.
    pub fn iter(&self) -> Iter<'_> {
        match self {
            HashValue::Pack(lp) if is_marked(lp) => Iter::PackedTable(hash_pack::iter_from(lp, 0)),
            HashValue::Pack(lp) => Iter::Pack(lp.iter()),
            HashValue::Table(t) => Iter::Table(t.iter()),
        }
    }

    /// Iterates over the unexpired fields.
    pub fn live(&self, now_ms: u64) -> impl Iterator<Item = (Elem<'_>, Elem<'_>)> {
        self.iter()
            .filter(move |(_, _, at)| is_live(*at, now_ms))
            .map(|(field, value, _)| (field, value))
    }

    /// Visits the same fields as [`live`](Self::live), with one loop for each encoding.
    #[inline]
    pub fn each_live(&self, now_ms: u64, mut visit: impl FnMut(Elem<'_>, Elem<'_>)) {
        match self.iter() {
            Iter::Pack(mut elems) => {
                while let (Some(field), Some(value)) = (elems.next(), elems.next()) {
                    visit(field, value);
                }
            }
            Iter::PackedTable(fields) => {
                for (field, value, _) in fields.filter(|it| is_live(it.2, now_ms)) {
                    visit(field, value);
                }
            }
            Iter::Table(records) => {
                for record in records {
                    if is_live(record.expire_at_ms, now_ms) {
                        visit(Elem::Str(record.key), Elem::Str(record.value));
                    }
                }
            }
        }
    }

    /// Runs one scan step, calling `report` for each unexpired field. Returns the next cursor, or 0
    /// when done.
    pub fn scan(
        &self,
        cursor: u64,
        now_ms: u64,
        mut report: impl FnMut(Elem<'_>, Elem<'_>),
    ) -> u64 {
        match self {
            HashValue::Pack(lp) if is_marked(lp) => {
                let (selects, next) = packed_table::scan_step(cursor, self.len());
                for (f, v) in self.live(now_ms).filter(|(f, _)| selects(*f)) {
                    report(f, v);
                }
                next
            }
            HashValue::Pack(_) => {
                for (f, v, _) in self.iter() {
                    report(f, v);
                }
                0
            }
            HashValue::Table(t) => t.scan(cursor, |r| {
                if is_live(r.expire_at_ms, now_ms) {
                    report(Elem::Str(r.key), Elem::Str(r.value));
                }
            }),
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        match self {
            HashValue::Pack(lp) => lp.memory(),
            HashValue::Table(t) => t.memory(),
        }
    }

    pub(super) fn discard(&mut self, elements: usize) -> bool {
        match self {
            HashValue::Table(table) => table.discard(elements),
            HashValue::Pack(_) => false,
        }
    }
}

/// Iterator over a hash's fields.
pub enum Iter<'a> {
    /// Listpack encoding.
    Pack(super::listpack::Iter<'a>),
    PackedTable(hash_pack::Iter<'a>),
    /// Table encoding.
    Table(record_table::Iter<'a>),
}

impl<'a> Iterator for Iter<'a> {
    type Item = Field<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Iter::Pack(it) => Some((it.next()?, it.next()?, NEVER)),
            Iter::PackedTable(it) => it.next(),
            Iter::Table(it) => it
                .next()
                .map(|r| (Elem::Str(r.key), Elem::Str(r.value), r.expire_at_ms)),
        }
    }
}

impl Relocate for HashValue {
    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            HashValue::Pack(it) => it.relocate(mover),
            HashValue::Table(it) => it.relocate(mover),
        }
    }
}

#[cfg(test)]
mod tests;
