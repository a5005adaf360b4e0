//! The value of a sorted set key: a sorted listpack of alternating members and scores while small,
//! a member arena with a counted B+ tree when large.
//!
//! Members are ordered by score, then by their bytes. All range queries are reduced to ranks:
//! [`ZsetValue::partition_by_score`] converts a bound to a rank, and [`ZsetValue::entries`]
//! iterates over ranks.

mod pack;

use super::limits::TypeLimits;
use super::listpack::{Elem, Listpack, MAX_BYTES};
use super::packed::PackedBox;
use super::part::Meter;
use super::zset_members::{self, Members};
use super::zset_tree::{Key, Tree};
use holdfast_heap::{Mover, Relocate};
use holdfast_resp::number::{DoubleText, is_short_fraction};
use holdfast_resp::{Proto, ReplyWriter, format_double};

/// Number of records moved per change while the member arena is being compacted.
const STEP_MOVES: usize = 2;

/// The large encoding, with a hash index by member and a tree by score.
#[derive(Debug, Clone, Default)]
pub struct Ordered {
    pub(super) members: Members,
    by_score: Tree,
}

/// The value of a sorted set key. Members are unique; no score is NaN.
#[derive(Debug, Clone)]
pub enum ZsetValue {
    Pack(Listpack),
    Ordered(PackedBox<Ordered>),
}

/// The outcome of [`ZsetValue::insert`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inserted {
    /// The member is new.
    Added,
    /// The member's score changed.
    Updated,
    /// Nothing changed.
    Same,
}

/// A member and its score.
pub type Entry<'a> = (Elem<'a>, Score<'a>);

/// A stored score, which is converted only on demand.
#[derive(Debug, Clone, Copy)]
pub enum Score<'a> {
    Value(f64),
    /// The text in a listpack. It may come from a server that formats numbers differently.
    Text(&'a [u8]),
}

impl<'a> Score<'a> {
    #[inline]
    fn of(element: Elem<'a>) -> Self {
        match element {
            Elem::Int(value) => Score::Value(value as f64),
            Elem::Str(text) => Score::Text(text),
        }
    }

    /// Returns the value, or `None` if it is not a number.
    #[inline]
    fn parse(self) -> Option<f64> {
        match self {
            Score::Value(value) => Some(value),
            Score::Text(text) => {
                let value: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
                (!value.is_nan()).then_some(kept(value))
            }
        }
    }

    #[inline]
    pub fn get(self) -> f64 {
        self.parse().expect("scores of a sorted set are numbers")
    }

    /// Returns the text that [`format_double`] gives, using `buf` if it is not the stored one.
    #[inline]
    pub fn text(self, buf: &'a mut Option<DoubleText>) -> &'a [u8] {
        match self {
            Score::Text(text) if is_short_fraction(text) => text,
            _ => buf.insert(format_double(self.get())),
        }
    }

    /// Appends the score to a reply.
    #[inline]
    pub fn write(self, out: &mut ReplyWriter<'_>, proto: Proto) {
        match self {
            Score::Text(text) if is_short_fraction(text) => out.double_text(proto, text),
            _ => out.double(proto, self.get()),
        }
    }
}

/// Normalizes -0 to 0. Valkey does this only in the listpack encoding, but here replicas must hold
/// the same scores even if their encodings differ.
pub(super) fn kept(score: f64) -> f64 {
    if score == 0.0 { 0.0 } else { score }
}

/// Returns `true` if `key` sorts before `(score, member)`. Reads the key's member only if the
/// scores are equal.
fn is_before(members: &Members, key: &Key, score: f64, member: &[u8]) -> bool {
    let here = key.score;
    here < score || (here == score && members.member(key.id) < member)
}

impl Ordered {
    /// Returns a frozen copy, which can only be read by rank.
    pub(crate) fn freeze(&mut self, meter: &Meter) -> Self {
        Ordered {
            members: self.members.freeze(meter),
            by_score: self.by_score.freeze(meter),
        }
    }

    /// Formats the member index statistics for `DEBUG HTSTATS-KEY`.
    pub fn describe_table(&self) -> String {
        self.members.describe()
    }

    #[inline]
    fn entry(&self, key: Key) -> Entry<'_> {
        let member = self.members.member(key.id);
        (Elem::Str(member), Score::Value(key.score))
    }

