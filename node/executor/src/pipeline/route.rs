//! Routes the commands of clients and scripts: decides whether this node executes a command now,
//! later, or leaves it to another node.

use super::departed::after_departure;
use super::dispatch::have_all_flag;
use crate::change_stream::request::Name;
use crate::connection::forwarded_client::EndReason;
use crate::connection::{ConnId, Wait};
use crate::core::Core;
use crate::core::current_keys::CurrentKeys;
use crate::core::format_levels::{self, modules, redis8};
use crate::core::routing::{KeyPresence, NOT_LEADING, Query, Route, Routing};
use crate::executor::Executor;
use crate::forwarding::placement::{Place, Step, watched_slot};
use crate::migration::exec::ExecMigrations;
use crate::migration::exec::PauseId;
use crate::replication::replica::Upstream;
use crate::scripts::Scripts;
use crate::table::{Entry, Run, Special};
use crate::texts::{
    FENCED_READ_ONLY, LOADING, MASTER_DOWN, READ_ONLY, STANDBY_LOADING, STANDBY_READ_ONLY,
    TOO_LARGE, TOO_LARGE_YET,
};
use crate::{forwarding, health, transactions};
use holdfast_engine::{EngineConfig, Flags, Group, Key, Mode, key_slot};
use holdfast_ids::ShardRole;
use holdfast_shard::entry::Level;
use smallvec::SmallVec;

/// Write size allowed to a script that has already written, even if `durability-max-write-size` is
/// lower.
const SCRIPT_BYTES_MAX: usize = 1 << 30;
/// Maximum encoding overhead of one argument in the log.
const ARGUMENT_OVERHEAD: usize = 16;

/// Why this node does not execute a command now.
#[derive(Debug)]
pub(crate) enum Elsewhere<'r> {
    /// The slot is briefly unserved, so the command must wait.
    Soon,
    /// The command may write and the quorum is lagging, so it must wait.
    Behind,
    /// The keys are served by another node, or by none.
    Route(Route<'r>),
    /// This node refuses the command. The text includes the error code.
    Refused(&'static str),
    /// The client is redirected to this replica's primary.
    Redirect(String, u16),
}

impl Elsewhere<'_> {
    /// Whether the command is refused only because this node is not, or may no longer be, its
    /// primary.
    fn is_for_primary(&self) -> bool {
        match self {
            Elsewhere::Soon | Elsewhere::Behind | Elsewhere::Route(Route::CrossSlot) => false,
            Elsewhere::Route(_) | Elsewhere::Redirect(..) => true,
            Elsewhere::Refused(text) => {
                [READ_ONLY, MASTER_DOWN, LOADING, NOT_LEADING].contains(text)
            }
        }
    }

    /// Returns where to forward the command for a client that is not cluster-aware. A command
    /// for this shard's primary keeps its slot too, because the slot may move before it executes.
    fn place(&self, slot: impl FnOnce() -> Option<u16>) -> Place {
        match self {
            Elsewhere::Route(Route::Moved(slot, _) | Route::Ask(slot, _)) => {
                Place::Primary(Some(*slot))
            }
            Elsewhere::Route(Route::NotLeading) | Elsewhere::Refused(READ_ONLY | NOT_LEADING) => {
                Place::Primary(slot())
            }
            _ => Place::Nowhere,
        }
    }
}

impl Executor {
    /// Routes a client's command. `Err` means that it is not executed here now: it was answered,
    /// forwarded or parked.
    #[inline(always)]
    pub(crate) fn check_route(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> Result<(), ()> {
        match self.core.is_alone() || reads_as_replica(&self.core, &self.upstream, id, entry) {
            true => Ok(()),
            false => self.send_elsewhere(id, entry, argv),
        }
    }

    /// Returns why this node, as a replica, does not execute the command.
    fn refuses_as_replica(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        wanted: &Wanted,
    ) -> Option<Elsewhere<'static>> {
        let up = self.upstream.primary()?;
        let c = self.core.conns.get(id)?;
        if c.options.capa_redirect() && (wanted.write || wanted.data && !c.options.readonly()) {
            return Some(match self.upstream.is_failing_over() {
                // Wait during a failover, because the next primary is still a replica and would
                // redirect the client back.
                true => Elsewhere::Soon,
                false => Elsewhere::Redirect(up.host.clone(), up.port),
            });
        }
        // A durable shard never accepts local writes as a replica, because it has a single history.
        if wanted.write
            && (self.core.settings.replica_read_only || self.core.settings.mode.is_durable())
        {
            return Some(Elsewhere::Refused(READ_ONLY));
        }
        if wanted.data && up.is_partial() {
            return Some(Elsewhere::Refused(LOADING));
        }
        let is_refused = self.is_stale()
            && !have_all_flag(&self.core, &self.scripts, id, entry, argv, Flags::STALE);
        is_refused.then_some(Elsewhere::Refused(MASTER_DOWN))
    }

