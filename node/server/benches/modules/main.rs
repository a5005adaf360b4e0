//! Benchmarks JSON documents, sketches and time series against servers that load the original
//! modules: memory per key and CPU time per command.
//!
//! `HOLDFAST_REDIS_STACK=/opt/redis-stack cargo bench -p holdfast-server --bench modules`
//!
//! - `HOLDFAST_REDIS_STACK`: a Redis Stack directory, containing `bin` and `lib`.
//! - `HOLDFAST_VALKEY_MODULES`: a directory with Valkey's modules (`libjson.so`,
//!   `libvalkey_bloom.so`). They are loaded into `HOLDFAST_VALKEY`, or the `valkey-server` on
//!   `PATH`.
//! - `PART`: selects `json`, `bf` or `timeseries`.
//! - `ONLY`: selects the data sets whose name contains this string.
//! - `ROUNDS` (3): the number of measurements per command.
//!
//! A server whose module is missing is skipped. To benchmark another command, add it to a data set
//! in `modules/json.rs`, `sketches.rs` or `series.rs`.

mod json;
mod series;
mod sketches;

use holdfast_benchmarks as support;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_resp::reply::Reply;
use support::harness::{Client, Cluster, NodeRef};
use support::pipe::{Numbers, Pipe};
use support::{is_wanted, percentile, process, setting, valkey_server};

/// Keys of one kind, and the commands that are timed on them.
///
/// Commands are templates of space-separated arguments, with these placeholders:
/// - `{key}`: the key's number.
/// - `{count}`: a command counter, per key while filling and across all keys while timing.
/// - `{time}`: a timestamp in milliseconds that advances one second per `{count}`.
/// - `{level}`: a number that changes every tenth command.
/// - `{random}`: a random number below one million.
/// - Any other name in braces is expanded by [`json::text`].
struct DataSet {
    /// The module's name in `PART`.
    module: &'static str,
    name: &'static str,
    keys: u64,
    /// The commands that populate one key, each with its repeat count.
    fill: &'static [(u64, &'static str)],
    timed: &'static [&'static str],
}

const DATA_SETS: [&[DataSet]; 3] = [json::DATA_SETS, sketches::DATA_SETS, series::DATA_SETS];

/// Each module's name, its library file in Redis Stack, and its library file for Valkey.
const FILES: [(&str, &str, &str); 3] = [
    ("json", "rejson.so", "libjson.so"),
    ("bf", "redisbloom.so", "libvalkey_bloom.so"),
    ("timeseries", "redistimeseries.so", ""),
];

/// A server to measure, and the module library that it must load, if any.
struct Server {
    name: &'static str,
    program: PathBuf,
    module: Option<PathBuf>,
}

/// Returns the servers that provide `module`, Holdfast first.
fn servers(module: &str) -> Vec<Server> {
    let (_, stack_file, valkey_file) = FILES
        .into_iter()
        .find(|(name, ..)| *name == module)
        .expect("the module has a row");
    let directory = |variable: &str| std::env::var_os(variable).map(PathBuf::from);
    let stack = directory("HOLDFAST_REDIS_STACK").unwrap_or_else(|| "/opt/redis-stack".into());
    let mut all = vec![Server {
        name: "holdfast",
        program: support::harness::cluster::server_program(),
        module: None,
    }];
    let others = [
        (
            "redis-stack",
            stack.join("bin/redis-server"),
            stack.join("lib").join(stack_file),
        ),
        (
            "valkey",
            valkey_server(),
            directory("HOLDFAST_VALKEY_MODULES")
                .unwrap_or_default()
                .join(valkey_file),
        ),
    ];
    for (name, program, file) in others {
        if file.is_file() {
            all.push(Server {
                name,
                program,
                module: Some(file),
            });
        } else {
            println!(
                "{name}'s {module} is left out: there is no file '{}'",
                file.display()
            );
        }
    }
    all
}

