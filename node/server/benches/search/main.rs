//! Benchmarks search against Redis Stack: index memory, and CPU time of writes and queries.
//!
//! `HOLDFAST_REDIS_STACK=/opt/redis-stack VECTORS=words.fvecs cargo bench -p holdfast-server
//! --bench search`
//!
//! `HOLDFAST_REDIS_STACK` is a Redis Stack directory, containing `bin` and `lib`. Create the
//! `VECTORS` file with `node/modules/vector/benches/peers.py words FILE`, or leave it unset to use
//! synthetic vectors. `PART` selects `text` or `vectors`. `DOCUMENTS` (100,000 for text, 50,000 for
//! vectors) sets the index size, and `ROUNDS` (3) the number of measurements per query. `GET`
//! latency is measured for `SECONDS` (3).

use holdfast_benchmarks as support;
mod text;
mod vectors;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use support::chart::{self, Series};
use support::harness::client::{encode, words};
use support::harness::{Client, Cluster};
use support::pipe::Pipe;
use support::{generator, is_wanted, ms, percentile, process, setting, until};

type Command = Vec<Vec<u8>>;

/// Parses a command whose arguments are separated by `|`.
fn command(line: &str) -> Command {
    line.split('|').map(Vec::from).collect()
}

fn borrowed(command: &Command) -> Vec<&[u8]> {
    command.iter().map(Vec::as_slice).collect()
}

struct Server {
    name: &'static str,
    port: u16,
    pid: u32,
}

/// Starts Holdfast and, if it is installed, Redis Stack.
fn start(cluster: &mut Cluster) -> Vec<Server> {
    let stack = std::env::var_os("HOLDFAST_REDIS_STACK");
    let stack = stack.map_or_else(|| "/opt/redis-stack".into(), PathBuf::from);
    let module = stack.join("lib/redisearch.so");
    let ours = support::harness::cluster::server_program();
    let mut programs = vec![("Holdfast", ours, None)];
    if module.is_file() {
        // Without these options, RediSearch would truncate its results.
        let load = format!(
            "loadmodule {} TIMEOUT 0 MAXPREFIXEXPANSIONS 100000",
            module.display()
        );
        programs.push(("Redis Stack", stack.join("bin/redis-server"), Some(load)));
    } else {
        println!("Redis Stack is left out: there is no {}", module.display());
    }
    let start = |(name, program, load): (_, _, Option<String>)| {
        let mut lines = support::STANDALONE.to_vec();
        lines.extend(load.as_deref());
        let node = cluster.add_program(program, &lines, false);
        cluster.start(node);
        let (port, pid) = (cluster.port(node), cluster.pid(node));
        Server { name, port, pid }
    };
    programs.into_iter().map(start).collect()
}

impl Server {
    fn client(&self) -> Client {
        let time_limit = Duration::from_secs(120);
        Client::connect_within(self.port, time_limit).expect("a client")
    }

    /// Sends `commands` at pipeline depth 16 and returns the CPU time that the server used.
    fn send(&self, commands: impl Iterator<Item = Command>) -> Duration {
        let mut pipe = Pipe::connect(self.port);
        let before = process::cpu_time(self.pid);
        for command in commands {
            pipe.push(&borrowed(&command));
            if pipe.waiting == 16 {
                pipe.send();
                pipe.settle();
            }
        }
        pipe.send();
        pipe.settle();
        process::cpu_time(self.pid) - before
    }

    /// Runs `queries` repeatedly and returns the median CPU time per query, in microseconds.
    fn time(&self, queries: &[Command]) -> f64 {
        /// Minimum duration of a measurement, given the resolution of the kernel's CPU time
        /// accounting.
        const SHORTEST: Duration = Duration::from_millis(300);
        let round = |_| {
            let (mut time, mut count) = (Duration::ZERO, 0);
            let before = process::cpu_time(self.pid);
            while time < SHORTEST {
                self.send(queries.iter().cloned());
                count += queries.len();
                time = process::cpu_time(self.pid) - before;
            }
            time.as_secs_f64() * 1e6 / count as f64
        };
        let mut times: Vec<f64> = (0..setting("ROUNDS", 3)).map(round).collect();
        times.sort_by(f64::total_cmp);
        percentile(&times, 50.0)
    }

