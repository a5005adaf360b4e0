//! End-to-end tests of the simulator binary: a seed produces the same history in every process, and
//! the exit status reports the verdict. Run by `cargo sim-test`, in simulator builds only.

use holdfast_sim_tests::plan::{Logins, Plan, Subject, UpgradeStep};
use std::process::Command;
use std::thread;

/// Runs the simulator. Returns its standard output, after checking its exit status.
#[track_caller]
fn sim(args: &str, expected_status: i32) -> String {
    let out = Command::new(env!("CARGO_BIN_EXE_sim"))
        .args(args.split(' '))
        .output()
        .expect("the simulator runs");
    let text = String::from_utf8(out.stdout).expect("the output is text");
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(
        out.status.code(),
        Some(expected_status),
        "cargo sim {args}\n{}\n{}",
        lines[lines.len().saturating_sub(40)..].join("\n"),
        String::from_utf8_lossy(&out.stderr)
    );
    text
}

/// Returns the history of a seed, which must pass.
fn history(seed: u64, subject: &str) -> String {
    let text = sim(&format!("--seed {seed} --subject {subject} --history"), 0);
    // The output ends with the wall time, which differs between runs.
    text.rsplit_once(" wall ")
        .map(|(history, _)| history.to_string())
        .expect("a run that ends with a summary")
}

/// Runs a seed in two concurrent processes, asserts that the histories are identical, and returns
/// the history.
fn replayed(seed: u64, subject: &str) -> String {
    let copy = subject.to_owned();
    let other = thread::spawn(move || history(seed, &copy));
    let (a, b) = (history(seed, subject), other.join().expect("a history"));
    let differs = a.lines().zip(b.lines()).find(|(a, b)| a != b);
    assert!(a == b, "{subject} seed {seed}: {differs:?}");
    let lines = a.lines().count();
    assert!(lines > 100, "{subject} seed {seed}: only {lines} lines");
    a
}

#[test]
fn same_seed_same_history() {
    for subject in ["log", "node", "plain", "following", "server"] {
        assert_ne!(replayed(3, subject), replayed(4, subject));
    }
    // These runs are several times as long.
    replayed(3, "members");
    replayed(3, "shapes");
    replayed(3, "standby");
}

#[test]
fn memory_limits_logins_and_upgrades_take_effect_and_replay() {
    for (subject, name, logins) in [
        (Subject::Node, "node", Logins::Users),
        (Subject::Server, "server", Logins::Password),
    ] {
        let has_all = |seed: &u64| {
            let plan = Plan::of(*seed, subject);
            let mut steps = plan.upgrade.iter().flat_map(|it| &it.steps);
            let rolls_back = steps.any(|it| matches!(it, UpgradeStep::RollBack(_)));
            // Many faults could keep the clients from writing.
            rolls_back
                && plan.eviction.is_some()
                && plan.logins == Some(logins)
                && plan.faults.len() < 10
        };
        let history = replayed(
            (1..).find(has_all).expect("a seed"),
            &format!("{name} --tiering off"),
        );
        let summary = history.lines().last().expect("a summary");
        for counter in
            "evictions oom_refusals logins auth_refusals rollbacks finalizations".split(' ')
        {
            assert!(
                summary.contains(&format!(" {counter}=")),
                "no {counter}: {summary}"
            );
        }
    }
}

#[test]
fn tiering_takes_effect_and_replays() {
    let is_suitable = |seed: &u64| {
        let plan = Plan::of(*seed, Subject::Server);
        plan.tiering.is_some_and(|it| it.has_rot) && plan.faults.len() < 10 && plan.unchecked == 0
    };
    let history = replayed((1..).find(is_suitable).expect("a seed"), "server");
    let summary = history.lines().last().expect("a summary");
    for counter in [
        " spilled_values=",
        " async_reads=",
        " segments_in_key_files=",
    ] {
        assert!(summary.contains(counter), "no{counter} in {summary}");
    }
    assert!(history.contains(" rots at "));
}

#[test]
fn a_cluster_forms_and_survives_the_loss_of_a_zone() {
    sim("--shards 4", 0);
}

#[test]
fn a_caught_bug_fails_the_run_and_its_replay() {
    let report = sim("--sample 1 --rotation 1 --subject log", 0);
    let caught = report.lines().find(|line| line.starts_with("caught"));
    let replay = caught.and_then(|line| line.split_once("cargo sim "));
    let (_, args) = replay.unwrap_or_else(|| panic!("{report}"));
    assert!(args.contains("--plant"), "{args}");
    let batch = sim(&args.replace("--seed", "--seeds 1 --from"), 1);
    assert!(batch.contains(" FAILED "), "{batch}");
    assert!(
        batch.ends_with(&format!("replay: cargo sim {args}\n")),
        "{batch}"
    );
}

#[test]
fn a_bug_that_no_seed_catches_fails_the_sample() {
    assert!(sim("--sample 1 --seeds 0", 1).contains("MISSED"));
}

#[test]
fn an_unknown_bug_is_refused() {
    sim("--seed 1 --plant no_such_bug", 2);
}
