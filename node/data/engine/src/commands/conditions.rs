//! Conditions on a key's existence, value or digest, as used by `SET`, `DELEX` and `EXEC`.

use crate::call::{Call, CmdError, CmdResult, DONE};
use crate::engine::Engine;
use crate::keyspace::entry::Entry;
use crate::policy::{AtProxy, Repeat, Runs};
use crate::rows::{Row, key_after, key_at};
use crate::spec::{Command, Group, Key, KeySpec};
use crate::value::ValueRef;
use xxhash_rust::xxh3::xxh3_64;

const DIGEST_LEN: usize = 16;

/// How a string is compared with an argument.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Comparison {
    by_digest: bool,
    wants_equal: bool,
}

impl Comparison {
    /// Parses `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE`.
    #[inline]
    pub fn named(word: &[u8]) -> Option<Comparison> {
        let (by_digest, wants_equal) = match () {
            () if word.eq_ignore_ascii_case(b"IFEQ") => (false, true),
            () if word.eq_ignore_ascii_case(b"IFNE") => (false, false),
            () if word.eq_ignore_ascii_case(b"IFDEQ") => (true, true),
            () if word.eq_ignore_ascii_case(b"IFDNE") => (true, false),
            () => return None,
        };
        Some(Comparison {
            by_digest,
            wants_equal,
        })
    }

    /// Compares a value with `operand`. A missing key differs from every operand.
    fn holds(self, value: Option<ValueRef<'_>>, operand: &[u8]) -> Result<bool, CmdError> {
        let is_equal = match value {
            None => false,
            Some(ValueRef::Str(s)) if !self.by_digest => *s.text() == *operand,
            Some(ValueRef::Str(_)) if operand.len() != DIGEST_LEN => {
                return Err(CmdError::Static(
                    "ERR must be exactly 16 hexadecimal characters",
                ));
            }
            Some(ValueRef::Str(s)) => digest_of(&s.text()).eq_ignore_ascii_case(operand),
            Some(_) => return Err(CmdError::WRONG_TYPE),
        };
        Ok(is_equal == self.wants_equal)
    }
}

/// A precondition on a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition<'a> {
    Always,
    Absent,
    Present,
    Compare(Comparison, &'a [u8]),
}

impl Condition<'_> {
    /// Evaluates the condition for a key's entry, which is `None` if the key is missing.
    #[inline]
    pub fn holds(self, entry: Option<&Entry>) -> Result<bool, CmdError> {
        match self {
            Condition::Always => Ok(true),
            Condition::Absent => Ok(entry.is_none()),
            Condition::Present => Ok(entry.is_some()),
            Condition::Compare(comparison, operand) => {
                comparison.holds(entry.map(Entry::value).transpose()?, operand)
            }
        }
    }
}

/// Returns the 64-bit XXH3 hash of `bytes` in hexadecimal.
fn digest_of(bytes: &[u8]) -> [u8; DIGEST_LEN] {
    let hash = xxh3_64(bytes);
    std::array::from_fn(|i| b"0123456789abcdef"[(hash >> (60 - 4 * i)) as usize & 15])
}

fn digest(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    match engine.read_str(call, call.arg(1))? {
        Some(s) => call.reply_bulk(&digest_of(&s.text())),
        None => call.reply_null(),
    }
    DONE
}

fn delex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    const UNKNOWN: CmdError =
        CmdError::Static("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
    const NOT_STRING: CmdError =
        CmdError::Static("ERR Key should be of string type if conditions are specified");
    let (key, is_redis) = (call.arg(1), engine.config().names_redis);
    let holds = match call.argv.len() {
        2 => true,
        4 => match engine.look_any(call, key)? {
            None => false,
            value @ Some(ValueRef::Str(_)) => {
                let comparison = Comparison::named(call.arg(2)).ok_or(UNKNOWN)?;
                comparison.holds(value, call.arg(3))?
            }
            Some(_) if is_redis => return Err(NOT_STRING),
            Some(_) => return Err(CmdError::WRONG_TYPE),
        },
        _ => return Err(CmdError::wrong_arity("delex")),
    };
    let is_deleted = holds && engine.delete_and_report(call, key);
    if is_deleted {
        call.rewrite(&[b"DEL", key]);
    }
    call.reply_int(i64::from(is_deleted));
    DONE
}