    /// Returns why a paired shard that is not the source does not execute the command.
    fn refuses_as_standby(&self, wanted: &Wanted) -> Option<&'static str> {
        let core = &self.core;
        if wanted.write {
            return Some(match core.is_fenced() {
                true => FENCED_READ_ONLY,
                false => STANDBY_READ_ONLY,
            });
        }
        if wanted.data && core.is_standby_incomplete() {
            return Some(STANDBY_LOADING);
        }
        let needs_link = wanted.data && !core.settings.serves_stale_data;
        (needs_link && self.standby.is_stale(core.now.mono_ms())).then_some(MASTER_DOWN)
    }

    /// Whether this node is a replica that refuses client writes.
    pub(crate) fn refuses_writes_as_copy(&self) -> bool {
        self.core.role().is_copy() && (!self.core.follows() || self.core.settings.replica_read_only)
    }

    fn send_elsewhere(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> Result<(), ()> {
        let routing = self.core.shard.routing.clone();
        let placed = self.place(routing.as_deref(), id, entry, argv);
        // Decide whether to forward the command within a cluster. A durable server skips this,
        // because it has made that decision earlier.
        if !self.core.settings.mode.is_durable_server()
            && routing.as_ref().is_none_or(|it| it.former.is_none())
            && (self.core.settings.forwards_commands || self.forwarding.is_active())
        {
            if self.core.settings.splits_commands
                && matches!(placed, Err(Elsewhere::Route(Route::CrossSlot)))
                && forwarding::split_by_slot(self, id, entry, argv)
            {
                return Err(());
            }
            let slot = || wants(&self.core, &self.scripts, id, entry, argv).keys.slot;
            let place = (placed.as_ref()).map_or_else(|it| it.place(slot), |_| Place::Here);
            match forwarding::forward_in_cluster(self, id, entry, argv, place) {
                Step::Here => {}
                Step::Queue => {
                    // Queue it without the local state checks, such as for memory, which do not
                    // apply to the executing node.
                    self.core.queue(id, entry, argv);
                    return Err(());
                }
                Step::Done => return Err(()),
            }
        }
        let Err(elsewhere) = placed else {
            return Ok(());
        };
        // If a forwarded command is refused because this node is not the primary, end the session,
        // so that the client's node tries the real primary. But a refusal by the leader itself is
        // final and is sent as an error reply. An example is a write while the shard replicates
        // another server.
        let leads = self.core.leads();
        let is_own = match elsewhere {
            // A leader that has just restarted is about to serve.
            Elsewhere::Refused(LOADING) => leads && self.upstream.primary().is_some(),
            Elsewhere::Refused(_) => leads,
            _ => false,
        };
        let is_forwarded_client = self
            .core
            .conns
            .get(id)
            .is_some_and(|c| c.is_forwarded_client());
        if is_forwarded_client && elsewhere.is_for_primary() && !is_own {
            let why = match elsewhere {
                Elsewhere::Route(Route::Ask(_, to)) if self.are_gone(id, entry, argv) => {
                    EndReason::Elsewhere(Some(to.node))
                }
                Elsewhere::Route(Route::Ask(..) | Route::Moved(..) | Route::TryAgain) => {
                    EndReason::Elsewhere(None)
                }
                _ => EndReason::Refused,
            };
            forwarding::end_forwarded_client(&mut self.core, &mut self.blocked, id, why);
            return Err(());
        }
        match elsewhere {
            Elsewhere::Soon => self.wait_for_slot(id, argv),
            Elsewhere::Behind => self.hold_back(id, argv),
            Elsewhere::Refused(text) => self.reject(id, entry, text),
            Elsewhere::Redirect(host, port) => self.redirect(id, entry, &host, port),
            // A plain primary that has just restarted may be about to learn of its successor.
            Elsewhere::Route(Route::Down) if self.persist.is_loading_briefly(&self.core) => {
                self.core.park(id, Wait::Load, argv);
            }
            Elsewhere::Route(route) => {
                let mut text = Vec::new();
                match route {
                    Route::NoQuorum { may_write: true } => match health::full_disks_error(self) {
                        Some(error) => text = error.into_bytes(),
                        None => text.extend(self.core.unserved().no_quorum),
                    },
                    Route::NoQuorum { .. } => text.extend(self.core.unserved().no_quorum_read),
                    route => route.write_error(self.core.conns[id].info.reach(), &mut text),
                }
                self.core.stats.reject(entry.id);
                self.core.reply_raw_error(id, &text);
                if entry.special == Special::Exec {
                    transactions::discard(self, id);
                } else {
                    self.core.mark_transaction_failed(id);
                }
            }
        }
        Err(())
    }

    /// Redirects a client that has the redirect capability (`CLIENT CAPA redirect`) to another
    /// node.
    pub(crate) fn redirect(&mut self, id: ConnId, entry: &Entry, host: &str, port: u16) {
        self.core
            .reply_error(id, &format!("REDIRECT {host}:{port}"));
        self.core.stats.reject(entry.id);
        match entry.special {
            Special::Exec => transactions::discard(self, id),
            _ => self.core.mark_transaction_failed(id),
        }
    }

    /// Whether the keys that a command did not find have certainly left this shard. That requires
    /// that their deletion is committed, and that this node's lease is valid, since a newer leader
    /// could have the keys again.
    fn are_gone(&self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let named = self.named_keys(id, entry, argv);
        let mut keys = named.keys.iter();
        self.core.shard.journal.lease_valid()
            && keys.all(|(db, key)| self.core.shard.gate.of_key(*db, key).0 == 0)
    }

    /// Decides where a command is executed, for any caller. `Ok` means on this node, and contains
    /// the slot of the command's keys if it has keys and slots apply. `routing` is the current
    /// routing table.
    pub(crate) fn place<'r>(
        &mut self,
        routing: Option<&'r Routing>,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> Result<Option<u16>, Elsewhere<'r>> {
        let wanted = wants(&self.core, &self.scripts, id, entry, argv);
        if entry.spec.name == "ping" {
            let is_health_check = id != ConnId::SCRIPT && !is_in_transaction(&self.core, id);
            if let Some(text) = health::refuses_ping(self, is_health_check) {
                return Err(Elsewhere::Refused(text));
            }
        }
        if let Some(routing) = routing.filter(|it| it.former.is_some())
            && let Some(reply) =
                after_departure(&mut self.core, routing, wanted.keys.slot, id, entry, argv)
        {
            return Err(reply);
        }
        if wanted.kept
            && wanted.keys.slot.is_none()
            && let Some(route) = routing.and_then(Routing::from_witness)
        {
            return Err(Elsewhere::Route(route));
        }
        if wanted.flushes
            && let Some(text) = self.migrate.flush_refusal(&self.core)
        {
            return Err(Elsewhere::Refused(text));
        }
        // A durable server is a one-shard cluster whose slots are hidden from clients.
        let has_slots = routing.is_some() && !self.core.settings.mode.is_durable_server();
        let slot = wanted.keys.slot.filter(|_| has_slots);
        let may_change_all = wanted.flushes || wanted.may_write && slot.is_none();
        if may_change_all && self.core.shard.served.is_paused() {
            // Wait for the pause to end. During a migration, keys of the paused slots have been
            // sent to another server and would survive a flush. During a leadership transfer, the
            // write would not be logged.
            return Err(Elsewhere::Soon);
        }
        let mut served_as_replica = false;
        if let (Some(routing), Some(slot)) = (routing, slot) {
            served_as_replica = self.place_slot(routing, slot, id, entry, argv, &wanted)?;
        }
        if self.core.shard.gated {
            check_journal(&self.core, &self.scripts, id, &wanted)?;
        }
        if self.core.role().has_primary()
            && let Some(elsewhere) = self.refuses_as_replica(id, entry, argv, &wanted)
        {
            return Err(elsewhere);
        }
        if wanted.data && self.core.follows_log() {
            if self.core.is_about_to_lead() {
                return Err(Elsewhere::Refused(LOADING));
            }
            // A durable server treats all data as one slot.
            let has_slot =
                wanted.keys.slot.is_some() || self.core.settings.mode.is_durable_server();
            let is_reader = self
                .core
                .conns
                .get(id)
                .is_some_and(|c| c.options.readonly());
            served_as_replica |= self.core.settings.mode.is_durable_server() && is_reader;
            let leadership = &self.core.shard.leadership;
            let is_unled = routing.is_some()
                && leadership.leader().is_none()
                && leadership.expects_leader_soon(self.core.now.mono_ms());
            if wanted.write && !has_slot && is_unled {
                // No leader is known yet. Wait instead of refusing, as writes with keys do. This
                // node may be about to become the leader, and clients may already have been told
                // so.
                return Err(Elsewhere::Soon);
            }
            if wanted.write && (!has_slot || served_as_replica) {
                return Err(Elsewhere::Refused(READ_ONLY));
            }
            if wanted.write || has_slot && !served_as_replica {
                return Err(Elsewhere::Refused(NOT_LEADING));
            }
            if let Some(elsewhere) = refuses_old_reads(&self.core, has_slot) {
                return Err(elsewhere);
            }
        }
        if self.core.is_standby()
            && let Some(text) = self.refuses_as_standby(&wanted)
        {
            return Err(Elsewhere::Refused(text));
        }
        if (wanted.data || wanted.may_write) && self.core.would_wait_in_vain(id, wanted.may_write) {
            let may_write = wanted.may_write;
            return Err(Elsewhere::Route(Route::NoQuorum { may_write }));
        }
        // Do not throttle a script that is already running. Nor a large write whose arguments are
        // already in the log, because they would have to be logged again. A command that is only
        // being queued is throttled later, with its `EXEC`.
        let has_begun = id == ConnId::SCRIPT || self.large_writes.executing().is_some();
        let goes_on = has_begun || is_only_queued(&self.core, id, entry);
        if self.core.shard.gated && wanted.may_write && !goes_on && self.core.throttles_writes() {
            return Err(Elsewhere::Behind);
        }
        if wanted.data && !goes_on && is_handing_over(&self.core, &self.migrate) {
            // Reads wait too, because their replies would fail once the lease is given up.
            return Err(Elsewhere::Soon);
        }
        Ok(slot)
    }

    /// The slot-specific part of [`Executor::place`]. Returns whether this node answers as a
    /// replica.
    fn place_slot<'r>(
        &mut self,
        routing: &'r Routing,
        slot: u16,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        wanted: &Wanted,
    ) -> Result<bool, Elsewhere<'r>> {
        let Some(c) = self.core.conns.get(id) else {
            return Err(Elsewhere::Soon);
        };
        let asking = c.options.asking() || entry.spec.flags.has(Flags::ASKING);
        if asking && c.options.is_restore_late(self.core.now.mono_ms()) {
            return Err(Elsewhere::Refused(
                crate::migration::migrate_keys::RESTORE_LATE,
            ));
        }
        let is_forwarded_client = (self.core.conns.get(self.core.client_behind(id)))
            .is_some_and(|it| it.is_forwarded_client());
        let query = Query {
            slot: Some(slot),
            crossslot: wanted.keys.crossslot,
            write: wanted.write,
            readonly: c.options.readonly()
                && !self.core.leaves_reads_to_primary()
                && !(self.core.follows() && self.persist.load_forbids(false, |_| false)),
            asking,
            // The forwarding node sent `ASKING` on behalf of its client.
            asked_there: c.options.asking() && is_forwarded_client,
            shard_pubsub: wanted.keys.channels,
            migrate: entry.spec.name == "migrate",
            standing: self.core.standing_to(slot),
        };
        if self.core.shard.journal.is_unread() {
            return Err(place_unread(&self.core, routing, &query));
        }
        let owned = query.standing.is_some_and(|it| it.owned);
        let leads = query.standing.is_some_and(|it| it.leads);
        let given_away = query.standing.is_some() && !owned && !query.crossslot;
        if given_away && self.migrate.is_leaving(slot) {
            // The slot's new owner is about to serve it.
            return Err(Elsewhere::Soon);
        }
        if owned && leads && !routing.introduced {
            // After a restart, wait until other nodes have reported which slots they own. This slot
            // may have been given to another shard while this node was down.
            return Err(Elsewhere::Soon);
        }
        let gone_to = match given_away && !asking {
            true => self.migrate.gone_to(slot),
            false => None,
        };
        let gone_to = gone_to.and_then(|node| {
            let mine = routing.owner(slot).is_some_and(|o| o.node == routing.me);
            mine.then(|| routing.endpoint(&node).map(|to| Route::Moved(slot, to)))?
        });
        let is_open =
            routing.migrating.contains_key(&slot) || routing.importing.contains_key(&slot);
        if is_open && entry.spec.databases.is_some() && self.named_keys(id, entry, argv).leaves_db {
            // Reply `TRYAGAIN` even if the client would otherwise be redirected, because the
            // command accesses two databases and it is unknown which of them have been migrated.
            return Err(Elsewhere::Route(Route::TryAgain));
        }
        let mut refusal = None;
        let presence = || {
            let presence = self.presence(id, entry, argv, wanted);
            refusal = presence.err();
            presence.unwrap_or_default()
        };
        let mut route = gone_to.unwrap_or_else(|| routing.route(&query, presence));
        match refusal.filter(|_| route == Route::Here) {
            // A later stage delays or rejects the command while a file is loading.
            Some(_) if self.persist.load_forbids(false, |_| false) => {}
            // Only the primary can tell where a script that may write belongs.
            Some(READ_ONLY) if query.readonly && !query.write => {
                route = routing.route(
                    &Query {
                        write: true,
                        ..query
                    },
                    || KeyPresence::DIVIDED,
                );
            }
            Some(text) => return Err(Elsewhere::Refused(text)),
            None => {}
        }
        let ours = match &route {
            Route::Moved(_, to) => routing.shard.contains(&to.node),
            // The routing table may not know yet that this shard owns the slot.
            route => matches!(route, Route::NotLeading | Route::Unbound),
        };
        if ours && owned {
            // Wait until the log and the routing table agree on the leader. Until then the leader
            // may not be serving, and two nodes could redirect clients in a loop.
            let agreed = !routing.awaits_leader
                && self.core.shard.leadership.leader().is_some()
                && self.core.shard.leadership.leader()
                    == routing.owner(slot).map(|owner| owner.node);
            if !agreed
                && self
                    .core
                    .shard
                    .leadership
                    .expects_leader_soon(self.core.now.mono_ms())
            {
                return Err(Elsewhere::Soon);
            }
            let leader = self.core.shard.leadership.leader();
            let to = leader.and_then(|node| routing.endpoint(&node));
            let to = to.filter(|to| !to.is_nowhere());
            route = to.map_or(route, |to| Route::Moved(slot, to));
        }
        if route != Route::Here {
            if matches!(route, Route::Ask(..) | Route::TryAgain) && self.core.shard.gated && leads {
                // `ASK` and `TRYAGAIN` reveal that keys have left this shard, so the reply must
                // wait for the same leadership check as a read. If there is a newer leader, the
                // shard may have the keys again, and the client would be sent to the wrong node.
                self.core.note_keyspace_read();
            }
            return Err(Elsewhere::Route(route));
        }
        let paused = self.core.shard.served.paused();
        let paused = paused.is_some_and(|paused| paused.contains(slot));
        if paused && (wanted.may_write || self.names_expired_key(id, entry, argv)) {
            return Err(Elsewhere::Soon);
        }
        Ok(!leads && routing.role == ShardRole::Replica)
    }

    /// Whether a command names an expired key, or a hash with expired fields, that has not been
    /// deleted yet.
    ///
    /// A read may report such data as gone only if it can log the deletion. Otherwise the data
    /// could reappear on the next node to serve it, if that node's clock is behind.
    fn names_expired_key(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let now_ms = self.core.now.unix_ms();
        let named = self.named_keys(id, entry, argv);
        named.keys.iter().any(|(db, key)| {
            !self.core.key_exists(*db, key) && self.core.key_info(*db, key, Mode::Apply).is_some()
                || self.core.shard.gated
                    && self.core.engine.may_have_expired_fields(*db, key, now_ms)
        })
    }

    /// Counts the existing and missing keys of a command, or of the transaction that it ends. The
    /// keys of a queued command are checked at `EXEC`.
    fn presence(
        &mut self,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
        wanted: &Wanted,
    ) -> Result<KeyPresence, &'static str> {
        // The change stream is not a key that could have been migrated.
        if is_only_queued(&self.core, id, entry)
            || change_stream_of(&self.core, entry, argv).is_some()
        {
            return Ok(KeyPresence::default());
        }
        let NamedKeys { keys, leaves_db } = self.named_keys(id, entry, argv);
        let current = CurrentKeys::for_read(self)?;
        if leaves_db {
            // It is unknown whether the key in the other database has been migrated.
            return Ok(KeyPresence::DIVIDED);
        }
        KeyPresence::of(current, &keys, wanted.may_write)
    }

    /// Returns the keys of a command, or of the transaction that it ends.
    pub(crate) fn named_keys(&self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> NamedKeys {
        let mut named = NamedKeys::default();
        let Some(c) = self.core.conns.get(id) else {
            return named;
        };
        named.add(entry, argv, c.db);
        if entry.special != Special::Exec {
            return named;
        }
        let mut db = c.db;
        for owned in c.transaction.multi().into_iter().flat_map(|m| &m.queue) {
            let queued: SmallVec<&[u8], 16> = owned.iter().map(|a| &a[..]).collect();
            if let Some(e) = self.core.table.find(&queued) {
                if e.selects_db()
                    && let Some(selected) = queued.get(1).and_then(|n| holdfast_resp::parse_i64(n))
                    && let Some(selected) = u16::try_from(selected).ok()
                    && selected < self.core.settings.databases
                {
                    db = selected;
                }
                named.add(e, &queued, db);
            }
        }
        named
    }

    /// Whether the link to the primary is down and this node is configured not to serve stale data.
    pub(crate) fn is_stale(&self) -> bool {
        self.core.role().has_primary()
            && !self.core.settings.serves_stale_data
            && !self.upstream.is_linked()
    }
}

