//! `FT.INFO` and `FT._LIST`.

use holdfast_engine::rows::Row;
use holdfast_engine::{Call, CmdResult, Command, DONE, Engine};
use holdfast_index::{Algorithm, Field, Kind, Language, Schema, Source};
use holdfast_resp::{Proto, ReplyWriter};

use super::{UNKNOWN, named_index};
use crate::aggregate::CURSORS_OF_INDEX_MAX;
use crate::definitions::{Definitions, Name};
use crate::live::{Failures, Live};
use crate::rows::{Class, READS_DOCUMENTS, Role, SEARCH};
use crate::state::State;
use crate::view::live;

/// A node of the `FT.INFO` reply tree.
enum Part<'a> {
    Text(&'a [u8]),
    Count(u64),
    Real(f64),
    List(Vec<Part<'a>>),
    Map(Pairs<'a>),
    /// A map with flags. In RESP2 the flags follow the pairs; in RESP3 they are a list under the
    /// key `flags`.
    Flagged(Pairs<'a>, Vec<Part<'a>>),
}

type Pairs<'a> = Vec<(&'static str, Part<'a>)>;

use Part::{Count, Flagged, List, Map, Real, Text};

fn word(text: &str) -> Part<'_> {
    Text(text.as_bytes())
}

fn texts(all: &[Vec<u8>]) -> Part<'_> {
    List(all.iter().map(|it| Text(it)).collect())
}

/// Returns the names of the flags that are set.
fn flags(all: &[(bool, &'static str)]) -> Vec<Part<'static>> {
    all.iter().filter(|it| it.0).map(|it| word(it.1)).collect()
}

impl Part<'_> {
    fn write(&self, out: &mut ReplyWriter<'_>, proto: Proto) {
        let write_pairs = |out: &mut ReplyWriter<'_>, pairs: &Pairs<'_>| {
            for (name, value) in pairs {
                out.simple(name);
                value.write(out, proto);
            }
        };
        match self {
            Text(text) => out.bulk(text),
            Count(count) => out.int(*count as i64),
            Real(value) => out.double(proto, *value),
            List(items) => {
                out.array(items.len());
                items.iter().for_each(|item| item.write(out, proto));
            }
            Map(pairs) => {
                out.map(proto, pairs.len());
                write_pairs(out, pairs);
            }
            Flagged(pairs, flags) => {
                if proto == Proto::Resp3 {
                    out.map(proto, pairs.len() + 1);
                    write_pairs(out, pairs);
                    out.simple("flags");
                    out.array(flags.len());
                } else {
                    out.array(2 * pairs.len() + flags.len());
                    write_pairs(out, pairs);
                }
                flags.iter().for_each(|flag| flag.write(out, proto));
            }
        }
    }
}

fn options(schema: &Schema) -> Part<'_> {
    let is_text = |field: &&Field| matches!(field.kind, Kind::Text { .. });
    let is_wide = schema.fields.iter().filter(is_text).count() > 32;
    List(flags(&[
        (schema.no_freqs, "NOFREQS"),
        (schema.no_fields, "NOFIELDS"),
        (schema.no_offsets, "NOOFFSETS"),
        (schema.no_highlight, "NOHL"),
        (schema.max_text_fields || is_wide, "MAXTEXTFIELDS"),
    ]))
}

fn definition<'a>(schema: &'a Schema) -> Part<'a> {
    let key_type = match schema.on {
        Source::Hash => "HASH",
        Source::Json => "JSON",
    };
    let given = |text: &'a Option<Vec<u8>>| text.as_deref().map(Text);
    let language = Some(schema.language).filter(|it| *it != Language::default());
    let all = [
        ("key_type", Some(word(key_type))),
        ("prefixes", Some(texts(&schema.prefixes))),
        ("filter", given(&schema.filter)),
        ("default_language", language.map(|it| word(it.name()))),
        ("language_field", given(&schema.language_field)),
        ("default_score", Some(Real(schema.score))),
        ("score_field", given(&schema.score_field)),
        ("payload_field", given(&schema.payload_field)),
        ("max_memory", schema.max_memory.map(Count)),
        (
            "punctuation",
            schema.punctuation.as_ref().map(|it| Text(it.as_bytes())),
        ),
        (
            "min_stem_size",
            schema.min_stem_size.map(|it| Count(it as u64)),
        ),
    ];
    let all = all.into_iter();
    Map(all.filter_map(|(name, it)| Some((name, it?))).collect())
}

