mod failovers;
mod outages;
mod risks;
mod standby;

use super::Verdict::{AtRisk, Healthy, NotServing};
use super::*;
use crate::NodeReport;
use crate::fixtures::{World, address};
use crate::lock::Operation;
use crate::report::Migration;

fn cluster() -> World {
    World::cluster(&["a1 b1 w1", "b2 a2 w1"])
}

/// Turns all nodes into those of a server, which is observed through the first.
fn server(mut world: World, listed: &str) -> World {
    for report in world.0.probes.values_mut().flat_map(|it| &mut it.report) {
        report.is_cluster = false;
        report.durable_nodes = listed.split_whitespace().map(address).collect();
    }
    world.0.seeds.truncate(1);
    world
}

fn failing(mut world: World, node: &str, error: &str) -> World {
    world
        .0
        .probes
        .get_mut(&address(node))
        .expect("a node")
        .report = Err(error.into());
    world
}

#[track_caller]
fn check(world: World, verdict: Verdict, kinds: &str) -> Status {
    let status = Status::of(&world.observe());
    let mut found: Vec<_> = status.problems.iter().map(|it| it.kind).collect();
    found.dedup();
    assert_eq!((status.verdict, &*found.join(" ")), (verdict, kinds));
    status
}

#[test]
fn an_old_node_of_a_migration_is_not_offered_as_a_member() {
    let mut cluster = World::cluster(&["a1 b1 w1 c1"]).observe();
    cluster.shards[0].log.members.retain(|it| it.id != "c1");
    let old = cluster.nodes.get_mut("c1").unwrap();
    old.report.as_mut().unwrap().me.is_durable = false;
    let problems = Status::of(&cluster).problems;
    let note = problems.iter().find(|it| it.kind == "node_unused").unwrap();
    assert!(note.remedy.contains("migrate --finish"));
}

#[test]
fn a_node_is_named_by_a_load_balancer_only_if_its_own_address_fails() {
    for node in ["a1", "w1"] {
        let mut world = cluster();
        let own = world.0.probes.remove(&address(node)).expect("a node");
        let mut balanced = own.clone();
        balanced.ip = "10.96.0.9".into();
        world.0.seeds = vec![address("service")];
        world.0.probes.insert(address("service"), balanced);
        assert_eq!(world.0.pending(), [address(node)]);
        world.0.probes.insert(address(node), own);
        assert_eq!(world.observe().name(node), address(node));
        let world = failing(world, node, "timed out");
        assert_eq!(world.observe().name(node), address("service"));
    }
}

#[test]
fn a_wiped_witness_must_be_replaced() {
    let problems = Status::of(&cluster().wiped("w1").observe()).problems;
    let down = problems.iter().find(|it| it.kind == "node_down").unwrap();
    assert!(down.remedy.contains("node replace w1 --with ADDRESS"));
    assert!(!down.remedy.contains("Start it"));
}

#[test]
fn lost_nodes() {
    let spare = |status: Status| {
        Vec::from_iter(
            status
                .shards
                .iter()
                .map(|it| (it.can_lose, it.survives_zone_loss)),
        )
    };
    assert_eq!(
        spare(check(cluster(), Healthy, "")),
        [(Some(1), Some(true)); 2]
    );
    let status = check(cluster().without("b1"), AtRisk, "no_spare_voter node_down");
    assert!(
        status.problems[1]
            .remedy
            .ends_with("node replace b1:6379 --with NEW")
    );
    assert_eq!(
        spare(status),
        [(Some(0), Some(false)), (Some(1), Some(true))]
    );
    check(
        cluster().wiped("b1"),
        AtRisk,
        "no_spare_voter node_down node_unused",
    );
    check(cluster().without("a1"), NotServing, "no_primary node_down");
    check(
        cluster().without("b1 w1"),
        NotServing,
        "no_quorum no_spare_voter node_down",
    );
    let status = check(
        cluster().without("a1 b1"),
        NotServing,
        "shard_down node_down",
    );
    assert_eq!((status.slots_served, status.shards[0].keys), (8192, None));
    check(cluster().without("a1 b1 a2 b2 w1"), NotServing, "no_answer");
    check(
        failing(cluster(), "b1", "timed out"),
        AtRisk,
        "no_spare_voter node_unreachable",
    );
}