/// Fast path: whether this is a read that a standalone replica executes for any client.
#[inline]
fn reads_as_replica(core: &Core, upstream: &Upstream, id: ConnId, entry: &Entry) -> bool {
    let changes = Flags::WRITE.and(Flags::MAY_REPLICATE);
    core.follows()
        && core.shard.routing.is_none()
        && !entry.spec.flags.has_any(changes)
        && entry.special != Special::Exec
        && core
            .conns
            .get(id)
            .is_some_and(|c| !c.options.capa_redirect())
        && (core.settings.serves_stale_data || upstream.is_linked())
}

/// Refuses a command that the shard's log cannot take at present.
fn check_journal(
    core: &Core,
    scripts: &Scripts,
    id: ConnId,
    wanted: &Wanted,
) -> Result<(), Elsewhere<'static>> {
    // Relax the limits on backlog and size for a script that has already written. Refusing
    // this command would commit the script's earlier writes without the rest.
    let begun = match id == ConnId::SCRIPT && scripts.has_written {
        true => core.fx.len().max(1),
        false => 0,
    };
    if wanted.data
        && let Some(text) = core.shard.journal.refusal(wanted.write && begun == 0)
    {
        return Err(Elsewhere::Refused(text));
    }
    let bytes = begun + wanted.bytes;
    let bytes_max = match begun {
        0 => core.settings.write_bytes_max,
        _ => core.settings.write_bytes_max.max(SCRIPT_BYTES_MAX),
    };
    if wanted.write && bytes > bytes_max {
        return Err(Elsewhere::Refused(TOO_LARGE));
    }
    // A follower executes no writes, and may not have applied the shard's format level yet.
    if core.follows_log() {
        return Ok(());
    }
    let journal = &core.shard.journal;
    let refused = |level, older| {
        Elsewhere::Refused(match format_levels::refusal(core, level, older) {
            format_levels::RAISING if begun != 0 => format_levels::RAISING_MID_SCRIPT,
            text => text,
        })
    };
    if wanted.write && bytes > journal.entry_bytes_max() {
        return Err(refused(Level::UNITS, TOO_LARGE_YET));
    }
    if wanted.modules && !journal.logs_modules() {
        return Err(refused(Level::MODULES, modules::NOT_YET));
    }
    if wanted.redis8 {
        return Err(refused(Level::REDIS_8, redis8::NOT_YET));
    }
    Ok(())
}

