//! The RDB format of a vector set, which is that of Redis 8. Bracketed items are strings; all
//! others are integers:
//!
//! ```text
//! set      dims | elements | M << 8, quantization | flags | input dims, [matrix] | element …
//! element  [name] | [attributes] | [direction] | integer count | id | version << 24, level
//!          | level … | range << 32, length | one-way links …
//! level    link count | link capacity | id … | version 1 and later: the worst link
//! ```
//!
//! Redis requires every link to be bidirectional; otherwise it rejects the file or crashes later.
//! Holdfast's graph also has one-way links. They are stored after the part of an element that Redis
//! reads, as a count and a list of ids per level.

use std::sync::Arc;

use holdfast_engine::boxed::{BoxedType, LoadItems, SaveItems};
use holdfast_heap::Mover;
use holdfast_vector::Graph;

use crate::code::{Coding, DIMS_MAX, Quantization, float_bytes, floats};
use crate::projection::{MATRIX_MAX, Projection};
use crate::set::{M_DEFAULT, M_RANGE, VectorSet};

const HAS_PROJECTION: u64 = 1;
const HAS_ATTRIBUTES: u64 = 2;

/// Number of matrix entries to write per save step.
const MATRIX_PART: usize = 4096;

/// A save step ends with the element that brings it to about this many bytes.
const PART_BYTES: usize = 4096;

/// The highest level that Redis uses.
const LEVEL_MAX: u64 = 16;

impl BoxedType for VectorSet {
    const NAME: &'static str = "vectorset";
    const VERSION: u16 = 0;
    const SHARES_PARTS: bool = true;

    fn freeze(&mut self) -> Self {
        self.share()
    }

    fn thaw(&mut self, mover: &mut Mover) {
        self.relocate_parts(mover);
    }

    /// The cursor `from` counts the parts of the matrix first, and then the elements.
    fn save(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        if from == 0 {
            save_head(self, out);
        }
        let mut matrix = self.matrix().chunks(MATRIX_PART);
        let matrix_parts = matrix.len();
        if let Some(numbers) = matrix.nth(from) {
            out.piece(&float_bytes(numbers));
            return Some(from + 1);
        }
        let mut bytes = 0;
        for index in from - matrix_parts..self.len() {
            if bytes >= PART_BYTES {
                return Some(matrix_parts + index);
            }
            bytes += save_element(self, index, out);
        }
        None
    }

    fn load(version: u16, items: &mut dyn LoadItems) -> Result<Self, String> {
        if version != Self::VERSION {
            return Err(format!("a vector set of version {version}"));
        }
        let (mut set, len, has_attributes) = load_head(items)?;
        let mut links = Links::default();
        for _ in 0..len {
            load_element(&mut set, has_attributes, &mut links, items)?;
        }
        links.connect(&mut set)?;
        Ok(set)
    }
}

fn save_head(set: &VectorSet, out: &mut dyn SaveItems) {
    out.integer(set.coding.dims as u64);
    out.integer(set.len() as u64);
    out.integer((set.m as u64) << 8 | set.coding.quantization as u64);
    let projection = HAS_PROJECTION * u64::from(set.projection.is_some());
    out.integer(projection | (HAS_ATTRIBUTES * u64::from(set.with_attributes() > 0)));
    if let Some(projection) = &set.projection {
        out.integer(projection.input_dims as u64);
        out.begin_string(size_of_val(set.matrix()));
    }
}

/// Saves one element, whose id is its index plus 1. Returns its approximate size in bytes.
fn save_element(set: &VectorSet, index: usize, out: &mut dyn SaveItems) -> usize {
    let (element, graph) = (set.nth(index), set.graph());
    let (code, place) = (set.code(element), element.place);
    out.string(&element.name);
    if set.with_attributes() > 0 {
        out.string(&element.attributes);
    }
    // Avoid `string`, which would waste time trying to compress the vector.
    let raw = set.coding.raw(&code);
    out.begin_string(raw.len());
    out.piece(&raw);

    let id = |place: &u32| set.index(*place) as u64 + 1;
    let highest = graph.level(place);
    let (mut numbers, mut one_way) = (vec![id(&place), highest as u64], Vec::new());
    for level in 0..=highest {
        let (mutual, others): (Vec<u32>, Vec<u32>) = graph
            .neighbours(place, level)
            .partition(|link| graph.is_linked(*link, place, level));
        let room = if level == 0 { 2 * set.m } else { set.m };
        numbers.extend([mutual.len() as u64, mutual.len().max(room) as u64]);
        numbers.extend(mutual.iter().map(id));
        one_way.push(others.len() as u64);
        one_way.extend(others.iter().map(id));
    }
    numbers.push(u64::from(code.range.to_bits()) << 32 | u64::from(code.length.to_bits()));
    numbers.extend(one_way);
    out.integer(numbers.len() as u64);
    numbers.iter().for_each(|number| out.integer(*number));
    element.name.len() + element.attributes.len() + raw.len() + numbers.len() * 8
}

/// Loads the header. Returns the empty set, the element count, and whether the elements have
/// attributes.
fn load_head(items: &mut dyn LoadItems) -> Result<(VectorSet, u64, bool), String> {
    let dims = load_dims(items)?;
    let (len, config, flags) = (items.integer()?, items.integer()?, items.integer()?);
    let quantization = *Quantization::ALL
        .get((config & 0xff) as usize)
        .ok_or("a vector set with an unknown quantization")?;
    let m = match usize::try_from(config >> 8) {
        Ok(0) => M_DEFAULT,
        Ok(m) if M_RANGE.contains(&m) => m,
        _ => return Err(format!("a vector set with M {}", config >> 8)),
    };
    if len == 0 || len > u64::from(u32::MAX) {
        return Err(format!("a vector set of {len} elements"));
    }
    if flags & !(HAS_PROJECTION | HAS_ATTRIBUTES) != 0 {
        return Err(format!("a vector set with the flags {flags}"));
    }
    let projection = match flags & HAS_PROJECTION {
        0 => None,
        _ => Some(load_projection(dims, items)?),
    };
    let set = VectorSet::new(Coding { quantization, dims }, m, projection);
    Ok((set, len, flags & HAS_ATTRIBUTES != 0))
}

