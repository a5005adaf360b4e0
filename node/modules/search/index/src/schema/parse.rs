//! Parses a schema from the arguments of `FT.CREATE` and `FT.ALTER`.

use holdfast_vector::Metric;

use super::{Algorithm, Coordinates, Element, Field, Kind, Mask, Schema, Source, VectorOptions};
use crate::words::{number, shown};
use crate::{Error, Language, Punctuation};

const FIELDS_MAX: usize = 1024;
const STOPWORDS_MAX: usize = 1024;
const DIMS_MAX: u64 = 32_768;

/// The values of `COMPRESSION` for `SVS-VAMANA`.
const COMPRESSIONS: [&str; 6] = [
    "LVQ4",
    "LVQ8",
    "LVQ4x4",
    "LVQ4x8",
    "LeanVec4x8",
    "LeanVec8x8",
];

const MISSING: &str = "Expected an argument, but none provided";
const MALFORMED: &str = "Could not convert argument to expected type";
const OUT_OF_BOUNDS: &str = "Value is outside acceptable bounds";
const UNKNOWN: &str = "Unknown argument";

const MATCHERS: [&str; 4] = ["dm:en", "dm:fr", "dm:pt", "dm:es"];
const UNKNOWN_MATCHER: &str = "Matcher Format: <2 chars algorithm>:<2 chars language>. Support algorithms: \
    double metaphone (dm). Supported languages: English (en), French (fr), Portuguese (pt) and Spanish (es)";

fn bad(what: &str, why: &str) -> Error {
    Error(format!("Bad arguments for {what}: {why}"))
}

/// The remaining arguments.
struct Args<'a>(&'a [&'a [u8]]);

impl<'a> Args<'a> {
    fn next(&mut self) -> Option<&'a [u8]> {
        self.0.split_off_first().copied()
    }

    /// Returns whether the next arguments define a field whose name is also an option keyword, as
    /// in `weight NUMERIC`.
    fn has_field_like_option(&self) -> bool {
        let is_among = |arg: &[u8], words: &str| {
            (words.split(' ')).any(|word| arg.eq_ignore_ascii_case(word.as_bytes()))
        };
        matches!(self.0, [first, second, ..] if is_among(first, "WEIGHT PHONETIC SEPARATOR")
            && is_among(second, "AS TEXT TAG NUMERIC GEO GEOSHAPE VECTOR"))
    }

    /// Consumes the next argument if it equals `keyword`, ignoring case.
    fn take(&mut self, keyword: &str) -> bool {
        let is_next = self
            .0
            .first()
            .is_some_and(|next| next.eq_ignore_ascii_case(keyword.as_bytes()));
        is_next && self.next().is_some()
    }

    fn value(&mut self, what: &str) -> Result<&'a [u8], Error> {
        self.next().ok_or_else(|| bad(what, MISSING))
    }

    fn integer(&mut self, what: &str, least: u64, most: u64) -> Result<u64, Error> {
        let value: i64 = shown(self.value(what)?)
            .parse()
            .map_err(|_| bad(what, MALFORMED))?;
        let allowed = u64::try_from(value)
            .ok()
            .filter(|value| (least..=most).contains(value));
        allowed.ok_or_else(|| bad(what, OUT_OF_BOUNDS))
    }

    fn float(&mut self, what: &str) -> Result<f64, Error> {
        number(self.value(what)?).ok_or_else(|| bad(what, MALFORMED))
    }

    /// Reads a count followed by that many arguments.
    fn list(&mut self, what: &str) -> Result<&'a [&'a [u8]], Error> {
        let count = self.integer(what, 0, u64::MAX)? as usize;
        self.0.split_off(..count).ok_or_else(|| bad(what, MISSING))
    }

    /// Validates the value of an option that has no effect.
    fn one_of<const N: usize>(&mut self, what: &str, names: [&str; N]) -> Result<(), Error> {
        self.choice(what, &names.map(|name| (name, ())))
    }

    fn choice<T: Copy>(&mut self, what: &str, choices: &[(&str, T)]) -> Result<T, Error> {
        let value = self.value(what)?;
        let chosen = choices
            .iter()
            .find(|(name, _)| value.eq_ignore_ascii_case(name.as_bytes()));
        chosen
            .map(|(_, choice)| *choice)
            .ok_or_else(|| bad(what, UNKNOWN))
    }
}

