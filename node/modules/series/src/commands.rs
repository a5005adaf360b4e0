//! Commands that operate on a single series, and commands for compaction rules.

use std::borrow::Cow;
use std::sync::Arc;

use holdfast_engine::call::LOGGED_COPIES;
use holdfast_engine::{Call, CmdError, CmdResult, DONE, Engine, EventClass, Mode};
use holdfast_resp::{Proto, format_i64};

use crate::aggregate::Kind;
use crate::args::{self, NO_POLICY, find};
use crate::chunk::{Encoding, Sample};
use crate::policy::{Compaction, Duplicates, compactions};
use crate::rule::{Buckets, Rule};
use crate::rules;
use crate::series::{Label, Series, Settings};
use crate::text;

const NO_KEY: CmdError = CmdError::Static("ERR TSDB: the key does not exist");
const NO_SERIES: CmdError = CmdError::Static("ERR TSDB: the key is not a TSDB key");
const TOO_OLD: CmdError = CmdError::Static("ERR TSDB: Timestamp is older than retention");
const BLOCKED: CmdError = CmdError::Static(
    "ERR TSDB: Error at upsert, update is not supported when DUPLICATE_POLICY is set to BLOCK mode",
);
const MIXES_NAN: CmdError = CmdError::Static(
    "ERR TSDB: Error at upsert, the MIN, MAX and SUM policies cannot combine NaN with a number",
);

/// Returns the configured default settings for a new series.
fn defaults(engine: &Engine) -> Settings {
    let config = &engine.config().series;
    Settings {
        retention: config.retention_ms,
        encoding: Encoding::Compressed,
        chunk_bytes: config.chunk_bytes,
        duplicates: None,
        ignore: (config.ignore_ms, config.ignore_difference),
        labels: Vec::new(),
    }
}

/// Builds a `TS.CREATE` command that recreates the series regardless of the receiver's defaults.
fn creation<'a>(key: &'a [u8], settings: &'a Settings) -> Vec<Cow<'a, [u8]>> {
    let mut words: Vec<Cow<'_, [u8]>> = vec![
        b"TS.CREATE".into(),
        key.into(),
        b"RETENTION".into(),
        text::time(settings.retention).into(),
        b"ENCODING".into(),
        settings.encoding.name().as_bytes().into(),
        b"CHUNK_SIZE".into(),
        text::time(settings.chunk_bytes.into()).into(),
        b"IGNORE".into(),
        text::time(settings.ignore.0).into(),
        text::value(settings.ignore.1).into(),
    ];
    // Option parsing also scans the labels. If a label is spelled `DUPLICATE_POLICY`, the real
    // option must come before it, even if the series has no policy.
    let is_option = |word: &[u8]| word.eq_ignore_ascii_case(b"DUPLICATE_POLICY");
    let mut labels = settings.labels.iter();
    let is_label = labels.any(|(name, value)| is_option(name) || is_option(value));
    let policy = settings.duplicates.map(Duplicates::name);
    if let Some(policy) = policy.or(is_label.then_some(NO_POLICY)) {
        words.push(b"DUPLICATE_POLICY".into());
        words.push(policy.as_bytes().into());
    }
    if !settings.labels.is_empty() {
        words.push(b"LABELS".into());
        for (name, value) in &settings.labels {
            words.push((&**name).into());
            words.push((&**value).into());
        }
    }
    words
}

/// Creates a series at a key that does not exist, and propagates a `TS.CREATE`.
fn make(
    engine: &mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
    settings: Settings,
) -> Result<(), CmdError> {
    let words = creation(key, &settings);
    let words: Vec<&[u8]> = words.iter().map(|word| &**word).collect();
    call.rewrite(&words);
    let series = Series::new(key, settings);
    engine.write_or_create(call, key, || series)?;
    call.modified(key, 1);
    Ok(())
}

