//! Reads the values that queries return or compute with from hashes and JSON documents.

use std::borrow::Cow;

use holdfast_aggregate::{EXACT_INTEGERS_END, Result, Value, parse_number};
use holdfast_index::{DocId, Index, Kind, Schema, Sortable};
use holdfast_json::{Node, Path, Value as Json};

use super::check_room;
use crate::source::{Source, parse_path};

/// Limit on the total size of a path's additional matches. A path can select the same value many
/// times.
const MATCHES_BYTES_MAX: usize = 64 << 20;
/// A value is serialized into a buffer that doubles, and copied from there.
const COPIES: usize = 3;
/// The memory of a hash field or an expanded JSON value, excluding its text.
const ITEM_BYTES: usize = 192;

/// How the matches of a JSON path are rendered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// Only the first match, as in dialects 1 and 2.
    First,
    /// All matches, serialized as a JSON array.
    All,
    /// Native RESP3 arrays, maps and numbers.
    Expanded,
}

/// A value that may borrow from its document.
pub(crate) enum Cell<'a> {
    Bytes(Cow<'a, [u8]>),
    Value(Value),
}

impl Cell<'_> {
    pub fn memory(&self) -> usize {
        match self {
            Cell::Bytes(bytes) => bytes.len(),
            Cell::Value(value) => value.memory(),
        }
    }

    pub fn into_value(self) -> Value {
        match self {
            Cell::Bytes(bytes) => Value::text(&bytes),
            Cell::Value(value) => value,
        }
    }
}

/// Selects one value from each document of an index.
pub(crate) enum Selector {
    Key,
    Field {
        name: Vec<u8>,
        numeric: bool,
    },
    /// A JSON path. For a sortable attribute, a single scalar match is returned unwrapped in all
    /// formats.
    Path {
        path: Path,
        sortable: bool,
    },
    /// Selects nothing. Used for a name that is not a valid JSON path in a JSON index.
    Nothing,
}

impl Selector {
    /// Builds a selector for `name`, which is resolved as an attribute name first and otherwise as
    /// a path.
    pub fn new(schema: &Schema, name: &[u8]) -> Selector {
        let field = schema.field(name).map(|it| &schema.fields[it]);
        let path = field.map_or(name, |it| &it.path);
        match schema.on {
            _ if path == b"__key" => Selector::Key,
            holdfast_index::Source::Hash => Selector::Field {
                name: path.to_vec(),
                numeric: field.is_some_and(|it| it.kind == Kind::Numeric),
            },
            _ if field.is_none() && !path.starts_with(b"$") => Selector::Nothing,
            _ => parse_path(path).map_or(Selector::Nothing, |path| Selector::Path {
                path,
                sortable: field.is_some_and(|it| it.sortable),
            }),
        }
    }

    /// Returns the value, or fails if converting it may take more than `room` bytes.
    pub fn read<'a>(
        &self,
        key: &'a [u8],
        source: Source<'a>,
        format: Format,
        room: usize,
    ) -> Result<Option<Cell<'a>>> {
        Ok(match (self, source) {
            (Selector::Key, _) => Some(Cell::Bytes(key.into())),
            (Selector::Field { name, numeric }, Source::Hash(fields)) => {
                let bytes = fields.get(name);
                check_room(bytes.as_ref().map_or(0, |it| it.len()), room)?;
                bytes.map(|bytes| {
                    let number = numeric.then(|| parse_number(&bytes)).flatten();
                    let number = number.map(|it| Value::stored(it, &bytes));
                    number.map_or(Cell::Bytes(bytes), Cell::Value)
                })
            }
            (Selector::Path { path, sortable }, Source::Json(document)) => {
                let nodes = holdfast_json::select_nodes(document.root(), path, room);
                let nodes = nodes.map_err(|fault| fault.text().to_string())?;
                check_nodes(&nodes, format, room)?;
                match nodes[..] {
                    [] => None,
                    [first, ..] if format == Format::First => Some(single(first)),
                    [one] if *sortable && !one.is_container() => Some(single(one)),
                    _ => Some(Cell::Value(matches(&nodes, format)?)),
                }
            }
            _ => None,
        })
    }
}

