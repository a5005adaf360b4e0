//! `MIGRATE`: argument parsing and the local handling of the keys. The control thread transfers
//! them to the target.

use super::exec::{ExecMigrations, PauseId};
use super::pauses::{pause_slots, resume_slots};
use crate::connection::State;
use crate::connection::output::HeldKind;
use crate::core::Core;
use crate::core::control::DeferredToken;
use crate::core::current_keys::CurrentKeys;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::texts::NOT_AN_INTEGER;
use holdfast_engine::tier::Stored;
use holdfast_engine::{Call, Cause, Engine, Mode, Outcome, ValueRef, key_slot};
use holdfast_feed::migrated::{self, Fingerprint};
use holdfast_ids::SlotRanges;
use holdfast_rdb::DumpCodec;
use holdfast_resp::quoting::excerpt;
use holdfast_resp::reply::Reply;
use holdfast_resp::{Memory, Proto, UNCHECKED_BYTES, parse_i64, reply};
use std::time::Duration;

/// The parsed arguments of `MIGRATE`.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Migrate {
    pub host: String,
    pub port: u16,
    /// The keys to send.
    pub keys: Vec<Vec<u8>>,
    /// The database on the target.
    pub db: u16,
    /// Timeout for each reply from the target.
    pub timeout: Duration,
    /// `COPY`: keep the local keys.
    pub copy: bool,
    /// `REPLACE`: overwrite existing keys on the target.
    pub replace: bool,
    /// The user to authenticate as, if not the default user.
    pub user: Option<String>,
    /// The password, or `None` to skip authentication.
    pub password: Option<String>,
}

/// Omits the password, because the output may be logged.
impl std::fmt::Debug for Migrate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Migrate({}:{})", self.host, self.port)
    }
}

/// Upper limit on the timeout that a client requests. While `MIGRATE` waits, writes to the keys'
/// slots are paused and nothing expires or is evicted, even if the client has disconnected.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// The prefix of a `CLIENT CAPA` argument, which a number of milliseconds follows. After that time,
/// the node refuses `RESTORE-ASKING` on the connection with [`RESTORE_LATE`]. Other servers ignore
/// it.
pub const RESTORE_WITHIN: &str = "restore-within-ms=";
pub const RESTORE_LATE: &str = "TRYAGAIN The key has arrived after the deadline of its MIGRATE";

/// Parses the argument that begins with [`RESTORE_WITHIN`].
pub(crate) fn restore_window_ms(capability: &[u8]) -> Option<u64> {
    let ms = parse_i64(capability.strip_prefix(RESTORE_WITHIN.as_bytes())?)?;
    u64::try_from(ms).ok()
}

const SYNTAX: &str = "ERR syntax error";

impl Migrate {
    /// Parses `MIGRATE host port key|"" db timeout [COPY] [REPLACE] [AUTH password | AUTH2 user
    /// password] [KEYS key …]`.
    ///
    /// # Errors
    /// Returns the same error texts as Valkey.
    pub fn parse<A: AsRef<[u8]>>(argv: &[A]) -> Result<Migrate, String> {
        let arg = |i: usize| argv.get(i).map(AsRef::as_ref).unwrap_or_default();
        let text = |bytes: &[u8]| excerpt(bytes).into_owned();
        let mut it = Migrate {
            host: text(arg(1)),
            keys: vec![arg(3).to_vec()],
            timeout: Duration::from_secs(1),
            ..Migrate::default()
        };
        let mut at = 6;
        while at < argv.len() {
            let more = argv.len() - 1 - at;
            let word = arg(at).to_ascii_lowercase();
            match word.as_slice() {
                b"copy" => it.copy = true,
                b"replace" => it.replace = true,
                b"auth" if more >= 1 => {
                    it.password = Some(text(arg(at + 1)));
                    at += 1;
                }
                b"auth2" if more >= 2 => {
                    it.user = Some(text(arg(at + 1)));
                    it.password = Some(text(arg(at + 2)));
                    at += 2;
                }
                b"keys" => {
                    if !arg(3).is_empty() {
                        return Err("ERR When using MIGRATE KEYS option, the key argument must be set to the empty string".into());
                    }
                    it.keys = (at + 1..argv.len()).map(|i| arg(i).to_vec()).collect();
                    break;
                }
                _ => return Err(SYNTAX.into()),
            }
            at += 1;
        }
        let timeout_ms = parse_i64(arg(5)).ok_or(NOT_AN_INTEGER)?;
        let db = parse_i64(arg(4)).ok_or(NOT_AN_INTEGER)?;
        // An invalid port becomes 0, which fails when connecting.
        it.port = parse_i64(arg(2))
            .and_then(|n| u16::try_from(n).ok())
            .unwrap_or(0);
        it.db = u16::try_from(db).map_err(|_| NOT_AN_INTEGER)?;
        if timeout_ms > 0 {
            it.timeout = Duration::from_millis(timeout_ms as u64).min(TIMEOUT_MAX);
        }
        Ok(it)
    }
}

