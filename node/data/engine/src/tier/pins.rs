//! Keeps the values of a waiting command in memory while its other values are fetched.

use std::sync::{Arc, Weak};

use smallvec::SmallVec;

use super::IdMap;
use crate::engine::Engine;

/// Minimum number of additions between two removals of the dropped pins.
const PRUNE_AFTER: usize = 256;

/// Keys that are pinned with this token do not become cold until its last clone is dropped.
#[derive(Clone, Debug, Default)]
pub struct Pin(Arc<()>);

#[derive(Default)]
pub(super) struct Pins {
    /// By the hash of the key's name.
    all: IdMap<u64, SmallVec<Weak<()>, 1>>,
    /// The number of additions until dropped pins are removed.
    left: usize,
}

impl Pins {
    pub fn holds(&self, hash: u64) -> bool {
        let mut pins = self.all.get(&hash).into_iter().flatten();
        pins.any(|it| it.strong_count() > 0)
    }

    /// Removes the dropped pins.
    pub fn prune(&mut self) {
        self.left = PRUNE_AFTER;
        self.all.retain(|_, pins| {
            pins.retain(|it| it.strong_count() > 0);
            self.left += pins.len();
            !pins.is_empty()
        });
        self.all.shrink_to(2 * self.left);
    }
}

impl Engine {
    /// Pins the keys with this name in all databases, whether or not they are resident yet.
    pub fn pin(&mut self, pin: &Pin, key: &[u8]) {
        let pins = &mut self.tier.pins;
        if pins.left == 0 {
            pins.prune();
        }
        let own = pins.all.entry(self.hasher.hash(key)).or_default();
        if own
            .last()
            .is_none_or(|it| it.as_ptr() != Arc::as_ptr(&pin.0))
        {
            own.push(Arc::downgrade(&pin.0));
            pins.left -= 1;
        }
    }
}
