//! Lays out a [`Status`] as text.

use crate::common::age::span;
use crate::common::inspection::printable;
use crate::common::screen::{bytes, counted};
use holdfast_planner::Condition;
use holdfast_planner::status::{NodeStatus, Role, Severity, ShardStatus, State, Status, Verdict};

/// With more nodes, shards that have problems come first and the table is cut off.
const ROWS_MAX: usize = 24;
const PROBLEMS_MAX: usize = 8;
/// The width at which a remedy is wrapped.
const TEXT_WIDTH: usize = 98;

#[rustfmt::skip]
const HEADINGS: [&str; 15] = [
    "SHARD", "SLOTS", "KEYS", "CAN LOSE", "ZONE-SAFE",
    "NODE", "HOST", "ROLE", "ZONE", "STATE", "LAG", "MEMORY", "COLD", "DISK", "VERSION",
];

/// The parameters of an ANSI graphics sequence.
type Color = &'static str;
const PLAIN: Color = "";
const DIM: Color = "2";
const RED: Color = "1;31";
const GREEN: Color = "1;32";
const YELLOW: Color = "1;33";

type Cell = (String, Color);

#[derive(Clone, Copy, Default)]
pub struct Style {
    pub has_color: bool,
    pub lists_all: bool,
}

impl Style {
    /// All text from nodes must pass through this function.
    fn paint(self, text: &str, color: Color) -> String {
        match self.has_color && color != PLAIN {
            true => format!("\x1b[{color}m{}\x1b[0m", printable(text)),
            false => printable(text),
        }
    }

    fn limit(self, limit: usize) -> usize {
        if self.lists_all { usize::MAX } else { limit }
    }
}

fn label(verdict: Verdict) -> (&'static str, Color) {
    match verdict {
        Verdict::Healthy => ("HEALTHY", GREEN),
        Verdict::AtRisk => ("AT RISK", YELLOW),
        Verdict::NotServing => ("NOT SERVING", RED),
    }
}

pub fn lines(status: &Status, style: Style) -> Vec<String> {
    let (label, color) = label(status.verdict);
    let headline = style.paint(&status.headline, PLAIN);
    let mut sections = vec![
        vec![format!("{}   {headline}", style.paint(label, color))],
        table(status, style),
        activity(status, style),
        problems(status, style),
    ];
    sections.retain(|section| !section.is_empty());
    sections.join(&String::new())
}

fn table(status: &Status, style: Style) -> Vec<String> {
    let shard_of = |node: &NodeStatus| status.shards.iter().find(|it| node.shards == [&*it.name]);
    let mut nodes: Vec<_> = status
        .nodes
        .iter()
        .map(|node| (shard_of(node), node))
        .collect();
    let hidden = nodes.len().saturating_sub(style.limit(ROWS_MAX));
    nodes.sort_by_cached_key(|(shard, node)| {
        let is_well = shard.map_or(node.state == State::Up, |it| it.verdict == Verdict::Healthy);
        let index = shard.and_then(|shard| status.shards.iter().position(|it| it.id == shard.id));
        (hidden > 0 && is_well, index.unwrap_or(usize::MAX))
    });
    nodes.truncate(style.limit(ROWS_MAX));
    let (mut rows, mut previous) = (Vec::new(), None);
    for (shard, node) in nodes {
        let mut left = <[Cell; 5]>::default();
        match (shard, node.shards.len()) {
            (Some(shard), _) if previous != Some(&shard.id) => left = shard_cells(status, shard),
            (Some(_), _) | (None, 0) => {}
            (None, count) if count == status.shards.len() => left[0].0 = "all".into(),
            (None, count) => left[0].0 = counted(count as u64, "shard"),
        }
        if node.shards.is_empty() {
            left[0].0 = "none".into();
        }
        previous = shard.map(|shard| &shard.id);
        rows.push(left.into_iter().chain(node_cells(node)).collect());
    }
    let mut lines = align(rows, style);
    lines.extend(omission(hidden, "more node"));
    lines
}

fn omission(count: usize, noun: &str) -> Option<String> {
    (count > 0).then(|| format!("({}: use --all)", counted(count as u64, noun)))
}