/// Returns whether this node is about to transfer its leadership.
fn is_handing_over(core: &Core, migrate: &ExecMigrations) -> bool {
    core.shard.served.is_paused() && core.leads() && migrate.is_paused_for(PauseId::HandOver)
}

/// Returns the error, if any, with which a Raft follower refuses a read while it has no leader.
/// The rest of the shard may have accepted newer writes, and clients could not tell that this
/// node's data is stale.
fn refuses_old_reads(core: &Core, has_slot: bool) -> Option<Elsewhere<'static>> {
    // A new leader can confirm a read before the periodic check has noticed that leader.
    if !core.shard.leadership.is_unled() || core.current.read_time_ms.is_some() {
        return None;
    }
    if !core.settings.serves_stale_data {
        return Some(Elsewhere::Refused(MASTER_DOWN));
    }
    (has_slot && core.is_cut_off()).then_some(Elsewhere::Route(Route::Down))
}

/// Routes a command with keys while this node is still loading its Raft log. The node serves
/// nothing yet. Its routing table comes from `nodes.conf` at first, and then from the bus.
fn place_unread<'r>(core: &Core, routing: &'r Routing, query: &Query) -> Elsewhere<'r> {
    let route = routing.route(query, KeyPresence::default);
    let is_known = match &route {
        // The slot belongs to this node's shard, and the table names another member as its
        // primary. Without contact with that leader, trust the table only briefly. It may be
        // outdated, and the other node could redirect clients back.
        Route::Moved(_, to) if routing.shard.contains(&to.node) => {
            let (leadership, timeout_ms) = (&core.shard.leadership, core.settings.node_timeout_ms);
            match leadership.other_leader() {
                Some(leader) => leader == to.node,
                None => {
                    !routing.failed.contains(&to.node)
                        && leadership.is_leader_fresh(core.now.mono_ms(), timeout_ms)
                }
            }
        }
        Route::Moved(..) | Route::CrossSlot => true,
        _ => false,
    };
    match is_known {
        true => Elsewhere::Route(route),
        false
            if core
                .shard
                .leadership
                .expects_leader_soon(core.now.mono_ms()) =>
        {
            Elsewhere::Soon
        }
        false => Elsewhere::Refused(LOADING),
    }
}

