//! Who answers a command: this node, another one, or this one later. For clients, and for the commands of scripts.

use crate::connection::ConnId;
use crate::connection::guest::Parting;
use crate::durable::modules;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::passing::places::{Place, Step, watched_slot};
use crate::routing::{KeyPresence, NOT_LEADING, Query, Route, Routing};
use crate::table::{Entry, Run, Special};
use crate::texts::{LOADING, MASTER_DOWN, READ_ONLY, TOO_LARGE, TOO_LARGE_YET};
use holdfast_engine::{Flags, Group, Key, Mode, key_slot};
use holdfast_ids::ShardRole;
use smallvec::SmallVec;

/// A script that has written something may write so much, whatever `durability-max-write-size` says.
const SCRIPT_BYTES_MAX: usize = 1 << 30;
/// What an argument takes in the log beside its own bytes, at most.
const ARGUMENT_OVERHEAD: usize = 16;

/// Why this node does not execute a command now.
#[derive(Debug)]
pub(crate) enum Elsewhere<'r> {
    /// Nobody serves its slot for a moment: it is to wait.
    Soon,
    /// It may write, and the quorum is behind: it is to wait, too.
    Behind,
    /// Somebody else serves its keys, or nobody does.
    Route(Route<'r>),
    /// This node may not. The error has its code word.
    Refused(&'static str),
    /// The primary of this replica may.
    Redirect(String, u16),
}

impl Elsewhere<'_> {
    /// Whether the primary, which this node is not or not for sure, would execute it.
    fn is_for_primary(&self) -> bool {
        match self {
            Elsewhere::Soon | Elsewhere::Behind | Elsewhere::Route(Route::CrossSlot) => false,
            Elsewhere::Route(_) | Elsewhere::Redirect(..) => true,
            Elsewhere::Refused(text) => {
                [READ_ONLY, MASTER_DOWN, LOADING, NOT_LEADING].contains(text)
            }
        }
    }

    /// Who is to execute the command, for clients of a cluster's node that do not know of others.
    fn place(&self) -> Place {
        match self {
            Elsewhere::Route(Route::Moved(slot, _) | Route::Ask(slot, _)) => {
                Place::Primary(Some(*slot))
            }
            Elsewhere::Route(Route::NotLeading) | Elsewhere::Refused(READ_ONLY | NOT_LEADING) => {
                Place::Primary(None)
            }
            _ => Place::Nowhere,
        }
    }
}

impl Executor {
    /// Sends a client's command where it is executed. `Err`: not here and now; the client has been told, or waits.
    #[inline(always)]
    pub(crate) fn check_route(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> Result<(), ()> {
        match self.core.is_alone() || self.reads_as_replica(id, entry) {
            true => Ok(()),
            false => self.send_elsewhere(id, entry, argv),
        }
    }

    /// Whether a replica that stands alone executes this for anybody: most of what it is asked.
    #[inline]
    fn reads_as_replica(&self, id: ConnId, entry: &Entry) -> bool {
        let changes = Flags::WRITE.and(Flags::MAY_REPLICATE);
        self.core.follows()
            && self.core.shard.routing.is_none()
            && !entry.spec.flags.has_any(changes)
            && entry.special != Special::Exec
            && self
                .core
                .conns
                .get(id)
                .is_some_and(|c| !c.options.capa_redirect())
            && (self.core.settings.serves_stale_data || self.is_linked())
    }

    /// Why a node that follows a primary does not execute this.
    fn refuses_as_replica(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        wanted: &Wanted,
    ) -> Option<Elsewhere<'static>> {
        let up = self.following.primary()?;
        let c = self.core.conns.get(id)?;
        if c.options.capa_redirect() && (wanted.write || wanted.data && !c.options.readonly()) {
            return Some(match self.following.hands_over() {
                // The next primary is a replica still, and would send the client back.
                true => Elsewhere::Soon,
                false => Elsewhere::Redirect(up.host.clone(), up.port),
            });
        }
        // A durable shard has one history.
        if wanted.write
            && (self.core.settings.replica_read_only || self.core.settings.mode.is_durable())
        {
            return Some(Elsewhere::Refused(READ_ONLY));
        }
        if wanted.data && up.is_partial() {
            return Some(Elsewhere::Refused(LOADING));
        }
        let is_refused = self.is_stale() && !self.have_all_flag(id, entry, argv, Flags::STALE);
        is_refused.then_some(Elsewhere::Refused(MASTER_DOWN))
    }

