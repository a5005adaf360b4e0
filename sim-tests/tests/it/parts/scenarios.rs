//! Runs whole nodes through situations that few seeds reach.

use holdfast_sim_tests::plan::{Change, Fault, Plan, PlannedChange, Rot, Subject, Target, When};
use holdfast_sim_tests::sim::run::run;

/// Returns the first suitable plan, without its faults and most of its clients.
fn quiet_plan(subject: Subject, is_suitable: impl Fn(&Plan) -> bool) -> Plan {
    let mut plans = (1..).map(|seed| Plan::of(seed, subject));
    let plan = plans.find(|it| is_suitable(it) && !it.reads_log() && !it.reads_at_replicas());
    Plan {
        faults: Vec::new(),
        clients: 1,
        unchecked: 0,
        moves_by_hand: false,
        eviction: None,
        tiering: None,
        ..plan.expect("a plan")
    }
}

/// Returns the history of a plan, which must pass.
fn history(plan: Plan) -> String {
    let report = run(plan);
    assert_eq!((report.problems, report.undecided), (vec![], vec![]));
    report.record.text()
}

#[test]
fn a_file_that_is_damaged_during_startup_is_repaired() {
    let mut plan = quiet_plan(Subject::Server, |it| !it.is_upgraded() && !it.searches());
    (plan.chaos_us, plan.sync_us) = (18_000_000, (1_000, 2_000));
    for n in 0..6 {
        let rot = Rot {
            deletes: false,
            node: 1,
            target: [Target::Segment, Target::Snapshot][n as usize % 2],
            when: When::Starting { syncs: n + 1 },
            zeroes_sector: false,
            which: n,
        };
        plan.faults.push(((n + 3) * 2_000_000, Fault::Rot(rot)));
    }
    assert_eq!(history(plan).matches("damaged n1").count(), 6);
}

/// The index is created while the first shard is lost, and the second is then given up as well.
#[test]
fn an_index_may_be_lost_with_the_only_shard_that_has_it() {
    let give_up = PlannedChange {
        after_us: 0,
        change: Change::GiveUp,
        which: 0,
    };
    // The run's timing decides whether the index is lost. Every run must pass either way.
    let mut seed = 0;
    let is_lost = (0..10).any(|_| {
        let mut plan = quiet_plan(Subject::Members, |it| it.searches() && it.seed > seed);
        seed = plan.seed;
        (plan.chaos_us, plan.changes) = (30_000_000, vec![give_up; 2]);
        history(plan).matches("creates the index").count() == 2
    });
    assert!(is_lost, "no run has lost the index");
}
