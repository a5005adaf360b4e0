//! The page of commands, generated from the replies to `COMMAND` and `COMMAND DOCS`.

use std::collections::BTreeMap;

use holdfast_resp::reply::Reply;

use super::{Table, render};
use crate::harness::Cluster;
use crate::harness::client::{text, words};

const INTRO: &str = "\
# Commands

Every command that a node accepts on its client port. Commands that Valkey also has take the same
arguments and give the same replies, so [Valkey's command reference](https://valkey.io/commands/)
has the details; [Compatibility](../compatibility.md) lists the differences. See also
[Module types](../modules.md) and [Search](../search.md).

In the syntax, upper-case words are literal, `[a]` is optional, `<a | b>` is a required choice, and
`[a ...]` or `(a) ...` repeats an item. The arity counts the arguments including the command name;
`3+` means at least three. `COMMAND DOCS name` returns the syntax and summary from a running node.
";

/// The section titles in page order, by the group in `COMMAND DOCS` or a module's name prefix.
const GROUPS: &[(&str, &str)] = &[
    ("generic", "Keys"),
    ("string", "Strings"),
    ("hash", "Hashes"),
    ("list", "Lists"),
    ("set", "Sets"),
    ("sorted-set", "Sorted sets"),
    ("stream", "Streams"),
    ("bitmap", "Bitmaps"),
    ("hyperloglog", "HyperLogLog"),
    ("geo", "Geospatial indexes"),
    ("pubsub", "Publish and subscribe"),
    ("transactions", "Transactions"),
    ("scripting", "Scripts and functions"),
    ("connection", "Connections"),
    ("server", "Server"),
    ("cluster", "Cluster"),
    ("json.", "JSON"),
    ("ft.", "Search"),
    ("_ft.", "Search"),
    ("v", "Vector sets"),
    ("ts.", "Time series"),
    ("timeseries.", "Time series"),
    ("bf.", "Bloom filters"),
    ("cf.", "Cuckoo filters"),
    ("cms.", "Count-min sketches"),
    ("topk.", "Top-k"),
    ("tdigest.", "T-digests"),
];

/// A repeated argument that is longer than this is written once, in parentheses.
const REPEAT_LEN_MAX: usize = 40;

fn items(reply: &Reply) -> &[Reply] {
    match reply {
        Reply::Array(items) => items,
        _ => panic!("expected an array: {reply:?}"),
    }
}

/// A RESP2 map: an array of alternating names and values.
struct Map<'a>(BTreeMap<String, &'a Reply>);

impl<'a> Map<'a> {
    fn of(reply: &'a Reply) -> Self {
        let pairs = items(reply).as_chunks::<2>().0.iter();
        Map(pairs.map(|pair| (words(&pair[0]), &pair[1])).collect())
    }

    fn text(&self, name: &str) -> Option<String> {
        self.0.get(name).copied().and_then(text)
    }

    fn list(&self, name: &str) -> &'a [Reply] {
        self.0.get(name).map_or(&[], |reply| items(reply))
    }

    fn has_flag(&self, flag: &str) -> bool {
        self.list("flags").iter().any(|item| words(item) == flag)
    }
}

fn argument_syntax(argument: &Reply) -> String {
    let argument = Map::of(argument);
    let has = |flag| argument.has_flag(flag);
    let inner = argument.list("arguments").iter().map(argument_syntax);
    let inner: Vec<String> = inner.collect();
    let token = argument.text("token").map(|token| match token.as_str() {
        "" => "\"\"".to_owned(),
        _ => token,
    });
    let value = match argument.text("type").expect("a type").as_str() {
        "pure-token" => None,
        // The brackets of an optional choice already delimit it.
        "oneof" if has("optional") && token.is_none() && !has("multiple") => {
            Some(inner.join(" | "))
        }
        "oneof" => Some(format!("<{}>", inner.join(" | "))),
        "block" => Some(inner.join(" ")),
        _ => argument.text("display_text").or(argument.text("name")),
    };
    let once: Vec<&str> = token.iter().chain(&value).map(String::as_str).collect();
    let once = once.join(" ");
    let repeated = value.as_ref().filter(|_| !has("multiple_token"));
    let repeated = repeated.unwrap_or(&once);
    let syntax = match has("multiple") {
        true if *repeated == once && once.len() > REPEAT_LEN_MAX => format!("({once}) ..."),
        true => format!("{once} [{repeated} ...]"),
        false => once,
    };
    match has("optional") {
        true => format!("[{syntax}]"),
        false => syntax,
    }
}

