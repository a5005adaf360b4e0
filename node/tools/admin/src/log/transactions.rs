//! Finds the transactions in a log record. A restore cannot stop within one, so the other writes
//! of a transaction decide whether a single write can be undone.

use holdfast_replay::{Effect, each_effect};

/// The widest effect of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// All its writes match the search.
    Matches,
    /// It has other writes, which may have moved data into the matching keys.
    Others,
    Flush,
}

/// Returns the reach of each transaction, in order.
pub fn reaches(effects: &[u8], is_other: impl Fn(Effect<'_>) -> bool) -> Vec<Reach> {
    let (mut all, mut is_open) = (Vec::new(), false);
    // The caller reports malformed effects.
    let _ = each_effect(effects, |effect| {
        if effect.is("multi") || effect.is("exec") {
            is_open = effect.is("multi");
            all.extend(is_open.then_some(Reach::Matches));
        } else if let Some(reach) = all.last_mut().filter(|_| is_open) {
            if effect.is_flush() {
                *reach = Reach::Flush;
            } else if is_other(effect) {
                *reach = Reach::Others.max(*reach);
            }
        }
        Ok(())
    });
    all
}