/// Implicitly creates a series for a command that adds samples, together with the destination
/// series and rules of the compaction policy.
fn create_with_compactions(
    engine: &mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
    settings: Settings,
) -> Result<(), CmdError> {
    let policy = compactions(&engine.config().series.compactions).unwrap_or_default();
    // Each destination repeats the labels, and the key in its name, its source and its rule.
    call.check_room(LOGGED_COPIES * policy.len() * (4 * key.len() + settings.label_bytes()))?;
    let labels = settings.labels.clone();
    make(engine, call, key, settings)?;
    for compaction in policy {
        let to = name_of(key, &compaction);
        if !rules::can_link(engine, key, &to) || engine.exists(call, &to) {
            continue;
        }
        let settings = filled(engine, &compaction, &labels);
        make(engine, call, &to, settings)?;
        let Compaction {
            kind,
            duration,
            align,
            ..
        } = compaction;
        tie(engine, call, (key, &to), kind, Buckets { duration, align });
        let (duration, align) = (text::time(duration), text::time(align));
        call.rewrite(&[
            b"TS.CREATERULE",
            key,
            &to,
            b"AGGREGATION",
            kind.name().as_bytes(),
            &duration,
            &align,
        ]);
    }
    Ok(())
}

/// Returns the key of a policy's destination series, such as `key_MAX_60000`.
fn name_of(key: &[u8], compaction: &Compaction) -> Vec<u8> {
    let Compaction {
        kind,
        duration,
        align,
        ..
    } = compaction;
    let mut behind = format!("_{}_{duration}", kind.upper_name());
    if *align != 0 {
        behind += &format!("_{align}");
    }
    [key, behind.as_bytes()].concat()
}

/// Returns the settings of a destination series created by the compaction policy.
fn filled(engine: &Engine, compaction: &Compaction, labels: &[Label]) -> Settings {
    let config = &engine.config().series;
    let duration = compaction.duration.to_string();
    let mut labels = labels.to_vec();
    labels.push((
        Box::from(&b"aggregation"[..]),
        compaction.kind.upper_name().as_bytes().into(),
    ));
    labels.push((Box::from(&b"time_bucket"[..]), duration.as_bytes().into()));
    Settings {
        retention: compaction.retention,
        encoding: Encoding::named(config.encoding.as_bytes()).unwrap_or(Encoding::Compressed),
        chunk_bytes: config.chunk_bytes,
        duplicates: None,
        ignore: (0, 0.0),
        labels,
    }
}

/// Links two existing series with a compaction rule, and removes their stale rules.
fn tie(
    engine: &mut Engine,
    call: &mut Call<'_>,
    (from, to): (&[u8], &[u8]),
    kind: Kind,
    buckets: Buckets,
) {
    engine.note_link(call.db);
    let mut known = Vec::new();
    if let Ok(Some(series)) = engine.peek::<Series>(call, from) {
        let alive = rules::alive(engine, call, series).into_iter();
        known.extend(alive.map(|rule| rule.to.clone()));
    }
    if let Ok(Some(series)) = engine.write::<Series>(call, from) {
        series.rules.retain(|rule| known.contains(&rule.to));
        series.rules.push(Rule::new(to, kind, buckets));
        series.source = None;
    }
    if let Ok(Some(series)) = engine.write::<Series>(call, to) {
        series.rules.clear();
        series.source = Some(from.into());
    }
}

pub fn create(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let settings = args::settings(&call.argv[2..], "ts.create", defaults(engine), call.mode)?;
    if engine.exists(call, key) {
        return Err(CmdError::Static("ERR TSDB: key already exists"));
    }
    make(engine, call, key, settings)?;
    call.notify(EventClass::MODULE, "ts.create", key);
    call.reply_ok();
    DONE
}

pub fn alter(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, words) = (call.arg(1), &call.argv[2..]);
    let mut settings = defaults(engine);
    if let Some(series) = look(engine, call, key)? {
        call.check_room(3 * series.settings.label_bytes())?;
        settings = series.settings.clone();
    }
    let new = args::settings(words, "ts.alter", settings, call.mode)?;
    let change = |series: &mut Series| {
        // The encoding cannot be changed, because existing samples are not re-encoded.
        let encoding = series.settings.encoding;
        series.settings = Settings { encoding, ..new };
    };
    if !engine.write_indexed(call, key, change)? {
        return Err(NO_KEY);
    }
    call.modified(key, 1);
    call.notify(EventClass::MODULE, "ts.alter", key);
    call.reply_ok();
    DONE
}

/// Rewrites a `WRONGTYPE` error as RedisTimeSeries does, with an additional `ERR` prefix.
fn module_error(error: CmdError) -> CmdError {
    match error == CmdError::WRONG_TYPE {
        true => CmdError::Static(
            "ERR WRONGTYPE Operation against a key holding the wrong kind of value",
        ),
        false => error,
    }
}

