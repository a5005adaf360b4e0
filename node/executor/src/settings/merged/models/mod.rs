//! An exhaustive model of nodes that change one user or directive, and merge their maps.
//!
//! **Real code:** `Map` with its merge, versions, revocations, checkpoints and horizon, `Intent`
//! and `Rules`.
//!
//! **Abstracted:** a small interpreter applies the rules of `ACL SETUSER`, and passwords stand for
//! their hashes. Any node can merge any other's map at any time, and a change needs no quorum, as
//! if each node were a shard. The clocks are days apart. Users' versions read no clock, so the model
//! also lets one node's versions run far ahead. Their random bits are the node's number, and never
//! collide. Files, logins, permissions and earlier releases are not checked.
//!
//! **Bounds:** [`SMALL`], or [`LARGE`] with `HOLDFAST_MODEL_BOUNDS=large`.
//!
//! **Exceptions:** a user that is *created* while another node's horizon advances may be lost. A
//! concurrent revocation may miss it only if a node warns. See `docs/internals/settings.md`.

mod world;

use stateright::{Checker, HasDiscoveries, Model, Property};
use world::{CONFIG_SET, Change, Node, Step, World};

#[derive(Clone, Copy)]
struct Bounds {
    user: &'static str,
    /// The command that has created the user on all nodes.
    initial: Option<&'static str>,
    commands: &'static [&'static str],
    nodes: usize,
    changes: usize,
    compactions: u8,
    /// Whether every change adds a checkpoint.
    has_checkpoints: bool,
}

const ALL_COMMANDS: &[&str] = &[
    "delete",
    "on",
    "off",
    "nopass",
    "resetpass",
    ">a",
    ">b",
    "<a",
    "resetpass >b",
    "resetpass >c",
    "-get",
];
const ROTATIONS: &[&str] = &["resetpass >b", "<b", ">a", "resetpass"];

const fn concurrent(nodes: usize, changes: usize, commands: &'static [&'static str]) -> Bounds {
    Bounds {
        user: "u",
        initial: Some("on >a ~*"),
        commands,
        nodes,
        changes,
        compactions: 0,
        has_checkpoints: false,
    }
}

const fn default_user(bounds: Bounds) -> Bounds {
    Bounds {
        user: "default",
        initial: Some("on nopass ~*"),
        ..bounds
    }
}

const fn compacting(nodes: usize, changes: usize, commands: &'static [&'static str]) -> Bounds {
    Bounds {
        compactions: 2,
        ..concurrent(nodes, changes, commands)
    }
}

const fn unused_name(nodes: usize, changes: usize, compactions: u8) -> Bounds {
    Bounds {
        initial: None,
        compactions,
        ..concurrent(nodes, changes, &["delete", "off", "on"])
    }
}

const fn checkpointing(nodes: usize, changes: usize, commands: &'static [&'static str]) -> Bounds {
    Bounds {
        has_checkpoints: true,
        ..concurrent(nodes, changes, commands)
    }
}

const SMALL: &[Bounds] = &[
    concurrent(2, 2, ALL_COMMANDS),
    concurrent(2, 3, &["delete", "<a", ">a", "resetpass >b"]),
    concurrent(2, 3, &[CONFIG_SET]),
    default_user(concurrent(2, 3, ROTATIONS)),
    compacting(2, 2, &["delete", "resetpass >a", "resetpass >b"]),
    checkpointing(2, 4, &["<a", "resetpass >a"]),
];
const LARGE: &[Bounds] = &[
    concurrent(2, 3, ALL_COMMANDS),
    concurrent(3, 3, &["delete", ">a", "resetpass >b"]),
    concurrent(2, 4, &["delete", "<a", ">a", "resetpass >b"]),
    concurrent(3, 4, &[CONFIG_SET]),
    compacting(3, 2, &["delete", "resetpass >a", "resetpass >b"]),
    compacting(2, 3, &["delete", "<a", "resetpass >a", "resetpass >b"]),
    default_user(concurrent(2, 4, ROTATIONS)),
    checkpointing(2, 4, &["delete", "off", "on >a", "resetpass >b"]),
    checkpointing(2, 5, &["<a", "resetpass >a"]),
];