#[test]
fn only_a_ready_node_is_healthy() {
    let world =
        |node, state: &str| cluster().with(node, |it| it.condition = state.to_owned().into());
    for state in [
        "behind",
        "damaged",
        "disk_full",
        "loading",
        "removed",
        "unheard_of",
        "",
    ] {
        check(world("b1", state), AtRisk, "no_spare_voter node_not_ready");
    }
    check(world("w1", "disk_error"), AtRisk, "node_not_ready");
    check(
        world("a1", "busy"),
        NotServing,
        "primary_blocked node_not_ready",
    );
}

#[test]
fn a_shard_writes_while_a_majority_of_its_disks_work() {
    for fault in ["disk_full", "disk_hung"] {
        let world = |nodes: &[&str]| {
            let spoil = |world: World, node: &&str| {
                world.with(node, |it| {
                    it.condition = fault.to_owned().into();
                    let own = it.logs[0].members.iter_mut().find(|it| it.id == *node);
                    own.unwrap().condition = fault.to_owned().into();
                })
            };
            nodes.iter().fold(World::cluster(&["a1 b1 w1"]), spoil)
        };
        for node in ["a1", "b1", "w1"] {
            let status = check(world(&[node]), AtRisk, "no_spare_voter node_not_ready");
            assert!(status.problems[1].message.ends_with("disk"));
        }
        for nodes in [["a1", "b1"], ["b1", "w1"]] {
            check(world(&nodes), NotServing, "primary_blocked node_not_ready");
        }
        let status = Status::of(&world(&["b1"]).without("w1").observe());
        assert_eq!(status.verdict, NotServing);
    }
}

#[test]
fn a_shard_whose_logs_are_not_open_is_not_called_lost() {
    let world = World::cluster(&["a1"]).with("a1", |it| {
        it.condition = crate::Condition::Loading.into();
        it.logs[0].members.clear();
    });
    check(world, NotServing, "loading node_not_ready");
}

#[test]
fn slots_and_routing() {
    let world = |change: fn(&mut NodeReport)| cluster().with("a1", change);
    check(
        world(|it| it.logs[0].slots[0].0 = 1),
        NotServing,
        "unowned_slots",
    );
    check(
        world(|it| it.logs[0].slots[0].1 += 1),
        AtRisk,
        "disputed_slots wrong_routing",
    );
    check(
        world(|it| it.logs[0].open_slots = vec![5]),
        AtRisk,
        "open_slots",
    );
    check(world(|it| it.logs[0].held_keys = 5), AtRisk, "held_keys");
    check(world(|it| it.is_routing = false), AtRisk, "wrong_routing");
    check(
        world(|it| it.peers.retain(|it| it.id != "b2")),
        AtRisk,
        "wrong_routing",
    );
    check(
        world(|it| it.peers[0].is_connected = false),
        AtRisk,
        "bus_link",
    );
    check(World::default().with_empty("a1"), NotServing, "not_formed");
    check(World::default().with_empty("w1"), NotServing, "not_formed");
    check(cluster().with_empty("a3"), Healthy, "node_unused");
}

#[test]
fn a_migration_is_listed_once_with_the_progress_of_its_source() {
    let migration = |is_export, other: &str, keys_sent| Migration {
        is_export,
        other_shard: other.into(),
        slots: vec![(0, 9)],
        keys_sent,
        keys_total: keys_sent * 4,
    };
    let world = cluster()
        .with("a1", |it| {
            it.logs[0].migrations.push(migration(true, "s-b2", 5))
        })
        .with("b2", |it| {
            it.logs[0].migrations.push(migration(false, "s-a1", 0))
        });
    let status = check(world, Healthy, "");
    let found = status
        .migrations
        .iter()
        .map(|it| (&*it.from, it.slots, it.percent));
    assert_eq!(Vec::from_iter(found), [("s-a1", 10, Some(25))]);
}

