//! The entries of a stream: nodes of packed entries, indexed by their first ID, plus the stream's
//! counters.

use super::id_map::{IdMap, Pos};
use super::limits::TypeLimits;
use super::part::{HeapSize, Meter};
use super::stream_group::UNKNOWN_READ;
use super::stream_id::StreamId;
use super::stream_node::{Entry, Fields, Node};

/// Maximum size of a node, and of a single entry, in bytes.
const NODE_BYTES_MAX: usize = 1 << 30;

/// The entries of a stream, and its counters.
#[derive(Clone, Debug, Default)]
pub struct StreamEntries {
    nodes: IdMap<Node>,
    len: u64,
    /// ID of the first live entry, or `0-0` if there is none.
    first_id: StreamId,
    /// The last ID generated. New entries must have a greater ID. Change it through
    /// [`set_last_id`](Self::set_last_id).
    pub last_id: StreamId,
    /// The greatest ID removed by `XDEL`.
    pub max_deleted_id: StreamId,
    /// Total number of entries ever added.
    pub entries_added: u64,
}

/// A trimming strategy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrimBy {
    /// Keep at most this many entries (`MAXLEN`).
    Length(u64),
    /// Keep entries with at least this ID (`MINID`).
    Id(StreamId),
}

/// Parameters of a trim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trim {
    pub by: TrimBy,
    /// Remove whole nodes only.
    pub approximately: bool,
    /// Maximum number of entries to remove, or 0 for no limit.
    pub limit: u64,
}

/// The stream metadata that RDB files store in addition to the nodes and groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamCounters {
    pub len: u64,
    pub last_id: StreamId,
    /// ID of the first entry, or `None` if it must be looked up.
    pub first_id: Option<StreamId>,
    pub max_deleted_id: StreamId,
    pub entries_added: u64,
}

impl StreamEntries {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn len(&self) -> usize {
        self.len as usize
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the ID of the first entry, or `0-0` if there is none.
    pub fn first_id(&self) -> StreamId {
        self.first_id
    }

    /// Iterates over the nodes, each with the ID of its first entry.
    pub fn nodes(&self) -> impl Iterator<Item = (StreamId, &Node)> {
        self.nodes.iter()
    }

    /// Iterates over the nodes starting at `index`.
    pub fn nodes_from(&self, index: usize) -> impl Iterator<Item = (StreamId, &Node)> {
        self.nodes.iter_from(self.nodes.nth(index))
    }

    pub fn nodes_len(&self) -> usize {
        self.nodes.len()
    }

    /// Appends an entry of alternating fields and values. `id` must be greater than `last_id`, and
    /// `pairs` must satisfy [`entry_fits`].
    pub fn append(&mut self, id: StreamId, pairs: &[&[u8]], limits: &TypeLimits) {
        debug_assert!(id > self.last_id);
        let bytes: usize = pairs.iter().map(|s| s.len()).sum();
        let most = match limits.stream_node_bytes {
            0 => NODE_BYTES_MAX,
            n => n.min(NODE_BYTES_MAX),
        };
        let entries = limits.stream_node_entries;
        match self.nodes.last_mut() {
            Some((first, node))
                if node.byte_len() + bytes < most && (entries == 0 || node.total() < entries) =>
            {
                node.append(first, id, pairs);
            }
            last => {
                if let Some((_, node)) = last {
                    node.seal();
                }
                let mut node = Node::new(pairs);
                node.append(id, id, pairs);
                self.nodes.push(id, node);
            }
        }
        self.len += 1;
        self.entries_added = self.entries_added.wrapping_add(1);
        self.last_id = id;
        if self.len == 1 {
            self.first_id = id;
        }
    }

    /// Iterates over the entries from `start` to `end`, inclusive.
    pub fn range(&self, start: StreamId, end: StreamId) -> Range<'_> {
        let pos = self.nodes.floor(start).or_else(|| self.nodes.first_pos());
        let mut range = Range {
            pos,
            start,
            end,
            ..self.cursor()
        };
        if let Some((pos, (first, node))) = pos.zip(pos.and_then(|p| self.nodes.at(p))) {
            range.at = node.seek(first, start, self.last_of(pos));
        }
        range
    }

