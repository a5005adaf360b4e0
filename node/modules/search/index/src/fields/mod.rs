//! Per-field index storage.

mod distance;
pub(crate) mod geo;
pub(crate) mod numbers;
mod tags;
mod text;
mod vectors;

use std::borrow::Cow;

pub(crate) use distance::Target;
pub(crate) use numbers::Numbers;
pub(crate) use tags::Tags;
pub(crate) use text::{Text, Token};
pub(crate) use vectors::Vectors;
pub use vectors::{GraphCounts, GraphLoader, SaveCursor};

use crate::geometry::{Geometry, Shapes};
use crate::store::{Bits, Column, Name};
use crate::words::{lower, number, shown};
use crate::{Field, Kind, Sortable, Stats, Value};
use holdfast_heap::{Mover, Relocate};

/// A validated field value. Indexing it cannot fail.
pub(crate) enum Parsed<'a> {
    /// Text or tags, which need no validation.
    Strings,
    /// Numbers or locations, encoded as keys of [`Numbers`].
    Keys(Vec<u64>),
    Shape(Option<Geometry>),
    /// Concatenated vectors in the field's element format.
    Vectors(Cow<'a, [u8]>),
}

impl<'a> Parsed<'a> {
    pub(crate) fn new(field: &Field, value: &'a Value<'_>) -> Result<Parsed<'a>, String> {
        let strings = value.strings().iter();
        let keys: Result<_, String> = match (&field.kind, value) {
            (Kind::Text { .. } | Kind::Tag { .. }, _) => return Ok(Parsed::Strings),
            (Kind::Vector(options), _) => {
                return distance::encode(options, value).map(Parsed::Vectors);
            }
            (Kind::Shape(coordinates), _) => {
                return Shapes::parse(value.strings(), *coordinates).map(Parsed::Shape);
            }
            (Kind::Numeric, Value::Numbers(values)) => {
                Ok(values.iter().copied().map(numbers::key).collect())
            }
            (Kind::Numeric, _) => {
                let invalid = |text: &[u8]| format!("Invalid numeric value: '{}'", shown(text));
                strings
                    .map(|text| number(text).map(numbers::key).ok_or_else(|| invalid(text)))
                    .collect()
            }
            (Kind::Geo, _) => strings.map(|text| geo::parse(text)).collect(),
        };
        keys.map(Parsed::Keys)
    }
}

enum Values {
    /// Nothing is stored here: all text fields share one [`Text`], and `NOINDEX` tags are not
    /// indexed.
    Elsewhere,
    Tags(Box<Tags>),
    Numbers(Box<Numbers>),
    Places(Box<Numbers>),
    Shapes(Box<Shapes>),
    Vectors(Box<Vectors>),
}

pub(crate) struct Store {
    values: Values,
    is_indexed: bool,
    /// The documents that lack the field. Maintained only with `INDEXMISSING`.
    pub(crate) missing: Bits,
    /// Each document's text sort key. Maintained only for `SORTABLE` fields.
    texts: Column<Name>,
    texts_size: usize,
}

impl Store {
    pub(crate) fn new(field: &Field, seed: u64) -> Store {
        let values = match &field.kind {
            Kind::Numeric => Values::Numbers(Box::default()),
            Kind::Tag {
                separator,
                case_sensitive,
            } if !field.no_index => Values::Tags(Box::new(Tags::new(
                *separator,
                *case_sensitive,
                field.index_empty,
                seed,
            ))),
            Kind::Geo => Values::Places(Box::default()),
            Kind::Shape(_) => Values::Shapes(Box::default()),
            Kind::Vector(options) => Values::Vectors(Box::new(Vectors::new(*options))),
            Kind::Text { .. } | Kind::Tag { .. } => Values::Elsewhere,
        };
        Store {
            values,
            is_indexed: !field.no_index,
            missing: Bits::default(),
            texts: Column::default(),
            texts_size: 0,
        }
    }

