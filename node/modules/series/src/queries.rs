//! Read commands: range queries, multi-series queries and `TS.INFO`.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use holdfast_engine::{Call, CmdError, CmdResult, DONE, Engine};
use holdfast_resp::Proto;

use crate::aggregate::{Fold, Kind};
use crate::args::{self, find};
use crate::chunk::Sample;
use crate::commands::{reply_last, reply_samples, seen};
use crate::filter::{Shown, select};
use crate::policy::Duplicates;
use crate::range::{EMPTY_MAX, Query};
use crate::rules;
use crate::series::Series;

/// Returns the open compaction bucket if the query has `LATEST`.
pub fn latest(engine: &Engine, call: &Call<'_>, series: &Series, query: &Query) -> Option<Sample> {
    match query.latest {
        true => rules::latest(engine, call, series),
        false => None,
    }
}

fn reply_range(
    engine: &mut Engine,
    call: &mut Call<'_>,
    name: &str,
    is_reverse: bool,
) -> CmdResult {
    let key = call.arg(1);
    engine.touch_key(call, key);
    let series = seen(engine, call, key)?;
    let query = args::query(&call.argv[2..], name)?.within(call);
    let latest = latest(engine, call, series, &query);
    let samples = query.run(series, latest, is_reverse, &Cell::new(EMPTY_MAX))?;
    reply_samples(call, &samples);
    DONE
}

pub fn range(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    reply_range(engine, call, "ts.range", false)
}

pub fn revrange(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    reply_range(engine, call, "ts.revrange", true)
}

type LabelRef<'a> = (&'a [u8], &'a [u8]);

/// Writes a map header in RESP3, or the header of an array of pairs in RESP2.
pub fn reply_pairs(call: &mut Call<'_>, len: usize) {
    match call.proto {
        Proto::Resp3 => call.reply_map(len),
        Proto::Resp2 => call.reply_array(len),
    }
}

/// Starts one entry after [`reply_pairs`].
fn reply_pair(call: &mut Call<'_>) {
    if call.proto == Proto::Resp2 {
        call.reply_array(2);
    }
}

fn reply_labels<T: AsRef<[u8]>>(call: &mut Call<'_>, labels: &[(T, T)], shown: &Shown<'_>) {
    let labels = labels.iter().map(|it| (it.0.as_ref(), it.1.as_ref()));
    match shown {
        Shown::None => reply_pairs(call, 0),
        Shown::All => {
            reply_pairs(call, labels.len());
            for (name, value) in labels {
                reply_pair(call);
                call.reply_bulk(name);
                call.reply_bulk(value);
            }
        }
        Shown::These(names) => {
            reply_pairs(call, names.len());
            for name in names {
                let found = labels
                    .clone()
                    .find(|(known, _)| known.eq_ignore_ascii_case(name));
                reply_pair(call);
                call.reply_bulk(found.map_or(*name, |(known, _)| known));
                match found {
                    Some((_, value)) => call.reply_bulk(value),
                    None => call.reply_null(),
                }
            }
        }
    }
}

/// Selects the matching series and records an access to each. This deletes those that have expired.
pub fn found(
    engine: &mut Engine,
    call: &mut Call<'_>,
    conditions: &[&[u8]],
) -> Result<Vec<Box<[u8]>>, CmdError> {
    let mut keys = select(engine, call, conditions)?;
    keys.retain(|key| engine.touch_key(call, key));
    Ok(keys)
}

pub fn queryindex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let keys = select(engine, call, &call.argv[1..])?;
    call.reply_set(keys.len());
    keys.iter().for_each(|key| call.reply_bulk(key));
    DONE
}

pub fn mget(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let words = &call.argv[1..];
    let conditions = find(words, "FILTER").map(|at| &words[at + 1..]);
    let conditions = conditions.filter(|_| words.len() > 1);
    let conditions = conditions.ok_or_else(|| CmdError::wrong_arity("ts.mget"))?;
    let shown = Shown::parse(words)?;
    let with_latest = find(words, "LATEST").is_some();
    let keys = found(engine, call, conditions)?;
    reply_pairs(call, keys.len());
    for key in &keys {
        let series = seen(engine, call, key)?;
        if call.proto == Proto::Resp2 {
            call.reply_array(3);
        }
        call.reply_bulk(key);
        if call.proto == Proto::Resp3 {
            call.reply_array(2);
        }
        reply_labels(call, &series.settings.labels, &shown);
        reply_last(engine, call, series, with_latest);
    }
    DONE
}

