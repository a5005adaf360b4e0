//! Measures slot migration in Holdfast and Valkey, and prints a Markdown table.
//!
//! - `move` migrates half of a shard's slots, with 1 million keys, to an empty shard. It runs once
//!   without clients and once with writers.
//! - `grow` adds a fourth shard to a cluster with 3 million keys and writers.
//!
//! Every shard has a primary and a replica, and Holdfast's shards share a witness. Valkey runs with
//! `appendfsync always`, which is closest to a durable shard, and also without persistence. Each
//! measurement ends by counting the keys and reading back all acknowledged writes.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `HOLDFAST_SERVER` | next to this program | the server to measure |
//! | `HOLDFAST_VALKEY` | from `.ci/tools` | the Valkey server |
//! | `PART` | all | `move` or `grow` |
//! | `PERCENT` | 100 | size of the data sets |
//! | `ROUNDS` | 3 | migrations without clients; the median is reported |
//! | `WRITERS` | 8 | clients that each send one `SET` at a time, 1 ms apart |
//! | `VALKEY` | 1 | 0 measures only Holdfast |

mod shards;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use holdfast_benchmarks::harness::Load;
use holdfast_benchmarks::harness::cluster::TIME_LIMIT;
use holdfast_benchmarks::{is_wanted, median_by, ms, progress, setting, setup};

use shards::{SLOTS, Server, Shards};

/// One server's results, as pairs of a row's name and its value.
type Column = Vec<(String, String)>;

fn main() -> ExitCode {
    setup::check_parts(&["move", "grow"]);
    let counts = ["PERCENT", "ROUNDS", "WRITERS"];
    if let Some(name) = counts.iter().find(|name| setting(name, 1) == 0) {
        eprintln!("{name} must be at least 1");
        return ExitCode::from(2);
    }
    let servers = match setting("VALKEY", 1) {
        0 => &[Server::Holdfast][..],
        _ => &[
            Server::Holdfast,
            Server::SyncedValkey,
            Server::VolatileValkey,
        ],
    };
    let programs: Vec<_> = servers.iter().map(|server| server.program()).collect();
    setup::print(&["Holdfast", "Valkey"], &programs);

    let names: Vec<_> = servers.iter().map(|server| server.name()).collect();
    println!("\n| | {} |", names.join(" | "));
    println!("|---|{}", "---|".repeat(names.len()));
    for (part, measure) in [("move", move_slots as fn(Server) -> Column), ("grow", grow)] {
        if !is_wanted(part) {
            continue;
        }
        let columns: Vec<Column> = servers.iter().copied().map(measure).collect();
        for (row, (name, _)) in columns[0].iter().enumerate() {
            let cells: Vec<&str> = columns.iter().map(|it| it[row].1.as_str()).collect();
            println!("| {name} | {} |", cells.join(" | "));
        }
    }
    ExitCode::SUCCESS
}

fn scaled(full: u64) -> u64 {
    full * setting("PERCENT", 100) / 100
}

fn move_slots(server: Server) -> Column {
    let (keys, slots) = (scaled(1_000_000), 0..SLOTS / 4);
    progress(&format!("{}: moving {keys} keys", server.name()));
    let mut shards = Shards::start(server, 2);
    shards.fill(keys, slots.end);
    // The slots move back and forth.
    let mut owner = 0;
    let mut migrate = |shards: &mut Shards| {
        owner = 1 - owner;
        shards.migrate(slots.clone(), 1 - owner, owner)
    };
    let rounds = (0..setting("ROUNDS", 3)).map(|_| {
        let took = migrate(&mut shards);
        shards.settle();
        assert_eq!(shards.keys().iter().sum::<u64>(), keys);
        keys as f64 / took.as_secs_f64()
    });
    let rate = median_by(rounds.collect(), |rate| *rate);
    let mut column = vec![(format!("Move {keys} keys"), format!("{rate:.0} keys/s"))];
    column.extend(with_writers("Move", &mut shards, keys, migrate));
    column
}

fn grow(server: Server) -> Column {
    let keys = scaled(3_000_000);
    progress(&format!("{}: growing with {keys} keys", server.name()));
    let mut shards = Shards::start(server, 3);
    shards.fill(keys, SLOTS);
    let nodes = shards.start_pair();
    let column = with_writers("Grow", &mut shards, keys, |shards| shards.add(nodes));
    let counts = shards.keys();
    assert!(counts[3] > keys / 5, "unbalanced shards: {counts:?}");
    column
}

/// Runs `change`, which returns its duration, while clients write to all slots of a cluster that
/// has `keys` keys.
fn with_writers(
    name: &str,
    shards: &mut Shards,
    keys: u64,
    change: impl FnOnce(&mut Shards) -> Duration,
) -> Column {
    let prefixes = vec!["load".to_owned(); setting("WRITERS", 8) as usize];
    let load = Load::start_each(shards.ports(), prefixes, Duration::from_millis(1));
    load.wait_for(500, TIME_LIMIT);
    let (begin, before) = (Instant::now(), load.acknowledged());
    let took = change(shards).as_secs_f64();
    let rate = (load.acknowledged() - before) as f64 / begin.elapsed().as_secs_f64();
    // Include the time in which the source frees the keys.
    std::thread::sleep(Duration::from_secs(1));
    let report = load.finish();

    let written = report.assert_nothing_lost(&mut shards.router());
    let (found, least) = (shards.keys().iter().sum::<u64>(), keys + written);
    let expected = least..=least + report.unknown();
    assert!(expected.contains(&found), "{found} keys, not {expected:?}");
    let errors = match report.refused() + report.unknown() {
        0 => "0".to_owned(),
        errors => format!("{errors}, such as `{}`", report.last_refusal()),
    };
    let at = report.longest_write_since().unwrap_or(begin);
    let at = at.saturating_duration_since(begin).as_secs_f64();
    let longest = format!("{} at {at:.2} s", ms(report.longest_write()));
    let rows = [
        (&*format!("{keys} keys"), format!("{took:.2} s")),
        ("writes per second", format!("{rate:.0}")),
        ("longest write", longest),
        ("client errors", errors),
        ("writes read back", written.to_string()),
    ];
    Vec::from(rows.map(|(row, value)| (format!("{name} under load: {row}"), value)))
}
