//! Reports benchmark results against Valkey: tables printed row by row, and a chart of the ratios.

use std::time::Duration;

use holdfast_bench::chart::Panel;
use holdfast_bench::report::latency;

use crate::chart::{self, Series};

/// The names of the compared servers, in column order.
pub const NAMES: [&str; 2] = ["holdfast", "valkey"];

/// The results that a benchmark has collected so far.
#[derive(Default)]
pub struct Figures {
    tables: Vec<Table>,
}

struct Table {
    title: String,
    names: Vec<String>,
    ratios: Vec<f64>,
}

impl Figures {
    pub fn table(&mut self, title: &str) {
        println!(
            "\n{title}\n{:<44}{:>14}{:>14}{:>9}",
            "", NAMES[0], NAMES[1], "ratio"
        );
        self.tables.push(Table {
            title: title.to_owned(),
            names: Vec::new(),
            ratios: Vec::new(),
        });
    }

    /// Prints a row of the current table. `show` formats a value with its unit.
    ///
    /// # Panics
    /// If no table has been started.
    pub fn row(&mut self, name: &str, [ours, theirs]: [f64; 2], show: impl Fn(f64) -> String) {
        let ratio = ours / theirs;
        println!(
            "{name:<44}{:>14}{:>14}{ratio:>9.2}",
            show(ours),
            show(theirs)
        );
        let table = self.tables.last_mut().expect("a table");
        table.names.push(name.to_owned());
        // The ratio is undefined if Valkey's value is zero.
        table
            .ratios
            .push(if ratio.is_finite() { ratio } else { 0.0 });
    }

    /// Like [`Figures::row`], for durations.
    pub fn times(&mut self, name: &str, times: [Duration; 2]) {
        self.row(name, times.map(|time| time.as_nanos() as f64), latency);
    }

    /// Plots all ratios in `name`.svg.
    pub fn draw(&self, name: &str) {
        let panels: Vec<Panel> = self.tables.iter().flat_map(Table::panels).collect();
        if panels.is_empty() {
            return;
        }
        let path = chart::save(name, &panels);
        println!("\nchart: {}", path.display());
    }
}

impl Table {
    fn panels(&self) -> Vec<Panel> {
        let series = Series {
            name: "ratio".to_owned(),
            values: self.ratios.clone(),
        };
        let title = format!("{}: ratio to Valkey", self.title);
        chart::panels(&title, "", &self.names, &[series])
    }
}