fn look<'a>(
    engine: &'a mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
) -> Result<Option<&'a Series>, CmdError> {
    engine.look::<Series>(call, key).map_err(module_error)
}

/// Returns the series at a key that the command has already touched.
pub fn seen<'a>(engine: &'a Engine, call: &Call<'_>, key: &[u8]) -> Result<&'a Series, CmdError> {
    let series = engine.peek::<Series>(call, key).map_err(module_error)?;
    series.ok_or(NO_KEY)
}

/// The outcome of adding a sample, which determines what is replicated.
enum Effect {
    /// The sample was appended as given.
    Added,
    /// The sample was inserted out of order or updated, and now has this value.
    Replaced(f64),
    /// An identical sample already existed.
    Nothing,
    Ignored,
}

/// Inserts a sample, applying the retention, `IGNORE` and duplicate policies. Returns `None` if the
/// key does not exist. `reported` is for [`rules::check_room`], and is `None` if the command has just
/// created the series and so must not fail.
fn put(
    engine: &mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
    sample: Sample,
    on_duplicate: Option<Duplicates>,
    reported: Option<&mut usize>,
) -> Result<Option<Put>, CmdError> {
    // A sample that another node has accepted must be accepted here too, regardless of settings.
    let is_applied = call.mode == Mode::Apply;
    let of_config = Duplicates::named(engine.config().series.duplicates.as_bytes());
    let Some(series) = engine.write::<Series>(call, key)? else {
        return Ok(None);
    };
    let last = series.last();
    let policy = || {
        let own = on_duplicate.or(series.settings.duplicates);
        own.or(of_config).unwrap_or(Duplicates::Block)
    };
    if let Some(last) = last.filter(|_| !is_applied) {
        if sample.time < series.oldest() {
            return Err(TOO_OLD);
        }
        let (time, value) = series.settings.ignore;
        let is_close = sample
            .time
            .checked_sub(last.time)
            .is_some_and(|it| it <= time)
            && (sample.value - last.value).abs() <= value;
        if is_close && series.source.is_none() && policy() == Duplicates::Last {
            return Ok(Some((last.time, Effect::Ignored, Vec::new())));
        }
    }
    let is_new = last.is_none_or(|last| sample.time > last.time);
    let policy = match policy() {
        Duplicates::Block if is_applied => Duplicates::Last,
        policy => policy,
    };
    let old = if is_new { None } else { series.at(sample.time) };
    let combines =
        !is_applied && matches!(policy, Duplicates::Min | Duplicates::Max | Duplicates::Sum);
    let value = match old {
        Some(old) if combines && old.is_nan() != sample.value.is_nan() => return Err(MIXES_NAN),
        Some(old) => policy.choose(old, sample.value).ok_or(BLOCKED)?,
        None => sample.value,
    };
    if old.is_some_and(|old| old.to_bits() == value.to_bits()) {
        return Ok(Some((sample.time, Effect::Nothing, Vec::new())));
    }
    if let Some(reported) = reported {
        rules::check_room(call, series, 1, reported)?;
    }
    let sample = Sample { value, ..sample };
    series.put(sample);
    let mut changes = Vec::new();
    if !series.rules.is_empty() {
        let found = match is_new {
            true => series.compact(sample),
            false => series.compact_again(sample.time),
        };
        changes = rules::named(series, found);
        // The destinations' open buckets have changed, which is visible to `LATEST` queries on
        // them.
        for rule in &series.rules {
            call.modified_within(&rule.to, 0);
        }
    }
    call.modified(key, 1);
    let effect = match is_new {
        true => Effect::Added,
        false => Effect::Replaced(value),
    };
    Ok(Some((sample.time, effect, changes)))
}

/// The timestamp to reply with, the outcome to replicate, and the changes that compaction rules
/// require.
type Put = (u64, Effect, Vec<Changed>);
type Changed = (Arc<[u8]>, crate::rule::Change);

/// Rewrites a `WRONGTYPE` error to the message that RedisTimeSeries uses when adding a sample.
fn not_a_series(error: CmdError) -> CmdError {
    match error == CmdError::WRONG_TYPE {
        true => NO_SERIES,
        false => error,
    }
}

