//! HyperLogLog commands.

use super::hll::{self, Corrupt, DENSE_BYTES, Form, REGISTERS};
use crate::call::{Call, CmdError, CmdResult, DONE, Mode};
use crate::engine::{Engine, Ttl};
use crate::events::EventClass;
use crate::policy::{AtProxy, Repeat, Runs};
use crate::rows::{Row, key_at, keys_from};
use crate::spec::{Command, Group};
use crate::value::{StrText, ValueRef};
use holdfast_resp::quoting::excerpt;
use smallvec::SmallVec;

const NOT_HLL: CmdError =
    CmdError::Static("WRONGTYPE Key is not a valid HyperLogLog string value.");

impl From<Corrupt> for CmdError {
    fn from(_: Corrupt) -> CmdError {
        CmdError::Static("INVALIDOBJ Corrupted HLL object detected")
    }
}

/// Looks up the HyperLogLog at `key` for reading.
fn read<'e>(
    engine: &'e mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
) -> Result<Option<(StrText<'e>, Form)>, CmdError> {
    of_value(engine.lookup_read(call, key)?)
}

/// Like `read`, but for a command that inspects the value before writing it.
fn look<'e>(
    engine: &'e mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
) -> Result<Option<(StrText<'e>, Form)>, CmdError> {
    of_value(engine.look_any(call, key)?)
}

fn of_value(value: Option<ValueRef<'_>>) -> Result<Option<(StrText<'_>, Form)>, CmdError> {
    let text = match value {
        None => return Ok(None),
        Some(ValueRef::Str(s)) => s.text(),
        Some(_) => return Err(CmdError::WRONG_TYPE),
    };
    let form = hll::form(&text).ok_or(NOT_HLL)?;
    Ok(Some((text, form)))
}

/// Stores an encoded HyperLogLog at `key`, which must be absent or hold one. Preserves the expiry,
/// and leaves the string in the `raw` encoding.
fn store(engine: &mut Engine, call: &mut Call<'_>, key: &[u8], bytes: &[u8]) {
    let place = engine.place(call, key);
    if let Some(mut entry) = engine.live_for_change(call, place, key) {
        entry.set_str(bytes);
        entry.str_mut(0);
    } else {
        engine.set_string(call, place, key, bytes, Ttl::Keep);
        change(engine, call, key, |_| {});
    }
}

/// Modifies the string at `key` in place.
fn change(engine: &mut Engine, call: &mut Call<'_>, key: &[u8], f: impl FnOnce(&mut [u8])) {
    let place = engine.place(call, key);
    if let Some(entry) = engine.live_for_change(call, place, key) {
        f(entry.str_mut(0));
    }
}

/// Sparse size limit used when applying effects, regardless of the local configuration.
const APPLIED_SPARSE_BYTES_MAX: usize = 3000;
/// Spare capacity of a sparse HyperLogLog while it is updated: enough for several elements.
const GROWTH_BYTES: usize = 32;

/// Returns a copy of a sparse HyperLogLog, or an empty one, after `f` has updated it with the sparse
/// size limit `bytes_max`.
///
/// The encoding depends on the configured limit, and other commands can modify the encoded string.
/// If a replica, which uses a fixed limit, would compute different bytes, the result is therefore
/// replicated as a `SET`.
fn changed<T>(
    call: &mut Call<'_>,
    before: Option<&[u8]>,
    bytes_max: usize,
    f: impl Fn(&mut Vec<u8>, usize) -> Result<T, Corrupt>,
) -> Result<(Vec<u8>, T), Corrupt> {
    let run = |bytes_max| {
        let mut bytes = before.map_or_else(hll::empty, |before| {
            let mut bytes = Vec::with_capacity(before.len() + GROWTH_BYTES);
            bytes.extend_from_slice(before);
            bytes
        });
        f(&mut bytes, bytes_max).map(|outcome| (bytes, outcome))
    };
    let applied = APPLIED_SPARSE_BYTES_MAX;
    if call.mode == Mode::Apply || bytes_max == applied {
        return run(applied);
    }
    let (bytes, outcome) = run(bytes_max)?;
    if call.fx.enabled() && run(applied)?.0 != bytes {
        call.rewrite(&[b"SET", call.arg(1), &bytes, b"KEEPTTL"]);
    }
    Ok((bytes, outcome))
}

