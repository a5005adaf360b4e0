//! Runs every task with every kind of node as each argument. A task must either be refused, or have
//! exactly the requested effect, even with `--force`.

use super::*;
use crate::fixtures::{World, address};
use crate::plan::preview;
use crate::{Next, Step};
use std::collections::{BTreeMap, BTreeSet};

/// The roles of these nodes are described in [`clusters`]. `x0` does not exist.
const NODES: [&str; 13] = [
    "a1", "b1", "w1", "a2", "b2", "w2", "c2", "a7", "a8", "a9", "b9", "w9", "x0",
];

/// The IDs of the members of each shard that is in use.
type Members = BTreeSet<BTreeSet<String>>;

/// Returns two shards in various states, with the spare `a7`, the non-member `a8` that has keys, and
/// the empty nodes `a9`, `b9` and `w9`. Only wiped nodes have started recently.
fn clusters() -> BTreeMap<&'static str, Cluster> {
    let base = World::cluster(&["a1 b1 w1", "a2 b2 c2 w2"])
        .with_empty("a7 a8 a9 b9 w9")
        .met("a7")
        .with("a8", |it| it.usage.keys = 1)
        .with_all(|it| it.usage.uptime_s = 100);
    let world = || base.clone();
    let lost = |node| {
        world().wiped(node).with_all(|report| {
            for peer in report.peers.iter_mut().filter(|it| it.id == node) {
                (peer.ip, peer.silent_ms) = (String::new(), Some(20_000));
            }
        })
    };
    let worlds = [
        ("healthy", world()),
        ("primary down", world().without("a1")),
        ("replica down", world().without("b1")),
        ("witness down", world().without("w1")),
        ("spare down", world().without("a7")),
        ("replica wiped", world().wiped("b1")),
        ("replica lost", lost("b1")),
        ("witness lost", lost("w1")),
        (
            "learner",
            lost("b1").with("a2", |it| it.logs[0].members[2].is_voter = false),
        ),
    ];
    worlds.map(|(name, world)| (name, world.observe())).into()
}

fn members(cluster: &Cluster) -> Members {
    let shards = cluster.shards.iter().filter(|it| cluster.is_in_use(it));
    shards
        .map(|it| it.log.members.iter().map(|it| it.id.clone()).collect())
        .collect()
}

/// A task and the cluster as its driver sees it.
struct Case {
    label: String,
    cluster: Cluster,
    names: Vec<String>,
    /// The ID of the node that each name refers to, or an empty string.
    ids: Vec<String>,
}

/// Calls `check` for each state and list of arguments. It returns `None` if the task is refused.
/// Returns the accepted cases.
fn for_all(lists: &[Vec<&str>], check: impl Fn(&Case) -> Option<()>) -> Vec<String> {
    let mut accepted = Vec::new();
    for (state, full) in clusters() {
        for list in lists {
            let mut cluster = full.clone();
            if !list.contains(&"a8") {
                cluster.nodes.remove("a8");
                cluster.shards.retain(|it| it.id != "s-a8");
            }
            // `#` marks an ID.
            let name = |it: &&str| it.strip_prefix('#').map_or(address(it), str::to_owned);
            let names: Vec<String> = list.iter().map(name).collect();
            let id = |name: &String| cluster.find(name).map_or("", Node::id).to_owned();
            let ids = names.iter().map(id).collect();
            let label = format!("{state}: {}", list.join(" "));
            let case = Case {
                label,
                cluster,
                names,
                ids,
            };
            accepted.extend(check(&case).map(|()| case.label));
        }
    }
    accepted
}

/// Returns the names of possible members. The driver rejects a non-member in that position.
fn singles() -> Vec<Vec<&'static str>> {
    let names = NODES.into_iter().filter(|it| *it != "a8");
    names.chain(["#b1", "#w1"]).map(|it| vec![it]).collect()
}

fn pairs() -> Vec<Vec<&'static str>> {
    singles()
        .iter()
        .flat_map(|first| NODES.map(|it| vec![first[0], it]))
        .collect()
}