/// Propagates the stored result of adding a sample to replicas.
fn tell(call: &mut Call<'_>, key: &[u8], sample: Sample, effect: &Effect) {
    let time = text::time(sample.time);
    match effect {
        Effect::Nothing | Effect::Ignored => call.rewrite_as_nothing(),
        Effect::Added => {
            let value = text::value(sample.value);
            call.rewrite(&[b"TS.ADD", key, &time, &value]);
        }
        Effect::Replaced(value) => {
            let value = text::value(*value);
            call.rewrite(&[b"TS.ADD", key, &time, &value, b"ON_DUPLICATE", b"LAST"]);
        }
    }
}

/// Parses a timestamp argument, where `*` means the current time.
fn time_of(call: &Call<'_>, text: &[u8]) -> Result<u64, CmdError> {
    match text {
        b"*" => Ok(call.now_ms),
        _ => args::time(text),
    }
}

pub fn add(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let is_applied = call.mode == Mode::Apply;
    let sample = Sample {
        value: args::value(call.arg(3), is_applied)?,
        time: time_of(call, call.arg(2))?,
    };
    let words = &call.argv[4..];
    let on_duplicate = args::duplicates(words, "ON_DUPLICATE")?;
    let mut is_plain = words.is_empty();
    let put_it = |engine: &mut Engine, call: &mut Call<'_>, reported: Option<&mut usize>| {
        let put = put(engine, call, key, sample, on_duplicate, reported);
        put.map_err(not_a_series)
    };
    let mut done = put_it(engine, call, Some(&mut 0))?;
    if done.is_none() {
        let settings = args::settings(words, "ts.add", defaults(engine), call.mode)?;
        create_with_compactions(engine, call, key, settings)?;
        is_plain = false;
        done = put_it(engine, call, None)?;
    }
    let (time, effect, changes) = done.ok_or(NO_KEY)?;
    // In the common case, the command is propagated unchanged.
    if !is_plain || !changes.is_empty() || !matches!(effect, Effect::Added) {
        tell(call, key, sample, &effect);
        rules::carry_out(engine, call, key, &changes);
    } else if call.arg(2) == b"*" {
        call.rewrite_args(&[(2, format_i64(time as i64).as_bytes())]);
    }
    if !matches!(effect, Effect::Ignored) {
        call.notify(EventClass::MODULE, "ts.add", key);
    }
    call.reply_int(time as i64);
    DONE
}

/// The key, timestamp and value arguments of one `TS.MADD` sample.
type Words<'a> = (&'a [u8], &'a [u8], &'a [u8]);

/// Adds one `TS.MADD` sample to an existing series. Returns the reply timestamp, the parsed sample,
/// the outcome and the compaction changes.
fn add_one(
    engine: &mut Engine,
    call: &mut Call<'_>,
    (key, time, value): Words<'_>,
    reported: &mut usize,
) -> Result<(u64, Sample, Effect, Vec<Changed>), CmdError> {
    let sample = Sample {
        value: args::value(value, call.mode == Mode::Apply)?,
        time: time_of(call, time)?,
    };
    let put = put(engine, call, key, sample, None, Some(reported)).map_err(not_a_series)?;
    let (time, effect, changes) = put.ok_or(NO_SERIES)?;
    Ok((time, sample, effect, changes))
}

pub fn madd(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let argv = call.argv;
    if argv.len() % 3 != 1 {
        return Err(CmdError::wrong_arity("ts.madd"));
    }
    let now = text::time(call.now_ms);
    // While all samples are plain appends, the command is propagated unchanged.
    let mut is_plain = true;
    let mut reported = 0;
    call.reply_array(argv.len() / 3);
    for (at, sample) in argv[1..].as_chunks::<3>().0.iter().enumerate() {
        let key = sample[0];
        let result = add_one(engine, call, (key, sample[1], sample[2]), &mut reported);
        let is_new = matches!(&result, Ok((_, _, Effect::Added, changes)) if changes.is_empty());
        if is_plain && !is_new {
            for before in argv[1..].as_chunks::<3>().0.iter().take(at) {
                let time = if before[1] == b"*" { &now } else { before[1] };
                call.rewrite(&[b"TS.ADD", before[0], time, before[2]]);
            }
            call.rewrite_as_nothing();
            is_plain = false;
        }
        match result {
            Ok((time, sample, effect, changes)) => {
                if !is_plain {
                    tell(call, key, sample, &effect);
                }
                rules::carry_out(engine, call, key, &changes);
                call.reply_int(time as i64);
            }
            Err(error) => call.reply.error(error.as_bytes()),
        }
        // As in RedisTimeSeries, notify for rejected samples too.
        call.notify(EventClass::MODULE, "ts.add", key);
    }
    if is_plain && argv.iter().skip(2).step_by(3).any(|time| *time == b"*") {
        let times = argv.iter().enumerate().skip(2).step_by(3);
        let times = times.filter(|(_, time)| **time == b"*");
        let times: Vec<_> = times.map(|(at, _)| (at, &now[..])).collect();
        call.rewrite_args(&times);
    }
    DONE
}