    pub fn all(&self) -> Range<'_> {
        self.range(StreamId::MIN, StreamId::MAX)
    }

    /// Iterates in reverse over the entries from `end` down to `start`, inclusive.
    pub fn range_back(&self, start: StreamId, end: StreamId) -> RangeBack<'_> {
        let pos = self.nodes.floor(end);
        RangeBack {
            stream: self,
            pos,
            at: pos
                .and_then(|p| self.nodes.at(p))
                .map_or(0, |(_, n)| n.end()),
            start,
            end,
        }
    }

    /// Returns an upper bound on the IDs in a node: the next node's first ID, or `last_id`.
    fn last_of(&self, pos: Pos) -> StreamId {
        match self.nodes.after(pos).and_then(|p| self.nodes.at(p)) {
            Some((id, _)) => id,
            None => self.last_id,
        }
    }

    pub fn get(&self, id: StreamId) -> Option<Entry<'_>> {
        self.range(id, id).next()
    }

    /// Returns an empty range, for lookups with [`Range::get`].
    pub fn cursor(&self) -> Range<'_> {
        Range {
            stream: self,
            pos: None,
            at: 0,
            open: None,
            start: StreamId::MIN,
            end: StreamId::MAX,
        }
    }

    /// Returns the ID of the last live entry.
    pub fn last_entry_id(&self) -> Option<StreamId> {
        let mut back = self.range_back(StreamId::MIN, StreamId::MAX);
        back.next().map(|e| e.id)
    }

    /// Returns the ID of the first stored entry, even if it is marked deleted, or `StreamId::MAX`
    /// if there are no nodes.
    pub fn first_stored_id(&self) -> StreamId {
        self.nodes
            .first()
            .map_or(StreamId::MAX, |(first, node)| node.first_id(first))
    }

    fn find_first_id(&self) -> StreamId {
        self.all().next().map_or(StreamId::MIN, |e| e.id)
    }

    /// Deletes an entry. Returns `true` if it existed.
    pub fn delete(&mut self, id: StreamId) -> bool {
        let Some(pos) = self.nodes.floor(id) else {
            return false;
        };
        let last = self.last_of(pos);
        let Some((first, node)) = self.nodes.at_mut(pos) else {
            return false;
        };
        let at = node.seek(first, id, last);
        if at >= node.end() {
            return false;
        }
        let entry = node.entry(first, at);
        if entry.id != id || entry.is_deleted() {
            return false;
        }
        if node.live() == 1 {
            self.nodes.remove_at(pos);
        } else {
            node.delete(first, at);
        }
        self.len -= 1;
        self.max_deleted_id = self.max_deleted_id.max(id);
        if self.len == 0 {
            self.first_id = StreamId::MIN;
        } else if self.first_id == id {
            self.first_id = self.find_first_id();
        }
        true
    }

    /// Removes the oldest entries and returns the number removed.
    pub fn trim(&mut self, trim: &Trim) -> u64 {
        let mut gone = 0;
        while let Some((first, node)) = self.nodes.first_mut() {
            let live = node.live() as u64;
            let whole = match trim.by {
                TrimBy::Length(most) if self.len <= most => break,
                TrimBy::Length(most) => self.len - live >= most,
                TrimBy::Id(id) => node.last_id(first) < id,
            };
            if trim.limit > 0 && gone + live > trim.limit {
                break;
            }
            if whole {
                self.nodes.pop_first();
                self.len -= live;
                gone += live;
                continue;
            }
            if !trim.approximately {
                let len = self.len;
                let here = node.trim(first, |id, gone| match trim.by {
                    TrimBy::Length(most) => len - gone as u64 <= most,
                    TrimBy::Id(from) => id >= from,
                }) as u64;
                self.len -= here;
                gone += here;
            }
            break;
        }
        if self.len == 0 {
            self.first_id = StreamId::MIN;
        } else if gone > 0 {
            self.first_id = self.find_first_id();
        }
        gone
    }

    /// Returns `true` if an entry at or after `start` was deleted, so that counting entries from
    /// there would be wrong.
    pub fn has_gaps_from(&self, start: StreamId) -> bool {
        self.len > 0 && !self.max_deleted_id.is_zero() && start <= self.max_deleted_id
    }

    /// Returns how many entries were ever added up to and including `id`, or [`UNKNOWN_READ`] if
    /// that cannot be determined.
    pub fn entries_up_to(&self, id: StreamId) -> i64 {
        let added = self.entries_added as i64;
        if self.entries_added == 0 {
            return 0;
        }
        if self.len == 0 && id <= self.last_id {
            return added;
        }
        if !id.is_zero() && id < self.max_deleted_id {
            return UNKNOWN_READ;
        }
        match id.cmp(&self.last_id) {
            std::cmp::Ordering::Equal => return added,
            std::cmp::Ordering::Greater => return UNKNOWN_READ,
            std::cmp::Ordering::Less => {}
        }
        if self.max_deleted_id.is_zero() || self.max_deleted_id < self.first_id {
            let before_first = added.wrapping_sub(self.len as i64);
            match id.cmp(&self.first_id) {
                std::cmp::Ordering::Less => return before_first,
                std::cmp::Ordering::Equal => return before_first.wrapping_add(1),
                std::cmp::Ordering::Greater => {}
            }
        }
        UNKNOWN_READ
    }

    /// Sets [`last_id`](Self::last_id), possibly to a lower value. No live entry may have a greater
    /// ID.
    ///
    /// Deleted entries with greater IDs are dropped. Otherwise new entries would be stored after
    /// them out of order, and a file containing the stream could not be loaded.
    pub fn set_last_id(&mut self, id: StreamId) {
        self.last_id = id;
        while let Some(pos) = self.nodes.last_pos()
            && let Some((first, node)) = self.nodes.at_mut(pos)
            && !node.cut(first, id)
        {
            self.nodes.remove_at(pos);
        }
    }

    /// Returns the counters for serialization.
    pub fn counters(&self) -> StreamCounters {
        StreamCounters {
            len: self.len,
            last_id: self.last_id,
            first_id: Some(self.first_id),
            max_deleted_id: self.max_deleted_id,
            entries_added: self.entries_added,
        }
    }

    /// Appends a loaded node.
    ///
    /// # Errors
    /// Fails if the node does not come after the existing nodes.
    pub fn load_node(&mut self, first: StreamId, node: Node) -> Result<(), &'static str> {
        if let Some((before, last)) = self.nodes.last()
            && last.last_id(before) >= first
        {
            return Err("stream nodes out of order");
        }
        self.len += node.live() as u64;
        self.last_id = node.last_id(first);
        self.nodes.push(first, node);
        Ok(())
    }

    /// Sets the loaded counters. Call this after all nodes are loaded.
    ///
    /// # Errors
    /// Fails if the counters are inconsistent with the entries.
    pub fn load_counters(&mut self, counters: &StreamCounters) -> Result<(), &'static str> {
        if counters.len != self.len {
            return Err("stream length does not match its entries");
        }
        let last = self.last_entry_id().unwrap_or_default();
        if counters.last_id < last {
            return Err("stream with a last id before its last entry");
        }
        self.set_last_id(counters.last_id);
        self.max_deleted_id = counters.max_deleted_id;
        self.entries_added = counters.entries_added;
        // Derive the first ID from the entries and ignore the stored value.
        self.first_id = self.find_first_id();
        Ok(())
    }

    pub(super) fn freeze(&mut self, meter: &Meter) -> Self {
        StreamEntries {
            nodes: self.nodes.freeze(meter),
            ..*self
        }
    }

    /// Frees up to `nodes` nodes. Returns `true` if more remain.
    pub(super) fn discard(&mut self, nodes: usize) -> bool {
        self.nodes.discard(nodes)
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        let nodes = self.nodes.iter().map(|(_, n)| n.own_bytes());
        self.nodes.own_bytes() + nodes.sum::<usize>()
    }
}

