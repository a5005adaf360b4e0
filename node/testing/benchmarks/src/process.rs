//! Process statistics read from `/proc`, and the cleanup of child processes.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

/// Parses the user and system CPU times from the contents of a `stat` file.
fn times(stat: &str) -> [Duration; 2] {
    // The parenthesized process name may contain spaces. utime and stime are the 12th and 13th
    // fields after it.
    let (_, rest) = stat.rsplit_once(')').expect("a name in parentheses");
    let mut fields = rest.split_ascii_whitespace().skip(11);
    // USER_HZ is 100 on every Linux target that Rust supports.
    [(); 2].map(|()| {
        let ticks = fields.next().and_then(|field| field.parse::<u64>().ok());
        Duration::from_millis(ticks.expect("a number") * 10)
    })
}

/// Returns the user plus system CPU time that the process has used.
pub fn cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
    times(&stat).iter().sum()
}

/// Cumulative statistics of a thread.
#[derive(Clone, Copy, Debug, Default)]
pub struct Thread {
    pub user: Duration,
    pub system: Duration,
    /// Number of voluntary context switches.
    pub sleeps: u64,
}

impl Thread {
    /// User and system microseconds and the number of sleeps since `before`, each per request.
    pub fn per_request(&self, before: Option<&Thread>, requests: u64) -> [f64; 3] {
        let before = before.copied().unwrap_or_default();
        [
            self.user.saturating_sub(before.user).as_secs_f64() * 1e6,
            self.system.saturating_sub(before.system).as_secs_f64() * 1e6,
            self.sleeps.saturating_sub(before.sleeps) as f64,
        ]
        .map(|total| total / requests.max(1) as f64)
    }
}

/// Returns a process's thread statistics by thread name, summing threads that share a name.
pub fn threads(pid: u32) -> BTreeMap<String, Thread> {
    let mut threads: BTreeMap<String, Thread> = BTreeMap::new();
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the process runs");
    for task in tasks.flatten() {
        let read = |file: &str| std::fs::read_to_string(task.path().join(file));
        // The thread may have just exited.
        let (Ok(stat), Ok(status)) = (read("stat"), read("status")) else {
            continue;
        };
        let field = |name: &str| {
            let value = status.lines().find_map(|line| line.strip_prefix(name));
            value.expect("every thread has it").trim()
        };
        let sleeps = field("voluntary_ctxt_switches:").parse::<u64>();
        let [user, system] = times(&stat);
        let thread = threads.entry(field("Name:").to_owned()).or_default();
        thread.user += user;
        thread.system += system;
        thread.sleeps += sleeps.expect("a number");
    }
    threads
}

/// Returns the proportional set size (PSS) of a process and its children, which counts shared pages
/// only once.
pub fn proportional_bytes(pid: u32) -> u64 {
    let children = format!("/proc/{pid}/task/{pid}/children");
    let children = std::fs::read_to_string(children).unwrap_or_default();
    let all = children
        .split_ascii_whitespace()
        .filter_map(|c| c.parse().ok())
        .chain([pid]);
    all.filter_map(|pid: u32| {
        let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
        let line = rollup.lines().find_map(|l| l.strip_prefix("Pss:"))?;
        line.split_ascii_whitespace().next()?.parse::<u64>().ok()
    })
    .sum::<u64>()
        * 1024
}

/// Returns the resident set size in bytes.
pub fn resident_bytes(pid: u32) -> u64 {
    holdfast_bench::server::resident_bytes(pid).expect("the process runs")
}

/// Returns the part of a process's resident memory that no file backs.
pub fn anonymous_bytes(pid: u32) -> u64 {
    status_bytes(pid, "RssAnon:").expect("the process runs")
}

/// Returns the highest resident set size so far, or `None` once the process has exited.
pub fn peak_bytes(pid: u32) -> Option<u64> {
    status_bytes(pid, "VmHWM:")
}

fn status_bytes(pid: u32, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let mut words = status.split_whitespace().skip_while(|it| *it != field);
    Some(words.nth(1)?.parse::<u64>().ok()? * 1024)
}

/// Makes a panic kill this program's child processes and exit. Release builds abort on a panic, so
/// no destructor would stop the servers.
pub fn kill_all_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        let parent = format!("\nPPid:\t{}\n", std::process::id());
        let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let children = processes.filter(|it| {
            std::fs::read_to_string(it.path().join("status")).is_ok_and(|it| it.contains(&parent))
        });
        let pids: Vec<_> = children.map(|it| it.file_name()).collect();
        if !pids.is_empty()
            && let Err(error) = Command::new("kill").arg("-9").args(&pids).status()
        {
            eprintln!("cannot kill the servers {pids:?}: {error}");
        }
        std::process::exit(1);
    }));
}
