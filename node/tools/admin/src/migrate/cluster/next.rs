//! A pure function from the state of a cluster migration to its next step.

#[cfg(test)]
mod tests;

use super::survey::{BARRIER, HELD};
use super::view::{NewShard, OldNode, Presence, View};
use holdfast_ids::{SLOTS, SlotSet};
use std::ops::ControlFlow::{self, Break, Continue};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The durable shards serve all slots, and an old node replicates from each.
    MoveIn,
    /// Old nodes serve all slots.
    MoveBack,
    RemoveOld,
    RemoveNew,
}

/// The strings are node IDs. A durable shard is named by its primary.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Makes an idle shard replicate from an old primary.
    Copy(Pair),
    /// Corrects the primary that a node or shard replicates from.
    Repoint {
        node: String,
        primary: String,
    },
    StopCopy(String),
    /// Verifies the copy and moves the slots to the shard.
    TakeOver(Pair),
    /// Lifts the write pause of a [`Step::TakeOver`] whose outcome is known.
    Resume(String),
    /// Verifies the copy and moves the slots to the old node.
    HandBack(Pair),
    /// Undoes an incomplete [`Step::HandBack`].
    Reclaim {
        new: String,
        slots: SlotSet,
    },
    /// Sets `cluster-replica-no-failover`.
    Bar {
        old: String,
        is_barred: bool,
    },
    /// Deletes the stale keys of a shard without slots.
    Flush(String),
    Reset(String),
    Forget(String),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Pair {
    pub new: String,
    pub old: String,
}

pub fn pair(shard: &NewShard, old: &OldNode) -> Pair {
    let (new, old) = (shard.primary.clone(), old.id.clone());
    Pair { new, old }
}

type Next = holdfast_planner::Next<Step>;

/// Continues if a stage has nothing to do.
type Stage = ControlFlow<Next>;

fn take(step: Option<Step>) -> Stage {
    step.map_or(Continue(()), |step| Break(Next::Do(step)))
}

fn wait(reason: Option<String>) -> Stage {
    reason.map_or(Continue(()), |reason| Break(Next::Wait(reason)))
}

fn refuse(reason: Option<String>) -> Stage {
    reason.map_or(Continue(()), |reason| Break(Next::Refuse(reason)))
}

pub fn next_step(goal: Goal, view: &View) -> Next {
    let stages = || {
        none_held(view)?;
        all_served(goal, view)?;
        refuse(view.open_slot.clone())?;
        match goal {
            Goal::MoveIn => move_in(view),
            Goal::MoveBack => move_back(view),
            Goal::RemoveOld => remove_old(view),
            Goal::RemoveNew => remove_new(view),
        }
    };
    stages().break_value().unwrap_or(Next::Done)
}

/// Returns whether the goal is to remove nodes that still serve slots.
pub fn is_premature(goal: Goal, view: &View) -> bool {
    match goal {
        Goal::RemoveOld => view.old_primaries().next().is_some(),
        Goal::RemoveNew => view.moved().next().is_some(),
        Goal::MoveIn | Goal::MoveBack => false,
    }
}

fn bar(node: &OldNode, is_barred: bool) -> Step {
    Step::Bar {
        old: node.id.clone(),
        is_barred,
    }
}

fn repoint(node: &str, primary: &str) -> Step {
    Step::Repoint {
        node: node.into(),
        primary: primary.into(),
    }
}

fn none_silent(view: &View) -> Stage {
    let silent = view.old.iter().find(|it| it.presence == Presence::Silent);
    wait(silent.map(|it| format!("{} does not answer, but other nodes reach it", it.name)))
}

