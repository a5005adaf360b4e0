//! Compares single keys of two nodes.

use holdfast_engine::types::hash_value::NO_EXPIRY;
use holdfast_engine::{Call, Effects, Engine, Mode, Rng, ValueRef};
use holdfast_resp::Proto;

/// What must be the same of a key on all nodes.
#[derive(Debug, PartialEq)]
pub struct Held {
    digest: [u8; 20],
    pub expire_at_ms: Option<u64>,
    /// What digests leave out: when fields expire, and what is known of a stream beside its
    /// entries.
    beside: Vec<String>,
}

/// That of a key, also if its time has passed.
pub fn held(engine: &Engine, db: u16, key: &[u8]) -> Held {
    let call = Call {
        argv: &[],
        db,
        slot: None,
        proto: Proto::Resp2,
        now_ms: 0,
        mode: Mode::Apply,
        may_block: false,
        rng: &mut Rng::new(0),
        reply: &mut Vec::new(),
        blobs: None,
        fx: &mut Effects::new(),
    };
    let mut beside = Vec::new();
    match engine.peek_value(&call, key) {
        Some(ValueRef::Hash(hash)) => {
            for (field, _, at) in hash.iter().filter(|(_, _, at)| *at != NO_EXPIRY) {
                beside.push(format!("{} {at}", field.to_vec().escape_ascii()));
            }
            // Each node has an order of its own.
            beside.sort_unstable();
        }
        Some(ValueRef::Stream(stream)) => {
            beside.push(format!("{:?}", stream.entries.counters()));
            for (name, group) in stream.groups.iter() {
                let (name, last, read) = (name.escape_ascii(), group.last_id, group.entries_read);
                beside.push(format!("{name} {last} {read}"));
                // Who reads again what is pending changes when and how often it was delivered.
                // Copies are not told of that, as in Valkey.
                for (id, pending) in group.pending().iter() {
                    let owner = group.owner(pending).escape_ascii();
                    beside.push(format!("{name} {id} {owner}"));
                }
            }
        }
        _ => {}
    }
    Held {
        digest: engine.digest_value(db, key),
        expire_at_ms: engine
            .key_info(&call, key)
            .and_then(|info| info.expire_at_ms),
        beside,
    }
}
