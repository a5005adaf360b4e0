//! Collects the garbage of scripts between turns. Lua itself collects only while a script
//! allocates. Until it is freed, garbage does not count against `maxmemory`.

use super::Scripts;
use holdfast_script::Interpreter;

/// Less garbage than this is left to Lua's own collector.
const GARBAGE_BYTES_MIN: usize = 256 << 10;

/// Each step delays the next collection by this much, which keeps collections to a few percent of
/// the time under a stream of scripts.
const REST_MS_PER_STEP: u64 = 4;

/// A script cache up to this size is part of the process's fixed overhead.
const FIXED_BYTES: usize = 256 << 10;

impl Scripts {
    /// Charges the cached scripts, and the Lua memory that is garbage or will be when the suspended
    /// script ends. Function libraries are data.
    pub(super) fn update_charge(&mut self) {
        let idle = self.for_scripts.iter().chain(&self.for_functions);
        let all = idle.chain(self.paused().map(|it| &it.interpreter));
        let garbage: usize = all.map(Interpreter::garbage).sum();
        let compiled = (self.for_scripts.as_ref()).map_or(0, |it| it.memory() - it.garbage());
        let cached = (compiled + self.cache.bytes()).saturating_sub(FIXED_BYTES);
        self.charge.resize(garbage + cached);
    }

    /// Returns whether the next turn has a collection to continue.
    pub(crate) fn is_collecting(&self) -> bool {
        let mut idle = self.for_scripts.iter().chain(&self.for_functions);
        idle.any(Interpreter::is_collecting)
    }

    /// Continues a collection by one step. At a tick, starts one if that is worthwhile.
    pub(crate) fn collect_garbage(&mut self, now_ms: u64, is_tick: bool) {
        let may_start = is_tick && now_ms >= self.next_collection_ms;
        for lua in self.for_scripts.iter_mut().chain(&mut self.for_functions) {
            // The cost of a collection also grows with the live memory.
            if lua.is_collecting()
                || may_start && lua.garbage() > GARBAGE_BYTES_MIN.max(lua.memory() / 8)
            {
                lua.collect_step();
                self.next_collection_ms = self.next_collection_ms.max(now_ms) + REST_MS_PER_STEP;
            }
        }
        self.update_charge();
    }
}
