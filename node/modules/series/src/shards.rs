//! Label queries in a cluster: each shard's part, and their merge into the reply of one server.
//!
//! A part is the shard's ordinary reply, except with `GROUPBY`, where reductions such as `std.p`
//! cannot be combined. It then has three bulk strings for each series:
//!
//! ```text
//! key | the label's value | samples in ascending order: time, value (8 bytes each, little-endian)
//! ```

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

use holdfast_engine::fanout::Gather;
use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine};
use holdfast_resp::Proto;
use holdfast_resp::skip::Skip;

use crate::chunk::Sample;
use crate::commands::seen;
use crate::queries::{found, latest, parse_ranges, reduce, reply_group, reply_pairs};
use crate::range::EMPTY_MAX;

const UNREADABLE: CmdError = CmdError::Static("ERR TSDB: cannot read the reply of another shard");

pub static KEYS: Gather = Gather {
    part: own_reply,
    merge: merge_keys,
};
pub static SERIES: Gather = Gather {
    part: own_reply,
    merge: merge_series,
};
pub static RANGES: Gather = Gather {
    part: own_ranges,
    merge: merge_ranges,
};

fn own_reply(command: &Command, engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    (command.run)(engine, call)
}

fn is_reverse(command: &Command) -> bool {
    command.spec.name == "ts.mrevrange"
}

fn own_ranges(command: &Command, engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let mut ranges = parse_ranges(call, command.spec.name)?;
    let Some(groups) = ranges.groups else {
        return own_reply(command, engine, call);
    };
    let count = std::mem::replace(&mut ranges.query.count, usize::MAX);
    let read_max = if is_reverse(command) {
        usize::MAX
    } else {
        count
    };
    let (query, empty_left) = (&ranges.query, Cell::new(EMPTY_MAX));
    for key in found(engine, call, ranges.conditions)? {
        let series = seen(engine, call, &key)?;
        let Some(label) = series.label(groups.label) else {
            continue;
        };
        let (latest, mut samples) = (latest(engine, call, series, query), VecDeque::new());
        for sample in query.iter(series, latest, &empty_left).take(read_max) {
            let Sample { time, value } = sample?;
            query.check_len(samples.len())?;
            samples.push_back([time.to_le_bytes(), value.to_le_bytes()]);
            if samples.len() > count {
                samples.pop_front();
            }
        }
        call.reply_bulk(&key);
        call.reply_bulk(label);
        call.reply_bulk(samples.make_contiguous().as_flattened().as_flattened());
    }
    DONE
}

/// Returns what follows the first line of a RESP value.
fn after_header(bytes: &[u8]) -> Result<&[u8], CmdError> {
    let end = bytes.iter().position(|it| *it == b'\n');
    Ok(&bytes[end.ok_or(UNREADABLE)? + 1..])
}

fn take_value<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], CmdError> {
    match Skip::default().on_bytes(bytes) {
        Ok((len, true)) => bytes.split_off(..len).ok_or(UNREADABLE),
        _ => Err(UNREADABLE),
    }
}

fn take_bulk<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], CmdError> {
    after_header(take_value(bytes)?)?
        .strip_suffix(b"\r\n")
        .ok_or(UNREADABLE)
}

fn merge_keys(_: &Command, call: &mut Call<'_>, parts: &[&[u8]]) -> CmdResult {
    let mut keys = Vec::new();
    for part in parts {
        let mut rest = after_header(part)?;
        while !rest.is_empty() {
            keys.push(take_bulk(&mut rest)?);
            call.check_room(2 * size_of_val(&keys[..]))?;
        }
    }
    keys.sort_unstable();
    call.reply_set(keys.len());
    keys.iter().for_each(|key| call.reply_bulk(key));
    DONE
}

fn merge_series(_: &Command, call: &mut Call<'_>, parts: &[&[u8]]) -> CmdResult {
    let mut entries = Vec::new();
    for part in parts {
        let mut rest = after_header(part)?;
        while !rest.is_empty() {
            let start = rest;
            // An entry is an array that starts with the key, or the key and value of a map.
            let key = match call.proto {
                Proto::Resp2 => take_bulk(&mut after_header(rest)?)?,
                Proto::Resp3 => take_bulk(&mut rest)?,
            };
            take_value(&mut rest)?;
            entries.push((key, &start[..start.len() - rest.len()]));
            call.check_room(2 * size_of_val(&entries[..]))?;
        }
    }
    entries.sort_unstable();
    reply_pairs(call, entries.len());
    for (_, entry) in entries {
        call.reply.raw(entry);
    }
    DONE
}

fn decode_samples(bytes: &[u8]) -> impl Iterator<Item = Result<Sample, CmdError>> {
    let (pairs, _) = bytes.as_chunks().0.as_chunks();
    pairs.iter().map(|[time, value]| {
        Ok(Sample {
            time: u64::from_le_bytes(*time),
            value: f64::from_le_bytes(*value),
        })
    })
}

fn merge_ranges(command: &Command, call: &mut Call<'_>, parts: &[&[u8]]) -> CmdResult {
    let ranges = parse_ranges(call, command.spec.name)?;
    let Some(groups) = &ranges.groups else {
        return merge_series(command, call, parts);
    };
    let mut all: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    /// The memory of a series that has a group of its own.
    const SERIES_BYTES: usize = 512;
    let mut room = call.room();
    for mut rest in parts.iter().copied() {
        while !rest.is_empty() {
            let (key, label) = (take_bulk(&mut rest)?, take_bulk(&mut rest)?);
            room = room
                .checked_sub(SERIES_BYTES + key.len())
                .ok_or(CmdError::NO_MEMORY)?;
            all.entry(label)
                .or_default()
                .insert(key, take_bulk(&mut rest)?);
        }
    }
    reply_pairs(call, all.len());
    for (label, series) in all {
        let inputs = series.values().copied().map(decode_samples).collect();
        let samples = reduce(
            call,
            inputs,
            groups.reducer,
            ranges.query.count,
            is_reverse(command),
        )?;
        let keys: Vec<&[u8]> = series.into_keys().collect();
        reply_group(call, (groups, &ranges.shown), label, &keys, &samples);
    }
    DONE
}
