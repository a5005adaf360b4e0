//! Measures the server CPU time of the commands in `cases.txt`, in Holdfast and Redis.
//!
//! `.ci/bench commands` builds and runs this program, which takes about a minute. It measures the
//! `holdfast-server` in its own directory and the program that `HOLDFAST_REDIS` names, both without
//! persistence. Commands are pipelined, so that system calls do not dominate.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `HOLDFAST_BASELINE` | none | another Holdfast build to compare with |
//! | `CASE` | all | text that the name of a case must contain |
//! | `ROUNDS` | 5 | measurements per figure; the median is reported |
//! | `COMMANDS` | 40000 | commands per measurement |

use std::io::Write;
use std::time::Duration;

use holdfast_benchmarks::harness::client::{Client, Reply, encode, words};
use holdfast_benchmarks::harness::cluster::{Cluster, server_program};
use holdfast_benchmarks::{STANDALONE, median_by, setting, setup};

const NAMES: [&str; 3] = ["Holdfast", "Redis", "baseline"];
const PIPELINE_DEPTH: u64 = 100;

/// Replaces the placeholders that `cases.txt` describes.
fn expand(word: &str, number: u64) -> String {
    match word.strip_prefix('*').and_then(|len| len.parse().ok()) {
        Some(len) => "x".repeat(len),
        None if word.contains('#') => word.replace('#', &number.to_string()),
        None if word.contains('%') => word.replace('%', &(number % 100).to_string()),
        None => word.to_owned(),
    }
}

/// Runs `commands` `count` times. Fails with the first error reply.
fn repeat(client: &mut Client, commands: &str, count: u64) -> Result<(), String> {
    for first in (0..count).step_by(PIPELINE_DEPTH as usize) {
        let (mut out, mut sent) = (Vec::new(), 0);
        for number in first..count.min(first + PIPELINE_DEPTH) {
            for command in commands.split_terminator(';') {
                let args: Vec<_> = command
                    .split_whitespace()
                    .map(|word| expand(word, number))
                    .collect();
                encode(
                    &mut out,
                    &args.iter().map(String::as_bytes).collect::<Vec<_>>(),
                );
                sent += 1;
            }
        }
        client.socket().write_all(&out).expect("the server reads");
        for _ in 0..sent {
            if let error @ Reply::Error(_) = client.receive().expect("the server answers") {
                return Err(words(&error));
            }
        }
    }
    Ok(())
}

/// Returns the server's CPU time from `INFO`, which is more precise than the ticks in `/proc`.
fn cpu_seconds(client: &mut Client) -> f64 {
    let info = client.ask("INFO cpu");
    let fields = info.lines().filter_map(|line| line.split_once(':'));
    fields
        .filter(|(name, _)| matches!(*name, "used_cpu_sys" | "used_cpu_user"))
        .map(|(_, seconds)| seconds.parse::<f64>().expect("a number"))
        .sum()
}

/// Returns the microseconds of CPU time per command.
fn measure(
    mut client: Client,
    [once, each, measured]: [&str; 3],
    count: u64,
) -> Result<f64, String> {
    client.run("HOTKEYS STOP");
    client.ok("FLUSHALL SYNC");
    repeat(&mut client, once, 1)?;
    repeat(&mut client, each, count)?;
    // Let the server finish freeing the previous case's data.
    std::thread::sleep(Duration::from_millis(10));
    let before = cpu_seconds(&mut client);
    repeat(&mut client, measured, count)?;
    Ok((cpu_seconds(&mut client) - before) * 1e6 / count as f64)
}

fn main() {
    let redis = std::env::var_os("HOLDFAST_REDIS").unwrap_or_else(|| "redis-server".into());
    let mut programs = vec![server_program(), redis.into()];
    programs.extend(std::env::var_os("HOLDFAST_BASELINE").map(Into::into));
    setup::print(&NAMES, &programs);
    let mut cluster = Cluster::new();
    for program in programs {
        let node = cluster.add_program(program, &STANDALONE, false);
        cluster.start(node);
    }
    let wanted = std::env::var("CASE").unwrap_or_default();
    println!("\n| CPU µs per command | Holdfast | Redis | ratio | baseline | ratio |");
    println!("|---|--:|--:|--:|--:|--:|");
    for line in include_str!("cases.txt")
        .lines()
        .filter(|it| !it.starts_with('#'))
    {
        let fields: Vec<_> = line.split('|').map(str::trim).collect();
        let [name, cost, once, each, measured] = fields[..] else {
            panic!("expected five fields: {line}");
        };
        if !name.contains(&wanted) {
            continue;
        }
        let count = setting("COMMANDS", 40_000).div_ceil(cost.parse().expect("a cost"));
        let mut samples: [Vec<f64>; 3] = Default::default();
        // The servers take turns, so that a change in the machine's speed affects them alike.
        for _ in 0..setting("ROUNDS", 5) {
            for (at, node) in cluster.nodes().enumerate() {
                match measure(cluster.client(node), [once, each, measured], count) {
                    Ok(us) => samples[at].push(us),
                    // The other servers lack some commands.
                    Err(error) => assert!(at > 0, "{name}: {error}"),
                }
            }
        }
        let [own, others @ ..] =
            samples.map(|it| (!it.is_empty()).then(|| median_by(it, |us| *us)));
        let own = own.expect("at least one round");
        let cells = others.map(|other| match other {
            Some(us) => format!("{us:.3} | {:.2}", own / us),
            None => "- | -".into(),
        });
        println!("| {name} | {own:.3} | {} |", cells.join(" | "));
    }
}
