//! Reads the cold values of parked commands.
//!
//! A client that meets a cold value joins a queue. After a turn's input, the first clients each
//! start a *batch*: the reads for the parked command and for the commands that follow it in the
//! input. A client is woken when its whole batch has arrived, and the values are pinned until then.
//!
//! A batch starts whenever the others leave any part of the budget, however large it is. The queue
//! is served in order, so every command gets its turn.

use crate::account::{Account, Charge};
use crate::connection::{ConnId, Connection, State, Wait};
use crate::core::Core;
use crate::core::tier::{RecordId, fetch_cost, record_id};
use crate::executor::Executor;
use crate::table::{Entry, Special, Table};
use holdfast_engine::Mode;
use holdfast_engine::tier::{ColdKey, Pin, ReadFailure};
use holdfast_resp::{Limits, Parse, RequestParser};
use holdfast_store::Fetched;
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};

/// How far a batch looks ahead in a pipeline.
const AHEAD_COMMANDS_MAX: usize = 128;
const AHEAD_INPUT_BYTES_MAX: usize = 64 << 10;
/// Looking ahead fills a batch up to this fraction of the budget.
const AHEAD_DIVISOR: u64 = 4;
/// [`start_fetches`] starts no further batch after it has examined this many commands.
const COMMANDS_PER_CALL: usize = 512;
/// A command fails if its values have not arrived after this long.
const TIMEOUT_MS: u64 = 30_000;
/// A client that closes after waiting this long has probably timed out.
const OVERDUE_MS: u64 = 500;

/// The reads of one client.
struct Batch {
    number: u64,
    pending: usize,
    _pin: Pin,
    _charge: Charge,
}

/// A command that has met a cold value, until it executes or fails.
#[derive(Default)]
pub(super) struct Waiter {
    batch: Option<Batch>,
    /// When it last joined the queue.
    since_ms: u64,
    /// How often it has joined the queue.
    pub attempts: u32,
    /// The failed reads of its last batch, some of which may belong to later commands.
    pub failures: Vec<ReadFailure>,
    pub has_timed_out: bool,
    /// When it stops waiting for a repair.
    pub repair_until_ms: Option<u64>,
}

/// The clients that wait for cold values.
#[derive(Default)]
pub(crate) struct Fetches {
    pub(super) waiters: BTreeMap<ConnId, Waiter>,
    /// The clients without a batch. Some may have stopped waiting.
    queue: VecDeque<ConnId>,
    /// The clients and batches that wait for each read.
    reads: BTreeMap<RecordId, SmallVec<(ConnId, u64), 1>>,
    last_batch: u64,
    /// The cost of all batches.
    pinned: Account,
}

fn wait_of(core: &Core, id: ConnId) -> Option<Wait> {
    match &core.conns.get(id)?.state {
        State::Parked(parked) => Some(parked.wait),
        _ => None,
    }
}

impl Fetches {
    #[inline]
    pub fn is_active(&self) -> bool {
        !self.waiters.is_empty() || !self.queue.is_empty()
    }

    pub(super) fn park(&mut self, core: &mut Core, id: ConnId, argv: &[&[u8]]) {
        let waiter = self.waiters.entry(id).or_default();
        waiter.attempts += 1;
        waiter.since_ms = core.now.mono_ms();
        self.queue.push_back(id);
        core.park(id, Wait::Fetch, argv);
    }

    /// Unpins the values of a client that is about to execute. Nothing is freed before the end of
    /// the turn, and a command that is delayed again must not keep the budget.
    pub fn unpin(&mut self, id: ConnId) {
        if let Some(waiter) = self.waiters.get_mut(&id) {
            waiter.batch = None;
        }
    }

    /// Returns whether a closing client may have given up on its command, and sent a newer value.
    pub fn is_overdue(&self, core: &Core, id: ConnId) -> bool {
        (self.waiters.get(&id)).is_some_and(|it| core.now.mono_ms() >= it.since_ms + OVERDUE_MS)
    }

    /// Forgets a command that has ended.
    pub fn forget(&mut self, id: ConnId) {
        self.waiters.remove(&id);
    }

