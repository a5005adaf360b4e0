//! Digests of a shard's keys at log positions. Unlike `DEBUG DIGEST`, they include expiry times,
//! and those of disjoint sets of keys combine with XOR.

use crate::history::Fnv;
use holdfast_engine::digest::ValueDigest;
use holdfast_engine::tier::{ColdRef, Stored};
use holdfast_engine::{Engine, Value, key_slot};
use holdfast_ids::{ShardId, SlotSet};
use std::collections::BTreeMap;

/// The samples of a run, by shard and log index.
pub type Digests = BTreeMap<(ShardId, u64), Digest>;

#[derive(Clone, Copy, Debug, Default)]
pub struct Digest {
    /// Covers all keys, including those of hidden slots.
    pub stored: u64,
    /// Covers the keys of the slots that the shard owns.
    pub owned: u64,
}

impl Digest {
    /// `owned` is `None` if all keys are owned.
    pub fn of(engine: &Engine, owned: Option<&SlotSet>) -> Digest {
        Digest::reading(engine, owned, |_, _| None).expect("no cold values")
    }

    /// Like [`Digest::of`], with `read` for the cold values. Returns `None` if that does.
    pub fn reading(
        engine: &Engine,
        owned: Option<&SlotSet>,
        read: impl Fn(&[u8], &ColdRef) -> Option<Value>,
    ) -> Option<Digest> {
        let (mut total, mut is_complete) = (Digest::default(), true);
        each_key(engine, |db, key| {
            let (stored, expiry) = engine.stored(db, key).expect("a stored key");
            let mut digest = ValueDigest::new();
            match &stored {
                Stored::Resident(value) => value.digest(&mut digest),
                Stored::Cold(cold) => match read(key, cold) {
                    Some(value) => value.as_ref().digest(&mut digest),
                    None => is_complete = false,
                },
            }
            let mut hash = Fnv::new();
            hash.update(&db.to_le_bytes());
            hash.update(key);
            hash.update(&expiry.unwrap_or(0).to_le_bytes());
            hash.update(&stored.ty().number().to_le_bytes());
            hash.update(&digest.0);
            let hash = hash.finish();
            total.stored ^= hash;
            if owned.is_none_or(|slots| slots.contains(key_slot(key))) {
                total.owned ^= hash;
            }
        });
        is_complete.then_some(total)
    }
}

/// Visits every stored key with its database.
pub fn each_key(engine: &Engine, mut visit: impl FnMut(u16, &[u8])) {
    for db in 0..engine.config().databases {
        let mut cursor = Some(Default::default());
        while let Some(from) = cursor {
            cursor = engine.walk_stored(db, from, &mut |key| visit(db, key));
        }
    }
}
