//! The page of directives, generated from [`DIRECTIVES`] and `directives.txt`.

use std::collections::BTreeSet;

use holdfast_executor::config::{
    DEPRECATED, DIRECTIVES, Directive, HIDDEN, IMMUTABLE, Kind, PROTECTED, Support,
};

use super::{Table, code_list, descriptions, render};

const INTRO: &str = "\
# Directives

Every directive that a node accepts. [Configuration](../configuration.md) explains how to set them.
Directives that Valkey also has work as [in Valkey](https://valkey.io/topics/valkey.conf/) unless
their row says otherwise. All of them take effect, except those under
[Accepted without effect](#accepted-without-effect) and where a row names an exception.

- **Aliases** are in parentheses after the name.
- **Sizes** are bytes, with an optional unit: `k`, `m` and `g` are powers of 1000, and `kb`, `mb`
  and `gb` are powers of 1024.
- **`CONFIG SET`** says whether the value can change at run time. *Protected* means that the change
  requires `enable-protected-configs`.
- **Hidden** directives are returned by `CONFIG GET` only for their exact name, not for a pattern.

A configuration file can also contain `include FILE`, `user NAME RULE ...`,
`rename-command NAME NEW-NAME`, and `loadmodule PATH` for a [built-in module](../modules.md).
";

const COLUMNS: &[&str] = &["directive", "default", "values", "`CONFIG SET`", "meaning"];

/// Formats a number of bytes with the largest unit that divides it.
fn size(bytes: i128) -> String {
    let mut units = [("gb", 1 << 30), ("mb", 1 << 20), ("kb", 1 << 10)].into_iter();
    match units.find(|(_, unit)| bytes > 0 && bytes % unit == 0) {
        Some((name, unit)) => format!("{}{name}", bytes / unit),
        None => bytes.to_string(),
    }
}

fn values(kind: Kind) -> String {
    match kind {
        Kind::Bool => code_list(["yes", "no"]),
        Kind::Str => "string".to_owned(),
        Kind::Enum(words) => code_list(words),
        Kind::Flags(words) => format!("one or more of {}", code_list(words)),
        Kind::Int { min, max: i64::MAX } => format!("{min} or more"),
        Kind::Int { min, max } => format!("{min} to {max}"),
        Kind::Octal { max } => format!("octal, 0 to {max:o}"),
        Kind::Memory { min, max } => match (min, max >= i64::MAX.unsigned_abs()) {
            (0, true) => "size".to_owned(),
            (_, true) => format!("size, {} or more", size(min.into())),
            (_, false) => format!("size, {} to {}", size(min.into()), size(max.into())),
        },
        Kind::MemoryOrPercent => "size, or a percentage of `maxmemory`".to_owned(),
        Kind::MemoryLimit => "size, or a percentage of the available memory".to_owned(),
        Kind::Words => "space-separated list".to_owned(),
        Kind::Save => "`seconds changes`, repeated".to_owned(),
        Kind::OutputLimits => "`class hard soft seconds`, repeated".to_owned(),
        Kind::EventClasses => "event class letters".to_owned(),
        Kind::Percentiles => "list of percentiles".to_owned(),
    }
}

fn row(directive: &Directive, meaning: &str) -> Vec<String> {
    let has = |flag| directive.flags & flag != 0;
    let name = match directive.alias {
        "" => format!("`{}`", directive.name),
        alias => format!("`{}` (`{alias}`)", directive.name),
    };
    let default = match (directive.kind, directive.default) {
        (_, "") => "empty".to_owned(),
        (Kind::Memory { .. }, bytes) => format!("`{}`", size(bytes.parse().expect("a number"))),
        (_, default) => format!("`{default}`"),
    };
    let settable = match (has(IMMUTABLE), has(PROTECTED)) {
        (true, _) => "no",
        (false, true) => "protected",
        (false, false) => "yes",
    };
    let meaning = format!("{meaning}{}", if has(HIDDEN) { " Hidden." } else { "" });
    let values = values(directive.kind);
    vec![name, default, values, settable.to_owned(), meaning]
}

pub fn page() -> String {
    let sections = descriptions::load("directives.txt");
    let described = descriptions::entries(&sections).map(|entry| entry.name.to_owned());
    let described: BTreeSet<String> = described.collect();
    let known: BTreeSet<String> = DIRECTIVES.iter().map(|d| d.name.to_owned()).collect();
    descriptions::assert_complete(
        "directives.txt",
        &(&known - &described),
        &(&described - &known),
    );

    let mut tables = Vec::new();
    for section in sections {
        let rows = section.entries.iter().map(|entry| {
            let directive = DIRECTIVES.iter().find(|d| d.name == entry.name);
            let directive = directive.expect("checked above");
            assert_eq!(
                directive.support != Support::Acts,
                section.title == "Accepted without effect",
                "{} is in the wrong section of directives.txt",
                entry.name
            );
            row(directive, entry.meaning)
        });
        tables.push(Table {
            title: section.title.to_owned(),
            rows: rows.collect(),
            intro: section.intro,
            columns: COLUMNS,
        });
    }
    let obsolete = DEPRECATED.iter().map(|name| vec![code_list([name])]);
    tables.push(Table {
        title: "Obsolete".to_owned(),
        intro: "These directives of older Valkey and Redis versions are accepted and ignored.\n"
            .to_owned(),
        columns: &["directive"],
        rows: obsolete.collect(),
    });
    render(INTRO, &tables)
}
