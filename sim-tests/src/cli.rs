//! The simulator's command-line interface.

mod runner;

use crate::plan::{Plan, Subject};
use crate::rare_states::{self, Unreached};
use crate::selection::{explore, sample, subject_of};
use crate::watchdog;
use runner::{Outcome, Run};
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const HELP: &str = "\
Usage: cargo sim [OPTION]...

  --seed N           run one seed and print the result
  --seeds N          run N seeds, several at a time (default 20)
  --from N           first seed to run (default 1)
  --explore N        replace half of the seeds with others of the same subjects, which N selects
  --soak TIME        run seeds for this duration (90s, 30m, 8h)
  --subject WHAT     log: one replicated log; node: the whole server (default: two seeds in seven are of the log)
                     members: a longer server run with shard membership changes (one in 21)
                     plain: the server under durability async, with elections, files and migrations (one in seven)
                     following: a durable shard that replicates and then replaces an external server (one in 17)
                     server: a durable server, with clients that are not cluster-aware (one in seven)
                     shapes: the planner founds a cluster and takes it through random shapes (two in 21)
                     forwarding: clients of a proxy and of surviving nodes must not notice faults (one in 17)
                     standby: two sites, with switchovers and a forced promotion (one in 35)
  --tiering on|off   whether the nodes move values to disk (default: in one seed in three)
  --shards N         instead, form one cluster of N shards (at least 2) that then loses a zone
  --jobs N           seeds to run in parallel (default: the number of CPUs)
  --planted          inject each known bug in turn, and count the seeds that catch it
  --sample N         inject N of the known bugs in turn, and stop at the first seed that catches each
                     (--seeds is the limit for each bug; default 160)
  --rotation N       with --sample: selects the bugs (default 0)
  --plant NAME       inject one bug
  --history          with --seed: print the history
  --plan             with --seed: print the plan
  --list             list the bugs that can be injected

A failure prints the line that replays it. The same seed gives the same history, byte for byte.
Exit status: 0 passed, 1 failed, 2 wrong usage, 3 (with --seed) the linearizability search gave up,
or the run deadlocked or used 180 seconds of CPU time.
";

const EXIT_UNDECIDED: u8 = 3;

/// Maximum number of seeds that `--sample` tries per bug. One seed in [`CAUGHT_BY`] should catch
/// each bug; even at half that rate, the chance that all seeds miss is 1 in 30,000.
const SAMPLE_SEEDS: u64 = 160;

/// The injectable bugs, each with the kind of simulation (`--subject`) that exposes it.
pub const INJECTED: &[(&str, Subject)] = &[
    ("ack_before_fsync", Subject::Log),
    ("vote_not_persisted", Subject::Log),
    ("damage_taken_for_torn_tail", Subject::Log),
    ("silence_believed", Subject::Log),
    ("log_cut_too_early", Subject::Log),
    ("read_without_lease", Subject::Log),
    ("lease_clock_stands_still", Subject::Log),
    ("reply_before_commit", Subject::Log),
    ("deposed_keeps_memory", Subject::Log),
    ("read_without_lease", Subject::Node),
    ("reply_before_commit", Subject::Node),
    ("deposed_keeps_memory", Subject::Node),
    ("repair_keeps_stale_value", Subject::Node),
    ("target_adopts_too_early", Subject::Node),
    ("source_keeps_serving", Subject::Node),
    ("part_of_unit_applied", Subject::Node),
    ("level_raised_too_early", Subject::Node),
    ("coming_keys_counted", Subject::Node),
    ("long_word_moved", Subject::Node),
    ("index_misses_slot", Subject::Node),
    ("copies_believed", Subject::Members),
    ("addresses_kept", Subject::Members),
    ("newer_claims_ignored", Subject::Members),
    ("removal_unnoticed", Subject::Members),
    ("end_of_log_dropped", Subject::Members),
    ("joining_left_unfinished", Subject::Members),
    ("identity_reused", Subject::Members),
    ("takeover_without_end", Subject::Plain),
    ("takeover_without_pause", Subject::Plain),
    ("second_vote_in_epoch", Subject::Plain),
    ("own_keys_kept", Subject::Plain),
    ("reply_before_log_sync", Subject::Plain),
    ("claim_not_awaited", Subject::Plain),
    ("lost_keys_kept", Subject::Plain),
    ("place_logged_late", Subject::Following),
    ("copied_before_commit", Subject::Following),
    ("passed_twice", Subject::Server),
    ("reply_to_neighbour", Subject::Server),
    ("passed_read_from_memory", Subject::Server),
    ("index_misses_expiry", Subject::Server),
    ("index_misses_entry", Subject::Server),
    ("query_reads_new_values", Subject::Server),
    ("query_before_commit", Subject::Server),
    ("replay_misplaces_effect", Subject::Server),
    ("resume_skips_entry", Subject::Server),
    ("archive_takeover_ignored", Subject::Server),
    ("own_clock_trusted", Subject::Server),
    ("read_before_applied", Subject::Server),
    ("confirmation_reused", Subject::Server),
    ("segment_deleted_early", Subject::Server),
    ("segment_not_synced", Subject::Server),
    ("stale_install", Subject::Server),
    ("silent_nodes_omitted", Subject::Shapes),
    ("stale_draft_committed", Subject::Shapes),
    ("lost_session", Subject::Forwarding),
    ("recovered_for_neighbour", Subject::Forwarding),
    ("missing_fence", Subject::Forwarding),
    ("demoted_keeps_writing", Subject::Standby),
    ("mirror_skips_record", Subject::Standby),
];

