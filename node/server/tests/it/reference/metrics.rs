//! The page of metrics, generated from running nodes, `metrics.txt` and `info.txt`.

use std::collections::{BTreeMap, BTreeSet};

use super::descriptions::{self, Entry};
use super::servers::Samples;
use super::{Table, code_list, info, render};

const INTRO: &str = "\
# Metrics

The metrics that a node serves at `/metrics` on its `metrics-port`, in the Prometheus text format.
[Monitoring](../monitoring.md) covers the setup, the dashboard and the alert rules.

A metric in a section whose title begins with INFO is the [`INFO` field](info.md) of the same name,
and exists on the nodes that report that field. Numeric fields of these sections that appear only in
a certain state, such as the progress of loading or of a full synchronization, are exported as gauges
during that state. A histogram has the usual `_bucket`, `_sum` and `_count` series; its bucket bounds
(`le`) double from about a microsecond to about a second.
";

const COLUMNS: &[&str] = &["metric", "type", "labels", "meaning"];

#[derive(Default)]
struct Metric {
    kind: String,
    labels: BTreeSet<String>,
}

/// The metrics of all nodes, by name without the `holdfast_` prefix.
fn collect(samples: &Samples) -> BTreeMap<String, Metric> {
    let mut metrics: BTreeMap<String, Metric> = BTreeMap::new();
    // The samples of a metric follow its `# TYPE` line.
    let groups = samples.values().map(|it| it.metrics.split("# TYPE "));
    for group in groups.flat_map(|groups| groups.skip(1)) {
        let (head, series) = group.split_once('\n').expect("a line");
        let (name, kind) = head.split_once(' ').expect("a name and a type");
        let name = name.strip_prefix("holdfast_").expect("the common prefix");
        let metric = metrics.entry(name.to_owned()).or_default();
        metric.kind = kind.to_owned();
        for (_, labels) in series.lines().filter_map(|line| line.split_once('{')) {
            let labels = labels.split("\",").filter_map(|it| it.split_once("=\""));
            let labels = labels.map(|(label, _)| label).filter(|it| *it != "le");
            metric.labels.extend(labels.map(str::to_owned));
        }
    }
    metrics
}

fn row(entry: &Entry, metric: &Metric) -> Vec<String> {
    vec![
        format!("`holdfast_{}`", entry.name),
        metric.kind.clone(),
        code_list(&metric.labels),
        entry.meaning.to_owned(),
    ]
}

pub fn page(samples: &Samples) -> String {
    let mut metrics = collect(samples);
    let mut stale = BTreeSet::new();
    let mut tables = Vec::new();
    for section in descriptions::load("metrics.txt") {
        let mut rows = Vec::new();
        for entry in &section.entries {
            match (entry.condition, metrics.remove(entry.name)) {
                (Some(kind), observed) => {
                    let metric = Metric {
                        kind: kind.to_owned(),
                        labels: BTreeSet::new(),
                    };
                    let agrees = observed.is_none_or(|it| it.kind == kind && it.labels.is_empty());
                    assert!(agrees, "{} is not a {kind} without labels", entry.name);
                    rows.push(row(entry, &metric));
                }
                (None, Some(metric)) => rows.push(row(entry, &metric)),
                (None, None) => _ = stale.insert(entry.name.to_owned()),
            }
        }
        tables.push(Table {
            title: section.title.to_owned(),
            intro: section.intro,
            columns: COLUMNS,
            rows,
        });
    }
    for section in info::sections() {
        let rows = section.entries.iter().filter_map(|entry| {
            let metric = metrics.remove(entry.name)?;
            // Omit fields that are reported only under some condition, since whether they were
            // observed depends on timing.
            entry.condition.is_none().then(|| row(entry, &metric))
        });
        tables.push(Table {
            title: format!("INFO {}", section.title.to_lowercase()),
            intro: String::new(),
            columns: COLUMNS,
            rows: rows.collect(),
        });
    }
    descriptions::assert_complete("metrics.txt", &metrics.into_keys().collect(), &stale);
    render(INTRO, &tables)
}
