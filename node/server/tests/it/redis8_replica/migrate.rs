//! `holdfast migrate` from Redis 8.8, and slots that move while its cluster is being copied.

use super::contents::contents;
use super::incomplete::assert_incomplete;
use super::*;
use crate::move_in::{Counters, migrated, refused};

/// Starts a durable server and a Redis server, and returns Redis and the durable primary.
fn old_and_new() -> Option<(Cluster, [NodeRef; 2])> {
    let mut cluster = Cluster::new();
    for node in cluster.plan_durable_server() {
        cluster.configure(node, LIKE_REDIS);
    }
    cluster.start_all();
    cluster.wait_complete(3);
    let new = cluster.primary();
    let old = start_redis(&mut cluster, &[])?;
    Some((cluster, [old, new]))
}

/// Adds entries, pending entries, an idempotent message and an expiring field.
fn write_batch(mut client: Client, n: u32) {
    let lines = format!(
        "XADD jobs {n}-1 f a; XADD jobs {n}-2 f b; XADD jobs {n}-3 f c; XADD jobs {n}-4 f d; \
         XGROUP CREATE jobs g{n} 0; XREADGROUP GROUP g{n} ann STREAMS jobs >; \
         XNACK jobs g{n} FAIL IDS 1 {n}-2; XACKDEL jobs g{n} DELREF IDS 1 {n}-1; \
         XCLAIM jobs g{n} bob 0 {n}-3; XADD events IDMP producer m{n} * f v; \
         HSETEX session EX 90000 FIELDS 1 f{n} v; INCREX hits EX 90000; SET last {n} IFNE 0"
    );
    for line in lines.split("; ") {
        let reply = client.run(line);
        assert!(
            !matches!(reply, Reply::Error(_)),
            "{line}: {}",
            notation::show(&reply)
        );
    }
}

#[test]
fn streams_move_into_a_durable_server_and_back() {
    let Some((mut cluster, both @ [old, new])) = old_and_new() else {
        return;
    };
    cluster.client(old).ask("XADD events * f v");
    cluster.client(old).ok("XCFGSET events IDMP-DURATION 86400");
    let data = |cluster: &Cluster, node| {
        let mut all = contents(cluster.client(node));
        all.retain(|(_, key), _| !key.starts_with("counter"));
        all
    };
    let counters = Counters::start(both.map(|node| cluster.port(node)), 1);
    for (n, from, to, options) in [
        (1, old, new, &["--yes"][..]),
        (2, new, old, &["--back", "--yes"]),
    ] {
        counters.wait();
        write_batch(cluster.client(from), n);
        let repeat = format!("XADD events IDMP producer m{n} * f v");
        let (before, id) = (data(&cluster, from), cluster.client(from).ask(&repeat));
        migrated(&cluster, both, options);
        assert_eq!(cluster.client(to).ask(&repeat), id);
        assert_eq!(data(&cluster, to), before);
    }
    counters.wait();
    let scorer = cluster.client(new).run("CONFIG GET search-default-scorer");
    assert!(notation::show(&scorer).contains("BM25STD"));
    let count = counters.finish()[0];
    assert_eq!(cluster.client(old).ask("GET counter0"), count.to_string());
    catch_up(&mut cluster, new, old);
    assert_eq!(contents(cluster.client(new)), contents(cluster.client(old)));
}

#[test]
fn arrays_are_named_and_prevent_the_switch() {
    let Some((mut cluster, both @ [old, new])) = old_and_new() else {
        return;
    };
    let mut client = cluster.client(old);
    client.ask("ARSET first 0 x");
    client.ask("ARSET second 0 x");
    let output = refused(&cluster, both, &["--dry-run"]);
    for part in ["'first'", "'second'", "array", "lacks: ARSET (2 calls)\n"] {
        assert!(output.contains(part), "{part}: {output}");
    }
    client.ask("DEL first");
    let output = refused(&cluster, both, &["--yes"]);
    for part in ["'second'", "array", "has stopped copying"] {
        assert!(output.contains(part), "{part}: {output}");
    }
    client.ask("DEL second");
    migrated(&cluster, both, &["--dry-run"]);

    // The key counts are equal again, so only the failed write can prevent the switch.
    follow(&mut cluster, new, old);
    client.ask("ARSET third 0 x");
    client.ask("DEL third");
    let other = NodeRef(1 - new.0);
    for node in [new, other] {
        assert_incomplete(&mut cluster, node);
    }
    let output = refused(&cluster, both, &["--yes"]);
    assert!(output.contains("ARSET third"), "{output}");
    cluster.kill(new);
    wait_info(&mut cluster, other, "durability_office", "leader");
    cluster.start(new);
    catch_up(&mut cluster, other, old);
    assert_incomplete(&mut cluster, new);
    let output = refused(&cluster, both, &["--yes"]);
    assert!(output.contains("incomplete"), "{output}");
    assert!(
        cluster
            .client(other)
            .error("REPLICAOF NO ONE")
            .contains("refused")
    );
    cluster.client(other).ok("REPLICAOF NO-ONE FORCE");
    migrated(&cluster, both, &["--replace", "--yes"]);
    wait_info(&mut cluster, new, "durability_health", "ready");
}

