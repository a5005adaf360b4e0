//! The ordered stages between the lookup of a client's command and its execution.
//!
//! Each stage either continues, or ends the attempt by rejecting, forwarding, queueing or parking
//! the command. A parked command later starts again at stage 1, so every stage must be safe to
//! repeat. The order is observable, because the first stage that objects determines the error.
//!
//! 1. **Prepare the connection** (`prepare`). Log in by certificate, so that stage 2 sees the
//!    user. Drop the queue of an `EXEC` that is certain to fail, so that later stages do not
//!    redirect or delay it because of commands that will never run. A proxy first waits until it
//!    knows the users.
//! 2. **Check the client** (`check_client`): replicas and monitors may not touch keys; then
//!    authentication; then the subcommand, arity and ACL. Authentication precedes the other two so
//!    that an unauthenticated client learns nothing about the command table. All later stages read
//!    arguments and rely on the arity check. A large command must then fit the limits on input and
//!    memory (`check_size`). An `EXEC` that changes replicated settings waits for their latest
//!    version (`fetch_settings`), before any part of it is forwarded. Commands that use
//!    configuration files wait here too (`await_files`).
//! 3. **Forward** (`forward`). After 2, so that only permitted commands leave the node. Before all
//!    checks of this node's state, which is irrelevant to a command that another node executes.
//!    A write first waits for woken ones (`await_woken`), and for those that closed connections
//!    have left for its keys (`await_claims`). A blocking write ends a client that has left
//!    (`check_detached`).
//! 4. **Wait for a suspended script** (`check_script`). Before any stage that reads or changes
//!    keys, because the script must appear atomic. `LOADING` takes precedence over `BUSY`.
//! 5. **Route** (`route`). A read at a replica first waits until the data is current
//!    (`await_round`), because its slot may have moved. Then redirect, or wait for the slot or for a leader. Before 6 to 8, so that a
//!    client is redirected instead of receiving an error from a node that does not own its keys.
//!    A command that fans out to all shards is not routed, but waits for the client's forwarded
//!    commands so that replies stay in order.
//! 6. **Free memory** (`free_memory`): evict clients, then keys, then entries of the tracking
//!    table. Before 7, whose `OOM` check uses the result. With tiering, a write then waits until
//!    spilling has made room (`await_room`).
//! 7. **Check the server** (`check_server`): wait for a short load, or reject with `OOM`,
//!    `LOADING`, `MISCONF` or `NOREPLICAS`. Before 9, so that a command that fails anyway does not
//!    wait for a pause first.
//! 8. **Check subscriber mode** (`check_subscriber`). After 7 and before 9, for the same reason.
//! 9. **Wait for a pause** (`check_pause`), for the budget, or for the append-only file. Before 10,
//!    because a pause also delays the queueing of a write, as in Valkey. A login then waits for the
//!    LDAP directory, if it needs to (`wait_for_directory`).
//! 10. **Queue** the command if a transaction is open. After every stage that can reject, because
//!     an error at this point must abort the transaction. `EXEC` passes all stages itself, with the
//!     flags and keys of its queue.
//! 11. **Wait for the data** (`wait_for_data`): for snapshots to copy a huge value, for an index,
//!     for cold values, and for a large write to be logged. After 10, because these concern only a
//!     command that is about to execute here. Logging is last, because it is wasted if anything
//!     else delays or rejects the command. A read at a replica is then counted, or rejected as
//!     stale.
//!
//! Commands that a script calls, that `EXEC` runs, or that are retried for a blocked client do not
//! pass these stages. They share the individual checks in [`super::checks`].

use super::checks::{is_fixed_while_loading, is_restricted};
use super::dispatch::NO_AUTH;
use super::dispatch::have_all_flag;
use crate::acl::refusal::Caller;
use crate::connection::argv::keep_argv;
use crate::connection::load::SMALL_BYTES;
use crate::connection::{ConnId, ReplyMode, Wait};
use crate::core::budget::MANY_ARGUMENTS;
use crate::core::input_limits::{bytes_to_execute, cannot_parse};
use crate::executor::Executor;
use crate::forwarding::Gate;
use crate::forwarding::placement::Step;
use crate::forwarding::relay::wait_for_answers;
use crate::rows::unknown_subcommand;
use crate::standby::login::is_link_command;
use crate::table::{Entry, Special};
use crate::texts::{LOADING, NOT_LOGGED};
use crate::{
    acl, durability, forwarding, memory, persistence, search, settings, tiering, transactions,
};
use holdfast_engine::{CmdError, Flags};
use holdfast_resp::{Memory, UNCHECKED_BYTES};
use std::ops::ControlFlow;
use std::ops::ControlFlow::{Break, Continue};

