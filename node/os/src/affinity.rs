//! CPU affinity of the server's threads, as set by `server-cpulist` and related directives.

use holdfast_config::Config;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::sync::OnceLock;

/// A group of threads whose affinity is set by one directive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// `server-cpulist`: threads that serve clients.
    Server,
    /// `bio-cpulist`: background threads.
    Beside,
    /// `bgsave-cpulist`: threads that write data files.
    Save,
}

/// The CPU set of each [`Part`]. Unset if no CPU list is configured.
static CPU_SETS: OnceLock<[CpuSet; 3]> = OnceLock::new();

/// Reads the CPU list directives. Must be called before other threads are spawned.
pub fn prepare(config: &Config) {
    let names = ["server", "bio", "bgsave"].map(|it| format!("{it}-cpulist"));
    if names.iter().all(|name| config.get(name).is_empty()) {
        return;
    }
    // A group without a list gets the process's full CPU set, rather than inheriting the affinity
    // of the thread that spawned it.
    let Ok(all) = sched_getaffinity(None) else {
        return;
    };
    let places = names.map(|name| match config.get(&name) {
        "" => all,
        list => cpus(list).unwrap_or_else(|| {
            tracing::warn!("'{name}' has no effect: '{list}' is not a CPU list, such as 0-7:2,9");
            all
        }),
    });
    let _ = CPU_SETS.set(places);
}

/// Pins the calling thread to the CPUs of `part`. Threads that it spawns inherit the affinity.
pub fn join(part: Part) {
    if let Some(places) = CPU_SETS.get()
        && let Err(error) = sched_setaffinity(None, &places[part as usize])
    {
        tracing::warn!(
            "The threads of '{part:?}' could not be pinned to the configured CPUs: {error}"
        );
    }
}

/// Parses a comma-separated list of items such as `8`, `0-3` and `0-7:2`.
fn cpus(list: &str) -> Option<CpuSet> {
    let mut set = CpuSet::new();
    for item in list.split(',') {
        let (range, step) = item.split_once(':').unwrap_or((item, "1"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let number = |text: &str| text.trim().parse::<usize>().ok();
        let (first, last, step) = (number(first)?, number(last)?, number(step)?);
        if first > last || last >= CpuSet::MAX_CPU || step == 0 {
            return None;
        }
        (first..=last).step_by(step).for_each(|cpu| set.set(cpu));
    }
    Some(set)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_taskset_cpu_lists() {
        for (list, expected) in [
            ("1", Some(&[1][..])),
            ("0-3", Some(&[0, 1, 2, 3])),
            ("0-7:3,9", Some(&[0, 3, 6, 9])),
            ("3-1", None),
            ("0-3:0", None),
            ("100000", None),
            ("a", None),
            ("", None),
        ] {
            let found = cpus(list).map(|set| {
                (0..CpuSet::MAX_CPU)
                    .filter(|n| set.is_set(*n))
                    .collect::<Vec<_>>()
            });
            assert_eq!(found.as_deref(), expected, "{list}");
        }
    }
}
