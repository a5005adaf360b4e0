//! The page of `INFO` fields, generated from running nodes and `info.txt`.

use std::collections::{BTreeMap, BTreeSet};

use super::descriptions::{self, Section};
use super::servers::{Mode, Samples};
use super::{Table, render};

const INTRO: &str = "\
# INFO fields

Every field of `INFO`. [Monitoring](../monitoring.md) explains which ones to watch, and most numeric
fields are also [metrics](metrics.md). Fields that Valkey also has mean the same as
[in Valkey](https://valkey.io/commands/info/) unless their row says otherwise. Fields with a
constant value exist for tools that expect them.

`INFO` returns the default sections, `INFO all` returns every section except `debug`, and
`INFO section ...` returns the named ones. Totals count from the start of the process;
`CONFIG RESETSTAT` resets the command, error and traffic statistics.

The column *appears* names the nodes that report a field, or the condition under which they do:

| term | nodes |
|---|---|
| all | every node |
| plain | primaries and replicas with `durability async` |
| durable | data nodes (primaries and replicas) with `durability quorum` |
| witness | the witness of a [durable server](../durable-server.md) |
| cluster | nodes with `cluster-enabled yes`, which report these fields in addition to those of their role |
";

/// Names for sets of modes, largest first.
const MODE_NAMES: &[(&[Mode], &str)] = {
    use Mode::*;
    &[
        (
            &[
                PlainPrimary,
                PlainReplica,
                DurablePrimary,
                DurableReplica,
                Witness,
            ],
            "all",
        ),
        (&[PlainPrimary, PlainReplica], "plain"),
        (&[PlainPrimary], "plain primary"),
        (&[PlainReplica], "plain replica"),
        (&[DurablePrimary, DurableReplica], "durable"),
        (&[DurablePrimary], "durable primary"),
        (&[DurableReplica], "durable replica"),
        (&[Witness], "witness"),
        (&[PlainCluster, DurableCluster], "cluster"),
        (&[PlainCluster], "plain cluster"),
        (&[DurableCluster], "durable cluster"),
    ]
};

fn describe_modes(field: &str, mut modes: BTreeSet<Mode>) -> String {
    for (role, cluster) in [
        (Mode::PlainPrimary, Mode::PlainCluster),
        (Mode::DurablePrimary, Mode::DurableCluster),
    ] {
        // The page states that a cluster node has all the fields of its role.
        if modes.contains(&role) {
            assert!(modes.remove(&cluster), "{cluster:?} lacks {field}");
        }
    }
    let mut names = Vec::new();
    for (set, name) in MODE_NAMES {
        if set.iter().all(|mode| modes.contains(mode)) {
            modes.retain(|mode| !set.contains(mode));
            names.push(*name);
        }
    }
    names.join(", ")
}

pub fn sections() -> Vec<Section> {
    descriptions::load("info.txt")
}

pub fn page(samples: &Samples) -> String {
    let sections = sections();
    let mut modes: BTreeMap<&str, BTreeSet<Mode>> = BTreeMap::new();
    let mut undescribed = BTreeSet::new();
    for (mode, sample) in samples {
        for (title, field) in &sample.fields {
            let section = sections.iter().find(|section| section.title == title);
            match section.and_then(|section| section.entries.iter().find(|e| e.matches(field))) {
                Some(entry) => modes.entry(entry.name).or_default().insert(*mode),
                None => undescribed.insert(format!("{field} in {title}")),
            };
        }
    }
    let stale = descriptions::entries(&sections)
        .filter(|entry| entry.condition.is_none() && !modes.contains_key(entry.name))
        .map(|entry| entry.name.to_owned());
    descriptions::assert_complete("info.txt", &undescribed, &stale.collect());

    let table = |section: Section| {
        let rows = section.entries.iter().map(|entry| {
            let appears = match entry.condition {
                Some(condition) => condition.to_owned(),
                None => describe_modes(entry.name, modes[entry.name].clone()),
            };
            let name = format!("`{}`", entry.name);
            vec![name, appears, entry.meaning.to_owned()]
        });
        Table {
            title: section.title.to_owned(),
            rows: rows.collect(),
            intro: section.intro,
            columns: &["field", "appears", "meaning"],
        }
    };
    render(INTRO, &sections.into_iter().map(table).collect::<Vec<_>>())
}