/// Continues only if no takeover has left writes paused. An old primary must not resume while a
/// shard may have taken its slots, because those writes would be lost.
fn none_held(view: &View) -> Stage {
    let Some(old) = view.answering().find(|it| it.is_held) else {
        return Continue(());
    };
    let may_have_slots = |shard: &&NewShard| match &shard.upstream {
        Some(id) => !shard.is_settled && (*id == old.id || id.is_empty()),
        None if shard.slots.is_empty() => !shard.is_settled,
        None => shard.slots.intersects(&old.slots),
    };
    let taker = view.new.iter().find(may_have_slots);
    wait(taker.filter(|_| old.serves()).map(|shard| {
        let advice = match shard.primary.is_empty() {
            true => format!(
                ". Start its nodes. Only if it is lost for good, run CLIENT UNPAUSE on the old \
                 node, and lower its {BARRIER} by {} with CONFIG SET",
                HELD.start
            ),
            false => String::new(),
        };
        format!(
            "writes to {} stay paused, because the shard of {} may have taken its slots{advice}",
            old.name, shard.name
        )
    }))?;
    take(Some(Step::Resume(old.id.clone())))
}

/// Continues only if each slot has exactly one primary that answers.
fn all_served(goal: Goal, view: &View) -> Stage {
    let unled = view.new.iter().find(|shard| shard.primary.is_empty());
    let unled = unled.map(|it| format!("the shard of {} has no primary", it.name));
    let led = view.new.iter().filter(|shard| !shard.primary.is_empty());
    let (mut unserved, mut claims) = (SlotSet::full(), 0);
    for slots in led
        .map(|it| &it.slots)
        .chain(view.old_primaries().map(|it| &it.slots))
    {
        unserved.subtract(slots);
        claims += slots.len();
    }
    // A failed shard without slots must not keep the others from moving back, nor delay the refusal
    // to remove nodes that serve.
    if goal != Goal::MoveBack && !is_premature(goal, view) || !unserved.is_empty() {
        wait(unled)?;
    }
    if unserved.is_empty() {
        return wait((claims > SLOTS.into()).then(|| "two primaries claim the same slots".into()));
    }
    if let Some(lost) = view.old.iter().find(|it| it.slots.intersects(&unserved)) {
        // An interrupted step may have left all of its replicas unable to replace it.
        let replicas = || view.replicas(&lost.id);
        let is_copied = view
            .new
            .iter()
            .any(|it| it.upstream.as_ref() == Some(&lost.id));
        if (is_copied || goal == Goal::MoveBack) && replicas().all(|it| it.is_barred) {
            take(replicas().next().map(|node| bar(node, false)))?;
        }
        return wait(Some(format!("the primary {} does not answer", lost.name)));
    }
    // A silent node may have taken the slots.
    none_silent(view)?;
    let idle = || view.new.iter().filter(|shard| shard.is_idle());
    let has_keys = |it: &&NewShard| it.key_slot.is_some_and(|slot| unserved.contains(slot));
    let was_empty =
        |it: &&NewShard| it.keys == 0 && view.old.iter().any(|old| old.follows_shard(it));
    let released = idle().find(has_keys).or_else(|| idle().find(was_empty));
    Break(match (released, goal) {
        (Some(shard), Goal::MoveIn | Goal::MoveBack) => Next::Do(Step::Reclaim {
            new: shard.primary.clone(),
            slots: unserved,
        }),
        (Some(_), _) => {
            Next::Refuse("--back was interrupted. Run it again without --finish".into())
        }
        (None, _) => Next::Refuse(format!("{} slots have no owner", unserved.len())),
    })
}

fn move_in(view: &View) -> Stage {
    let listed = view.new.len();
    let needed = view.moved().count() + view.old_primaries().count();
    refuse((listed != needed).then(|| {
        format!("the number of shards is {needed} in the cluster, but {listed} in the file")
    }))?;
    let mut followers = view
        .answering()
        .filter(|it| view.moved().any(|shard| it.follows_shard(shard)));
    take(followers.find(|it| !it.is_barred).map(|it| bar(it, true)))?;

    let pairs = view.pairs();
    for (shard, old) in &pairs {
        take(match &shard.upstream {
            None if shard.keys > 0 => Some(Step::Flush(shard.primary.clone())),
            None => Some(Step::Copy(pair(shard, old))),
            Some(id) => (*id != old.id).then(|| repoint(&shard.primary, &old.id)),
        })?;
    }
    // All copies come first, so that data that cannot be loaded is found before any client moves.
    for (shard, old) in &pairs {
        let copying = || format!("the shard of {} is copying {}", shard.name, old.name);
        wait((!shard.is_linked).then(copying))?;
    }
    wait(view.uninformed.clone())?;
    if let Some((shard, old)) = pairs.first() {
        wait(shard.weakness.clone())?;
        return take(Some(Step::TakeOver(pair(shard, old))));
    }
    none_silent(view)?;
    all_followed(view)
}

