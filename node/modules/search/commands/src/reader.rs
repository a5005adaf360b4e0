//! Extracts the values that a schema indexes from a hash or a JSON document.

use holdfast_resp::quoting::excerpt;
use std::borrow::Cow;
use std::cell::Cell;

use holdfast_aggregate::{Expression, Value as Operand};
use holdfast_index::{Kind, Language, Rejected, Schema, Source as On, Value};
use holdfast_json::{Fault, Node, Path, Value as Json};
use holdfast_resp::UNCHECKED_BYTES;

use crate::source::{REPEATED_BYTES_MAX, Source, follow, parse_path};

/// The memory for finding a JSON value, and for extracting one. Each has at least one byte.
const MATCH_BYTES: usize = 256;
const ITEM_BYTES: usize = 64;
/// The memory for a filter, as a multiple of the text that it handles.
const FILTER_COPIES: usize = 4;
/// The memory for the text of a JSON value, as a multiple of its size.
const JSON_COPIES: usize = 16;

/// A field of a hash, or a path into a JSON document.
struct Place {
    text: Vec<u8>,
    path: Option<Path>,
}

impl Place {
    fn new(on: On, text: &[u8]) -> Result<Place, String> {
        let shown = excerpt(text);
        let invalid = |_| format!("Invalid JSONPath '{shown}'");
        let path = (on == On::Json).then(|| parse_path(text).map_err(invalid));
        Ok(Place {
            text: text.to_vec(),
            path: path.transpose()?,
        })
    }

    fn nodes<'a>(&self, source: Source<'a>) -> Option<Vec<Node<'a>>> {
        match (source, &self.path) {
            (Source::Json(document), Some(path)) => follow(document, path, usize::MAX).ok(),
            _ => Some(Vec::new()),
        }
    }

    /// Returns the first matching value as text.
    fn text<'a>(&self, source: Source<'a>) -> Option<Cow<'a, [u8]>> {
        if let Source::Hash(fields) = source {
            return fields.get(&self.text);
        }
        let node = *self.nodes(source)?.first()?;
        match node.value() {
            Json::Null => None,
            Json::String(text) => Some(text.into()),
            Json::Bool(value) => Some(vec![b'0' + u8::from(value)].into()),
            _ => Some(node.to_text().into()),
        }
    }

    fn number(&self, source: Source<'_>) -> Option<f64> {
        std::str::from_utf8(&self.text(source)?).ok()?.parse().ok()
    }
}

/// The source of a property in the `FILTER` expression.
enum Property {
    Key,
    Text(Place),
    Number(Place),
}

/// The compiled paths and filter of a schema.
pub(crate) struct Reader {
    on: On,
    fields: Vec<Place>,
    score: Option<Place>,
    language: Option<Place>,
    filter: Option<(Expression, Vec<Property>)>,
}

impl Reader {
    /// Compiles a schema's paths and filter.
    ///
    /// # Errors
    ///
    /// Returns the message of an error reply if a path or the filter is malformed.
    pub fn new(schema: &Schema) -> Result<Reader, String> {
        let place = |text: &[u8]| Place::new(schema.on, text);
        let property = |name: &Vec<u8>| match schema.field(name).map(|at| &schema.fields[at]) {
            _ if name == b"__key" => Ok(Property::Key),
            Some(field) if field.kind == Kind::Numeric => place(&field.path).map(Property::Number),
            Some(field) => place(&field.path).map(Property::Text),
            None => place(name).map(Property::Text),
        };
        let filter = |text: &[u8]| -> Result<_, String> {
            let expression = Expression::parse(text)?;
            let properties = expression.properties().iter().map(property);
            let properties = properties.collect::<Result<_, _>>()?;
            Ok((expression, properties))
        };
        let fields = schema.fields.iter().map(|field| place(&field.path));
        Ok(Reader {
            on: schema.on,
            fields: fields.collect::<Result<_, _>>()?,
            score: schema.score_field.as_deref().map(place).transpose()?,
            language: schema.language_field.as_deref().map(place).transpose()?,
            filter: schema.filter.as_deref().map(filter).transpose()?,
        })
    }