/// Returns `true` if these fields and values are within the maximum entry size.
pub fn entry_fits(pairs: &[&[u8]]) -> bool {
    pairs.iter().map(|s| s.len()).sum::<usize>() <= NODE_BYTES_MAX
}

/// Iterator over live entries in ascending order.
#[derive(Clone, Debug)]
pub struct Range<'a> {
    stream: &'a StreamEntries,
    pos: Option<Pos>,
    at: usize,
    /// Read position within the fields of the last returned entry. The next entry starts where they
    /// end.
    open: Option<Fields<'a>>,
    start: StreamId,
    end: StreamId,
}

impl<'a> Range<'a> {
    /// Records how far the caller has read the fields of the last returned entry, so that they are
    /// not parsed again.
    #[inline]
    pub fn resume_after(&mut self, fields: Fields<'a>) {
        self.open = Some(fields);
    }

    /// Looks up an entry. If it follows the previous one in the same node, the search continues
    /// from there.
    pub fn get(&mut self, id: StreamId) -> Option<Entry<'a>> {
        if self.end < id && self.pos.is_some_and(|pos| id <= self.stream.last_of(pos)) {
            (self.start, self.end) = (id, id);
        } else {
            *self = self.stream.range(id, id);
        }
        self.next()
    }
}

impl<'a> Iterator for Range<'a> {
    type Item = Entry<'a>;