/// A key serialized for sending, with its TTL in milliseconds (0 for none).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dumped {
    pub key: Vec<u8>,
    pub ttl_ms: i64,
    /// The value in `DUMP` format.
    pub payload: Vec<u8>,
}

/// Why `MIGRATE` cannot send keys now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrateFailure {
    /// This node has lost its leadership, or its lease has expired.
    NotLeading,
    /// Writes to the keys are paused. Another `MIGRATE` may be sending them.
    Paused,
    /// The serialized values do not fit into memory.
    NoMemory,
    /// Cold values are being read.
    Reading,
    /// A cold value cannot be read.
    Unreadable,
    /// The keys' slots now belong to another shard.
    Moved,
}

impl ExecMigrations {
    /// Tells `MIGRATE` whether it may still send the keys that it has read. Returns `Some(true)` if
    /// this node's leader lease is valid, and `Some(false)` if it is currently not. Returns `None`
    /// if this node has lost leadership since the keys were read.
    pub(crate) fn sends_keys(
        &self,
        core: &Core,
        is_copy: bool,
        token: DeferredToken,
    ) -> Option<bool> {
        let is_leading = self.is_paused_for(PauseId::Command(token)) && !is_copy;
        is_leading.then(|| core.shard.journal.lease_valid())
    }

    /// Whether any of the keys is in a slot whose migration has finished sending data, or that has
    /// already moved. A local change to such a key would not reach the new owner.
    fn are_sealed(&self, core: &Core, keys: &[Vec<u8>]) -> bool {
        keys.iter().any(|key| {
            let slot = key_slot(key);
            let mut exports = self.exports.values().filter(|export| export.ended);
            exports.any(|export| export.slots.contains(slot))
                || self.leaving.values().any(|left| left.slots.contains(slot))
                // Ignore a remembered migration if the slot has since come back to this shard,
                // which can happen under another leader, or if it is being imported back manually.
                || self.gone_to(slot).is_some()
                    && !core.shard.journal.slots().is_some_and(|slots| {
                        slots.owns(slot) || slots.importing(slot).is_some()
                    })
        })
    }

    /// Whether writes to any of the keys are paused for a reason other than this command.
    fn are_paused_by_others(&self, token: DeferredToken, keys: &[Vec<u8>]) -> bool {
        let pauses = |(id, slots): (&PauseId, &SlotRanges)| {
            *id != PauseId::Command(token) && keys.iter().any(|key| slots.contains(key_slot(key)))
        };
        self.paused.iter().any(pauses)
    }
}

/// Executes an internal command on the engine.
fn execute_own(core: &mut Core, db: u16, mode: Mode, argv: &[&[u8]]) -> Option<Reply> {
    let command = Engine::command(argv.first()?)?;
    let mut out = Vec::new();
    let mut call = Call {
        argv,
        db,
        slot: None,
        proto: Proto::Resp2,
        now_ms: core.now.unix_ms(),
        mode,
        may_block: false,
        rng: &mut core.rng,
        reply: (&mut out).into(),
        blobs: None,
        fx: &mut core.fx,
    };
    match core.engine.execute(command, &mut call) {
        Outcome::Done | Outcome::Failed => {}
        Outcome::Block(_) => return None,
    }
    reply::parse(&out).ok()?.map(|(reply, _)| reply)
}

/// Serializes those of `keys` that exist, and returns them with their slots.
fn dump_keys(
    mut current: CurrentKeys<'_>,
    db: u16,
    keys: &[Vec<u8>],
) -> (Vec<Dumped>, Vec<(u16, u16)>) {
    let core = current.core();
    let mut out = Vec::new();
    let mut slots = Vec::new();
    for key in keys {
        let Some(Reply::Bulk(payload)) = execute_own(core, db, Mode::Replica, &[b"DUMP", key])
        else {
            continue;
        };
        // `DUMP` omits links such as compaction rules. In a cluster, linked keys share a slot, so
        // they move together.
        let payload = match core.engine.stored(db, key) {
            Some((Stored::Resident(value @ ValueRef::Boxed(boxed)), _))
                if boxed.links_keys() && core.settings.mode.is_cluster() =>
            {
                drop(payload);
                DumpCodec::default().encode(value)
            }
            _ => payload,
        };
        let ttl_ms = match execute_own(core, db, Mode::Replica, &[b"PTTL", key]) {
            Some(Reply::Int(ttl)) if ttl >= 0 => ttl.max(1),
            _ => 0,
        };
        let slot = key_slot(key);
        if !slots.contains(&(slot, slot)) {
            slots.push((slot, slot));
        }
        out.push(Dumped {
            key: key.clone(),
            ttl_ms,
            payload,
        });
    }
    (out, slots)
}