impl Schema {
    /// Parses the arguments of `FT.CREATE` that follow the index name.
    pub fn parse(args: &[impl AsRef<[u8]>]) -> Result<Schema, Error> {
        let args: Vec<&[u8]> = args.iter().map(AsRef::as_ref).collect();
        let mut args = Args(&args);
        let mut schema = Schema {
            score: 1.0,
            ..Schema::default()
        };
        // valkey-search also accepts `NOSTEM` before `SCHEMA`, where it applies to all text fields.
        let mut skips_stems = false;
        while !args.take("SCHEMA") {
            if args.take("NOSTEM") {
                skips_stems = true;
                continue;
            }
            let option = args.next().ok_or_else(|| Error::new("No schema found"))?;
            schema.read_option(option, &mut args)?;
        }
        // `LANGUAGE` may follow `STOPWORDS`.
        if let Some(words) = &mut schema.stopwords {
            words
                .iter_mut()
                .for_each(|word| *word = schema.language.lower(word));
            words.sort();
            words.dedup();
        }
        if schema.prefixes.is_empty() {
            schema.prefixes.push(Vec::new());
        }
        schema.no_highlight |= schema.no_offsets;
        schema.fields = schema.parse_fields(args.0)?;
        for field in &mut schema.fields {
            if let Kind::Text { no_stem, .. } = &mut field.kind {
                *no_stem |= skips_stems;
            }
        }
        Ok(schema)
    }

    /// Parses the argument lists of one `FT.CREATE` followed by any number of
    /// `FT.ALTER … SCHEMA ADD`.
    pub fn from_lists(lists: &[Vec<impl AsRef<[u8]>>]) -> Result<Schema, Error> {
        let mut schema = Schema::parse(lists.first().map_or(&[][..], Vec::as_slice))?;
        for list in &lists[1..] {
            let added = schema.parse_fields(list)?;
            schema.fields.extend(added);
        }
        Ok(schema)
    }

    fn read_option(&mut self, option: &[u8], args: &mut Args<'_>) -> Result<(), Error> {
        let name = shown(option).to_ascii_uppercase();
        match name.as_str() {
            "ON" => {
                let source = args.value(&name)?;
                self.on = match &source.to_ascii_uppercase()[..] {
                    b"HASH" => Source::Hash,
                    b"JSON" => Source::Json,
                    _ => return Err(Error(format!("Invalid rule type: {}", shown(source)))),
                };
            }
            "PREFIX" => {
                self.prefixes = args
                    .list(&name)?
                    .iter()
                    .map(|prefix| prefix.to_vec())
                    .collect()
            }
            "FILTER" => self.filter = Some(args.value(&name)?.to_vec()),
            "LANGUAGE" => {
                let language = Language::parse(args.value(&name)?);
                self.language = language.ok_or_else(|| Error::new("Invalid language"))?;
            }
            "SCORE" => {
                let score = number(args.value(&name)?).filter(|score| (0.0..=1.0).contains(score));
                self.score = score.ok_or_else(|| Error::new("Invalid score"))?;
            }
            "LANGUAGE_FIELD" => self.language_field = Some(args.value(&name)?.to_vec()),
            "SCORE_FIELD" => self.score_field = Some(args.value(&name)?.to_vec()),
            "PAYLOAD_FIELD" => self.payload_field = Some(args.value(&name)?.to_vec()),
            "STOPWORDS" => {
                let words: Vec<_> = args.list(&name)?.iter().map(|word| word.to_vec()).collect();
                if words.len() > STOPWORDS_MAX {
                    return Err(bad(&name, OUT_OF_BOUNDS));
                }
                self.stopwords = Some(words);
            }
            "TEMPORARY" => self.temporary = Some(args.integer(&name, 0, u64::MAX)?),
            "MAXMEMORY" => self.set_max_memory(args.value(&name)?)?,
            "MAXTEXTFIELDS" => self.max_text_fields = true,
            "NOOFFSETS" => self.no_offsets = true,
            "NOHL" => self.no_highlight = true,
            "NOFIELDS" => self.no_fields = true,
            "NOFREQS" => self.no_freqs = true,
            "SKIPINITIALSCAN" => self.skip_initial_scan = true,
            // Every index has the list of all documents that this option adds in RediSearch.
            "INDEXALL" => args.one_of(&name, ["ENABLE", "DISABLE"])?,
            // These four options come from valkey-search.
            "PUNCTUATION" => match args.value(&name)? {
                [] => return Err(Error::new("PUNCTUATION string cannot be empty")),
                bytes => self.punctuation = Some(Punctuation::new(bytes)),
            },
            "MINSTEMSIZE" => {
                self.min_stem_size = Some(args.integer(&name, 1, u32::MAX.into())? as usize)
            }
            "NOSTOPWORDS" => self.stopwords = Some(Vec::new()),
            "WITHOFFSETS" => self.no_offsets = false,
            // Obsolete options that old clients still send.
            "ASYNC" | "NOSCOREIDX" => {}
            _ => return Err(Error(format!("Unknown argument `{}`", shown(option)))),
        }
        Ok(())
    }

