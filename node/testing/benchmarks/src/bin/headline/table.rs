//! The figures of one part, as a Markdown table and as a chart.

use std::path::PathBuf;

use holdfast_bench::report::grouped;
use holdfast_benchmarks::chart::{self, Series};

use crate::NAMES;

/// What a row measures. Rows of one metric share a chart panel.
#[derive(Clone, Copy, PartialEq)]
pub struct Metric {
    name: &'static str,
    unit: &'static str,
}

impl Metric {
    pub const fn new(name: &'static str, unit: &'static str) -> Metric {
        Metric { name, unit }
    }
}

struct Row {
    case: String,
    metric: Metric,
    values: [f64; 3],
}

pub struct Table {
    title: &'static str,
    /// How the figures were measured.
    method: String,
    rows: Vec<Row>,
}

impl Table {
    pub fn new(title: &'static str, method: String) -> Table {
        let rows = Vec::new();
        Table {
            title,
            method,
            rows,
        }
    }

    pub fn row(&mut self, case: &str, metric: Metric, values: [f64; 3]) {
        let case = case.to_owned();
        self.rows.push(Row {
            case,
            metric,
            values,
        });
    }

    pub fn markdown(&self) -> String {
        let mut lines = vec![
            format!("## {}\n\n{}\n", self.title, self.method),
            format!(
                "| | | {} | ratio to Valkey | ratio to Redis |",
                NAMES.join(" | ")
            ),
            "|---|---|--:|--:|--:|--:|--:|".to_owned(),
        ];
        for Row {
            case,
            metric,
            values,
        } in &self.rows
        {
            let [ours, valkey, redis] = *values;
            lines.push(format!(
                "| {case} | {} ({}) | {} | {} | {} |",
                metric.name,
                metric.unit,
                values.map(number).join(" | "),
                ratio(ours, valkey),
                ratio(ours, redis),
            ));
        }
        lines.join("\n")
    }

    /// Writes `name`.svg, with one panel per metric, and returns its path.
    pub fn draw(&self, name: &str) -> PathBuf {
        let mut drawn = Vec::new();
        let mut panels = Vec::new();
        for metric in self.rows.iter().map(|row| row.metric) {
            if drawn.contains(&metric) {
                continue;
            }
            drawn.push(metric);
            let rows = || self.rows.iter().filter(|row| row.metric == metric);
            let groups: Vec<String> = rows().map(|row| row.case.replace('`', "")).collect();
            let series = [0, 1, 2].map(|server| Series {
                name: NAMES[server].to_owned(),
                values: rows().map(|row| row.values[server]).collect(),
            });
            let title = format!("{}: {}", self.title, metric.name);
            panels.extend(chart::panels(&title, metric.unit, &groups, &series));
        }
        chart::save(name, &panels)
    }
}

fn number(value: f64) -> String {
    match value {
        100.0.. => grouped(value),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

fn ratio(ours: f64, theirs: f64) -> String {
    match ours / theirs {
        ratio if !ratio.is_finite() => String::new(),
        ..0.01 => "< 0.01".to_owned(),
        ratio => format!("{ratio:.2}"),
    }
}
