//! Loads a function library for a client or for a slot migration.

use super::{Kind, Scripts};
use crate::connection::ConnId;
use crate::core::Core;
use crate::core::observer::Observer;
use holdfast_engine::catalog::Kind::Library;
use holdfast_shard::entry::Level;

/// Returns a check for whether loading a library has exceeded Valkey's time limit. The limit is
/// needed because loading blocks the executor. It does not apply without a client, because
/// another server has then accepted the library.
pub(crate) fn load_timeout_check(observer: &Observer, id: ConnId) -> impl FnMut() -> bool {
    const LOADING_NS_MAX: u64 = 500_000_000;
    let begun_ns = observer.now_ns();
    move || id != ConnId::SCRIPT && observer.now_ns().saturating_sub(begun_ns) > LOADING_NS_MAX
}

/// Returns whether a command may fail for lack of memory. A plain node must accept those of its
/// primary and its append-only file, which run without a client.
pub(super) fn may_refuse(core: &Core, id: ConnId) -> bool {
    id != ConnId::SCRIPT || core.settings.mode.is_durable()
}

impl Scripts {
    /// Loads a library, stores it in the engine, and returns its name. Propagates nothing.
    ///
    /// # Errors
    /// Returns the error text if the library is invalid, has a name conflict or does not fit.
    pub(crate) fn load_library(
        &mut self,
        core: &mut Core,
        id: ConnId,
        code: &[u8],
        replaces: bool,
    ) -> Result<Vec<u8>, String> {
        let may_refuse = may_refuse(core, id);
        if !self.follow_functions(core, may_refuse) {
            return Err(holdfast_script::NO_MEMORY.into());
        }
        let mut interpreter = match may_refuse {
            true => self.take_limited(Kind::Function, core),
            false => self.take(Kind::Function, &mut core.rng),
        };
        let loaded = self.loaded.load(
            &mut interpreter,
            code,
            replaces,
            &mut load_timeout_check(&core.observer, id),
        );
        self.give_back(Kind::Function, interpreter);
        let name = loaded?;
        let catalog = &mut core.engine.catalog;
        catalog
            .put(Library, code)
            .map_err(|_| "Invalid library metadata")?;
        self.loaded.note(catalog.of(Library));
        Ok(name)
    }

    /// Loads and logs a library from a migration's source if this shard has no slots yet, so that
    /// `FCALL` keeps working for the keys that move. The shard's own libraries take precedence.
    pub(crate) fn import_library(&mut self, core: &mut Core, code: &[u8]) {
        let journal = &core.shard.journal;
        let is_new = journal.slots().is_some_and(|it| it.owned().is_empty());
        if !is_new || core.engine.catalog.of(Library).iter().any(|it| it == code) {
            return;
        }
        let loaded = match journal.reaches(Level::FUNCTIONS) {
            true => self.load_library(core, ConnId::SCRIPT, code, false),
            false => Err("this shard has a member of an older version".into()),
        };
        match loaded {
            Ok(_) => {
                core.fx.propagate(0, &Library.load(code));
                core.fx.add_dirty(1);
                core.note_functions_written();
            }
            Err(why) => tracing::warn!("A slot migration did not copy a function library: {why}"),
        }
    }
}