#[test]
fn replicas_follow_an_atomic_slot_migration() {
    let mut cluster = Cluster::new();
    let [Some(source), Some(target)] =
        [(); 2].map(|()| start_redis(&mut cluster, &["cluster-enabled yes"]))
    else {
        return;
    };
    let [plain, of_target] = [(); 2].map(|()| cluster.add_node(&[]));
    let durable = cluster.add_node(&["durability quorum"]);
    cluster.start_all();
    cluster.add_slots(source, 1, 16383);
    cluster.add_slots(target, 0, 0);
    cluster.meet_all();
    cluster.wait_healthy();
    let pairs = [(plain, source), (durable, source), (of_target, target)];
    for (replica, primary) in pairs {
        cluster.replicate(replica, primary);
        catch_up(&mut cluster, replica, primary);
    }
    let alone = start_holdfast(&mut cluster, &["appendonly yes"]);
    follow(&mut cluster, alone, source);
    // The slots are 15495, 3300 and 7365.
    for line in ["SET a 1", "XADD b * f v", "HSETEX c EX 9000 FIELDS 1 f v"] {
        cluster.client(source).ask(line);
    }
    cluster
        .client(target)
        .ask("CLUSTER MIGRATION IMPORT 3000 4000 7000 8000");
    let has_keys = |cluster: &Cluster, node, count: u32| {
        cluster
            .client(node)
            .ask("INFO keyspace")
            .contains(&format!("keys={count},"))
    };
    cluster.wait("the slots to move", |it| has_keys(it, source, 1));
    for (replica, primary) in pairs.into_iter().chain([(alone, source)]) {
        catch_up(&mut cluster, replica, primary);
        assert_eq!(info(&cluster, replica, "unapplied_first_error"), "");
        assert!(
            has_keys(&cluster, replica, 1 + u32::from(primary == target)),
            "{replica:?}"
        );
    }
    wait_files_written(&mut cluster, alone);
    cluster.kill(alone);
    cluster.start(alone);
    assert!(has_keys(&cluster, alone, 1));
}

#[test]
fn consumer_groups_keep_the_lag_that_redis_reports() {
    let mut cluster = Cluster::new();
    let Some(old) = start_redis(&mut cluster, &[]) else {
        return;
    };
    let copies =
        ["appendonly yes", "durability quorum"].map(|it| start_holdfast(&mut cluster, &[it]));
    for new in copies {
        follow(&mut cluster, new, old);
    }
    let mut client = cluster.client(old);
    let lines = "XADD s 1 f v; XADD s 2 f v; XADD s 3 f v; XGROUP CREATE s g 0; \
        XGROUP CREATE s h $ ENTRIESREAD 99; XADD s 4 f v; \
        XREADGROUP GROUP g c COUNT 2 STREAMS s >; XACK s g 2; XTRIM s MAXLEN 0 ACKED";
    for line in lines.split("; ") {
        client.run(line);
    }
    let expected = client.run("XINFO GROUPS s");
    for new in copies {
        catch_up(&mut cluster, new, old);
        assert_eq!(cluster.client(new).run("XINFO GROUPS s"), expected);
    }
    cluster.kill(old);
    wait_files_written(&mut cluster, copies[0]);
    for new in copies {
        cluster.stop(new);
        cluster.start(new);
        cluster.wait("the groups", |it| {
            it.client(new).run("XINFO GROUPS s") == expected
        });
    }
}

#[test]
fn a_rollback_never_sends_redis_a_type_that_it_cannot_load() {
    let Some((mut cluster, both @ [old, new])) = old_and_new() else {
        return;
    };
    cluster.client(old).ok("SET a 1");
    migrated(&cluster, both, &["--yes"]);
    cluster.client(new).ask("BF.ADD filter x");
    catch_up(&mut cluster, old, new);
    let output = migrated(&cluster, both, &["--yes"]);
    assert!(output.contains("has refused some writes"), "{output}");
    cluster
        .client(new)
        .ok("CONFIG SET stream-redis-replication no");
    let output = refused(&cluster, both, &["--back", "--dry-run"]);
    assert!(output.contains("may lack the state of XADD"), "{output}");
    for option in ["--dry-run", "--yes"] {
        let output = refused(&cluster, both, &["--back", "--replace", option]);
        assert!(output.contains("'filter' in database 0"), "{output}");
    }
    cluster.client(new).ok("FAILOVER");
    cluster.wait("a new primary", |it| it.primary() != new);
    wait_info(&mut cluster, old, "master_link_status", "down");
    let output = refused(&cluster, both, &["--back", "--yes"]);
    assert!(output.contains("'filter' in database 0"), "{output}");
    cluster.client(new).ask("DEL filter");
    migrated(&cluster, both, &["--back", "--dry-run"]);
    cluster.client(new).ask("INCR a");
    migrated(&cluster, both, &["--back", "--replace", "--yes"]);
    assert_eq!(cluster.client(old).ask("INCR a"), "3");
}

#[test]
fn differing_search_options_are_reported() {
    let mut cluster = Cluster::new();
    let both = [(); 2].map(|()| start_holdfast(&mut cluster, &[]));
    cluster.client(both[0]).ok("FT.CONFIG SET MINPREFIX 1");
    let output = migrated(&cluster, both, &["--dry-run"]);
    assert!(output.contains(": search-min-prefix 1\n"), "{output}");
}

/// Redis 7.4 lacks `HSETEX`.
#[test]
fn an_incremented_field_keeps_its_expiry_on_a_replica_without_hsetex() {
    let mut cluster = Cluster::new();
    let Some(old) = start_redis(&mut cluster, &["rename-command HSETEX \"\""]) else {
        return;
    };
    let new = start_holdfast(&mut cluster, &[LIKE_REDIS]);
    follow(&mut cluster, old, new);
    for line in [
        "HSET h a 1",
        "HEXPIREAT h 9000000000 FIELDS 1 a",
        "HINCRBY h a 1",
    ] {
        cluster.client(new).run(line);
    }
    catch_up(&mut cluster, old, new);
    assert_eq!(cluster.client(old).ask("HGET h a"), "2");
    assert_eq!(
        cluster.client(old).run("HEXPIRETIME h FIELDS 1 a"),
        Reply::Array(vec![Reply::Int(9_000_000_000)])
    );
}
