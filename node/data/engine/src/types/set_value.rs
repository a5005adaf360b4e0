//! The value of a set key: an intset while all members are integers, a listpack while small, a
//! record table when large. A small set with a long member is a
//! [packed table](super::packed_table) of its members.

use std::collections::BTreeSet;

use super::limits::TypeLimits;
use super::listpack::{Elem, Listpack, MAX_BYTES, format_int};
use super::packed::PackedBox;
use super::packed_table::{self, BYTES_MAX, is_marked};
use super::record_table::{self, Put, RecordTable};
use super::set_ints::IntSet;
use crate::keyspace::due::NEVER;
use crate::rng::{Rng, distinct_below};
use holdfast_heap::{Mover, Relocate};
use holdfast_resp::parse_i64;

/// Hard limit on the number of intset members, regardless of the configuration.
const INTS_MAX: usize = 1 << 28;
// The largest intset, with its header and spare capacity, must fit in `PackedBytes`, which panics
// above 4 GiB.
const _: () = assert!(INTS_MAX * size_of::<i64>() <= u32::MAX as usize / 2 + 1);

/// Maximum number of members in a packed table. Above it, the fixed cost of a record table matters
/// little, and its lookups are faster.
const PACKED_MEMBERS_MAX: usize = 32;

/// The value of a set key. Members are unique.
#[derive(Debug, Clone)]
pub enum SetValue {
    /// All members are integers.
    Ints(IntSet),
    /// Members in insertion order: a plain listpack or a packed table. See
    /// [`as_listpack`](Self::as_listpack).
    Pack(Listpack),
    Table(PackedBox<RecordTable>),
}

impl SetValue {
    /// Creates an empty set in the encoding suited to about `hint` members, the first of which is
    /// `member`.
    pub fn new_for(member: &[u8], hint: usize, limits: &TypeLimits) -> Self {
        if parse_i64(member).is_some() && hint <= limits.set_intset_entries {
            SetValue::Ints(IntSet::default())
        } else if hint <= limits.set_entries {
            SetValue::Pack(Listpack::new())
        } else {
            SetValue::table_of(hint)
        }
    }

    /// Creates an empty set in the intset encoding.
    pub fn new() -> Self {
        SetValue::Ints(IntSet::default())
    }

    fn table_of(capacity: usize) -> Self {
        SetValue::Table(PackedBox::new(RecordTable::with_capacity(capacity)))
    }

    /// Creates a set from a loaded intset, converting it if it exceeds the limit.
    pub fn from_ints(ints: IntSet, limits: &TypeLimits) -> Self {
        let large = ints.len() > limits.set_intset_entries.min(INTS_MAX);
        let mut set = SetValue::Ints(ints);
        if large {
            set.make_table(0);
        }
        set
    }

