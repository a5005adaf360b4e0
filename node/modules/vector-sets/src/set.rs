//! The vector set value: named elements with attributes, and the graph that holds their vectors.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use holdfast_engine::Content;
use holdfast_engine::compare::Window;
use holdfast_engine::digest::ValueDigest;
use holdfast_engine::types::part::HeapSize;
use holdfast_engine::types::part_vec::PartVec;
use holdfast_heap::{Mover, Relocate};
use holdfast_vector::{Graph, Metric, Options, Scratch};

use crate::code::{Code, Coding, float_bytes};
use crate::projection::Projection;
use crate::watch::Watches;

/// The valid values of `M`.
pub const M_RANGE: std::ops::RangeInclusive<usize> = 4..=4096;
pub const M_DEFAULT: usize = 16;

/// Cap on the `M` used for the graph, because the cost of a removal grows with the cube of `M`.
const LINKS_MAX: usize = 64;

/// Cap on the number of link candidates for a new element, regardless of `EF`.
const EFFORT_MAX: usize = 4096;

/// Width of the search for nodes that link to a removed node.
const REMOVAL_EFFORT: usize = 100;

/// A set up to this size is rebuilt with a smaller graph when most of its node ids are free. This
/// takes about a millisecond.
const COMPACTED_MAX: usize = 1024;

/// Per-name overhead in bytes: the `Arc` counters, and an entry in a B-tree that is two thirds
/// full.
const NAME_BYTES: usize = 16 + 32;

thread_local! {
    /// Working memory shared by all sets. It holds no state between graph calls.
    pub static SCRATCH: RefCell<Scratch> = RefCell::default();
}

#[derive(Clone, Debug)]
pub struct Element {
    pub name: Arc<[u8]>,
    /// Arbitrary text, although filters only understand JSON objects. Empty if the element has no
    /// attributes.
    pub attributes: Box<[u8]>,
    /// The element's node id in the graph.
    pub place: u32,
    length: f32,
    range: f32,
}

impl HeapSize for Element {}

/// A vector set. It is never empty while it is the value of a key.
#[derive(Clone, Debug)]
pub struct VectorSet {
    pub coding: Coding,
    /// The `M` that the set was created with.
    pub m: usize,
    pub projection: Option<Projection>,
    /// The total number of vectors added or replaced.
    pub insertions: u64,
    pub watches: Watches,
    graph: Graph,
    /// The elements, stored densely so that one can be picked at random.
    elements: PartVec<Element, 128>,
    /// Maps each node id in use to its index in `elements`.
    indexes: PartVec<u32, 1024>,
    places: BTreeMap<Arc<[u8]>, u32>,
    with_attributes: usize,
    /// The total size of all names and attributes.
    text_bytes: usize,
    /// The length of the longest attributes that an element has had.
    attributes_len_max: usize,
}

