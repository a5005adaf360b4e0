//! The value of a set key: an intset while all members are integers, a listpack while small, a
//! record table when large. A small set with a long member is a
//! [packed table](super::packed_table) of its members.

use super::limits::TypeLimits;
use super::listpack::{ENTRY_OVERHEAD_MAX, Elem, ElemSet, Listpack, MAX_BYTES};
use super::packed::PackedBox;
use super::packed_table::{self, BYTES_MAX, is_marked};
use super::record_table::{self, Put, RecordTable};
use super::set_ints::IntSet;
use crate::keyspace::due::NEVER;
use crate::rng::{Rng, distinct_below, select};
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

    /// Returns a faster equivalent of [`contains`](Self::contains) for about `searches` calls.
    pub fn matcher(&self, searches: usize) -> impl FnMut(Elem<'_>) -> bool {
        // Indexing a member costs about as much as comparing it in a few searches.
        let index = match self {
            SetValue::Pack(lp) if searches >= 4 * ElemSet::SEARCHES_MIN => Some(index_of(lp, 0)),
            _ => None,
        };
        let mut cursor = 0;
        move |member| match (self, &index, member) {
            (_, Some(index), _) => index.number_of(member).is_some(),
            (SetValue::Ints(ints), _, Elem::Int(v)) => ints.contains_after(v, &mut cursor),
            _ => self.contains(member.bytes(&mut None)),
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

    /// Converts an intset or listpack to the `hashtable` encoding, in a form that has room for
    /// `members` more members of `bytes` bytes in total.
    pub fn make_room(&mut self, members: usize, bytes: usize, limits: &TypeLimits) {
        if self.len() + members > limits.set_entries.min(PACKED_MEMBERS_MAX) {
            return self.make_table(0);
        }
        if let SetValue::Ints(_) = self {
            *self = SetValue::Pack(self.iter().collect());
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
                    let digits = |i: usize| Elem::Int(s.at(i)).byte_len();
                    let longest = match s.len() {
                        0 => 0,
                        n => digits(0).max(digits(n - 1)),
                    };
                    let small = s.len() < limits.set_entries
                        && member.len() <= limits.set_value
                        && longest <= limits.set_value;
                    if small {
                        *self = SetValue::Pack(self.iter().chain([Elem::Str(member)]).collect());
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

    /// Inserts `members`. The result, including its encoding and order, is that of inserting them
    /// one by one, which would take quadratic time in an intset or listpack.
    pub fn extend(&mut self, mut members: &[Elem<'_>], limits: &TypeLimits) {
        loop {
            let inserted = match self {
                _ if members.len() < 2 * ElemSet::SEARCHES_MIN => 0,
                SetValue::Ints(ints) => fill_ints(ints, members.iter().copied(), limits),
                SetValue::Pack(lp) if !is_marked(lp) => fill_listpack(lp, members, limits),
                _ => 0,
            };
            // The next member may change the encoding.
            let Some((member, rest)) = members[inserted..].split_first() else {
                return;
            };
            self.insert(member.bytes(&mut None), limits);
            members = rest;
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

    /// Returns a uniformly random member.
    pub fn random(&self, rng: &mut Rng) -> Option<Elem<'_>> {
        match self {
            SetValue::Table(t) => t.random(rng).map(|r| Elem::Str(r.key)),
            SetValue::Pack(lp) => Some(lp.get(lp.seek(rng.index(lp.len()))?)),
            SetValue::Ints(s) => (!s.is_empty()).then(|| Elem::Int(s.at(rng.index(s.len())))),
        }
    }

    /// Returns `n` distinct random members, or all members if there are fewer, in no particular
    /// order.
    pub fn sample(&self, rng: &mut Rng, n: usize) -> Vec<Elem<'_>> {
        let len = self.len();
        if n >= len {
            return self.iter().collect();
        }
        if let SetValue::Table(t) = self
            && n <= len / 3
        {
            // A small share of the members is requested: random draws are cheaper than one pass.
            let mut seen = ElemSet::with_capacity(n);
            let draws = std::iter::from_fn(|| t.random(rng).map(|r| Elem::Str(r.key)));
            return draws.filter(|m| seen.insert(*m)).take(n).collect();
        }
        let picks = distinct_below(rng, len, n);
        match self {
            SetValue::Ints(s) => picks.iter().map(|i| Elem::Int(s.at(*i))).collect(),
            _ => select(self.iter(), &picks),
        }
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
        if fill_ints(&mut ints, self.iter(), limits) == self.len() {
            *self = SetValue::Ints(ints);
        }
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

/// Indexes the members of a listpack, with capacity for `more`.
fn index_of(lp: &Listpack, more: usize) -> ElemSet<'_> {
    let mut index = ElemSet::with_capacity(lp.len() + more);
    index.extend(lp.iter());
    index
}

/// Inserts the leading members that are certain to fit the `intset` encoding, and counts them.
fn fill_ints<'a>(
    ints: &mut IntSet,
    members: impl Iterator<Item = Elem<'a>>,
    limits: &TypeLimits,
) -> usize {
    let room = (limits.set_intset_entries.min(INTS_MAX)).saturating_sub(ints.len());
    let values = members
        .take(room)
        .map_while(Elem::to_int)
        .collect::<Vec<_>>();
    let count = values.len();
    ints.extend(values);
    count
}

/// Inserts the leading members that are certain to fit the `listpack` encoding, and counts them.
fn fill_listpack(lp: &mut Listpack, members: &[Elem<'_>], limits: &TypeLimits) -> usize {
    let room = members.len().min(limits.set_entries);
    let (mut index, mut new) = (index_of(lp, room), Vec::with_capacity(room));
    let (mut count, mut bytes) = (0, lp.byte_len());
    for member in members {
        if index.insert(*member) {
            let len = member.byte_len();
            bytes += len + ENTRY_OVERHEAD_MAX;
            if index.len() > limits.set_entries || len > limits.set_value || bytes > MAX_BYTES {
                break;
            }
            new.push(*member);
        }
        count += 1;
    }
    drop(index);
    lp.extend(new);
    count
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

    #[inline(always)]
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
mod tests;