/// Injecting one of these bugs turns tiering on by default.
const TIERING_BUGS: [&str; 3] = [
    "segment_deleted_early",
    "segment_not_synced",
    "stale_install",
];

struct Options {
    seed: Option<u64>,
    seeds: Option<u64>,
    from: u64,
    explore: Option<u32>,
    soak: Option<Duration>,
    subject: Option<Subject>,
    tiering: Option<bool>,
    shards: Option<usize>,
    jobs: usize,
    injected: bool,
    sample: Option<usize>,
    rotation: u64,
    inject: Option<String>,
    history: bool,
    plan: bool,
}

impl Options {
    fn seeds(&self) -> std::ops::Range<u64> {
        let default = self.sample.map_or(20, |_| SAMPLE_SEEDS);
        self.from..self.from.saturating_add(self.seeds.unwrap_or(default))
    }

    /// Returns the injectable bugs for the kind of simulation selected with `--subject`, or all of
    /// them by default.
    fn bugs(&self) -> Vec<(&'static str, Subject)> {
        let selected = |subject| self.subject.is_none_or(|only| only == subject);
        let bugs = INJECTED.iter().filter(|(_, subject)| selected(*subject));
        bugs.copied().collect()
    }
}

fn duration(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit())
            .unwrap_or(text.len()),
    );
    let n: u64 = number.parse().ok()?;
    let seconds = match unit {
        "s" | "" => 1,
        "m" => 60,
        "h" => 3600,
        _ => return None,
    };
    Some(Duration::from_secs(n * seconds))
}

fn subject(text: &str) -> Option<Subject> {
    match text {
        "log" => Some(Subject::Log),
        "node" => Some(Subject::Node),
        "members" => Some(Subject::Members),
        "plain" => Some(Subject::Plain),
        "following" => Some(Subject::Following),
        "server" => Some(Subject::Server),
        "shapes" => Some(Subject::Shapes),
        "forwarding" => Some(Subject::Forwarding),
        "standby" => Some(Subject::Standby),
        _ => None,
    }
}

fn parse(args: &[String]) -> Result<Options, String> {
    let mut o = Options {
        seed: None,
        seeds: None,
        from: 1,
        explore: None,
        soak: None,
        subject: None,
        tiering: None,
        shards: None,
        jobs: std::thread::available_parallelism().map_or(1, usize::from),
        injected: false,
        sample: None,
        rotation: 0,
        inject: None,
        history: false,
        plan: false,
    };
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or_else(|| format!("{arg} needs a value"));
        let number = |text: &String| text.parse().map_err(|_| format!("{text} is not a number"));
        match arg.as_str() {
            "--seed" => o.seed = Some(number(value()?)?),
            "--seeds" => o.seeds = Some(number(value()?)?),
            "--sample" => o.sample = Some(number(value()?)? as usize),
            "--rotation" => o.rotation = number(value()?)?,
            "--from" => o.from = number(value()?)?,
            "--explore" => o.explore = Some(number(value()?)? as u32),
            "--shards" => o.shards = Some((number(value()?)? as usize).max(2)),
            "--jobs" => o.jobs = (number(value()?)? as usize).max(1),
            "--soak" => {
                let text = value()?;
                o.soak = Some(duration(text).ok_or_else(|| format!("{text} is not a duration"))?);
            }
            "--subject" => {
                let text = value()?;
                o.subject = Some(subject(text).ok_or_else(|| format!("{text} is not a subject"))?);
            }
            "--tiering" => match value()?.as_str() {
                text @ ("on" | "off") => o.tiering = Some(text == "on"),
                text => return Err(format!("{text} is neither on nor off")),
            },
            "--plant" => {
                let name = value()?;
                if !INJECTED.iter().any(|(known, _)| known == name) {
                    return Err(format!("unknown bug {name}: see --list"));
                }
                o.inject = Some(name.clone());
            }
            "--planted" => o.injected = true,
            "--history" => o.history = true,
            "--plan" => o.plan = true,
            other => return Err(format!("unknown option {other}")),
        }
    }
    Ok(o)
}