impl Case {
    /// Returns the members after the task, and the steps that change them, slots or roles.
    fn run(&self, shape: Result<Shape, String>) -> Option<(Members, Vec<Step>)> {
        let shape = Shape {
            force: true,
            ..shape.ok()?.pinned(&self.cluster)
        };
        let mut plan = preview(&shape, &self.cluster);
        plan.steps.retain(|it| !matches!(it, Step::Meet { .. }));
        (plan.end == Next::Done).then(|| (members(&plan.cluster), plan.steps))
    }

    /// Checks that the task adds `new` to the shards of `member`, removes `old`, and moves no slots.
    fn changes(
        &self,
        shape: Result<Shape, String>,
        member: &str,
        new: Option<&str>,
        old: Option<&str>,
    ) -> Option<()> {
        let (after, steps) = self.run(shape)?;
        let (before, label) = (members(&self.cluster), &self.label);
        assert!(
            new.is_none() || before.iter().any(|it| it.contains(member)),
            "{label}"
        );
        let expected = before.into_iter().map(|mut shard| {
            if shard.contains(member) {
                shard.retain(|it| Some(&**it) != old);
                shard.extend(new.map(str::to_owned));
            }
            shard
        });
        assert_eq!(after, expected.collect(), "{label}");
        let is_asked = |step: &Step| match step {
            Step::Join { node, .. } => Some(&**node) == new,
            Step::Reset { node }
            | Step::Forget { node, .. }
            | Step::Leave { witness: node, .. }
            | Step::Promote { primary: node, .. } => Some(&**node) == old,
            _ => false,
        };
        assert!(steps.iter().all(is_asked), "{label}: {steps:?}");
        Some(())
    }
}

#[track_caller]
fn includes(accepted: &[String], cases: &[&str]) {
    for case in cases {
        assert!(accepted.iter().any(|it| it == case), "{case} is refused");
    }
}

#[test]
fn node_replace_exchanges_only_the_named_member() {
    let accepted = for_all(&pairs(), |case| {
        let (mut old, new) = (&*case.ids[0], &*case.ids[1]);
        if old == new {
            old = old.trim_end_matches('\'');
        }
        let shape = replace_node(&case.cluster, &case.names[0], &case.names[1]);
        case.changes(shape, old, Some(new), Some(old).filter(|it| *it != new))?;
        for shard in case.cluster.shards_of(old) {
            let others = shard.voters().filter(|it| it.id != old && it.id != new);
            assert!(old == new || others.count() >= 2, "{}", case.label);
        }
        Some(())
    });
    includes(
        &accepted,
        &[
            "healthy: a1 a7",
            "healthy: w1 w2",
            "healthy: b1 b1",
            "replica down: b1 b9",
            "replica wiped: b1 b1",
            "replica lost: b1 b1",
            "replica lost: #b1 b9",
            "witness lost: w1 w1",
            "learner: b2 c2",
            // The state after an interruption, in which both nodes vote.
            "healthy: b2 c2",
        ],
    );
}

#[test]
fn a_restarted_member_is_not_taken_for_a_replacement() {
    let mut cluster = clusters()["learner"].clone();
    for report in cluster.nodes.values_mut().flat_map(|it| &mut it.report) {
        report.usage.uptime_s = 0;
    }
    for name in ["a1", "w1", "a2", "c2", "w2"].map(address) {
        let error = replace_node(&cluster, &name, &name).unwrap_err();
        assert!(error.contains("node replace b1 --with NEW"), "{error}");
    }
    // A durable server lists a replaced node for a while, without a vote.
    cluster.shards[0].log.members[1].is_voter = false;
    let repeated = replace_node(&cluster, "a1:6379", "a1:6379");
    assert_eq!(repeated, Ok(Shape::of(&cluster)));
}

#[test]
fn node_add_extends_only_the_named_shard() {
    let accepted = for_all(&pairs(), |case| {
        let shape = add_node(&case.cluster, &case.names[1], Some(&case.names[0]));
        case.changes(shape, &case.ids[0], Some(&case.ids[1]), None)
    });
    includes(
        &accepted,
        &["healthy: a1 b1", "healthy: b1 w2", "replica down: a1 b9"],
    );
}