/// Collects the requirements of a command, or of the transaction that it ends.
fn wants(
    core: &Core,
    scripts: &Scripts,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
) -> Wanted {
    let mut wanted = Wanted::default();
    let is_mixed = core.shard.gated && !core.shard.journal.logs_redis8();
    let mixed = is_mixed.then(|| core.engine.config());
    if entry.special != Special::Exec {
        wanted.add(mixed, entry, scripts.flags_of(core, entry, argv), argv);
        if let Some(Name::Shard(_)) = change_stream_of(core, entry, argv) {
            wanted.keys.slot = None;
        }
    } else if let Some(c) = core.conns.get(id) {
        let queue = c.transaction.multi();
        if argv.len() > 1 && queue.is_some() && !c.transaction.is_doomed() {
            // The conditions of `EXEC` will be evaluated, which reads their keys.
            (wanted.data, wanted.kept) = (true, true);
            wanted.keys.add(entry, argv);
        }
        for owned in queue.into_iter().flat_map(|m| &m.queue) {
            let queued: SmallVec<&[u8], 16> = owned.iter().map(|a| &a[..]).collect();
            if let Some(entry) = core.table.find(&queued) {
                wanted.add(
                    mixed,
                    entry,
                    scripts.flags_of(core, entry, &queued),
                    &queued,
                );
            }
        }
    }
    if core.settings.forwards_commands
        && (wanted.keys.slot.is_some()
            || entry.special == Special::Exec && is_in_transaction(core, id))
        && let Some(slot) = watched_slot(core, id)
    {
        wanted.keys.add_slot(slot);
    }
    wanted
}