#[test]
fn placement_and_resources() {
    check(
        World::cluster(&["a1 a2 w1", "b1 b2 w1"]),
        AtRisk,
        "placement",
    );
    check(World::cluster(&["a1 a2 b1"]), Healthy, "placement");
    check(World::cluster(&["a1 b1"]), AtRisk, "not_redundant");
    let disk = |available| {
        cluster().with("w1", |it| {
            (it.usage.disk_bytes, it.usage.disk_available_bytes) = (1 << 40, available)
        })
    };
    check(disk(1 << 30), AtRisk, "low_disk");
    check(disk(1 << 36), Healthy, "low_disk");
    let full = |policy: &str| {
        cluster().with("a1", |it| {
            (it.usage.memory_bytes, it.usage.maxmemory_bytes) = (95, 100);
            it.settings.insert("maxmemory-policy".into(), policy.into());
        })
    };
    check(full("noeviction"), AtRisk, "low_memory");
    check(full("allkeys-lru"), Healthy, "");
    check(
        cluster().with("a1", |it| it.version = "2".into()),
        Healthy,
        "mixed_versions",
    );
    let other_build = cluster().with("a1", |it| it.commit = Some("dcdc155c".into()));
    check(other_build, Healthy, "mixed_versions");
}

#[test]
fn a_plain_proxy_is_a_risk_once_the_nodes_need_tls() {
    for (tls, verdict, kinds) in [("no", Healthy, ""), ("yes", AtRisk, "proxy_without_tls")] {
        let world = cluster().with_all(|it| {
            it.has_plain_proxy = true;
            it.settings.insert("tls-cluster".into(), tls.into());
        });
        check(world, verdict, kinds);
    }
}

#[test]
fn findings_that_a_node_reports() {
    let with = |edit: fn(&mut crate::NodeReport)| cluster().with("b1", edit);
    check(with(|it| it.clock_error_ms = -400), Healthy, "");
    check(with(|it| it.clock_error_ms = -600), AtRisk, "wrong_clock");
    check(
        with(|it| (it.usage.maxmemory_bytes, it.usage.memory_limit_bytes) = (900, 512)),
        AtRisk,
        "maxmemory_above_limit",
    );
    check(
        with(|it| (it.usage.resident_bytes, it.usage.memory_limit_bytes) = (900, 1000)),
        Healthy,
        "",
    );
    check(
        with(|it| (it.usage.resident_bytes, it.usage.memory_limit_bytes) = (901, 1000)),
        AtRisk,
        "memory_near_limit",
    );
    check(
        with(|it| (it.usage.memory_room_bytes, it.usage.memory_limit_bytes) = (Some(49), 1000)),
        AtRisk,
        "memory_near_limit",
    );
    check(
        with(|it| it.stale_passwords = vec!["requirepass".into()]),
        AtRisk,
        "stale_password",
    );
    check(
        with(|it| it.lacks_primaryauth = true),
        Healthy,
        "missing_primaryauth",
    );
    check(
        with(|it| it.peers[0].is_electable = true),
        AtRisk,
        "plain_replica_electable",
    );
    check(
        with(|it| it.open_bus = Some("x".into())),
        Healthy,
        "bus_open",
    );
    check(
        with(|it| (it.is_finalized, it.is_new) = (Some(false), true)),
        Healthy,
        "",
    );
    let status = check(
        with(|it| it.is_finalized = Some(false)),
        Healthy,
        "upgrade_not_finalized",
    );
    assert!(status.problems[0].message.contains("check is pending"));
    let overdue = cluster()
        .with_all(|it| (it.is_finalized, it.finalizes_in_seconds) = (Some(false), Some(0)));
    let status = check(overdue, Healthy, "upgrade_not_finalized");
    assert!(status.problems[0].message.contains("once all nodes"));
}

#[test]
fn rejected_writes_are_an_outage() {
    let rejecting = |node| cluster().with(node, |it| it.write_error = Some("OOM full".into()));
    check(rejecting("a1"), NotServing, "writes_rejected");
    check(rejecting("b1"), Healthy, "");
    assert_eq!(Status::of(&rejecting("a1").observe()).slots_served, 16384);
    check(
        cluster().with("a1", |it| it.pause_ms = 600_000),
        NotServing,
        "writes_paused",
    );
}

