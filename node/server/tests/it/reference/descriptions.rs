//! Parses the description files.
//!
//! ```text
//! // A comment.
//! # Section title
//! > A line of the section's introduction.
//! name | Meaning.
//! name | condition | Meaning.
//! ```
//!
//! A name may contain one placeholder: `<n>` matches digits, any other `<word>` matches any text.
//! A condition marks a name that a healthy server does not always report, so the test does not
//! require it to appear.

use std::collections::BTreeSet;
use std::path::Path;

pub struct Section {
    pub title: &'static str,
    pub intro: String,
    pub entries: Vec<Entry>,
}

pub struct Entry {
    pub name: &'static str,
    pub condition: Option<&'static str>,
    pub meaning: &'static str,
}

impl Entry {
    /// Whether this entry describes `name`.
    pub fn matches(&self, name: &str) -> bool {
        let Some((prefix, rest)) = self.name.split_once('<') else {
            return self.name == name;
        };
        let (placeholder, suffix) = rest.split_once('>').expect("a closed placeholder");
        let value = name
            .strip_prefix(prefix)
            .and_then(|rest| rest.strip_suffix(suffix));
        value.is_some_and(|value| placeholder != "n" || value.parse::<u32>().is_ok())
    }
}

/// Reads a description file at run time, so that editing it does not rebuild the tests.
pub fn load(file: &str) -> Vec<Section> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/reference");
    let text = std::fs::read_to_string(dir.join(file)).expect("read the descriptions");
    let text: &'static str = text.leak();
    let mut sections: Vec<Section> = Vec::new();
    let mut names = BTreeSet::new();
    for line in text.lines() {
        if line.is_empty() || line.starts_with("//") {
            continue;
        }
        if let Some(title) = line.strip_prefix("# ") {
            sections.push(Section {
                title,
                intro: String::new(),
                entries: Vec::new(),
            });
            continue;
        }
        let section = sections.last_mut().expect("a section title first");
        if let Some(intro) = line.strip_prefix("> ") {
            section.intro += &format!("{intro}\n");
            continue;
        }
        let (name, condition, meaning) = match line.split(" | ").collect::<Vec<_>>()[..] {
            [name, meaning] => (name, None, meaning),
            [name, condition, meaning] => (name, Some(condition), meaning),
            _ => panic!("malformed description: {line}"),
        };
        assert!(!meaning.trim().is_empty(), "{name} has an empty meaning");
        assert!(names.insert(name), "{name} is described twice");
        section.entries.push(Entry {
            name,
            condition,
            meaning,
        });
    }
    sections
}

/// All entries of `sections`, in order.
pub fn entries(sections: &[Section]) -> impl Iterator<Item = &Entry> {
    sections.iter().flat_map(|section| &section.entries)
}

/// Fails if the server has names that `file` does not describe, or the reverse.
pub fn assert_complete(file: &str, undescribed: &BTreeSet<String>, stale: &BTreeSet<String>) {
    assert!(
        undescribed.is_empty() && stale.is_empty(),
        "Update node/server/tests/it/reference/{file}.\n\
         Names without a description: {undescribed:?}\n\
         Descriptions of names that the server does not have: {stale:?}"
    );
}
