//! Finds the transactions in a log record. A restore cannot stop within one, so the other writes
//! of a transaction decide whether a single write can be undone.

use holdfast_replay::each_effect;

/// The widest effect of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// It deletes only keys that it names.
    Keys,
    Flush,
}

/// Returns the reach of each transaction, in order.
pub fn reaches(effects: &[u8]) -> Vec<Reach> {
    let (mut all, mut is_open) = (Vec::new(), false);
    // The caller reports malformed effects.
    let _ = each_effect(effects, |effect| {
        if effect.is("multi") || effect.is("exec") {
            is_open = effect.is("multi");
            all.extend(is_open.then_some(Reach::Keys));
        } else if let Some(reach) = all.last_mut().filter(|_| is_open && effect.is_flush()) {
            *reach = Reach::Flush;
        }
        Ok(())
    });
    all
}