#[test]
fn a_replica_that_writes_need_must_not_stop() {
    let world = cluster().with("a1", |it| {
        it.settings
            .insert("min-replicas-to-write".into(), "1".into());
    });
    let cluster = world.observe();
    let stop = |id: &str| crate::redundancy::ok_to_stop(&cluster, &[&cluster.nodes[id]]);
    assert!(stop("b1").unwrap_err().contains("min-replicas-to-write"));
    assert_eq!(stop("w1"), Ok(()));
    check(world, AtRisk, "no_spare_replica");
    let three = World::cluster(&["a1 b1 c1 w1 w2"]).with("a1", |it| {
        it.settings
            .insert("min-replicas-to-write".into(), "1".into());
    });
    check(three.clone(), Healthy, "");
    check(three.without("c1"), AtRisk, "no_spare_voter node_down");
}

#[test]
fn an_unavailable_directory_is_a_risk() {
    check(
        cluster().with("b1", |it| it.lacks_directory = true),
        AtRisk,
        "ldap_unavailable",
    );
}

#[test]
fn keys_in_a_database_that_cannot_be_selected_are_a_risk() {
    let with = |count| cluster().with("b1", |it| (it.databases, it.databases_in_use) = (count, 4));
    check(with(4), Healthy, "");
    check(with(3), AtRisk, "hidden_keys");
}

#[test]
fn users_differ_only_if_both_their_rules_and_their_permissions_do() {
    let with = |digests: [(&str, Option<&str>); 3]| {
        let user = |digest: &str| ("user app".to_owned(), digest.to_owned());
        let nodes = ["a1", "b1", "w1"].into_iter().zip(digests);
        nodes.fold(cluster(), |world, (node, (rules, permissions))| {
            world.with(node, |it| {
                it.settings.extend([user(rules)]);
                it.permissions.extend(permissions.map(user));
            })
        })
    };
    let (first, old_release) = (("ab", Some("x")), ("ab", None));
    check(with([first, ("ba", Some("x")), old_release]), Healthy, "");
    check(with([first, ("ab", Some("y")), old_release]), Healthy, "");
    check(
        with([first, ("ba", Some("y")), old_release]),
        AtRisk,
        "settings_differ",
    );
}

#[test]
fn a_stalled_or_partial_archive_is_a_risk_but_blocks_no_task() {
    for (lag_ms, verdict, kind) in [
        (Some(60_000), Healthy, ""),
        (Some(61_000), AtRisk, "archive_behind"),
        (None, AtRisk, "archive_missing"),
    ] {
        let world = cluster()
            .with("a1", |it| it.logs[0].archive_lag_ms = lag_ms)
            .with("b2", |it| it.logs[0].archive_lag_ms = Some(0));
        let seen = world.observe();
        assert_eq!(check(world, verdict, kind).shards[0].archive_lag_ms, lag_ms);
        let restart = crate::edit::restart(&seen).unwrap();
        assert_eq!(crate::plan::preview(&restart, &seen).end, crate::Next::Done);
    }
}

#[test]
fn servers() {
    let all = "a1 b1 w1";
    check(server(World::cluster(&[all]), all), Healthy, "");
    check(
        server(World::cluster(&["a1"]), ""),
        Healthy,
        "not_redundant",
    );
    check(
        server(World::default().with_empty("a1"), all),
        NotServing,
        "not_formed node_missing",
    );
    let joining = server(World::cluster(&["a1 w1"]).with_empty("b1"), all);
    check(joining.clone(), AtRisk, "not_redundant node_not_ready");
    let split = joining.with("b1", |it| it.usage.keys = 1);
    check(split, AtRisk, "split_server not_redundant node_not_ready");
    let plain = server(World::cluster(&["a1"]), "").with("a1", |it| {
        it.me.is_durable = false;
        it.logs.clear();
    });
    check(plain.clone(), Healthy, "not_durable");
    check(
        plain.with("a1", |it| it.me.is_primary = false),
        AtRisk,
        "replica_only",
    );
}

