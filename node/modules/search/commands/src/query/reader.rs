//! Reads the values that queries show or compute with from hashes and JSON documents.

use std::borrow::Cow;

use holdfast_aggregate::{Result, Value, parse_number};
use holdfast_index::{DocId, Index, Kind, Schema, Sortable};
use holdfast_json::{Node, Path, Purpose, Value as Json};

use crate::source::{Source, parse_path};

/// The most bytes of several matches of one path. A path can name the same value many times.
const MATCHES_BYTES_MAX: usize = 64 << 20;

/// How the matches of a JSON path are shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// The first. Dialects 1 and 2 do so.
    First,
    /// The text of a JSON array.
    All,
    /// Arrays and maps of RESP3, with numbers as numbers.
    Expanded,
}

/// A value that may still lie in its document.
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

/// A part of the documents of an index.
pub(crate) enum Selector {
    Key,
    Field {
        name: Vec<u8>,
        numeric: bool,
    },
    /// One plain value of a sortable attribute is shown as it is in all formats.
    Path {
        path: Path,
        sortable: bool,
    },
    /// What is no JSON path matches nothing in JSON documents.
    Nothing,
}

impl Selector {
    /// For the name of an attribute, or else a path.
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

    pub fn read<'a>(
        &self,
        key: &'a [u8],
        source: Source<'a>,
        format: Format,
    ) -> Result<Option<Cell<'a>>> {
        Ok(match (self, source) {
            (Selector::Key, _) => Some(Cell::Bytes(key.into())),
            (Selector::Field { name, numeric }, Source::Hash(fields)) => {
                fields.get(name).map(|bytes| {
                    let number = numeric.then(|| parse_number(&bytes)).flatten();
                    number.map_or(Cell::Bytes(bytes), |it| Cell::Value(Value::Number(it)))
                })
            }
            (Selector::Path { path, sortable }, Source::Json(document)) => {
                let (selection, result) =
                    holdfast_json::select(document.root(), path, Purpose::Read);
                result.map_err(|fault| fault.text().to_string())?;
                let nodes: Vec<Node<'_>> = selection.found.iter().map(|it| it.node).collect();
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

/// All of a document, by name. A JSON document is one value, `$`.
pub(crate) fn read_all<'a>(source: Source<'a>, format: Format) -> Vec<(Cow<'a, [u8]>, Cell<'a>)> {
    match source {
        Source::Hash(fields) => (fields.iter())
            .map(|(name, value)| (name, Cell::Bytes(value)))
            .collect(),
        Source::Json(document) => {
            let whole = match format {
                Format::First => single(document.root()),
                _ => Cell::Value(several(&[document.root()], format)),
            };
            vec![(Cow::Borrowed(&b"$"[..]), whole)]
        }
    }
}

/// The value by which the index sorts a document.
pub(crate) fn sortable(index: &Index, doc: DocId, field: usize) -> Option<Value> {
    Some(match index.sortable(doc, field)? {
        Sortable::Number(number) => Value::Number(number),
        Sortable::Text(text) => Value::text(text),
    })
}

/// Whether it is the field with the documents' language, score or payload, which replies leave out.
pub(crate) fn is_reserved(schema: &Schema, name: &[u8]) -> bool {
    let fields = [
        &schema.language_field,
        &schema.score_field,
        &schema.payload_field,
    ];
    fields.iter().any(|it| it.as_deref() == Some(name))
}

/// There is at least one.
fn matches(nodes: &[Node<'_>], format: Format) -> Result<Value> {
    if nodes[1..].iter().map(|it| it.memory()).sum::<usize>() > MATCHES_BYTES_MAX {
        return Err("The matches of a JSON path are too large".into());
    }
    let first = match nodes[0].value() {
        Json::Array(items) => items.get(0),
        _ => Some(nodes[0]),
    };
    let first = first.map_or(Value::Null, |it| single(it).into_value());
    Ok(Value::Dual((first, several(nodes, format)).into()))
}

/// Containers become their text, and booleans numbers.
fn single(node: Node<'_>) -> Cell<'_> {
    Cell::Value(match node.value() {
        Json::String(text) => return Cell::Bytes(text.into()),
        Json::Array(_) | Json::Object(_) => return Cell::Bytes(node.to_text().into()),
        Json::Null => Value::Null,
        Json::Bool(holds) => Value::Number(u8::from(holds).into()),
        Json::Int(number) => Value::Number(number as f64),
        Json::Number(number) => Value::Number(number.to_double()),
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

/// Documents have a limit on their depth.
fn expanded(node: Node<'_>) -> Value {
    match node.value() {
        Json::Array(items) => Value::List(items.iter().map(|(_, it)| expanded(it)).collect()),
        Json::Object(members) => {
            let pairs = members.iter().map(|(name, it)| (name.into(), expanded(it)));
            Value::Map(pairs.collect())
        }
        _ => single(node).into_value(),
    }
}
