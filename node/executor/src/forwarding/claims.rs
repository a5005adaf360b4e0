//! Keeps later writes behind the unforwarded rest of a closed connection's pipeline.
//!
//! A forwarder stops in the middle of a pipeline when a command needs the earlier replies. If the
//! client then closes, it has either given up, and may send newer values on another connection, or
//! it never wanted replies. The rest must therefore be neither overtaken nor dropped.
//!
//! A closed connection *claims* the keys of its remaining writes, and a later write to a claimed
//! key is parked. A claim ends when its command is in a lane, where [`super::lane_claims`] takes
//! over. A write waits only for connections that closed before it arrived, so there is no cycle,
//! and new claims cannot starve it.
//!
//! A primary does the same for a large write, which executes only when its arguments are logged,
//! and for a client that waits while others continue, as for a query or a snapshot.

use super::frames::LIMITS;
use super::links::{Forwarding, primary_of};
use super::placement::{is_queued, may_write};
use crate::connection::{Close, ConnId, Connection, OwnedArgv, ReplyMode, State, Wait};
use crate::core::Core;
use crate::executor::Executor;
use crate::migration::exec::ExecMigrations;
use crate::table::{Entry, Special};
use holdfast_engine::{Acl, Flags, KeyHasher};
use holdfast_resp::{Parse, RequestParser};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow::{self, Break, Continue};

/// A closed connection waits for at most this many others per key. Each may need a commit of its
/// own, so clients that send and close could otherwise arrive faster than they are served.
pub(super) const CHAIN_MAX: usize = 16;
/// The same for local writes, which need one turn each.
const LOCAL_CHAIN_MAX: usize = 256;
/// An unauthenticated client claims nothing after this many login attempts.
const LOGINS_MAX: usize = 2;
/// The approximate memory of one claim.
pub(super) const CLAIM_BYTES: usize = 96;
/// No further command is searched for keys in a turn after this much input.
const SCAN_BYTES_PER_TURN: usize = if cfg!(test) { 4096 } else { 256 * 1024 };

const CLAIMED: &str = "TRYAGAIN An earlier write of a closed connection is still pending. \
    The command was not executed";

/// The hash of a key in any database, or one of the constants below.
pub(super) type Key = u64;
/// Claimed by commands such as `FLUSHALL`, and awaited by every write.
pub(super) const EVERY_KEY: Key = 0;
/// Claimed by every write, and awaited by commands such as `FLUSHALL`.
const SOME_KEY: Key = 1;
/// Claimed until all of a connection's input has been searched, and awaited by every write.
const UNSCANNED: Key = 2;
/// Stands in for the keys of other writes that name none.
const UNNAMED: Key = 3;

/// A key and the number of its claimant.
type Claim = (Key, u64);

/// Returns the lowest number of the claimants that concern a client. Forwarded clients have their
/// own range, because a local claimant may be waiting for one on the loopback link.
fn first_number(c: &Connection) -> u64 {
    u64::from(c.is_forwarded_client()) << 63
}

/// A closed connection with remaining input. Offsets count all bytes that it has sent.
#[derive(Debug, Default)]
struct Claimant {
    /// Its place in the order of closing.
    number: u64,
    /// The offset up to which its input has been searched.
    scanned: Option<u64>,
    /// The possible changes of user before that offset, and the database there.
    logins: usize,
    db: u16,
    /// Its keys, by the offset at which their last writes end.
    keys: BTreeSet<(u64, Key)>,
}

/// A client with a write that has met a claim.
#[derive(Debug)]
struct Waiter {
    /// The first claimant that does not concern its first `received` bytes.
    before: u64,
    received: u64,
    since_ms: u64,
    /// Unset once the client has been woken.
    awaits: Option<Claim>,
}

#[derive(Debug, Default)]
pub(crate) struct Claims {
    next_number: u64,
    claimants: BTreeMap<ConnId, Claimant>,
    /// The offset at which each claim ends.
    index: BTreeMap<Claim, u64>,
    waiters: BTreeMap<ConnId, Waiter>,
    /// The claimants of [`UNSCANNED`], by number.
    unscanned: BTreeMap<u64, ConnId>,
    /// The input that has been searched in this turn.
    scanned_bytes: usize,
}