/// Adds the headings, and omits the columns that have no values.
fn align(mut rows: Vec<Vec<Cell>>, style: Style) -> Vec<String> {
    if rows.is_empty() {
        return Vec::new();
    }
    rows.insert(0, HEADINGS.map(|it| (it.to_owned(), DIM)).into());
    let length = |cell: &Cell| printable(&cell.0).chars().count();
    let mut lines = vec![String::new(); rows.len()];
    for column in 0..HEADINGS.len() {
        let cells = rows.iter().map(|row| &row[column]);
        if cells.clone().skip(1).all(|it| matches!(&*it.0, "" | "-")) {
            continue;
        }
        let width = cells.clone().map(length).max().unwrap_or(0) + 2;
        for (line, cell) in lines.iter_mut().zip(cells) {
            line.extend([
                style.paint(&cell.0, cell.1),
                " ".repeat(width - length(cell)),
            ]);
        }
    }
    lines
        .iter()
        .map(|line| line.trim_end().to_owned())
        .collect()
}

fn cell(value: Option<impl ToString>) -> Cell {
    let text = value.map(|it| it.to_string()).filter(|it| !it.is_empty());
    (text.unwrap_or_else(|| "-".into()), PLAIN)
}

fn shard_cells(status: &Status, shard: &ShardStatus) -> [Cell; 5] {
    [
        (shard.name.clone(), label(shard.verdict).1),
        cell(status.is_cluster.then_some(shard.slots)),
        cell(shard.keys.map(abbreviate)),
        cell(shard.can_lose),
        cell(
            shard
                .survives_zone_loss
                .map(|it| if it { "yes" } else { "no" }),
        ),
    ]
}

fn node_cells(node: &NodeStatus) -> [Cell; 10] {
    let role = match node.role {
        Role::Primary => "primary",
        Role::Replica => "replica",
        Role::Witness => "witness",
        Role::Spare => "spare",
    };
    let state = match (&node.state, node.down_ms) {
        (_, Some(ms)) => (format!("DOWN {}", span(ms / 1000)), RED),
        (state, None) if *state == Condition::Down => ("DOWN".into(), RED),
        (State::Up | State::Unused, None) => (node.state.clone().into(), PLAIN),
        (state, None) => (state.clone().into(), YELLOW),
    };
    let tiered = node.usage.as_ref().filter(|it| it.tiering.is_some());
    let share = node
        .tiering_percent
        .map(|it| format!(" ({it}%)"))
        .unwrap_or_default();
    [
        cell(Some(&node.name)),
        cell(node.hostname.split('.').next()),
        cell(Some(role)),
        cell(Some(&node.zone)),
        state,
        cell(node.lag.map(abbreviate)),
        cell(node.memory_percent.map(|it| format!("{it}%"))),
        cell(tiered.map(|it| format!("{}{share}", bytes(it.cold_bytes)))),
        cell(node.disk_percent.map(|it| format!("{it}%"))),
        cell(Some(format!("{} {}", node.version, node.commit).trim_end())),
    ]
}

fn abbreviate(count: u64) -> String {
    match count {
        0..10_000 => count.to_string(),
        10_000..1_000_000 => format!("{}k", count / 1000),
        _ => format!("{:.1}M", count as f64 / 1e6),
    }
}

fn activity(status: &Status, style: Style) -> Vec<String> {
    let running = status.operation.iter().filter(|it| it.is_running);
    let running = running.map(|it| format!("Running: holdfast {}", it.task));
    let migrations = status.migrations.iter().map(|it| {
        let (slots, total) = (counted(it.slots as u64, "slot"), abbreviate(it.keys_total));
        let progress = it
            .percent
            .map(|percent| format!(": {percent}% of {total} keys"));
        format!(
            "Moving {slots} from {} to {}{}",
            it.from,
            it.to,
            progress.unwrap_or_default()
        )
    });
    let lags = status.shards.iter().filter_map(|it| it.archive_lag_ms);
    // An archiver that never got as far as registering is visible only by its absence.
    let is_known =
        !status.shards.is_empty() && status.shards.iter().all(|it| it.can_lose.is_some());
    let archive = match lags.max() {
        Some(ms) => Some(format!("Archive: {} behind", span(ms.div_ceil(1000)))),
        None => is_known.then(|| "No continuous backup is running.".to_owned()),
    };
    let role = status
        .settings_shard
        .iter()
        .filter(|_| status.shards.len() > 1);
    let standby = status.standby.iter().map(|it| {
        let lag = it
            .lag_ms
            .map_or("unknown".into(), |ms| format!("{:.1} s", ms as f64 / 1e3));
        let other = it.other_site.as_deref().unwrap_or("unknown");
        format!(
            "Site role: {}. Other site: {other}. Standby lag: {lag}",
            it.role
        )
    });
    running
        .chain(migrations)
        .chain(role.map(|it| format!("Shard {it} orders the changes of users and settings.")))
        .chain(standby)
        .chain(archive)
        .map(|line| style.paint(&line, PLAIN))
        .collect()
}