fn names(field: &Field) -> Pairs<'_> {
    vec![
        ("identifier", Text(&field.path)),
        ("attribute", Text(&field.name)),
    ]
}

fn attribute(field: &Field) -> Part<'_> {
    let mut pairs = names(field);
    pairs.push(("type", word(field.kind.name())));
    let (mut keeps_case, mut skips_stems) = (false, false);
    match &field.kind {
        Kind::Text { weight, no_stem } => {
            pairs.push(("WEIGHT", Real(*weight)));
            skips_stems = *no_stem;
        }
        Kind::Tag {
            separator,
            case_sensitive,
        } => {
            pairs.push(("SEPARATOR", Text(separator.as_slice())));
            keeps_case = *case_sensitive;
        }
        Kind::Vector(options) => {
            pairs.extend([
                ("algorithm", word(options.algorithm.name())),
                ("data_type", word(options.element.name())),
                ("dim", Count(options.dims as u64)),
                ("distance_metric", word(options.metric_name())),
            ]);
            if options.algorithm == Algorithm::Hnsw {
                pairs.push(("M", Count(options.links as u64)));
                pairs.push(("ef_construction", Count(options.ef_construction as u64)));
            }
        }
        Kind::Shape(coordinates) => pairs.push(("coord_system", word(coordinates.name()))),
        Kind::Numeric | Kind::Geo => {}
    }
    let flags = flags(&[
        (keeps_case, "CASESENSITIVE"),
        (field.sortable, "SORTABLE"),
        (field.unnormalized, "UNF"),
        (skips_stems, "NOSTEM"),
        (field.no_index, "NOINDEX"),
        (field.suffix_trie, "WITHSUFFIXTRIE"),
        (field.index_empty, "INDEXEMPTY"),
        (field.index_missing, "INDEXMISSING"),
    ]);
    Flagged(pairs, flags)
}

fn sizes(live: &Live) -> Pairs<'_> {
    let stats = live.index.stats();
    let megabytes = |bytes: usize| Real(bytes as f64 / f64::from(1 << 20));
    let average = |sum: usize, count: usize| Real(sum as f64 / count.max(1) as f64);
    let (records, positions) = (stats.records, stats.positions);
    vec![
        ("num_docs", Count(stats.docs as u64)),
        ("max_doc_id", Count(stats.puts)),
        ("num_terms", Count(stats.terms as u64)),
        ("num_records", Count(records as u64)),
        ("total_term_occurrences", Count(positions as u64)),
        ("inverted_sz_mb", megabytes(stats.inverted_size)),
        ("vector_index_sz_mb", megabytes(stats.vector_size)),
        ("offset_vectors_sz_mb", megabytes(stats.positions_size)),
        ("doc_table_size_mb", megabytes(stats.doc_table_size)),
        ("sortable_values_size_mb", megabytes(stats.sortable_size)),
        ("key_table_size_mb", megabytes(stats.key_table_size)),
        ("geoshapes_sz_mb", megabytes(stats.shapes_size)),
        ("total_index_memory_sz_mb", megabytes(live.index.memory())),
        ("records_per_doc_avg", average(records, stats.docs)),
        (
            "bytes_per_record_avg",
            average(stats.inverted_size, records),
        ),
        ("offsets_per_term_avg", average(positions, records)),
        (
            "offset_bits_per_record_avg",
            average(8 * stats.positions_size, positions),
        ),
    ]
}

fn dialects(live: &Live) -> Part<'_> {
    let names = ["dialect_1", "dialect_2", "dialect_3", "dialect_4"].into_iter();
    let used = (1..).map(|dialect| Count(live.has_used(dialect).into()));
    Map(names.zip(used).collect())
}

fn errors<'a>(failures: &'a Failures, engine: &Engine) -> (&'static str, Part<'a>) {
    let last = failures.last.as_ref().filter(|it| engine.may_show(&it.1));
    let (message, key) = last.map_or(("N/A", &b"N/A"[..]), |it| (&it.0, &it.1));
    let pairs = vec![
        ("indexing failures", Count(failures.count)),
        ("last indexing error", word(message)),
        ("last indexing error key", Text(key)),
    ];
    ("Index Errors", Map(pairs))
}