    /// Writes 90% of the documents before creating the index and the rest afterwards. Returns the
    /// index's resident bytes per document, and the CPU microseconds to index an existing key and
    /// to write a new one.
    fn fill(&self, create: &str, count: usize, document: &dyn Fn(usize) -> Command) -> [f64; 3] {
        let old = count / 10 * 9;
        self.send((0..old).map(document));
        let (bytes, time) = (
            process::resident_bytes(self.pid),
            process::cpu_time(self.pid),
        );
        let mut client = self.client();
        client.ok(create);
        until(|| words(&client.run("FT.INFO index")).contains(" indexing 0 "));
        let built = process::cpu_time(self.pid) - time;
        let bytes = process::resident_bytes(self.pid).saturating_sub(bytes);
        // The trailing query forces all pending writes to be indexed.
        let query = command("FT.SEARCH|index|nothing|LIMIT|0|0");
        let written = self.send((old..count).map(document).chain([query]));
        [
            bytes as f64 / old as f64,
            built.as_secs_f64() * 1e6 / old as f64,
            written.as_secs_f64() * 1e6 / (count - old) as f64,
        ]
    }

    /// Returns the p99 latency of `GET` while `queries` run at 1,000 per second.
    fn p99_during_queries(&self, clients: usize, queries: &[Command]) -> Duration {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut pipe, mut due) = (Pipe::connect(self.port), Instant::now());
                let runs = |_: &&Command| !is_done.load(Ordering::Relaxed);
                for query in queries.iter().cycle().take_while(runs) {
                    pipe.push(&borrowed(query));
                    pipe.send();
                    pipe.settle();
                    due += Duration::from_millis(1);
                    std::thread::sleep(due.saturating_duration_since(Instant::now()));
                }
            });
            let figures = generator::run(&generator::Spec {
                port: self.port,
                connections: clients,
                warm_up: Duration::from_millis(200),
                duration: Duration::from_secs(setting("SECONDS", 3)),
                request: &|out, _| encode(out, &[b"GET", b"other"]),
                replies: 1,
            });
            is_done.store(true, Ordering::Relaxed);
            percentile(&figures.latencies, 99.0)
        })
    }
}

/// Prints a row with each server's result and Holdfast's ratio to the other server.
fn row(name: &str, figures: &[f64], unit: &str) {
    print!("  {name:<44}");
    for figure in figures {
        print!("{:>14}", format!("{figure:.1} {unit}"));
    }
    match figures {
        [ours, theirs] => println!("{:>8.2}", ours / theirs),
        _ => println!(),
    }
}

/// Populates all servers and prints the memory and CPU time used.
fn fill(servers: &[Server], create: &str, count: usize, document: &dyn Fn(usize) -> Command) {
    print!("  {:<44}", "");
    servers.iter().for_each(|it| print!("{:>14}", it.name));
    println!("{:>8}", "ratio");
    let figures: Vec<_> = (servers.iter())
        .map(|server| server.fill(create, count, document))
        .collect();
    let rows = [
        ("index memory per document", "B"),
        ("indexing an old key", "us"),
        ("HSET of a new key", "us"),
    ];
    for (at, (name, unit)) in rows.into_iter().enumerate() {
        let column: Vec<f64> = figures.iter().map(|it| it[at]).collect();
        row(name, &column, unit);
    }
}

/// Prints how much queries delay other clients. `queries` has one list per server.
fn delays(servers: &[Server], queries: &[Vec<Command>]) {
    for (server, queries) in servers.iter().zip(queries) {
        for clients in [1, 50] {
            let alone = server.p99_during_queries(clients, &[]);
            let beside = server.p99_during_queries(clients, queries);
            println!(
                "  {}, p99 of GET, {clients} clients: {}; with 1,000 queries per second {} ({:.1} x)",
                server.name,
                ms(alone),
                ms(beside),
                beside.as_secs_f64() / alone.as_secs_f64()
            );
        }
    }
}

/// Charts the results, converting microseconds per query to queries per second.
fn draw(name: &str, title: &str, servers: &[Server], rows: &[(String, Vec<f64>)]) {
    let groups: Vec<String> = rows.iter().map(|(name, _)| name.clone()).collect();
    let series = |(at, server): (usize, &Server)| Series {
        name: server.name.into(),
        values: rows.iter().map(|(_, times)| 1e6 / times[at]).collect(),
    };
    let series: Vec<Series> = servers.iter().enumerate().map(series).collect();
    let file = chart::bars(name, title, "queries/s", &groups, &series);
    println!("  chart: {}", file.display());
}

fn main() {
    for (name, part) in [
        ("text", text::compare as fn(&[Server])),
        ("vectors", vectors::compare),
    ] {
        if is_wanted(name) {
            let mut cluster = Cluster::in_dir(&support::output_dir());
            part(&start(&mut cluster));
        }
    }
}
