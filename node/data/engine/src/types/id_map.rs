//! An ordered map keyed by stream ID, stored as a deque of small chunks.
//!
//! Streams and pending entry lists grow at the back and are trimmed at the front. Appending fills
//! each chunk completely, whereas a balanced tree would leave its leaves half empty, so the
//! overhead per element is small. An operation moves at most one chunk of elements, plus the chunk
//! headers if it adds or removes a chunk in the middle.

use super::part::{HeapSize, Meter, Part};
use super::stream_id::StreamId;
use holdfast_heap::{Mover, Relocate};
use std::collections::VecDeque;

/// Maximum number of elements per chunk.
const FULL: usize = 128;
/// A chunk that shrinks below this size is merged with a neighbour if the result does not exceed
/// [`JOINED_MAX`].
const SPARSE: usize = FULL / 4;
const JOINED_MAX: usize = FULL * 3 / 4;
/// A chunk of large values ends at about this size, because a write may have to copy it.
const CHUNK_BYTES: usize = 1 << 20;

type Chunk<V> = Part<VecDeque<(StreamId, V)>>;

/// An ordered map from stream IDs to values.
#[derive(Clone, Debug)]
pub struct IdMap<V: HeapSize> {
    chunks: VecDeque<Chunk<V>>,
    len: usize,
}

/// The position of an element. Invalidated by any change to the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pos {
    chunk: usize,
    at: usize,
}

impl<V: HeapSize> Default for IdMap<V> {
    fn default() -> Self {
        IdMap {
            chunks: VecDeque::new(),
            len: 0,
        }
    }
}