    /// Creates a set from an untrusted listpack of members.
    ///
    /// # Errors
    /// Fails if a member is duplicated.
    pub fn from_listpack(lp: Listpack, limits: &TypeLimits) -> Result<Self, &'static str> {
        if lp.has_duplicates(1) {
            return Err("set listpack with a duplicate member");
        }
        let is_small =
            lp.len() <= limits.set_entries && lp.iter().all(|m| m.byte_len() <= limits.set_value);
        let mut set = SetValue::Pack(lp);
        if !is_small {
            set.make_room(0, 0, limits);
        }
        Ok(set)
    }

    /// Returns the listpack of members, if the set has Valkey's `listpack` encoding.
    pub fn as_listpack(&self) -> Option<&Listpack> {
        match self {
            SetValue::Pack(lp) if !is_marked(lp) => Some(lp),
            _ => None,
        }
    }

    /// Returns the name reported by `OBJECT ENCODING`.
    pub fn encoding(&self) -> &'static str {
        match self {
            SetValue::Ints(_) => "intset",
            SetValue::Pack(lp) if !is_marked(lp) => "listpack",
            SetValue::Pack(_) | SetValue::Table(_) => "hashtable",
        }
    }

    pub fn len(&self) -> usize {
        match self {
            SetValue::Ints(s) => s.len(),
            SetValue::Pack(lp) => lp.len(),
            SetValue::Table(t) => t.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn contains(&self, member: &[u8]) -> bool {
        match self {
            SetValue::Ints(s) => parse_i64(member).is_some_and(|v| s.contains(v)),
            SetValue::Pack(lp) => lp.find(member, lp.first(), 1).is_some(),
            SetValue::Table(t) => t.get(member).is_some(),
        }
    }

    fn to_table(&self, capacity: usize) -> RecordTable {
        let mut table = RecordTable::with_capacity(capacity.max(self.len()));
        for m in self.iter() {
            table.put(m.bytes(&mut None), b"", NEVER);
        }
        table
    }

    /// Converts to a record table.
    fn make_table(&mut self, capacity: usize) {
        *self = SetValue::Table(PackedBox::new(self.to_table(capacity)));
    }

    fn to_listpack(&self) -> Listpack {
        let mut lp = Listpack::new();
        self.iter().for_each(|m| lp.push_back(m.bytes(&mut None)));
        lp
    }

    /// Converts an intset or listpack to the `hashtable` encoding, in a form that has room for
    /// `members` more members of `bytes` bytes in total.
    fn make_room(&mut self, members: usize, bytes: usize, limits: &TypeLimits) {
        if self.len() + members > limits.set_entries.min(PACKED_MEMBERS_MAX) {
            return self.make_table(0);
        }
        if let SetValue::Ints(_) = self {
            *self = SetValue::Pack(self.to_listpack());
        }
        match self {
            SetValue::Pack(lp) if lp.byte_len() + bytes > BYTES_MAX => self.make_table(0),
            SetValue::Pack(lp) if !is_marked(lp) => *lp = packed_table::marked(lp),
            _ => {}
        }
    }

    /// Converts to the table encoding ahead of time if `hint` members would exceed the limit.
    pub fn prepare(&mut self, hint: usize, limits: &TypeLimits) {
        let large = match self {
            SetValue::Ints(_) => hint > limits.set_intset_entries,
            SetValue::Pack(_) => hint > limits.set_entries,
            SetValue::Table(_) => false,
        };
        if large {
            self.make_table(hint);
        }
    }

    /// Adds a new member that does not fit the `intset` or `listpack` encoding.
    fn add_beyond_limits(&mut self, member: &[u8], limits: &TypeLimits) {
        self.make_room(1, member.len(), limits);
        match self {
            SetValue::Ints(_) => unreachable!("the set was just converted"),
            SetValue::Pack(lp) => lp.push_back(member),
            SetValue::Table(t) => _ = t.put(member, b"", NEVER),
        }
    }

    /// Inserts `member`. Returns `true` if it was not present.
    pub fn insert(&mut self, member: &[u8], limits: &TypeLimits) -> bool {
        match self {
            SetValue::Ints(s) => match parse_i64(member) {
                Some(v) => {
                    let added = s.insert(v);
                    if added && s.len() > limits.set_intset_entries.min(INTS_MAX) {
                        self.make_table(0);
                    }
                    added
                }
                None => {
                    let digits = |i: usize| format_int(s.at(i), &mut None).len();
                    let longest = match s.len() {
                        0 => 0,
                        n => digits(0).max(digits(n - 1)),
                    };
                    let small = s.len() < limits.set_entries
                        && member.len() <= limits.set_value
                        && longest <= limits.set_value;
                    if small {
                        let mut lp = self.to_listpack();
                        lp.push_back(member);
                        *self = SetValue::Pack(lp);
                    } else {
                        self.add_beyond_limits(member, limits);
                    }
                    true
                }
            },
            SetValue::Pack(lp) => {
                if lp.find(member, lp.first(), 1).is_some() {
                    return false;
                }
                if !is_marked(lp)
                    && lp.len() < limits.set_entries
                    && member.len() <= limits.set_value
                    && lp.byte_len() + member.len() <= MAX_BYTES
                {
                    lp.push_back(member);
                } else {
                    self.add_beyond_limits(member, limits);
                }
                true
            }
            SetValue::Table(t) => t.put(member, b"", NEVER) == Put::Added,
        }
    }

    /// Removes `member`. Returns `true` if it was present.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        match self {
            SetValue::Ints(s) => parse_i64(member).is_some_and(|v| s.remove(v)),
            SetValue::Pack(lp) => match lp.find(member, lp.first(), 1) {
                Some(at) => {
                    lp.remove(at, 1);
                    true
                }
                None => false,
            },
            SetValue::Table(t) => t.remove(member).is_some(),
        }
    }

    /// Returns the member at `index` of an intset or listpack, or `None` for a table.
    fn at(&self, index: usize) -> Option<Elem<'_>> {
        match self {
            SetValue::Ints(s) => (index < s.len()).then(|| Elem::Int(s.at(index))),
            SetValue::Pack(lp) => Some(lp.get(lp.seek(index)?)),
            SetValue::Table(_) => None,
        }
    }

    /// Returns a uniformly random member.
    pub fn random(&self, rng: &mut Rng) -> Option<Elem<'_>> {
        match self {
            SetValue::Table(t) => t.random(rng).map(|r| Elem::Str(r.key)),
            _ => self.at(rng.index(self.len())),
        }
    }

    /// Returns `n` distinct random members, or all members if there are fewer, in no particular
    /// order.
    pub fn sample(&self, rng: &mut Rng, n: usize) -> Vec<Elem<'_>> {
        let len = self.len();
        if n >= len {
            return self.iter().collect();
        }
        let SetValue::Table(t) = self else {
            let picks = distinct_below(rng, len, n);
            return picks.into_iter().filter_map(|i| self.at(i)).collect();
        };
        if n > len / 3 {
            // A large share of the members is requested: one pass is cheaper than repeated random
            // draws.
            let mut picks = distinct_below(rng, len, n).into_iter().peekable();
            let all = t.iter().enumerate();
            return all
                .filter(|(i, _)| picks.next_if_eq(i).is_some())
                .map(|(_, r)| Elem::Str(r.key))
                .collect();
        }
        let mut seen = BTreeSet::new();
        let mut members = Vec::with_capacity(n);
        while members.len() < n {
            let Some(record) = t.random(rng) else {
                break;
            };
            if seen.insert(record.key) {
                members.push(Elem::Str(record.key));
            }
        }
        members
    }

    pub fn iter(&self) -> Iter<'_> {
        match self {
            SetValue::Ints(ints) => Iter::Ints(ints, 0),
            SetValue::Pack(lp) => Iter::Pack(lp.iter()),
            SetValue::Table(t) => Iter::Table(t.iter()),
        }
    }

    /// Runs one scan step, calling `report` for each member. Returns the next cursor, or 0 when
    /// done.
    pub fn scan(&self, cursor: u64, mut report: impl FnMut(Elem<'_>)) -> u64 {
        match self {
            SetValue::Table(t) => t.scan(cursor, |r| report(Elem::Str(r.key))),
            SetValue::Pack(lp) if is_marked(lp) => {
                let (selects, next) = packed_table::scan_step(cursor, lp.len());
                lp.iter().filter(|m| selects(*m)).for_each(report);
                next
            }
            _ => {
                self.iter().for_each(report);
                0
            }
        }
    }

    /// Formats the statistics for `DEBUG HTSTATS-KEY`, if the set has the `hashtable` encoding.
    pub(crate) fn describe_table(&self) -> Option<String> {
        match self {
            SetValue::Table(t) => Some(t.describe()),
            SetValue::Pack(lp) if is_marked(lp) => Some(self.to_table(0).describe()),
            SetValue::Ints(_) | SetValue::Pack(_) => None,
        }
    }

    /// Converts to an intset if all members are integers and within the limit. Intended for results
    /// known to hold only integers.
    pub fn try_ints(&mut self, limits: &TypeLimits) {
        if matches!(self, SetValue::Ints(_)) || self.len() > limits.set_intset_entries.min(INTS_MAX)
        {
            return;
        }
        let mut ints = IntSet::default();
        for m in self.iter() {
            let v = match m {
                Elem::Int(v) => Some(v),
                Elem::Str(s) => parse_i64(s),
            };
            match v {
                Some(v) => ints.insert(v),
                None => return,
            };
        }
        *self = SetValue::Ints(ints);
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        match self {
            SetValue::Ints(s) => s.memory(),
            SetValue::Pack(lp) => lp.memory(),
            SetValue::Table(t) => t.memory(),
        }
    }
}