pub fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.iter().any(|a| a == "--help" || a == "-h") {
        print!("{HELP}");
        return ExitCode::SUCCESS;
    }
    if args.iter().any(|a| a == "--list") {
        INJECTED
            .iter()
            .for_each(|(name, subject)| println!("{name} ({})", name_of(*subject)));
        return ExitCode::SUCCESS;
    }
    let options = match parse(&args) {
        Ok(options) => options,
        Err(e) => {
            eprintln!("{e}\n\n{HELP}");
            return ExitCode::from(2);
        }
    };
    if let Some(shards) = options.shards {
        crate::sim::steps::observe();
        crate::sim::large::run(shards, options.seed.unwrap_or(options.from));
        return ExitCode::SUCCESS;
    }
    if options.injected {
        return injected(&options);
    }
    if let Some(count) = options.sample {
        return catch_sample(count, &options);
    }
    let run_of = |seed| Run {
        seed,
        subject: options.subject.unwrap_or(subject_of(seed)),
        tiering: options.tiering,
        bug: options.inject.as_deref(),
    };
    if let Some(seed) = options.seed {
        return one(seed, run_of(seed).subject, &options);
    }
    if let Some(limit) = options.soak {
        let began = Instant::now();
        let seeds = (options.from..u64::MAX).take_while(|_| began.elapsed() < limit);
        return many(seeds.map(run_of), &options);
    }
    let mut seeds: Vec<u64> = options.seeds().collect();
    if let Some(salt) = options.explore {
        explore(&mut seeds, salt);
    }
    let mut runs: Vec<Run> = seeds.into_iter().map(run_of).collect();
    // Start the long runs first, so that no core is idle at the end.
    runs.sort_by_key(|run| {
        !matches!(
            run.subject,
            Subject::Members | Subject::Shapes | Subject::Standby
        )
    });
    many(runs.into_iter(), &options)
}

fn name_of(subject: Subject) -> &'static str {
    match subject {
        Subject::Log => "log",
        Subject::Node => "node",
        Subject::Members => "members",
        Subject::Plain => "plain",
        Subject::Following => "following",
        Subject::Server => "server",
        Subject::Shapes => "shapes",
        Subject::Forwarding => "forwarding",
        Subject::Standby => "standby",
    }
}

/// Runs one seed in this process.
fn one(seed: u64, subject: Subject, options: &Options) -> ExitCode {
    if let Some(mistake) = &options.inject {
        holdfast_raft_log::injected_bugs::inject(mistake);
        holdfast_control::cluster::inject(mistake);
        holdfast_engine::inject(mistake);
    }
    crate::sim::steps::observe();
    let mut plan = Plan::of(seed, subject);
    let needs_tiering = options
        .inject
        .as_deref()
        .is_some_and(|it| TIERING_BUGS.contains(&it));
    if let Some(is_on) = options.tiering.or(needs_tiering.then_some(true)) {
        plan.set_tiering(is_on);
    }
    if options.plan {
        print!("{plan}");
        if subject == Subject::Standby {
            print!("{}", plan.second_site());
        }
    }
    std::thread::spawn(move || {
        let why = watchdog::wait_until_stuck();
        eprintln!("seed {seed} {} UNDECIDED: {why}", name_of(subject));
        std::process::exit(EXIT_UNDECIDED.into());
    });
    let report = crate::sim::run::run(plan);
    if options.history {
        print!("{}", report.record.text());
    }
    let (digest, lines) = report.record.digest();
    let (verdict, status) = if !report.problems.is_empty() {
        ("FAILED", ExitCode::FAILURE)
    } else if !report.undecided.is_empty() {
        ("UNDECIDED", ExitCode::from(EXIT_UNDECIDED))
    } else {
        ("ok", ExitCode::SUCCESS)
    };
    for line in report.problems.iter().chain(&report.undecided) {
        println!("{line}");
    }
    println!(
        "seed {seed} {} {verdict} digest {digest:016x} lines {lines} answered {} undecided {}{} simulated {:.1}s wall {:.2}s cpu {:.2}s",
        name_of(subject),
        report.record.acked(),
        report.undecided.len(),
        report.record.counters(),
        report.simulated.as_secs_f64(),
        report.wall.as_secs_f64(),
        watchdog::cpu_time().as_secs_f64()
    );
    status
}