/// A rule of the merge that the model can bypass.
#[derive(Clone, Copy, PartialEq)]
enum Rule {
    /// The highest entry wins, not the last to arrive.
    HighestWins,
    /// A change records what it takes away.
    Revocations,
    /// A change stamps the revocations that it has seen.
    Stamps,
    /// A change starts from the user without its pending revocations.
    StartFromEffective,
    /// Concurrent changes have different versions.
    DistinctVersions,
    /// A directive's version exceeds the previous one, whatever the clock says.
    RaiseVersion,
    /// A user below the horizon that a map lacks counts as deleted.
    Horizon,
    /// A node warns if the maps have forgotten different revocations.
    Warning,
}

const CONVERGES: &str = "the order of merges does not matter";
const STAYS_REVOKED: &str = "access returns only by a grant that has seen its revocation";
const LATEST_APPLIES: &str = "a change that has seen all others is in effect";

struct Merging {
    bounds: Bounds,
    removed: Option<Rule>,
}

impl Merging {
    fn new(bounds: Bounds, removed: Option<Rule>) -> Merging {
        Merging { bounds, removed }
    }

    fn explore(self, until: HasDiscoveries) -> impl Checker<Merging> {
        self.checker().finish_when(until).spawn_bfs().join()
    }

    fn check_violates(self, property: &'static str) {
        let found = HasDiscoveries::AnyOf([property].into());
        self.explore(found).assert_any_discovery(property);
    }

    /// Nodes with the same changes must have the same map. Any others, and those that may differ in
    /// what they have forgotten, must have it after one exchange.
    fn converges(&self, world: &World) -> bool {
        world.nodes.iter().enumerate().all(|(at, a)| {
            world.nodes[..at]
                .iter()
                .all(|b| match a.known == b.known && world.compactions == 0 {
                    true => a == b,
                    false => self.merged(&a.map, &b.map) == self.merged(&b.map, &a.map),
                })
        })
    }
}

/// Returns whether `grant` concerns a new user that `revocation` has never seen, and a node has
/// warned. A warning excuses nothing else.
fn is_reported(world: &World, grant: &Change, revocation: &Change) -> bool {
    let unseen = (grant.past | grant.id) & !(revocation.past | revocation.id);
    let is_creation = |it: &Change| it.id & unseen != 0 && it.created.is_some();
    world.has_warned && world.history.iter().any(is_creation)
}

fn stays_revoked(world: &World, node: &Node) -> bool {
    let known = || world.history.iter().filter(|it| it.id & node.known != 0);
    known().all(|change| {
        let later = known().filter(|it| it.past & change.id != 0 || is_reported(world, it, change));
        let granted = later.fold(0, |all, it| all | it.grants);
        node.access & change.revokes & !granted == 0
    })
}

fn latest_applies(world: &World, node: &Node) -> bool {
    let latest = world
        .history
        .iter()
        .find(|it| it.past | it.id == node.known);
    // A user that was created below the horizon counts as deleted.
    let is_lost = node.access == 0 && node.known & world.overtaken != 0;
    is_lost || latest.is_none_or(|it| (it.access, it.directive) == (node.access, node.directive))
}

impl Model for Merging {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let mut all = vec![self.start(false)];
        if self.bounds.commands != [CONFIG_SET] {
            all.push(self.start(true));
        }
        all
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        let (bounds, changes) = (&self.bounds, world.history.len());
        for (node, it) in world.nodes.iter().enumerate() {
            if changes < bounds.changes {
                steps.extend(
                    bounds
                        .commands
                        .iter()
                        .map(|command| Step::Execute { node, command }),
                );
            }
            if world.compactions < bounds.compactions {
                steps.push(Step::Compact { node });
            }
            let others = (0..bounds.nodes).filter(|to| world.nodes[*to] != *it);
            steps.extend(others.map(|to| Step::Send { from: node, to }));
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        self.take(&mut next, step);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let (always, sometimes) = (Property::<Self>::always, Property::<Self>::sometimes);
        let mut all = vec![
            always(CONVERGES, Self::converges),
            always(STAYS_REVOKED, |_, world| {
                world.nodes.iter().all(|it| stays_revoked(world, it))
            }),
            always(LATEST_APPLIES, |_, world| {
                world.nodes.iter().all(|it| latest_applies(world, it))
            }),
        ];
        if self.bounds.commands == [CONFIG_SET] {
            all.push(sometimes(
                "a slow clock overrides a fast one",
                |_, world| {
                    matches!(world.history[..], [slow, fast]
                    if slow.past == fast.id && world.nodes[1].directive == slow.directive)
                },
            ));
            return all;
        }
        all.push(sometimes(
            "a revocation reduces the winning entry",
            |_, world| world.nodes.iter().any(|it| it.is_reduced),
        ));
        all.push(sometimes("revoked access is granted again", |_, world| {
            let node = &world.nodes[0];
            matches!(world.history[..], [first, _]
                if node.known & first.id != 0 && node.access & first.revokes != 0)
        }));
        if self.bounds.has_checkpoints {
            all.push(sometimes(
                "a node has a revocation that was replaced",
                |_, world| {
                    let (stale, other) = (&world.nodes[0], &world.nodes[1]);
                    stale.known & !other.known == 0
                        && stale.map.keys().any(|it| other.map.get(it).is_none())
                },
            ));
        }
        if self.bounds.compactions > 0 {
            all.push(sometimes(
                "a node has missed a forgotten deletion",
                |_, world| {
                    let (stale, other) = (&world.nodes[0], &world.nodes[1]);
                    stale.access != 0 && other.map.keys().count() == 1 && other.access == 0
                },
            ));
        }
        all
    }
}

