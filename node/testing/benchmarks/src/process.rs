//! What the kernel knows about a process.

use std::collections::BTreeMap;
use std::time::Duration;

/// Processor time so far, user and system, as a file `stat` says.
fn times(stat: &str) -> [Duration; 2] {
    // The name, in parentheses, may hold blanks; utime and stime are the 12th and 13th field behind it.
    let (_, rest) = stat.rsplit_once(')').expect("a name in parentheses");
    let mut fields = rest.split_ascii_whitespace().skip(11);
    // USER_HZ is 100 on every Linux that Rust runs on.
    [(); 2].map(|()| {
        let ticks = fields.next().and_then(|field| field.parse::<u64>().ok());
        Duration::from_millis(ticks.expect("a number") * 10)
    })
}

/// Processor time used so far, user and system.
pub fn cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
    times(&stat).iter().sum()
}

/// What a thread has done so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Thread {
    pub user: Duration,
    pub system: Duration,
    /// How often it has waited for something, and so was woken up.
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

/// The threads of a process, by name. Those of one name are added up.
pub fn threads(pid: u32) -> BTreeMap<String, Thread> {
    let mut threads: BTreeMap<String, Thread> = BTreeMap::new();
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the process runs");
    for task in tasks.flatten() {
        let read = |file: &str| std::fs::read_to_string(task.path().join(file));
        // It may just have ended.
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

/// Memory of a process and its children, without what they share being counted twice.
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

/// Resident memory in bytes.
pub fn resident_bytes(pid: u32) -> u64 {
    holdfast_bench::server::resident_bytes(pid).expect("the process runs")
}