    /// Parses and sets the value of `MAXMEMORY`: a number of bytes, or 0 for no limit.
    pub fn set_max_memory(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let bytes = Args(&[bytes]).integer("MAXMEMORY", 0, u64::MAX)?;
        self.max_memory = (bytes > 0).then_some(bytes);
        Ok(())
    }

    /// Parses the field definitions that follow `FT.ALTER … SCHEMA ADD`, and checks that they can
    /// be added to this schema.
    pub fn parse_fields(&self, args: &[impl AsRef<[u8]>]) -> Result<Vec<Field>, Error> {
        let args: Vec<&[u8]> = args.iter().map(AsRef::as_ref).collect();
        if args.is_empty() {
            return Err(Error::new("Fields arguments are missing"));
        }
        let mut args = Args(&args);
        let mut fields: Vec<Field> = Vec::new();
        let mut texts = self.text_fields().count();
        while let Some(path) = args.next() {
            if self.fields.len() + fields.len() == FIELDS_MAX {
                return Err(Error(format!("Schema is limited to {FIELDS_MAX} fields")));
            }
            let name = if args.take("AS") {
                args.next()
                    .ok_or_else(|| Error::new("AS requires an argument"))?
            } else {
                path
            };
            if self
                .fields
                .iter()
                .chain(&fields)
                .any(|field| field.name == name)
            {
                return Err(Error(format!(
                    "Duplicate field in schema - {}",
                    shown(name)
                )));
            }
            let field = read_field(self.on, path, name, &mut args)?;
            texts += usize::from(matches!(field.kind, Kind::Text { .. }));
            if texts > Mask::BITS as usize {
                return Err(Error(format!(
                    "Schema is limited to {} TEXT fields",
                    Mask::BITS
                )));
            }
            fields.push(field);
        }
        Ok(fields)
    }
}

