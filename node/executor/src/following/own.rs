//! What clients write on a replica that takes writes (`replica-read-only no`). Nobody else knows of
//! such keys, so nobody says when their time has passed. They are no part of the primary's stream.
//! But this node's append-only file has them: it may take the primary's place later.

use super::Following;
use crate::core::Core;
use holdfast_engine::{Command, Mode};
use holdfast_resp::write;
use std::collections::BTreeSet;

/// Keys looked at in one go.
const KEYS_AT_ONCE: usize = 100;
/// Keys forgotten in one go.
const FORGOTTEN_AT_ONCE: usize = 1000;

/// Such keys that expire, and where to go on looking at them.
#[derive(Debug, Default)]
pub(crate) struct OwnKeys {
    keys: BTreeSet<(u16, Box<[u8]>)>,
    next: Option<(u16, Box<[u8]>)>,
}

impl OwnKeys {
    /// How many there are.
    pub fn count(&self) -> usize {
        self.keys.len()
    }
}

impl Following {
    /// Takes out the effects so far, for the append-only file, if they are of clients' writes on
    /// this replica and no unit is open.
    #[inline]
    pub(crate) fn take_own_effects(&mut self, core: &mut Core) -> Option<Vec<u8>> {
        if !core.follows() || core.fx.is_in_unit() {
            return None;
        }
        let up = self.upstream.as_deref_mut();
        if up.is_some_and(|up| std::mem::take(&mut up.begins_in_unit)) {
            return None;
        }
        if core.fx.is_empty() {
            return Some(Vec::new());
        }
        let mut effects = core.fx.for_file().into_owned();
        core.fx.clear_turn();
        core.fx.reset_stream();
        // What follows in the file is the primary's.
        let db = self.streamed_db().unwrap_or(0);
        write::command(&mut effects, &["SELECT", &db.to_string()]);
        Some(effects)
    }

    /// A client has executed a write on this replica.
    pub(crate) fn note_own_write(
        &mut self,
        core: &mut Core,
        db: u16,
        command: &'static Command,
        argv: &[&[u8]],
    ) {
        self.forget_flushed(command);
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        // Arguments that fit no rule were refused.
        let spec = &command.resolve(argv).spec;
        let _ = spec.each_key(argv, &mut |i, _| {
            keys.extend(argv.get(i).map(|k| Box::from(*k)))
        });
        for key in keys {
            let info = core.key_info(db, &key, Mode::Apply);
            if info.is_some_and(|info| info.expire_at_ms.is_some()) {
                self.own_keys.keys.insert((db, key));
            }
        }
    }

    /// If a command has deleted all keys, what comes under their names now is somebody else's.
    #[inline]
    pub(crate) fn forget_flushed(&mut self, command: &'static Command) {
        if !self.own_keys.keys.is_empty() && command.spec.name == "flushall" {
            self.own_keys = OwnKeys::default();
        }
    }

    /// This node is a primary now, which expires all keys alike.
    pub(crate) fn forget_own_keys(&mut self, core: &Core) {
        if !core.switches.active_expire {
            return;
        }
        for _ in 0..FORGOTTEN_AT_ONCE {
            if self.own_keys.keys.pop_first().is_none() {
                break;
            }
        }
    }

    /// All keys are gone.
    pub(crate) fn clear_own_keys(&mut self) {
        self.own_keys = OwnKeys::default();
    }

    /// Deletes those whose time has passed.
    /// Returns whether any were looked at.
    pub(crate) fn expire_own_keys(&mut self, core: &mut Core) -> bool {
        if self.own_keys.keys.is_empty() || !core.switches.active_expire {
            return false;
        }
        let from = self.own_keys.next.take();
        let rest = match from {
            Some(from) => self.own_keys.keys.range(from..),
            None => self.own_keys.keys.range(..),
        };
        let some: Vec<_> = rest.take(KEYS_AT_ONCE + 1).cloned().collect();
        self.own_keys.next = some.get(KEYS_AT_ONCE).cloned();
        let now_ms = core.now.unix_ms();
        for (db, key) in some.into_iter().take(KEYS_AT_ONCE) {
            let info = core.key_info(db, &key, Mode::Apply);
            let at = info.and_then(|info| info.expire_at_ms);
            if at.is_some_and(|at| at >= now_ms) {
                continue;
            }
            if at.is_some() {
                // A primary deletes what it finds expired.
                core.execute_quietly(db, &[b"EXISTS", &key]);
            }
            self.own_keys.keys.remove(&(db, key));
        }
        true
    }
}
