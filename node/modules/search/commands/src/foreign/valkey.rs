//! valkey-search's indexes, which are Protocol Buffers messages. In an RDB file, they are in the
//! record `Vk-Search`:
//!
//! ```text
//! | oldest module version | section count | (section, (header, chunk …, empty string) …) … |
//! ```
//!
//! Each header starts a supplement, such as a graph, which can take gigabytes and is discarded.

use holdfast_engine::boxed::Item;
use holdfast_rdb::{AuxReader, Translated};
use prost::Message;

use super::{Args, UNEXPECTED, index_body};
use crate::definitions::Name;

/// Limit on an encoded index, which bounds the memory of its decoded form.
const INDEX_BYTES_MAX: usize = 1 << 20;

const DEFAULT_PUNCTUATION: &[u8] = br#",.<>{}[]"':;!@#$%^&*()-+=~/\|?"#;
const DEFAULT_MIN_STEM_SIZE: u64 = 4;

const INDEX_SECTION: u64 = 1;
/// A cluster's metadata, which repeats the indexes.
const METADATA_SECTION: u64 = 2;

#[derive(Message)]
struct Section {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(uint64, tag = "2")]
    supplements: u64,
    #[prost(bytes = "vec", tag = "3")]
    index: Vec<u8>,
}

/// The second argument of `FT.INTERNAL_UPDATE`.
#[derive(Message)]
struct Entry {
    #[prost(message, optional, tag = "4")]
    content: Option<Any>,
}

#[derive(Message)]
struct Any {
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Message)]
struct Index {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "2")]
    prefixes: Vec<Vec<u8>>,
    #[prost(uint64, tag = "3")]
    on: u64,
    #[prost(uint64, tag = "4")]
    language: u64,
    #[prost(float, optional, tag = "5")]
    score: Option<f32>,
    #[prost(message, repeated, tag = "6")]
    attributes: Vec<Attribute>,
    #[prost(uint64, tag = "8")]
    db: u64,
    #[prost(bytes = "vec", tag = "9")]
    punctuation: Vec<u8>,
    #[prost(bool, tag = "10")]
    with_offsets: bool,
    #[prost(bytes = "vec", repeated, tag = "11")]
    stopwords: Vec<Vec<u8>>,
    #[prost(uint64, tag = "12")]
    min_stem_size: u64,
    #[prost(bool, tag = "13")]
    skip_initial_scan: bool,
    #[prost(bytes = "vec", optional, tag = "14")]
    score_field: Option<Vec<u8>>,
}

#[derive(Message)]
struct Attribute {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    path: Vec<u8>,
    #[prost(message, optional, tag = "3")]
    kind: Option<Kind>,
}

/// The type of an attribute. One field is set.
#[derive(Message)]
struct Kind {
    #[prost(message, optional, tag = "1")]
    vector: Option<Vector>,
    #[prost(message, optional, tag = "2")]
    numeric: Option<()>,
    #[prost(message, optional, tag = "3")]
    tag: Option<Tag>,
    #[prost(message, optional, tag = "4")]
    text: Option<Text>,
}

#[derive(Message)]
struct Tag {
    #[prost(bytes = "vec", tag = "1")]
    separator: Vec<u8>,
    #[prost(bool, tag = "2")]
    case_sensitive: bool,
}

#[derive(Message)]
struct Text {
    #[prost(bool, tag = "1")]
    suffix_trie: bool,
    #[prost(bool, tag = "2")]
    no_stem: bool,
    #[prost(double, tag = "3")]
    weight: f64,
}

#[derive(Message)]
struct Vector {
    #[prost(uint64, tag = "1")]
    dims: u64,
    #[prost(uint64, tag = "3")]
    metric: u64,
    #[prost(uint64, tag = "4")]
    element: u64,
    #[prost(message, optional, tag = "6")]
    graph: Option<Graph>,
}

#[derive(Message)]
struct Graph {
    #[prost(uint64, tag = "1")]
    links: u64,
    #[prost(uint64, tag = "2")]
    ef_construction: u64,
    #[prost(uint64, tag = "3")]
    ef_runtime: u64,
}

fn decode<T: Message + Default>(bytes: &[u8]) -> Result<T, String> {
    T::decode(bytes).map_err(|error| error.to_string())
}

impl Index {
    fn parse(bytes: &[u8]) -> Result<Index, String> {
        match bytes.len() <= INDEX_BYTES_MAX {
            true => decode(bytes),
            false => Err(format!("an index exceeds {INDEX_BYTES_MAX} bytes")),
        }
    }

