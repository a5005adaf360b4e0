//! The value of a hash key: a listpack of alternating fields and values while small, a record table
//! when large.
//!
//! Only the table encoding supports field expiry. An expired field is hidden from clients but stays
//! stored until an effect deletes it. Methods that read fields for a client take the current time
//! and skip expired fields. Pass [`ALL_FIELDS`] as the time to include them.

use super::limits::TypeLimits;
use super::listpack::{Elem, Listpack, MAX_BYTES};
use super::packed::PackedBox;
use super::record_table::{self, Put, RecordTable};
use crate::keyspace::due::NEVER;
use crate::rng::Rng;

/// Sentinel for the current time that makes expired fields visible.
pub const ALL_FIELDS: u64 = 0;

/// Sentinel expiry time of a field that never expires.
pub const NO_EXPIRY: u64 = NEVER;

/// The value of a hash key. Fields are unique.
#[derive(Debug, Clone)]
pub enum HashValue {
    /// Small encoding: alternating fields and values, in insertion order.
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
            hash.make_table(0);
        }
        Ok(hash)
    }

    /// Returns the name reported by `OBJECT ENCODING`.
    pub fn encoding(&self) -> &'static str {
        match self {
            HashValue::Pack(_) => "listpack",
            HashValue::Table(_) => "hashtable",
        }
    }

    /// Returns the number of fields, including expired ones.
    pub fn len(&self) -> usize {
        match self {
            HashValue::Pack(lp) => lp.len() / 2,
            HashValue::Table(t) => t.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        match self {
            HashValue::Pack(lp) => lp.is_empty(),
            HashValue::Table(t) => t.is_empty(),
        }
    }

    /// Returns the value of `field`, unless it is missing or expired.
    #[inline]
    pub fn get(&self, field: &[u8], now_ms: u64) -> Option<Elem<'_>> {
        match self {
            HashValue::Pack(lp) => {
                let at = lp.find(field, lp.first(), 2)?;
                Some(lp.get(lp.next(at)?))
            }
            HashValue::Table(t) => t
                .get(field)
                .filter(|r| is_live(r.expire_at_ms, now_ms))
                .map(|r| Elem::Str(r.value)),
        }
    }

    /// Returns `true` if `field` exists and has not expired.
    pub fn contains(&self, field: &[u8], now_ms: u64) -> bool {
        self.expiry(field, now_ms).is_some()
    }

    /// Returns the expiry time of `field` ([`NO_EXPIRY`] if it has none), or `None` if it is
    /// missing or expired.
    pub fn expiry(&self, field: &[u8], now_ms: u64) -> Option<u64> {
        match self {
            HashValue::Pack(lp) => lp.find(field, lp.first(), 2).map(|_| NEVER),
            HashValue::Table(t) => t
                .get(field)
                .map(|r| r.expire_at_ms)
                .filter(|at| is_live(*at, now_ms)),
        }
    }

    /// Converts to the table encoding.
    pub fn make_table(&mut self, capacity: usize) {
        if let HashValue::Pack(lp) = self {
            let mut table = RecordTable::with_capacity(capacity.max(lp.len() / 2));
            let mut it = lp.iter();
            while let (Some(f), Some(v)) = (it.next(), it.next()) {
                table.put(f.bytes(&mut None), v.bytes(&mut None), NEVER);
            }
            *self = HashValue::Table(PackedBox::new(table));
        }
    }

    /// Converts to the table encoding ahead of time if setting `pairs` would exceed the listpack
    /// limits.
    pub fn prepare<'a>(
        &mut self,
        pairs: impl ExactSizeIterator<Item = &'a [u8]>,
        limits: &TypeLimits,
    ) {
        let HashValue::Pack(lp) = self else {
            return;
        };
        let fields = pairs.len() / 2;
        let mut bytes = 0;
        let large = fields > limits.hash_entries
            || pairs.into_iter().any(|s| {
                bytes += s.len();
                s.len() > limits.hash_value
            })
            || lp.byte_len() + bytes > MAX_BYTES;
        if large {
            self.make_table(fields);
        }
    }

    /// Sets `field` and clears its expiry. Returns `true` if the field is new.
    pub fn set(&mut self, field: &[u8], value: &[u8], limits: &TypeLimits) -> bool {
        self.put(field, value, FieldTtl::Clear, ALL_FIELDS, limits) == FieldSet::Added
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
        if let HashValue::Pack(lp) = self {
            let large = field.len() > limits.hash_value
                || value.len() > limits.hash_value
                || lp.byte_len() + field.len() + value.len() > MAX_BYTES
                || matches!(ttl, FieldTtl::At(_));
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
            self.make_table(0);
        }
        let HashValue::Table(table) = self else {
            unreachable!("hash was just converted to a table");
        };
        let put = table.put_with(field, value, |old| match (ttl, old) {
            (FieldTtl::At(at), _) => at.min(NEVER - 1),
            (FieldTtl::Keep, Some(at)) if is_live(at, now_ms) => at,
            _ => NEVER,
        });
        match put {
            Put::Added => FieldSet::Added,
            Put::Replaced(at) if is_live(at, now_ms) => FieldSet::Replaced,
            Put::Replaced(_) => FieldSet::ReplacedExpired,
        }
    }

    /// Adds a field without copying its long value. `record` holds the field's name, which has
    /// `field_len` bytes, followed by the value. Returns `false` if the field existed.
    pub fn load_long(
        &mut self,
        record: Vec<u8>,
        field_len: usize,
        ttl: FieldTtl,
        limits: &TypeLimits,
    ) -> bool {
        let (field, value) = record.split_at(field_len);
        if value.len() > limits.hash_value {
            self.make_table(0);
        }
        let HashValue::Table(table) = self else {
            return self.put(field, value, ttl, ALL_FIELDS, limits) == FieldSet::Added;
        };
        let expire_at_ms = match ttl {
            FieldTtl::At(at) => at.min(NEVER - 1),
            FieldTtl::Keep | FieldTtl::Clear => NEVER,
        };
        table.put_owned(record, field_len, expire_at_ms) == Put::Added
    }

    /// Sets the expiry of an existing field ([`NO_EXPIRY`] removes it), converting to the table
    /// encoding if necessary.
    pub fn set_expiry(&mut self, field: &[u8], expire_at_ms: u64) {
        if expire_at_ms != NEVER {
            self.make_table(0);
        }
        if let HashValue::Table(t) = self {
            t.set_expiry(field, expire_at_ms);
        }
    }

    /// Removes `field` unless it has expired. Returns `true` if it was removed.
    pub fn remove(&mut self, field: &[u8], now_ms: u64) -> bool {
        match self {
            HashValue::Pack(lp) => match lp.find(field, lp.first(), 2) {
                Some(at) => {
                    lp.remove(at, 2);
                    true
                }
                None => false,
            },
            HashValue::Table(t) => {
                let there = now_ms == ALL_FIELDS
                    || t.expiring_len() == 0
                    || t.get(field)
                        .is_some_and(|r| is_live(r.expire_at_ms, now_ms));
                there && t.remove(field).is_some()
            }
        }
    }

    /// Removes up to about `max` expired fields and returns their names.
    pub(crate) fn take_expired(&mut self, now_ms: u64, max: usize) -> Vec<Box<[u8]>> {
        match self {
            HashValue::Pack(_) => Vec::new(),
            HashValue::Table(t) => t.take_expired(now_ms, max),
        }
    }

    /// Returns `true` if `field` is still stored but has expired.
    pub(crate) fn has_expired(&self, field: &[u8], now_ms: u64) -> bool {
        match self {
            HashValue::Pack(_) => false,
            HashValue::Table(t) => t
                .get(field)
                .is_some_and(|r| !is_live(r.expire_at_ms, now_ms)),
        }
    }

    /// Returns expired fields, including those that [`take_expired`](Self::take_expired) would not
    /// remove yet. Examines about `max` fields.
    pub(crate) fn first_expired(&self, now_ms: u64, max: usize) -> Vec<Box<[u8]>> {
        match self {
            HashValue::Pack(_) => Vec::new(),
            HashValue::Table(t) => t.expired(now_ms, max),
        }
    }

    /// Returns the names of all expired fields.
    pub(crate) fn expired(&self, now_ms: u64) -> Vec<Box<[u8]>> {
        match self {
            HashValue::Table(t) if t.expiring_len() > 0 => t
                .iter()
                .filter(|r| !is_live(r.expire_at_ms, now_ms))
                .map(|r| r.key.into())
                .collect(),
            _ => Vec::new(),
        }
    }

    /// Removes all expired fields and returns their number.
    pub(crate) fn drop_expired(&mut self, now_ms: u64) -> usize {
        let gone = self.expired(now_ms);
        if let HashValue::Table(t) = self {
            for field in &gone {
                t.remove(field);
            }
        }
        gone.len()
    }

    /// Returns the number of fields that have an expiry, including expired ones.
    pub fn expiring_len(&self) -> usize {
        match self {
            HashValue::Pack(_) => 0,
            HashValue::Table(t) => t.expiring_len(),
        }
    }

    /// Returns the time at which fields are next due for expiry, or [`NO_EXPIRY`] if no field has
    /// one.
    pub(crate) fn next_due(&self) -> u64 {
        match self {
            HashValue::Pack(_) => NEVER,
            HashValue::Table(t) => t.next_due(),
        }
    }

    /// Returns the time under which this hash is registered in the keyspace's field expiry index,
    /// or [`NO_EXPIRY`] if it is not registered.
    pub(crate) fn noted(&self) -> u64 {
        match self {
            HashValue::Pack(_) => NEVER,
            HashValue::Table(t) => t.noted,
        }
    }

    /// Sets the value returned by [`noted`](Self::noted).
    pub(crate) fn set_noted(&mut self, at_ms: u64) {
        if let HashValue::Table(t) = self {
            t.noted = at_ms;
        }
    }

    /// Returns `true` if the keyspace's field expiry index needs an update: the hash has expiring
    /// fields but is not registered, no longer has any, or is due earlier than registered.
    #[inline]
    pub(crate) fn needs_expiry_index_update(&self) -> bool {
        match self {
            HashValue::Pack(_) => false,
            HashValue::Table(t) => {
                let due = t.next_due();
                due < t.noted || (due == NEVER && t.noted != NEVER)
            }
        }
    }

    /// Returns the field at `index` of a listpack-encoded hash.
    pub(super) fn pack_at(lp: &Listpack, index: usize) -> Option<Field<'_>> {
        let mut it = lp.iter_from(lp.seek(index.checked_mul(2)?));
        Some((it.next()?, it.next()?, NEVER))
    }

    /// Returns a uniformly random field, which may be expired.
    pub fn random(&self, rng: &mut Rng) -> Option<Field<'_>> {
        match self {
            HashValue::Pack(lp) => Self::pack_at(lp, rng.index(lp.len() / 2)),
            HashValue::Table(t) => t
                .random(rng)
                .map(|r| (Elem::Str(r.key), Elem::Str(r.value), r.expire_at_ms)),
        }
    }

    /// Iterates over all fields, including expired ones.
    pub fn iter(&self) -> Iter<'_> {
        match self {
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

    /// Runs one scan step, calling `report` for each unexpired field. Returns the next cursor, or 0
    /// when done.
    pub fn scan(
        &self,
        cursor: u64,
        now_ms: u64,
        mut report: impl FnMut(Elem<'_>, Elem<'_>),
    ) -> u64 {
        match self {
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
    /// Table encoding.
    Table(record_table::Iter<'a>),
}

impl<'a> Iterator for Iter<'a> {
    type Item = Field<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Iter::Pack(it) => Some((it.next()?, it.next()?, NEVER)),
            Iter::Table(it) => it
                .next()
                .map(|r| (Elem::Str(r.key), Elem::Str(r.value), r.expire_at_ms)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn behaves_as_a_map_in_both_encodings() {
        let limits = TypeLimits {
            hash_entries: 20,
            ..TypeLimits::default()
        };
        let mut seed = 1u64;
        let mut rnd = |n: u64| {
            seed = seed
                .wrapping_mul(6364136223846793005)
                .wrapping_add(1442695040888963407);
            (seed >> 33) % n
        };
        for range in [15u64, 60] {
            let (mut hash, mut model) = (HashValue::new(), BTreeMap::new());
            for _ in 0..5000 {
                let field = format!("{}", rnd(range)).into_bytes();
                let value = vec![b'v'; rnd(64) as usize];
                match rnd(3) {
                    0 => assert_eq!(hash.remove(&field, 0), model.remove(&field).is_some()),
                    _ => assert_eq!(
                        hash.set(&field, &value, &limits),
                        model.insert(field.clone(), value).is_none()
                    ),
                }
                assert_eq!(
                    hash.get(&field, 0).map(|v| v.to_vec()),
                    model.get(&field).cloned()
                );
                assert_eq!(hash.len(), model.len());
            }
            assert_eq!(
                hash.encoding(),
                if range == 15 { "listpack" } else { "hashtable" }
            );
            let got: BTreeMap<_, _> = hash
                .live(0)
                .map(|(f, v)| (f.to_vec(), v.to_vec()))
                .collect();
            assert_eq!(got, model);
            let mut rng = Rng::new(5);
            for _ in 0..hash.len() {
                let (f, v, _) = hash.random(&mut rng).unwrap();
                assert_eq!(model.get(&f.to_vec()), Some(&v.to_vec()));
            }
            let (mut cursor, mut seen) = (0, BTreeMap::new());
            loop {
                cursor = hash.scan(cursor, 0, |f, v| {
                    seen.insert(f.to_vec(), v.to_vec());
                });
                if cursor == 0 {
                    break;
                }
            }
            assert_eq!(seen, model);
        }
    }

    #[test]
    fn encoding_follows_limits() {
        let limits = TypeLimits::default();
        let mut h = HashValue::new();
        h.set(b"f", &[b'x'; 64], &limits);
        assert_eq!(h.encoding(), "listpack");
        h.set(b"f", &[b'x'; 65], &limits);
        assert_eq!(h.encoding(), "hashtable");
    }
}