/// Splits a command template into arguments and expands its placeholders.
fn words(command: &str, key: u64, count: u64, numbers: &mut Numbers) -> Vec<Vec<u8>> {
    let mut word = |word: &str| {
        let (mut out, mut rest) = (String::new(), word);
        while let Some((before, (name, after))) = rest
            .split_once('{')
            .and_then(|(before, inner)| Some((before, inner.split_once('}')?)))
        {
            out.push_str(before);
            out.push_str(&match name {
                "key" => key.to_string(),
                "count" => count.to_string(),
                "time" => ((count + 1) * 1000).to_string(),
                "level" => (20 + count / 10 % 7).to_string(),
                "random" => numbers.below(1_000_000).to_string(),
                name => json::text(name, key),
            });
            rest = after;
        }
        (out + rest).into_bytes()
    };
    command.split(' ').map(&mut word).collect()
}

fn push(pipe: &mut Pipe, words: &[Vec<u8>]) {
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    pipe.push(&words);
}

/// Populates all keys and returns the mean number of argument bytes per key.
fn fill(port: u16, set: &DataSet) -> u64 {
    let mut pipe = Pipe::connect(port);
    let (mut numbers, mut bytes) = (Numbers(1), 0);
    for key in 0..set.keys {
        for (times, command) in set.fill {
            for count in 0..*times {
                let words = words(command, key, count, &mut numbers);
                bytes += words[2..].iter().map(Vec::len).sum::<usize>() as u64;
                push(&mut pipe, &words);
                if pipe.waiting == 50 {
                    pipe.send();
                    pipe.settle();
                }
            }
        }
    }
    pipe.send();
    pipe.settle();
    bytes / set.keys
}

/// Returns the error if the server fails to execute `command`.
fn refusal(port: u16, command: &str) -> Option<String> {
    let words = words(command, 0, 1 << 31, &mut Numbers(1));
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    match Client::connect(port).and_then(|mut client| client.try_call(&words)) {
        Ok(Reply::Error(text)) => Some(String::from_utf8_lossy(&text).into_owned()),
        Ok(_) => None,
        Err(error) => Some(error.to_string()),
    }
}

/// Returns the server's CPU time for `requests` commands, sent by ten clients at pipeline depth 16.
fn measure(
    port: u16,
    pid: u32,
    set: &DataSet,
    command: &str,
    requests: u64,
    seed: u64,
) -> Duration {
    const CLIENTS: u64 = 10;
    const DEPTH: u64 = 16;
    let mut pipes: Vec<Pipe> = (0..CLIENTS).map(|_| Pipe::connect(port)).collect();
    let mut numbers = Numbers(seed);
    let mut count = seed << 32;
    let before = process::cpu_time(pid);
    for _ in 0..requests / CLIENTS / DEPTH {
        for pipe in &mut pipes {
            for _ in 0..DEPTH {
                let key = numbers.below(set.keys);
                push(pipe, &words(command, key, count, &mut numbers));
                count += 1;
            }
            pipe.send();
        }
        pipes.iter_mut().for_each(Pipe::settle);
    }
    process::cpu_time(pid) - before
}

/// Prints a row with each server's result and Holdfast's ratio to each other server.
fn row(name: &str, figures: &[Result<f64, String>], unit: &str) {
    print!("  {name:<46}");
    let ours = figures[0].as_ref().ok();
    for (number, figure) in figures.iter().enumerate() {
        match figure {
            Ok(figure) => print!("{:>12}", format!("{figure:.2} {unit}")),
            Err(_) => print!("{:>12}", "-"),
        }
        if number > 0 {
            match (ours, figure) {
                (Some(ours), Ok(figure)) => print!("{:>8.2}", ours / figure),
                _ => print!("{:>8}", "-"),
            }
        }
    }
    println!();
    for error in figures.iter().filter_map(|figure| figure.as_ref().err()) {
        println!("    {error}");
    }
}

