//! Construction of the executor.

use crate::acl::Access;
use crate::caching::Caching;
use crate::clients::memory::ClientMemory;
use crate::commands::functions;
use crate::core::Core;
use crate::core::control::{ControlOut, ToControl};
use crate::core::host::{Host, Now};
use crate::core::reader_memory::ReaderMemory;
use crate::durability::group_commit::GroupCommit;
use crate::durability::slices::Slices;
use crate::event_loop::cron::Cron;
use crate::executor::Executor;
use crate::forwarding::links::Forwarding;
use crate::journal::{AnyJournal, UnopenedLog};
use crate::memory::MemoryUse;
use crate::persistence::Persistence;
use crate::persistence::aof::AppendOnly;
use crate::persistence::huge_values::HugeValues;
use crate::pubsub::Channels;
use crate::replication;
use crate::replication::primary::Replicas;
use crate::replication::replica::Upstream;
use crate::scripts::Scripts;
use crate::search::indexing::Indexing;
use crate::search::queries::Queries;
use crate::table::Table;
use holdfast_config::Config;
use holdfast_engine::ValueCodec;
use std::collections::VecDeque;

impl Executor {
    /// Creates an executor without clients or keys.
    ///
    /// # Errors
    /// Fails if the configuration refers to unknown commands, has invalid users, or names an
    /// unusable directory for tiering.
    pub fn new(
        config: Config,
        codec: Box<dyn ValueCodec>,
        control: ControlOut,
        host: Box<dyn Host>,
        now: Now,
    ) -> Result<Executor, String> {
        let table = match config.renames() {
            [] => Table::shared(),
            renames => Box::leak(Box::new(Table::build(renames)?)),
        };
        let access = Access::of(&config, table)?;
        let mut core = Core::new(config, [table, Table::shared()], codec, control, host, now);
        core.engine.with_cache(|cache, _| cache.enable());
        core.engine.limit_derived(core.host.memory_gauge());
        core.size_budget(0);

        let replicas = Replicas::new(core.random_id());

        let mut executor = Executor {
            access,
            shared_settings: Default::default(),
            memory: MemoryUse::new(core.host.used_memory()),
            persist: {
                let mut persist = Persistence::new();
                persist.configure(&core.config);
                persist
            },
            copies: Default::default(),
            repair: None,
            snapshot: Default::default(),
            aof: AppendOnly::default(),
            replicas,
            upstream: Upstream::default(),
            standby: Default::default(),
            forwarding: Forwarding::new(
                core.settings.mode.is_durable_server(),
                core.budget.io.buffers.clone(),
            ),
            scripts: Scripts::new(&core.budget.buffers),
            io_threads: None,
            cron: Cron::new(now.mono_ms()),
            defrag: Default::default(),
            large_writes: Default::default(),
            migrate: Default::default(),
            shutdown: None,
            group_commit: GroupCommit::default(),
            apply_slices: Slices::default(),
            client_memory: ClientMemory::default(),
            overload: Default::default(),
            kept_messages: VecDeque::new(),
            huge_values: HugeValues::default(),
            fetches: Default::default(),
            indexing: Indexing::default(),
            queries: Queries::default(),
            fan_outs: Default::default(),
            pubsub: Channels::new(&core.budget.io.buffers),
            watchers: Default::default(),
            caching: Caching::new(&core.budget.buffers),
            blocked: Default::default(),
            log_memory: ReaderMemory::new(&core.budget.buffers),
            maintenance: Default::default(),
            reporting: Default::default(),
            functions: functions(),
            core,
        };
        if !executor.core.config.get("aclfile").is_empty() {
            executor.access.load_users(&executor.core)?;
        }
        // Replicated users may still change the password, and are checked when they are applied.
        if !executor.core.config.replicates_settings() {
            (executor.access).warn_of_unused_passwords(&executor.core.config);
        }
        // Until the Raft log is open, use a placeholder journal that refuses data commands. A
        // witness (a voter without data) does not need one, since it loads no keys.
        if executor.core.settings.mode.is_durable() && !executor.core.config.yes("witness") {
            executor.set_journal(AnyJournal::Unopened(UnopenedLog));
            executor.persist.note_start(now.unix_us / 1_000_000);
        }
        if executor.core.config.yes("ext-storage-enabled") {
            executor.core.open_plain_store()?;
        }
        crate::memory::spilling::configure(&mut executor);
        executor.access.publish_logins(&executor.core);
        let logins = executor.access.shared_logins();
        executor.core.control.send(ToControl::Logins(logins));
        let insecure = executor.core.config.yes("lua-enable-insecure-api");
        executor.scripts.allow_insecure(insecure);
        replication::show_role(&executor);
        Ok(executor)
    }
}