/// Error for a keyspace command from a replica or a `MONITOR` client.
const REPLICA_KEYSPACE: &str = "ERR Replica can't interact with the keyspace";
/// Flags of the commands that replicas and `MONITOR` clients may not send.
const ABOUT_KEYS: Flags = Flags::READONLY.and(Flags::WRITE).and(Flags::MAY_REPLICATE);

/// One attempt to execute a client's command.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    id: ConnId,
    entry: &'static Entry,
    argv: &'a [&'a [u8]],
}

/// The connection's state, read once so that the later stages need not look it up.
#[derive(Clone, Copy)]
struct Client {
    /// A replica or a monitor.
    is_fed: bool,
    is_authenticated: bool,
    in_multi: bool,
    may_be_subscriber: bool,
    /// The connection's commands may be forwarded, or were forwarded to this node.
    is_forwarding: bool,
}

// The stages run for every command, so they are inlined into one function, except for those that
// apply only in a rare state.
impl Executor {
    /// Executes a client's command, unless one of the stages ends the attempt.
    #[inline(always)]
    pub(crate) fn checked(&mut self, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) {
        if let Continue(may_block) = self.run_stages(id, entry, argv) {
            self.run(id, entry, argv, may_block);
        }
    }

    /// Runs the checks that precede a command's execution, in the order given in the module
    /// documentation. Returns `Break` if the command must not execute now. Otherwise returns
    /// `Continue` with whether it may block.
    #[inline(always)]
    fn run_stages(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> ControlFlow<(), bool> {
        let attempt = Attempt { id, entry, argv };
        let client = self.prepare(attempt)?;
        self.check_client(attempt, client)?;
        if client.in_multi || self.core.observer.request_bytes > SMALL_BYTES {
            self.check_size(attempt)?;
        }
        if entry.special == Special::Exec {
            settings::await_files(self, id, entry, argv)?;
            settings::fetch_settings(self, id, entry, argv)?;
        } else if entry.spec.flags.has(Flags::ADMIN) {
            settings::await_files(self, id, entry, argv)?;
        }
        let step = self.forward(attempt, client)?;
        self.check_script(attempt)?;
        // A script's flags depend on its body, and replace those of the command.
        let flags = self.scripts.flags_of(&self.core, entry, argv);
        let is_replica = self.core.follows_log();
        let is_stale = is_replica && forwarding::await_round(self, id, entry, argv)?;
        let fans_out = self.route(attempt, client, step)?;
        self.free_memory(id)?;
        if self.core.tier.is_active() {
            tiering::await_room(self, id, entry, argv)?;
        }
        // The state of the node that executes a transaction decides, at its `EXEC`.
        let only_queues = |ex: &Self| step == Step::Queue && client.in_multi && !ex.core.leads();
        if is_restricted(self) && !only_queues(self) {
            self.check_server(attempt, flags)?;
        }
        if memory::margin::refuses(&self.core, id, entry) && !only_queues(self) {
            self.end_rejected(attempt, CmdError::NO_MEMORY_TEXT)?;
        }
        if client.may_be_subscriber {
            self.check_subscriber(attempt)?;
        }
        if self.core.pause.is_some()
            || self.core.postponed.has_earlier_writes()
            || self.core.budget.is_file_behind
            || self.core.budget.holds_too_much
            || self.aof.awaits_base(&self.core)
        {
            self.check_pause(attempt)?;
        }
        if flags.has(Flags::NO_AUTH) {
            acl::wait_for_directory(self, id, entry, argv)?;
        }
        if client.in_multi && matches!(entry.special, Special::None | Special::Subscriber) {
            self.core.queue(id, entry, argv);
            return Break(());
        }
        if !fans_out {
            self.wait_for_data(attempt)?;
        }
        if is_replica {
            forwarding::admit_read(self, id, entry, is_stale)?;
        }
        Continue(!client.in_multi)
    }

    /// Stage 1: logs the client in by certificate, drops the queue of an `EXEC` that is certain to
    /// fail, and reads the connection's state for the later stages.
    #[inline(always)]
    fn prepare(&mut self, Attempt { id, entry, argv }: Attempt<'_>) -> ControlFlow<(), Client> {
        let is_proxy = self.core.settings.is_proxy;
        if is_proxy && !forwarding::has_proxy_started(self, id, entry, argv) {
            return Break(());
        }
        if self.core.settings.client_certificates_authenticate_users {
            self.access.log_in_by_certificate(&mut self.core, id);
        }
        if entry.special == Special::Exec {
            transactions::drop_aborted_queue(&mut self.core, id);
        }
        let Some(c) = self.core.conns.get_mut(id) else {
            return Break(());
        };
        c.activity.set_last_command(entry.id);
        Continue(Client {
            is_fed: c.role.is_monitor() || c.reply == ReplyMode::Off && c.role.is_replica(),
            is_authenticated: c.auth.is_authenticated(),
            in_multi: c.transaction.is_open(),
            may_be_subscriber: c.subs.is_some(),
            is_forwarding: self.core.settings.mode.is_durable_server()
                || c.forwarding.is_some()
                || is_proxy,
        })
    }

    /// Stage 2: checks that this client may send the command, including authentication, arity and
    /// ACL rules.
    #[inline(always)]
    fn check_client(&mut self, attempt: Attempt<'_>, client: Client) -> ControlFlow<()> {
        let Attempt { id, entry, argv } = attempt;
        let flags = entry.spec.flags;
        if client.is_fed && flags.has_any(ABOUT_KEYS) {
            return self.end_rejected(attempt, REPLICA_KEYSPACE);
        }
        if flags.has(Flags::ADMIN)
            && !client.in_multi
            && is_link_command(&self.core, id, entry, argv)
        {
            return Continue(());
        }
        // Check authentication first, so that unauthenticated clients cannot probe which commands
        // exist.
        if !client.is_authenticated
            && !flags.has(Flags::NO_AUTH)
            && !self.access.needs_no_login()
            && !self
                .access
                .log_in_by_config_set(&mut self.core, id, entry, argv)
        {
            return self.end_unauthenticated(attempt);
        }
        if !entry.subs.is_empty() && argv.len() > 1 {
            self.core.mark_transaction_failed(id);
            self.core.stats.reject(entry.id);
            unknown_subcommand(self, id, argv);
            return Break(());
        }
        let caller = match client.in_multi {
            true => Caller::Transaction,
            false => Caller::Client,
        };
        match self.permits(caller, id, entry, argv) {
            Ok(()) => Continue(()),
            // The primary has already executed its part of this `EXEC`.
            Err(_)
                if (self.core.conns[id].forward_queue()).is_some_and(|it| it.split.is_some()) =>
            {
                Continue(())
            }
            Err(refusal) => self.end_rejected(attempt, &refusal.for_client()),
        }
    }

    /// Stage 2: closes the client if the command exceeds `client-query-buffer-limit`, and rejects
    /// the command if the node lacks the memory for its copies.
    fn check_size(&mut self, attempt: Attempt<'_>) -> ControlFlow<()> {
        let Attempt { id, entry, argv } = attempt;
        if entry.special == Special::Exec {
            self.memory.headroom.check_before_unit(&self.core);
        }
        let c = &self.core.conns[id];
        let queued = c.transaction.queued_bytes();
        let bytes = queued + self.core.observer.request_bytes;
        let is_small = bytes <= UNCHECKED_BYTES && argv.len() < MANY_ARGUMENTS;
        // The primary has already executed its part of a split `EXEC`.
        if c.forward_queue().is_some_and(|it| it.split.is_some()) {
            return Continue(());
        }
        if !is_small && !self.core.bound_input(id, bytes, 0) {
            return Break(());
        }
        let core = &self.core;
        let fits = is_small
            || bytes_to_execute(core, entry, argv, queued) <= core.host.room().max(UNCHECKED_BYTES);
        match !fits || cannot_parse(core, entry, argv) {
            true => self.end_rejected(attempt, CmdError::NO_MEMORY_TEXT),
            false => Continue(()),
        }
    }

    /// Stage 3: forwards the command if another node must execute it.
    #[inline(always)]
    fn forward(&mut self, attempt: Attempt<'_>, client: Client) -> ControlFlow<(), Step> {
        let Attempt { id, entry, argv } = attempt;
        if self.overload.detached() > 0 || entry.spec.flags.has(Flags::BLOCKING) {
            self.check_detached(id, entry, argv)?;
        }
        // After a handover, the woken writes are forwarded too.
        if self.core.postponed.has_earlier_writes()
            && self.core.settings.mode.is_durable()
            && !self.core.conns[id].is_forwarded_client()
            && forwarding::may_delay(self, id, entry)
        {
            self.await_woken(attempt)?;
        }
        if self.forwarding.claims.is_active() {
            forwarding::await_claims(self, id, entry, argv)?;
        }
        if !client.is_forwarding {
            return Continue(Step::Here);
        }
        match forwarding::forward(self, id, entry, argv) {
            Step::Done => Break(()),
            step => Continue(step),
        }
    }

    /// Stage 4: delays or rejects the command if a long-running script has not finished yet.
    #[inline(always)]
    fn check_script(&mut self, attempt: Attempt<'_>) -> ControlFlow<()> {
        if !self.scripts.is_paused() || self.scripts.lets_run(&self.core, attempt.entry) {
            return Continue(());
        }
        let flags = attempt.entry.spec.flags;
        if self
            .persist
            .load_forbids(flags.has(Flags::LOADING), |flag| flags.has(flag))
        {
            // The script may come from the file being loaded. As in Valkey, `LOADING` takes
            // precedence over `BUSY`.
            if !self.persist.is_loading_briefly(&self.core) {
                return self.end_rejected(attempt, LOADING);
            }
            self.core.park(attempt.id, Wait::Load, attempt.argv);
            return Break(());
        }
        match self.scripts.busy_text() {
            Some(text) => self.end_rejected(attempt, text),
            None => self.end_parked(attempt, Wait::Script),
        }
    }

    /// Stage 5: redirects or delays the command if this node does not serve its keys now.
    /// `Continue` carries whether the command must be sent to all shards.
    #[inline(always)]
    fn route(&mut self, attempt: Attempt<'_>, client: Client, step: Step) -> ControlFlow<(), bool> {
        let Attempt { id, entry, argv } = attempt;
        let fans_out = !client.in_multi
            && self
                .fan_outs
                .fans_out(&mut self.core, id, entry, argv, true);
        if fans_out && self.core.conns[id].awaits_primary() {
            wait_for_answers(&mut self.core, id, argv);
            return Break(());
        }
        if step == Step::Here && !fans_out && self.check_route(id, entry, argv).is_err() {
            return Break(());
        }
        Continue(fans_out)
    }

    /// Stage 6: enforces the memory limits by evicting clients, keys and tracked keys. Returns
    /// `Break` if this client itself is evicted.
    #[inline(always)]
    fn free_memory(&mut self, id: ConnId) -> ControlFlow<()> {
        if self.core.settings.client_bytes_max > 0
            && self.client_memory.is_evicted(&mut self.core, id)
        {
            return Break(());
        }
        if self.core.settings.memory_bytes_max > 0 && !self.scripts.is_paused() {
            let has_room = self.ahead_of_reply(id, |ex| memory::make_room_for(ex, id));
            self.memory.note_full(!has_room);
        }
        if self.caching.is_active() && self.caching.tracks_too_much(&self.core) {
            self.ahead_of_reply(id, |ex| ex.caching.bound(&mut ex.core));
        }
        Continue(())
    }

    /// Stage 7: delays the command during a short load, or rejects it if the server cannot accept
    /// it now, for example with `OOM` or `LOADING`.
    #[cold]
    fn check_server(&mut self, attempt: Attempt<'_>, flags: Flags) -> ControlFlow<()> {
        let Attempt { id, entry, argv } = attempt;
        // `PING` fails while saving fails, so that health checks notice.
        let asks = self.persist.restricts() && entry.spec.name == "ping";
        let has = |flag| asks && flag == Flags::WRITE || self.has_flags(id, entry, argv, flag);
        // `EXEC` may run during a load only if all its queued commands may.
        let while_loading = flags.has(Flags::LOADING)
            && (!self.persist.restricts()
                || have_all_flag(&self.core, &self.scripts, id, entry, argv, Flags::LOADING));
        if self.persist.restricts()
            && self.persist.is_loading_briefly(&self.core)
            && (self.persist.load_forbids(while_loading, has)
                || is_fixed_while_loading(entry, argv))
        {
            self.core.park(id, Wait::Load, argv);
            return Break(());
        }
        let only_deletes = !asks && !memory::margin::may_add_data(&self.core, id, entry);
        match self.cannot_take(while_loading, only_deletes, has) {
            Some(text) => self.end_rejected(attempt, text),
            None => Continue(()),
        }
    }

    /// Stage 8: rejects a command that is not allowed in RESP2 subscriber mode.
    #[cold]
    fn check_subscriber(&mut self, attempt: Attempt<'_>) -> ControlFlow<()> {
        match self.core.refuses_subscriber(attempt.id, attempt.entry) {
            Some(text) => self.end_rejected(attempt, &text),
            None => Continue(()),
        }
    }

    /// Stage 9: delays the command during a pause, while too many replies are held, or while the
    /// append-only file lags or lacks its base file. Rejects it if writing that file has failed. A
    /// write also lets woken ones go first.
    #[cold]
    fn check_pause(&mut self, attempt: Attempt<'_>) -> ControlFlow<()> {
        let Attempt { id, entry, argv } = attempt;
        self.core.check_pause();
        if self.is_paused(id, entry, argv) {
            return self.end_parked(attempt, Wait::Pause);
        }
        self.await_woken(attempt)?;
        if self.core.budget.holds_too_much
            && self.has_flags(id, entry, argv, ABOUT_KEYS.and(Flags::RUNS_SCRIPT))
            && forwarding::may_delay(self, id, entry)
        {
            return self.end_parked(attempt, Wait::HeldReplies);
        }
        let may_write = self.has_flags(id, entry, argv, Flags::WRITE.and(Flags::MAY_REPLICATE));
        let is_behind = may_write && self.core.budget.is_file_behind;
        if !is_behind && !self.waits_for_base(id, entry, argv) {
            return Continue(());
        }
        match !is_behind && self.aof.base_has_failed() {
            true => self.end_rejected(attempt, NOT_LOGGED),
            false => self.end_parked(attempt, Wait::AppendOnlyFile),
        }
    }

    /// Stages 3 and 9: parks a write behind the woken ones.
    #[cold]
    fn await_woken(&mut self, Attempt { id, entry, argv }: Attempt<'_>) -> ControlFlow<()> {
        // A large write whose arguments are in the log must execute now.
        if self.core.postponed.has_earlier_writes()
            && self.large_writes.executing().is_none()
            && self.has_flags(id, entry, argv, Flags::WRITE.and(Flags::MAY_REPLICATE))
        {
            self.core.park(id, Wait::EarlierWrites, argv);
            self.core.wake_client(id, Wait::EarlierWrites);
            return Break(());
        }
        Continue(())
    }

    /// Stage 11: delays the command until a snapshot has copied a huge value that it would change,
    /// a migration of its slot has caught up, a search index that it needs is ready, its cold
    /// values are in memory, or its large arguments are in the Raft log.
    #[inline(always)]
    fn wait_for_data(&mut self, Attempt { id, entry, argv }: Attempt<'_>) -> ControlFlow<()> {
        let waits = self.core.engine.has_snapshots()
            && persistence::waits_for_snapshot(self, id, entry, argv)
            || self.migrate.exports_slots()
                && self.migrate.throttles()
                && crate::migration::waits_for_target(self, id, entry, argv)
            || self.core.engine.derives() && search::waits_for_derived(self, id, entry, argv)
            || self.core.engine.has_cold() && tiering::waits_for_values(self, id, entry, argv)
            || self.core.shard.gated && durability::logs_first(self, id, entry, argv);
        match waits {
            true => Break(()),
            false => Continue(()),
        }
    }

    /// Ends the attempt with an error reply.
    #[cold]
    fn end_rejected(&mut self, attempt: Attempt<'_>, text: &str) -> ControlFlow<()> {
        self.reject(attempt.id, attempt.entry, text);
        Break(())
    }

    /// Rejects a client that has not logged in. The reply to a proxy names the address for a
    /// tunnel.
    #[cold]
    fn end_unauthenticated(&mut self, attempt: Attempt<'_>) -> ControlFlow<()> {
        let core = &self.core;
        let has_tunnels = attempt.entry.full_name == "holdfast|nodes"
            && core.settings.mode.is_durable()
            && !core.config.yes("tls-cluster");
        let Some(routing) = core.shard.routing.as_ref().filter(|_| has_tunnels) else {
            return self.end_rejected(attempt, NO_AUTH);
        };
        let is_joining =
            core.settings.mode.is_durable_server() && !self.shared_settings.standing.is_attached;
        let doubt = match is_joining || self.shared_settings.may_be_outdated() {
            true => Gate::FETCHING_USERS,
            false => "",
        };
        let address = routing.cluster_address.trim_end();
        let text = format!("{NO_AUTH} {doubt}{}{address}", Gate::ADDRESS);
        self.end_rejected(attempt, &text)
    }

    /// Ends the attempt, and parks the command for a retry.
    #[cold]
    fn end_parked(&mut self, Attempt { id, argv, .. }: Attempt<'_>, wait: Wait) -> ControlFlow<()> {
        self.park(id, wait, keep_argv(&self.core.engine, argv));
        Break(())
    }

    /// Runs `f` before the current command, so that any pushes to its client precede the reply.
    pub(crate) fn ahead_of_reply<T>(
        &mut self,
        id: ConnId,
        f: impl FnOnce(&mut Executor) -> T,
    ) -> T {
        let client = self.core.current.set_client(None);
        let result = f(self);
        self.core.current.set_client(client);
        if let Some(c) = self.core.conns.get(id) {
            self.core.current.set_reply_start(c.out.buf.len());
        }
        result
    }
}