/// Returns the name in a read of a durable shard's change stream.
#[inline]
fn change_stream_of(core: &Core, entry: &Entry, argv: &[&[u8]]) -> Option<Name> {
    let may_be = entry.spec.group == Group::Stream && core.settings.mode.is_durable();
    may_be.then(|| Name::of_read(entry, argv))?
}

/// Whether a command is only being queued in a transaction.
fn is_only_queued(core: &Core, id: ConnId, entry: &Entry) -> bool {
    entry.special != Special::Exec && is_in_transaction(core, id)
}

fn is_in_transaction(core: &Core, id: ConnId) -> bool {
    core.conns.get(id).is_some_and(|c| c.transaction.is_open())
}

/// Estimates the size of a command's effects, assuming that it is logged verbatim.
fn bytes_of<'a>(argv: impl Iterator<Item = &'a [u8]>) -> usize {
    argv.map(|arg| arg.len() + ARGUMENT_OVERHEAD).sum()
}

/// Keys, each with its database.
#[derive(Default)]
pub(crate) struct NamedKeys {
    pub keys: Vec<(u16, Vec<u8>)>,
    /// Whether a command also accesses another database (`MOVE`, or `COPY` with `DB`).
    leaves_db: bool,
}

impl NamedKeys {
    fn add(&mut self, entry: &Entry, argv: &[&[u8]], db: u16) {
        // The error can be ignored: the command itself refuses arguments that match no key spec.
        let _ = entry.spec.each_key(argv, &mut |i, _| {
            self.keys.extend(argv.get(i).map(|k| (db, k.to_vec())))
        });
        if let Some(find) = entry.spec.databases.filter(|_| entry.spec.has_keys()) {
            find(argv, &mut |_, named| {
                self.leaves_db |= named != i64::from(db)
            });
        }
    }
}