impl VectorSet {
    pub fn new(coding: Coding, m: usize, projection: Option<Projection>) -> VectorSet {
        let format = coding.quantization.format();
        VectorSet {
            coding,
            m,
            projection,
            insertions: 0,
            watches: Watches::default(),
            graph: Graph::new(Options {
                links: m.min(LINKS_MAX),
                ..Options::new(coding.dims, Metric::InnerProduct, format)
            }),
            elements: PartVec::new(),
            indexes: PartVec::new(),
            places: BTreeMap::new(),
            with_attributes: 0,
            text_bytes: 0,
            attributes_len_max: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// Returns a copy that shares this set's memory, and supports neither lookups nor searches.
    pub fn share(&mut self) -> VectorSet {
        VectorSet {
            projection: self.projection.clone(),
            watches: Watches::default(),
            graph: self.graph.freeze(),
            elements: self.elements.share(),
            indexes: self.indexes.share(),
            places: BTreeMap::new(),
            ..*self
        }
    }

    /// Relocates the fields that [`share`](Self::share) has shared.
    pub fn relocate_parts(&mut self, mover: &mut Mover) {
        let VectorSet {
            projection,
            graph,
            elements,
            indexes,
            ..
        } = self;
        mover.parts(&mut [projection, graph, elements, indexes]);
    }

    /// Moves an element's name, which it shares with `places`.
    fn relocate_name(&mut self, index: usize, mover: &mut Mover) {
        let name = &self.elements[index].name;
        if (mover.unshares() || mover.selects(&**name))
            && let Some(place) = self.places.remove(name)
        {
            let name: Arc<[u8]> = Arc::from(&**name);
            self.places.insert(name.clone(), place);
            self.elements[index].name = name;
        }
    }

    /// Returns the number of elements that have attributes.
    pub fn with_attributes(&self) -> usize {
        self.with_attributes
    }

    /// Returns an upper bound on the length of an element's attributes.
    pub fn attributes_len_max(&self) -> usize {
        self.attributes_len_max.min(self.text_bytes)
    }

    pub fn graph(&self) -> &Graph {
        &self.graph
    }

    /// Returns the element at `index`, which must be less than [`len`](Self::len).
    pub fn nth(&self, index: usize) -> &Element {
        &self.elements[index]
    }

    /// Returns the index of the element with the node id `place`.
    pub fn index(&self, place: u32) -> usize {
        self.indexes[place as usize] as usize
    }

    pub fn at(&self, place: u32) -> &Element {
        self.nth(self.index(place))
    }

    pub fn get(&self, name: &[u8]) -> Option<&Element> {
        Some(self.at(*self.places.get(name)?))
    }

    /// Iterates over the names in byte order, starting at `first`.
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

    /// Adds an element or replaces its vector, and returns whether it is new. The random number
    /// `chance` determines its graph level.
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

    /// Adds an element without links. If no element has been removed, its node id equals its index.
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

    /// Sets the links on one level of an element that was added with [`put`](Self::put).
    pub fn connect(&mut self, place: u32, level: usize, links: &[u32]) -> Result<(), &'static str> {
        self.graph.connect(place, level, links)
    }

    /// Registers the element for a newly inserted graph node.
    fn enter(&mut self, name: Arc<[u8]>, attributes: Box<[u8]>, code: &Code<'_>, place: u32) {
        self.watches.on_change(place);
        let index = self.len() as u32;
        match (place as usize) < self.indexes.len() {
            true => self.indexes[place as usize] = index,
            false => self.indexes.push(index),
        }
        self.attributes_len_max = self.attributes_len_max.max(attributes.len());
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

    /// Removes an element. Returns whether it existed.
    pub fn remove(&mut self, name: &[u8]) -> bool {
        if self.take(name).is_none() {
            return false;
        }
        if self.may_compact() && self.indexes.len() > 4 * self.len() + 16 {
            *self = self.compacted().expect("nodes of an equal graph");
        }
        true
    }

    fn take(&mut self, name: &[u8]) -> Option<Element> {
        let place = self.places.remove(name)?;
        self.watches.on_change(place);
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

    /// Returns whether the vectors are few enough to be copied, which a replica cannot refuse.
    fn may_compact(&self) -> bool {
        const COMPONENTS_MAX: usize = 1 << 20;
        self.len() <= COMPACTED_MAX && self.len() * self.coding.dims <= COMPONENTS_MAX
    }

    /// Moves the elements into a new set whose node ids have no gaps.
    fn compacted(&mut self) -> Result<VectorSet, &'static str> {
        let mut new = VectorSet::new(self.coding, self.m, self.projection.take());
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

    /// Replaces an element's attributes. Returns whether the element exists.
    pub fn set_attributes(&mut self, name: &[u8], new: &[u8]) -> bool {
        let Some(index) = self.places.get(name).map(|place| self.index(*place)) else {
            return false;
        };
        self.watches.on_change(self.elements[index].place);
        let old = std::mem::replace(&mut self.elements[index].attributes, new.into());
        self.attributes_len_max = self.attributes_len_max.max(new.len());
        self.text_bytes = self.text_bytes - old.len() + new.len();
        self.with_attributes -= usize::from(!old.is_empty());
        self.with_attributes += usize::from(!new.is_empty());
        true
    }

    /// Returns the projection matrix, or an empty slice if there is none.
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
        if self.elements.is_empty() && self.places.is_empty() {
            return self.graph.discard(elements);
        }
        self.elements.discard(elements);
        for _ in 0..elements.min(self.places.len()) {
            self.places.pop_last();
        }
        true
    }

    fn list_items(&self, window: &mut Window) {
        // Unlike the graph, the order of the elements follows from the writes, and files keep it.
        window.items(self.len(), |window, index| {
            let element = self.nth(index);
            window.add(&element.name);
            window.add(&element.attributes);
            window.add(&self.coding.raw(&self.code(element)));
            window.add(&float_bytes(&[element.length, element.range]));
            window.charge(200 + self.coding.dims);
        });
    }

    /// Excludes the links and levels, which differ between replicas.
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

impl Relocate for VectorSet {
    fn relocate(&mut self, mover: &mut Mover) {
        mover.each(self.len() + 1, |mover, index| {
            if index > 0 {
                return self.relocate_name(index - 1, mover);
            }
            // Rebuilding a B-tree is the only way to move its nodes.
            if self.len() <= COMPACTED_MAX && self.places.values().any(|it| mover.selects(it)) {
                self.places = self.places.clone();
            }
            self.relocate_parts(mover);
        });
    }
}

holdfast_heap::relocate!(Element { attributes });
