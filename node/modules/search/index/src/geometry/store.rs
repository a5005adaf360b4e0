//! Storage for a `GEOSHAPE` field: each document's shape, and a sorted list for finding nearby
//! shapes.
//!
//! The list is sorted by size class, then from south to north. Within each class, the shapes that
//! can touch a given shape therefore lie in one contiguous range.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::{Geometry, Relation};
use crate::fields::{Numbers, numbers};
use crate::store::Column;
use crate::{Coordinates, Stats};

/// Number of high key bits that hold the size class.
const CLASS_BITS: u32 = 11;

#[derive(Default)]
pub(crate) struct Shapes {
    shapes: Column<Geometry>,
    keys: Numbers,
    /// The number of shapes in each size class.
    classes: BTreeMap<u64, usize>,
    size: usize,
}

/// Returns a shape's size class: the binary exponent of its padded bounding radius.
fn class(shape: &Geometry) -> u64 {
    shape.reach().to_bits() >> 52
}

fn key(class: u64, north: f64) -> u64 {
    class << (64 - CLASS_BITS) | numbers::key(north) >> CLASS_BITS
}

impl Shapes {
    /// Parses a document's value for the field. Returns `None` if there is no value.
    pub(crate) fn parse(
        texts: &[Cow<'_, [u8]>],
        coordinates: Coordinates,
    ) -> Result<Option<Geometry>, String> {
        match texts {
            [] => Ok(None),
            [text] => match Geometry::parse(text, coordinates) {
                Ok(shape) => Ok(Some(shape)),
                Err(why) => Err(format!("Error indexing geoshape: {why}")),
            },
            _ => Err("A GEOSHAPE field cannot have several values".into()),
        }
    }

    pub(crate) fn set(&mut self, doc: u32, shape: Option<Geometry>) {
        let own = shape.as_ref().map(|it| key(class(it), it.centre[1]));
        self.keys.set(doc, own.as_slice());
        if let Some(shape) = &shape {
            *self.classes.entry(class(shape)).or_default() += 1;
            self.size += shape.memory();
        }
        if let Some(old) = self.shapes.replace(doc, shape) {
            self.size -= old.memory();
            let left = self.classes.remove(&class(&old)).filter(|it| *it > 1);
            self.classes.extend(left.map(|it| (class(&old), it - 1)));
        }
    }

    /// Returns the documents whose shapes have the given relation to `shape`. `spend` is charged
    /// with the cost of each comparison, and returns `false` to skip it.
    pub(crate) fn find(
        &self,
        relation: Relation,
        shape: &Geometry,
        mut spend: impl FnMut(usize) -> bool,
    ) -> Vec<u32> {
        let (mut found, points) = (Vec::new(), shape.points());
        let mut check = |doc: u32| {
            let own = self.shapes.at(doc);
            let steps = match own.is_near(shape) {
                true => own.points() * points,
                false => 2,
            };
            if spend(steps) && own.has(relation, shape) {
                found.push(doc);
            }
        };
        if relation == Relation::Disjoint {
            self.shapes.present().iter(0).for_each(check);
            return found;
        }
        for class in self.classes.keys() {
            let reach = shape.reach() + f64::from_bits((class + 1) << 52);
            let [south, north] = [-reach, reach].map(|by| key(*class, shape.centre[1] + by));
            self.keys.visit(&(south..=north), |_, doc| check(doc));
        }
        found
    }

    pub(crate) fn count(&self, stats: &mut Stats) {
        stats.vacant_size += self.shapes.vacant_memory();
        self.keys.count(stats);
        stats.shapes_size += self.shapes.memory() + self.size;
    }
}

holdfast_heap::relocate!(Shapes { shapes, keys });