/// Fails if converting the matches of a path may take more than `room` bytes.
fn check_nodes(nodes: &[Node<'_>], format: Format, room: usize) -> Result<()> {
    let used = nodes.iter().take(if format == Format::First {
        1
    } else {
        usize::MAX
    });
    // Each value has at least one byte, so small matches need not be measured.
    let size: usize = used.clone().map(|it| it.memory()).sum();
    if size.saturating_mul(2 * ITEM_BYTES) <= room {
        return Ok(());
    }
    check_room(size, room)?;
    check_room(used.map(|it| converted_bytes(*it, format)).sum(), room)
}

fn converted_bytes(node: Node<'_>, format: Format) -> usize {
    match node.value() {
        Json::Array(items) | Json::Object(items) if format == Format::Expanded => {
            let each = items
                .iter()
                .map(|(name, it)| name.len() + converted_bytes(it, format));
            each.map(|bytes| ITEM_BYTES + bytes).sum()
        }
        _ => COPIES * node.text_len(),
    }
}

type Named<'a> = (Cow<'a, [u8]>, Cell<'a>);

/// Returns all fields of a document with their names. A JSON document is a single value named `$`.
pub(crate) fn read_all<'a>(
    source: Source<'a>,
    format: Format,
    room: usize,
) -> Result<Vec<Named<'a>>> {
    match source {
        Source::Hash(fields) => {
            let mut bytes = 0;
            let each = fields.iter().map(|(name, value)| {
                bytes += ITEM_BYTES + name.len() + value.len();
                check_room(bytes, room).map(|()| (name, Cell::Bytes(value)))
            });
            each.collect()
        }
        Source::Json(document) => {
            check_nodes(&[document.root()], format, room)?;
            let whole = match format {
                Format::First => single(document.root()),
                _ => Cell::Value(several(&[document.root()], format)),
            };
            Ok(vec![(Cow::Borrowed(&b"$"[..]), whole)])
        }
    }
}

/// Returns a document's sort key from the index.
pub(crate) fn sortable(index: &Index, doc: DocId, field: usize) -> Option<Value> {
    Some(match index.sortable(doc, field)? {
        Sortable::Number(number) => Value::Number(number),
        Sortable::Text(text) => Value::text(text),
    })
}

/// Returns whether a sort key is a number so large that only the document has its last digits.
pub(crate) fn is_rounded(sort_key: &Value) -> bool {
    matches!(sort_key, Value::Number(it) if it.abs() >= EXACT_INTEGERS_END)
}

/// Like [`sortable`], but for a reply, in which numbers are not rounded.
pub(crate) fn shown_sortable(
    index: &Index,
    doc: DocId,
    field: usize,
    source: Option<Source<'_>>,
    room: usize,
) -> Option<Value> {
    let (schema, sort_key) = (index.schema(), sortable(index, doc, field)?);
    let stored = source.filter(|_| is_rounded(&sort_key)).map(|source| {
        let selector = Selector::new(schema, &schema.fields[field].name);
        selector.read(index.key(doc), source, Format::First, room)
    });
    match stored {
        Some(Ok(Some(Cell::Value(stored)))) if *stored.first() == sort_key => Some(stored),
        _ => Some(sort_key.unrounded()),
    }
}

/// Returns whether `name` is the schema's language, score or payload field. Replies omit these
/// fields.
pub(crate) fn is_reserved(schema: &Schema, name: &[u8]) -> bool {
    let fields = [
        &schema.language_field,
        &schema.score_field,
        &schema.payload_field,
    ];
    fields.iter().any(|it| it.as_deref() == Some(name))
}

/// Converts a non-empty list of matches into a [`Value::Dual`] of the first match and all matches.
fn matches(nodes: &[Node<'_>], format: Format) -> Result<Value> {
    if nodes[1..].iter().map(|it| it.memory()).sum::<usize>() > MATCHES_BYTES_MAX {
        return Err("The matches of a JSON path are too large".into());
    }
    let first = match nodes[0].value() {
        Json::Array(items) => items.get(0),
        _ => Some(nodes[0]),
    };
    let first = first.map_or(Value::Null, |it| single(it).into_value());
    Ok(Value::Dual(
        (first.first().clone(), several(nodes, format)).into(),
    ))
}

/// Converts one JSON value. Containers are serialized, and booleans become 0 or 1.
fn single(node: Node<'_>) -> Cell<'_> {
    Cell::Value(match node.value() {
        Json::String(text) => return Cell::Bytes(text.into()),
        Json::Array(_) | Json::Object(_) => return Cell::Bytes(node.to_text().into()),
        Json::Null => Value::Null,
        Json::Bool(holds) => Value::Number(u8::from(holds).into()),
        Json::Int(number) if (number as f64).abs() < EXACT_INTEGERS_END => {
            Value::Number(number as f64)
        }
        Json::Int(number) => Value::stored(number as f64, &node.to_text()),
        Json::Number(number) => Value::stored(number.to_double(), &number.text()),
    })
}

fn several(nodes: &[Node<'_>], format: Format) -> Value {
    if format == Format::Expanded {
        return Value::List(nodes.iter().map(|it| expanded(*it)).collect());
    }
    let mut text = vec![b'['];
    for (at, node) in nodes.iter().enumerate() {
        text.extend((at > 0).then_some(b','));
        node.write(&mut text);
    }
    text.push(b']');
    Value::text(&text)
}

/// Converts a JSON value recursively. The recursion is bounded by the depth limit on documents.
fn expanded(node: Node<'_>) -> Value {
    match node.value() {
        Json::Array(items) => Value::List(items.iter().map(|(_, it)| expanded(it)).collect()),
        Json::Object(members) => {
            let pairs = members.iter().map(|(name, it)| (name.into(), expanded(it)));
            Value::Map(pairs.collect())
        }
        Json::Number(number) => Value::Number(number.to_double()),
        _ => single(node).into_value(),
    }
}