    /// Lets all commands start again.
    pub(super) fn restart(&mut self, core: &mut Core) {
        for id in std::mem::take(self).waiters.into_keys() {
            core.wake_client(id, Wait::Fetch);
        }
        core.wake(Wait::Repair);
    }

    /// Wakes the commands that have waited too long.
    pub(super) fn expire(&mut self, core: &mut Core) {
        let now_ms = core.now.mono_ms();
        self.waiters.retain(|id, waiter| {
            let wait = wait_of(core, *id);
            let has_arrived = waiter.batch.as_ref().is_some_and(|it| it.pending == 0);
            if wait == Some(Wait::Fetch) && !has_arrived && now_ms >= waiter.since_ms + TIMEOUT_MS {
                waiter.has_timed_out = true;
                core.wake_client(*id, Wait::Fetch);
            } else if wait == Some(Wait::Repair) && waiter.repair_until_ms <= Some(now_ms) {
                core.wake(Wait::Repair);
            }
            wait.is_some()
        });
        // While the disk hangs, clients come and go.
        let batch_of = |id: &ConnId| Some(self.waiters.get(id)?.batch.as_ref()?.number);
        self.reads.retain(|_, clients| {
            clients.retain(|(id, number)| batch_of(id) == Some(*number));
            !clients.is_empty()
        });
        self.queue.retain(|id| self.waiters.contains_key(id));
    }

    /// Starts a client's batch, and returns the number of commands that it has examined.
    fn start(&mut self, core: &mut Core, id: ConnId) -> usize {
        let waiter = self.waiters.get_mut(&id).filter(|it| it.batch.is_none());
        let Some(waiter) = waiter.filter(|_| wait_of(core, id) == Some(Wait::Fetch)) else {
            return 0;
        };
        let (pin, mut needs) = (Pin::default(), Vec::new());
        let commands = plan_batch(core, id, &pin, &mut needs);
        self.last_batch += 1;
        let cost: u64 = needs.iter().map(fetch_cost).sum();
        waiter.batch = Some(Batch {
            number: self.last_batch,
            pending: needs.len(),
            _pin: pin,
            _charge: self.pinned.charge(cost as usize),
        });
        match core.tier.store_mut().filter(|_| !needs.is_empty()) {
            Some(store) => {
                for key in needs {
                    let clients = self.reads.entry(record_id(&key)).or_default();
                    clients.push((id, self.last_batch));
                    store.fetch(key);
                }
            }
            None => core.wake_client(id, Wait::Fetch),
        }
        commands
    }

    fn on_fetched(&mut self, core: &mut Core, Fetched { key, error }: Fetched) {
        let record = record_id(&key);
        core.tier.on_fetched(record, error.is_none());
        for (id, number) in self.reads.remove(&record).unwrap_or_default() {
            if let Some(waiter) = self.waiters.get_mut(&id)
                && let Some(batch) = waiter.batch.as_mut().filter(|it| it.number == number)
            {
                if let Some(error) = error.clone() {
                    let key = key.clone();
                    waiter.failures.push(ReadFailure { key, error });
                }
                batch.pending -= 1;
                if batch.pending == 0 {
                    core.wake_client(id, Wait::Fetch);
                }
            }
        }
    }
}

/// Returns the database after a command.
fn db_after(db: u16, databases: u16, entry: &Entry, argv: &[&[u8]]) -> u16 {
    let index = argv.get(1).filter(|_| entry.selects_db());
    let selected = index.and_then(|it| u16::try_from(holdfast_resp::parse_i64(it)?).ok());
    selected.filter(|it| *it < databases).unwrap_or(db)
}