    #[inline]
    fn next(&mut self) -> Option<Entry<'a>> {
        if let Some(fields) = self.open.take() {
            self.at = fields.end();
        }
        loop {
            let pos = self.pos?;
            let (first, node) = self.stream.nodes.at(pos)?;
            while self.at < node.end() {
                let entry = node.entry(first, self.at);
                if entry.id > self.end {
                    self.pos = None;
                    return None;
                }
                if entry.is_deleted() || entry.id < self.start {
                    self.at = entry.end();
                    continue;
                }
                self.open = Some(entry.fields());
                return Some(entry);
            }
            self.pos = self.stream.nodes.after(pos);
            if let Some((_, next)) = self.pos.and_then(|p| self.stream.nodes.at(p)) {
                self.at = next.head();
            }
        }
    }
}

/// Iterator over live entries in descending order.
#[derive(Clone, Debug)]
pub struct RangeBack<'a> {
    stream: &'a StreamEntries,
    pos: Option<Pos>,
    /// End offset of the next entry to visit.
    at: usize,
    start: StreamId,
    end: StreamId,
}

impl<'a> Iterator for RangeBack<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        loop {
            let pos = self.pos?;
            let (first, node) = self.stream.nodes.at(pos)?;
            while let Some(entry) = node.entry_before(first, self.at) {
                self.at = entry.at();
                if entry.id < self.start {
                    self.pos = None;
                    return None;
                }
                if !entry.is_deleted() && entry.id <= self.end {
                    return Some(entry);
                }
            }
            self.pos = self.stream.nodes.before(pos);
            if let Some((_, next)) = self.pos.and_then(|p| self.stream.nodes.at(p)) {
                self.at = next.end();
            }
        }
    }
}

impl HeapSize for Node {
    fn heap_bytes(&self) -> usize {
        self.own_bytes()
    }
}

