//! Guards the public interface: commands and their arguments, directives, `INFO` fields, metrics
//! and command-line options.
//!
//! `offered.txt` lists everything that any release has offered. Removing an item would break
//! upgrades.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use holdfast_executor::config::{DEPRECATED, DIRECTIVES, Kind};
use holdfast_resp::reply::Reply;

use crate::harness::cluster::TIME_LIMIT;
use crate::harness::cluster::{free_port, server_program};
use crate::harness::{Client, Cluster, text};
use crate::{metrics, tools};

/// If this environment variable is set, the test adds new items to the list.
const TAKE: &str = "HOLDFAST_OFFER";

/// Maps a kind and name, such as `command set`, to its arguments, values or fields.
type Offer = BTreeMap<String, BTreeSet<String>>;

fn read(file: &Path) -> Offer {
    let text = std::fs::read_to_string(file).expect("the list");
    let line = |line: &str| {
        let (name, words) = line.split_once(':').expect("a name");
        let words = words.split_whitespace().map(str::to_owned);
        (name.to_owned(), words.collect())
    };
    text.lines().map(line).collect()
}

fn written(offer: &Offer) -> String {
    let line = |(name, words): (&String, &BTreeSet<String>)| {
        let words: String = words.iter().map(|word| format!(" {word}")).collect();
        format!("{name}:{words}\n")
    };
    offer.iter().map(line).collect()
}

/// Lists the items of `these` that are missing from `those`, one per line.
fn lacking(these: &Offer, those: &Offer) -> String {
    let mut lines = String::new();
    for (name, words) in these {
        match those.get(name) {
            None => lines += &format!("{name}\n"),
            Some(there) => {
                let missing = words.difference(there);
                missing.for_each(|word| lines += &format!("{name}: {word}\n"));
            }
        }
    }
    lines
}

/// Converts a flat name-value array from `COMMAND DOCS` into a map.
fn fields(reply: &Reply) -> BTreeMap<String, &Reply> {
    let Reply::Array(pairs) = reply else {
        panic!("no pairs: {reply:?}")
    };
    let name = |name| text(name).expect("a name");
    let pairs = pairs.as_chunks::<2>().0.iter();
    pairs.map(|pair| (name(&pair[0]), &pair[1])).collect()
}

/// Collects the tokens and placeholder names of `arguments`.
fn add_arguments(arguments: &Reply, words: &mut BTreeSet<String>) {
    let Reply::Array(arguments) = arguments else {
        panic!("no arguments: {arguments:?}")
    };
    for argument in arguments {
        let fields = fields(argument);
        let word = |name| fields.get(name).copied().and_then(text);
        if let Some(inner) = fields.get("arguments") {
            add_arguments(inner, words);
        } else if let Some(name) = word("name") {
            words.insert(name);
        }
        // Skip the token `""`, which denotes an empty argument.
        words.extend(word("token").filter(|token| !token.trim_matches('"').is_empty()));
    }
}

fn add_commands(commands: &Reply, offer: &mut Offer) {
    for (name, docs) in fields(commands) {
        let docs = fields(docs);
        let mut words = BTreeSet::new();
        if let Some(arguments) = docs.get("arguments") {
            add_arguments(arguments, &mut words);
        }
        offer.insert(format!("command {}", name.replace('|', " ")), words);
        if let Some(subcommands) = docs.get("subcommands") {
            add_commands(subcommands, offer);
        }
    }
}

fn add_directives(offer: &mut Offer) {
    for directive in DIRECTIVES {
        let words: &[&str] = match directive.kind {
            Kind::Bool => &["no", "yes"],
            Kind::Enum(words) | Kind::Flags(words) => words,
            _ => &[],
        };
        let words: BTreeSet<String> = words.iter().map(|word| word.to_string()).collect();
        for name in [directive.name, directive.alias] {
            if !name.is_empty() {
                offer.insert(format!("directive {name}"), words.clone());
            }
        }
    }
    for name in DEPRECATED {
        offer.insert(format!("directive {name}"), BTreeSet::new());
    }
}

/// `INFO` sections whose field names depend on client activity.
const COUNTED: [&str; 3] = ["Commandstats", "Errorstats", "Latencystats"];

fn add_info(client: &mut Client, offer: &mut Offer) {
    let mut section = String::new();
    for line in client.ask("INFO everything").lines() {
        if let Some(title) = line.strip_prefix("# ") {
            section = title.to_owned();
        } else if let Some((field, _)) = line.split_once(':')
            && !COUNTED.contains(&section.as_str())
        {
            let name = format!("info {}", section.to_lowercase());
            offer.entry(name).or_default().insert(field.to_owned());
        }
    }
}

