//! The index schema, as defined by `FT.CREATE` and `FT.ALTER`.

mod args;
mod parse;
mod write;

use holdfast_vector::Metric;

use crate::{Language, Punctuation};

pub use args::Args;

/// The type of key that an index covers.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Source {
    #[default]
    Hash,
    Json,
}

/// The definition of an index, without its name.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Schema {
    pub on: Source,
    /// The key prefixes to index; never empty. The empty prefix matches all keys.
    pub prefixes: Vec<Vec<u8>>,
    /// The `FILTER` expression. The caller validates and evaluates it.
    pub filter: Option<Vec<u8>>,
    pub language: Language,
    pub language_field: Option<Vec<u8>>,
    /// The default document score.
    pub score: f64,
    pub score_field: Option<Vec<u8>>,
    pub payload_field: Option<Vec<u8>>,
    /// The stop words, sorted and lowercased. `None` selects the default list.
    pub stopwords: Option<Vec<Vec<u8>>>,
    pub punctuation: Option<Punctuation>,
    /// `MINSTEMSIZE`: shorter words of a document, in bytes, are not stemmed.
    pub min_stem_size: Option<usize>,
    /// The `TEMPORARY` timeout in seconds.
    pub temporary: Option<u64>,
    /// The `MAXMEMORY` limit in bytes, enforced by the caller.
    pub max_memory: Option<u64>,
    pub max_text_fields: bool,
    pub no_offsets: bool,
    /// `NOHL`, which `NOOFFSETS` implies.
    pub no_highlight: bool,
    pub no_fields: bool,
    pub no_freqs: bool,
    pub skip_initial_scan: bool,
    /// The fields. Throughout this crate, a field's number is its index in this list.
    pub fields: Vec<Field>,
}

/// One attribute of a schema.
#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    /// The hash field name or JSON path. The caller validates paths.
    pub path: Vec<u8>,
    /// The name used in queries: the alias after `AS`, or else the path.
    pub name: Vec<u8>,
    pub kind: Kind,
    pub sortable: bool,
    /// `UNF`: sort by the original text instead of its lowercase form.
    pub unnormalized: bool,
    pub no_index: bool,
    pub index_missing: bool,
    pub index_empty: bool,
    pub suffix_trie: bool,
    /// The `PHONETIC` matcher, such as `dm:en`. All matchers use the same rules.
    pub phonetic: Option<&'static str>,
}

/// The type of a field, with its options.
#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    Text {
        weight: f64,
        no_stem: bool,
    },
    /// A tag field. Without a separator (the default for JSON), each string is a single tag.
    Tag {
        separator: Option<u8>,
        case_sensitive: bool,
    },
    Numeric,
    Geo,
    Shape(Coordinates),
    Vector(VectorOptions),
}

impl Kind {
    /// Returns the type's keyword in `FT.CREATE`.
    pub fn name(&self) -> &'static str {
        match self {
            Kind::Text { .. } => "TEXT",
            Kind::Tag { .. } => "TAG",
            Kind::Numeric => "NUMERIC",
            Kind::Geo => "GEO",
            Kind::Shape(_) => "GEOSHAPE",
            Kind::Vector(_) => "VECTOR",
        }
    }
}

/// The coordinate system of a `GEOSHAPE` field.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Coordinates {
    Flat,
    /// Longitude and latitude. Edges are arcs of great circles.
    #[default]
    Spherical,
}

impl Coordinates {
    pub fn name(self) -> &'static str {
        match self {
            Coordinates::Flat => "FLAT",
            Coordinates::Spherical => "SPHERICAL",
        }
    }
}

/// The options of a vector field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct VectorOptions {
    pub algorithm: Algorithm,
    pub element: Element,
    pub dims: usize,
    pub metric: Metric,
    /// The `M` parameter. This and the following options apply only to HNSW.
    pub links: usize,
    pub ef_construction: usize,
    pub ef_runtime: usize,
    pub epsilon: f64,
}