    /// Whether this node, as a copy, takes no writes of clients.
    pub(crate) fn refuses_writes_as_copy(&self) -> bool {
        self.following.is_copy(&self.core)
            && (!self.core.follows() || self.core.settings.replica_read_only)
    }

    fn send_elsewhere(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> Result<(), ()> {
        let routing = self.core.shard.routing.clone();
        let placed = self.place(routing.as_deref(), id, entry, argv);
        // A durable server has passed it on before.
        if !self.core.settings.mode.is_durable_server()
            && (self.core.settings.passes_on || self.passing.is_active())
        {
            let place = placed
                .as_ref()
                .map_or_else(Elsewhere::place, |_| Place::Here);
            match self.pass_in_cluster(id, entry, argv, place) {
                Step::Here => {}
                Step::Queue => {
                    // What this node lacks, such as memory, does not matter there.
                    self.core.queue(id, entry, argv);
                    return Err(());
                }
                Step::Done => return Err(()),
            }
        }
        let Err(elsewhere) = placed else {
            return Ok(());
        };
        // One that leads says itself why it refuses: it may follow another server.
        let leads = self.core.leads();
        let is_own = leads && matches!(elsewhere, Elsewhere::Refused(_));
        let is_guest = self.core.conns.get(id).is_some_and(|c| c.is_guest());
        if is_guest && elsewhere.is_for_primary() && !is_own {
            let why = match elsewhere {
                Elsewhere::Route(Route::Ask(_, to)) if self.are_gone(id, entry, argv) => {
                    Parting::Elsewhere(Some(to.node))
                }
                Elsewhere::Route(Route::Ask(..) | Route::Moved(..) | Route::TryAgain) => {
                    Parting::Elsewhere(None)
                }
                _ => Parting::Refused,
            };
            self.end_guest(id, why);
            return Err(());
        }
        match elsewhere {
            Elsewhere::Soon => self.wait_for_slot(id, argv),
            Elsewhere::Behind => self.hold_back(id, argv),
            Elsewhere::Refused(text) => self.reject(id, entry, text),
            Elsewhere::Redirect(host, port) => self.redirect(id, entry, &host, port),
            Elsewhere::Route(route) => {
                let mut text = Vec::new();
                match route {
                    Route::NoQuorum { may_write: true } => match self.full_disks_error() {
                        Some(error) => text = error.into_bytes(),
                        None => text.extend(self.core.unserved().no_quorum),
                    },
                    Route::NoQuorum { .. } => text.extend(self.core.unserved().no_quorum_read),
                    route => route.write_error(self.core.conns[id].info.reach(), &mut text),
                }
                self.core.stats.reject(entry.id);
                self.core.reply_raw_error(id, &text);
                if entry.special == Special::Exec {
                    self.discard(id);
                } else {
                    self.core.mark_transaction_failed(id);
                }
            }
        }
        Err(())
    }

    /// Sends a client that knows what to do with it (`CLIENT CAPA redirect`) to another node.
    pub(crate) fn redirect(&mut self, id: ConnId, entry: &Entry, host: &str, port: u16) {
        self.core
            .reply_error(id, &format!("REDIRECT {host}:{port}"));
        self.core.stats.reject(entry.id);
        match entry.special {
            Special::Exec => self.discard(id),
            _ => self.core.mark_transaction_failed(id),
        }
    }

    /// Whether it is committed that the keys of a command are not here, and no other node can have them again.
    fn are_gone(&self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let named = self.named_keys(id, entry, argv);
        let mut keys = named.keys.iter();
        self.core.shard.journal.lease_valid()
            && keys.all(|(db, key)| self.core.shard.gate.of_key(*db, key).0 == 0)
    }

    /// Who executes a command, whoever calls it: this node, if there is no error. Returns the slot of its keys, if it has any and
    /// slots matter. `routing`: the present one.
    pub(crate) fn place<'r>(
        &mut self,
        routing: Option<&'r Routing>,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
    ) -> Result<Option<u16>, Elsewhere<'r>> {
        let wanted = self.wants(id, entry, argv);
        if entry.spec.name == "ping" {
            let is_health_check = id != ConnId::SCRIPT && !self.is_in_transaction(id);
            if let Some(text) = self.refuses_ping(is_health_check) {
                return Err(Elsewhere::Refused(text));
            }
        }
        if wanted.kept
            && wanted.keys.slot.is_none()
            && let Some(route) = routing.and_then(Routing::from_witness)
        {
            return Err(Elsewhere::Route(route));
        }
        if wanted.flushes
            && let Some(text) = self.migrate.kept_from_flushes(&self.core)
        {
            return Err(Elsewhere::Refused(text));
        }
        // A durable server is a cluster of one shard that clients do not see.
        let has_slots = routing.is_some() && !self.core.settings.mode.is_durable_server();
        let slot = wanted.keys.slot.filter(|_| has_slots);
        let may_change_all = wanted.flushes || wanted.may_write && slot.is_none();
        if may_change_all && self.core.shard.served.is_paused() {
            // Another server has been sent keys of the paused slots: they would outlive a flush. Or
            // another node is about to lead, and what is executed now would not be logged.
            return Err(Elsewhere::Soon);
        }
        let mut served_as_replica = false;
        if let (Some(routing), Some(slot)) = (routing, slot) {
            served_as_replica = self.place_slot(routing, slot, id, entry, argv, &wanted)?;
        }
        if self.core.shard.gated {
            // What a script has written so far is in the same unit, and would be committed without the rest.
            let begun = match id == ConnId::SCRIPT && self.scripts.has_written {
                true => self.core.fx.len().max(1),
                false => 0,
            };
            if wanted.data
                && let Some(text) = self.core.shard.journal.refusal(wanted.write && begun == 0)
            {
                return Err(Elsewhere::Refused(text));
            }
            let bytes = begun + wanted.bytes;
            let bytes_max = match begun {
                0 => self.core.settings.write_bytes_max,
                _ => self.core.settings.write_bytes_max.max(SCRIPT_BYTES_MAX),
            };
            if wanted.write && bytes > bytes_max {
                return Err(Elsewhere::Refused(TOO_LARGE));
            }
            if wanted.write && bytes > self.core.shard.journal.entry_bytes_max() {
                return Err(Elsewhere::Refused(TOO_LARGE_YET));
            }
            if wanted.modules && !self.core.shard.journal.logs_modules() {
                return Err(Elsewhere::Refused(modules::NOT_YET));
            }
        }
        if self.following.has_primary()
            && let Some(elsewhere) = self.refuses_as_replica(id, entry, argv, &wanted)
        {
            return Err(elsewhere);
        }
        if wanted.data && self.core.follows_log() {
            if self.core.is_about_to_lead() {
                return Err(Elsewhere::Refused(LOADING));
            }
            // A node of a durable server treats all data as those of one slot.
            let has_slot =
                wanted.keys.slot.is_some() || self.core.settings.mode.is_durable_server();
            let is_reader = self
                .core
                .conns
                .get(id)
                .is_some_and(|c| c.options.readonly());
            served_as_replica |= self.core.settings.mode.is_durable_server() && is_reader;
            let is_unled = routing.is_some()
                && self.core.shard.leadership.leader().is_none()
                && self
                    .core
                    .shard
                    .leadership
                    .is_soon_led(self.core.now.mono_ms());
            if wanted.write && !has_slot && is_unled {
                // As with keys: this node may be the next leader, and be listed as such already.
                return Err(Elsewhere::Soon);
            }
            if wanted.write && (!has_slot || served_as_replica) {
                return Err(Elsewhere::Refused(READ_ONLY));
            }
            if wanted.write || has_slot && !served_as_replica {
                return Err(Elsewhere::Refused(NOT_LEADING));
            }
            if let Some(elsewhere) = self.refuses_old_reads(has_slot) {
                return Err(elsewhere);
            }
        }
        if (wanted.data || wanted.may_write) && self.core.would_wait_in_vain(id, wanted.may_write) {
            let may_write = wanted.may_write;
            return Err(Elsewhere::Route(Route::NoQuorum { may_write }));
        }
        // A script that has begun goes on. So does a write whose words are logged: they would have
        // to be logged once more. What is queued waits with its transaction.
        let has_begun = id == ConnId::SCRIPT || self.large_writes.executing().is_some();
        let goes_on = has_begun || self.is_only_queued(id, entry);
        if self.core.shard.gated && wanted.may_write && !goes_on && self.core.holds_writes_back() {
            return Err(Elsewhere::Behind);
        }
        Ok(slot)
    }

    /// Why a replica of a durable shard does not answer a read once it hears no leader. Others may
    /// have gone on without it, and nothing would ever tell its clients that what they read is old.
    fn refuses_old_reads(&self, has_slot: bool) -> Option<Elsewhere<'static>> {
        if !self.core.shard.leadership.is_unled() {
            return None;
        }
        if !self.core.settings.serves_stale_data {
            return Some(Elsewhere::Refused(MASTER_DOWN));
        }
        (has_slot && self.core.is_cut_off()).then_some(Elsewhere::Route(Route::Down))
    }

    /// [`Executor::place`] for the slot of its keys. Returns whether this node answers as a replica.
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
        let is_guest =
            (self.core.conns.get(self.core.client_behind(id))).is_some_and(|it| it.is_guest());
        let query = Query {
            slot: Some(slot),
            crossslot: wanted.keys.crossslot,
            write: wanted.write,
            readonly: c.options.readonly(),
            asking,
            // Another node has asked there for its client.
            asked_there: c.options.asking() && is_guest,
            shard_pubsub: wanted.keys.channels,
            migrate: entry.spec.name == "migrate",
            standing: self.core.standing_to(slot),
        };
        if self.core.shard.journal.is_unread() {
            return Err(self.place_unread(routing, &query));
        }
        let owned = query.standing.is_some_and(|it| it.owned);
        let leads = query.standing.is_some_and(|it| it.leads);
        let given_away = query.standing.is_some() && !owned && !query.crossslot;
        if given_away && self.migrate.is_leaving(slot) {
            // Its new owner is about to serve it.
            return Err(Elsewhere::Soon);
        }
        if owned && leads && !routing.introduced {
            // It may have been given to another shard while this node was down.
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
        if is_open
            && matches!(entry.spec.name, "move" | "copy")
            && self.named_keys(id, entry, argv).leaves_db
        {
            // Also where the client would be sent elsewhere: nobody can say which database has gone already.
            return Err(Elsewhere::Route(Route::TryAgain));
        }
        let presence = || self.presence(id, entry, argv);
        let mut route = gone_to.unwrap_or_else(|| routing.route(&query, presence));
        let ours = match &route {
            Route::Moved(_, to) => routing.shard.contains(&to.node),
            // The table may have yet to hear that the slot is this shard's.
            route => matches!(route, Route::NotLeading | Route::Unbound),
        };
        if ours && owned {
            // Until the log and the table name one leader, it may not serve yet, and two nodes could send clients to and fro.
            let agreed = self.core.shard.leadership.leader().is_some()
                && self.core.shard.leadership.leader()
                    == routing.owner(slot).map(|owner| owner.node);
            if !agreed
                && self
                    .core
                    .shard
                    .leadership
                    .is_soon_led(self.core.now.mono_ms())
            {
                return Err(Elsewhere::Soon);
            }
            let to = self
                .core
                .shard
                .leadership
                .leader()
                .and_then(|node| routing.endpoint(&node));
            let to = to.filter(|to| !to.is_nowhere());
            route = to.map_or(route, |to| Route::Moved(slot, to));
        }
        if route != Route::Here {
            if matches!(route, Route::Ask(..) | Route::TryAgain) && self.core.shard.gated && leads {
                // It says that keys are gone. If another node leads by now, its shard may have them
                // again, and the client would be sent to where they are not.
                self.core
                    .current
                    .note_read(match self.core.shard.gate.is_empty() {
                        true => JournalPos(0),
                        // Or it is not committed that they are gone.
                        false => JournalPos(
                            self.core.shard.journal.position().0 + self.core.fx.len() as u64,
                        ),
                    });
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

    /// [`Executor::place_slot`] while this node reads its log. It serves nothing and hears nobody.
    /// So clients are sent where the slot was when `nodes.conf` was written.
    fn place_unread<'r>(&self, routing: &'r Routing, query: &Query) -> Elsewhere<'r> {
        let route = routing.route(query, KeyPresence::default);
        let is_ours = query.standing.is_some_and(|it| it.owned);
        let is_known = match &route {
            // The shard may have another leader since. If that is this node, the other one sends
            // clients back.
            Route::Moved(_, to) if is_ours || routing.shard.contains(&to.node) => {
                let timeout_ms = self.core.settings.node_timeout_ms;
                self.core
                    .shard
                    .leadership
                    .is_leader_fresh(self.core.now.mono_ms(), timeout_ms)
            }
            Route::Moved(..) | Route::CrossSlot => true,
            _ => false,
        };
        match is_known {
            true => Elsewhere::Route(route),
            false
                if self
                    .core
                    .shard
                    .leadership
                    .is_soon_led(self.core.now.mono_ms()) =>
            {
                Elsewhere::Soon
            }
            false => Elsewhere::Refused(LOADING),
        }
    }

    /// What a command needs, or the transaction that it ends.
    fn wants(&self, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) -> Wanted {
        let mut wanted = Wanted::default();
        wanted.add(entry, self.scripts.flags_of(&self.core, entry, argv), argv);
        if entry.special == Special::Exec {
            let queue = self.core.conns.get(id).and_then(|c| c.transaction.multi());
            for owned in queue.into_iter().flat_map(|m| &m.queue) {
                let queued: SmallVec<[&[u8]; 16]> = owned.iter().map(|a| &a[..]).collect();
                if let Some(entry) = self.core.table.find(&queued) {
                    wanted.add(
                        entry,
                        self.scripts.flags_of(&self.core, entry, &queued),
                        &queued,
                    );
                }
            }
        }
        if self.core.settings.passes_on
            && (wanted.keys.slot.is_some()
                || entry.special == Special::Exec && self.is_in_transaction(id))
            && let Some(slot) = watched_slot(&self.core, id)
        {
            wanted.keys.add_slot(slot);
        }
        wanted
    }

    /// Whether the time of a key that is still there has passed, or that of a field of a hash. A
    /// read may say so only once the deletion is logged: the clock of the node that serves next may
    /// be behind this one.
    fn names_expired_key(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let now_ms = self.core.now.unix_ms();
        let named = self.named_keys(id, entry, argv);
        named.keys.iter().any(|(db, key)| {
            !self.core.key_exists(*db, key) && self.core.key_info(*db, key, Mode::Apply).is_some()
                || self.core.shard.gated
                    && self.core.engine.may_have_expired_fields(*db, key, now_ms)
        })
    }

    /// Whether a command becomes part of a transaction, which is executed later.
    fn is_only_queued(&self, id: ConnId, entry: &Entry) -> bool {
        entry.special != Special::Exec && self.is_in_transaction(id)
    }

    fn is_in_transaction(&self, id: ConnId) -> bool {
        self.core
            .conns
            .get(id)
            .is_some_and(|c| c.transaction.is_open())
    }

    /// Which keys of a command, or of the transaction that it ends, are there. Those of a command that is only queued are
    /// looked for when the transaction ends.
    fn presence(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> KeyPresence {
        if self.is_only_queued(id, entry) {
            return KeyPresence::default();
        }
        let NamedKeys { keys, leaves_db } = self.named_keys(id, entry, argv);
        if leaves_db {
            // Nobody can tell whether the other one has been sent already.
            return KeyPresence {
                existing: 1,
                missing: 1,
                several: true,
            };
        }
        // The next leader's clock may be behind this one. So a key is said to be gone once its
        // deletion is logged. An expired one is there until then, and the command deletes it.
        let mode = match self.core.leads() {
            true => Mode::Apply,
            false => Mode::Replica,
        };
        let is_there = |(db, key): &&(u16, Vec<u8>)| self.core.key_info(*db, key, mode).is_some();
        let existing = keys.iter().filter(is_there).count();
        KeyPresence {
            existing,
            missing: keys.len() - existing,
            several: keys.iter().any(|(_, k)| *k != keys[0].1),
        }
    }

    /// The keys of a command, or of the transaction that it ends.
    pub(crate) fn named_keys(&self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> NamedKeys {
        let mut named = NamedKeys::default();
        let Some(c) = self.core.conns.get(id) else {
            return named;
        };
        if entry.special != Special::Exec {
            named.add(entry, argv, c.db);
            return named;
        }
        let mut db = c.db;
        for owned in c.transaction.multi().into_iter().flat_map(|m| &m.queue) {
            let queued: SmallVec<[&[u8]; 16]> = owned.iter().map(|a| &a[..]).collect();
            if let Some(e) = self.core.table.find(&queued) {
                if e.spec.name == "select"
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
}

/// About how many bytes a command's effects have, if it is logged as it was sent.
fn bytes_of<'a>(argv: impl Iterator<Item = &'a [u8]>) -> usize {
    argv.map(|arg| arg.len() + ARGUMENT_OVERHEAD).sum()
}

/// Keys, each with its database.
#[derive(Default)]
pub(crate) struct NamedKeys {
    pub keys: Vec<(u16, Vec<u8>)>,
    /// `MOVE`, or `COPY` to another database: there, too, is a key.
    leaves_db: bool,
}

impl NamedKeys {
    fn add(&mut self, entry: &Entry, argv: &[&[u8]], db: u16) {
        // Arguments that fit no rule are refused by the command itself.
        let _ = entry.spec.each_key(argv, &mut |i, _| {
            self.keys.extend(argv.get(i).map(|k| (db, k.to_vec())))
        });
        let is_other = |words: &[&[u8]]| {
            words[0].eq_ignore_ascii_case(b"db")
                && holdfast_resp::parse_i64(words[1]) != Some(i64::from(db))
        };
        self.leaves_db |= match entry.spec.name {
            "move" => true,
            "copy" => argv.get(3..).unwrap_or_default().windows(2).any(is_other),
            _ => false,
        };
    }
}

/// What decides who executes a command, or all those of a transaction.
#[derive(Default)]
struct Wanted {
    keys: KeyScan,
    write: bool,
    /// A script may write, although it does not say so.
    may_write: bool,
    /// It is about keys or functions.
    data: bool,
    /// Only a node that keeps data can answer it.
    kept: bool,
    flushes: bool,
    /// It may bring a value of a module's type.
    modules: bool,
    /// About how long its effects are.
    bytes: usize,
}

impl Wanted {
    fn add(&mut self, entry: &Entry, flags: Flags, argv: &[&[u8]]) {
        let write = flags.has(Flags::WRITE);
        self.write |= write;
        self.may_write |= write || entry.runs_scripts && flags.has(Flags::MAY_REPLICATE);
        self.data |= matches!(entry.run, Run::Data(_))
            || entry.runs_scripts
            || entry.spec.flags.has(Flags::WRITE);
        // What a replica answers whatever its data is: help, figures, and the cache of scripts.
        let of_node = entry
            .spec
            .flags
            .has_any(Flags::STALE.and(Flags::ALLOW_BUSY));
        let of_data = matches!(entry.run, Run::Data(_)) || entry.spec.group == Group::Scripting;
        self.kept |= write || entry.runs_scripts || of_data && !of_node;
        self.flushes |= matches!(entry.spec.name, "flushall" | "flushdb");
        if write {
            self.modules |= modules::brings_any(entry.spec, argv);
            self.bytes += bytes_of(argv.iter().copied());
        }
        self.keys.add(entry, argv);
    }
}

/// The slots of a command's keys, or of all those of a transaction.
#[derive(Default)]
struct KeyScan {
    slot: Option<u16>,
    crossslot: bool,
    /// They are shard channels.
    channels: bool,
}

impl KeyScan {
    fn add(&mut self, entry: &Entry, argv: &[&[u8]]) {
        // Arguments that fit no rule are refused by the command itself.
        let _ = entry.spec.each_key(argv, &mut |i, flags| {
            self.channels |= flags.has(Key::NOT_KEY) && entry.spec.group == Group::PubSub;
            if let Some(key) = argv.get(i) {
                self.add_slot(key_slot(key));
            }
        });
    }

    fn add_slot(&mut self, slot: u16) {
        self.crossslot |= *self.slot.get_or_insert(slot) != slot;
    }
}