fn problems(status: &Status, style: Style) -> Vec<String> {
    let (mut lines, limit) = (Vec::new(), style.limit(PROBLEMS_MAX));
    for problem in status.problems.iter().take(limit) {
        let mark = match problem.severity {
            Severity::Critical => style.paint("X", RED),
            Severity::Warning => style.paint("!", YELLOW),
            Severity::Note => style.paint("-", DIM),
        };
        lines.push(format!("{mark} {}", style.paint(&problem.message, PLAIN)));
        // Break only between sentences, so that a command can be copied.
        let mut line = String::new();
        let indent = |line: &str| format!("  {}", style.paint(line.trim_end(), PLAIN));
        for sentence in problem.remedy.split_inclusive(". ") {
            if !line.is_empty() && line.len() + sentence.len() > TEXT_WIDTH {
                lines.push(indent(&std::mem::take(&mut line)));
            }
            line.push_str(sentence);
        }
        lines.push(indent(&line));
    }
    lines.extend(omission(
        status.problems.len().saturating_sub(limit),
        "more problem",
    ));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_planner::{Cluster, NodeReport, Observation, Probe};

    fn standalone(zone: &str) -> Status {
        let json = br#"{"me": {"id": "n", "shard": "s", "is_primary": true}, "version": "1",
                        "commit": "abc1234", "condition": "ready", "usage": {"keys": 1234567}}"#;
        let mut report = NodeReport::decode(json).expect("a report");
        report.me.zone = zone.into();
        let mut round = Observation::new(vec!["n:1".into()], false);
        round.probes.insert(
            "n:1".into(),
            Probe {
                ip: "n".into(),
                report: Ok(report),
            },
        );
        Status::of(&Cluster::new(&round))
    }

    #[test]
    fn the_table_has_no_empty_columns_or_control_characters() {
        assert_eq!(
            lines(&standalone("a\x1b[2J\n\u{9b}"), Style::default())[..4],
            [
                "HEALTHY   the server is serving",
                "",
                "SHARD  KEYS  NODE  ROLE     ZONE  STATE  VERSION",
                "s      1.2M  n:1   primary  a[2J  up     1 abc1234",
            ]
        );
    }

    #[test]
    fn an_archive_or_its_absence_has_a_line() {
        let mut status = standalone("");
        assert!(activity(&status, Style::default()).is_empty());
        status.shards[0].can_lose = Some(0);
        let lines = activity(&status, Style::default());
        assert_eq!(lines, ["No continuous backup is running."]);
        status.shards[0].archive_lag_ms = Some(1200);
        assert_eq!(activity(&status, Style::default()), ["Archive: 2 s behind"]);
    }

    #[test]
    fn a_pod_is_identified_by_its_short_host_name() {
        let mut status = standalone("");
        status.nodes[0].hostname = "db-shard0-1.db-headless.default.svc".into();
        assert!(table(&status, Style::default())[1].contains("n:1   db-shard0-1  primary"));
    }

    #[test]
    fn a_long_table_starts_with_the_problems() {
        let mut status = standalone("");
        status.nodes = vec![status.nodes[0].clone(); 100];
        status.nodes[99].shards.clear();
        status.nodes[99].state = State::Unready(Condition::Down.into());
        let short = table(&status, Style::default());
        assert!(short[1].contains("DOWN"), "{short:?}");
        assert_eq!(short[ROWS_MAX + 1], "(76 more nodes: use --all)");
        let all = Style {
            lists_all: true,
            has_color: false,
        };
        assert_eq!(table(&status, all).len(), 101);
    }
}
