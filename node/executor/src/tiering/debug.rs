//! `DEBUG EXT-STORAGE`, and the eager mode in which tests run every command on cold values.

use crate::connection::ConnId;
use crate::core::Core;
use crate::executor::Executor;
use crate::memory::spilling;
use holdfast_resp::write;
use holdfast_store::Verdict;

impl Executor {
    /// Sets whether every turn spills the values that it has used. This implies tiering.
    pub fn set_eager_tiering(&mut self, is_eager: bool) {
        if is_eager && let Err(reason) = self.core.open_plain_store() {
            tracing::warn!("{reason}");
        }
        self.core.tier.is_eager = is_eager;
        self.core.engine.set_eager(is_eager);
        spilling::configure(self);
    }
}

/// Makes the given keys cold, or all keys. Blocks the executor.
fn spill_now(core: &mut Core, keys: Option<Vec<(u16, Box<[u8]>)>>) -> Result<(), &'static str> {
    let may_spill = core.may_spill();
    let store = core.tier.store.as_mut().filter(|_| may_spill);
    let store = store.ok_or("ERR Tiering is not on. See ext_storage_state in INFO")?;
    match keys {
        Some(keys) => store.spill_keys(keys),
        None => store.spill_all(),
    }
    match store.finish_blocking(&mut core.engine, core.now.mono_ms()) {
        Some(Verdict::Progressing | Verdict::NothingCanSpill) => Ok(()),
        Some(Verdict::AtCapacity | Verdict::DiskFull) => Err("ERR The storage is full or failing"),
        None => Err("ERR The disk has not finished writing"),
    }
}

pub(super) fn spill_touched(core: &mut Core) {
    let keys = core.engine.take_touched();
    if !keys.is_empty() {
        // After a failure, the values stay in memory.
        let _ = spill_now(core, Some(keys));
    }
}

/// Implements `DEBUG EXT-STORAGE`. `words` holds its arguments in lowercase.
pub(crate) fn debug_command(ex: &mut Executor, id: ConnId, argv: &[&[u8]], words: &[&[u8]]) {
    let db = ex.core.conns[id].db;
    let result = match words {
        [b"eager", flag @ (b"0" | b"1")] => {
            let opened = ex.core.open_plain_store();
            let set = opened.map(|()| ex.set_eager_tiering(*flag == b"1"));
            set.map_err(|_| "ERR The directory for cold values cannot be used")
        }
        [b"spill"] => spill_now(&mut ex.core, None),
        [b"spill", _] if !ex.core.key_exists(db, argv[3]) => Err("ERR no such key"),
        [b"spill", _] => spill_now(&mut ex.core, Some(vec![(db, argv[3].into())])).and_then(|()| {
            let cold = ex.core.engine.cold_key(db, argv[3]);
            cold.map(drop).ok_or("ERR This value must stay in memory")
        }),
        _ => Err("ERR syntax error"),
    };
    match result {
        Ok(()) => write::ok(ex.core.out(id)),
        Err(text) => ex.core.reply_error(id, text),
    }
}