#[test]
fn node_add_without_a_shard_takes_only_a_witness() {
    let accepted = for_all(&singles(), |case| {
        let (after, _) = case.run(add_node(&case.cluster, &case.names[0], None))?;
        let new = BTreeSet::from([case.ids[0].clone()]);
        let expected = members(&case.cluster).iter().map(|it| it | &new).collect();
        assert!(
            case.ids[0].starts_with('w') && after == expected,
            "{}",
            case.label
        );
        Some(())
    });
    includes(&accepted, &["healthy: w9", "healthy: w1"]);
}

#[test]
fn node_remove_removes_only_the_named_node_and_leaves_a_majority() {
    let accepted = for_all(&singles(), |case| {
        let shape = remove_node(&case.cluster, &case.names[0]);
        case.changes(shape, &case.ids[0], None, Some(&case.ids[0]))
    });
    includes(
        &accepted,
        &["healthy: a1", "spare down: a7", "replica lost: #b1"],
    );
    for fatal in ["witness down: a1", "witness down: b1", "replica down: w1"] {
        assert!(accepted.iter().all(|it| it != fatal), "{fatal}");
    }
}

#[test]
fn shard_add_leaves_the_members_of_other_shards_alone() {
    let mut lists = Vec::new();
    for first in [
        &[][..],
        &["a1"],
        &["a9"],
        &["a1", "b1"],
        &["a2", "b2", "c2"],
    ] {
        lists.extend(NODES.map(|it| [first, &[it]].concat()));
    }
    let accepted = for_all(&lists, |case| {
        let (after, steps) = case.run(add_shard(&case.cluster, &case.names))?;
        let (before, label) = (members(&case.cluster), &case.label);
        let is_named = |it: &BTreeSet<String>| {
            case.ids.iter().all(|id| it.contains(id))
                && it
                    .iter()
                    .all(|id| case.ids.contains(id) || id.starts_with('w'))
        };
        assert!(
            before.is_subset(&after) && after.iter().any(is_named),
            "{label}"
        );
        assert_eq!(after.len() - before.len(), steps.len().min(1), "{label}");
        Some(())
    });
    includes(
        &accepted,
        &["healthy: a9 b9", "healthy: a9 a7", "healthy: a1 b1 w1"],
    );
}

#[test]
fn shard_remove_removes_only_the_named_shard() {
    let accepted = for_all(&singles(), |case| {
        let (after, _) = case.run(remove_shard(&case.cluster, &case.names[0]))?;
        let mut expected = members(&case.cluster);
        expected.retain(|it| !it.contains(&case.ids[0]));
        assert_eq!((after.len(), after), (1, expected), "{}", case.label);
        Some(())
    });
    includes(
        &accepted,
        &["healthy: a1", "healthy: b2", "replica down: b1"],
    );
}

#[test]
fn rebalance_and_restart_change_no_membership() {
    for edit in [restart, |it: &Cluster| rebalance(it, Balance::Slots, true)] {
        let accepted = for_all(&[Vec::new()], |case| {
            let (after, _) = case.run(edit(&case.cluster))?;
            assert_eq!(after, members(&case.cluster), "{}", case.label);
            Some(())
        });
        includes(&accepted, &["healthy: "]);
    }
}

#[test]
fn a_plain_replica_is_not_reported_as_removed() {
    let world = World::cluster(&["a1 b1 w1", "a2 b2"]).with_all(|it| {
        it.logs.retain(|log| log.shard != "s-a2");
        for peer in it.peers.iter_mut().chain([&mut it.me]) {
            peer.is_durable = peer.shard != "s-a2";
        }
    });
    let error = remove_node(&world.without("b2").observe(), "b2").unwrap_err();
    assert!(error.contains("CLUSTER FORGET b2"), "{error}");
}

#[test]
fn the_replacement_of_a_shared_witness_resumes_without_its_record() {
    let world = World::cluster(&["a1 b1 w1 w2", "a2 b2 w1"]).without("w1");
    let cluster = world.observe();
    let shape = replace_node(&cluster, "w1", &address("w2")).unwrap();
    assert!(
        shape
            .shards
            .iter()
            .all(|it| it.witnesses == [address("w2")])
    );
}