/// The properties of a command or transaction that determine its routing.
#[derive(Default)]
struct Wanted {
    keys: KeyScan,
    write: bool,
    /// Whether it is a write or a script that may write without declaring so.
    may_write: bool,
    /// Whether it accesses keys or functions.
    data: bool,
    /// Whether it must run on a node that has the data. A witness is a Raft voter without data.
    kept: bool,
    flushes: bool,
    /// Whether it may create a value of a module type.
    modules: bool,
    /// Whether it uses a Redis 8 feature that older members cannot apply.
    redis8: bool,
    /// Estimated size of its effects.
    bytes: usize,
}

impl Wanted {
    /// `mixed` is the engine's configuration if a member does not support Redis 8's state.
    fn add(&mut self, mixed: Option<&EngineConfig>, entry: &Entry, flags: Flags, argv: &[&[u8]]) {
        let write = flags.has(Flags::WRITE);
        self.write |= write;
        self.may_write |= write || entry.runs_scripts && flags.has(Flags::MAY_REPLICATE);
        self.data |= matches!(entry.run, Run::Data(_))
            || entry.runs_scripts
            || entry.spec.flags.has(Flags::WRITE);
        // Commands that do not depend on the data, such as help, statistics and script cache
        // commands.
        let of_node = entry
            .spec
            .flags
            .has_any(Flags::STALE.and(Flags::ALLOW_BUSY));
        let of_data = matches!(entry.run, Run::Data(_)) || entry.spec.group == Group::Scripting;
        self.kept |= write || entry.runs_scripts || of_data && !of_node;
        self.flushes |= entry.spec.flags.has(Flags::FLUSHES);
        if write {
            self.redis8 |= mixed.is_some_and(|it| redis8::brings_any(entry.spec, argv, it));
            self.modules |= modules::brings_any(entry.spec, argv);
            self.bytes += bytes_of(argv.iter().copied());
        }
        self.keys.add(entry, argv);
    }
}

/// The slot of the keys of a command or transaction, and whether they span several slots.
#[derive(Default)]
struct KeyScan {
    slot: Option<u16>,
    crossslot: bool,
    /// Whether all keys are shard channels.
    channels: bool,
}

impl KeyScan {
    fn add(&mut self, entry: &Entry, argv: &[&[u8]]) {
        // The error can be ignored: the command itself refuses arguments that match no key spec.
        let _ = entry.spec.each_key(argv, &mut |i, flags| {
            let is_channel = flags.has(Key::NOT_KEY) && entry.spec.group == Group::PubSub;
            self.channels = is_channel && (self.channels || self.slot.is_none());
            if let Some(key) = argv.get(i) {
                self.add_slot(key_slot(key));
            }
        });
    }

    fn add_slot(&mut self, slot: u16) {
        self.crossslot |= *self.slot.get_or_insert(slot) != slot;
    }
}