    /// Returns the rank of the member with this id.
    fn rank(&self, id: u32) -> usize {
        let (score, member) = (self.members.score(id), self.members.member(id));
        let before = |k: &Key| is_before(&self.members, k, score, member);
        self.by_score.rank(id, before).expect("member is linked")
    }

    /// Inserts a stored member into the score tree.
    pub(super) fn link(&mut self, id: u32) {
        let Ordered { members, by_score } = self;
        let (score, member) = (members.score(id), members.member(id));
        let before = |k: &Key| is_before(members, k, score, member);
        by_score.insert(Key { score, id }, before, |id| members.prefetch_record(id));
    }

    /// Adds a member that must not be present.
    fn add(&mut self, member: &[u8], score: f64) {
        let id = self.members.add(member, score);
        self.link(id);
        self.compact_step();
    }

    fn update(&mut self, id: u32, score: f64) {
        self.by_score.remove(self.rank(id));
        self.members.set_score(id, score);
        self.link(id);
        self.compact_step();
    }

    fn remove(&mut self, member: &[u8]) -> bool {
        let Some(id) = self.members.find(member) else {
            return false;
        };
        self.remove_rank(self.rank(id));
        true
    }

    fn remove_rank(&mut self, rank: usize) {
        let key = self.by_score.remove(rank);
        self.members.remove(key.id);
        if self.by_score.is_empty() {
            *self = Ordered::default();
        }
        self.compact_step();
    }

    /// Advances compaction of the member arena, if it is in progress.
    fn compact_step(&mut self) {
        for _ in 0..STEP_MOVES {
            let Some((old, new)) = self.members.next_move() else {
                return;
            };
            let rank = self.rank(old);
            self.by_score.set_id(rank, new);
        }
    }
}

impl Default for ZsetValue {
    fn default() -> Self {
        Self::new()
    }
}

impl ZsetValue {
    /// Frees about `n` allocations of a deleted sorted set. Returns `true` if more remain.
    pub fn discard(&mut self, n: usize) -> bool {
        match self {
            ZsetValue::Pack(_) => false,
            ZsetValue::Ordered(set) => {
                // Each tree leaf is one allocation and holds a few dozen members.
                set.members.discard(n) || set.by_score.discard(n)
            }
        }
    }

    /// Creates an empty sorted set in the listpack encoding.
    pub fn new() -> Self {
        ZsetValue::Pack(Listpack::new())
    }

    /// Creates an empty sorted set in the encoding suited to `members` members of up to `longest`
    /// bytes.
    pub fn new_for(members: usize, longest: usize, limits: &TypeLimits) -> Self {
        if members <= limits.zset_entries && longest <= limits.zset_value {
            Self::new()
        } else {
            Self::from_members(Members::with_capacity(members), &[])
        }
    }

    /// Creates a sorted set in the large encoding. `ids` lists all of the `members`, in any order.
    pub(super) fn from_members(members: Members, ids: &[u32]) -> Self {
        let key = |&id| Key {
            score: members.score(id),
            id,
        };
        let mut keys: Vec<Key> = ids.iter().map(key).collect();
        // The stable sort takes advantage of sorted runs.
        keys.sort_by(|&Key { score, id }, &other| {
            let by_member = || members.member(id).cmp(members.member(other.id));
            score.total_cmp(&{ other.score }).then_with(by_member)
        });
        let by_score = Tree::from_sorted(&keys);
        ZsetValue::Ordered(PackedBox::new(Ordered { members, by_score }))
    }