fn delex_keys(argv: &[&[u8]], found: &mut dyn FnMut(usize, Key)) {
    let access = if argv.len() > 2 { Key::RW } else { Key::RM };
    found(1, access.and(Key::DELETE));
}

/// Iterates over the conditions of `EXEC`, each with the index of its key. A malformed condition
/// yields `None` and ends the iteration.
fn exec_conditions<'a>(argv: &[&'a [u8]]) -> impl Iterator<Item = Option<(usize, Condition<'a>)>> {
    let mut at = 1;
    std::iter::from_fn(move || {
        let parsed = match *argv.get(at..)? {
            [] => return None,
            [word, _, ..] if word.eq_ignore_ascii_case(b"NX") => Some((Condition::Absent, 2)),
            [word, _, ..] if word.eq_ignore_ascii_case(b"XX") => Some((Condition::Present, 2)),
            [word, _, operand, ..] => Comparison::named(word)
                .filter(|it| !it.by_digest)
                .map(|it| (Condition::Compare(it, operand), 3)),
            _ => None,
        };
        let key_at = at + 1;
        at += parsed.map_or(argv.len(), |(_, len)| len);
        Some(parsed.map(|(condition, _)| (key_at, condition)))
    })
}

pub fn exec_keys(argv: &[&[u8]], found: &mut dyn FnMut(usize, Key)) {
    for (at, _) in exec_conditions(argv).flatten() {
        found(at, Key::RO.and(Key::ACCESS));
    }
}

fn exec_may_run(engine: &mut Engine, call: &mut Call<'_>) -> Result<bool, CmdError> {
    if exec_conditions(call.argv).any(|it| it.is_none()) {
        return Err(CmdError::Static("invalid check condition syntax"));
    }
    for (at, condition) in exec_conditions(call.argv).flatten() {
        if !condition.holds(engine.look_entry(call, call.arg(at)))? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn check_exec(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    match exec_may_run(engine, call) {
        Ok(true) => {}
        Ok(false) => call.reply_null_array(),
        Err(reason) => {
            let prefix = b"EXECABORT Transaction discarded because of: ";
            call.reply.error(&[prefix, reason.as_bytes()].concat());
        }
    }
    DONE
}

const fn condition_key(word: &'static str) -> KeySpec {
    key_after(word, 1, "RO access incomplete")
}

/// Evaluates the conditions among the arguments of `EXEC`. Writes nothing if they all hold, and the
/// complete reply of `EXEC` otherwise. It is in no command table: the server runs it as a read
/// before the transaction.
pub const CHECK_EXEC: &Command = &Group::Generic.command(
    Row::command("exec", -1, check_exec)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .keys(&[
            condition_key("IFEQ"),
            condition_key("IFNE"),
            condition_key("NX"),
            condition_key("XX"),
        ])
        .find_keys(exec_keys),
);

pub(super) const COMMANDS: &[Command] = &Group::String.commands([
    Row::write("delex", -2, delex)
        .flags("fast")
        .keys(&[key_at(1, "RW delete variable_flags")])
        .find_keys(delex_keys)
        .args(
            "key:key [(IFEQ=ifeq-value | IFNE=ifne-value | IFDEQ=ifdeq-digest | \
             IFDNE=ifdne-digest)<condition>]",
        )
        .docs("8.4.0", "O(N)")
        .summary("Deletes a key if its value or digest meets a condition."),
    Row::read("digest", 2, digest)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("8.4.0", "O(N)")
        .summary("Returns the XXH3 hash of a string."),
]);