#[test]
fn no_user_names_or_values_are_shown() {
    let denial = "NOPERM User secret has no permissions";
    let world = failing(cluster(), "a2", denial)
        .with("b1", |it| {
            it.settings = [("hz".into(), "secret1".into())].into()
        })
        .with("a1", |it| {
            it.settings = ["hz", "user secret"]
                .map(|name| (name.into(), "secret2".into()))
                .into();
            it.logs[0].migration_error = Some("secret".into());
            it.operation = Some(Operation {
                owner: "secret@host".into(),
                task: "restart --exec secret".into(),
                ..Operation::default()
            });
        });
    let kinds = "no_spare_voter node_not_ready settings_differ migration_failed interrupted";
    let locked = failing(World::cluster(&["a1"]), "a1", denial);
    for status in [
        check(world, AtRisk, kinds),
        check(locked, NotServing, "login_rejected"),
    ] {
        assert!(!status.to_json().contains("secret"), "{status:?}");
    }
}

#[test]
fn a_node_that_returns_after_the_removal_of_its_shard_is_the_only_problem() {
    for (removed, gossiped) in [
        ("a2 b2 w1", &[][..]),
        ("a2 b2 w1", &["a2"]),
        ("a2 b2 w2", &["a2", "w2"]),
    ] {
        let status = check(
            World::readmitted(removed, gossiped),
            AtRisk,
            "node_orphaned",
        );
        assert_eq!((status.shards.len(), status.nodes.len()), (1, 3));
    }
    let world = || World::readmitted("a2 b2 w1", &["a2"]);
    let stopped = check(world().without("b2"), AtRisk, "shard_down node_down");
    assert!(stopped.problems[0].remedy.ends_with("shard remove s-a2"));
    assert!(!stopped.to_json().contains("only copy"));
    // In these cases, `a2` may merely be down.
    let doubts: [fn(&mut NodeReport); 3] = [
        |it| it.peers.last_mut().unwrap().silent_ms = Some(5000),
        |it| it.usage.uptime_s = 1,
        |it| it.logs[0].slots = vec![(0, 8191)],
    ];
    for doubt in doubts {
        assert!(world().with("a1", doubt).observe().orphans.is_empty());
    }
}

#[test]
fn a_replaced_node_of_a_server_is_to_be_stopped_once_the_listed_nodes_vote() {
    let world = |learner: &str| {
        server(World::cluster(&["a1 b1 b2 w1"]), "a1 b2 w1")
            .with("a1", |it| {
                for member in &mut it.logs[0].members {
                    member.is_voter = member.id != learner;
                }
            })
            .with(learner, |it| {
                it.condition = crate::Condition::Joining.into()
            })
    };
    let old_list = |it: &mut NodeReport| it.durable_nodes[1] = address("b1");
    let running = world("b1").with("b1", |it| it.condition = crate::Condition::Unlisted.into());
    for world in [running, world("b1").with("b1", old_list)] {
        let problem = &check(world, Healthy, "node_unlisted").problems[0];
        assert!(problem.message.starts_with("b1:6379 was replaced"));
        assert!(problem.remedy.starts_with("Stop it."));
    }
    let standing_in = world("b2").with("b1", old_list).without("b2");
    let status = check(standing_in, AtRisk, "node_unlisted node_down");
    assert!(status.problems[0].remedy.starts_with("Stop it once"));
    check(server(World::cluster(&["a1 b1 w1"]), "x y z"), Healthy, "");
}

#[test]
fn a_reverted_migration_is_to_be_finished_without_an_upgrade() {
    let world = World::cluster(&["a1 b1 w1", "c1"])
        .with("a1", |it| {
            (it.logs[0].slots, it.logs[0].held_keys) = (Vec::new(), 5)
        })
        .with("c1", |it| {
            (it.me.is_durable, it.me.shard) = (false, "s-a1".into());
            (it.version, it.logs) = ("Valkey".into(), Vec::new());
        });
    let json = Status::of(&world.observe()).to_json();
    assert!(json.contains("--back --finish") && !json.contains("mixed_versions"));
}

#[test]
fn a_preferred_zone_needs_a_data_node() {
    let prefer = |zone: &str| cluster().with("a1", |it| it.preferred_zone = zone.into());
    check(prefer("b"), Healthy, "");
    check(prefer("w"), Healthy, "preferred_zone_unknown");
}