fn field_errors<'a>(live: &'a Live, engine: &Engine) -> Part<'a> {
    let fields = live.index.schema().fields.iter().zip(&live.field_failures);
    let each = fields.map(|(field, failures)| {
        let mut pairs = names(field);
        pairs.push(errors(failures, engine));
        Map(pairs)
    });
    List(each.collect())
}

/// Returns the extra fields that valkey-search reports for the `PRIMARY` and `CLUSTER` options.
fn scope(options: &[&[u8]], progress: f64) -> Pairs<'static> {
    let has = |name: &[u8]| options.iter().any(|it| it.eq_ignore_ascii_case(name));
    if has(b"CLUSTER") {
        vec![
            ("mode", word("cluster")),
            ("backfill_complete_percent_min", Real(progress)),
            ("backfill_complete_percent_max", Real(progress)),
        ]
    } else if has(b"PRIMARY") {
        vec![("mode", word("primary"))]
    } else {
        Vec::new()
    }
}

fn info(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let name = named_index(engine, call).ok_or(UNKNOWN)?;
    let (db, now_ms) = (call.db, call.now_ms);
    State::with(engine, |state, engine| {
        let live = live(&mut state.indexes, db, &name)?;
        // Clients poll `FT.INFO` while an index is being built, so limit the work to one step in
        // that case.
        let mut budget_us = if live.is_behind(now_ms) {
            500
        } else {
            usize::MAX
        };
        live.advance(engine, now_ms, &mut budget_us);
        live.uses += 1;
        let (schema, progress) = (live.index.schema(), live.progress(engine, now_ms));
        call.check_room(schema.prefixes.len() * size_of::<Part<'_>>())?;
        let cursors = vec![
            ("global_total", Count(state.cursors.len() as u64)),
            ("index_capacity", Count(CURSORS_OF_INDEX_MAX as u64)),
            ("index_total", Count(state.cursors.count(db, &name) as u64)),
        ];
        let mut pairs = vec![
            ("index_name", Text(&name)),
            ("index_options", options(schema)),
            ("index_definition", definition(schema)),
            (
                "attributes",
                List(schema.fields.iter().map(attribute).collect()),
            ),
        ];
        pairs.extend(sizes(live));
        let is_building = live.is_behind(now_ms);
        pairs.extend([
            ("hash_indexing_failures", Count(live.failures.count)),
            ("indexing", Count(is_building.into())),
            ("percent_indexed", Real(progress)),
            ("number_of_uses", Count(live.uses)),
            // Always 0: dropped indexes are freed elsewhere, and graph repair is not reported.
            ("cleaning", Count(0)),
            ("cursor_stats", Map(cursors)),
            ("dialect_stats", dialects(live)),
        ]);
        pairs.extend(
            schema
                .stopwords
                .iter()
                .map(|it| ("stopwords_list", texts(it))),
        );
        pairs.push(errors(&live.failures, engine));
        pairs.push(("field statistics", field_errors(live, engine)));
        // The same progress under valkey-search's field names.
        let state = if live.lacks_memory() {
            "backfill_paused_by_oom"
        } else if is_building {
            "backfill_in_progress"
        } else if live.is_over_limit() {
            "out_of_memory"
        } else {
            "ready"
        };
        pairs.extend([
            (
                "backfill_in_progress",
                word(if is_building { "1" } else { "0" }),
            ),
            ("backfill_complete_percent", Real(progress)),
            ("state", word(state)),
        ]);
        pairs.extend(scope(&call.argv[2..], progress));
        Map(pairs).write(&mut call.reply, call.proto);
        DONE
    })
}

fn list(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let indexes = Definitions::of(engine, call.db).list(&Name::indexes());
    let names: Vec<&[u8]> = indexes.map(|(name, _)| name).collect();
    call.reply_set(names.len());
    names.iter().for_each(|name| call.reply_bulk(name));
    DONE
}

pub(crate) const COMMANDS: &[Command] = &SEARCH.commands([
    Row::read("ft.info", -2, info)
        .module_data(&Role::FanOut(Class::Info))
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args("index")
        .docs("1.0.0", "O(1)")
        .summary("Describes an index, and says how complete it is."),
    Row::read("ft._list", 1, list)
        .module_data(&Role::FanOut(Class::Definitions))
        .docs("1.0.0", "O(N)")
        .summary("Lists the indexes of the database."),
]);
