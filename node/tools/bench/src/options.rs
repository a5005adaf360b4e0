//! The options of `holdfast bench`: validated, and converted to plans.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_args::{ArgMatches, Error, value, values};
use holdfast_client::login::environment;
use holdfast_client::{Address, Endpoint, Target, options as connection};

use crate::command_line::{command, normalize};
use crate::plan::{Load, Pace, Plan, Until, Work};
use crate::{named, sizes, template};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sink {
    Output,
    File(PathBuf),
}

pub struct Options {
    /// The plans to run in sequence: one per test, or a single one for a mix.
    pub plans: Vec<Plan>,
    pub compare: Option<Target>,
    pub rounds: usize,
    /// The server process ids from `--pid`.
    pub pids: Vec<u32>,
    /// Whether to preload keys before the run.
    pub preload: bool,
    /// A custom preload command, which replaces those of the built-in commands.
    pub preload_with: Option<Vec<String>>,
    /// The destination of `--json`.
    pub json: Option<Sink>,
    /// The destination of `--svg`.
    pub svg: Option<PathBuf>,
    /// Whether progress output is suppressed (`--quiet`).
    pub quiet: bool,
}

/// Parses the arguments that follow `bench`.
///
/// # Errors
/// The command line is invalid, or asks for help.
pub fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Options, Error> {
    let text = |arg: OsString| {
        arg.into_string()
            .map_err(|arg| format!("{arg:?} is not valid UTF-8"))
    };
    let command = command();
    let args: Result<Vec<String>, String> = args.into_iter().map(text).collect();
    match args.and_then(|args| normalize(&command, args)) {
        Ok(args) => holdfast_args::parse(command, args, options),
        Err(reason) => holdfast_args::parse(command, Vec::<String>::new(), |_| Err(reason)),
    }
}

fn options(matches: &ArgMatches) -> Result<Options, String> {
    let (target, compare) = targets(matches)?;
    let load = load(matches, compare.is_some())?;
    let plan = |work| Plan {
        target: target.clone(),
        cluster: matches.get_flag("cluster"),
        load: load.clone(),
        work,
    };
    let mut pids = Vec::new();
    for list in values::<String>(matches, "pid") {
        for pid in list.split(',') {
            pids.push(pid.parse().map_err(|_| "--pid: invalid process id")?);
        }
    }
    if pids.len() > 1 + usize::from(compare.is_some()) {
        return Err("--pid: there are more processes than servers".to_owned());
    }
    let preload_with: Option<Vec<String>> = value(matches, "preload-with");
    let sink = |file: String| match file.as_str() {
        "-" => Sink::Output,
        _ => Sink::File(file.into()),
    };
    Ok(Options {
        plans: works(matches)?.into_iter().map(plan).collect(),
        compare,
        rounds: positive(matches, "rounds")?.unwrap_or(5),
        pids,
        preload: matches.get_flag("preload") || preload_with.is_some(),
        preload_with,
        json: value(matches, "json").map(sink),
        svg: value::<String>(matches, "svg").map(PathBuf::from),
        quiet: matches.get_flag("quiet"),
    })
}

/// The value of a numeric option that must not be zero.
fn positive<T>(matches: &ArgMatches, name: &str) -> Result<Option<T>, String>
where
    T: Clone + Default + PartialEq + Send + Sync + 'static,
{
    match value(matches, name) {
        Some(zero) if zero == T::default() => Err(format!("--{name} must be at least 1")),
        number => Ok(number),
    }
}