    /// Iterates over the places that are read as text: those of the options and of the filter.
    fn text_places(&self) -> impl Iterator<Item = &Place> {
        let properties = self.filter.iter().flat_map(|(_, properties)| properties);
        let filtered = properties.filter_map(|property| match property {
            Property::Key => None,
            Property::Text(place) | Property::Number(place) => Some(place),
        });
        self.score.iter().chain(&self.language).chain(filtered)
    }

    /// Checks that following the paths into a key takes no more than about `room` bytes.
    ///
    /// # Errors
    ///
    /// Returns the room with which another attempt is worthwhile.
    pub fn check_room(&self, source: Source<'_>, room: usize) -> Result<(), usize> {
        let room = room.max(UNCHECKED_BYTES);
        let mut needed = 0;
        let Source::Json(document) = source else {
            return Ok(());
        };
        let places = || self.fields.iter().chain(self.text_places());
        let each = document.memory() * MATCH_BYTES + REPEATED_BYTES_MAX * ITEM_BYTES;
        if each.saturating_mul(places().count()) <= room {
            return Ok(());
        }
        for (at, path) in places().flat_map(|it| &it.path).enumerate() {
            needed += match follow(document, path, room) {
                Err(Fault::NoMemory) => return Err(more_than(room)),
                Err(_) => 0,
                Ok(nodes) if at < self.fields.len() => extracted_bytes(&nodes),
                Ok(nodes) => nodes.first().map_or(0, |it| JSON_COPIES * it.memory()),
            };
        }
        if needed <= room { Ok(()) } else { Err(needed) }
    }

    /// Returns whether the key has the schema's key type and passes its filter.
    ///
    /// # Errors
    ///
    /// Fails like [`check_room`](Self::check_room) if the filter needs more than `room` bytes.
    pub fn accepts(&self, key: &[u8], source: Source<'_>, room: usize) -> Result<bool, usize> {
        if matches!(source, Source::Json(_)) != (self.on == On::Json) {
            return Ok(false);
        }
        let Some((expression, properties)) = &self.filter else {
            return Ok(true);
        };
        let room = room.max(UNCHECKED_BYTES);
        let (bytes_max, copied) = (room / FILTER_COPIES, Cell::new(0));
        let copy = |text: &[u8]| {
            copied.update(|bytes| bytes + text.len());
            (copied.get() <= bytes_max).then(|| Operand::text(text))
        };
        let operand = |at: usize| match &properties[at] {
            Property::Key => copy(key),
            Property::Text(place) => place.text(source).and_then(|it| copy(&it)),
            Property::Number(place) => place.number(source).map(Operand::Number),
        };
        match expression.evaluate_within(&operand, bytes_max) {
            _ if copied.get() > bytes_max => Err(copied.get() * FILTER_COPIES),
            Err(error) if error == Expression::NO_MEMORY => Err(more_than(room)),
            result => Ok(result.is_ok_and(|it| it.is_true())),
        }
    }