pub fn incrby(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    add_to_last(engine, call, "ts.incrby", 1.0)
}

pub fn decrby(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    add_to_last(engine, call, "ts.decrby", -1.0)
}

/// Implements `TS.INCRBY` and `TS.DECRBY`: adds a sample whose value is the last value plus `times`
/// times the argument.
fn add_to_last(
    engine: &mut Engine,
    call: &mut Call<'_>,
    name: &'static str,
    times: f64,
) -> CmdResult {
    let (key, words) = (call.arg(1), &call.argv[3..]);
    const INVALID: CmdError = CmdError::Static("ERR TSDB: invalid increase/decrease value");
    let by = times * call.float_arg(2).map_err(|_| INVALID)?;
    let time = match find(words, "TIMESTAMP") {
        None => call.now_ms,
        Some(at) => {
            let text = words.get(at + 1).copied().unwrap_or_default();
            time_of(call, text)?
        }
    };
    let found = look(engine, call, key)?.map(Series::last);
    let last = found.flatten();
    // Other servers also replicate increments that they rejected as too old, so a replica ignores
    // such an increment instead of failing.
    if last.is_some_and(|last| time < last.time) {
        if call.mode == Mode::Apply {
            call.reply_int(time as i64);
            return DONE;
        }
        return Err(CmdError::Static(
            "TSDB: timestamp must be equal to or higher than the maximum existing timestamp",
        ));
    }
    let value = last.map_or(0.0, |last| last.value) + by;
    if !value.is_finite() && call.mode != Mode::Apply {
        return Err(INVALID);
    }
    if found.is_none() {
        let settings = args::settings(words, name, defaults(engine), call.mode)?;
        create_with_compactions(engine, call, key, settings)?;
    }
    let sample = Sample { time, value };
    let put = put(
        engine,
        call,
        key,
        sample,
        Some(Duplicates::Last),
        found.and(Some(&mut 0)),
    )?;
    let (time, effect, changes) = put.ok_or(NO_KEY)?;
    tell(call, key, sample, &effect);
    rules::carry_out(engine, call, key, &changes);
    if !matches!(effect, Effect::Ignored) {
        call.notify(EventClass::GENERIC, name, key);
    }
    call.reply_int(time as i64);
    DONE
}

pub fn del(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let query = args::query(&call.argv[2..], "ts.del")?;
    let (from, to) = (query.from, query.to);
    engine.touch_key(call, key);
    let series = seen(engine, call, key)?;
    let oldest = series.oldest();
    let begins_too_early = |rule: &Rule| crate::rule::shown(rule.buckets.begin(from)) < oldest;
    if call.mode != Mode::Apply
        && oldest > 0
        && !series.rules.is_empty()
        && (from < oldest || series.rules.iter().any(begins_too_early))
    {
        return Err(CmdError::Static(
            "ERR TSDB: When a series has compactions, deleting samples or compaction buckets beyond the series \
             retention period is not possible",
        ));
    }
    // A rule can recompute both ends of the range, remove the rest, and reopen its last bucket.
    rules::check_room(call, series, 4, &mut 0)?;
    let last = series.last().unwrap_or_default();
    let series = engine.write::<Series>(call, key)?.ok_or(NO_KEY)?;
    let count = series.remove(from, to);
    if count > 0 {
        let changes = series.compact_without(from, to, last);
        let changes = rules::named(series, changes);
        for rule in &series.rules {
            call.modified_within(&rule.to, 0);
        }
        call.modified(key, count as u64);
        if !changes.is_empty() {
            call.rewrite(&[b"TS.DEL", key, &text::time(from), &text::time(to)]);
            rules::carry_out(engine, call, key, &changes);
        }
        call.notify(EventClass::MODULE, "ts.del", key);
    }
    call.reply_len(count);
    DONE
}

fn has_source(engine: &Engine, call: &Call<'_>, series: &Series) -> bool {
    rules::source(engine, call, series).is_some()
}

