use super::*;

#[test]
fn plans_are_deterministic_and_differ_by_seed() {
    let text = |seed| Plan::of(seed, Subject::Node).to_string();
    assert_eq!(text(7), text(7));
    assert_ne!(text(7), text(8));
}

#[test]
fn slots_migrate_unless_an_operator_moves_them_by_hand() {
    let plans = (0..200).map(|seed| Plan::of(seed, Subject::Node));
    let (by_hand, others): (Vec<Plan>, Vec<Plan>) = plans.partition(|plan| plan.moves_by_hand);
    let is_migration = |(_, fault): &&(u64, Fault)| matches!(fault, Fault::Migrate { .. });
    let count = |plan: &Plan| plan.faults.iter().filter(is_migration).count();
    assert!(by_hand.len() > 40 && others.iter().all(|plan| count(plan) >= 2));
}

#[test]
fn every_kind_of_fault_is_drawn_and_names_nodes_that_exist() {
    let mut kinds = std::collections::BTreeSet::new();
    for seed in 0..200 {
        for subject in [
            Subject::Log,
            Subject::Node,
            Subject::Members,
            Subject::Plain,
            Subject::Following,
            Subject::Server,
            Subject::Shapes,
        ] {
            let plan = Plan::of(seed, subject);
            assert!(!plan.faults.is_empty() && plan.faults.is_sorted_by_key(|f| f.0));
            for (_, fault) in &plan.faults {
                let word = fault.to_string();
                kinds.insert(word.split(' ').next().unwrap_or_default().to_string());
                if let Fault::OneWay { from, to, .. } = fault {
                    assert!(from != to && *from < plan.nodes() && *to < plan.nodes());
                }
            }
        }
    }
    assert_eq!(kinds.len(), 20, "{kinds:?}");
}

#[test]
fn disk_loss_usually_follows_a_fault_free_period() {
    let plans = (0..200).map(|seed| Plan::of(seed, Subject::Log));
    // Measure the time from the fault that precedes the disk loss, which normally takes down
    // one data node, to the loss itself.
    let quiet_us = |plan: Plan| {
        let is_loss = |(_, fault): &(u64, Fault)| matches!(fault, Fault::Lose { .. });
        let lost = plan.faults.iter().position(is_loss)?;
        let before = plan.faults.get(lost.checked_sub(1)?)?;
        Some(plan.faults[lost].0 - before.0)
    };
    let times = plans.filter(|plan| plan.witness).filter_map(quiet_us);
    let times: Vec<u64> = times.collect();
    let quiet = times.iter().filter(|us| **us > 2_000_000).count();
    assert!(times.len() > 50 && quiet * 2 > times.len());
}

#[test]
fn faults_are_short_when_all_failovers_are_planned() {
    let plans = (0..200).map(|seed| Plan::of(seed, Subject::Plain));
    let planned: Vec<Plan> = plans.filter(|plan| !plan.elects).collect();
    let has = |plan: &Plan, is_it: fn(&Fault) -> bool| plan.faults.iter().any(|(_, f)| is_it(f));
    let fails_over = |plan: &Plan| has(plan, |fault| matches!(fault, Fault::Failover { .. }));
    let migrates = |plan: &Plan| has(plan, |fault| matches!(fault, Fault::Migrate { .. }));
    let counts = [
        planned.iter().filter(|plan| fails_over(plan)).count(),
        planned.iter().filter(|plan| migrates(plan)).count(),
    ];
    assert!(planned.len() > 20 && counts.iter().all(|count| count * 2 > planned.len()));
    for plan in planned {
        assert!(plan.logs && (plan.shards, plan.data_nodes) == (3, 3));
        assert!(!(plan.has_outages && (fails_over(&plan) || plan.moves_by_hand)));
        for (_, fault) in &plan.faults {
            assert!(!matches!(fault, Fault::Crash { down_us, .. } if *down_us > 600_000));
        }
    }
}

#[test]
fn a_third_of_the_runs_with_whole_nodes_have_tiering() {
    let count = |subject| {
        (0..300)
            .filter_map(|seed| Plan::of(seed, subject).tiering)
            .count()
    };
    assert!((70..130).contains(&count(Subject::Forwarding)));
    assert_eq!(count(Subject::Log), 0);
}
