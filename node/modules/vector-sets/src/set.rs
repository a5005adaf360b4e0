//! The value: elements with names and attributes, and the graph that has their vectors.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use holdfast_engine::Content;
use holdfast_engine::digest::ValueDigest;
use holdfast_engine::types::chunked::Chunked;
use holdfast_vector::{Graph, Metric, Options, Query, Scratch};

use crate::code::{Code, Coding, float_bytes};
use crate::projection::Projection;

/// The `M` that a set can have.
pub const M_RANGE: std::ops::RangeInclusive<usize> = 4..=4096;
pub const M_DEFAULT: usize = 16;

/// A larger `M` builds the same graph as this one: the time of a removal grows with its cube.
const LINKS_MAX: usize = 64;

/// Candidates among which a new element's links are chosen, whatever its `EF`.
const EFFORT_MAX: usize = 4096;

/// The search for the nodes with links to one that is removed has this width.
const REMOVAL_EFFORT: usize = 100;

/// Up to this size a set is copied into a smaller graph when most of its places are free. That takes about a millisecond.
const COMPACTED_MAX: usize = 1024;

/// Bytes that a name takes beside its text: its counts, and its entry in a tree that is two thirds full.
const NAME_BYTES: usize = 16 + 32;

thread_local! {
    /// Shared by all sets. Nothing in it outlasts a call of the graph.
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

#[derive(Clone, Debug)]
pub struct Element {
    pub name: Arc<[u8]>,
    /// Any text, though filters only understand JSON objects. Empty if there are none.
    pub attributes: Box<[u8]>,
    /// Where its node is in the graph.
    pub place: u32,
    length: f32,
    range: f32,
}

/// Has at least one element while it is the value of a key.
#[derive(Clone, Debug)]
pub struct VectorSet {
    pub coding: Coding,
    /// The `M` that it was created with.
    pub m: usize,
    pub projection: Option<Projection>,
    /// Vectors that were added or replaced.
    pub insertions: u64,
    graph: Graph,
    /// Without gaps, so that one can be drawn at random.
    elements: Chunked<Element>,
    /// For each place that is taken, the index of its element.
    indexes: Chunked<u32>,
    places: BTreeMap<Arc<[u8]>, u32>,
    with_attributes: usize,
    /// Of all names and attributes.
    text_bytes: usize,
}

impl VectorSet {
    pub fn new(coding: Coding, m: usize, projection: Option<Projection>) -> VectorSet {
        let format = coding.quantization.format();
        VectorSet {
            coding,
            m,
            projection,
            insertions: 0,
            graph: Graph::new(Options {
                links: m.min(LINKS_MAX),
                ..Options::new(coding.dims, Metric::InnerProduct, format)
            }),
            elements: Chunked::default(),
            indexes: Chunked::default(),
            places: BTreeMap::new(),
            with_attributes: 0,
            text_bytes: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// How many elements have attributes.
    pub fn with_attributes(&self) -> usize {
        self.with_attributes
    }

    pub fn graph(&self) -> &Graph {
        &self.graph
    }

    /// The element with an index below [`len`](Self::len).
    pub fn nth(&self, index: usize) -> &Element {
        &self.elements[index]
    }

    /// The index of the element at a place.
    pub fn index(&self, place: u32) -> usize {
        self.indexes[place as usize] as usize
    }

    pub fn at(&self, place: u32) -> &Element {
        self.nth(self.index(place))
    }

    pub fn get(&self, name: &[u8]) -> Option<&Element> {
        Some(self.at(*self.places.get(name)?))
    }

    /// The names from one on, in the order of their bytes.
    pub fn names_from(&self, first: Bound<&[u8]>) -> impl Iterator<Item = &[u8]> + Clone {
        let entries = self.places.range::<[u8], _>((first, Bound::Unbounded));
        entries.map(|(name, _)| &**name)
    }

    pub fn code(&self, element: &Element) -> Code<'_> {
        Code {
            words: self.graph.get(element.place).numbers,
            length: element.length,
            range: element.range,
        }
    }

    /// The places of the nearest elements that are accepted, and their distances.
    pub fn search(
        &self,
        code: &Code<'_>,
        query: Query,
        accept: impl FnMut(u32) -> bool,
    ) -> Vec<(u32, f32)> {
        let node = self.coding.node(code, 0);
        SCRATCH
            .with_borrow_mut(|scratch| self.graph.search_coded(scratch, &node, query, accept))
            .expect("a code of this set's coding")
    }

    /// Adds an element or replaces its vector, and returns whether it is new. `chance` decides its level.
    pub fn insert(&mut self, name: &[u8], code: &Code<'_>, effort: usize, chance: u64) -> bool {
        let old = self.take(name);
        let node = self.coding.node(code, Graph::level_for(chance));
        self.graph.set_effort(effort.min(EFFORT_MAX));
        let place = SCRATCH
            .with_borrow_mut(|scratch| self.graph.insert_coded(scratch, &node))
            .expect("a code of this set's coding");
        self.insertions = self.insertions.saturating_add(1);
        let is_new = old.is_none();
        let attributes = old.map(|old| old.attributes).unwrap_or_default();
        self.enter(name.into(), attributes, code, place);
        is_new
    }

    /// Adds an element without links, at the place with the number of its index if none was removed before.
    pub fn put(
        &mut self,
        (name, attributes): (Arc<[u8]>, Box<[u8]>),
        code: &Code<'_>,
        level: usize,
    ) -> Result<(), &'static str> {
        if self.places.contains_key(&name) {
            return Err("two elements with the same name");
        }
        let place = self.graph.put(&self.coding.node(code, level))?;
        self.enter(name, attributes, code, place);
        Ok(())
    }

    /// Gives an element that was [`put`](Self::put) its links on one level.
    pub fn connect(&mut self, place: u32, level: usize, links: &[u32]) -> Result<(), &'static str> {
        self.graph.connect(place, level, links)
    }

    /// Makes an element of a new node.
    fn enter(&mut self, name: Arc<[u8]>, attributes: Box<[u8]>, code: &Code<'_>, place: u32) {
        let index = self.len() as u32;
        match self.indexes.get_mut(place as usize) {
            Some(old) => *old = index,
            None => self.indexes.push(index),
        }
        self.text_bytes += name.len() + attributes.len();
        self.with_attributes += usize::from(!attributes.is_empty());
        self.places.insert(name.clone(), place);
        self.elements.push(Element {
            name,
            attributes,
            place,
            length: code.length,
            range: code.range,
        });
    }

    /// Whether there was such an element.
    pub fn remove(&mut self, name: &[u8]) -> bool {
        if self.take(name).is_none() {
            return false;
        }
        if self.len() <= COMPACTED_MAX && self.indexes.len() > 4 * self.len() + 16 {
            *self = self.compacted().expect("nodes of an equal graph");
        }
        true
    }

    fn take(&mut self, name: &[u8]) -> Option<Element> {
        let place = self.places.remove(name)?;
        self.graph.set_effort(REMOVAL_EFFORT);
        SCRATCH.with_borrow_mut(|scratch| self.graph.remove(scratch, place));
        let index = self.index(place);
        let element = self.elements.swap_remove(index);
        if let Some(moved) = self.elements.get(index) {
            self.indexes[moved.place as usize] = index as u32;
        }
        self.text_bytes -= element.name.len() + element.attributes.len();
        self.with_attributes -= usize::from(!element.attributes.is_empty());
        Some(element)
    }

    /// Moves the elements into a set without free places.
    fn compacted(&mut self) -> Result<VectorSet, &'static str> {
        let mut new = VectorSet::new(self.coding, self.m, self.projection.clone());
        new.insertions = self.insertions;
        for index in 0..self.len() {
            let attributes = std::mem::take(&mut self.elements[index].attributes);
            let element = self.nth(index);
            let level = self.graph.level(element.place);
            new.put(
                (element.name.clone(), attributes),
                &self.code(element),
                level,
            )?;
        }
        for (index, element) in self.elements.iter().enumerate() {
            for level in 0..=self.graph.level(element.place) {
                let links = self.graph.neighbours(element.place, level);
                let links: Vec<u32> = links.map(|link| self.index(link) as u32).collect();
                new.connect(index as u32, level, &links)?;
            }
        }
        Ok(new)
    }

    /// Replaces the attributes of an element, and returns whether there is one.
    pub fn set_attributes(&mut self, name: &[u8], new: &[u8]) -> bool {
        let Some(index) = self.places.get(name).map(|place| self.index(*place)) else {
            return false;
        };
        let old = std::mem::replace(&mut self.elements[index].attributes, new.into());
        self.text_bytes = self.text_bytes - old.len() + new.len();
        self.with_attributes -= usize::from(!old.is_empty());
        self.with_attributes += usize::from(!new.is_empty());
        true
    }

    /// The numbers of the projection, if there is one.
    pub fn matrix(&self) -> &[f32] {
        self.projection.as_ref().map_or(&[], |it| &it.matrix)
    }
}