fn exit_code(passed: bool) -> ExitCode {
    if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn many<'a>(runs: impl Iterator<Item = Run<'a>>, options: &Options) -> ExitCode {
    let total = runs.size_hint().0;
    let began = Instant::now();
    let (mut done, mut simulated) = (0, 0.0);
    let mut failed = Vec::new();
    let mut unreached = Unreached::all();
    runner::execute(runs, options.jobs, |end| {
        done += 1;
        let line = end
            .output
            .lines()
            .rev()
            .find(|l| l.starts_with("seed "))
            .unwrap_or("");
        unreached.note(line);
        simulated += line
            .split("simulated ")
            .nth(1)
            .and_then(|t| t.split('s').next())
            .and_then(|t| t.parse().ok())
            .unwrap_or(0.0);
        if end.outcome == Outcome::Passed {
            println!("{line}");
        } else {
            print!("{}", end.output);
            println!("replay: {}", end.run.replay());
            failed.push(end.run);
        }
        if done % 20 == 0 {
            let of = match total {
                0 => String::new(),
                total => format!(" of {total}"),
            };
            println!(
                "-- {done}{of} runs, {} failed, {:.0}s",
                failed.len(),
                began.elapsed().as_secs_f64()
            );
        }
        ControlFlow::<()>::Continue(())
    });
    let wall = began.elapsed().as_secs_f64();
    println!(
        "{done} runs, {} failed; {:.1} simulated minutes in {:.1} minutes, {:.1} a minute",
        failed.len(),
        simulated / 60.0,
        wall / 60.0,
        simulated / wall.max(0.001)
    );
    for run in &failed {
        println!("replay: {}", run.replay());
    }
    let is_long =
        done >= rare_states::SEEDS_MIN && options.subject.is_none() && options.tiering.is_none();
    if is_long && !unreached.0.is_empty() {
        println!("FAILED: no seed reached {}", unreached.0.join(", "));
        return ExitCode::FAILURE;
    }
    exit_code(failed.is_empty())
}

/// At least one seed in this many must catch each injected bug.
const CAUGHT_BY: usize = 8;

fn runs_with<'a>(
    bug: &'a str,
    subject: Subject,
    options: &Options,
) -> impl Iterator<Item = Run<'a>> {
    options.seeds().map(move |seed| Run {
        seed,
        subject,
        tiering: options.tiering,
        bug: Some(bug),
    })
}

/// Injects each bug and counts the seeds that catch it.
fn injected(options: &Options) -> ExitCode {
    let mut passed = true;
    let seeds = options.seeds().count();
    for (bug, subject) in options.bugs() {
        let mut caught: Vec<u64> = Vec::new();
        runner::execute(runs_with(bug, subject, options), options.jobs, |end| {
            if end.outcome == Outcome::Failed {
                caught.push(end.run.seed);
            }
            ControlFlow::<()>::Continue(())
        });
        let first = caught.iter().min().map_or("-".to_string(), u64::to_string);
        println!(
            "{bug:<24} {:<5} caught by {:>3} of {seeds} seeds, first {first}",
            name_of(subject),
            caught.len(),
        );
        passed &= caught.len() >= seeds.div_ceil(CAUGHT_BY);
    }
    exit_code(passed)
}

/// Injects each bug of a sample and runs seeds until one catches it.
fn catch_sample(count: usize, options: &Options) -> ExitCode {
    let mut passed = true;
    println!("cargo sim --sample {count} --rotation {}", options.rotation);
    for &(bug, subject) in sample(&options.bugs(), count, options.rotation) {
        let (began, mut undecided) = (Instant::now(), 0);
        let runs = runs_with(bug, subject, options);
        let caught = runner::execute(runs, options.jobs, |end| {
            undecided += usize::from(end.outcome == Outcome::Undecided);
            match end.outcome {
                Outcome::Failed => ControlFlow::Break(end.run),
                Outcome::Passed | Outcome::Undecided => ControlFlow::Continue(()),
            }
        });
        match caught {
            Some(run) => println!("caught in {:.0?}: {}", began.elapsed(), run.replay()),
            None => println!(
                "MISSED: {bug} ({}) by all seeds in {:?}; {undecided} undecided",
                name_of(subject),
                options.seeds()
            ),
        }
        passed &= caught.is_some();
    }
    exit_code(passed)
}
