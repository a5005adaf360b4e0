use super::Goal::{MoveBack, MoveIn, RemoveNew, RemoveOld};
use super::*;

/// The old primaries `p0` and `p1`, their replicas `r0` and `r1`, and two idle shards that are led
/// by `a0` and `a1`.
fn formed() -> View {
    let mut view = View::default();
    for (id, primary) in [
        ("p0", None),
        ("p1", None),
        ("r0", Some("p0")),
        ("r1", Some("p1")),
    ] {
        view.old.push(OldNode {
            id: id.into(),
            name: id.into(),
            primary: primary.map(Into::into),
            is_linked: true,
            has_led: primary.is_none(),
            keys: 1,
            ..OldNode::default()
        });
    }
    for (n, range) in [(0, 99), (100, SLOTS - 1)].into_iter().enumerate() {
        view.old[n].slots = SlotSet::from_ranges([range]);
        view.new.push(NewShard {
            name: format!("a{n}"),
            primary: format!("a{n}"),
            data_nodes: vec![format!("a{n}"), format!("b{n}")],
            ..NewShard::default()
        });
    }
    view
}

fn copied() -> View {
    let mut view = formed();
    for (shard, old) in view.new.iter_mut().zip(&view.old) {
        (shard.upstream, shard.is_linked, shard.keys) = (Some(old.id.clone()), true, 1);
    }
    view
}

fn moved() -> View {
    let mut view = formed();
    for (n, old) in view.old.iter_mut().enumerate() {
        let shard = &mut view.new[n % 2];
        shard.slots.extend(&std::mem::take(&mut old.slots));
        (old.primary, old.is_barred, shard.keys) = (Some(shard.primary.clone()), true, 1);
    }
    view
}

fn release(view: &mut View, n: usize) -> SlotSet {
    let slots = std::mem::take(&mut view.new[n].slots);
    view.new[n].key_slot = slots.iter().next();
    slots
}

fn hand_back(view: &mut View, n: usize) {
    view.old[n].slots = release(view, n);
    (view.old[n].primary, view.old[n + 2].primary) = (None, Some(format!("p{n}")));
    (view.old[n].is_barred, view.old[n + 2].is_barred) = (false, false);
}

#[track_caller]
fn check(goal: Goal, view: &View, expected: &str) {
    let next = format!("{:?}", next_step(goal, view)).replace('"', "");
    assert!(next.contains(expected), "{next}");
}

#[test]
fn slots_move_only_after_all_copies_and_to_a_complete_shard() {
    check(MoveIn, &formed(), "Copy(Pair { new: a0, old: p0 })");
    let mut view = copied();
    check(MoveIn, &view, "TakeOver(Pair { new: a0, old: p0 })");
    view.new[0].weakness = Some("b0 is down".into());
    check(MoveIn, &view, "Wait(b0 is down");
    view.new[1].is_linked = false;
    check(MoveIn, &view, "Wait(the shard of a1 is copying p1");
    check(MoveBack, &view, "StopCopy(a0)");
    view.new.pop();
    check(MoveIn, &view, "Refuse(the number of shards is 2");
}

#[test]
fn writes_stay_paused_until_the_outcome_of_a_takeover_is_known() {
    let mut view = copied();
    view.old[0].is_held = true;
    let expect = |view: &View, expected| {
        for goal in [MoveIn, MoveBack, RemoveOld, RemoveNew] {
            check(goal, view, expected);
        }
    };
    expect(&view, "Wait(writes to p0 stay paused");
    view.new[0].is_settled = true;
    expect(&view, "Resume(p0)");
    view.new[0] = NewShard::default();
    expect(&view, "Start its nodes");
    (view.new[0].primary, view.new[0].slots) = ("a0".into(), view.old[0].slots.clone());
    expect(&view, "Wait(writes to p0 stay paused");
    view.old[0].slots = SlotSet::default();
    expect(&view, "Resume(p0)");
}

