//! The `INFO` sections that summarize all indexes of a node, using RediSearch's field names.

use std::fmt::Write;

use holdfast_index::{Algorithm, Field, Kind};

use crate::live::Live;

type Counted = (&'static str, fn(&Field) -> bool);

/// Field type names as `INFO` spells them. They match the `FT.CREATE` keywords except for case.
const TYPES: [&str; 6] = ["Text", "Numeric", "Tag", "Geo", "Vector", "Geoshape"];

const OPTIONS: [Counted; 5] = [
    ("Sortable", |it| it.sortable),
    ("NoIndex", |it| it.no_index),
    ("CaseSensitive", |it| {
        matches!(
            it.kind,
            Kind::Tag {
                case_sensitive: true,
                ..
            }
        )
    }),
    (
        "Flat",
        |it| matches!(it.kind, Kind::Vector(own) if own.algorithm == Algorithm::Flat),
    ),
    (
        "HNSW",
        |it| matches!(it.kind, Kind::Vector(own) if own.algorithm == Algorithm::Hnsw),
    ),
];

fn fields(all: &[&Live]) -> String {
    let mut lines = String::new();
    for name in TYPES {
        let fields = all.iter().flat_map(|live| &live.index.schema().fields);
        let fields: Vec<_> = fields
            .filter(|it| it.kind.name().eq_ignore_ascii_case(name))
            .collect();
        if fields.is_empty() {
            continue;
        }
        _ = write!(
            lines,
            "search_fields_{}:{name}={}",
            name.to_lowercase(),
            fields.len()
        );
        for (option, has) in OPTIONS {
            match fields.iter().filter(|it| has(it)).count() {
                0 => {}
                count => _ = write!(lines, ",{option}={count}"),
            }
        }
        lines += "\r\n";
    }
    lines
}

/// Returns the title and body of each non-empty section.
pub(crate) fn sections(all: &[&Live]) -> Vec<(&'static str, String)> {
    let memory: usize = all.iter().map(|live| live.index.memory()).sum();
    let reusable: usize = all.iter().map(|live| live.reusable_memory()).sum();
    let dialects = (1..=4).map(|dialect| {
        let is_used = all.iter().any(|live| live.has_used(dialect));
        format!("search_dialect_{dialect}:{}\r\n", u8::from(is_used))
    });
    let mut sections = vec![
        (
            "search_index",
            format!("search_number_of_indexes:{}\r\n", all.len()),
        ),
        ("search_fields_statistics", fields(all)),
        (
            "search_memory",
            format!(
                "search_used_memory_indexes:{memory}\r\n\
                 search_reusable_memory_indexes:{reusable}\r\n"
            ),
        ),
        ("search_dialect_statistics", dialects.collect()),
    ];
    sections.retain(|(_, lines)| !lines.is_empty());
    sections
}