/// Calls `found` with the keys of a command if it may write. Returns whether it does.
pub(super) fn written_keys(
    core: &Core,
    entry: &Entry,
    argv: &[&[u8]],
    mut found: impl FnMut(Key),
) -> bool {
    let spec = entry.spec;
    if !may_write(entry, spec.flags) || !spec.arity_ok(argv.len()) {
        return false;
    }
    let mut has_keys = false;
    // The command itself rejects arguments that match no key specification.
    let _ = spec.each_key(argv, &mut |at, _| {
        if let Some(key) = argv.get(at) {
            has_keys = true;
            found(KeyHasher::new([1, 2]).hash(key).max(UNNAMED));
        }
    });
    if !has_keys {
        // In a cluster, a script without keys would make all shards wait for one.
        let covers_all = entry.runs_scripts && !core.settings.mode.is_cluster()
            || !spec.has_keys() && spec.acl_categories().has(Acl::KEYSPACE);
        found(if covers_all { EVERY_KEY } else { UNNAMED });
    }
    true
}

fn borrowed(argv: &OwnedArgv) -> SmallVec<&[u8], 16> {
    argv.iter().map(|it| &it[..]).collect()
}

fn queued(c: &Connection) -> impl Iterator<Item = &OwnedArgv> {
    c.transaction.multi().into_iter().flat_map(|it| &it.queue)
}

/// Returns the offset of a connection's buffered input.
fn consumed(c: &Connection) -> u64 {
    (c.activity.bytes_in()).saturating_sub(c.unexecuted_bytes() as u64)
}

/// Returns whether a client's commands pass through a link.
fn is_forwarded(core: &Core, c: &Connection) -> bool {
    c.forwarding.is_some() || core.settings.is_proxy || core.forwards_commands()
}

/// Returns whether a client has commands that wait here, and that later writes could overtake.
pub(crate) fn has_backlog(core: &Core, c: &Connection) -> bool {
    let is_forwarder = is_forwarded(core, c);
    c.close == Close::Open
        && match &c.state {
            State::Logging(_) => true,
            State::Parked(it) if it.wait == Wait::Claim => true,
            _ if c.is_forwarded_client() => false,
            State::Blocked(_) => false,
            State::Parked(_) if is_forwarder => true,
            _ if c.role.is_import_link() || c.role.is_replica() => false,
            State::Parked(it) => match it.wait {
                Wait::InheritedWrites => true,
                // Later writes wait for the same reason, and closed connections are woken first.
                Wait::Route
                | Wait::Commit
                | Wait::HeldReplies
                | Wait::Pause
                | Wait::AppendOnlyFile
                | Wait::Script
                | Wait::Load
                | Wait::EarlierWrites => false,
                // These clients repeat their commands at the next primary.
                Wait::NextPrimary | Wait::SentinelGrace => false,
                _ => {
                    let entry = core.table.find(&borrowed(&it.argv));
                    !c.input.is_empty()
                        || c.transaction.is_open()
                        || entry.is_some_and(|it| may_write(it, it.spec.flags))
                }
            },
            State::Scripting | State::Deferred(_) => !c.input.is_empty(),
            _ => is_forwarder && !c.input.is_empty(),
        }
}

/// Claims the keys in a client's remaining input, if it has closed. Called again after more input.
#[inline]
pub(crate) fn claim_keys(ex: &mut Executor, id: ConnId) {
    let Some(c) = ex.core.conns.get(id) else {
        return;
    };
    if has_backlog(&ex.core, c) && c.is_peer_closed() {
        scan(ex, id);
    } else if matches!(c.state, State::Parked(_))
        && !c.is_forwarded_client()
        && c.close == Close::Open
        && c.is_peer_closed()
    {
        // It needs no claims, but must not wait for connections that close later.
        enter(
            &mut ex.forwarding.claims.claimants,
            &mut ex.forwarding.claims.next_number,
            c,
        );
    }
}

/// Gives a connection its place in the order of closing, unless it has one.
fn enter<'a>(
    claimants: &'a mut BTreeMap<ConnId, Claimant>,
    next_number: &mut u64,
    c: &Connection,
) -> &'a mut Claimant {
    let number = first_number(c) + *next_number;
    *next_number += 1;
    claimants.entry(c.conn).or_insert_with(|| Claimant {
        number,
        ..Claimant::default()
    })
}