fn add_metrics(port: u16, offer: &mut Offer) {
    for sample in metrics::scrape(port).into_keys() {
        let (name, labels) = sample.split_once('{').unwrap_or((&sample, ""));
        let labels = labels.split("\",").filter_map(|it| it.split_once("=\""));
        let words = offer.entry(format!("metric {name}")).or_default();
        words.extend(labels.map(|(label, _)| label.to_owned()));
    }
}

/// Collects the options in each program's `--help` output.
fn add_options(offer: &mut Offer) {
    let main = env!("CARGO_BIN_EXE_holdfast").to_owned();
    let server = server_program().display().to_string();
    for (program, of) in [
        (&server, &[][..]),
        (&server, &["rebuild-shard"]),
        (&server, &["log-entry"]),
        (&main, &[]),
        (&main, &["local-cluster"]),
        (&main, &["migrate"]),
        (&main, &["restore"]),
        (&main, &["backup"]),
        (&main, &["backup", "list"]),
        (&main, &["backup", "verify"]),
        (&main, &["backup", "prune"]),
        (&main, &["backup", "unregister"]),
        (&main, &["log", "find"]),
        (&main, &["bench"]),
        (&main, &["standby", "create"]),
        (&main, &["standby", "switchover"]),
        (&main, &["standby", "promote"]),
        (&main, &["standby", "remove"]),
        (&main, &["status"]),
        (&main, &["apply"]),
        (&main, &["shard", "add"]),
        (&main, &["shard", "remove"]),
        (&main, &["node", "add"]),
        (&main, &["node", "replace"]),
        (&main, &["node", "remove"]),
        (&main, &["node", "ok-to-stop"]),
        (&main, &["rebalance"]),
        (&main, &["proxy"]),
        (&main, &["restart"]),
        (&main, &["config", "diff"]),
        (&main, &["check-rdb"]),
        (&main, &["check-aof"]),
    ] {
        let mut command = Command::new(program);
        let (_, help) = tools::run(command.args(of).arg("--help"), TIME_LIMIT);
        let is_letter = |c: char| c.is_ascii_alphanumeric() || c == '-';
        let words = help.split(|c| !is_letter(c));
        let options =
            words.filter(|word| !word.trim_start_matches('-').is_empty() && word.starts_with('-'));
        let name = Path::new(program).file_name().expect("a name");
        let name = [&[name.to_str().expect("text")], of].concat().join(" ");
        offer.insert(
            format!("options {name}"),
            options.map(str::to_owned).collect(),
        );
    }
}

/// Collects the public interface of this build.
fn offered() -> Offer {
    let mut offer = Offer::new();
    add_directives(&mut offer);
    add_options(&mut offer);
    let mut cluster = Cluster::new();
    let port = free_port();
    let alone = ["cluster-enabled no", "appendonly yes"];
    let primary = cluster.add_node(&[&alone[..], &[&format!("metrics-port {port}")]].concat());
    let replicaof = format!("replicaof 127.0.0.1 {}", cluster.port(primary));
    let replica = cluster.add_node(&[&alone[..], &[&replicaof]].concat());
    let durable_port = free_port();
    let durable = cluster.add_node(&["durability quorum", &format!("metrics-port {durable_port}")]);
    let standby = cluster.add_node(&["durability quorum"]);
    cluster.start_all();
    cluster.add_slots(durable, 0, 16383);
    cluster.add_slots(standby, 0, 16383);
    cluster.wait("a replica that follows", |cluster| {
        cluster
            .client(replica)
            .info("replication", "master_link_status")
            .as_deref()
            == Some("up")
    });
    cluster.client(primary).ok("SET key value EX 1000");
    // Trigger an error, because error metrics appear only once one has occurred.
    cluster.client(primary).run("GET");
    cluster.client(durable).ok("SET key value EX 1000");
    let (from, to) = (cluster.port(durable), cluster.port(standby));
    crate::standby::succeed(&format!("create --from {from} --to {to}"));
    for node in [primary, replica, durable] {
        add_info(&mut cluster.client(node), &mut offer);
    }
    for port in [port, durable_port] {
        add_metrics(port, &mut offer);
    }
    add_commands(&cluster.client(primary).run("COMMAND DOCS"), &mut offer);
    offer
}

#[test]
fn public_interface_is_never_removed() {
    let file = tools::workspace().join("node/server/tests/it/offered.txt");
    let (listed, offered) = (read(&file), offered());
    let vanished = lacking(&listed, &offered);
    assert!(
        vanished.is_empty(),
        "These public items were removed. Restore them; a replacement may be added next to them:\n{vanished}"
    );
    let new = lacking(&offered, &listed);
    if std::env::var_os(TAKE).is_some() {
        return std::fs::write(&file, written(&offered)).expect("written");
    }
    assert!(
        new.is_empty(),
        "These items are new. Once they are final, add them to the permanent list: \
         {TAKE}=1 cargo test -p holdfast-server --test it offered\n{new}"
    );
}
