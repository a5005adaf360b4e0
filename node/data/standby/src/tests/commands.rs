//! Interrupts each command at every step, and checks refusals and encodings.

use super::{Shard, Sites, create};
use crate::plan::{self, Step, Wait};
use crate::{Action, Pairing, Report, Request, Role, Wire};

#[test]
fn an_interrupted_copy_resumes() {
    for steps in 0..12 {
        for (mut sites, replace) in [(Sites::unpaired(), false), (Sites::paired(), true)] {
            sites.run_for(steps, 1, create(2, replace)).unwrap();
            sites.run(1, create(3, false)).unwrap();
            assert!(sites.is_led_by(0));
            assert_eq!(sites.run_for(1, 1, create(4, false)), Ok(true));
        }
    }
}

#[test]
fn an_unsuitable_target_is_refused_before_any_change() {
    let check = |mut sites: Sites, to, expected: &str| {
        let error = sites.run_for(1, to, create(2, false)).unwrap_err();
        assert!(error.0.contains(expected), "{error}");
    };
    let mut sites = Sites::unpaired();
    sites.0[1][1].writes = 1;
    check(sites.clone(), 1, "has data");
    sites.0[1].pop();
    check(sites.clone(), 1, "Add a shard");
    check(sites, 0, "same number");
    let mut sites = Sites::paired();
    check(sites.clone(), 0, "not a source");
    sites.0[1] = vec![Shard::new(30, &[]), Shard::new(31, &[])];
    check(sites, 1, "another deployment");
}

#[test]
fn shards_are_added_and_removed_without_a_new_copy() {
    for steps in 0..20 {
        let mut sites = Sites::paired();
        sites.0[0].push(Shard::new(1, &[]));
        sites.0[1].push(Shard::new(2, &[]));
        sites.run_for(steps, 1, create(2, false)).unwrap();
        let mut promoted = sites.clone();
        promoted.run(1, |_, to| plan::promote(&[], to)).unwrap();
        promoted.run(0, create(3, false)).unwrap();
        assert!(promoted.is_led_by(1));
        sites.run(1, create(3, false)).unwrap();
        sites.run(1, plan::switchover).unwrap();
        assert!(sites.is_led_by(1));
        sites.0[1].pop();
        sites.run(0, create(4, false)).unwrap();
        assert_eq!(sites.0[0].pop().unwrap().pairing, None);
        sites.run(0, plan::switchover).unwrap();
        assert_eq!(sites.0[0][0].pairing.as_ref().unwrap().copy, 1);
    }
}

#[test]
fn either_site_can_be_promoted_during_a_switchover_and_the_other_rejoins() {
    for (steps, to) in (0..8).flat_map(|it| [(it, 0), (it, 1)]) {
        for interrupted in 0..8 {
            let mut sites = Sites::paired();
            sites.run_for(steps, 1, plan::switchover).unwrap();
            sites.run(to, |_, to| plan::promote(&[], to)).unwrap();
            sites
                .run_for(interrupted, 1 - to, create(2, false))
                .unwrap();
            sites.run(1 - to, create(3, false)).unwrap();
            assert!(sites.is_led_by(to), "{sites:#?}");
        }
    }
}

#[test]
fn a_promotion_fences_the_source_at_the_fork() {
    let mut sites = Sites::paired();
    let fork = sites.0[1][0].role().position();
    sites.run(1, plan::promote).unwrap();
    let by = sites.0[1][0].pairing.as_ref().unwrap().generation;
    assert_eq!(sites.0[0][0].role(), Role::Fenced { fork, by });
    assert!(sites.run(0, plan::switchover).is_err());
}

#[test]
fn a_promotion_supersedes_a_copy_that_the_lost_site_had_begun() {
    for (steps, is_fenced) in (0..3).flat_map(|it| [(it, false), (it, true)]) {
        let mut sites = Sites::paired();
        if is_fenced {
            sites.run(1, plan::promote).unwrap();
        }
        let kept = usize::from(!is_fenced);
        sites.run_for(steps, kept, create(2, true)).unwrap();
        sites.run(kept, |_, to| plan::promote(&[], to)).unwrap();
        for (own, lost) in sites.0[kept].iter().zip(&sites.0[1 - kept]) {
            let [own, lost] = [own, lost].map(|it| it.pairing.as_ref().unwrap());
            assert_eq!(own.react(lost), None);
            let action = lost.react(own).map(|it| it.action);
            assert!(matches!(action, Some(Action::Fence { .. })), "{sites:#?}");
        }
    }
}

#[test]
fn mirrored_entries_are_not_unshipped_if_both_sites_are_promoted() {
    let mut sites = Sites::paired();
    sites.run(1, plan::switchover).unwrap();
    sites.run(0, |_, to| plan::promote(&[], to)).unwrap();
    let Role::Source { since, .. } = sites.0[0][0].role() else {
        panic!("{sites:#?}");
    };
    sites.run(1, plan::promote).unwrap();
    let role = sites.0[0][0].role();
    assert!(
        matches!(role, Role::Fenced { fork, .. } if fork == Some(since)),
        "{role:?}"
    );
}