/// Calls `each` with a command and with those of the transaction that it ends, and their databases.
/// Returns the database after them.
#[inline]
pub(super) fn each_command(
    (table, databases): (&'static Table, u16),
    c: &Connection,
    entry: &Entry,
    argv: &[&[u8]],
    mut each: impl FnMut(u16, &Entry, &[&[u8]]),
) -> u16 {
    let mut db = c.db;
    each(db, entry, argv);
    if entry.special == Special::Exec {
        for argv in c.transaction.multi().into_iter().flat_map(|it| &it.queue) {
            let argv: SmallVec<&[u8], 16> = argv.iter().map(|it| &it[..]).collect();
            if let Some(entry) = table.find(&argv) {
                each(db, entry, &argv);
                db = db_after(db, databases, entry, &argv);
            }
        }
    }
    db
}

/// Lists and pins the values of a client's batch. Returns the number of commands examined.
fn plan_batch(core: &mut Core, id: ConnId, pin: &Pin, needs: &mut Vec<ColdKey>) -> usize {
    let (c, engine, table) = (&core.conns[id], &mut core.engine, core.table);
    let State::Parked(parked) = &c.state else {
        return 0;
    };
    let argv: SmallVec<&[u8], 16> = parked.argv.iter().map(|it| &it[..]).collect();
    let Some(entry) = table.find(&argv) else {
        return 0;
    };
    let (databases, mut bytes) = (core.settings.databases, 0);
    // Expired keys are included, because a replica's reads use the primary's time.
    let mut db = each_command((table, databases), c, entry, &argv, |db, entry, argv| {
        bytes += engine.cold_needs(entry.spec, argv, db, 0, Mode::Apply, needs);
        engine.pin_command(pin, entry.spec, argv);
    });
    let bytes_max = core.tier.fetch_bytes_max().min(core.host.memory_room()) / AHEAD_DIVISOR;
    let limits = Limits {
        bulk_bytes_max: core.settings.bulk_bytes_max,
        authenticated: true,
    };
    let mut input = &c.input.bytes()[..c.input.len_before(0).min(AHEAD_INPUT_BYTES_MAX)];
    let (mut parser, mut commands) = (RequestParser::new(), 1);
    while commands < AHEAD_COMMANDS_MAX
        && !input.is_empty()
        && let Ok(Parse::Command { consumed }) = parser.parse(input, &limits)
    {
        let argv: SmallVec<&[u8], 16> = parser.args(input).collect();
        if let Some(entry) = table.find(&argv).filter(|it| it.spec.arity_ok(argv.len())) {
            let known = needs.len();
            bytes += engine.cold_needs(entry.spec, &argv, db, 0, Mode::Apply, needs);
            if bytes > bytes_max {
                needs.truncate(known);
                break;
            }
            needs[known..]
                .iter()
                .for_each(|it| engine.pin(pin, &it.key));
            db = db_after(db, databases, entry, &argv);
        }
        (input, commands) = (&input[consumed..], commands + 1);
    }
    commands
}

/// Returns whether a client is queued, and the budget admits its batch.
#[inline]
pub(crate) fn can_start_fetches(ex: &Executor) -> bool {
    if ex.fetches.queue.is_empty() {
        return false;
    }
    let (bytes_max, pinned) = (ex.core.tier.fetch_bytes_max(), ex.fetches.pinned.get());
    // This includes the reads of clients that have left.
    let reading = ex.core.tier.store().map_or(0, |it| it.pending_read_bytes());
    pinned.max(reading) < bytes_max && (pinned == 0 || !ex.memory.spilling.is_behind())
}

/// Starts the batches that the budget admits, and submits all queued reads together.
pub(crate) fn start_fetches(ex: &mut Executor) {
    let mut commands = 0;
    while commands < COMMANDS_PER_CALL
        && can_start_fetches(ex)
        && let Some(id) = ex.fetches.queue.pop_front()
    {
        commands += ex.fetches.start(&mut ex.core, id);
    }
    if let Some(store) = ex.core.tier.store_mut() {
        store.submit();
    }
}

/// Installs the values that have arrived, and wakes their clients.
pub(crate) fn finish_fetches(ex: &mut Executor) {
    let mut arrived = Vec::new();
    if let Some(store) = &mut ex.core.tier.store {
        store.poll_fetched(&mut ex.core.engine, &mut arrived);
    }
    for fetched in arrived {
        ex.fetches.on_fetched(&mut ex.core, fetched);
    }
}