#[test]
fn users_converge_and_revoked_access_stays_revoked() {
    let is_large = std::env::var("HOLDFAST_MODEL_BOUNDS").is_ok_and(|it| it == "large");
    let (mut states, mut explored) = (0, Vec::new());
    for &it in if is_large { LARGE } else { SMALL } {
        let checker = Merging::new(it, None).explore(HasDiscoveries::AnyFailures);
        checker.assert_properties();
        assert!(checker.is_done());
        states += checker.unique_state_count();
        let (nodes, changes, commands) = (it.nodes, it.changes, it.commands.len());
        explored.push(format!(
            "nodes={nodes} changes={changes} commands={commands} compactions={}",
            it.compactions
        ));
    }
    println!(
        "model user-merging: {states} states, {}",
        explored.join("; ")
    );
}

fn check_holds(bounds: Bounds) {
    let checker = Merging::new(bounds, None).explore(HasDiscoveries::AnyFailures);
    for property in [CONVERGES, STAYS_REVOKED, LATEST_APPLIES] {
        checker.assert_no_discovery(property);
    }
}

/// Checks that `property` holds with `rule`, and fails without it.
fn check_without(rule: Rule, bounds: Bounds, property: &'static str) {
    check_holds(bounds);
    Merging::new(bounds, Some(rule)).check_violates(property);
}

#[test]
fn merging_in_order_of_arrival_diverges() {
    check_without(
        Rule::HighestWins,
        concurrent(2, 2, &["on", "off"]),
        CONVERGES,
    );
}

#[test]
fn a_deletion_without_a_revocation_is_undone() {
    check_without(
        Rule::Revocations,
        concurrent(2, 2, &["delete", "on"]),
        STAYS_REVOKED,
    );
}

#[test]
fn a_grant_without_stamps_has_no_effect() {
    check_without(
        Rule::Stamps,
        concurrent(2, 2, &["on", "off"]),
        LATEST_APPLIES,
    );
}

#[test]
fn a_change_of_the_winning_entry_restores_a_password() {
    check_without(
        Rule::StartFromEffective,
        concurrent(2, 3, &["<a", "on"]),
        STAYS_REVOKED,
    );
}

#[test]
fn equal_versions_hide_a_revocation() {
    check_without(
        Rule::DistinctVersions,
        concurrent(2, 2, &["off", "-get"]),
        STAYS_REVOKED,
    );
}

#[test]
fn a_version_from_a_slow_clock_loses_a_change() {
    check_without(
        Rule::RaiseVersion,
        concurrent(2, 2, &[CONFIG_SET]),
        LATEST_APPLIES,
    );
}

#[test]
fn a_merge_that_ignores_the_horizon_restores_a_user() {
    check_without(Rule::Horizon, compacting(2, 1, &["delete"]), STAYS_REVOKED);
}

#[test]
fn a_revocation_misses_a_new_user_only_with_a_warning() {
    check_without(Rule::Warning, unused_name(2, 2, 2), STAYS_REVOKED);
}

#[test]
fn a_concurrent_change_undoes_no_revocation_below_the_horizon() {
    check_holds(compacting(2, 2, &["<a", "on"]));
}

#[test]
fn a_stale_node_repeats_no_forgotten_deletion() {
    check_holds(compacting(2, 2, &["delete", "on"]));
}