/// Collects the arity and the ACL categories of each command and subcommand in a `COMMAND` reply.
fn collect_specs(commands: &Reply, specs: &mut BTreeMap<String, [String; 2]>) {
    for command in items(commands) {
        let [name, arity, _, _, _, _, categories, _, _, subcommands] = items(command) else {
            panic!("unexpected reply to COMMAND: {command:?}")
        };
        let arity = words(arity);
        let arity = match arity.strip_prefix('-') {
            Some(minimum) => format!("{minimum}+"),
            None => arity,
        };
        let categories: Vec<String> = items(categories).iter().map(words).collect();
        specs.insert(words(name), [arity, format!("`{}`", categories.join(" "))]);
        collect_specs(subcommands, specs);
    }
}

fn section_title(name: &str, docs: &Map<'_>) -> &'static str {
    let group = docs.text("group").expect("a group");
    let found = GROUPS.iter().find(|(key, _)| match group.as_str() {
        "module" => name.starts_with(key),
        group => group == *key,
    });
    found
        .unwrap_or_else(|| panic!("add a section for {name} (group {group}) to GROUPS"))
        .1
}

fn row(name: &str, docs: &Map<'_>, [arity, categories]: [String; 2]) -> Vec<String> {
    let mut syntax = vec![name.replace('|', " ").to_uppercase()];
    syntax.extend(docs.list("arguments").iter().map(argument_syntax));
    if docs.0.contains_key("subcommands") {
        syntax.push(match arity.as_str() {
            "1+" => "[subcommand]".to_owned(),
            _ => "subcommand".to_owned(),
        });
    }
    let mut summary = docs.text("summary").unwrap_or_default();
    assert!(!summary.is_empty(), "{name} has no summary");
    if let Some(replacement) = docs.text("replaced_by") {
        summary += &format!(" Deprecated: use {replacement}.");
    }
    let syntax = format!("`{}`", syntax.join(" "));
    vec![syntax, arity, summary, categories]
}

pub fn page() -> String {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no"]);
    cluster.start_all();
    let mut client = cluster.client(node);
    let mut specs = BTreeMap::new();
    collect_specs(&client.run("COMMAND"), &mut specs);

    let mut tables: Vec<Table> = GROUPS
        .iter()
        .map(|(_, title)| Table {
            title: (*title).to_owned(),
            intro: String::new(),
            columns: &["syntax", "arity", "summary", "ACL categories"],
            rows: Vec::new(),
        })
        .collect();
    for (name, docs) in Map::of(&client.run("COMMAND DOCS")).0 {
        let docs = Map::of(docs);
        let title = section_title(&name, &docs);
        let table = tables.iter_mut().find(|table| table.title == title);
        let rows = &mut table.expect("a table for each group").rows;
        let mut add = |name: &str, docs: &Map<'_>| {
            rows.push(row(name, docs, specs.remove(name).expect("in COMMAND")));
        };
        add(&name, &docs);
        if let Some(subcommands) = docs.0.get("subcommands") {
            for (name, docs) in Map::of(subcommands).0 {
                add(&name, &Map::of(docs));
            }
        }
    }
    assert!(specs.is_empty(), "missing from COMMAND DOCS: {specs:?}");
    render(INTRO, &tables)
}