/// The server, and the one to compare it with.
fn targets(matches: &ArgMatches) -> Result<(Target, Option<Target>), String> {
    let given = connection::address(matches)?;
    let first = given.clone().unwrap_or_default();
    let address = match value::<String>(matches, "socket") {
        None => first.place().into(),
        Some(_) if given.is_some() => {
            return Err(
                "--socket cannot be combined with --host or --port: they name two servers"
                    .to_owned(),
            );
        }
        Some(_) if matches.get_flag("cluster") => {
            return Err("a cluster's nodes cannot be reached by --socket".to_owned());
        }
        Some(_) if matches.get_flag("tls") => {
            return Err("TLS is not supported over a Unix socket".to_owned());
        }
        Some(path) => Address::Unix(path.into()),
    };
    // A plain address gets the login and the settings of the first server.
    let compare = value::<String>(matches, "compare");
    let plain = compare.as_deref().and_then(|it| Address::parse(it).ok());
    let second = compare
        .filter(|_| plain.is_none())
        .map(|it| Endpoint::parse(&it));
    let second = second
        .transpose()
        .map_err(|it| format!("--compare: {it}"))?;
    let is_secure = |it: &Endpoint| connection::is_secure(matches, it);
    let tls = connection::tls(matches, second.iter().chain([&first]).any(is_secure))?;
    let target = |endpoint: &Endpoint| {
        let tls = tls.clone().filter(|_| is_secure(endpoint));
        Target {
            database: value(matches, "db").map_or(endpoint.database, |db: usize| db as u32),
            resp3: matches.get_flag("resp3"),
            ..connection::target_in_role(matches, endpoint, "bench", tls, environment)
        }
    };
    let first = target(&first).at(address);
    let second = second.as_ref().map(target).or(plain.map(|it| first.at(it)));
    Ok((first, second))
}

fn load(matches: &ArgMatches, compares: bool) -> Result<Load, String> {
    let pace = match (
        positive::<u64>(matches, "rate")?,
        matches.get_flag("poisson"),
    ) {
        (Some(rate), random) => Pace::Open {
            rate: rate as f64,
            random,
        },
        (None, true) => return Err("--poisson requires --rate".to_owned()),
        (None, false) => Pace::Closed,
    };
    let until = match (value(matches, "time"), value(matches, "requests")) {
        (Some(_), Some(_)) => return Err("--time and --requests are mutually exclusive".to_owned()),
        (Some(Duration::ZERO), None) | (None, Some(0)) => {
            return Err(
                "--time and --requests must be greater than zero: nothing can be measured \
                 in no time"
                    .to_owned(),
            );
        }
        (Some(time), None) => Until::Time(time),
        (None, Some(requests)) => Until::Requests(requests),
        (None, None) => Until::Time(Duration::from_secs(if compares { 2 } else { 10 })),
    };
    let warm_up = value(matches, "warm-up").unwrap_or(match until {
        Until::Requests(_) => Duration::ZERO,
        Until::Time(_) if compares => Duration::from_millis(200),
        Until::Time(_) => Duration::from_secs(1),
    });
    let default = Load::default();
    let load = Load {
        clients: positive(matches, "clients")?.unwrap_or(default.clients),
        threads: positive(matches, "threads")?.unwrap_or(default.threads),
        pipeline: positive(matches, "pipeline")?.unwrap_or(default.pipeline),
        pace,
        until,
        warm_up,
        idle: value::<u64>(matches, "idle").map_or(default.idle, |idle| idle as usize),
        reconnect: matches.get_flag("reconnect"),
        seed: value(matches, "seed").unwrap_or(default.seed),
    };
    match load.threads > 1024 || load.pipeline > 100_000 {
        true => Err("--threads is limited to 1024 and --pipeline to 100000".to_owned()),
        false => Ok(load),
    }
}