impl<V: HeapSize> IdMap<V> {
    /// Creates an empty map without allocating.
    pub fn new() -> Self {
        Self::default()
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the approximate number of bytes allocated by the map itself.
    pub fn own_bytes(&self) -> usize {
        self.chunks.capacity() * size_of::<Chunk<V>>()
            + self
                .chunks
                .iter()
                .map(|c| c.capacity() * size_of::<(StreamId, V)>())
                .sum::<usize>()
    }

    /// Returns the position at which `id` is or would be inserted. It may be one past the end of a
    /// chunk.
    fn locate(&self, id: StreamId) -> Pos {
        // Most operations add after the last element or remove the first.
        if self.first().is_none_or(|(first, _)| id <= first) {
            return Pos { chunk: 0, at: 0 };
        }
        if self.last().is_some_and(|(last, _)| last < id) {
            let chunk = self.chunks.len() - 1;
            let at = self.chunks[chunk].len();
            return Pos { chunk, at };
        }
        let id = id.to_u128();
        let chunk = self.chunks.partition_point(|c| c[0].0.to_u128() <= id) - 1;
        let at = self.chunks[chunk].partition_point(|(other, _)| other.to_u128() < id);
        Pos { chunk, at }
    }

    fn find(&self, id: StreamId) -> Option<Pos> {
        let pos = self.locate(id);
        (self.entry(pos)?.0 == id).then_some(pos)
    }

    #[inline]
    fn entry(&self, pos: Pos) -> Option<&(StreamId, V)> {
        self.chunks.get(pos.chunk)?.get(pos.at)
    }

    /// Returns the element at `pos`.
    #[inline]
    pub fn at(&self, pos: Pos) -> Option<(StreamId, &V)> {
        self.entry(pos).map(|(id, v)| (*id, v))
    }

    /// Returns a mutable reference to the element at `pos`.
    pub fn at_mut(&mut self, pos: Pos) -> Option<(StreamId, &mut V)> {
        let (id, v) = self.chunks.get_mut(pos.chunk)?.get_mut(pos.at)?;
        Some((*id, v))
    }

    pub fn get(&self, id: StreamId) -> Option<&V> {
        Some(self.at(self.find(id)?)?.1)
    }

    pub fn get_mut(&mut self, id: StreamId) -> Option<&mut V> {
        let pos = self.find(id)?;
        Some(self.at_mut(pos)?.1)
    }

    pub fn contains(&self, id: StreamId) -> bool {
        self.find(id).is_some()
    }

    /// Returns the position of the first element with an ID of at least `id`.
    pub fn lower_bound(&self, id: StreamId) -> Option<Pos> {
        let pos = self.locate(id);
        if self.entry(pos).is_some() {
            return Some(pos);
        }
        let pos = Pos {
            chunk: pos.chunk + 1,
            at: 0,
        };
        self.entry(pos).map(|_| pos)
    }

    /// Returns the position of the last element with an ID of at most `id`.
    pub fn floor(&self, id: StreamId) -> Option<Pos> {
        let pos = self.locate(id);
        match self.entry(pos) {
            Some((found, _)) if *found == id => Some(pos),
            _ => self.before(pos),
        }
    }

    pub fn first_pos(&self) -> Option<Pos> {
        (self.len > 0).then_some(Pos { chunk: 0, at: 0 })
    }

    pub fn last_pos(&self) -> Option<Pos> {
        let chunk = self.chunks.len().checked_sub(1)?;
        let at = self.chunks.get(chunk)?.len().checked_sub(1)?;
        Some(Pos { chunk, at })
    }

    /// Returns the position of the element at `index`.
    pub fn nth(&self, index: usize) -> Option<Pos> {
        let mut at = index;
        for (chunk, elements) in self.chunks.iter().enumerate() {
            if at < elements.len() {
                return Some(Pos { chunk, at });
            }
            at -= elements.len();
        }
        None
    }

    pub fn after(&self, pos: Pos) -> Option<Pos> {
        let next = Pos {
            at: pos.at + 1,
            ..pos
        };
        if self.entry(next).is_some() {
            return Some(next);
        }
        let next = Pos {
            chunk: pos.chunk + 1,
            at: 0,
        };
        self.entry(next).map(|_| next)
    }

    pub fn before(&self, pos: Pos) -> Option<Pos> {
        if let Some(at) = pos.at.checked_sub(1) {
            return Some(Pos { at, ..pos });
        }
        let chunk = pos.chunk.checked_sub(1)?;
        let at = self.chunks.get(chunk)?.len().checked_sub(1)?;
        Some(Pos { chunk, at })
    }

    #[inline]
    pub fn first(&self) -> Option<(StreamId, &V)> {
        self.chunks.front()?.front().map(|(id, v)| (*id, v))
    }

    #[inline]
    pub fn last(&self) -> Option<(StreamId, &V)> {
        self.chunks.back()?.back().map(|(id, v)| (*id, v))
    }

    #[inline]
    pub fn last_mut(&mut self) -> Option<(StreamId, &mut V)> {
        self.chunks.back_mut()?.back_mut().map(|(id, v)| (*id, v))
    }

    pub fn first_mut(&mut self) -> Option<(StreamId, &mut V)> {
        self.chunks.front_mut()?.front_mut().map(|(id, v)| (*id, v))
    }

    /// Iterates from `pos` to the end. Yields nothing if `pos` is `None`.
    pub fn iter_from(&self, pos: Option<Pos>) -> impl Iterator<Item = (StreamId, &V)> {
        let (chunk, mut at) = pos.map_or((self.chunks.len(), 0), |pos| (pos.chunk, pos.at));
        let chunks = self.chunks.range(chunk..);
        let elements = chunks.flat_map(move |c| c.range(std::mem::take(&mut at)..));
        elements.map(|(id, v)| (*id, v))
    }

    /// Iterates over the elements with IDs from `start` to `end` whose values are `wanted`.
    pub fn select(
        &self,
        start: StreamId,
        end: StreamId,
        wanted: impl Fn(&V) -> bool + Copy,
    ) -> impl Iterator<Item = (StreamId, &V)> {
        let Pos { chunk, mut at } = self.locate(start);
        (self.chunks.range(chunk..))
            .take_while(move |c| c[0].0 <= end)
            .flat_map(move |c| {
                c.range(std::mem::take(&mut at)..)
                    .filter(move |(_, v)| wanted(v))
            })
            .take_while(move |(id, _)| *id <= end)
            .map(|(id, v)| (*id, v))
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (StreamId, &V)> {
        self.chunks
            .iter()
            .flat_map(|c| c.iter())
            .map(|(id, v)| (*id, v))
    }

    /// Appends an element. `id` must be greater than all existing IDs.
    pub fn push(&mut self, id: StreamId, value: V) {
        debug_assert!(self.last().is_none_or(|(last, _)| last < id));
        self.len += 1;
        match self.chunks.back_mut() {
            Some(chunk) if chunk.len() < FULL && chunk.len() * value.heap_bytes() < CHUNK_BYTES => {
                let chunk = &mut **chunk;
                if chunk.len() == chunk.capacity() {
                    // Most maps are small, so grow by only 50%, and never beyond `FULL`.
                    let more = (chunk.len() / 2).clamp(1, FULL - chunk.len());
                    chunk.reserve_exact(more);
                }
                chunk.push_back((id, value));
            }
            _ => {
                if self.chunks.is_empty() {
                    self.chunks.reserve_exact(1);
                }
                let mut chunk = VecDeque::with_capacity(1);
                chunk.push_back((id, value));
                self.chunks.push_back(chunk.into());
            }
        }
    }

    /// Inserts or replaces the value for `id`. Returns `true` if the ID is new.
    pub fn insert(&mut self, id: StreamId, value: V) -> bool {
        if self.last().is_none_or(|(last, _)| last < id) {
            self.push(id, value);
            return true;
        }
        let mut pos = self.locate(id);
        if let Some((found, old)) = self.at_mut(pos)
            && found == id
        {
            *old = value;
            return false;
        }
        if self.chunks.get(pos.chunk).is_some_and(|c| c.len() >= FULL) {
            let tail = self.chunks[pos.chunk].split_off(FULL / 2);
            self.chunks.insert(pos.chunk + 1, tail.into());
            if pos.at > FULL / 2 {
                pos = Pos {
                    chunk: pos.chunk + 1,
                    at: pos.at - FULL / 2,
                };
            }
        }
        if let Some(chunk) = self.chunks.get_mut(pos.chunk) {
            chunk.insert(pos.at, (id, value));
            self.len += 1;
        }
        true
    }

    pub fn remove(&mut self, id: StreamId) -> Option<V> {
        let pos = self.find(id)?;
        self.remove_at(pos)
    }

    /// Removes and returns the value at `pos`.
    pub fn remove_at(&mut self, pos: Pos) -> Option<V> {
        let chunk = self.chunks.get_mut(pos.chunk)?;
        let (_, value) = chunk.remove(pos.at)?;
        self.len -= 1;
        let left = chunk.len();
        if left == 0 {
            self.chunks.remove(pos.chunk);
        } else if left < SPARSE {
            self.join(pos.chunk);
        }
        Some(value)
    }

    /// Merges a chunk with a neighbour if both are small enough. Skips the first chunk, which is
    /// usually being drained.
    fn join(&mut self, chunk: usize) {
        let len = |at: usize| self.chunks.get(at).map(|c| c.len());
        let (Some(here), true) = (len(chunk), chunk > 0) else {
            return;
        };
        let fits = |other: Option<usize>| other.is_some_and(|n| n + here <= JOINED_MAX);
        let left = if fits(len(chunk - 1)) {
            chunk - 1
        } else if fits(len(chunk + 1)) {
            chunk
        } else {
            return;
        };
        if let Some(mut tail) = self.chunks.remove(left + 1)
            && let Some(head) = self.chunks.get_mut(left)
        {
            head.append(&mut tail);
        }
    }

    /// Removes and returns the first element.
    pub fn pop_first(&mut self) -> Option<(StreamId, V)> {
        let chunk = self.chunks.front_mut()?;
        let first = chunk.pop_front()?;
        self.len -= 1;
        if chunk.is_empty() {
            self.chunks.pop_front();
        }
        Some(first)
    }

    pub(super) fn freeze(&mut self, meter: &Meter) -> Self {
        IdMap {
            chunks: self.chunks.iter_mut().map(|it| it.share(meter)).collect(),
            len: self.len,
        }
    }

    /// Frees up to `elements` elements or shared chunks. Returns `true` if more remain.
    pub fn discard(&mut self, elements: usize) -> bool {
        for _ in 0..elements {
            let Some(chunk) = self.chunks.back_mut() else {
                return false;
            };
            if chunk.is_shared() {
                self.len -= std::mem::take(chunk).len();
            } else {
                chunk.pop_back();
                self.len -= 1;
            }
            if chunk.is_empty() {
                self.chunks.pop_back();
            }
        }
        self.len > 0
    }
}

impl<V: HeapSize + Relocate> Relocate for IdMap<V> {
    fn relocate(&mut self, mover: &mut Mover) {
        self.chunks.relocate(mover);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;
    use std::collections::BTreeMap;

    #[test]
    fn behaves_as_an_ordered_map() {
        let mut rng = Rng::new(3);
        for spread in [40, 400, 4000] {
            let (mut map, mut model) = (IdMap::new(), BTreeMap::new());
            let mut top = 0;
            for step in 0..30_000u64 {
                let id = StreamId::new(rng.below(spread), rng.below(4));
                match rng.index(8) {
                    0 | 1 => assert_eq!(map.insert(id, step), model.insert(id, step).is_none()),
                    2 | 3 => assert_eq!(map.remove(id), model.remove(&id)),
                    4 => assert_eq!(map.pop_first(), model.pop_first()),
                    5 => {
                        top = top.max(spread) + 1;
                        map.insert(StreamId::new(top, 0), step);
                        model.insert(StreamId::new(top, 0), step);
                    }
                    6 => {
                        assert_eq!(map.get(id), model.get(&id));
                        let above = map.iter_from(map.lower_bound(id)).map(|(id, v)| (id, *v));
                        let wanted = model.range(id..).map(|(id, v)| (*id, *v));
                        assert!(above.take(300).eq(wanted.take(300)));
                    }
                    _ => {
                        let below = map.floor(id).and_then(|p| map.at(p)).map(|(id, _)| id);
                        assert_eq!(below, model.range(..=id).next_back().map(|(id, _)| *id));
                    }
                }
                assert_eq!(map.len(), model.len());
                assert!(map.chunks.iter().all(|c| !c.is_empty() && c.len() <= FULL));
            }
            assert!(map.iter().eq(model.iter().map(|(id, v)| (*id, v))));
            let mut back = Vec::new();
            let mut pos = map.last_pos();
            while let Some(p) = pos {
                back.extend(map.at(p).map(|(id, _)| id));
                pos = map.before(p);
            }
            assert!(back.iter().eq(model.keys().rev()));
            while map.discard(100) {}
            assert!(map.is_empty() && map.chunks.is_empty());
        }
    }

    #[test]
    fn is_packed() {
        let mut map = IdMap::new();
        for n in 0..10_000 {
            map.push(StreamId::new(n, 0), ());
        }
        assert!(map.own_bytes() < 10_000 * 18, "{}", map.own_bytes());
        let mut one = IdMap::new();
        one.push(StreamId::MIN, ());
        assert!(one.own_bytes() <= 48, "{}", one.own_bytes());
    }
}
