//! The checks that every command must pass, whatever its caller.
//!
//! The checks have no side effects, except that refusals are recorded in the ACL log. The caller
//! decides how to handle a refusal. [`crate::pipeline::route`] decides which node executes the
//! command.

use crate::acl::refusal::Caller;
use crate::acl::refusal::Refusal;
use crate::connection::ConnId;
use crate::core::Core;
use crate::core::routing::Route;
use crate::executor::Executor;
use crate::pipeline::route::Elsewhere;
use crate::settings::config_command::names_fixed;
use crate::table::Entry;
use crate::texts::{MASTER_DOWN, NESTED_MULTI, NESTED_WATCH, NO_REPLICAS, READ_ONLY};
use holdfast_engine::Flags;

impl Executor {
    /// Checks whether the caller may execute a command, regardless of the server's state.
    #[inline(always)]
    pub(crate) fn permits(
        &mut self,
        caller: Caller,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> Result<(), Box<Refusal>> {
        // Fast path for most client commands.
        let special = Flags::PROTECTED.and(Flags::NO_MULTI);
        let is_plain = !entry.spec.flags.has_any(special)
            && self.access.users.is_plain()
            && !matches!(caller, Caller::Script { .. });
        match is_plain && entry.spec.arity_ok(argv.len()) {
            true => Ok(()),
            false => self.permits_special(caller, id, entry, argv),
        }
    }

    fn permits_special(
        &mut self,
        caller: Caller,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> Result<(), Box<Refusal>> {
        if !entry.spec.arity_ok(argv.len()) {
            return Err(Box::new(Refusal::Arity(&entry.full_name)));
        }
        let flags = entry.spec.flags;
        if flags.has(Flags::PROTECTED) && !permits_protected(&self.core, id, entry) {
            let container = entry.parent.map(|parent| self.core.table.entry(parent));
            let name = container.unwrap_or(entry).spec.name;
            return Err(Box::new(Refusal::Protected(name)));
        }
        let read_only = match caller {
            Caller::Transaction if flags.has(Flags::NO_MULTI) => {
                let is_redis = self.core.settings.names_redis;
                return Err(Box::new(match entry.spec.name {
                    "multi" if is_redis => Refusal::State(NESTED_MULTI),
                    "watch" if is_redis => Refusal::State(NESTED_WATCH),
                    _ => Refusal::NotInTransaction(&entry.full_name),
                }));
            }
            Caller::Script { .. } if flags.has(Flags::NOSCRIPT) && !self.scripts.call_anything => {
                return Err(Box::new(Refusal::NotFromScript));
            }
            Caller::Script { is_read_only } => is_read_only,
            _ => false,
        };
        let part = self.core.conns.get(id).and_then(|c| c.part());
        if !self.access.users.is_plain()
            && !part.is_some_and(|it| it.is_internal)
            && let Some(forbidden) =
                self.access
                    .forbids(&mut self.core, id, entry, argv, caller.context())
        {
            return Err(Box::new(Refusal::Forbidden(forbidden)));
        }
        if read_only && flags.has_any(Flags::WRITE.and(Flags::MAY_REPLICATE)) {
            return Err(Box::new(Refusal::ReadOnlyScript));
        }
        Ok(())
    }

    /// Returns the error if a queued command is no longer permitted, since the ACL rules may have
    /// changed. `db` is the database in which it runs, and becomes that of the next command.
    pub(crate) fn forbids_queued(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        db: &mut u16,
    ) -> Option<String> {
        let selected = std::mem::replace(&mut self.core.conns[id].db, *db);
        let permitted = self.permits(Caller::Exec, id, entry, argv);
        self.core.conns[id].db = selected;
        *db = self.core.selected_by(entry, argv).unwrap_or(*db);
        permitted.err().map(|refusal| refusal.for_exec())
    }

    /// Returns the error if the server cannot accept a command in its current state. `has` tests
    /// whether the command, or one that it executes, has a flag.
    #[inline(always)]
    pub(crate) fn cannot_take(
        &self,
        while_loading: bool,
        only_deletes: bool,
        has: impl Fn(Flags) -> bool,
    ) -> Option<&'static str> {
        if let Some(text) = self.memory.refusal(&self.core)
            && has(Flags::DENYOOM)
        {
            return Some(text);
        }
        if self.persist.restricts()
            && let Some(text) = self.persist.persistence_forbids(
                &self.core,
                &self.aof,
                while_loading,
                only_deletes,
                &has,
            )
        {
            return Some(text);
        }
        let lacks_copies = self.core.settings.replicas_min > 0
            && !self.core.role().is_copy()
            && has(Flags::WRITE)
            && self.replicas.lacks_replicas(&self.core);
        lacks_copies.then_some(NO_REPLICAS)
    }
}

/// Whether the server is in a state in which [`Executor::cannot_take`] may return an error.
#[inline(always)]
pub(super) fn is_restricted(ex: &Executor) -> bool {
    ex.memory.is_out_of_memory(&ex.core)
        || ex.persist.restricts()
        || ex.core.settings.replicas_min > 0
}

fn permits_protected(core: &Core, id: ConnId, entry: &Entry) -> bool {
    let client = core.conns.get(core.client_behind(id));
    let local = client.is_some_and(|c| c.info.is_local());
    match entry.spec.name {
        "debug" => core.settings.debug_command.permits(local),
        "module" => core.settings.module_command.permits(local),
        _ => entry
            .parent
            .is_some_and(|p| permits_protected(core, id, core.table.entry(p))),
    }
}

/// Returns whether a command would change a directive that must not change while a file is loading.
pub(crate) fn is_fixed_while_loading(entry: &Entry, argv: &[&[u8]]) -> bool {
    entry.full_name == "config|set" && names_fixed(argv)
}

impl Refusal {
    /// Returns the refusal for a script's call of the command `name`, which this node cannot serve.
    pub(crate) fn of_script(elsewhere: Elsewhere<'_>, name: &str) -> Refusal {
        let text = match elsewhere {
            Elsewhere::Refused(MASTER_DOWN) => {
                "Can not execute the command on a stale replica".into()
            }
            Elsewhere::Refused(text) => return Refusal::State(text),
            Elsewhere::Redirect(..) => return Refusal::State(READ_ONLY),
            Elsewhere::Soon | Elsewhere::Behind => {
                return Refusal::State(
                    "TRYAGAIN The keys of this slot are being migrated to another node",
                );
            }
            Elsewhere::Route(Route::Down) => {
                format!("Can not execute a command '{name}' while the cluster is down")
            }
            Elsewhere::Route(Route::DownReadOnly) => format!(
                "Can not execute a write command '{name}' while the cluster is down and readonly"
            ),
            Elsewhere::Route(_) => "Attempted to access a non local key in a cluster node".into(),
        };
        Refusal::NotServed(text)
    }
}
