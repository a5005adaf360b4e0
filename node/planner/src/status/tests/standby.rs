//! The status of a source and of its standby.

use super::*;

fn paired(role: &str, edit: fn(&mut StandbyLink)) -> World {
    let good = StandbyLink {
        role: role.into(),
        lag_ms: Some(40),
        other_site: Some("far:1".into()),
        ..StandbyLink::default()
    };
    let mut edited = good.clone();
    edit(&mut edited);
    cluster()
        .with("a1", |it| it.logs[0].standby = Some(edited.clone()))
        .with("b2", |it| it.logs[0].standby = Some(good.clone()))
}

#[test]
fn only_a_link_with_verified_progress_is_healthy() {
    let lag = |world, verdict, kind| check(world, verdict, kind).standby.unwrap().lag_ms;
    for role in ["source", "standby"] {
        assert_eq!(
            lag(paired(role, |it| it.lag_ms = Some(90)), Healthy, ""),
            Some(90)
        );
        assert_eq!(
            lag(
                paired(role, |it| it.lag_ms = None),
                AtRisk,
                "standby_behind"
            ),
            None
        );
        let partial = paired(role, |_| ()).with("a1", |it| it.logs[0].standby = None);
        assert_eq!(lag(partial, AtRisk, "standby_missing"), None);
        check(
            paired(role, |it| it.lag_ms = Some(11_000)),
            AtRisk,
            "standby_behind",
        );
        check(
            paired(role, |it| it.problem = Some("new".into())),
            AtRisk,
            "standby_link",
        );
        check(
            paired(role, |it| it.is_copying = true),
            AtRisk,
            "standby_copying",
        );
        check(
            paired(role, |it| it.is_stopped = true),
            AtRisk,
            "standby_stopped",
        );
    }
}

#[test]
fn a_standby_reports_that_its_source_takes_no_writes() {
    let world = paired("standby", |it| it.problem = Some("source_demoted".into()));
    check(world, NotServing, "standby_switching");
}

#[test]
fn a_link_problem_does_not_hide_an_incomplete_copy() {
    for role in ["source", "standby"] {
        let world = paired(role, |it| {
            (it.is_copying, it.problem) = (true, Some("unreachable".into()));
        });
        check(world, AtRisk, "standby_copying standby_link");
    }
}

#[test]
fn both_sites_advise_saving_the_writes_of_a_fenced_site() {
    let fenced = check(paired("fenced", |_| ()), NotServing, "standby_fenced");
    assert!(fenced.headline.contains("rejects all writes"));
    let own = fenced.shards[0].primary.as_ref().unwrap();
    let command = format!("--from far:1 --to {own} --save-dir unshipped");
    assert!(
        fenced
            .problems
            .iter()
            .any(|it| it.remedy.ends_with(&command))
    );
    let promoted = paired("source", |it| {
        (it.problem, it.is_peer_fenced) = (Some("gap".into()), true);
    });
    let remedy = |world| {
        check(world, AtRisk, "standby_link")
            .problems
            .remove(0)
            .remedy
    };
    assert!(remedy(promoted).ends_with("--to far:1 --save-dir unshipped"));
    let ahead = paired("source", |it| it.problem = Some("gap".into()));
    assert!(remedy(ahead).ends_with("--to far:1 --replace"));
}

#[test]
fn an_unfinished_switchover_is_an_outage() {
    check(paired("demoted", |_| ()), NotServing, "standby_switching");
    let status = check(
        paired("standby", |it| it.role = "source".into()),
        NotServing,
        "standby_switching",
    );
    assert_eq!(status.standby.unwrap().role, "mixed");
}

#[test]
fn remedies_name_an_address_of_the_site() {
    let rejected = paired("source", |it| it.problem = Some("rejected".into()));
    let demoted = paired("demoted", |_| ());
    for (status, command) in [
        (check(rejected, AtRisk, "standby_link"), "remove --node"),
        (
            check(demoted, NotServing, "standby_switching"),
            "switchover --to",
        ),
    ] {
        let own = status.shards[0].primary.as_ref().unwrap();
        assert!(
            status.problems[0]
                .remedy
                .ends_with(&format!("{command} {own}"))
        );
    }
}
