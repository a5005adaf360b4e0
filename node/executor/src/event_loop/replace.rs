//! Replaces the journal, the engine or the settings, and updates the state that depends on them.

use crate::executor::Executor;
use crate::journal::AnyJournal;
use holdfast_config::Settings;
use holdfast_engine::Engine;

impl Executor {
    /// Installs the journal that receives all writes. The journal also determines whether writes
    /// are encoded and whether replies wait for commits. Must be called before the first command or
    /// between event loop iterations.
    pub fn set_journal(&mut self, journal: AnyJournal) {
        self.core.shard.journal = journal;
        self.core.shard.gated = self.core.shard.journal.gates_replies();
        self.core.holding.abandon_round();
        self.core
            .fx
            .set_enabled(self.core.shard.journal.wants_effects());
        self.core.fx.reset_stream();
        self.core.update_tracking();
    }

    /// Installs another engine, after lost leadership or from a snapshot, and drops the state that
    /// refers to the old engine's keys. Returns the old engine, which may be slow to drop.
    pub fn replace_engine(&mut self, engine: Engine) -> Engine {
        self.queries.abandon_engine(&mut self.core);
        let old = std::mem::replace(&mut self.core.engine, engine);
        self.core.engine.succeed(&old);
        if old.is_defragging() {
            // The abandoned run has marked pages of the global allocator, which this one unmarks.
            self.core.engine.defrag_begin();
            self.core.engine.defrag_end();
        }
        self.indexing.graphs.on_new_engine();
        crate::tiering::on_new_engine(self);
        if let Some(reaper) = self.core.host.reaper(&self.core.budget.buffers) {
            self.core.engine.set_reaper(reaper);
        }
        if let Some(routing) = &self.core.shard.routing
            && self.core.settings.mode.is_cluster()
        {
            self.core.engine.set_slot_run_ends(routing.run_ends());
        }
        self.scripts.forget_functions();
        self.core.fx.reset_stream();
        self.core.shard.gate.clear();
        self.notify_changes(None);
        old
    }

    /// Applies configuration changes.
    pub(crate) fn apply_config(&mut self) {
        self.core.settings = Settings::of(&self.core.config);
        self.forwarding.peers.proxies.has_new_config = true;
        self.persist.configure(&self.core.config);
        self.core.observer.configure(&self.core.settings.observed);
        self.scripts
            .allow_insecure(self.core.config.yes("lua-enable-insecure-api"));
        self.persist.update_restrictions(&self.core, &self.aof);
        self.replicas.count_near_members(&self.core);
        self.upstream.set_link_timeout(&self.core);
        *self.core.engine.config_mut() = self.core.engine_config();
        self.core.renew_codec();
        crate::memory::spilling::configure(self);
        if self.core.settings.client_bytes_max > 0 {
            self.client_memory.note_all(&mut self.core);
        }
        self.core.update_tracking();
    }
}