/// `GROUPBY label REDUCE reducer`
pub struct Groups<'a> {
    pub label: &'a [u8],
    pub reducer: Kind,
}

fn groups<'a>(words: &[&'a [u8]], at: usize, name: &str) -> Result<Groups<'a>, CmdError> {
    let [_, label, _, reducer] = words.get(at..).unwrap_or_default() else {
        return Err(CmdError::wrong_arity(name));
    };
    if !words[at + 2].eq_ignore_ascii_case(b"REDUCE") {
        return Err(CmdError::wrong_arity(name));
    }
    let reducer = Kind::named(reducer);
    let reducer = reducer.filter(|it| !matches!(it, Kind::First | Kind::Last | Kind::Twa));
    let reducer = reducer.ok_or(CmdError::Static("ERR TSDB: Invalid reducer type"))?;
    Ok(Groups { label, reducer })
}

/// The arguments of `TS.MRANGE` and `TS.MREVRANGE`.
pub struct Ranges<'a> {
    pub query: Query,
    pub shown: Shown<'a>,
    pub conditions: &'a [&'a [u8]],
    pub groups: Option<Groups<'a>>,
    excludes_empty: bool,
}

pub fn parse_ranges<'a>(call: &Call<'a>, name: &str) -> Result<Ranges<'a>, CmdError> {
    let argv = call.argv;
    let query = args::query(&argv[1..], name)?.within(call);
    let words = &argv[3..];
    let filter = find(words, "FILTER");
    let filter = filter.ok_or(CmdError::Static("ERR TSDB: missing FILTER argument"))?;
    let shown = Shown::parse(words)?;
    let group_by = find(words, "GROUPBY");
    if group_by.is_some_and(|at| at < filter) {
        return Err(CmdError::Static(
            "ERR TSDB: GROUPBY should always come after filter",
        ));
    }
    let conditions = &words[filter + 1..group_by.unwrap_or(words.len())];
    if conditions.is_empty() {
        return Err(CmdError::Static(
            "ERR TSDB: missing labels for filter argument",
        ));
    }
    let groups = group_by.map(|at| groups(words, at, name)).transpose()?;
    let excludes_empty = find(&words[..filter], "EXCLUDEEMPTY").is_some();
    if excludes_empty && groups.is_some() {
        return Err(CmdError::Static(
            "ERR TSDB: EXCLUDEEMPTY is not allowed with GROUPBY",
        ));
    }
    Ok(Ranges {
        query,
        shown,
        conditions,
        groups,
        excludes_empty,
    })
}

fn reply_ranges(
    engine: &mut Engine,
    call: &mut Call<'_>,
    name: &str,
    is_reverse: bool,
) -> CmdResult {
    let Ranges {
        mut query,
        shown,
        conditions,
        groups,
        excludes_empty,
    } = parse_ranges(call, name)?;
    let mut keys = found(engine, call, conditions)?;
    if excludes_empty {
        let empty_left = Cell::new(EMPTY_MAX);
        keys.retain(|key| {
            seen(engine, call, key).is_ok_and(|series| {
                let latest = latest(engine, call, series, &query);
                query.iter(series, latest, &empty_left).next().is_some()
            })
        });
    }
    if let Some(groups) = groups {
        let count = std::mem::replace(&mut query.count, usize::MAX);
        return reply_groups(
            engine,
            call,
            &keys,
            (&query, count, is_reverse),
            &groups,
            &shown,
        );
    }
    reply_pairs(call, keys.len());
    let empty_left = Cell::new(EMPTY_MAX);
    for key in &keys {
        let series = seen(engine, call, key)?;
        let latest = latest(engine, call, series, &query);
        let samples = query.run(series, latest, is_reverse, &empty_left)?;
        if call.proto == Proto::Resp2 {
            call.reply_array(3);
        }
        call.reply_bulk(key);
        if call.proto == Proto::Resp3 {
            call.reply_array(3);
        }
        reply_labels(call, &series.settings.labels, &shown);
        if call.proto == Proto::Resp3 {
            let kind = query.aggregation.map(|it| it.kind.name().as_bytes());
            reply_list(call, b"aggregators", kind.as_slice());
        }
        reply_samples(call, &samples);
    }
    DONE
}