fn pfadd(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let elements = call.argv.get(2..).unwrap_or_default();
    let mut registers: SmallVec<_, 16> = elements.iter().map(|e| hll::register_of(e)).collect();
    let bytes_max = engine.config().hll_sparse_bytes_max;
    let updated = match look(engine, call, key)? {
        Some((text, Form::Dense)) => {
            registers.retain(|(i, value)| hll::dense_get(&text, *i) < *value);
            if !registers.is_empty() {
                change(engine, call, key, |bytes| {
                    // Two elements may map to the same register.
                    registers.retain(|(i, value)| hll::dense_raise(bytes, *i, *value));
                    hll::invalidate_estimate(bytes);
                });
            }
            registers.len()
        }
        sparse => {
            let before = sparse.as_ref().map(|(text, _)| &**text);
            before.map(hll::check_sparse).transpose()?;
            let (bytes, updated) = changed(call, before, bytes_max, |bytes, bytes_max| {
                let mut updated = usize::from(before.is_none());
                for (i, value) in &registers {
                    updated += usize::from(hll::raise(bytes, *i, *value, bytes_max)?);
                }
                if updated > 0 {
                    hll::invalidate_estimate(bytes);
                }
                Ok(updated)
            })?;
            if updated > 0 {
                store(engine, call, key, &bytes);
            }
            updated
        }
    };
    if updated > 0 {
        call.modified(key, updated as u64);
        call.notify(EventClass::STRING, "pfadd", key);
    }
    call.reply_int(i64::from(updated > 0));
    DONE
}

/// Merges the HyperLogLogs at `keys`. Also returns whether any of them is dense.
fn merged(
    engine: &mut Engine,
    call: &mut Call<'_>,
    keys: &[&[u8]],
) -> Result<(Box<hll::Raw>, bool), CmdError> {
    let mut raw = Box::new([0; REGISTERS]);
    let mut dense = false;
    for key in keys {
        if let Some((text, form)) = read(engine, call, key)? {
            hll::merge(&mut raw, &text, form)?;
            dense |= form == Form::Dense;
        }
    }
    Ok((raw, dense))
}

fn pfcount(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if call.argv.len() > 2 {
        let keys = call.argv.get(1..).unwrap_or_default();
        let (raw, _) = merged(engine, call, keys)?;
        call.reply_int(hll::estimate_raw(&raw) as i64);
        return DONE;
    }
    let key = call.arg(1);
    let Some((text, form)) = read(engine, call, key)? else {
        call.reply_int(0);
        return DONE;
    };
    let estimate = match hll::cached_estimate(&text) {
        Some(kept) => kept,
        None => {
            let estimate = hll::estimate(&text, form)?;
            // Caching the estimate modifies the string, so it is replicated. A replica caches it
            // only if effects are disabled, as under `durability async`. A durable shard's replicas
            // must not, so that all members stay identical.
            if call.mode != Mode::Replica || !call.fx.enabled() {
                change(engine, call, key, |bytes| {
                    hll::cache_estimate(bytes, estimate)
                });
                call.modified(key, 1);
            }
            estimate
        }
    };
    call.reply_int(estimate as i64);
    DONE
}

fn pfmerge(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let keys = call.argv.get(1..).unwrap_or_default();
    let (raw, dense) = merged(engine, call, keys)?;
    let bytes_max = engine.config().hll_sparse_bytes_max;
    match look(engine, call, key)? {
        Some((_, Form::Dense)) => change(engine, call, key, |bytes| {
            hll::dense_fill(bytes, &raw);
            hll::invalidate_estimate(bytes);
        }),
        sparse => {
            let before = sparse.as_ref().map(|(text, _)| &**text);
            let (bytes, ()) = changed(call, before, bytes_max, |bytes, bytes_max| {
                if dense {
                    *bytes = hll::to_dense(bytes)?;
                }
                for (i, value) in raw.iter().enumerate().filter(|(_, v)| **v > 0) {
                    // A sparse HyperLogLog may outgrow its limit and become dense during this loop.
                    if hll::form(bytes) == Some(Form::Dense) {
                        hll::dense_fill(bytes, &raw);
                        break;
                    }
                    hll::raise(bytes, i, *value, bytes_max)?;
                }
                hll::invalidate_estimate(bytes);
                Ok(())
            })?;
            store(engine, call, key, &bytes);
        }
    }
    call.modified(key, 1);
    call.notify(EventClass::STRING, "pfadd", key);
    call.reply_ok();
    DONE
}

/// Converts the HyperLogLog at `key` to the dense encoding. Returns `true` if it was sparse.
fn make_dense(engine: &mut Engine, call: &mut Call<'_>, key: &[u8]) -> Result<bool, CmdError> {
    let dense = match read(engine, call, key)? {
        Some((text, Form::Sparse)) => hll::to_dense(&text)?,
        _ => return Ok(false),
    };
    store(engine, call, key, &dense);
    call.modified(key, 1);
    Ok(true)
}

