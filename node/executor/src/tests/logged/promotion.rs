//! Tests of ending replication from an external server with `REPLICAOF NO ONE`.

use super::*;

/// A shard may have copied keys from its external primary that are in slots it does not own.
/// Promoting it then requires `FORCE`, because clients could not reach those keys. The old primary
/// would lose them too once it replicated from the shard.
#[test]
fn promotion_with_keys_in_unowned_slots_requires_force() {
    let slot = holdfast_engine::key_slot(b"k");
    for (own, is_kept) in [(slot, false), (slot - 1, true)] {
        let mut t = leader_with_slots(Some(SlotRanges::single(own)));
        ask(&mut t, "REPLICAOF primary 6379\n");
        take(&mut t, Loaded::Accepted);
        take(&mut t, Loaded::End);
        assert_eq!(t.ex.upstream.promotion_refusal(&t.ex.core), None);
        assert!(crate::replication::apply_stream(&mut t.ex, LINK, INCR).is_some());
        let kept = t.ex.upstream.promotion_refusal(&t.ex.core);
        assert_eq!(kept.is_some(), is_kept, "{kept:?}");
        assert_eq!(ask(&mut t, "REPLICAOF NO-ONE FORCE\n"), "", "not committed");
        assert!(!t.ex.core.role().has_primary());
    }
}

/// A `REPLICAOF` that repeats the previous one changes nothing, but its reply must still wait until
/// the first one is committed. Until then, a failover could undo the change.
#[test]
fn repeated_replicaof_also_waits_for_the_commit() {
    let mut t = leader(Level::NEWEST);
    for line in ["REPLICAOF primary 6379\n", "REPLICAOF NO ONE\n"] {
        assert_eq!(ask(&mut t, line), "");
        assert_eq!(ask(&mut t, line), "");
        take(&mut t, Loaded::Accepted);
        take(&mut t, Loaded::End);
    }
}

/// Promoting a shard before its full sync completes requires `FORCE`. The shard does not have the
/// data yet, so the old primary would lose its keys once it replicated from the shard.
#[test]
fn promotion_before_the_full_sync_requires_force() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    for has_a_part in [false, true] {
        if has_a_part {
            take(&mut t, Loaded::Accepted);
        }
        // Retrying a premature command must fail in the same way.
        for _ in 0..2 {
            let refused = ask(&mut t, "REPLICAOF NO ONE\n");
            assert!(refused.contains("REPLICAOF NO-ONE FORCE"), "{refused}");
        }
        assert!(ask(&mut t, "PSYNC ? -1\n").starts_with('-'));
    }
    assert_eq!(ask(&mut t, "REPLICAOF NO-ONE FORCE\n"), "", "not committed");
    assert!(!t.ex.core.role().has_primary());
}

/// A shard's data may come from a different server, or replication id, than the primary it now
/// follows. Promoting it then requires `FORCE`, because the old primary would replicate from the
/// shard and have its data replaced with that unrelated data.
#[test]
fn promotion_with_data_of_another_history_requires_force() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF wrong 6379\n");
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    assert_eq!(t.ex.upstream.promotion_refusal(&t.ex.core), None);
    ask(&mut t, "REPLICAOF primary 6379\n");
    let link = LINK + 1;
    let refused = ask(&mut t, "REPLICAOF NO ONE\n");
    assert!(refused.contains("REPLICAOF NO-ONE FORCE"), "{refused}");
    assert!(crate::replication::continue_stream(&mut t.ex, link, None));
    assert_eq!(t.ex.upstream.promotion_refusal(&t.ex.core), None);

    // The primary may be lost permanently, so promotion is allowed.
    t.ex.upstream.on_link_down(&mut t.ex.core, link);
    assert_eq!(t.ex.upstream.promotion_refusal(&t.ex.core), None);
    // The primary is back after a restart, with a new replication id, so the shard's data no longer
    // counts as a copy of it.
    assert!(
        t.ex.upstream
            .note_link(&t.ex.core, link, LinkStage::Handshake)
    );
    assert!(t.ex.upstream.promotion_refusal(&t.ex.core).is_some());
    let start = StreamStart {
        id: "x".repeat(40),
        offset: 7,
    };
    assert!(crate::replication::begin_sync(&mut t.ex, link, None, &start).is_some());
    t.ex.upstream.on_link_down(&mut t.ex.core, link);
    assert!(t.ex.upstream.promotion_refusal(&t.ex.core).is_some());
    assert_eq!(ask(&mut t, "REPLICAOF NO-ONE FORCE\n"), "", "not committed");
    assert!(!t.ex.core.role().has_primary());
}

/// When `REPLICAOF` points a shard at a different server, the log records that the shard's current
/// data did not come from that server. A leader elected before the new server is reached must also
/// know this, so that it refuses a promotion without `FORCE`.
#[test]
fn the_next_leader_knows_that_the_data_are_of_another_history() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF wrong 6379\n");
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    let logged = |t: &Test| {
        let up = t.ex.upstream.primary();
        up.expect("it follows").origin()
    };
    let ex = next_leader(logged(&t)).ex;
    assert_eq!(ex.upstream.promotion_refusal(&ex.core), None);
    ask(&mut t, "REPLICAOF primary 6379\n");
    let mut next = next_leader(logged(&t));
    let refused = ask(&mut next, "REPLICAOF NO ONE\n");
    assert!(refused.contains("REPLICAOF NO-ONE FORCE"), "{refused}");
    assert!(crate::replication::continue_stream(
        &mut next.ex,
        LINK,
        None
    ));
    let ex = next_leader(logged(&next)).ex;
    assert_eq!(ex.upstream.promotion_refusal(&ex.core), None);
}

/// Promoting a shard requires `FORCE` if commands from its external primary have failed on it. The
/// shard lacks those writes, and the old primary would lose them too once it replicated from the
/// shard.
#[test]
fn promotion_after_failed_commands_requires_force() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    // A command from a module that is not available here.
    let unknown = b"*3\r\n$6\r\nMY.ADD\r\n$1\r\nf\r\n$1\r\nv\r\n";
    let at = crate::replication::apply_stream(&mut t.ex, LINK, unknown);
    assert_eq!(at.map(|at| at.executed), Some(100 + unknown.len() as u64));
    let refused = ask(&mut t, "REPLICAOF NO ONE\n");
    assert!(refused.contains("REPLICAOF NO-ONE FORCE"), "{refused}");
    assert!(t.ex.core.role().has_primary());
    assert_eq!(ask(&mut t, "REPLICAOF NO-ONE FORCE\n"), "", "not committed");
    assert!(!t.ex.core.role().has_primary());
}