impl Default for SetValue {
    fn default() -> Self {
        Self::new()
    }
}

/// Iterator over a set's members.
#[derive(Clone)]
pub enum Iter<'a> {
    /// Intset encoding, with the next index.
    Ints(&'a IntSet, usize),
    Pack(super::listpack::Iter<'a>),
    /// Table encoding.
    Table(record_table::Iter<'a>),
}

impl<'a> Iterator for Iter<'a> {
    type Item = Elem<'a>;

    fn next(&mut self) -> Option<Elem<'a>> {
        match self {
            Iter::Ints(ints, i) => {
                let here = (*i < ints.len()).then(|| Elem::Int(ints.at(*i)));
                *i += 1;
                here
            }
            Iter::Pack(it) => it.next(),
            Iter::Table(it) => it.next().map(|r| Elem::Str(r.key)),
        }
    }
}

impl Relocate for SetValue {
    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            SetValue::Ints(it) => it.relocate(mover),
            SetValue::Pack(it) => it.relocate(mover),
            SetValue::Table(it) => it.relocate(mover),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn behaves_as_a_set_in_all_encodings() {
        let limits = TypeLimits {
            set_entries: 30,
            set_intset_entries: 40,
            ..TypeLimits::default()
        };
        let mut seed = 1u64;
        let mut rnd = |n: u64| {
            seed = seed
                .wrapping_mul(6364136223846793005)
                .wrapping_add(1442695040888963407);
            (seed >> 33) % n
        };
        // Each case gives the width of the members that are not integers, or 0 for none.
        for (range, width, want) in [
            (35, 0, ("intset", false)),
            (70, 0, ("hashtable", true)),
            (25, 1, ("listpack", false)),
            (90, 1, ("hashtable", true)),
            (25, 80, ("hashtable", false)),
            (90, 80, ("hashtable", true)),
            (25, 1000, ("hashtable", true)),
        ] {
            let (mut set, mut model) = (SetValue::new(), BTreeSet::new());
            for _ in 0..4000 {
                let n = rnd(range);
                let m = if width > 0 && n % 2 == 0 {
                    format!("m{n:width$}")
                } else {
                    n.to_string()
                }
                .into_bytes();
                if rnd(3) == 0 {
                    assert_eq!(set.remove(&m), model.remove(&m));
                } else {
                    assert_eq!(set.insert(&m, &limits), model.insert(m.clone()));
                }
                assert_eq!(set.contains(&m), model.contains(&m));
                assert_eq!(set.len(), model.len());
            }
            assert_eq!((set.encoding(), matches!(set, SetValue::Table(_))), want);
            assert_eq!(set.describe_table().is_some(), want.0 == "hashtable");
            assert_eq!(
                set.iter().map(|m| m.to_vec()).collect::<BTreeSet<_>>(),
                model
            );
            let mut rng = Rng::new(9);
            for n in [0, 1, 3, set.len() / 3 + 1, set.len() - 1, set.len() + 5] {
                let picks: BTreeSet<_> =
                    set.sample(&mut rng, n).iter().map(|m| m.to_vec()).collect();
                assert_eq!(picks.len(), n.min(set.len()));
                assert!(picks.is_subset(&model));
            }
            let (mut cursor, mut seen) = (0, BTreeSet::new());
            loop {
                cursor = set.scan(cursor, |m| {
                    seen.insert(m.to_vec());
                });
                if cursor == 0 {
                    break;
                }
            }
            assert_eq!(seen, model);
        }
    }

    #[test]
    fn packed_table_keeps_its_encoding_and_obeys_the_entry_limit() {
        for (first, set_entries) in [("1", 128), ("a", 128), ("1", 1), ("a", 0)] {
            let limits = TypeLimits {
                set_entries,
                ..TypeLimits::default()
            };
            let mut set = SetValue::new();
            assert!(set.insert(first.as_bytes(), &limits) && set.insert(&[b'x'; 80], &limits));
            assert!(set.remove(&[b'x'; 80]) && set.insert(b"b", &limits));
            assert_eq!((set.encoding(), set.len()), ("hashtable", 2));
            assert_eq!(matches!(set, SetValue::Pack(_)), set_entries > 1);
        }
    }
}