    /// Extracts the values of all schema fields.
    ///
    /// # Errors
    ///
    /// Fails if a JSON value has the wrong type for its field, or the matches of a path are too
    /// large.
    pub fn values<'a>(
        &self,
        schema: &Schema,
        from: Source<'a>,
    ) -> Result<Vec<Value<'a>>, Rejected> {
        let value = |(field, place): (usize, &Place)| match from {
            Source::Hash(hash) => Ok(hash.get(&place.text).map_or(Value::Missing, Value::Bytes)),
            Source::Json(_) => {
                let kind = &schema.fields[field].kind;
                let nodes = place.nodes(from).ok_or_else(|| Rejected {
                    field,
                    message: "The matches of a JSON path are too large".into(),
                })?;
                json_value(kind, &nodes).ok_or_else(|| Rejected {
                    field,
                    message: format!("Invalid JSON type for a {} field", kind.name()),
                })
            }
        };
        self.fields.iter().enumerate().map(value).collect()
    }

    pub fn score(&self, source: Source<'_>) -> Option<f64> {
        let score = self.score.as_ref()?.number(source);
        score.filter(|score| score.is_finite())
    }

    pub fn language(&self, source: Source<'_>) -> Option<Language> {
        Language::parse(&self.language.as_ref()?.text(source)?)
    }

    /// Returns whether a document specifies its own score or language.
    pub fn finds_options(&self, source: Source<'_>) -> bool {
        self.score(source).is_some() || self.language(source).is_some()
    }

    /// Returns the earliest expiry time of the hash fields that the index uses. The hash must be
    /// reindexed then.
    pub fn first_expiry(&self, source: Source<'_>) -> Option<u64> {
        let Source::Hash(hash) = source else {
            return None;
        };
        hash.first_expiry(self.field_names())
    }

    /// Returns the latest expiry time among the expired fields that the document would depend on.
    pub fn last_expired(&self, source: Source<'_>) -> Option<u64> {
        let Source::Hash(hash) = source else {
            return None;
        };
        hash.last_expired(self.field_names())
    }

    fn field_names(&self) -> impl Iterator<Item = &[u8]> {
        let places = self.fields.iter().chain(self.text_places());
        places.map(|place| &place.text[..])
    }
}

/// Iterates over the items of an array, or over a non-array value itself, skipping nulls.
fn items(node: Node<'_>) -> impl Iterator<Item = Node<'_>> {
    let (list, single) = match node.value() {
        Json::Array(list) => (Some(list), None),
        _ => (None, Some(node)),
    };
    let listed = list.into_iter().flatten().map(|(_, item)| item);
    listed.chain(single).filter(|it| !is_null(*it))
}

/// Returns the room for the next attempt at work whose need is unknown.
fn more_than(room: usize) -> usize {
    room.saturating_add(room / 4)
}

/// Estimates the memory that [`json_value`] takes.
fn extracted_bytes(nodes: &[Node<'_>]) -> usize {
    let all = nodes.iter().flat_map(|node| items(*node));
    let each = all.map(|item| match item.value() {
        Json::Array(vector) => ITEM_BYTES + 2 * size_of::<f64>() * vector.len(),
        _ => ITEM_BYTES,
    });
    each.sum()
}

fn is_null(node: Node<'_>) -> bool {
    matches!(node.value(), Json::Null)
}

fn number(node: Node<'_>) -> Option<f64> {
    match node.value() {
        Json::Int(value) => Some(value as f64),
        Json::Number(value) => Some(value.to_double()),
        _ => None,
    }
}

fn vector(node: Node<'_>) -> Option<Vec<f64>> {
    match node.value() {
        Json::Array(list) => list.iter().map(|(_, item)| number(item)).collect(),
        _ => None,
    }
}

/// Converts the matches of a field's path into an index value. Returns `None` if a match has the
/// wrong type.
fn json_value<'a>(kind: &Kind, nodes: &[Node<'a>]) -> Option<Value<'a>> {
    let is_tag = matches!(kind, Kind::Tag { .. });
    let text = |node: Node<'a>| match node.value() {
        Json::String(text) => Some(Cow::Borrowed(text)),
        Json::Bool(_) if is_tag => Some(Cow::Owned(node.to_text())),
        _ => None,
    };
    let all = nodes.iter().flat_map(|node| items(*node));
    match (kind, nodes) {
        (_, []) => Some(Value::Missing),
        (Kind::Numeric, _) => all.map(number).collect::<Option<_>>().map(Value::Numbers),
        (Kind::Vector(_), [list]) if items(*list).next().is_some_and(Node::is_container) => {
            all.map(vector).collect::<Option<_>>().map(Value::Vectors)
        }
        (Kind::Vector(_), _) => {
            let present = nodes.iter().copied().filter(|node| !is_null(*node));
            let vectors = present.map(vector).collect::<Option<_>>();
            vectors.map(Value::Vectors)
        }
        (_, [one]) if !one.is_container() && !is_null(*one) => text(*one).map(Value::Bytes),
        _ => all.map(text).collect::<Option<_>>().map(Value::Strings),
    }
}
