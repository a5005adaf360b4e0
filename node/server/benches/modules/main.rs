//! Documents, sketches and time series beside servers with the real modules: memory a key, and processor time a command.
//!
//! `HOLDFAST_REDIS_STACK=/opt/redis-stack cargo bench -p holdfast-server --bench modules`
//!
//! That is the folder of a Redis Stack, with `bin` and `lib`. `HOLDFAST_VALKEY_MODULES` is a folder with Valkey's modules
//! (`libjson.so`, `libvalkey_bloom.so`), which the `valkey-server` on the path loads, or that of `HOLDFAST_VALKEY`. What is
//! missing is left out. `PART` chooses `json`, `bf` or `timeseries`, and `ONLY` a part of the names of data sets. `ROUNDS` (3) is how
//! often each command is measured.
//!
//! To add a command, write it into a data set of `modules/json.rs`, `sketches.rs` or `series.rs`.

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
/// Commands are words between blanks. In a word `{key}` is the number of a key, `{count}` how many commands came before on
/// that key while it is made, and over all keys later, `{time}` a second for each of these in milliseconds, `{level}` a
/// number that changes with every tenth, `{random}` a number below a million, and another name in braces a text of
/// [`json::text`].
struct DataSet {
    /// As `PART` calls it.
    module: &'static str,
    name: &'static str,
    keys: u64,
    /// What makes a key: commands, and how often each is sent.
    fill: &'static [(u64, &'static str)],
    timed: &'static [&'static str],
}

const DATA_SETS: [&[DataSet]; 3] = [json::DATA_SETS, sketches::DATA_SETS, series::DATA_SETS];

/// Files of modules in Redis Stack, and beside Valkey.
const FILES: [(&str, &str, &str); 3] = [
    ("json", "rejson.so", "libjson.so"),
    ("bf", "redisbloom.so", "libvalkey_bloom.so"),
    ("timeseries", "redistimeseries.so", ""),
];

/// A server to measure, and its module's file if it has to load that.
struct Server {
    name: &'static str,
    program: PathBuf,
    module: Option<PathBuf>,
}

/// All servers that have a module, ours first.
fn servers(module: &str) -> Vec<Server> {
    let (_, stack_file, valkey_file) = FILES
        .into_iter()
        .find(|(name, ..)| *name == module)
        .expect("the module has a row");
    let folder = |variable: &str| std::env::var_os(variable).map(PathBuf::from);
    let stack = folder("HOLDFAST_REDIS_STACK").unwrap_or_else(|| "/opt/redis-stack".into());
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
            folder("HOLDFAST_VALKEY_MODULES")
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

/// Puts numbers and texts into a command.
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

/// Makes all keys, and returns how many bytes of arguments one has taken.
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

/// The server's error if it cannot execute a command.
fn refusal(port: u16, command: &str) -> Option<String> {
    let words = words(command, 0, 1 << 31, &mut Numbers(1));
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    match Client::connect(port).and_then(|mut client| client.try_call(&words)) {
        Ok(Reply::Error(text)) => Some(String::from_utf8_lossy(&text).into_owned()),
        Ok(_) => None,
        Err(error) => Some(error.to_string()),
    }
}

/// Processor time of a server for so many commands: ten clients send 16 at a time.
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

/// Prints a row: a figure for each server, and ours by each other one.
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
    /// A measurement below this would be lost in the kernel's clock of processor time.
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
