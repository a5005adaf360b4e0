//! Generates the pages in `docs/reference` and checks that they are up to date.
//!
//! Names, types and defaults come from the code's tables and from running servers. Descriptions
//! that the tables lack are in the `.txt` files of this module; a name without one fails the test.

mod commands;
mod descriptions;
mod directives;
mod info;
mod metrics;
mod servers;

use std::path::Path;

/// When this variable is set, the tests rewrite the pages instead of comparing them.
const UPDATE: &str = "HOLDFAST_UPDATE_DOCS";

/// Compares `docs/reference/{name}.md` with the generated text, or rewrites it.
fn check_page(name: &str, body: &str) {
    let command = format!("{UPDATE}=1 cargo test -p holdfast-server --test it reference");
    let page = format!(
        "<!-- Generated from node/server/tests/it/reference/. Do not edit. To update:\n     \
         {command} -->\n\n{body}"
    );
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference");
    let file = dir.join(format!("{name}.md"));
    if std::env::var_os(UPDATE).is_some() {
        std::fs::create_dir_all(&dir).expect("create docs/reference");
        return std::fs::write(&file, page).expect("write the page");
    }
    let current = std::fs::read_to_string(&file).unwrap_or_default();
    let pairs = current.lines().zip(page.lines());
    let equal = pairs.take_while(|(a, b)| a == b).count();
    assert!(
        current == page,
        "docs/reference/{name}.md is out of date at line {}:\n    found: {}\n expected: {}\n\
         To update it: {command}",
        equal + 1,
        current.lines().nth(equal).unwrap_or("(end of file)"),
        page.lines().nth(equal).unwrap_or("(end of file)"),
    );
}

/// A section of a page: a heading, an optional introduction and a table.
struct Table {
    title: String,
    intro: String,
    columns: &'static [&'static str],
    rows: Vec<Vec<String>>,
}

/// Renders a page: the introduction, links to the sections, and the sections that have rows.
fn render(intro: &str, tables: &[Table]) -> String {
    let tables = || tables.iter().filter(|table| !table.rows.is_empty());
    let links = tables().map(|Table { title, .. }| {
        let anchor = title.to_lowercase().replace(' ', "-");
        format!("[{title}](#{anchor})")
    });
    let mut page = format!("{intro}\n{}\n", links.collect::<Vec<_>>().join(" ·\n"));
    for table in tables() {
        page += &format!("\n## {}\n\n", table.title);
        if !table.intro.is_empty() {
            page += &format!("{}\n", table.intro);
        }
        page += &format!("| {} |\n", table.columns.join(" | "));
        page += &format!("|{}\n", "---|".repeat(table.columns.len()));
        for row in &table.rows {
            let cells: Vec<_> = row.iter().map(|cell| cell.replace('|', "\\|")).collect();
            page += &format!("| {} |\n", cells.join(" | "));
        }
    }
    page
}

/// Formats each word as code, separated by commas.
fn code_list(words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let words = words.into_iter().map(|word| format!("`{}`", word.as_ref()));
    words.collect::<Vec<_>>().join(", ")
}

#[test]
fn commands_page_is_up_to_date() {
    check_page("commands", &commands::page());
}

#[test]
fn directives_page_is_up_to_date() {
    check_page("directives", &directives::page());
}

#[test]
fn info_and_metrics_pages_are_up_to_date() {
    let samples = servers::sample_all_modes();
    check_page("info", &info::page(&samples));
    check_page("metrics", &metrics::page(&samples));
}