fn read_field(on: Source, path: &[u8], name: &[u8], args: &mut Args<'_>) -> Result<Field, Error> {
    let shown_name = shown(name);
    let kind = args
        .next()
        .ok_or_else(|| Error(format!("Field `{shown_name}` does not have a type")))?;
    let kind = match &kind.to_ascii_uppercase()[..] {
        b"TEXT" => Kind::Text {
            weight: 1.0,
            no_stem: false,
        },
        b"TAG" => Kind::Tag {
            separator: (on == Source::Hash).then_some(b','),
            case_sensitive: false,
        },
        b"NUMERIC" => Kind::Numeric,
        b"GEO" => Kind::Geo,
        b"VECTOR" => Kind::Vector(read_vector(args)?),
        b"GEOSHAPE" if args.take("FLAT") => Kind::Shape(Coordinates::Flat),
        b"GEOSHAPE" => {
            args.take("SPHERICAL");
            Kind::Shape(Coordinates::Spherical)
        }
        _ => {
            return Err(Error(format!(
                "Invalid field type for field `{shown_name}`"
            )));
        }
    };
    let mut field = Field {
        path: path.to_vec(),
        name: name.to_vec(),
        kind,
        sortable: false,
        unnormalized: false,
        no_index: false,
        index_missing: false,
        index_empty: false,
        suffix_trie: false,
        phonetic: None,
    };
    while !args.has_field_like_option() && read_field_option(&mut field, args)? {}
    let is_never_folded = matches!(
        field.kind,
        Kind::Numeric
            | Kind::Tag {
                case_sensitive: true,
                ..
            }
    );
    field.unnormalized |= field.sortable && (is_never_folded || on == Source::Json);
    if field.no_index && field.index_missing {
        return Err(Error(format!(
            "'Field `{shown_name}` cannot be defined with both `NOINDEX` and `INDEXMISSING`'"
        )));
    }
    Ok(field)
}

