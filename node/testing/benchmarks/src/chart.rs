//! Bar charts, drawn by the chart module of `holdfast bench` and saved as SVG files.

use std::path::PathBuf;

use holdfast_bench::chart::{self, Axis, Panel, Values};

/// Number of characters that fit below one panel, for all group names together.
const LABEL_CHARS_MAX: usize = 110;

/// A series of same-coloured bars, with one value per group.
pub struct Series {
    pub name: String,
    pub values: Vec<f64>,
}

/// Writes a grouped bar chart to `name`.svg in the output directory and returns its path.
pub fn bars(
    name: &str,
    title: &str,
    unit: &'static str,
    groups: &[String],
    series: &[Series],
) -> PathBuf {
    save(name, &panels(title, unit, groups, series))
}

/// Lays out bars in groups, in as many panels as the group names need.
pub fn panels(title: &str, unit: &'static str, groups: &[String], series: &[Series]) -> Vec<Panel> {
    let label_chars = groups.iter().map(|name| name.len() + 2).max().unwrap_or(1);
    let per_panel = (LABEL_CHARS_MAX / label_chars).max(1);
    let panel = |(number, names): (usize, &[String])| {
        let bars = |series: &Series| {
            let values = series.values.iter().skip(number * per_panel);
            chart::Series {
                name: series.name.clone(),
                points: (0u32..)
                    .map(f64::from)
                    .zip(values.take(names.len()).copied())
                    .collect(),
            }
        };
        Panel {
            title: title.to_owned(),
            values: Values::Numbers(unit),
            axis: Axis::Groups(names.to_vec()),
            series: series.iter().map(bars).collect(),
            logarithmic: false,
        }
    };
    groups.chunks(per_panel).enumerate().map(panel).collect()
}

/// Writes the panels to `name`.svg in the output directory and returns the file's path.
pub fn save(name: &str, panels: &[Panel]) -> PathBuf {
    let path = crate::output_dir().join(format!("{name}.svg"));
    std::fs::write(&path, chart::draw(panels)).expect("written");
    path
}
