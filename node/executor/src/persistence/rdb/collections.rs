//! Writes a large collection from an external primary's RDB file to a shard's log as
//! [short commands](rebuild). One `RESTORE` would block all members while they decode it.

use crate::core::Core;
use crate::core::format_levels::redis8;
use holdfast_engine::types::rebuild;
use holdfast_engine::{ApplyState, LoadBatch, Value};
use holdfast_rdb::DumpCodec;

/// The size of a collection that is logged whole, and the limit on one command.
const WHOLE_BYTES_MAX: usize = 1 << 20;
/// Number of rebuilding steps per log entry, which take a few milliseconds to apply.
const STEPS_PER_ENTRY: usize = 8;

/// A decoded collection that is being copied into the keyspace.
#[derive(Debug)]
pub(crate) struct Collection {
    pub db: u16,
    pub key: Vec<u8>,
    pub expire_at_ms: Option<u64>,
    value: Value,
    from: usize,
}

pub(crate) enum Progress {
    More(Collection),
    Done,
    /// A command was too long for one entry, or has failed. The key must be restored from this
    /// payload instead.
    Whole(Vec<u8>),
}

impl Collection {
    /// Removes the next large collection from `batch`, if the shard can hold it.
    pub fn take(core: &Core, batch: &mut LoadBatch) -> Option<Collection> {
        let (db, key, expire_at_ms, value) = batch.take_if(|key, value| {
            // The copy in the keyspace, and possibly a payload that doubles as it grows.
            let bytes_max = (core.host.memory_margin() / 3) as usize;
            rebuild::is_suitable(key, value)
                && (WHOLE_BYTES_MAX..bytes_max).contains(&value.full_bytes())
                && (core.shard.journal.logs_redis8() || !redis8::is_in(value))
        })?;
        Some(Collection {
            db,
            key,
            expire_at_ms,
            value,
            from: 0,
        })
    }

    /// Executes and propagates the commands for one log entry.
    pub fn advance(mut self, core: &mut Core) -> Progress {
        let (codec, mut state) = (DumpCodec::default(), ApplyState::default());
        state.db = self.db;
        core.engine.make_database(self.db);
        let (now_ms, mut is_intact) = (core.now.unix_ms(), true);
        for _ in 0..STEPS_PER_ENTRY {
            let whole = (&self.key[..], self.expire_at_ms, self.value.as_ref());
            let next = rebuild::step(whole, self.from, &codec, &mut |argv| {
                is_intact = is_intact
                    && argv.iter().map(|it| it.len()).sum::<usize>() <= WHOLE_BYTES_MAX
                    && core.engine.apply_one(argv, &mut state, now_ms).is_ok();
                if is_intact {
                    core.fx.propagate(self.db, argv);
                    core.fx.add_dirty(1);
                }
            });
            let Some(from) = next.filter(|_| is_intact) else {
                let payload = (!is_intact).then(|| codec.encode(self.value.as_ref()));
                core.engine.free_elsewhere(self.value);
                return payload.map_or(Progress::Done, Progress::Whole);
            };
            self.from = from;
            if core.fx.len() >= WHOLE_BYTES_MAX {
                break;
            }
        }
        Progress::More(self)
    }
}