/// Replies with a map of one entry whose value is a list.
fn reply_list(call: &mut Call<'_>, name: &[u8], items: &[&[u8]]) {
    call.reply_map(1);
    call.reply_bulk(name);
    call.reply_array(items.len());
    items.iter().for_each(|item| call.reply_bulk(item));
}

/// Merges several series by reducing the samples with equal timestamps, and returns up to `count`
/// samples. NaN marks an empty bucket and is ignored unless all values are NaN. The inputs are
/// streamed in a k-way merge, so none has to be held in memory in full.
pub fn reduce(
    call: &Call<'_>,
    mut answers: Vec<impl Iterator<Item = Result<Sample, CmdError>>>,
    reducer: Kind,
    count: usize,
    is_reverse: bool,
) -> Result<Vec<Sample>, CmdError> {
    // The heap holds each input's next sample: its timestamp, the input's index, and the value's
    // bits.
    let head = |at: usize, next: Sample| Reverse((next.time, at, next.value.to_bits()));
    let mut heads = BinaryHeap::with_capacity(answers.len());
    for (at, answer) in answers.iter_mut().enumerate() {
        heads.extend(answer.next().transpose()?.map(|next| head(at, next)));
    }
    let mut reduced = VecDeque::new();
    while let Some(&Reverse((time, ..))) = heads.peek() {
        if reduced.len() == count {
            if !is_reverse {
                break;
            }
            reduced.pop_front();
        }
        let mut fold = Fold::new(reducer);
        let mut is_empty = reducer != Kind::CountNan;
        while let Some(mut first) = heads.peek_mut()
            && first.0.0 == time
        {
            let (_, at, value) = first.0;
            let value = f64::from_bits(value);
            if reducer.accepts(value) {
                fold.add(Sample { time, value });
                is_empty = false;
            }
            match answers[at].next().transpose()? {
                Some(next) => *first = head(at, next),
                None => {
                    PeekMut::pop(first);
                }
            }
        }
        let value = fold.value().filter(|_| !is_empty).unwrap_or(f64::NAN);
        if reduced.len() == reduced.capacity() {
            call.check_room(2 * reduced.len() * size_of::<Sample>())?;
        }
        reduced.push_back(Sample { time, value });
    }
    let mut reduced = Vec::from(reduced);
    if is_reverse {
        reduced.reverse();
    }
    Ok(reduced)
}

/// The memory for reading one series of a group, mostly a batch of its samples.
const READER_BYTES: usize = 2048;

fn reply_groups(
    engine: &Engine,
    call: &mut Call<'_>,
    keys: &[Box<[u8]>],
    (query, count, is_reverse): (&Query, usize, bool),
    groups: &Groups<'_>,
    shown: &Shown<'_>,
) -> CmdResult {
    let mut all: BTreeMap<&[u8], Vec<&[u8]>> = BTreeMap::new();
    for key in keys {
        if let Some(value) = seen(engine, call, key)?.label(groups.label) {
            all.entry(value).or_default().push(key);
        }
    }
    reply_pairs(call, all.len());
    let empty_left = Cell::new(EMPTY_MAX);
    for (value, keys) in all {
        call.check_room(keys.len() * READER_BYTES)?;
        let mut answers = Vec::with_capacity(keys.len());
        for key in &keys {
            let series = seen(engine, call, key)?;
            let latest = latest(engine, call, series, query);
            answers.push(query.iter(series, latest, &empty_left));
        }
        let samples = reduce(call, answers, groups.reducer, count, is_reverse)?;
        reply_group(call, (groups, shown), value, &keys, &samples);
    }
    DONE
}

/// Writes the entry for the series `keys`, whose label has `value`.
pub fn reply_group(
    call: &mut Call<'_>,
    (groups, shown): (&Groups<'_>, &Shown<'_>),
    value: &[u8],
    keys: &[&[u8]],
    samples: &[Sample],
) {
    let sources = keys.join(&b","[..]);
    let reducer = groups.reducer.name().as_bytes();
    let labels: [LabelRef<'_>; 3] = [
        (groups.label, value),
        (b"__reducer__", reducer),
        (b"__source__", &sources),
    ];
    let is_map = call.proto == Proto::Resp3;
    if !is_map {
        call.reply_array(3);
    }
    call.reply.bulk_len(groups.label.len() + 1 + value.len());
    for piece in [groups.label, b"=", value, b"\r\n"] {
        call.reply.raw(piece);
    }
    if is_map {
        call.reply_array(4);
    }
    // RESP3 reports the reducer and sources as separate maps instead of labels.
    let own = match (is_map, shown) {
        (true, Shown::All) => &labels[..1],
        _ => &labels[..],
    };
    reply_labels(call, own, shown);
    if is_map {
        reply_list(call, b"reducers", &[reducer]);
        reply_list(call, b"sources", keys);
    }
    reply_samples(call, samples);
}