    /// Indexes a document's value for this field. `hash` is the hash of the document's key.
    pub(crate) fn set(
        &mut self,
        doc: u32,
        hash: u64,
        field: &Field,
        value: &Value<'_>,
        parsed: Parsed<'_>,
    ) {
        match (&mut self.values, parsed) {
            (Values::Tags(tags), _) => tags.set(doc, value.strings()),
            (Values::Numbers(numbers) | Values::Places(numbers), Parsed::Keys(keys)) => {
                numbers.set(doc, &keys)
            }
            (Values::Shapes(shapes), Parsed::Shape(shape)) => shapes.set(doc, shape),
            (Values::Vectors(vectors), Parsed::Vectors(bytes)) => vectors.set(doc, hash, bytes),
            _ => {}
        }
        if field.index_missing && *value == Value::Missing {
            self.missing.insert(doc);
        } else {
            self.missing.remove(doc);
        }
        if field.sortable && field.kind != Kind::Numeric {
            let name = |text: &Cow<'_, [u8]>| {
                if field.unnormalized {
                    Name::new(text)
                } else {
                    Name::new(&lower(text))
                }
            };
            self.set_text(doc, value.strings().first().map(name));
        }
    }

    pub(crate) fn remove(&mut self, doc: u32) {
        match &mut self.values {
            Values::Elsewhere => {}
            Values::Tags(tags) => tags.set(doc, &[]),
            Values::Numbers(numbers) | Values::Places(numbers) => numbers.set(doc, &[]),
            Values::Shapes(shapes) => shapes.set(doc, None),
            Values::Vectors(vectors) => vectors.set(doc, 0, Cow::default()),
        }
        self.missing.remove(doc);
        self.set_text(doc, None);
    }

    fn set_text(&mut self, doc: u32, text: Option<Name>) {
        self.texts_size += text.as_ref().map_or(0, Name::heap);
        self.texts_size -= self.texts.replace(doc, text).map_or(0, |old| old.heap());
    }

    #[inline]
    pub(crate) fn sortable(&self, doc: u32) -> Option<Sortable<'_>> {
        match &self.values {
            Values::Numbers(own) => own
                .of(doc)
                .first()
                .map(|key| Sortable::Number(numbers::value(*key))),
            _ => self.texts.get(doc).map(|text| Sortable::Text(text)),
        }
    }

    pub(crate) fn tags(&self) -> Option<&Tags> {
        match &self.values {
            Values::Tags(tags) => Some(tags),
            _ => None,
        }
    }

    pub(crate) fn numbers(&self) -> Option<&Numbers> {
        match &self.values {
            Values::Numbers(numbers) if self.is_indexed => Some(numbers),
            _ => None,
        }
    }

    pub(crate) fn places(&self) -> Option<&Numbers> {
        match &self.values {
            Values::Places(places) if self.is_indexed => Some(places),
            _ => None,
        }
    }

    pub(crate) fn shapes(&self) -> Option<&Shapes> {
        match &self.values {
            Values::Shapes(shapes) if self.is_indexed => Some(shapes),
            _ => None,
        }
    }

    pub(crate) fn vectors(&self) -> Option<&Vectors> {
        match &self.values {
            Values::Vectors(vectors) => Some(vectors),
            _ => None,
        }
    }

    pub(crate) fn vectors_mut(&mut self) -> Option<&mut Vectors> {
        match &mut self.values {
            Values::Vectors(vectors) => Some(vectors),
            _ => None,
        }
    }

    pub(crate) fn count(&self, stats: &mut Stats) {
        stats.vacant_size += self.texts.vacant_memory();
        stats.sortable_size += self.texts.memory() + self.texts_size;
        stats.inverted_size += self.missing.memory();
        match &self.values {
            Values::Elsewhere => {}
            Values::Tags(tags) => tags.count(stats),
            Values::Numbers(numbers) | Values::Places(numbers) => numbers.count(stats),
            Values::Shapes(shapes) => shapes.count(stats),
            Values::Vectors(vectors) => {
                stats.vector_size += vectors.memory();
                stats.vacant_size += vectors.vacant_memory();
            }
        }
    }
}

impl Relocate for Values {
    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            Values::Elsewhere => {}
            Values::Tags(it) => it.relocate(mover),
            Values::Numbers(it) | Values::Places(it) => it.relocate(mover),
            Values::Shapes(it) => it.relocate(mover),
            Values::Vectors(it) => it.relocate(mover),
        }
    }
}

holdfast_heap::relocate!(Store {
    values,
    missing,
    texts
});