    /// Creates a sorted set in the large encoding from distinct members, in any order.
    pub(super) fn from_distinct<'a>(all: impl ExactSizeIterator<Item = (Elem<'a>, f64)>) -> Self {
        let mut members = Members::with_capacity(all.len());
        let add =
            |(member, score): (Elem<'_>, _)| members.add(member.bytes(&mut None), kept(score));
        let ids: Vec<u32> = all.map(add).collect();
        Self::from_members(members, &ids)
    }

    /// Copies the members with ranks in `range`, into the encoding that suits them.
    pub fn copy_range(&self, range: std::ops::Range<usize>, limits: &TypeLimits) -> Self {
        match pack::collect(self.entries(range.clone(), false), limits) {
            Some(lp) => ZsetValue::Pack(lp),
            None => Self::from_distinct(self.range(range, false)),
        }
    }

    /// Creates a sorted set from an untrusted listpack of members and scores.
    ///
    /// # Errors
    /// Fails if the number of elements is odd, a score is not a number, or a member is duplicated.
    pub fn from_listpack(lp: Listpack, limits: &TypeLimits) -> Result<Self, &'static str> {
        let len = lp.len();
        if !len.is_multiple_of(2) {
            return Err("sorted set listpack with an odd number of elements");
        }
        if lp.has_duplicates(2) {
            return Err("sorted set listpack with a duplicate member");
        }
        let (mut is_small, mut is_sorted) = (len / 2 <= limits.zset_entries, true);
        let mut last: Option<(f64, Elem<'_>)> = None;
        let mut it = lp.iter();
        while let (Some(member), Some(score)) = (it.next(), it.next()) {
            let score = Score::of(score).parse();
            let score = score.ok_or("sorted set listpack with a malformed score")?;
            is_small &= member.byte_len() <= limits.zset_value;
            is_sorted &= last.is_none_or(|(before, other)| {
                before < score
                    || before == score && other.bytes(&mut None) < member.bytes(&mut None)
            });
            last = Some((score, member));
        }
        let mut zset = ZsetValue::Pack(lp);
        if !is_small || !is_sorted {
            zset.make_ordered();
            zset.fit(limits);
        }
        Ok(zset)
    }

    /// Returns the name reported by `OBJECT ENCODING`.
    pub fn encoding(&self) -> &'static str {
        match self {
            ZsetValue::Pack(_) => "listpack",
            ZsetValue::Ordered(_) => "skiplist",
        }
    }

    pub fn len(&self) -> usize {
        match self {
            ZsetValue::Pack(lp) => lp.len() / 2,
            ZsetValue::Ordered(o) => o.by_score.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Upper limit for [`bytes`](Self::bytes).
    pub const BYTES_MAX: usize = zset_members::BYTES_MAX;

    /// Returns the arena space that `member` takes in the large encoding, in bytes. A member longer
    /// than 512 bytes is stored separately and takes 20 bytes of the arena.
    pub fn bytes_of(member: &[u8]) -> usize {
        zset_members::record_bytes(member)
    }

    /// Returns the arena space used by all members, which is the same on every node to within a few
    /// KiB. Returns 0 for a listpack, whose size is limited separately.
    pub fn bytes(&self) -> usize {
        match self {
            ZsetValue::Pack(_) => 0,
            ZsetValue::Ordered(o) => o.members.bytes(),
        }
    }

    /// Returns the memory of all members and scores, in constant time.
    pub(super) fn member_bytes(&self) -> usize {
        match self {
            ZsetValue::Pack(lp) => lp.memory(),
            ZsetValue::Ordered(o) => o.members.bytes() + o.members.large_bytes(),
        }
    }

    pub fn score(&self, member: &[u8]) -> Option<f64> {
        match self {
            ZsetValue::Pack(lp) => {
                let ((_, score), _) = pack::entry(lp, lp.find(member, lp.first(), 2)?);
                Some(score.get())
            }
            ZsetValue::Ordered(o) => o.members.find(member).map(|id| o.members.score(id)),
        }
    }

    /// Prefetches for a loop that looks up every `stride`-th element of `args`, if its iteration
    /// `index` starts a batch.
    #[inline]
    pub fn prefetch(&self, args: &[&[u8]], stride: usize, index: usize) {
        if let ZsetValue::Ordered(o) = self
            && index.is_multiple_of(zset_members::BATCH)
            && args.len() > stride
        {
            let members = args[index * stride..].iter().copied().step_by(stride);
            o.members.prefetch(members.take(zset_members::BATCH));
        }
    }

    fn make_ordered(&mut self) {
        if let ZsetValue::Pack(_) = self {
            *self = Self::from_distinct(self.iter());
        }
    }

    /// Converts to the large encoding ahead of time if `members` members of up to `longest` bytes
    /// would exceed the listpack limits.
    pub fn prepare(&mut self, members: usize, longest: usize, limits: &TypeLimits) {
        if members > limits.zset_entries || longest > limits.zset_value {
            self.make_ordered();
        }
    }

    /// Sets the score of `member`, adding the member if necessary.
    ///
    /// # Panics
    /// Panics if the score is NaN.
    pub fn insert(&mut self, member: &[u8], score: f64, limits: &TypeLimits) -> Inserted {
        self.update(member, limits, |_| Some(score))
    }

    /// Like [`insert`](Self::insert), but `decide` chooses the score, given the current one. If it
    /// returns `None`, nothing changes.
    pub fn update(
        &mut self,
        member: &[u8],
        limits: &TypeLimits,
        decide: impl FnOnce(Option<f64>) -> Option<f64>,
    ) -> Inserted {
        // The member's position or id, and its score.
        let found = match self {
            ZsetValue::Pack(lp) => {
                let at = lp.find(member, lp.first(), 2);
                at.map(|at| (at, pack::entry(lp, at).0.1.get()))
            }
            ZsetValue::Ordered(o) => {
                let id = o.members.find(member);
                id.map(|id| (id as usize, o.members.score(id)))
            }
        };
        let old = found.map(|(_, score)| score);
        let Some(score) = decide(old).map(kept).filter(|score| Some(*score) != old) else {
            return Inserted::Same;
        };
        assert!(!score.is_nan(), "scores are numbers");
        if let (ZsetValue::Pack(lp), None) = (&*self, found)
            && (lp.len() / 2 >= limits.zset_entries
                || member.len() > limits.zset_value
                || lp.byte_len() + member.len() > MAX_BYTES)
        {
            self.make_ordered();
        }
        match (self, found) {
            (ZsetValue::Pack(lp), None) => pack::insert(lp, member, score),
            (ZsetValue::Pack(lp), Some((at, _))) => {
                lp.remove(at, 2);
                pack::insert(lp, member, score);
            }
            (ZsetValue::Ordered(o), None) => o.add(member, score),
            (ZsetValue::Ordered(o), Some((id, _))) => o.update(id as u32, score),
        }
        found.map_or(Inserted::Added, |_| Inserted::Updated)
    }

    /// Removes `member`. Returns `true` if it was present.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        match self {
            ZsetValue::Pack(lp) => match lp.find(member, lp.first(), 2) {
                Some(at) => {
                    lp.remove(at, 2);
                    true
                }
                None => false,
            },
            ZsetValue::Ordered(o) => o.remove(member),
        }
    }

    /// Removes the members with ranks in `range`, which must not extend past [`ZsetValue::len`].
    pub fn remove_range(&mut self, range: std::ops::Range<usize>) {
        match self {
            ZsetValue::Pack(lp) => lp.remove_at(range.start * 2, range.len() * 2),
            ZsetValue::Ordered(o) => {
                for _ in range.clone() {
                    o.remove_rank(range.start);
                }
            }
        }
    }

    /// Returns the zero-based rank of `member`.
    pub fn rank(&self, member: &[u8]) -> Option<usize> {
        match self {
            ZsetValue::Pack(lp) => {
                let at = lp.find(member, lp.first(), 2)?;
                let before = std::iter::successors(lp.first(), |at| lp.next(*at));
                Some(before.take_while(|other| *other < at).count() / 2)
            }
            ZsetValue::Ordered(o) => {
                let id = o.members.find(member)?;
                Some(o.rank(id))
            }
        }
    }

    /// Returns the number of members whose score satisfies `pred`. These members must form a prefix
    /// of the order. Only scores are compared.
    pub fn partition_by_score(&self, pred: impl Fn(f64) -> bool) -> usize {
        match self {
            ZsetValue::Pack(lp) => pack::partition(lp, |(_, s)| pred(s.get())).0,
            ZsetValue::Ordered(o) => o.by_score.partition_point(|k| pred(k.score)),
        }
    }

    /// Returns the number of members that satisfy `pred`. These members must form a prefix of the
    /// order.
    pub fn partition_by_member(&self, pred: impl Fn(&[u8]) -> bool) -> usize {
        match self {
            ZsetValue::Pack(lp) => pack::partition(lp, |(m, _)| pred(m.bytes(&mut None))).0,
            ZsetValue::Ordered(o) => o.by_score.partition_point(|k| pred(o.members.member(k.id))),
        }
    }

    /// Returns the member and score at `rank`.
    pub fn at_rank(&self, rank: usize) -> Option<(Elem<'_>, f64)> {
        self.range(rank..rank.checked_add(1)?, false).next()
    }

    /// Returns a function that looks up existing ranks. It remembers positions, so it is faster
    /// than repeated calls to [`at_rank`](Self::at_rank), especially for ascending ranks.
    pub fn by_rank<'a>(&'a self) -> impl FnMut(usize) -> Entry<'a> {
        let (mut positions, mut first, mut keys) = (pack::Positions::default(), 0, &[][..]);
        move |rank| match self {
            ZsetValue::Pack(lp) => pack::entry(lp, positions.get(lp, rank)).0,
            ZsetValue::Ordered(o) => {
                if !(first..first + keys.len()).contains(&rank) {
                    let (leaf, at) = o.by_score.leaf(rank);
                    (first, keys) = (rank - at, leaf);
                }
                o.entry(keys[rank - first])
            }
        }
    }

    /// Iterates over the entries with ranks in `range`, optionally in reverse.
    pub fn entries(&self, range: std::ops::Range<usize>, reverse: bool) -> Entries<'_> {
        let end = range.end.min(self.len());
        Entries {
            zset: self,
            ranks: range.start.min(end)..end,
            reverse,
            at: None,
            keys: &[],
        }
    }

    /// Like [`entries`](Self::entries), with parsed scores.
    pub fn range(
        &self,
        range: std::ops::Range<usize>,
        reverse: bool,
    ) -> impl ExactSizeIterator<Item = (Elem<'_>, f64)> + Clone {
        let entries = self.entries(range, reverse);
        entries.map(|(member, score)| (member, score.get()))
    }

    /// Iterates over all members in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Elem<'_>, f64)> + Clone {
        self.range(0..self.len(), false)
    }

    /// Runs one scan step, calling `report` for each member. Returns the next cursor, or 0 when
    /// done.
    pub fn scan(&self, cursor: u64, mut report: impl FnMut(Entry<'_>)) -> u64 {
        match self {
            ZsetValue::Pack(_) => {
                self.entries(0..self.len(), false).for_each(report);
                0
            }
            ZsetValue::Ordered(o) => o.members.scan(cursor, |id| {
                let score = o.members.score(id);
                report(o.entry(Key { score, id }));
            }),
        }
    }

    /// Returns `true` for the listpack encoding.
    pub fn is_packed(&self) -> bool {
        matches!(self, ZsetValue::Pack(_))
    }

    /// Converts a newly built result to a listpack if it is within the limits.
    pub fn fit(&mut self, limits: &TypeLimits) {
        if let ZsetValue::Ordered(_) = self
            && let Some(lp) = pack::collect(self.entries(0..self.len(), false), limits)
        {
            *self = ZsetValue::Pack(lp);
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        match self {
            ZsetValue::Pack(lp) => lp.memory(),
            ZsetValue::Ordered(o) => o.members.memory() + o.by_score.memory(),
        }
    }
}

/// Iterator over a range of ranks.
#[derive(Clone)]
pub struct Entries<'a> {
    zset: &'a ZsetValue,
    ranks: std::ops::Range<usize>,
    reverse: bool,
    /// In a listpack, the position of the next entry, once it is known.
    at: Option<usize>,
    /// In the large encoding, the keys that are still to be returned from the current leaf.
    keys: &'a [Key],
}