    fn into_body(self) -> Result<Vec<u8>, String> {
        let mut args = Args::default();
        args.choice("ON", self.on, &["HASH", "HASH", "JSON"]);
        args.list("PREFIX", &self.prefixes);
        args.choice("LANGUAGE", self.language, &["english", "english"]);
        args.number("SCORE", self.score.unwrap_or(1.0));
        if let Some(field) = self.score_field {
            args.pair("SCORE_FIELD", field);
        }
        args.flag("SKIPINITIALSCAN", self.skip_initial_scan);
        // Versions without text search leave the text options at zero.
        let mut kinds = self.attributes.iter().flat_map(|it| &it.kind);
        if kinds.any(|kind| kind.text.is_some()) {
            args.flag("NOOFFSETS", !self.with_offsets);
            args.list("STOPWORDS", &self.stopwords);
            if !matches!(&self.punctuation[..], [] | DEFAULT_PUNCTUATION) {
                args.pair("PUNCTUATION", self.punctuation);
            }
            if !matches!(self.min_stem_size, 0 | DEFAULT_MIN_STEM_SIZE) {
                args.number("MINSTEMSIZE", self.min_stem_size);
            }
        }
        index_body(
            &self.name,
            args,
            self.attributes.into_iter().map(field).collect(),
        )
    }
}

fn field(attribute: Attribute) -> Args {
    let (mut args, kind) = (Args::default(), attribute.kind.unwrap_or_default());
    args.push(attribute.path);
    args.pair("AS", attribute.name);
    if let Some(vector) = kind.vector {
        let mut options = Args::default();
        options.choice("TYPE", vector.element, &["FLOAT32", "FLOAT32"]);
        options.number("DIM", vector.dims);
        options.choice(
            "DISTANCE_METRIC",
            vector.metric,
            &["", "L2", "IP", "COSINE"],
        );
        if let Some(graph) = &vector.graph {
            options.graph(graph.links, graph.ef_construction, graph.ef_runtime);
        }
        args.push("VECTOR");
        args.list(vector.graph.map_or("FLAT", |_| "HNSW"), &options.0);
    } else if let Some(tag) = kind.tag {
        args.push("TAG");
        args.pair("SEPARATOR", tag.separator);
        args.flag("CASESENSITIVE", tag.case_sensitive);
    } else if let Some(text) = kind.text {
        args.push("TEXT");
        if text.weight != 0.0 {
            args.number("WEIGHT", text.weight);
        }
        args.flag("NOSTEM", text.no_stem);
        args.flag("WITHSUFFIXTRIE", text.suffix_trie);
    } else {
        args.flag("NUMERIC", kind.numeric.is_some());
    }
    args
}

/// Returns the body of the index in a replicated entry, or `None` if the entry drops the index.
pub(super) fn body_in_entry(entry: &[u8]) -> Result<Option<Vec<u8>>, String> {
    let content = decode::<Entry>(entry)?.content;
    content
        .map(|it| Index::parse(&it.value)?.into_body())
        .transpose()
}

/// Translates one section at a time.
#[derive(Default)]
pub(super) struct Sections {
    has_version: bool,
    sections_left: Option<u64>,
    supplements_left: u64,
    is_in_supplement: bool,
}

impl AuxReader for Sections {
    fn skip_string(&mut self, is_empty: bool) -> bool {
        if self.supplements_left == 0 {
            return false;
        }
        let is_last = self.is_in_supplement && is_empty;
        self.is_in_supplement = !is_last;
        self.supplements_left -= u64::from(is_last);
        true
    }

    fn push(&mut self, item: Option<Item<'_>>, out: &mut Translated) -> Result<(), String> {
        match (item, self.sections_left) {
            (None, None) if !self.has_version => {}
            (None, Some(0)) if self.supplements_left == 0 => {}
            (Some(Item::Integer(_)), None) if !self.has_version => self.has_version = true,
            (Some(Item::Integer(count)), None) => self.sections_left = Some(count),
            (Some(Item::String(bytes)), Some(left @ 1..)) => {
                let section: Section = decode(&bytes)?;
                self.sections_left = Some(left - 1);
                self.supplements_left = section.supplements;
                match section.kind {
                    INDEX_SECTION => {
                        let index = Index::parse(&section.index)?;
                        let db = u16::try_from(index.db).map_err(|_| "a database out of range")?;
                        let name = Name::index(&index.name);
                        out.push_back(index.into_body().map(|body| name.text(db, &body)));
                    }
                    METADATA_SECTION => {}
                    kind => out.push_back(Err(format!("valkey-search data of kind {kind}"))),
                }
            }
            _ => return Err(UNEXPECTED.into()),
        }
        Ok(())
    }
}