pub fn createrule(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (from, to, words) = (call.arg(1), call.arg(2), &call.argv[3..]);
    if !(6..=7).contains(&call.argv.len()) {
        return Err(CmdError::wrong_arity("ts.createrule"));
    }
    let found = args::aggregation(words)?;
    let (at, kind, duration) = found.ok_or_else(|| CmdError::wrong_arity("ts.createrule"))?;
    let align = match (words.len(), words.get(at + 3)) {
        (4, Some(text)) => args::natural(text)
            .ok_or(CmdError::Static("ERR TSDB: Couldn't parse alignTimestamp"))?,
        _ => 0,
    };
    if from == to {
        return Err(CmdError::Static(
            "ERR TSDB: the source key and destination key should be different",
        ));
    }
    rules::settle(engine, call, from);
    rules::settle(engine, call, to);
    engine.touch_key(call, from);
    if has_source(engine, call, seen(engine, call, from)?) {
        return Err(CmdError::Static(
            "ERR TSDB: the source key already has a source rule",
        ));
    }
    engine.touch_key(call, to);
    let filled = seen(engine, call, to)?;
    if !rules::alive(engine, call, filled).is_empty() {
        return Err(CmdError::Static(
            "ERR TSDB: the destination key already has a dst rule",
        ));
    }
    if has_source(engine, call, filled) {
        return Err(CmdError::Static(
            "ERR TSDB: the destination key already has a src rule",
        ));
    }
    tie(engine, call, (from, to), kind, Buckets { duration, align });
    call.modified(from, 1);
    call.modified(to, 1);
    call.notify(EventClass::MODULE, "ts.createrule:src", from);
    call.notify(EventClass::MODULE, "ts.createrule:dest", to);
    call.reply_ok();
    DONE
}

pub fn deleterule(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (from, to) = (call.arg(1), call.arg(2));
    rules::settle(engine, call, from);
    engine.touch_key(call, from);
    engine.touch_key(call, to);
    let series = seen(engine, call, from)?;
    if !rules::alive(engine, call, series)
        .iter()
        .any(|rule| *rule.to == *to)
    {
        return Err(CmdError::Static("ERR TSDB: compaction rule does not exist"));
    }
    if let Some(series) = engine.write::<Series>(call, from)? {
        series.rules.retain(|rule| *rule.to != *to);
    }
    if let Some(series) = engine.write::<Series>(call, to)? {
        series.source = None;
    }
    call.modified(from, 1);
    call.modified(to, 1);
    call.notify(EventClass::MODULE, "ts.deleterule:src", from);
    call.notify(EventClass::MODULE, "ts.deleterule:dest", to);
    call.reply_ok();
    DONE
}

/// Replies with a sample value: a double in RESP3, a simple string in RESP2.
pub fn reply_value(call: &mut Call<'_>, value: f64) {
    if call.proto == Proto::Resp3 {
        return call.reply_double(value);
    }
    if let Some(out) = call.reply.reserve(64) {
        out.push(b'+');
        text::write_value(out, value);
        out.extend_from_slice(b"\r\n");
    }
}

pub fn reply_sample(call: &mut Call<'_>, sample: Sample) {
    call.reply_array(2);
    call.reply_int(sample.time as i64);
    reply_value(call, sample.value);
}

pub fn reply_samples(call: &mut Call<'_>, samples: &[Sample]) {
    call.reply_array(samples.len());
    samples
        .iter()
        .for_each(|sample| reply_sample(call, *sample));
}

/// Replies with the last sample of a series or, if `with_latest` is set, with its open compaction
/// bucket.
pub fn reply_last(engine: &Engine, call: &mut Call<'_>, series: &Series, with_latest: bool) {
    let latest = match with_latest {
        true => rules::latest(engine, call, series),
        false => None,
    };
    match latest.or(series.last()) {
        Some(sample) => reply_sample(call, sample),
        None => call.reply_array(0),
    }
}

pub fn get(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if call.argv.len() > 3 {
        return Err(CmdError::wrong_arity("ts.get"));
    }
    let with_latest = call.argv.len() == 3;
    engine.touch_key(call, call.arg(1));
    let series = seen(engine, call, call.arg(1))?;
    if with_latest && !call.arg_is(2, "LATEST") {
        return Err(CmdError::Static("ERR TSDB: wrong 3rd argument"));
    }
    reply_last(engine, call, series, with_latest);
    DONE
}

pub fn refreshcluster(_: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    call.reply_ok();
    DONE
}
