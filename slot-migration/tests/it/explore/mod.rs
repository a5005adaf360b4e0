//! Randomized exploration of two or three shards that migrate slots, one step at a time. Any
//! message may be delayed, lost or duplicated, any primary may fail at any moment, and any
//! uncommitted log suffix may be lost. Whole shards are lost, have their slots reassigned, and
//! return. The invariants are checked after every step. Finally all faults heal, and every slot
//! must have an owner with every acknowledged write.
//!
//! Each seed defines one run. `HOLDFAST_SEEDS=from..to` widens the search; a failure prints its
//! seed.

mod calm;
mod check;
mod driver;
mod operator;
mod world;

use world::{InjectedBug, World};

/// Runs one seed, and returns its statistics or the violated invariant.
fn run(seed: u64, mistake: Option<InjectedBug>) -> Result<world::Stats, String> {
    let mut world = World::new(seed, mistake);
    for _ in 0..1500 {
        world.step();
        check::always(&world)?;
    }
    world.heal()?;
    check::healed(&world)?;
    Ok(world.figures)
}

fn seeds() -> std::ops::Range<u64> {
    let parse = |text: String| {
        let (from, to) = text.split_once("..")?;
        Some(from.parse().ok()?..to.parse().ok()?)
    };
    let given = std::env::var("HOLDFAST_SEEDS").ok().and_then(parse);
    given.unwrap_or(0..300)
}

#[test]
fn slots_end_on_one_side_with_every_acknowledged_write() {
    let mut sum = world::Stats::default();
    for seed in seeds() {
        match run(seed, None) {
            Ok(figures) => sum.add(&figures),
            Err(error) => panic!("seed {seed}: {error}"),
        }
    }
    println!("{sum:?}");
    // Check that the search actually reached the interesting states.
    assert!(
        sum.hand_offs > 0 && sum.adopted_after_failover > 0 && sum.aborted > 0,
        "{sum:?}"
    );
    assert!(
        sum.claims_adopted > 0 && sum.acked > 0 && sum.failovers > 0,
        "{sum:?}"
    );
    assert!(sum.returned > 0 && sum.put_aside > 0, "{sum:?}");
}

/// Injects each bug and expects the checks to catch it within 300 seeds. For scale, these bugs were
/// caught in the following percentages of seeds: `AdoptInDoubt` 44, `AnswerUncommitted` 3,
/// `NoPause` 38, `DataAfterAbort` 27, `AbortInDoubt` 15, `NoTap` 54, `GiveWithKeys` 26.
#[test]
fn injected_bugs_are_caught() {
    for mistake in InjectedBug::ALL {
        let caught = (0..300).find(|&seed| run(seed, Some(mistake)).is_err());
        println!("{mistake:?}: first caught by seed {caught:?}");
        assert!(caught.is_some(), "{mistake:?} was never caught");
    }
}