/// Serializes those of `keys` that exist for `MIGRATE`, and pauses writes to their slots.
///
/// # Errors
/// - `NotLeading`: this node is no longer the primary, or its lease has expired. Another node
///   may have taken over, and may have changed the keys or sent newer values.
/// - `Paused`: writes to the keys are already paused. Another `MIGRATE` may be sending them,
///   and a second transfer could overwrite changes that clients have made on the target.
/// - `Moved`: the slots of the keys now belong to another shard.
/// - `NoMemory`: the node cannot hold the copies of the values.
/// - `Reading`, `Unreadable`: a value is not in memory.
pub(crate) fn collect_keys(
    ex: &mut Executor,
    token: DeferredToken,
    db: u16,
    keys: &[Vec<u8>],
) -> Result<Vec<Dumped>, MigrateFailure> {
    if ex.core.role().is_copy() || !ex.core.shard.journal.lease_valid() {
        return Err(MigrateFailure::NotLeading);
    }
    if ex.migrate.are_paused_by_others(token, keys) || ex.core.pause().is_some() {
        return Err(MigrateFailure::Paused);
    }
    if have_moved(&ex.core, keys) {
        return Err(MigrateFailure::Moved);
    }
    let values = keys.iter().filter_map(|key| ex.core.engine.stored(db, key));
    // Each value is drafted, packed and encoded as a command.
    let bytes: usize = values.map(|it| 3 * it.0.full_bytes()).sum();
    // A full node can still give away small keys, but many such commands must not exhaust it.
    let small_bytes = ex.core.host.memory_margin().min(UNCHECKED_BYTES as u64);
    if bytes > ex.core.host.room().max(small_bytes as usize) {
        return Err(MigrateFailure::NoMemory);
    }
    if ex.core.engine.has_cold() {
        if keys
            .iter()
            .filter(|key| !ex.core.prefetch_key(db, key))
            .count()
            > 0
        {
            return Err(MigrateFailure::Reading);
        }
        let loaded = keys
            .iter()
            .try_for_each(|key| ex.core.engine.load_cold(db, key));
        ex.core.release_prefetched();
        loaded.map_err(|_| MigrateFailure::Unreadable)?;
    }
    let current = CurrentKeys::for_write(ex).map_err(|_| MigrateFailure::NotLeading)?;
    let (out, slots) = dump_keys(current, db, keys);
    if let Ok(slots) = SlotRanges::new(&slots) {
        pause_slots(ex, PauseId::Command(token), &slots);
    }
    Ok(out)
}