#[test]
fn a_cache_is_at_risk_only_if_it_cannot_evict() {
    let cache = |evictable| {
        cluster().with("a1", |it| {
            it.settings
                .insert("maxmemory-policy".into(), "volatile-lru".into());
            (it.usage.memory_bytes, it.usage.uncounted_bytes) = (130, 31);
            (it.usage.maxmemory_bytes, it.usage.evictable_bytes) = (100, Some(evictable));
        })
    };
    assert_eq!(
        check(cache(80), Healthy, "").nodes[0].memory_percent,
        Some(99)
    );
    check(cache(2), AtRisk, "low_memory");
}

#[test]
fn a_shard_that_rejects_the_login_is_not_reported_as_lost() {
    let world = failing(failing(cluster(), "a1", "WRONGPASS"), "b1", "WRONGPASS");
    check(world, NotServing, "login_rejected node_not_ready");
}

#[test]
fn the_witness_of_a_stopped_shard_is_not_offered_for_removal() {
    let world = World::cluster(&["a1 b1 w1", "a2 b2 w2"]).without("a2 b2 w2");
    assert!(
        !Status::of(&world.observe())
            .to_json()
            .contains("node remove")
    );
}

#[test]
fn a_shard_that_awaits_its_slots_is_not_offered_for_removal() {
    for (task, lease_ms, is_offered) in [
        ("shard add", 1, false),
        ("apply f", 0, false),
        ("restart", 0, true),
    ] {
        let operation = Operation {
            task: task.into(),
            lease_ms,
            ..Operation::default()
        };
        let world = cluster()
            .with("a1", |it| it.logs[0].slots = vec![(0, 16383)])
            .with("b2", |it| it.logs[0].slots.clear())
            .with("w1", |it| it.operation = Some(operation));
        let json = Status::of(&world.observe()).to_json();
        assert_eq!(json.contains("shard remove"), is_offered, "{task}");
    }
}

#[test]
fn a_rebuilt_server_omits_the_previous_ids_of_its_nodes() {
    for ip in ["b1", "previous"] {
        let world = World::cluster(&["a1 b1 w1"]).with("a1", |it| {
            let mut old = it.peer("b1").unwrap().clone();
            (old.id, old.ip, old.hostname) = ("old".into(), ip.into(), "pod".into());
            it.peers.push(old);
        });
        let world = world.with("b1", |it| it.me.hostname = "pod".into());
        assert_eq!(check(server(world, "a1 b1 w1"), Healthy, "").nodes.len(), 3);
    }
}

/// Moves nodes to other zones.
fn in_zones(world: World, zones: &[(&str, &str)]) -> World {
    world.with_all(|report| {
        for peer in report.peers.iter_mut().chain([&mut report.me]) {
            if let Some((_, zone)) = zones.iter().find(|(id, _)| *id == peer.id) {
                peer.zone = (*zone).into();
            }
        }
    })
}

fn weakening(before: &World, after: &World) -> String {
    let clusters = [before, after].map(|it| it.clone().observe());
    let [before, after] =
        (clusters.each_ref()).map(|it| crate::redundancy::Voters::configured(it, &it.shards[0]));
    after.weaker_than(&before).unwrap_or_default()
}

#[test]
fn a_voter_without_a_zone_hides_no_flaw() {
    let safe = World::cluster(&["a1 b1 w1"]);
    let unknown = in_zones(safe.clone(), &[("w1", "")]);
    let flawed = in_zones(unknown.clone(), &[("b1", "a")]);
    assert!(weakening(&safe, &unknown).contains("availability-zone"));
    assert!(weakening(&unknown, &flawed).contains("all data nodes in zone a"));
    let status = check(unknown, AtRisk, "zone_missing");
    assert_eq!(status.shards[0].survives_zone_loss, None);
    let status = check(flawed, AtRisk, "zone_missing");
    assert_eq!(status.shards[0].survives_zone_loss, Some(false));
}

#[test]
fn a_zone_is_critical_if_writes_need_its_replicas() {
    let world = World::cluster(&["a1 b1 c1 w1 w2"]).with_all(|it| {
        it.settings
            .insert("min-replicas-to-write".into(), "1".into());
    });
    let flawed = in_zones(world.clone(), &[("b1", "a")]);
    assert!(weakening(&world, &flawed).contains("loss of zone a"));
    let without_quorum = in_zones(flawed.clone(), &[("w1", "a")]);
    assert!(weakening(&flawed, &without_quorum).contains("loss of zone a"));
    check(flawed, AtRisk, "placement");
}

