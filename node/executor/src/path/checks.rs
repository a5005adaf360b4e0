//! The checks that every command must pass, whatever its caller.
//!
//! The checks have no side effects, except that refusals are recorded in the ACL log. The caller
//! decides how to handle a refusal. [`crate::path::route`] decides which node executes the command.

use super::route::Elsewhere;
use crate::connection::ConnId;
use crate::executor::Executor;
use crate::routing::Route;
use crate::scripts::Run;
use crate::sessions::access::Forbidden;
use crate::table::Entry;
use crate::texts::{
    MASTER_DOWN, NESTED_MULTI, NESTED_WATCH, NO_REPLICAS, OUT_OF_MEMORY, READ_ONLY,
};
use holdfast_acl::{Context, Denied};
use holdfast_engine::Flags;

/// The caller of a command.
#[derive(Clone, Copy)]
pub(crate) enum Caller<'a> {
    Client,
    /// A client inside `MULTI`, whose command is about to be queued.
    Transaction,
    /// `EXEC`, running a queued command.
    Exec,
    /// A blocked client that is being served.
    Woken,
    Script(&'a Run),
}

/// The reason why access control rejected a command.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// Wrong number of arguments. Contains the command's full name.
    Arity(&'static str),
    /// The configuration does not allow this client to run the protected command. Contains the name
    /// of the command or its container.
    Protected(&'static str),
    /// The command is not allowed in a transaction. Contains its full name.
    NotInTransaction(&'static str),
    /// The command is not allowed in scripts.
    NotFromScript,
    /// A read-only script attempted a write.
    ReadOnlyScript,
    /// The script has already accessed keys in another slot.
    OtherSlot,
    /// The user's ACL rules deny the command.
    Forbidden(Forbidden),
    /// The server cannot accept the command in its current state. The text includes the error code.
    State(&'static str),
    /// A script accessed keys that this node does not serve. Contains the error text.
    NotServed(String),
}

impl Executor {
    /// Checks whether the caller may execute a command, regardless of the server's state.
    #[inline(always)]
    pub(crate) fn permits(
        &mut self,
        caller: Caller<'_>,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> Result<(), Box<Refusal>> {
        // Fast path for most client commands.
        let special = Flags::PROTECTED.and(Flags::NO_MULTI);
        let is_plain = !entry.spec.flags.has_any(special)
            && self.access.users.is_plain()
            && !matches!(caller, Caller::Script(_));
        match is_plain && entry.spec.arity_ok(argv.len()) {
            true => Ok(()),
            false => self.permits_special(caller, id, entry, argv),
        }
    }

    fn permits_special(
        &mut self,
        caller: Caller<'_>,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> Result<(), Box<Refusal>> {
        if !entry.spec.arity_ok(argv.len()) {
            return Err(Box::new(Refusal::Arity(&entry.full_name)));
        }
        let flags = entry.spec.flags;
        if flags.has(Flags::PROTECTED) && !self.permits_protected(id, entry) {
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
            Caller::Script(_) if flags.has(Flags::NOSCRIPT) && !self.scripts.call_anything => {
                return Err(Box::new(Refusal::NotFromScript));
            }
            Caller::Script(run) => run.is_read_only,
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
    /// changed.
    pub(crate) fn forbids_queued(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> Option<String> {
        let permitted = self.permits(Caller::Exec, id, entry, argv);
        permitted.err().map(|refusal| refusal.for_exec())
    }

    fn permits_protected(&self, id: ConnId, entry: &Entry) -> bool {
        let client = self.core.conns.get(self.core.client_behind(id));
        let local = client.is_some_and(|c| c.info.is_local());
        match entry.spec.name {
            "debug" => self.core.settings.debug_command.permits(local),
            "module" => self.core.settings.module_command.permits(local),
            _ => entry
                .parent
                .is_some_and(|p| self.permits_protected(id, self.core.table.entry(p))),
        }
    }

    /// Returns the error if the server cannot accept a command in its current state. `has` tests
    /// whether the command, or one that it executes, has a flag.
    #[inline(always)]
    pub(crate) fn cannot_take(
        &self,
        while_loading: bool,
        has: impl Fn(Flags) -> bool,
    ) -> Option<&'static str> {
        if self.memory.is_out_of_memory(&self.core) && has(Flags::DENYOOM) {
            return Some(OUT_OF_MEMORY);
        }
        if self.persist.restricts()
            && let Some(text) =
                self.persist
                    .persistence_forbids(&self.core, &self.aof, while_loading, &has)
        {
            return Some(text);
        }
        let lacks_copies = self.core.settings.replicas_min > 0
            && !self.following.is_copy(&self.core)
            && has(Flags::WRITE)
            && self.followers.lacks_followers(&self.core);
        lacks_copies.then_some(NO_REPLICAS)
    }
}

impl Caller<'_> {
    /// Returns the context to record in the ACL log.
    fn context(self) -> Context {
        match self {
            Caller::Client | Caller::Woken => Context::TopLevel,
            Caller::Transaction | Caller::Exec => Context::Multi,
            Caller::Script(_) => Context::Lua,
        }
    }
}

impl Refusal {
    /// Returns the error text for a client, including the error code.
    pub(crate) fn for_client(&self) -> String {
        match self {
            Refusal::Arity(name) => {
                format!("ERR wrong number of arguments for '{name}' command")
            }
            Refusal::Protected(name) => {
                let upper = name.to_ascii_uppercase();
                format!(
                    "ERR {upper} command not allowed. If the enable-{name}-command option is set to \"local\", you can run it from a local connection, otherwise you need to set this option in the configuration file, and then restart the server."
                )
            }
            Refusal::NotInTransaction(name) => {
                format!("ERR Command '{name}' not allowed inside a transaction")
            }
            Refusal::Forbidden(forbidden) => forbidden.text.clone(),
            Refusal::State(text) => (*text).into(),
            Refusal::NotFromScript
            | Refusal::ReadOnlyScript
            | Refusal::OtherSlot
            | Refusal::NotServed(_) => format!("ERR {}", self.for_script()),
        }
    }

    /// Returns the error text for a queued command that `EXEC` may no longer execute.
    pub(crate) fn for_exec(&self) -> String {
        let denied = match self {
            Refusal::Forbidden(forbidden) => forbidden.denied,
            _ => None,
        };
        let reason = match denied {
            Some(Denied::Command) => "no permission to execute the command or subcommand",
            Some(Denied::Key) => "no permission to touch the specified keys",
            Some(Denied::Channel) => {
                "no permission to access one of the channels used as arguments"
            }
            Some(Denied::Database) => "no permission",
            None => return self.for_client(),
        };
        format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no longer allowed for the following reason: {reason}"
        )
    }

    /// Returns the error text for a script. It includes an error code only if it starts with `-`.
    pub(crate) fn for_script(&self) -> String {
        match self {
            Refusal::Arity(_) => "Wrong number of args calling command from script".into(),
            Refusal::NotFromScript => "This Valkey command is not allowed from script".into(),
            Refusal::ReadOnlyScript => {
                "Write commands are not allowed from read-only scripts.".into()
            }
            Refusal::OtherSlot => {
                "Script attempted to access keys that do not hash to the same slot".into()
            }
            Refusal::NotServed(text) => text.clone(),
            Refusal::Forbidden(forbidden) => match forbidden.text.strip_prefix("NOPERM ") {
                Some(reason) => format!("ACL failure in script: {reason}"),
                None => format!("-{}", forbidden.text),
            },
            Refusal::Protected(_) | Refusal::NotInTransaction(_) | Refusal::State(_) => {
                format!("-{}", self.for_client())
            }
        }
    }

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

/// Returns whether a `CONFIG SET` names a directive that must not change while a file is loading.
pub(crate) fn names_fixed(argv: &[&[u8]]) -> bool {
    let fixed = ["dir", "appendonly", "repl-diskless-load"];
    let mut names = argv.iter().skip(2).step_by(2);
    names.any(|name| {
        fixed
            .iter()
            .any(|fixed| name.eq_ignore_ascii_case(fixed.as_bytes()))
    })
}

/// Returns whether a command would change a directive that must not change while a file is loading.
pub(crate) fn is_fixed_while_loading(entry: &Entry, argv: &[&[u8]]) -> bool {
    entry.full_name == "config|set" && names_fixed(argv)
}