/// Ends a turn by searching the input that earlier scans have left, in the order of closing.
pub(super) fn continue_scans(ex: &mut Executor) {
    while ex.forwarding.claims.scanned_bytes < SCAN_BYTES_PER_TURN
        && let Some((number, id)) = ex.forwarding.claims.unscanned.pop_first()
    {
        ex.forwarding.claims.index.remove(&(UNSCANNED, number));
        claim_keys(ex, id);
    }
    ex.forwarding.claims.scanned_bytes = 0;
}

#[cold]
fn scan(ex: &mut Executor, id: ConnId) {
    let is_resuming = ex.core.postponed.is_unblocked(id);
    let c = &mut ex.core.conns[id];
    if c.is_ready() && !is_resuming {
        // The input is an incomplete command.
        return;
    }
    if c.unexecuted_bytes() > c.input.bytes().len() {
        c.input.intake().put_together();
    }
    let (core, c, claims) = (&ex.core, &ex.core.conns[id], &mut ex.forwarding.claims);
    let claimant = enter(&mut claims.claimants, &mut claims.next_number, c);
    let number = claimant.number;
    let is_next = claims.unscanned.range(..number).next().is_none();
    if !is_next || claims.scanned_bytes >= SCAN_BYTES_PER_TURN {
        return claims.defer_scan(number, id);
    }
    let is_known = c.auth.is_authenticated() || ex.access.needs_no_login();
    let (start, scanned) = (consumed(c), claimant.scanned);
    if scanned < Some(start) {
        claimant.db = c.db;
    }
    let mut claim = |key, end| {
        if let Some(earlier) = claims.index.insert((key, number), end) {
            claimant.keys.remove(&(earlier, key));
        }
        claimant.keys.insert((end, key));
    };
    let mut last_end = None;
    let mut add = |argv: &[&[u8]], end: u64| {
        let entry = core.table.find(argv);
        let Some(entry) = entry.filter(|it| it.spec.arity_ok(argv.len())) else {
            return;
        };
        claimant.logins += usize::from(entry.spec.flags.has(Flags::NO_AUTH));
        claimant.db = core.selected_by(entry, argv).unwrap_or(claimant.db);
        let is_permitted =
            is_known && (ex.access).permits_in(core, c.auth.user(), claimant.db, entry, argv);
        let may_be_permitted = claimant.logins > 0 && (is_known || claimant.logins <= LOGINS_MAX);
        let may_flush = || {
            let argv = [&b"flushdb"[..]];
            let permits = |it| (ex.access).permits_in(core, c.auth.user(), claimant.db, it, &argv);
            is_permitted && core.table.find(&argv).is_some_and(permits)
        };
        written_keys(core, entry, argv, |mut key| {
            // Only a user who may delete all keys can delay all writes.
            if key == EVERY_KEY && entry.runs_scripts && !may_flush() {
                key = UNNAMED;
            }
            if is_permitted || may_be_permitted && key != EVERY_KEY {
                claim(key, end);
                last_end = Some(end);
            }
        });
    };
    if scanned < Some(start) {
        claims.scanned_bytes += c.transaction.queued_bytes();
        queued(c).for_each(|argv| add(&borrowed(argv), start));
        match &c.state {
            State::Parked(parked) => {
                claims.scanned_bytes += c.argv_bytes();
                add(&borrowed(&parked.argv), start);
            }
            State::Logging(held) => {
                // The values are not searched.
                claims.scanned_bytes += held.commands[0].len() * CLAIM_BYTES;
                add(&borrowed(&held.commands[0]), start);
            }
            _ => {}
        }
    }
    let from = scanned.unwrap_or(0).max(start);
    let limit = from + SCAN_BYTES_PER_TURN.saturating_sub(claims.scanned_bytes) as u64;
    let (mut at, mut parser) = (from, RequestParser::new());
    while at < limit
        && let Some(rest) = c.input.bytes().get((at - start) as usize..)
    {
        match parser.parse(rest, &LIMITS) {
            Ok(Parse::Command { consumed }) => {
                at += consumed as u64;
                add(&parser.args(rest).collect::<SmallVec<&[u8], 16>>(), at);
            }
            Ok(Parse::Empty { consumed }) => at += consumed as u64,
            Ok(Parse::Incomplete { .. }) | Err(_) => break,
        }
    }
    if let Some(end) = last_end {
        claim(SOME_KEY, end);
    }
    claimant.scanned = Some(at);
    ex.core.conns[id].load.claim_bytes = claimant.keys.len() * CLAIM_BYTES;
    claims.scanned_bytes += (at - from) as usize;
    if at >= limit {
        claims.defer_scan(number, id);
    }
    // `CHAIN_MAX` applies from now on.
    if scanned.is_none()
        && (claims.waiters.get_mut(&id)).is_some_and(|it| it.awaits.take().is_some())
    {
        ex.core.wake_client(id, Wait::Claim);
    }
}