impl<'a> Entries<'a> {
    /// Moves to the leaf that holds `rank`, which has just been taken from `ranks`.
    fn enter_leaf(&mut self, set: &'a Ordered, rank: usize) {
        let (keys, at) = set.by_score.leaf(rank);
        self.keys = match self.reverse {
            true => &keys[at.saturating_sub(self.ranks.len())..=at],
            false => &keys[at..keys.len().min(at + 1 + self.ranks.len())],
        };
        if set.members.is_worth_prefetching() {
            for key in self.keys {
                set.members.prefetch_record(key.id);
            }
        }
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Entry<'a>> {
        let rank = match self.reverse {
            true => self.ranks.next_back()?,
            false => self.ranks.next()?,
        };
        match self.zset {
            ZsetValue::Pack(lp) => {
                let at = self.at.or_else(|| lp.seek(rank * 2))?;
                let (entry, next) = pack::entry(lp, at);
                self.at = if self.reverse {
                    pack::prev(lp, at)
                } else {
                    next
                };
                Some(entry)
            }
            ZsetValue::Ordered(o) => {
                if self.keys.is_empty() {
                    self.enter_leaf(o, rank);
                }
                let key = match self.reverse {
                    true => self.keys.split_off_last()?,
                    false => self.keys.split_off_first()?,
                };
                Some(o.entry(*key))
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.ranks.size_hint()
    }
}

impl ExactSizeIterator for Entries<'_> {}

holdfast_heap::relocate!(Ordered { members, by_score });

impl Relocate for ZsetValue {
    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            ZsetValue::Pack(it) => it.relocate(mover),
            ZsetValue::Ordered(it) => it.relocate(mover),
        }
    }
}

#[cfg(test)]
mod tests;