/// Completes `MIGRATE`: deletes the keys that the target now has, replies, and resumes writes.
/// `fingerprints` identifies the value that was sent for each of them.
///
/// Returns `false` without deleting anything during a client pause, since another node may be
/// taking over.
pub(crate) fn finish_migrate(
    ex: &mut Executor,
    token: DeferredToken,
    db: u16,
    gone: &[Vec<u8>],
    fingerprints: &[Fingerprint],
    answer: &[u8],
) -> bool {
    let is_copy = ex.core.role().is_copy();
    let may_delete = !is_copy && ex.migrate.is_paused_for(PauseId::Command(token));
    if !gone.is_empty() && may_delete && ex.is_paused_by_clients() {
        return false;
    }
    let refusal = if gone.is_empty() {
        None
    } else if ex.migrate.are_sealed(&ex.core, gone) {
        Some("not deleted here: their slots are moving to another node")
    } else if ex.upstream.is_taken_over() || ex.migrate.is_paused_for(PauseId::HandOver) {
        // The deletion cannot be replicated: either the replica that is taking over has already
        // been given the final offset, or a leadership transfer is in progress and the log accepts
        // no more entries from this node.
        Some("not deleted here: a replica is taking over")
    } else if !ex.core.may_resume() {
        // The deletion would not be persisted, so the keys would reappear after a restart.
        Some("not deleted here: this node is shutting down")
    } else if !may_delete {
        Some("this node lost leadership before it deleted them")
    } else {
        let mut argv: Vec<&[u8]> = vec![b"DEL"];
        argv.extend(gone.iter().map(Vec::as_slice));
        let before = ex.core.fx.len();
        ex.core.fx.begin_unit();
        execute_own(&mut ex.core, db, Mode::Primary, &argv);
        if ex.core.fx.len() > before {
            ex.core.fx.note_cause(Cause::Migration);
            let mode = ex.core.settings.mode;
            if mode.is_durable() && mode.is_cluster() {
                let sent = migrated::encode(fingerprints);
                ex.core.fx.propagate_message(db, &[b"PING", &sent]);
            }
        }
        ex.core.fx.end_unit();
        // Reads that find the keys missing must wait until the deletion is committed.
        ex.note_background_writes();
        None
    };
    let error = refusal.map(|why| format!("-ERR The keys were sent, but {why}\r\n"));
    let answer = error.as_ref().map_or(answer, |it| it.as_bytes());
    let wrote = ex.core.fx.len();
    let needs = JournalPos(ex.core.shard.journal.position().0 + wrote as u64);
    if let Some(c) = ex.core.conns.get_mut(token.conn)
        && matches!(c.state, State::Deferred(seq) if seq == token.seq)
    {
        c.state = State::Ready;
        if wrote > 0 {
            c.last_write = needs;
        }
        // A successful reply without a deletion, such as `NOKEY` or the result of `COPY`, still
        // reveals whether the keys exist. It must be confirmed like a read.
        let has_read = answer.starts_with(b"+") && !ex.core.role().is_replica();
        let kind = match wrote > 0 {
            true => HeldKind::Write,
            false if has_read => HeldKind::Read,
            false => HeldKind::Free,
        };
        ex.core.append_answer(token.conn, answer, (needs, kind));
        ex.resume(token.conn);
    }
    resume_slots(ex, PauseId::Command(token));
    true
}

/// Returns whether any of the keys is in a slot that belongs to another shard and is not being
/// imported manually.
fn have_moved(core: &Core, keys: &[Vec<u8>]) -> bool {
    let Some(routing) = &core.shard.routing else {
        return false;
    };
    let has_moved = |slot| match core.shard.journal.slots() {
        Some(slots) => !slots.owns(slot) && slots.importing(slot).is_none(),
        None => routing.is_elsewhere(slot) && !routing.importing.contains_key(&slot),
    };
    keys.iter().any(|key| has_moved(key_slot(key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(line: &str, expect: Result<(&[&str], bool, bool), &str>) {
        let argv: Vec<&str> = line
            .split(' ')
            .map(|w| if w == "''" { "" } else { w })
            .collect();
        let got = Migrate::parse(&argv);
        let shown = got.as_ref().map(|m| {
            let keys: Vec<String> = m
                .keys
                .iter()
                .map(|k| String::from_utf8_lossy(k).into_owned())
                .collect();
            (keys, m.copy, m.replace)
        });
        let expect = expect.map(|(k, c, r)| (k.iter().map(|k| k.to_string()).collect(), c, r));
        assert_eq!(shown.map_err(|e| e.as_str()), expect, "{line}");
    }

    #[test]
    fn all_forms_are_read() {
        check("migrate h 1 k 0 5", Ok((&["k"], false, false)));
        check(
            "migrate h 1 '' 0 5 COPY REPLACE KEYS a b",
            Ok((&["a", "b"], true, true)),
        );
        check(
            "migrate h 1 '' 0 5 auth2 u p KEYS copy",
            Ok((&["copy"], false, false)),
        );
        check(
            "migrate h 1 k 0 5 KEYS a",
            Err(
                "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string",
            ),
        );
        check("migrate h 1 k 0 5 AUTH", Err(SYNTAX));
        check("migrate h 1 k 0 5 AUTH2 u", Err(SYNTAX));
        check("migrate h 1 k x 5", Err(NOT_AN_INTEGER));
        check("migrate h 1 k 0 5 what", Err(SYNTAX));
    }

    #[test]
    fn timeout_is_clamped() {
        let timeout = |ms: &str| {
            let parsed = Migrate::parse(&["migrate", "h", "1", "k", "0", ms]);
            parsed.map(|it| it.timeout)
        };
        assert_eq!(timeout("60000"), Ok(Duration::from_secs(60)));
        assert_eq!(timeout("0"), Ok(Duration::from_secs(1)));
        assert_eq!(timeout("9223372036854775807"), Ok(TIMEOUT_MAX));
    }
}