fn pfdebug(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(2);
    if call.arg_is(1, "SIMD") {
        if !call.arg_is(2, "ON") && !call.arg_is(2, "OFF") {
            return Err(CmdError::Static("ERR Argument must be ON or OFF"));
        }
        // The use of vector instructions cannot be toggled.
        call.reply_simple("disabled");
        return DONE;
    }
    let (text, form) =
        read(engine, call, key)?.ok_or(CmdError::Static("ERR The specified key does not exist"))?;
    if call.arg_is(1, "GETREG") {
        make_dense(engine, call, key)?;
        let (raw, _) = merged(engine, call, &[key])?;
        call.reply_array(raw.len());
        raw.iter().for_each(|v| call.reply_int(i64::from(*v)));
    } else if call.arg_is(1, "DECODE") {
        if form != Form::Sparse {
            return Err(CmdError::Static("ERR HLL encoding is not sparse"));
        }
        hll::check_sparse(&text)?;
        call.reply.bulk(hll::describe(&text).as_bytes());
    } else if call.arg_is(1, "ENCODING") {
        call.reply_simple(match form {
            Form::Dense => "dense",
            Form::Sparse => "sparse",
        });
    } else if call.arg_is(1, "TODENSE") {
        let changed = make_dense(engine, call, key)?;
        call.reply_int(i64::from(changed));
    } else {
        let name = excerpt(call.arg(1)).into_owned();
        return Err(CmdError::text(format!(
            "ERR Unknown PFDEBUG subcommand '{name}'"
        )));
    }
    DONE
}

/// Number of elements added by `PFSELFTEST`.
const SELF_TEST_ELEMENTS: u64 = 100_000;

/// Checks that registers round-trip, that both encodings agree, and that estimates are within the
/// expected error.
fn pfselftest(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let failed = |what: &str| Err(CmdError::text(format!("ERR TESTFAILED {what}")));
    let mut dense = hll::to_dense(&hll::empty())?;
    for _ in 0..10 {
        let expect: Vec<u8> = (0..REGISTERS).map(|_| call.rng.index(64) as u8).collect();
        for (i, value) in expect.iter().enumerate() {
            hll::dense_set(&mut dense, i, *value);
        }
        let differs = |(i, value): (usize, &u8)| hll::dense_get(&dense, i) != *value;
        if expect.iter().enumerate().any(differs) || dense.len() != DENSE_BYTES {
            return failed("a register does not hold its value");
        }
    }
    dense = hll::to_dense(&hll::empty())?;
    let bytes_max = engine.config().hll_sparse_bytes_max;
    let mut other = hll::empty();
    let seed = call.rng.next_u64();
    let mut checkpoint = 1;
    for n in 1..=SELF_TEST_ELEMENTS {
        let (i, value) = hll::register_of(&(n ^ seed).to_le_bytes());
        hll::dense_raise(&mut dense, i, value);
        hll::raise(&mut other, i, value, bytes_max)?;
        if n < checkpoint {
            continue;
        }
        let form = hll::form(&other).ok_or(NOT_HLL)?;
        if form != Form::Sparse && n < bytes_max as u64 / 2 {
            return failed("sparse encoding not used");
        }
        let estimate = hll::estimate(&dense, Form::Dense)?;
        if estimate != hll::estimate(&other, form)? {
            return failed("dense/sparse disagree");
        }
        // Allow six standard errors, and at least 1, since even a few elements can collide.
        let allowed = (1.04 / (REGISTERS as f64).sqrt() * 6.0 * n as f64).ceil() as u64;
        if estimate.abs_diff(n) > allowed.max(1) {
            return failed(&format!("Too big error. card:{n} estimate:{estimate}"));
        }
        checkpoint *= 10;
    }
    call.reply_ok();
    DONE
}

pub const COMMANDS: &[Command] = &Group::Hyperloglog.commands([
    Row::write("pfadd", -2, pfadd)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key [element...]")
        .docs("2.8.9", "O(1)")
        .summary("Adds elements to a HyperLogLog."),
    Row::read("pfcount", -2, pfcount)
        .flags("may_replicate")
        .keys(&[keys_from(1, "RW access")])
        .args("key:key...")
        .docs("2.8.9", "O(1)")
        .summary("Estimates the number of distinct elements in HyperLogLogs."),
    Row::write("pfmerge", -2, pfmerge)
        .flags("denyoom")
        .keys(&[key_at(1, "RW access insert"), keys_from(2, "RO access")])
        .args("destkey:key [sourcekey:key#1...]")
        .docs("2.8.9", "O(N)")
        .summary("Merges HyperLogLogs into one."),
    Row::write("pfdebug", 3, pfdebug)
        .flags("denyoom admin")
        .keys(&[key_at(2, "RW access")])
        .args("subcommand key:key")
        .docs("2.8.9", "")
        .summary("Inspects the internals of a HyperLogLog.")
        .syscmd(),
    Row::command("pfselftest", 1, pfselftest)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .flags("admin")
        .docs("2.8.9", "")
        .summary("Tests the HyperLogLog functions.")
        .syscmd(),
]);