#[test]
fn a_promotion_fences_a_source_of_the_same_generation() {
    let mut sites = Sites::paired();
    for shard in &mut sites.0[0] {
        let demote = shard.pairing.as_ref().unwrap().change(Action::Demote);
        shard.apply(&demote).unwrap();
    }
    for site in [0, 1] {
        sites.run(site, |_, to| plan::promote(&[], to)).unwrap();
    }
    let [first, second] = [0, 1].map(|site| sites.0[site][0].pairing.as_ref().unwrap());
    assert!(first.conflicts_with(second));
    sites.run(1, plan::promote).unwrap();
    for (fenced, source) in sites.0[0].iter().zip(&sites.0[1]) {
        assert!(matches!(fenced.role(), Role::Fenced { .. }), "{sites:#?}");
        assert!(source.role().is_source());
    }
}

#[test]
fn an_incomplete_standby_can_only_be_removed() {
    let mut sites = Sites::unpaired();
    sites.run_for(6, 1, create(1, false)).unwrap();
    assert!(sites.run(1, plan::promote).is_err());
    assert!(sites.run(1, plan::switchover).is_err());
    for site in [0, 1] {
        sites.run(site, |_, it| plan::remove(it)).unwrap();
    }
    assert_eq!(sites, Sites::unpaired());
}

#[test]
fn writes_continue_until_the_standby_is_ready() {
    let sites = Sites::paired();
    let check = |change: fn(&mut Report), wait| {
        let mut to = sites.reports(1);
        change(&mut to[0]);
        assert_eq!(
            plan::switchover(&sites.reports(0), &to),
            Ok(Step::Wait(wait))
        );
    };
    check(|it| it.lag_ms = None, Wait::Lag);
    check(|it| it.settings_digest = Some(2), Wait::Settings);
    check(|it| it.is_leader = false, Wait::Leader);
}

#[test]
fn encodings_are_stable_and_truncation_is_detected() {
    let shard = Sites::paired().0[1].remove(0);
    let pairing = shard.pairing.clone().unwrap();
    let one = &1u64.to_le_bytes()[..];
    let change = pairing.change(Action::Promote { index: 1 });
    assert_eq!(change.encode(), [&[1], one, one, &[7], one].concat());
    let role = [&[2, 2][..], &[10; 20], &[0; 12], &[255; 4], &[0; 8]].concat();
    let pairs = [10, 11]
        .map(|it| [[it + 10; 20], [it; 20]].concat())
        .concat();
    let terms = [one, &[1; 32], &[2, 0, 0, 0], &pairs, &[0; 5]].concat();
    let bytes = [
        &[1][..],
        one,
        one,
        one,
        &role,
        &[0],
        &[10; 20],
        &terms,
        &[0; 8],
    ]
    .concat();
    assert_eq!(pairing.encode(), bytes);
    assert!((0..bytes.len()).all(|len| Pairing::decode(&bytes[..len]).is_err()));
    let request = Request::Hello(Box::new(shard.report()));
    let args = request.to_args();
    assert!(Request::parse(&[&args[2], &args[3]]).unwrap() == request);
}

#[test]
fn links_can_log_in_while_the_key_is_replaced() {
    for (first, second) in (0..16).flat_map(|a| (0..20).map(move |b| (a, b))) {
        let mut sites = Sites::paired();
        sites.0[0].push(Shard::new(1, &[]));
        sites.0[1].push(Shard::new(2, &[]));
        sites.run_for(first, 1, create(2, false)).unwrap();
        sites.run_for(second, 1, create(3, false)).unwrap();
        let old = sites
            .0
            .iter()
            .flat_map(|it| &it[..2])
            .flat_map(|it| &it.pairing);
        for own in old.clone() {
            assert!(
                old.clone()
                    .all(|it| it.keys().any(|key| *key == own.terms.key))
            );
            assert!(own.redacted().keys().all(|it| it.secret == [0; 32]));
        }
        sites.run(1, create(4, false)).unwrap();
        let mut pairings = sites.0.iter().flatten().flat_map(|it| &it.pairing);
        assert!(sites.is_led_by(0) && pairings.all(|it| it.admitted.is_empty()));
    }
}

#[test]
fn a_revoked_demotion_has_no_effect_whenever_it_arrives() {
    for steps in 0..6 {
        let mut sites = Sites::paired();
        let demote = sites.0[0][1]
            .pairing
            .as_ref()
            .unwrap()
            .change(Action::Demote);
        let revoke = |from: &[Report], to: &[Report]| plan::revoke(from, to, demote.generation);
        let is_done = sites.run_for(steps, 1, revoke).unwrap();
        assert!(sites.0[0][1].apply(&demote).is_err() || !is_done);
        sites.run(1, revoke).unwrap();
        assert!(sites.is_led_by(0));
    }
}

#[test]
fn a_spare_node_needs_no_counterpart() {
    let mut sites = Sites::unpaired();
    sites.0[0].push(Shard::new(1, &[]));
    sites.run(1, create(1, false)).unwrap();
    sites.run(1, plan::switchover).unwrap();
    assert_eq!(sites.0[0].pop().unwrap().pairing, None);
    assert!(sites.is_led_by(1));
}