pub fn mrange(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    reply_ranges(engine, call, "ts.mrange", false)
}

pub fn mrevrange(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    reply_ranges(engine, call, "ts.mrevrange", true)
}

/// Replies with a double, which RESP2 clients receive as a bulk string.
fn reply_number(call: &mut Call<'_>, value: f64) {
    call.reply.double(call.proto, value);
}

pub fn info(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if call.argv.len() > 3 {
        return Err(CmdError::wrong_arity("ts.info"));
    }
    let with_chunks = call.arg_is(2, "DEBUG");
    let key = call.arg(1);
    engine.touch_key(call, key);
    let series = seen(engine, call, key)?;
    let settings = &series.settings;
    let too_old = series.len_too_old();
    let first = series
        .iter(0, u64::MAX)
        .next()
        .map_or(0, |first| first.time);
    let last = series.last().map_or(0, |last| last.time);
    let rules = rules::alive(engine, call, series);

    call.reply_map(if with_chunks { 16 } else { 14 });
    let mut number = |name: &str, value: i64| {
        call.reply_simple(name);
        call.reply_int(value);
    };
    number("totalSamples", (series.len() - too_old) as i64);
    number("memoryUsage", series.module_memory(rules.len()) as i64);
    number("firstTimestamp", first as i64);
    number("lastTimestamp", last as i64);
    number("retentionTime", settings.retention as i64);
    number("chunkCount", series.chunks().len() as i64);
    number("chunkSize", settings.chunk_bytes.into());
    call.reply_simple("chunkType");
    call.reply_simple(settings.encoding.name());
    call.reply_simple("duplicatePolicy");
    match settings.duplicates.map(Duplicates::name) {
        Some(name) => call.reply_simple(name),
        None => call.reply_null(),
    }
    call.reply_simple("labels");
    reply_labels(call, &series.settings.labels, &Shown::All);
    call.reply_simple("sourceKey");
    match rules::source(engine, call, series) {
        Some((source, _)) => call.reply_bulk(&source.name),
        None => call.reply_null(),
    }
    call.reply_simple("rules");
    reply_pairs(call, rules.len());
    for rule in rules {
        if call.proto == Proto::Resp2 {
            call.reply_array(4);
        }
        call.reply_bulk(&rule.to);
        if call.proto == Proto::Resp3 {
            call.reply_array(3);
        }
        call.reply_int(rule.buckets.duration as i64);
        call.reply_simple(rule.fold.kind().upper_name());
        call.reply_int(rule.buckets.align as i64);
    }
    call.reply_simple("ignoreMaxTimeDiff");
    call.reply_int(settings.ignore.0 as i64);
    call.reply_simple("ignoreMaxValDiff");
    reply_number(call, settings.ignore.1);
    if with_chunks {
        call.reply_simple("keySelfName");
        call.reply_bulk(key);
        reply_chunks(call, series);
    }
    DONE
}

fn reply_chunks(call: &mut Call<'_>, series: &Series) {
    call.reply_simple("Chunks");
    call.reply_array(series.chunks().len());
    for chunk in series.chunks() {
        let end = |sample: Option<Sample>| sample.map_or(-1, |it| it.time as i64);
        let len = chunk.len();
        call.reply_map(5);
        let mut number = |name: &str, value: i64| {
            call.reply_simple(name);
            call.reply_int(value);
        };
        number("startTimestamp", end(chunk.first()));
        number("endTimestamp", end(chunk.last()));
        number("samples", len as i64);
        number("size", chunk.size().into());
        call.reply_simple("bytesPerSample");
        // RedisTimeSeries computes this in single precision.
        let bytes = match len {
            0 => 0.0,
            len => chunk.size() as f32 / len as f32,
        };
        reply_number(call, bytes.into());
    }
}