impl Content for VectorSet {
    fn encoding(&self) -> &'static str {
        "raw"
    }

    fn elements(&self) -> usize {
        self.len()
    }

    fn memory(&self) -> usize {
        let elements = self.len() * (size_of::<Element>() + NAME_BYTES) + self.text_bytes;
        let graph = self.graph.memory() + self.indexes.len() * size_of::<u32>();
        size_of::<Self>() + elements + graph + size_of_val(self.matrix())
    }

    fn discard(&mut self, elements: usize) -> bool {
        if self.elements.is_empty() {
            return self.graph.discard(elements);
        }
        for _ in 0..elements.min(self.len()) {
            self.elements.pop();
            self.places.pop_last();
        }
        true
    }

    /// Leaves out the links and the levels, which differ between copies.
    fn digest(&self, digest: &mut ValueDigest) {
        let Coding { quantization, dims } = self.coding;
        for number in [quantization as usize, dims, self.m, self.matrix().len()] {
            digest.mix(&(number as u64).to_le_bytes());
        }
        for numbers in self.matrix().chunks(1 << 14) {
            digest.mix(&float_bytes(numbers));
        }
        for element in self.elements.iter() {
            let mut own = ValueDigest::new();
            own.mix(&element.name);
            own.mix(&element.attributes);
            own.mix(&self.coding.raw(&self.code(element)));
            own.mix(&float_bytes(&[element.length, element.range]));
            digest.xor(&own.0);
        }
    }
}