/// One workload for each of `--tests`, or a single one.
fn works(matches: &ArgMatches) -> Result<Vec<Work>, String> {
    let [mix, tests, ratio] = ["mix", "tests", "ratio"].map(|name| value::<String>(matches, name));
    let [lines, words] = ["command", "words"].map(|name| values::<String>(matches, name));
    let sources = [
        mix.is_some(),
        tests.is_some(),
        !lines.is_empty(),
        !words.is_empty(),
    ];
    if sources.iter().filter(|s| **s).count() > 1 {
        return Err(
            "--mix, --tests, --command and a command are mutually exclusive: one is enough"
                .to_owned(),
        );
    }
    if words.first().is_some_and(|it| it.contains("://")) {
        return Err("a URL is not a command: name the server with -h URL".to_owned());
    }
    if ratio.is_some() && lines.len() < 2 {
        return Err("--ratio requires several --command options".to_owned());
    }
    let by_hand = !lines.is_empty() || !words.is_empty();
    if matches.get_flag("preload") && !matches.contains_id("preload-with") && by_hand {
        return Err("--preload supports only named commands; see --preload-with".to_owned());
    }
    let (default, cluster) = (Work::default(), matches.get_flag("cluster"));
    let mut work = Work {
        prefix: value(matches, "prefix").unwrap_or(default.prefix),
        keys: positive(matches, "keys")?.unwrap_or(default.keys),
        distribution: value(matches, "distribution").unwrap_or(default.distribution),
        data: value(matches, "data").unwrap_or(default.data),
        ttl: value(matches, "ttl"),
        ..default
    };
    if let Some(tests) = tests {
        let all = (tests == "all").then(|| named::names().join(","));
        let single = |name: &str| {
            let mut one = work.clone();
            one.add_named(name.trim(), 1, cluster).map(|()| one)
        };
        return all.unwrap_or(tests).split(',').map(single).collect();
    }
    if !lines.is_empty() {
        for (line, weight) in lines.iter().zip(weights(ratio.as_deref(), lines.len())?) {
            work.add_words(template::words(line)?, weight)?;
        }
    } else if !words.is_empty() {
        work.add_words(words, 1)?;
    } else {
        for part in mix.as_deref().unwrap_or("get=80,set=20").split(',') {
            let (name, weight) = part.split_once('=').unwrap_or((part, "1"));
            let weight = sizes::count(weight).map_err(|e| format!("--mix: {e}"))?;
            work.add_named(name.trim(), weight, cluster)?;
        }
    }
    Ok(vec![work])
}