impl VectorOptions {
    /// Limit on `M`.
    pub const LINKS_MAX: u64 = 512;
    /// Limit on `EF_CONSTRUCTION`, which bounds the time of one graph insertion.
    pub const EF_CONSTRUCTION_MAX: u64 = 4096;

    /// Returns the metric's keyword in `FT.CREATE`.
    pub fn metric_name(&self) -> &'static str {
        match self.metric {
            Metric::L2 => "L2",
            Metric::InnerProduct => "IP",
            Metric::Cosine => "COSINE",
        }
    }

    /// Returns the size of one vector in bytes.
    pub fn size(&self) -> usize {
        self.dims * self.element.size()
    }
}

/// The nearest-neighbour search algorithm.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Algorithm {
    Flat,
    Hnsw,
}

impl Algorithm {
    pub fn name(self) -> &'static str {
        match self {
            Algorithm::Flat => "FLAT",
            Algorithm::Hnsw => "HNSW",
        }
    }
}

/// The element type of a vector. Elements are little-endian.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Element {
    Float32,
    Float64,
    Float16,
    BFloat16,
    Int8,
    Uint8,
}

impl Element {
    pub fn name(self) -> &'static str {
        match self {
            Element::Float32 => "FLOAT32",
            Element::Float64 => "FLOAT64",
            Element::Float16 => "FLOAT16",
            Element::BFloat16 => "BFLOAT16",
            Element::Int8 => "INT8",
            Element::Uint8 => "UINT8",
        }
    }

    /// Returns the size of one element in bytes.
    pub fn size(self) -> usize {
        match self {
            Element::Float64 => 8,
            Element::Float32 => 4,
            Element::Float16 | Element::BFloat16 => 2,
            Element::Int8 | Element::Uint8 => 1,
        }
    }
}

/// The default stop words, sorted.
const STOPWORDS: [&str; 33] = [
    "a", "an", "and", "are", "as", "at", "be", "but", "by", "for", "if", "in", "into", "is", "it",
    "no", "not", "of", "on", "or", "such", "that", "the", "their", "then", "there", "these",
    "they", "this", "to", "was", "will", "with",
];

impl Schema {
    /// Returns the number of the field with the given query name.
    pub fn field(&self, name: &[u8]) -> Option<usize> {
        self.fields.iter().position(|field| field.name == name)
    }

    /// See [`Index::adopt_options`](crate::Index::adopt_options).
    pub fn adopt_options(&mut self, from: &Schema) {
        self.max_memory = from.max_memory;
        self.score_field.clone_from(&from.score_field);
        self.language_field.clone_from(&from.language_field);
        self.payload_field.clone_from(&from.payload_field);
    }

    /// Returns whether `key` starts with one of the prefixes.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Returns whether a lowercase word is a stop word, which is omitted from documents and
    /// queries.
    pub fn is_stopword(&self, word: &[u8]) -> bool {
        match &self.stopwords {
            Some(words) => words.binary_search_by(|own| own[..].cmp(word)).is_ok(),
            None => word.len() <= 5 && STOPWORDS.iter().any(|own| own.as_bytes() == word),
        }
    }

    /// Iterates over the numbers of the text fields. The n-th text field corresponds to bit n of a
    /// [`Mask`].
    pub(crate) fn text_fields(&self) -> impl Iterator<Item = usize> {
        (0..self.fields.len()).filter(|at| matches!(self.fields[*at].kind, Kind::Text { .. }))
    }

    /// Returns the mask of the named text field, or 0 if there is no such field.
    pub(crate) fn mask(&self, name: &[u8]) -> Mask {
        let bit = self
            .text_fields()
            .position(|at| self.fields[at].name == name);
        bit.map_or(0, |bit| 1 << bit)
    }
}

/// A bit set of text fields.
pub(crate) type Mask = u128;