/// Continues only if an old node has the data of each durable shard with slots.
fn all_followed(view: &View) -> Stage {
    for shard in view.moved() {
        let Some(node) = view.successor(shard) else {
            none_silent(view)?;
            let is_unused = |it: &&OldNode| it.primary.is_none() && !it.serves() && it.keys == 0;
            let unused = view.answering().find(is_unused);
            take(unused.map(|it| repoint(&it.id, &shard.primary)))?;
            return refuse(Some(format!(
                "the shard of {} serves its slots, but no old node replicates from it, so there is \
                 no way back. Start its old nodes, or add an empty one with CLUSTER MEET",
                shard.name
            )));
        };
        take((!node.follows(&shard.primary)).then(|| repoint(&node.id, &shard.primary)))?;
        let copying = || format!("{} is copying the shard of {}", node.name, shard.name);
        wait((!node.is_linked).then(copying))?;
    }
    Continue(())
}

fn move_back(view: &View) -> Stage {
    let mut led = view.new.iter().filter(|it| !it.primary.is_empty());
    let copying = led.find(|it| it.upstream.is_some());
    take(copying.map(|it| Step::StopCopy(it.primary.clone())))?;
    for shard in view.new.iter().filter(|shard| shard.slots.is_empty()) {
        let straggler = view.answering().find(|it| it.follows_shard(shard));
        let owner = view.old_primaries().min_by_key(|old| {
            let has_slots = shard.key_slot.is_some_and(|slot| old.slots.contains(slot));
            (!has_slots, view.replicas(&old.id).count())
        });
        let both = straggler.zip(owner);
        take(both.map(|(node, owner)| repoint(&node.id, &owner.id)))?;
    }
    let is_back =
        |it: &&OldNode| it.serves() || view.old_primaries().any(|old| it.follows(&old.id));
    if !view.new.is_empty() {
        let barred = view.answering().filter(is_back).find(|it| it.is_barred);
        take(barred.map(|it| bar(it, false)))?;
    }
    all_followed(view)?;
    wait(view.uninformed.clone())?;
    let hand_back = |shard| Some(Step::HandBack(pair(shard, view.successor(shard)?)));
    take(view.moved().find_map(hand_back))?;
    none_silent(view)?;
    // Its log may contain a takeover that it has not announced.
    let unled = view.new.iter().find(|shard| shard.primary.is_empty());
    wait(unled.map(|it| {
        format!(
            "old nodes serve all slots, but the shard of {} has no primary",
            it.name
        )
    }))
}

fn remove_old(view: &View) -> Stage {
    refuse(view.old_primaries().next().map(|it| {
        format!(
            "{} still serves slots. Run the command without --finish first, or with --back \
             --finish to stay on the old nodes",
            it.name
        )
    }))?;
    wait(view.moved().find_map(|shard| shard.weakness.clone()))?;
    take(view.answering().next().map(|it| Step::Reset(it.id.clone())))?;
    none_silent(view)?;
    take(view.old.first().map(|it| Step::Forget(it.id.clone())))?;
    wait(view.uninformed.clone())
}

fn remove_new(view: &View) -> Stage {
    refuse(view.moved().next().map(|it| {
        format!(
            "the shard of {} still serves slots. Run --back without --finish first",
            it.name
        )
    }))?;
    move_back(view)?;
    let copying = view
        .answering()
        .find(|it| it.primary.is_some() && !it.is_linked);
    wait(copying.map(|it| format!("{} is copying its primary", it.name)))?;
    let stale = view.new.iter().find(|it| it.keys > 0);
    take(stale.map(|it| Step::Flush(it.primary.clone())))?;
    take(view.joined.first().cloned().map(Step::Reset))?;
    let gone = view.old.iter().find(|it| it.presence == Presence::Gone);
    take(gone.map(|it| Step::Forget(it.id.clone())))
}
