//! `server-cpulist` and its kind: on which processors the parts of the server run.

use holdfast_config::Config;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::sync::OnceLock;

/// Some threads of the server, named by their directive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// `server-cpulist`: those that serve clients.
    Server,
    /// `bio-cpulist`: those beside them.
    Beside,
    /// `bgsave-cpulist`: those that write files of the data.
    Save,
}

/// Where each [`Part`] runs. Not set if the configuration says nothing of that.
static PLACES: OnceLock<[CpuSet; 3]> = OnceLock::new();

/// Reads the directives. To be called before other threads are started.
pub fn prepare(config: &Config) {
    let names = ["server", "bio", "bgsave"].map(|it| format!("{it}-cpulist"));
    if names.iter().all(|name| config.get(name).is_empty()) {
        return;
    }
    // A part without a list runs wherever this process may. Otherwise it would have its creator's.
    let Ok(all) = sched_getaffinity(None) else {
        return;
    };
    let places = names.map(|name| match config.get(&name) {
        "" => all,
        list => cpus(list).unwrap_or_else(|| {
            tracing::warn!(
                "'{name}' has no effect: '{list}' is no list of processors, such as 0-7:2,9"
            );
            all
        }),
    });
    let _ = PLACES.set(places);
}

/// The calling thread belongs to this part from now on, and so do those that it starts.
pub fn join(part: Part) {
    if let Some(places) = PLACES.get()
        && let Err(error) = sched_setaffinity(None, &places[part as usize])
    {
        tracing::warn!(
            "The threads of '{part:?}' run on other processors than configured: {error}"
        );
    }
}

/// `8`, `0-3` and `0-7:2`, with commas between them.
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
    fn lists_are_those_of_taskset() {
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