holdfast_heap::relocate!(StreamEntries { nodes });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;
    use std::collections::BTreeMap;

    type Model = BTreeMap<StreamId, Vec<Vec<u8>>>;

    fn shown(entry: Entry<'_>) -> (StreamId, Vec<Vec<u8>>) {
        let pairs = entry.fields().flat_map(|(f, v)| [f.to_vec(), v.to_vec()]);
        (entry.id, pairs.collect())
    }

    fn check(entries: &StreamEntries, model: &Model, rng: &mut Rng) {
        let top = entries.last_id.ms + 3;
        let ids = [0, 1].map(|_| StreamId::new(rng.below(top), rng.below(3)));
        let (start, end) = (ids[0].min(ids[1]), ids[0].max(ids[1]));
        let wanted = || model.range(start..=end).map(|(id, p)| (*id, p.clone()));
        assert!(entries.range(start, end).map(shown).eq(wanted()));
        assert!(entries.range_back(start, end).map(shown).eq(wanted().rev()));
        assert_eq!(
            entries.get(start).map(shown).map(|e| e.1),
            model.get(&start).cloned()
        );
        let (mut cursor, mut id) = (entries.cursor(), start);
        for _ in 0..8 {
            let wanted = model.get(&id).map(|pairs| (id, pairs.clone()));
            assert_eq!(cursor.get(id).map(shown), wanted);
            let later = model.range(id..).nth(rng.index(4)).map(|(id, _)| *id);
            id = [later, later, id.next(), id.prev()][rng.index(4)].unwrap_or(end);
        }
        assert_eq!(entries.len(), model.len());
        let first = model.keys().next().copied().unwrap_or_default();
        assert_eq!(entries.first_id(), first);
        assert_eq!(entries.last_entry_id(), model.keys().next_back().copied());
    }

    /// Round-trips the stream through the listpacks stored in an RDB file.
    fn reloaded(entries: &StreamEntries) -> StreamEntries {
        let mut copy = StreamEntries::default();
        for (first, node) in entries.nodes() {
            let mut bytes = Vec::new();
            node.write_listpack(&mut bytes);
            assert_eq!(bytes.len(), node.byte_len());
            copy.load_node(first, Node::from_listpack(first, bytes).unwrap())
                .unwrap();
        }
        copy.load_counters(&entries.counters()).unwrap();
        copy
    }

    #[test]
    fn behaves_as_an_ordered_map_of_entries() {
        let mut rng = Rng::new(1);
        for (bytes, count) in [(4096, 100), (120, 0), (0, 7), (4096, 1)] {
            let limits = TypeLimits {
                stream_node_bytes: bytes,
                stream_node_entries: count,
                ..TypeLimits::default()
            };
            let (mut entries, mut model) = (StreamEntries::default(), Model::new());
            for step in 0..4000 {
                match rng.index(40) {
                    0..22 => {
                        let mut id = entries.last_id;
                        match rng.index(3) {
                            0 => id = id.next().unwrap(),
                            _ => id = StreamId::new(id.ms + 1 + rng.below(3), rng.below(3)),
                        }
                        let fields = [
                            "f",
                            "g",
                            "12",
                            "a longer field of many bytes, more than 63 of them altogether, yes",
                        ];
                        let pairs: Vec<Vec<u8>> = (0..1 + rng.index(2))
                            .flat_map(|_| {
                                let field = fields[rng.index(12).min(3) % 4].as_bytes().to_vec();
                                [field, vec![b'0' + rng.index(10) as u8; rng.index(30)]]
                            })
                            .collect();
                        let argv: Vec<&[u8]> = pairs.iter().map(|p| &p[..]).collect();
                        entries.append(id, &argv, &limits);
                        model.insert(id, pairs);
                    }
                    22..36 => {
                        let id = StreamId::new(rng.below(entries.last_id.ms + 1), rng.below(3));
                        let near = model.range(id..).next().map_or(id, |(id, _)| *id);
                        assert_eq!(entries.delete(near), model.remove(&near).is_some());
                    }
                    36 if step % 4 == 0 => {
                        let most = rng.below(model.len() as u64 * 2 + 1);
                        let approximately = rng.index(2) == 0;
                        let limit = [0, 10, 1000][rng.index(3)] * u64::from(approximately);
                        let trim = Trim {
                            by: TrimBy::Length(most),
                            approximately,
                            limit,
                        };
                        let gone = entries.trim(&trim);
                        let too_many = (model.len() as u64).saturating_sub(most);
                        assert!(gone <= too_many && (approximately || gone == too_many));
                        assert!(limit == 0 || gone <= limit);
                        (0..gone).for_each(|_| drop(model.pop_first()));
                    }
                    37 if step % 4 == 0 => {
                        let from = StreamId::new(rng.below(entries.last_id.ms + 2), 1);
                        let trim = Trim {
                            by: TrimBy::Id(from),
                            approximately: false,
                            limit: 0,
                        };
                        let kept = model.split_off(&from);
                        assert_eq!(entries.trim(&trim), model.len() as u64);
                        model = kept;
                    }
                    38 if step % 16 == 0 => entries = reloaded(&entries),
                    _ => {}
                }
                check(&entries, &model, &mut rng);
            }
            assert!(entries.all().map(shown).eq(model.into_iter()));
        }
    }

    #[test]
    fn last_id_can_be_lowered() {
        let id = |n| StreamId::new(n, 0);
        let limits = TypeLimits::default();
        let mut entries = StreamEntries::default();
        for n in 1..=6 {
            let pairs: [&[u8]; 4] = [b"f", b"12", b"a longer field", &[b'x'; 200]];
            entries.append(id(n), &pairs[..2 + n as usize % 2 * 2], &limits);
        }
        for n in [2, 4, 5, 6] {
            assert!(entries.delete(id(n)));
        }
        entries.set_last_id(id(4));
        assert_eq!(entries.nodes().next().map(|(_, n)| n.total()), Some(4));
        entries.set_last_id(id(3));
        entries.append(id(4), &[b"f", b"13"], &limits);
        for copy in [&entries, &reloaded(&entries)] {
            assert!(copy.all().map(|e| e.id.ms).eq([1, 3, 4]));
            assert!(copy.get(id(4)).is_some());
        }
        // Loaded counters can also lower the last ID.
        assert!(entries.delete(id(4)));
        let counters = StreamCounters {
            last_id: id(3),
            ..entries.counters()
        };
        entries.load_counters(&counters).unwrap();
        entries.append(id(4), &[b"f", b"14"], &limits);
        assert_eq!(reloaded(&entries).len(), 3);

        // A node may contain only deleted entries.
        assert!(entries.delete(id(4)));
        let trim = Trim {
            by: TrimBy::Id(id(4)),
            approximately: false,
            limit: 0,
        };
        assert_eq!((entries.trim(&trim), entries.nodes_len()), (2, 1));
        entries.set_last_id(StreamId::MIN);
        assert_eq!(entries.nodes_len(), 0);
        entries.append(id(1), &[b"f", b"15"], &limits);
        assert_eq!(reloaded(&entries).len(), 1);
    }

    /// Two stream entries must encode to the same bytes as in a `DUMP` from Valkey 9.1.
    #[test]
    fn golden_bytes() {
        let mut entries = StreamEntries::default();
        let limits = TypeLimits::default();
        entries.append(StreamId::new(1000, 5), &[b"f", b"12"], &limits);
        entries.append(StreamId::new(1300, 1), &[b"g", b"xyz"], &limits);
        entries.delete(StreamId::new(1000, 5));
        let mut bytes = Vec::new();
        entries
            .nodes()
            .for_each(|(_, n)| n.write_listpack(&mut bytes));
        let wanted = [
            &[48, 0, 0, 0, 17, 0][..],
            &[1, 1, 1, 1, 1, 1, 0x81, b'f', 2, 0, 1],
            &[3, 1, 0, 1, 0, 1, 12, 1, 4, 1],
            &[
                0, 1, 0xc1, 0x2c, 2, 0xdf, 0xfc, 2, 1, 1, 0x81, b'g', 2, 0x83, b'x', b'y', b'z', 4,
                6, 1,
            ],
            &[0xff],
        ];
        assert_eq!(bytes, wanted.concat());
    }

    #[test]
    fn small_entries_are_packed() {
        let mut entries = StreamEntries::default();
        let limits = TypeLimits::default();
        for n in 0..1000 {
            let id = StreamId::new(1_700_000_000_000 + n * 3, 0);
            entries.append(id, &[b"field", b"value:123"], &limits);
        }
        assert!(entries.memory() < 25 * 1000, "{}", entries.memory());
    }
}