fn weights(ratio: Option<&str>, lines: usize) -> Result<Vec<u64>, String> {
    let Some(ratio) = ratio else {
        return Ok(vec![1; lines]);
    };
    let weights: Vec<u64> = ratio
        .split(':')
        .map(sizes::count)
        .collect::<Result<_, _>>()
        .map_err(|e| format!("--ratio: {e}"))?;
    if weights.len() != lines {
        return Err(format!(
            "--ratio has {} weights for {lines} commands",
            weights.len()
        ));
    }
    Ok(weights)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command_line::distribution;
    use crate::random::Distribution;

    fn run(line: &str) -> Options {
        read(line).expect(line)
    }

    fn read(line: &str) -> Result<Options, Error> {
        parse(
            template::words(line)
                .expect("words")
                .iter()
                .map(OsString::from),
        )
    }

    #[test]
    fn defaults() {
        let options = run("");
        let [plan] = &options.plans[..] else {
            panic!("{} plans", options.plans.len())
        };
        assert_eq!(plan.target.address, Address::Tcp("127.0.0.1".into(), 6379));
        assert_eq!(plan.load.until, Until::Time(Duration::from_secs(10)));
        let mix: Vec<(&str, u64)> = plan
            .work
            .commands
            .iter()
            .map(|c| (c.name.as_str(), c.weight))
            .collect();
        assert_eq!(mix, [("GET", 80), ("SET", 20)]);
    }

    #[test]
    fn options_in_all_their_forms() {
        let options = run(
            "-p7000 -h localhost -c 5 -P16 --threads=2 -n 1k -r 1M -d 1k..2k --ttl 5 --rate 10k --poisson \
             --distribution zipf:0.8 --json --svg a.svg -q --seed 9 -3 --db 2 SET a:__key__ __data__ EX __ttl__",
        );
        let plan = &options.plans[0];
        assert_eq!(plan.target.address, Address::Tcp("localhost".into(), 7000));
        assert_eq!((plan.load.clients, plan.load.pipeline), (5, 16));
        assert_eq!((plan.load.threads, plan.load.seed), (2, 9));
        assert_eq!(plan.load.until, Until::Requests(1000));
        assert_eq!(plan.load.warm_up, Duration::ZERO);
        assert_eq!(
            plan.load.pace,
            Pace::Open {
                rate: 10_000.0,
                random: true
            }
        );
        assert_eq!(plan.work.distribution, Distribution::Zipf { theta: 0.8 });
        assert_eq!(plan.work.data.max(), 2048);
        assert_eq!(plan.work.commands[0].words.len(), 5);
        assert_eq!(options.json, Some(Sink::Output));
        assert_eq!(options.svg, Some("a.svg".into()));
        assert!(options.quiet && plan.target.resp3 && plan.target.database == 2);

        let quoted = run("'SET a b' -n 5");
        assert_eq!(quoted.plans[0].load.until, Until::Requests(5));
        assert_eq!(quoted.plans[0].work.commands[0].words, ["SET", "a", "b"]);
        let json = run("--json out.json PING");
        assert_eq!(json.json, Some(Sink::File("out.json".into())));
        let negative = run("--prefix 'a b' --json -a=x INCRBY n -5");
        assert_eq!(
            negative.plans[0].work.commands[0].words,
            ["INCRBY", "n", "-5"]
        );
        assert_eq!(negative.plans[0].work.prefix, "a b");
        assert_eq!(negative.plans[0].target.password.as_deref(), Some("=x"));
        let tests = run("-t get,set,lpush");
        assert_eq!(tests.plans.len(), 3);
        let weighed = run("--command 'GET a' --command 'SET a b' --ratio 9:1");
        assert_eq!(weighed.plans[0].work.commands[0].weight, 9);
        let urls = run("-h redis://:x@a:1/3 --compare rediss://:y@b --insecure");
        let sides = [&urls.plans[0].target, urls.compare.as_ref().expect("two")];
        assert_eq!(
            sides.map(|it| (it.password.as_deref(), it.database, it.tls.is_some())),
            [(Some("x"), 3, false), (Some("y"), 0, true)]
        );
        let compared = run("--compare :7001 --rounds 3 --pid 1,2");
        assert_eq!(
            compared.plans[0].load.until,
            Until::Time(Duration::from_secs(2))
        );
        assert!(compared.compare.is_some() && compared.pids == [1, 2]);
        assert_eq!(
            distribution("hot:1:50"),
            Ok(Distribution::Hot {
                keys: 1.0,
                commands: 50.0
            })
        );
    }

    #[test]
    fn invalid_options_are_reported() {
        for (line, part) in [
            ("--nothing", "'--nothing'"),
            ("-p", "value is required for '--port"),
            ("-p x", "'x' for '--port"),
            ("-h db:1 -p 2", "different ports"),
            ("redis://db", "-h URL"),
            ("-c 0", "--clients"),
            ("-r 0", "--keys"),
            ("--mix foo=1", "`foo`"),
            ("--mix get=x", "--mix"),
            ("--mix get=1 PING", "enough"),
            ("--time 5s -n 5", "mutually exclusive"),
            ("--distribution normal", "`normal`"),
            ("--distribution zipf:-1", "from 0"),
            ("--distribution hot:101:5", "from 0"),
            ("--ratio 1:2 --command PING", "several"),
            ("--ratio 1 --command PING --command PING", "1 weights for 2"),
            ("--poisson", "--rate"),
            ("--rate 0", "--rate"),
            ("-s /s -p 1", "two servers"),
            ("--preload PING", "--preload-with"),
            ("--pid 1,2", "more processes"),
            ("--time 0", "no time"),
            ("--tls --cacert /nothing", "/nothing"),
            ("--tls --insecure --cert a", "together"),
            ("--insecure", "--tls"),
            ("--tls --insecure -s /s", "Unix"),
            ("'SET \"a'", "end"),
            ("-d 600m", "512 MiB"),
        ] {
            match read(line) {
                Err(error) => assert!(error.to_string().contains(part), "{line}: {error}"),
                Ok(_) => panic!("{line} was accepted"),
            }
        }
        assert!(read("--help").is_err_and(|help| !help.use_stderr()));
    }
}
