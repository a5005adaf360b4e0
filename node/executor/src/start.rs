//! Puts an executor together.

use crate::commands::functions;
use crate::core::Core;
use crate::core::control::{ControlOut, LinkBytes, ToControl};
use crate::core::host::{Host, Now};
use crate::executor::Executor;
use crate::followers::Followers;
use crate::following::Following;
use crate::journal::UnopenedLog;
use crate::listeners::blocking::Waiting;
use crate::listeners::pubsub::Channels;
use crate::listeners::watchers::Watchers;
use crate::passing::lines::Passing;
use crate::path::gathering::Gathering;
use crate::path::memory::MemoryUse;
use crate::path::upkeep::Upkeep;
use crate::persist::Persistence;
use crate::persist::log::AppendOnly;
use crate::scripts::Scripts;
use crate::sessions::access::Access;
use crate::table::Table;
use holdfast_config::Config;
use holdfast_engine::ValueCodec;

impl Executor {
    /// An executor without clients and keys.
    ///
    /// # Errors
    /// The configuration names commands that do not exist.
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
        let run_id = core.random_id();
        let followers = Followers::new(core.random_id());
        let passes_on = core.settings.has_bus && !core.settings.cluster_enabled;
        let mut executor = Executor {
            access,
            memory: MemoryUse::new(core.host.used_memory()),
            persist: {
                let mut persist = Persistence::default();
                persist.configure(&core.config);
                persist
            },
            channels: Channels::default(),
            snapshot: None,
            log: AppendOnly::default(),
            followers,
            following: Following::default(),
            link_bytes: LinkBytes::default(),
            passing: Passing::new(passes_on),
            run_id,
            tracking: false,
            watchers: Watchers::default(),
            caching: Default::default(),
            clients_bytes: 0,
            waiting: Waiting::default(),
            scripts: Scripts::default(),
            io_threads: None,
            config_changed: Vec::new(),
            tls_writes_go_on: false,
            upkeep: Upkeep::new(now.mono_ms()),
            defrag: Default::default(),
            was_congested: false,
            large_writes: Default::default(),
            huge_values_ms: None,
            deriving: Default::default(),
            migrate: Default::default(),
            shutdown: None,
            slept_us: 0,
            gathering: Gathering::default(),
            behind: false,
            functions: functions(),
            core,
        };
        if !executor.core.config.get("aclfile").is_empty() {
            executor.load_users()?;
        }
        // A witness has no data, and says so.
        if executor.core.settings.quorum && !executor.core.config.yes("witness") {
            executor.set_journal(Box::new(UnopenedLog));
            executor.persist.note_start(now.unix_us / 1_000_000);
        }
        executor.tell_logins();
        let logins = executor.shared_logins();
        executor.core.control.send(ToControl::Logins(logins));
        let insecure = executor.core.config.yes("lua-enable-insecure-api");
        executor.scripts.allow_insecure(insecure);
        executor.show_role();
        Ok(executor)
    }
}
