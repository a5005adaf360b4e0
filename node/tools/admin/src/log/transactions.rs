//! Finds the transactions in a log record. A restore cannot stop within one, so the other writes
//! of a transaction decide whether a single write can be undone.

use holdfast_replay::each_effect;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Transaction {
    pub has_flush: bool,
    pub has_key_write: bool,
}

/// Returns the transactions in a record's effects, in order.
pub fn transactions(effects: &[u8]) -> Vec<Transaction> {
    let (mut all, mut is_open) = (Vec::new(), false);
    // The caller reports malformed effects.
    let _ = each_effect(effects, |effect| {
        if effect.is("multi") || effect.is("exec") {
            is_open = effect.is("multi");
            all.extend(is_open.then(Transaction::default));
        } else if let Some(open) = all.last_mut().filter(|_| is_open) {
            open.has_flush |= effect.is_flush();
            open.has_key_write |= effect
                .spec()
                .and_then(|it| it.first_key(effect.argv))
                .is_some();
        }
        Ok(())
    });
    all
}