fn compare(cluster: &mut Cluster, set: &DataSet, servers: &[(&Server, NodeRef)]) {
    /// Minimum duration of a measurement, given the resolution of the kernel's CPU time accounting.
    const SHORTEST: Duration = Duration::from_millis(300);
    let (mut memory, mut bytes) = (Vec::new(), 0);
    for (server, node) in servers {
        cluster.start(*node);
        let (port, pid) = (cluster.port(*node), cluster.pid(*node));
        let first = set
            .fill
            .iter()
            .find_map(|(_, command)| refusal(port, command));
        memory.push(match first {
            Some(error) => Err(format!("{}: {error}", server.name)),
            None => {
                Client::connect(port).expect("a client").ok("FLUSHALL");
                let before = process::resident_bytes(pid);
                bytes = fill(port, set);
                let after = process::resident_bytes(pid);
                Ok(after.saturating_sub(before) as f64 / set.keys as f64)
            }
        });
    }
    println!(
        "\n{}: {}, {} keys of {bytes} bytes",
        set.module, set.name, set.keys
    );
    row("memory a key", &memory, "B");
    for command in set.timed {
        let refused: Vec<_> = (servers.iter().zip(&memory))
            .map(|((server, node), memory)| match memory {
                Err(_) => Some(format!("{}: no data", server.name)),
                Ok(_) => refusal(cluster.port(*node), command)
                    .map(|error| format!("{}: {error}", server.name)),
            })
            .collect();
        let mut seed = 0;
        let mut round = |requests: u64| -> Vec<Option<Duration>> {
            seed += 1;
            (servers.iter().zip(&refused))
                .map(|((_, node), refused)| {
                    let (port, pid) = (cluster.port(*node), cluster.pid(*node));
                    (refused.is_none()).then(|| measure(port, pid, set, command, requests, seed))
                })
                .collect()
        };
        let mut requests = 1600;
        while round(requests)
            .into_iter()
            .flatten()
            .any(|time| time < SHORTEST)
        {
            requests *= 2;
        }
        let rounds: Vec<_> = (0..setting("ROUNDS", 3)).map(|_| round(requests)).collect();
        let figures: Vec<_> = (refused.into_iter().enumerate())
            .map(|(server, refused)| {
                let times = rounds.iter().filter_map(|round| round[server]);
                let mut times: Vec<f64> = times.map(|time| time.as_secs_f64()).collect();
                times.sort_by(f64::total_cmp);
                refused.map_or(Ok(percentile(&times, 50.0) * 1e6 / requests as f64), Err)
            })
            .collect();
        row(command, &figures, "us");
    }
    for (_, node) in servers {
        cluster.kill(*node);
    }
}

fn main() {
    let only = std::env::var("ONLY").unwrap_or_default();
    for sets in DATA_SETS {
        let wanted = |set: &&DataSet| is_wanted(set.module) && set.name.contains(&only);
        for (number, set) in sets.iter().filter(wanted).enumerate() {
            let servers = servers(set.module);
            if number == 0 {
                print!("\n{:<48}", "");
                for (number, server) in servers.iter().enumerate() {
                    print!(
                        "{:>12}{:>width$}",
                        server.name,
                        if number > 0 { "ratio" } else { "" },
                        width = if number > 0 { 8 } else { 0 }
                    );
                }
                println!();
            }
            let mut cluster = Cluster::in_dir(&support::output_dir());
            let nodes: Vec<_> = (servers.iter())
                .map(|server| {
                    let load = (server.module.as_deref().map(Path::display))
                        .map(|file| format!("loadmodule {file}"));
                    let mut lines = support::STANDALONE.to_vec();
                    lines.extend(load.as_deref());
                    (
                        server,
                        cluster.add_program(server.program.clone(), &lines, false),
                    )
                })
                .collect();
            compare(&mut cluster, set, &nodes);
        }
    }
}