#[test]
fn a_shard_keeps_the_primary_that_it_copies() {
    let mut view = formed();
    view.new[1].upstream = Some("p0".into());
    check(MoveIn, &view, "Copy(Pair { new: a0, old: p1 })");
}

#[test]
fn an_old_primary_can_fail_over_after_an_interrupted_takeover() {
    let mut view = copied();
    (view.old[0].presence, view.old[2].is_barred) = (Presence::Down, true);
    check(MoveIn, &view, "Bar { old: r0, is_barred: false }");
    view.old[2].is_barred = false;
    check(MoveIn, &view, "Wait(the primary p0");
    (view.old[2].slots, view.old[2].primary) = (view.old[0].slots.clone(), None);
    check(MoveIn, &view, "Repoint { node: a0, primary: r0 }");
    view.old[0].presence = Presence::Answers;
    check(MoveIn, &view, "Wait(two primaries");
}

#[test]
fn a_move_is_complete_only_with_a_way_back() {
    let mut view = moved();
    check(MoveIn, &view, "Done");
    view.old[3].is_barred = false;
    check(MoveIn, &view, "Bar { old: r1, is_barred: true }");
    (view.old[3].presence, view.old[1].is_linked) = (Presence::Down, false);
    check(MoveIn, &view, "Wait(p1 is copying");
    view.new[1].primary = "b1".into();
    check(MoveIn, &view, "Repoint { node: p1, primary: b1 }");
    view.old[1].primary = None;
    check(MoveIn, &view, "no way back");
    check(MoveBack, &view, "no way back");
    view.old[1].keys = 0;
    check(MoveIn, &view, "Repoint { node: p1, primary: b1 }");
}

#[test]
fn released_slots_return_only_to_the_shard_that_has_their_latest_writes() {
    let mut view = moved();
    check(MoveBack, &view, "HandBack(Pair { new: a0, old: p0 })");
    hand_back(&mut view, 0);
    let slots = release(&mut view, 1);
    let reclaim = Next::Do(Step::Reclaim {
        new: "a1".into(),
        slots: slots.clone(),
    });
    assert_eq!(next_step(MoveBack, &view), reclaim);
    assert_eq!(next_step(MoveIn, &view), reclaim);
    check(RemoveNew, &view, "Refuse(--back was interrupted");
    (view.new[1].keys, view.new[1].key_slot) = (0, None);
    assert_eq!(next_step(MoveBack, &view), reclaim);
    view.old[1].presence = Presence::Silent;
    check(MoveBack, &view, "Wait(p1 does not answer");
    (view.old[1].presence, view.old[1].slots) = (Presence::Down, slots);
    check(MoveBack, &view, "Wait(the primary p1");
}

#[test]
fn unowned_slots_are_not_given_to_a_new_shard() {
    let mut view = formed();
    view.old[0].slots.remove(7);
    check(MoveIn, &view, "Refuse(1 slots have no owner");
}

#[test]
fn a_shard_without_a_primary_does_not_delay_the_refusal_to_remove_nodes_that_serve() {
    let mut view = moved();
    hand_back(&mut view, 0);
    view.new[0].primary.clear();
    check(RemoveOld, &view, "Refuse(p0 still serves");
    check(RemoveNew, &view, "Refuse(the shard of a1 still serves");
}

#[test]
fn nodes_are_emptied_only_when_the_other_side_has_everything() {
    let mut view = moved();
    check(RemoveOld, &view, "Reset(p0)");
    view.new[1].weakness = Some("b1 is down".into());
    check(RemoveOld, &view, "Wait(b1 is down");
    hand_back(&mut view, 0);
    check(RemoveOld, &view, "Refuse(p0 still serves");
    check(RemoveNew, &view, "Refuse(the shard of a1 still serves");
    hand_back(&mut view, 1);
    check(MoveBack, &view, "Done");
    check(MoveIn, &view, "Flush(a0)");
    check(RemoveNew, &view, "Flush(a0)");
    view.old[3].primary = Some("a1".into());
    check(RemoveNew, &view, "Repoint { node: r1, primary: p1 }");
}