fn load_dims(items: &mut dyn LoadItems) -> Result<usize, String> {
    match items.integer()? {
        dims if (1..=DIMS_MAX as u64).contains(&dims) => Ok(dims as usize),
        dims => Err(format!("vectors of {dims} numbers")),
    }
}

fn load_projection(dims: usize, items: &mut dyn LoadItems) -> Result<Projection, String> {
    let input_dims = load_dims(items)?;
    let (bytes, numbers) = (items.string()?, input_dims.saturating_mul(dims));
    if numbers > MATRIX_MAX || bytes.len() != numbers * 4 || !floats(&bytes).all(f32::is_finite) {
        return Err("a projection that is too large or damaged".into());
    }
    let matrix = Arc::new(floats(&bytes).collect());
    Ok(Projection { input_dims, matrix })
}

/// Reads an element's integers, enforcing their declared count.
struct Numbers<'a> {
    items: &'a mut dyn LoadItems,
    left: u64,
}

impl Numbers<'_> {
    fn next(&mut self) -> Result<u64, String> {
        self.left = self.left.checked_sub(1).ok_or("an element is cut off")?;
        self.items.integer()
    }

    fn append(&mut self, count: u64, to: &mut Vec<u64>) -> Result<(), String> {
        for _ in 0..count {
            to.push(self.next()?);
        }
        Ok(())
    }
}

fn load_element(
    set: &mut VectorSet,
    has_attributes: bool,
    links: &mut Links,
    items: &mut dyn LoadItems,
) -> Result<(), String> {
    let name: Arc<[u8]> = items.string()?.into();
    let attributes: Box<[u8]> = match has_attributes {
        true => items.string()?.into(),
        false => Box::default(),
    };
    let raw = items.string()?.into_owned();
    let left = items.integer()?;
    let mut numbers = Numbers { items, left };
    let (id, form) = (numbers.next()?, numbers.next()?);
    let (version, highest) = (form >> 24, form & 0xff_ffff);
    if version > 1 || highest > LEVEL_MAX {
        return Err(format!(
            "an element of version {version} and level {highest}"
        ));
    }
    let mut levels = vec![Vec::new(); highest as usize + 1];
    for ids in &mut levels {
        let (count, _room) = (numbers.next()?, numbers.next()?);
        numbers.append(count, ids)?;
        if version == 1 {
            numbers.next()?;
        }
    }
    let sizes = numbers.next()?;
    if numbers.left > 0 {
        for ids in &mut levels {
            let count = numbers.next()?;
            numbers.append(count, ids)?;
        }
    }
    if numbers.left > 0 {
        return Err("integers behind an element".into());
    }
    let (length, range) = (sizes as u32, (sizes >> 32) as u32);
    let code = set
        .coding
        .read(&raw, f32::from_bits(length), f32::from_bits(range))
        .ok_or("a vector that is damaged or not finite")?;
    levels.truncate(Graph::level_for(0) + 1);
    links.places.push((id, set.len() as u32));
    levels.iter_mut().for_each(|ids| links.push_list(ids));
    Ok(set.put((name, attributes), &code, levels.len() - 1)?)
}

/// Collects the links during loading. They are connected at the end, because they can refer to
/// later elements.
#[derive(Default)]
struct Links {
    /// Each element's id in the file, and its node id in the graph.
    places: Vec<(u64, u32)>,
    /// For each level of each element: a link count, followed by the differences between the sorted
    /// ids. These are varints, since 8-byte ids can take as much memory as the set itself.
    lists: Vec<u8>,
}

fn push_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn take_varint(bytes: &mut std::slice::Iter<'_, u8>) -> u64 {
    let mut value = 0;
    for (index, byte) in bytes.enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            break;
        }
    }
    value
}

impl Links {
    fn push_list(&mut self, ids: &mut [u64]) {
        ids.sort_unstable();
        push_varint(&mut self.lists, ids.len() as u64);
        let mut previous = 0;
        for id in ids {
            push_varint(&mut self.lists, *id - previous);
            previous = *id;
        }
    }

    fn connect(mut self, set: &mut VectorSet) -> Result<(), &'static str> {
        self.places.sort_unstable();
        if self.places.windows(2).any(|two| two[0].0 == two[1].0) {
            return Err("two elements with the same id");
        }
        set.insertions = self.places.last().map_or(0, |(id, _)| *id);
        let (mut rest, mut links) = (self.lists.iter(), Vec::new());
        for place in 0..set.len() as u32 {
            for level in 0..=set.graph().level(place) {
                links.clear();
                let mut id = 0;
                for _ in 0..take_varint(&mut rest) {
                    id += take_varint(&mut rest);
                    links.push(self.place(id).ok_or("a link to no element")?);
                }
                // The graph requires that there are no self-links or duplicate links.
                links.retain(|link| *link != place);
                links.sort_unstable();
                links.dedup();
                set.connect(place, level, &links)?;
            }
        }
        Ok(())
    }

    fn place(&self, id: u64) -> Option<u32> {
        // Fast path: ids usually count up from 1 without gaps.
        let at = match self.places.get(id.wrapping_sub(1) as usize) {
            Some((there, _)) if *there == id => id as usize - 1,
            _ => self.places.binary_search_by_key(&id, |it| it.0).ok()?,
        };
        Some(self.places[at].1)
    }
}