/// Returns whether a command can wait for other clients' writes before it is forwarded.
pub(crate) fn may_delay(ex: &mut Executor, id: ConnId, entry: &Entry) -> bool {
    let c = &ex.core.conns[id];
    let has_begun = c.in_turn.is_some()
        || ex.large_writes.executing().is_some()
        || (c.forward_queue()).is_some_and(|it| it.split.is_some() || it.withheld.is_some());
    // A claimant may itself be waiting for this `MIGRATE`.
    let is_migrated = entry.spec.flags.has(Flags::ASKING);
    !(has_begun
        || is_migrated
        || c.forwarded_client().is_some_and(|it| it.part.is_some())
        || c.transaction.is_open() && is_queued(entry))
}

/// Parks a write while an earlier connection claims one of its keys. Rejects it after
/// `durability-timeout`, if its client can notice that.
#[cold]
pub(crate) fn await_claims(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> ControlFlow<()> {
    if !may_delay(ex, id, entry) {
        return Continue(());
    }
    let (core, c, claims) = (&ex.core, &ex.core.conns[id], &mut ex.forwarding.claims);
    let (now_ms, is_closed) = (core.now.mono_ms(), c.is_peer_closed());
    let waiter = claims.waiters.get(&id);
    let is_late = waiter.is_some_and(|it| it.is_late(core));
    let before = (waiter.map(|it| it.before))
        .or_else(|| claims.claimants.get(&id).map(|it| it.number))
        .unwrap_or(first_number(c) + claims.next_number);
    let chain_max = if is_forwarded(core, c) {
        CHAIN_MAX
    } else {
        LOCAL_CHAIN_MAX
    };
    let mut awaits = None;
    let mut check = |key| {
        let mut earlier = claims
            .index
            .range((key, first_number(c).min(before))..(key, before));
        let is_chained = is_closed && key != UNSCANNED;
        if awaits.is_none() && !(is_chained && earlier.clone().nth(chain_max).is_some()) {
            awaits = earlier.next_back().map(|it| *it.0);
        }
    };
    let mut check_written = |key| check(if key == EVERY_KEY { SOME_KEY } else { key });
    let mut writes = written_keys(core, entry, argv, &mut check_written);
    if entry.special == Special::Exec {
        for argv in queued(c).map(borrowed) {
            let entry = core.table.find(&argv);
            writes |= entry.is_some_and(|it| written_keys(core, it, &argv, &mut check_written));
        }
    }
    if writes {
        check(EVERY_KEY);
        check(UNSCANNED);
    }
    if awaits.is_none() {
        return Continue(());
    }
    if is_late && !is_closed && c.reply == ReplyMode::On {
        ex.reject(id, entry, ex.scripts.busy_text().unwrap_or(CLAIMED));
        return Break(());
    }
    let waiter = Waiter {
        before,
        received: waiter.map_or(c.activity.bytes_in(), |it| it.received),
        since_ms: waiter.filter(|_| !is_late).map_or(now_ms, |it| it.since_ms),
        awaits,
    };
    claims.waiters.insert(id, waiter);
    if entry.spec.may_block(argv) {
        ex.core.conns[id].waits_since_ms.get_or_insert(now_ms);
    }
    ex.core.park(id, Wait::Claim, argv);
    Break(())
}

impl Waiter {
    fn is_late(&self, core: &Core) -> bool {
        core.now.mono_ms() >= self.since_ms + core.settings.durability_timeout_ms
    }
}

impl Claims {
    /// Returns whether any connection has claims or waits for one.
    #[inline]
    pub fn is_active(&self) -> bool {
        !self.claimants.is_empty() || self.has_waiters()
    }

    /// Returns whether [`continue_scans`] has work.
    pub fn has_unscanned(&self) -> bool {
        !self.unscanned.is_empty()
    }

    fn defer_scan(&mut self, number: u64, id: ConnId) {
        self.unscanned.insert(number, id);
        self.index.insert((UNSCANNED, number), u64::MAX);
    }

    pub fn has_waiters(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// Returns how much of a client's buffered input arrived with the write that has waited.
    pub fn waited_bytes(&self, core: &Core, id: ConnId) -> Option<usize> {
        let (waiter, c) = (self.waiters.get(&id)?, core.conns.get(id)?);
        let later = c.activity.bytes_in().saturating_sub(waiter.received);
        Some(c.input.len_before(later as usize))
    }

    /// Subjects a client's further input to all current claims, unless it is waiting again.
    pub fn end_wait(&mut self, id: ConnId) {
        if self.waiters.get(&id).is_some_and(|it| it.awaits.is_none()) {
            self.waiters.remove(&id);
        }
    }
}

/// Returns the offset before which a claimant's commands need their claims no longer.
fn released_before(core: &Core, migrate: &ExecMigrations, c: &Connection, is_late: bool) -> u64 {
    let queue = c.forward_queue();
    // A client that is blocked, or reads no replies, could keep its claims forever.
    let is_stuck = matches!(c.state, State::Blocked(_))
        || c.is_forwarded_client() && c.is_full()
        || queue.is_some_and(|it| it.is_owing || it.blocking_lane().is_some());
    // Local writes do not pass through a lane, and would overtake those on the loopback link.
    let lanes = queue.into_iter().flat_map(|it| &it.lanes);
    let mut firsts = lanes.filter_map(|it| it.commands.front());
    if c.close != Close::Open || is_late && is_stuck {
        u64::MAX
    } else if c.transaction.is_open()
        || firsts.any(|it| primary_of(core, migrate, it.slot) == Some(None))
    {
        0
    } else {
        consumed(c) + u64::from(matches!(c.state, State::Ready))
    }
}

impl Forwarding {
    /// Ends the claims of the commands that have left their input, and wakes the writes that wait.
    pub(super) fn release_claims(&mut self, core: &mut Core, migrate: &ExecMigrations) {
        let claims = &mut self.claims;
        let late = claims.waiters.values().filter(|it| it.is_late(core));
        let overdue_before = late.map(|it| it.before).max().unwrap_or(0);
        claims.claimants.retain(|id, claimant| {
            let (c, is_late) = (core.conns.get(*id), claimant.number < overdue_before);
            let offset = c.map_or(u64::MAX, |c| released_before(core, migrate, c, is_late));
            while let Some(&(_, key)) = claimant.keys.first().filter(|it| it.0 < offset) {
                claimant.keys.pop_first();
                claims.index.remove(&(key, claimant.number));
            }
            let is_unscanned = claims.unscanned.contains_key(&claimant.number);
            let Some(c) = core.conns.get_mut(*id) else {
                return is_unscanned;
            };
            c.load.claim_bytes = claimant.keys.len() * CLAIM_BYTES;
            let keeps_place = claimant.scanned.is_none() && matches!(c.state, State::Parked(_));
            is_unscanned || !claimant.keys.is_empty() || !c.input.is_over() || keeps_place
        });
        let mut woken = Vec::new();
        claims.waiters.retain(|id, waiter| {
            let order = match core.conns.get(*id).map(|c| &c.state) {
                Some(State::Parked(it)) if it.wait == Wait::Claim => it.order,
                _ => return false,
            };
            let is_late = waiter.is_late(core);
            let is_over = |it: &mut Claim| is_late || !claims.index.contains_key(it);
            woken.extend(waiter.awaits.take_if(is_over).map(|_| (order, *id)));
            true
        });
        woken.sort_unstable();
        for (_, id) in woken {
            core.wake_client(id, Wait::Claim);
        }
    }
}
