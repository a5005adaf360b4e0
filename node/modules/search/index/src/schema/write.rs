//! Serializes a schema as the arguments of `FT.CREATE` and `FT.ALTER`.

use super::{Algorithm, Args, Field, Kind, Schema, Source, VectorOptions};

impl Args {
    fn field(&mut self, field: &Field) {
        self.push(&field.path);
        self.pair("AS", &field.name);
        match &field.kind {
            Kind::Text { weight, no_stem } => {
                self.push("TEXT");
                self.pair("WEIGHT", weight.to_string());
                self.flag("NOSTEM", *no_stem);
                self.option("PHONETIC", field.phonetic);
            }
            Kind::Tag {
                separator,
                case_sensitive,
            } => {
                self.push("TAG");
                self.option("SEPARATOR", separator.map(|byte| [byte]));
                self.flag("CASESENSITIVE", *case_sensitive);
            }
            Kind::Numeric | Kind::Geo => self.push(field.kind.name()),
            Kind::Shape(coordinates) => self.pair("GEOSHAPE", coordinates.name()),
            Kind::Vector(options) => self.vector(options),
        }
        self.flag("WITHSUFFIXTRIE", field.suffix_trie);
        self.flag("INDEXEMPTY", field.index_empty);
        self.flag("INDEXMISSING", field.index_missing);
        self.flag("SORTABLE", field.sortable);
        self.flag("UNF", field.unnormalized);
        self.flag("NOINDEX", field.no_index);
    }

    fn vector(&mut self, options: &VectorOptions) {
        let mut inner = Args::default();
        inner.pair("TYPE", options.element.name());
        inner.pair("DIM", options.dims.to_string());
        inner.pair("DISTANCE_METRIC", options.metric_name());
        if options.algorithm == Algorithm::Hnsw {
            inner.pair("M", options.links.to_string());
            inner.pair("EF_CONSTRUCTION", options.ef_construction.to_string());
            inner.pair("EF_RUNTIME", options.ef_runtime.to_string());
            inner.pair("EPSILON", options.epsilon.to_string());
        }
        self.push("VECTOR");
        self.list(options.algorithm.name(), &inner.0);
    }
}

impl Schema {
    /// Returns argument lists from which [`from_lists`](Self::from_lists) rebuilds an equal schema.
    /// Each field ends its list, because a following path such as `sortable` would be parsed as an
    /// option of that field.
    pub fn to_lists(&self) -> Vec<Vec<Vec<u8>>> {
        let mut args = Args::default();
        args.pair(
            "ON",
            if self.on == Source::Json {
                "JSON"
            } else {
                "HASH"
            },
        );
        args.list("PREFIX", &self.prefixes);
        args.option("FILTER", self.filter.as_ref());
        args.pair("LANGUAGE", self.language.name());
        args.option("LANGUAGE_FIELD", self.language_field.as_ref());
        args.pair("SCORE", self.score.to_string());
        args.option("SCORE_FIELD", self.score_field.as_ref());
        args.option("PAYLOAD_FIELD", self.payload_field.as_ref());
        args.option(
            "TEMPORARY",
            self.temporary.map(|seconds| seconds.to_string()),
        );
        args.option("MAXMEMORY", self.max_memory.map(|it| it.to_string()));
        args.option(
            "PUNCTUATION",
            self.punctuation.as_ref().map(|it| it.as_bytes()),
        );
        args.option("MINSTEMSIZE", self.min_stem_size.map(|it| it.to_string()));
        if let Some(words) = &self.stopwords {
            args.list("STOPWORDS", words);
        }
        args.flag("MAXTEXTFIELDS", self.max_text_fields);
        args.flag("NOOFFSETS", self.no_offsets);
        args.flag("NOHL", self.no_highlight);
        args.flag("NOFIELDS", self.no_fields);
        args.flag("NOFREQS", self.no_freqs);
        args.flag("SKIPINITIALSCAN", self.skip_initial_scan);
        args.push("SCHEMA");
        let list = |field| {
            args.field(field);
            std::mem::take(&mut args.0)
        };
        self.fields.iter().map(list).collect()
    }
}