/// Consumes one field option. Returns `false` if the next argument is not an option of this field.
fn read_field_option(field: &mut Field, args: &mut Args<'_>) -> Result<bool, Error> {
    let has_words = matches!(field.kind, Kind::Text { .. } | Kind::Tag { .. });
    let is_vector = matches!(field.kind, Kind::Vector(_));
    match &mut field.kind {
        Kind::Text { no_stem, .. } if args.take("NOSTEM") => *no_stem = true,
        Kind::Text { weight, .. } if args.take("WEIGHT") => *weight = args.float("weight")?,
        Kind::Text { .. } if args.take("PHONETIC") => {
            let name = args.next();
            let name = name.ok_or_else(|| Error::new("PHONETIC requires an argument"))?;
            let matcher = MATCHERS.into_iter().find(|it| it.as_bytes() == name);
            field.phonetic = Some(matcher.ok_or_else(|| Error::new(UNKNOWN_MATCHER))?);
        }
        Kind::Tag { case_sensitive, .. } if args.take("CASESENSITIVE") => *case_sensitive = true,
        Kind::Tag { separator, .. } if args.take("SEPARATOR") => match args.next() {
            Some([byte]) => *separator = Some(*byte),
            Some(other) => {
                return Err(Error(format!(
                    "Tag separator must be a single character. Got `{}`",
                    shown(other)
                )));
            }
            None => return Err(Error::new("SEPARATOR requires an argument")),
        },
        _ if has_words && args.take("WITHSUFFIXTRIE") => field.suffix_trie = true,
        _ if has_words && args.take("NOSUFFIXTRIE") => field.suffix_trie = false,
        _ if has_words && args.take("INDEXEMPTY") => field.index_empty = true,
        _ if args.take("INDEXMISSING") => field.index_missing = true,
        _ if !is_vector && args.take("NOINDEX") => field.no_index = true,
        _ if !is_vector && args.take("SORTABLE") => {
            field.sortable = true;
            field.unnormalized = args.take("UNF");
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn read_vector(args: &mut Args<'_>) -> Result<VectorOptions, Error> {
    use Element::{BFloat16, Float16, Float32, Float64, Int8, Uint8};
    let algorithms =
        [Algorithm::Flat, Algorithm::Hnsw].map(|algorithm| (algorithm.name(), algorithm));
    let elements =
        [Float32, Float64, Float16, BFloat16, Int8, Uint8].map(|element| (element.name(), element));
    let metrics = [
        ("L2", Metric::L2),
        ("IP", Metric::InnerProduct),
        ("COSINE", Metric::Cosine),
    ];

    // An HNSW graph with equivalent parameters serves a field that requests a Vamana graph.
    let is_vamana = args.take("SVS-VAMANA");
    let algorithm = match is_vamana {
        true => Algorithm::Hnsw,
        false => args.choice("vector similarity algorithm", &algorithms)?,
    };
    let name = if is_vamana {
        "SVS-VAMANA"
    } else {
        algorithm.name()
    };
    let is_graph = algorithm == Algorithm::Hnsw;
    let (links_max, window_max) = (VectorOptions::LINKS_MAX, VectorOptions::EF_CONSTRUCTION_MAX);
    let count = args.integer("vector similarity number of parameters", 0, u64::MAX)?;
    if count % 2 == 1 {
        return Err(Error(format!(
            "Bad number of arguments for vector similarity index: got {count} but expected even number"
        )));
    }
    let what = |option: &str| format!("vector similarity {name} index {option}");
    let (mut element, mut dims, mut metric) = (None, None, None);
    let (mut links, mut ef_construction, mut ef_runtime, mut epsilon) = (16, 200, 10, 0.01);
    for read in (0..count).step_by(2) {
        let option = args
            .next()
            .ok_or_else(|| Error(format!("Expected {count} parameters but got {read}")))?;
        match &option.to_ascii_uppercase()[..] {
            b"TYPE" => element = Some(args.choice(&what("type"), &elements)?),
            b"DIM" => dims = Some(args.integer(&what("dim"), 1, DIMS_MAX)?),
            b"DISTANCE_METRIC" => metric = Some(args.choice(&what("metric"), &metrics)?),
            // `INITIAL_CAP` and `BLOCK_SIZE` are ignored, because memory is allocated on demand.
            b"INITIAL_CAP" => _ = args.integer(&what("initial cap"), 0, u64::MAX)?,
            b"BLOCK_SIZE" if !is_graph => _ = args.integer(&what("blocksize"), 1, u64::MAX)?,
            b"M" if is_graph => links = args.integer(&what("m"), 1, links_max)?,
            b"EF_CONSTRUCTION" if is_graph => {
                ef_construction = args.integer(&what("efConstruction"), 1, window_max)?;
            }
            b"EF_RUNTIME" if is_graph => {
                ef_runtime = args.integer(&what("efRuntime"), 1, u64::MAX)?
            }
            // The lowest level of an HNSW graph has twice `M` links per node.
            b"GRAPH_MAX_DEGREE" if is_vamana => {
                links = args.integer(&what("degree"), 1, 2 * links_max)?.div_ceil(2);
            }
            b"CONSTRUCTION_WINDOW_SIZE" if is_vamana => {
                ef_construction = args.integer(&what("construction window"), 1, window_max)?;
            }
            b"SEARCH_WINDOW_SIZE" if is_vamana => {
                ef_runtime = args.integer(&what("search window"), 1, u64::MAX)?;
            }
            // The graph chooses its own compression, so these options have no effect.
            b"COMPRESSION" if is_vamana => args.one_of(&what("compression"), COMPRESSIONS)?,
            b"TRAINING_THRESHOLD" | b"REDUCE" if is_vamana => {
                args.integer(&what(&shown(option)), 1, u64::MAX)?;
            }
            b"RERANK" if is_graph => args.one_of(&what("rerank"), ["TRUE", "FALSE"])?,
            b"EPSILON" if is_graph => {
                epsilon = args.float(&what("epsilon"))?;
                if epsilon < 0.0 {
                    return Err(bad(&what("epsilon"), OUT_OF_BOUNDS));
                }
            }
            _ => return Err(bad(&format!("algorithm {name}"), &shown(option))),
        }
    }
    let missing = |option: &str| {
        Error(format!(
            "Missing mandatory parameter: cannot create {name} index without specifying {option} argument"
        ))
    };
    Ok(VectorOptions {
        algorithm,
        element: element.ok_or_else(|| missing("TYPE"))?,
        dims: dims.ok_or_else(|| missing("DIM"))? as usize,
        metric: metric.ok_or_else(|| missing("DISTANCE_METRIC"))?,
        links: links as usize,
        ef_construction: ef_construction as usize,
        ef_runtime: ef_runtime as usize,
        epsilon,
    })
}
