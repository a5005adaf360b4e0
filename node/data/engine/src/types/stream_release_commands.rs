//! `XNACK`, which releases pending entries so that any consumer can claim them at once.
//!
//! Each released entry is propagated as:
//!
//! ```text
//! XCLAIM key group "" -1 id TIME 0 RETRYCOUNT deliveries FORCE JUSTID
//! ```
//!
//! Other servers give the entry to a consumer with an empty name, where it is just as claimable.
//! Holdfast recognizes the effect by its idle time, which is 0 in every other propagated `XCLAIM`.
//! With `stream-redis-replication`, the effect is an `XNACK`.

use super::StreamValue;
use super::stream_delete_commands::parse_ids;
use super::stream_group_commands::no_group;
use crate::args::int_in;
use crate::{Call, CmdError, CmdResult, DONE, Engine};
use holdfast_resp::format_i64;

/// What happens to the delivery count of a released entry.
#[derive(Clone, Copy)]
enum Deliveries {
    Decrement,
    Keep,
    Set(u64),
}

struct Release<'a> {
    ids: &'a [&'a [u8]],
    deliveries: Deliveries,
    /// Whether entries that are not pending are released too.
    force: bool,
}

fn retry_count(call: &Call<'_>, index: usize) -> Result<Deliveries, CmdError> {
    u64::try_from(call.int_arg(index)?)
        .map(Deliveries::Set)
        .map_err(|_| CmdError::Static("ERR Invalid RETRYCOUNT value, must be >= 0"))
}

fn parse<'a>(call: &Call<'a>) -> Result<Release<'a>, CmdError> {
    let mut deliveries = match () {
        () if call.arg_is(3, "SILENT") => Deliveries::Decrement,
        () if call.arg_is(3, "FAIL") => Deliveries::Keep,
        () if call.arg_is(3, "FATAL") => Deliveries::Set(i64::MAX as u64),
        () => return Err(CmdError::Static("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let (mut ids, mut force) = (None, false);
    let mut i = 4;
    while i < call.argv.len() {
        let more = i + 1 < call.argv.len();
        if call.arg_is(i, "IDS") && more {
            let error = "ERR numids must be a positive integer";
            let count = int_in(call, i + 1, 1..=i64::MAX, error)? as usize;
            let given = call.argv[i + 2..].get(..count);
            ids = Some(given.ok_or(CmdError::Static("ERR number of IDs doesn't match numids"))?);
            i += 1 + count;
        } else if call.arg_is(i, "RETRYCOUNT") && more {
            i += 1;
            deliveries = retry_count(call, i)?;
        } else if call.arg_is(i, "FORCE") {
            force = true;
        } else {
            let text = [b"ERR Unrecognized XNACK option '", call.arg(i), b"'"];
            return Err(CmdError::text(text.concat()));
        }
        i += 1;
    }
    let ids = ids.ok_or(CmdError::Static("ERR syntax error, expected IDS keyword"))?;
    Ok(Release {
        ids,
        deliveries,
        force,
    })
}

pub(super) fn xnack(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let parsed = parse(call);
    release(engine, call, parsed)
}

/// Returns whether the arguments of an `XCLAIM` are the effect of an `XNACK`.
pub(super) fn is_release(argv: &[&[u8]]) -> bool {
    argv.len() == 12 && matches!(argv[3..], [b"", b"-1", _, b"TIME", b"0", b"RETRYCOUNT", ..])
}

/// Applies an `XCLAIM` that satisfies [`is_release`].
pub(super) fn apply_release(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let parsed = Release {
        ids: &call.argv[5..6],
        deliveries: retry_count(call, 9)?,
        force: true,
    };
    release(engine, call, Ok(parsed))
}

/// Releases entries. A missing group is reported before an error in the arguments.
fn release(
    engine: &mut Engine,
    call: &mut Call<'_>,
    parsed: Result<Release<'_>, CmdError>,
) -> CmdResult {
    let (key, name) = (call.arg(1), call.arg(2));
    let for_redis = engine.limits().stream_redis_effects;
    let stream = engine.write::<StreamValue>(call, key)?;
    let Some((entries, group)) = stream.and_then(|s| Some((&s.entries, s.groups.get_mut(name)?)))
    else {
        return Err(no_group(key, name, ""));
    };
    let release = parsed?;
    call.check_room(call.effects_bytes(release.ids.len(), 160 + key.len() + name.len()))?;
    let mut released = 0;
    for (id, text) in parse_ids(release.ids)?.into_iter().zip(release.ids) {
        let before = match group.pending().get(id) {
            Some(pending) => pending.deliveries.min(i64::MAX as u64),
            None if release.force && entries.get(id).is_some() => 0,
            None => continue,
        };
        let deliveries = match release.deliveries {
            Deliveries::Decrement => before.saturating_sub(1),
            Deliveries::Keep => before,
            Deliveries::Set(count) => count,
        };
        group.release(id, deliveries);
        released += 1;
        if !call.fx.enabled() {
            continue;
        }
        // Always state the count, because rereading a pending entry raises it only on the primary.
        let count = format_i64(deliveries as i64);
        let count = count.as_bytes();
        match for_redis {
            true => call.rewrite(&[
                b"XNACK",
                key,
                name,
                b"FAIL",
                b"IDS",
                b"1",
                text,
                b"RETRYCOUNT",
                count,
                b"FORCE",
            ]),
            false => call.rewrite(&[
                b"XCLAIM",
                key,
                name,
                b"",
                b"-1",
                text,
                b"TIME",
                b"0",
                b"RETRYCOUNT",
                count,
                b"FORCE",
                b"JUSTID",
            ]),
        }
    }
    if released > 0 {
        call.modified_within(key, released);
        call.signal_ready(key);
    }
    call.reply_int(released as i64);
    DONE
}