#[test]
fn one_critical_zone_does_not_hide_another() {
    let [one, two] = ["a1 a2 b1", "a1 a2 b1 b2"].map(|it| World::cluster(&[it]));
    assert_eq!(weakening(&one, &two), "not survive the loss of zone b");
    assert!(Status::of(&two.observe()).to_json().contains("zone a or b"));
    let [single, pair] = ["a1", "a1 b1"].map(|it| World::cluster(&[it]));
    assert_eq!(weakening(&single, &pair), "");
    assert_eq!(weakening(&World::cluster(&["a1 a2"]), &pair), "");
}

#[test]
fn a_condition_of_a_newer_version_is_shown_and_counts_as_not_ready() {
    let json = br#"{"me": {"id": "b1"}, "condition": "overheated"}"#;
    let newer = crate::NodeReport::decode(json).expect("a report");
    assert!(newer.encode().contains(r#""condition":"overheated""#));
    let world = World::cluster(&["a1 b1 w1"]).with("b1", |it| it.condition = newer.condition);
    let status = Status::of(&world.observe());
    assert_eq!(status.shards[0].can_lose, Some(0));
    assert!(status.to_json().contains(r#""state":"overheated""#));
}

#[test]
fn a_silent_node_is_down_if_the_bus_or_its_primary_has_lost_it() {
    let silent = || failing(cluster(), "b1", "timed out");
    let by_bus = silent().with_all(|report| {
        for peer in &mut report.peers {
            peer.is_connected = peer.id != "b1";
        }
    });
    let by_primary = silent().with("a1", |it| {
        it.logs[0].members[1].condition = crate::Condition::Down.into();
    });
    for world in [by_bus, by_primary] {
        check(world, AtRisk, "no_spare_voter node_down");
    }
}

#[test]
fn a_single_copy_is_distinguished_from_a_missing_voter() {
    for (nodes, expected) in [("a1 w1", "on one node only"), ("a1 b1", "too few voters")] {
        let status = check(World::cluster(&[nodes]), AtRisk, "not_redundant");
        assert!(status.problems[0].message.contains(expected), "{nodes}");
    }
}

#[test]
fn a_clock_error_is_reported_with_its_direction() {
    for (error_ms, expected) in [(600, "0.6 s ahead of"), (-2500, "2.5 s behind")] {
        let world = cluster().with("b1", |it| it.clock_error_ms = error_ms);
        let status = check(world, AtRisk, "wrong_clock");
        assert!(status.problems[0].message.contains(expected), "{expected}");
    }
}

#[test]
fn an_upgrade_is_advised_only_while_a_data_node_cannot_compare_copies() {
    for (replicas, is_noted) in [("", true), ("waiting", false)] {
        let world = cluster()
            .with("a1", |it| it.comparison = "unsupported".into())
            .with("b1", |it| it.comparison = replicas.into());
        let problems = Status::of(&world.observe()).problems;
        let note = problems.iter().find(|it| it.kind == "copies_not_compared");
        assert_eq!(note.is_some(), is_noted);
    }
}

#[test]
fn a_stalled_comparison_is_noted() {
    let world = cluster().with("a1", |it| it.comparison = "stalled".into());
    let problems = Status::of(&world.observe()).problems;
    let note = problems.iter().find(|it| it.kind == "copies_not_compared");
    assert!(note.unwrap().remedy.contains("lag"));
}

#[test]
fn only_the_owner_of_slot_0_is_expected_to_take_over_the_settings() {
    let ordered_by = |shard: &str| {
        cluster().with_all(|it| {
            let role = it.settings_role.insert(Default::default());
            (role.epoch, role.shard) = (1, shard.into());
        })
    };
    check(ordered_by("s-a1"), Healthy, "");
    check(ordered_by("s-b2"), Healthy, "settings_role_moving");

    let mut unowned = ordered_by("s-b2").observe();
    unowned.shards[0].slots.remove(0);
    let problems = Status::of(&unowned).problems;
    assert!(problems.iter().all(|it| it.kind != "settings_role_moving"));
}
