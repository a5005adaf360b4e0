//! Sorted set commands that operate on single members or pop from either end. See
//! `zset_range_commands` for ranges and `zset_store_commands` for set operations.

use super::ZsetValue;
use super::zset_members::Members;
use super::zset_value::{Entries, Entry, Inserted};
use crate::args::{self, ScanArgs};
use crate::number::format_17_digits;
use crate::rows::{Row, counted_keys, key_at, key_range};
use crate::scan_cursor::ScanCursor;
use crate::spec::{Command, Group};
use crate::{Call, CmdError, CmdResult, DONE, Engine, EventClass};
use holdfast_resp::{Proto, format_i64};
use smallvec::SmallVec;

pub const COMMANDS: &[Command] = &Group::SortedSet.commands([
    Row::write("bzmpop", -5, bzmpop)
        .flags("blocking")
        .keys(&[counted_keys(2, 1, "RW access delete")])
        .args("timeout:double numkeys:int key:key... (MIN | MAX)<where> [COUNT=count:int]")
        .docs("7.0.0", "O(K) + O(M*log(N))")
        .summary("Pops members from the first non-empty sorted set, blocking if all are empty."),
    Row::write("bzpopmax", -3, bzpopmax)
        .flags("blocking fast")
        .keys(&[key_range(1, -2, 1, "RW access delete")])
        .args("key:key... timeout:double")
        .docs("5.0.0", "O(log(N))")
        .summary("Pops the member with the highest score, blocking until one is available."),
    Row::write("bzpopmin", -3, bzpopmin)
        .flags("blocking fast")
        .keys(&[key_range(1, -2, 1, "RW access delete")])
        .args("key:key... timeout:double")
        .docs("5.0.0", "O(log(N))")
        .summary("Pops the member with the lowest score, blocking until one is available."),
    Row::write("zadd", -4, zadd)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW update")])
        .args(
            "key:key [(NX | XX)<condition>@3.0.2] [(GT | LT)<comparison>@6.2.0] [CH<change>@3.0.2] \
             [INCR<increment>@3.0.2] {score:double member}<data>...",
        )
        .docs("1.2.0", "O(log(N))")
        .summary("Adds members to a sorted set, or changes their scores."),
    Row::read("zcard", 2, zcard)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key")
        .docs("1.2.0", "O(1)")
        .summary("Counts the members of a sorted set."),
    Row::write("zincrby", 4, zincrby)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key increment:int member")
        .docs("1.2.0", "O(log(N))")
        .summary("Increments the score of a member."),
    Row::write("zmpop", -4, zmpop)
        .keys(&[counted_keys(1, 1, "RW access delete")])
        .args("numkeys:int key:key... (MIN | MAX)<where> [COUNT=count:int]")
        .docs("7.0.0", "O(K) + O(M*log(N))")
        .summary("Pops members from the first non-empty sorted set."),
    Row::read("zmscore", -3, zmscore)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key member...")
        .docs("6.2.0", "O(N)")
        .summary("Returns the scores of several members."),
    Row::write("zpopmax", -2, zpopmax)
        .flags("fast")
        .keys(&[key_at(1, "RW access delete")])
        .args("key:key [count:int]")
        .docs("5.0.0", "O(log(N)*M)")
        .summary("Removes and returns the members with the highest scores."),
    Row::write("zpopmin", -2, zpopmin)
        .flags("fast")
        .keys(&[key_at(1, "RW access delete")])
        .args("key:key [count:int]")
        .docs("5.0.0", "O(log(N)*M)")
        .summary("Removes and returns the members with the lowest scores."),
    Row::read("zrandmember", -2, zrandmember)
        .keys(&[key_at(1, "RO access")])
        .args("key:key [{count:int [WITHSCORES]}<options>]")
        .tips("nondeterministic_output")
        .docs("6.2.0", "O(N)")
        .summary("Returns random members of a sorted set."),
    Row::read("zrank", -3, zrank)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key member [WITHSCORE]")
        .docs("2.0.0", "O(log(N))")
        .summary("Returns the rank of a member, by ascending score."),
    Row::write("zrem", -3, zrem)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key member...")
        .docs("1.2.0", "O(M*log(N))")
        .summary("Removes members from a sorted set."),
    Row::read("zrevrank", -3, zrevrank)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key member [WITHSCORE]")
        .docs("2.0.0", "O(log(N))")
        .summary("Returns the rank of a member, by descending score."),
    Row::read("zscan", -3, zscan)
        .flags("node_specific")
        .keys(&[key_at(1, "RO access")])
        .args("key:key cursor:int [MATCH=pattern:pattern] [COUNT=count:int] [NOSCORES]")
        .tips("nondeterministic_output")
        .docs("2.8.0", "O(1)")
        .summary("Iterates over the members of a sorted set."),
    Row::read("zscore", 3, zscore)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key member")
        .docs("1.2.0", "O(1)")
        .summary("Returns the score of a member."),
]);

/// From this many members on, a new small set is built in the large encoding and then packed, which
/// is faster than searching a listpack for each member.
const BULK_MEMBERS_MIN: usize = 16;

/// The options of `ZADD`.
#[derive(Clone, Copy, Default)]
struct AddOptions {
    absent_only: bool,
    present_only: bool,
    greater: bool,
    less: bool,
    changed: bool,
    increment: bool,
}

impl AddOptions {
    /// Returns the score to set for a member whose score is `old`, or `None` to skip the member.
    fn new_score(self, old: Option<f64>, given: f64) -> Option<f64> {
        let Some(old) = old else {
            return (!self.present_only).then_some(given);
        };
        let score = if self.increment { given + old } else { given };
        let skip =
            self.absent_only || (self.less && score >= old) || (self.greater && score <= old);
        (!skip).then_some(score)
    }
}

pub(super) fn zadd(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    add(engine, call, AddOptions::default())
}

fn zincrby(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    add(
        engine,
        call,
        AddOptions {
            increment: true,
            ..AddOptions::default()
        },
    )
}

fn add(engine: &mut Engine, call: &mut Call<'_>, mut options: AddOptions) -> CmdResult {
    let key = call.arg(1);
    let mut at = 2;
    while at < call.argv.len() {
        let option = match () {
            () if call.arg_is(at, "NX") => &mut options.absent_only,
            () if call.arg_is(at, "XX") => &mut options.present_only,
            () if call.arg_is(at, "CH") => &mut options.changed,
            () if call.arg_is(at, "INCR") => &mut options.increment,
            () if call.arg_is(at, "GT") => &mut options.greater,
            () if call.arg_is(at, "LT") => &mut options.less,
            () => break,
        };
        *option = true;
        at += 1;
    }
    let o = options;
    let pairs = &call.argv[at..];
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Err(CmdError::SYNTAX);
    }
    if o.absent_only && o.present_only {
        return Err(CmdError::Static(
            "ERR XX and NX options at the same time are not compatible",
        ));
    }
    if [o.greater, o.less, o.absent_only]
        .iter()
        .filter(|set| **set)
        .count()
        > 1
    {
        return Err(CmdError::Static(
            "ERR GT, LT, and/or NX options at the same time are not compatible",
        ));
    }
    if o.increment && pairs.len() > 2 {
        return Err(CmdError::Static(
            "ERR INCR option supports a single increment-element pair",
        ));
    }
    let scores = (at..call.argv.len())
        .step_by(2)
        .map(|i| call.float_arg(i))
        .collect::<Result<SmallVec<f64, 16>, _>>()?;
    let members = pairs.iter().skip(1).step_by(2);
    let longest = members.clone().map(|m| m.len()).max().unwrap_or(0);
    let limits = engine.limits();
    let bytes_max = engine.zset_bytes_max(call);
    // Upper bound on the bytes added, assuming that all members are new.
    let bytes: usize = match o.present_only {
        true => 0,
        false => members.clone().map(|m| ZsetValue::bytes_of(m)).sum(),
    };
    if bytes > bytes_max {
        return Err(CmdError::ZSET_TOO_LARGE);
    }
    let zset = if o.present_only {
        engine.write::<ZsetValue>(call, key)?
    } else {
        let empty = || ZsetValue::new_for(scores.len(), longest, &limits);
        Some(engine.write_or_create(call, key, empty)?)
    };
    let (mut added, mut updated, mut result) = (0u64, 0u64, None);
    if let Some(zset) = zset {
        // A newly created set cannot exceed the limit, because `bytes` was checked above. The error
        // below therefore leaves no empty set behind.
        if bytes > 0 && zset.bytes() + bytes > bytes_max {
            let absent = members.clone().filter(|m| zset.score(m).is_none());
            let bytes: usize = absent.map(|m| ZsetValue::bytes_of(m)).sum();
            if bytes > 0 && zset.bytes() + bytes > bytes_max {
                return Err(CmdError::ZSET_TOO_LARGE);
            }
        }
        if let ZsetValue::Ordered(it) = &*zset
            && bytes > 0
            && !zset.is_empty()
        {
            let fits = call.check_room(it.members.growth_bytes(scores.len()));
            if fits.is_err() && members.clone().any(|m| zset.score(m).is_none()) {
                fits?;
            }
        }
        zset.prepare(scores.len(), longest, &limits);
        let is_bulk = zset.is_empty() && zset.is_packed() && scores.len() >= BULK_MEMBERS_MIN;
        if is_bulk {
            *zset = ZsetValue::from_members(Members::with_capacity(scores.len()), &[]);
        }
        for (i, (member, &given)) in members.zip(&scores).enumerate() {
            zset.prefetch(&pairs[1..], 2, i);
            let decide = |old| {
                result = o.new_score(old, given);
                result.filter(|score| !score.is_nan())
            };
            match zset.update(member, &limits, decide) {
                Inserted::Added => added += 1,
                Inserted::Updated => updated += 1,
                Inserted::Same => {}
            }
        }
        if is_bulk {
            zset.fit(&limits);
        }
    }
    if result.is_some_and(f64::is_nan) {
        // `INCR` allows only one pair, so nothing has been modified.
        return Err(CmdError::Static(
            "ERR resulting score is not a number (NaN)",
        ));
    }
    if added + updated > 0 {
        call.modified(key, added + updated);
        let event = if o.increment { "zincr" } else { "zadd" };
        call.notify(EventClass::ZSET, event, key);
    }
    match (o.increment, result) {
        (true, Some(score)) => call.reply_double(score),
        (true, None) => call.reply_null(),
        (false, _) => call.reply_int(if o.changed { added + updated } else { added } as i64),
    }
    DONE
}

fn zrem(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let Some(zset) = engine.write::<ZsetValue>(call, key)? else {
        call.reply_int(0);
        return DONE;
    };
    let (members, mut removed) = (&call.argv[2..], 0);
    for (i, member) in members.iter().enumerate() {
        zset.prefetch(members, 1, i);
        removed += usize::from(zset.remove(member));
    }
    if removed > 0 {
        let event = (EventClass::ZSET, "zrem");
        let empty = zset.is_empty();
        engine.removed_from(call, key, event, empty, removed as u64);
    }
    call.reply_len(removed);
    DONE
}

fn zcard(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let zset = engine.read::<ZsetValue>(call, call.arg(1))?;
    call.reply_len(zset.map_or(0, ZsetValue::len));
    DONE
}

fn zscore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let zset = engine.read::<ZsetValue>(call, call.arg(1))?;
    match zset.and_then(|z| z.score(call.arg(2))) {
        Some(score) => call.reply_double(score),
        None => call.reply_null(),
    }
    DONE
}

fn zmscore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    each_score(engine, call, |call, score| match score {
        Some(score) => call.reply_double(score),
        None => call.reply_null(),
    })
}

/// Replies with an array, calling `answer` with the score of each requested member, or `None` if it
/// is missing.
pub(super) fn each_score(
    engine: &mut Engine,
    call: &mut Call<'_>,
    mut answer: impl FnMut(&mut Call<'_>, Option<f64>),
) -> CmdResult {
    let zset = engine.read::<ZsetValue>(call, call.arg(1))?;
    let members = &call.argv[2..];
    call.reply_array(members.len());
    for (i, member) in members.iter().enumerate() {
        let zset = zset.inspect(|z| z.prefetch(members, 1, i));
        answer(call, zset.and_then(|z| z.score(member)));
    }
    DONE
}

fn zrank(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    rank(engine, call, "zrank", false)
}

fn zrevrank(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    rank(engine, call, "zrevrank", true)
}

fn rank(engine: &mut Engine, call: &mut Call<'_>, name: &str, reverse: bool) -> CmdResult {
    let with_score = match call.argv.len() {
        3 => false,
        4 if call.arg_is(3, "WITHSCORE") => true,
        4 => return Err(CmdError::SYNTAX),
        _ => return Err(CmdError::wrong_arity(name)),
    };
    let member = call.arg(2);
    let zset = engine.read::<ZsetValue>(call, call.arg(1))?;
    match zset.and_then(|z| Some((z, z.rank(member)?))) {
        Some((zset, rank)) => {
            if with_score {
                call.reply_array(2);
            }
            call.reply_len(if reverse { zset.len() - 1 - rank } else { rank });
            if with_score && let Some(score) = zset.score(member) {
                call.reply_double(score);
            }
        }
        None if with_score => call.reply_null_array(),
        None => call.reply_null(),
    }
    DONE
}

/// The end of the sorted set to pop from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Where {
    Min,
    Max,
}

impl Where {
    fn pop_name(self) -> &'static [u8] {
        match self {
            Where::Min => b"ZPOPMIN",
            Where::Max => b"ZPOPMAX",
        }
    }
}

/// Writes a member, and its score if `with_score`. With `nested`, the two form an array.
#[inline]
fn reply_entry(call: &mut Call<'_>, (member, score): Entry<'_>, with_score: bool, nested: bool) {
    if nested {
        call.reply_array(2);
    }
    call.reply_bulk(member.bytes(&mut None));
    if with_score {
        score.write(&mut call.reply, call.proto);
    }
}

/// Writes the header of an array of `len` members, and returns whether its entries are nested.
fn reply_header(call: &mut Call<'_>, len: usize, with_scores: bool) -> bool {
    let nested = with_scores && call.proto == Proto::Resp3;
    call.reply_array(if with_scores && !nested { len * 2 } else { len });
    nested
}

/// Replies with an array of members, optionally with their scores.
pub(super) fn reply_entries(call: &mut Call<'_>, entries: Entries<'_>, with_scores: bool) {
    let nested = reply_header(call, entries.len(), with_scores);
    for entry in entries {
        reply_entry(call, entry, with_scores, nested);
    }
}

/// Pops up to `n` members from an existing sorted set into the reply, and deletes the key if the
/// set becomes empty. `header` is called first with their number, and returns whether the entries
/// are nested. Returns the number of members.
fn take(
    engine: &mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
    end: Where,
    n: usize,
    header: impl FnOnce(&mut Call<'_>, usize) -> bool,
) -> Result<usize, CmdError> {
    let zset = engine
        .write::<ZsetValue>(call, key)?
        .ok_or(CmdError::NO_SUCH_KEY)?;
    let len = zset.len();
    let n = n.min(len);
    let range = match end {
        Where::Min => 0..n,
        Where::Max => len - n..len,
    };
    let nested = header(call, n);
    for entry in zset.entries(range.clone(), end == Where::Max) {
        reply_entry(call, entry, true, nested);
    }
    zset.remove_range(range);
    if n > 0 {
        let event = match end {
            Where::Min => "zpopmin",
            Where::Max => "zpopmax",
        };
        engine.removed_from(call, key, (EventClass::ZSET, event), n == len, n as u64);
    }
    Ok(n)
}

fn zpopmin(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    pop(engine, call, Where::Min)
}

fn zpopmax(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    pop(engine, call, Where::Max)
}

fn pop(engine: &mut Engine, call: &mut Call<'_>, end: Where) -> CmdResult {
    let key = call.arg(1);
    let count = match call.argv.len() {
        2 => None,
        3 => Some(args::count(call, 2)?),
        _ => return Err(CmdError::SYNTAX),
    };
    if engine.look::<ZsetValue>(call, key)?.is_none() || count == Some(0) {
        call.reply_array(0);
        return DONE;
    }
    take(engine, call, key, end, count.unwrap_or(1), |call, n| {
        let nested = call.proto == Proto::Resp3 && count.is_some();
        call.reply_array(if nested { n } else { n * 2 });
        nested
    })?;
    DONE
}

/// Returns the first key that holds a sorted set. Fails if an earlier key holds another type.
fn first_zset<'k>(
    engine: &mut Engine,
    call: &mut Call<'_>,
    keys: &[&'k [u8]],
) -> Result<Option<&'k [u8]>, CmdError> {
    for key in keys {
        if engine.look::<ZsetValue>(call, key)?.is_some() {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

fn bzpopmin(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    blocking_pop(engine, call, Where::Min)
}

fn bzpopmax(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    blocking_pop(engine, call, Where::Max)
}

fn blocking_pop(engine: &mut Engine, call: &mut Call<'_>, end: Where) -> CmdResult {
    let last = call.argv.len() - 1;
    let keys = &call.argv[1..last];
    let timeout = args::timeout(call, last)?;
    let Some(key) = first_zset(engine, call, keys)? else {
        return args::block::<ZsetValue>(call, keys, timeout);
    };
    take(engine, call, key, end, 1, |call, n| {
        call.reply_array(1 + n * 2);
        call.reply_bulk(key);
        false
    })?;
    call.rewrite(&[end.pop_name(), key]);
    DONE
}

fn zmpop(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    pop_many(engine, call, 1, None)
}

fn bzmpop(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    pop_many(engine, call, 2, Some(1))
}

fn pop_many(
    engine: &mut Engine,
    call: &mut Call<'_>,
    keys_at: usize,
    timeout_at: Option<usize>,
) -> CmdResult {
    let (keys, where_at) = args::keys_of(call, keys_at, "ERR numkeys should be greater than 0")?;
    let end = match () {
        () if call.arg_is(where_at, "MIN") => Where::Min,
        () if call.arg_is(where_at, "MAX") => Where::Max,
        () => return Err(CmdError::SYNTAX),
    };
    let count = match call.argv.len() - where_at {
        1 => 1,
        3 if call.arg_is(where_at + 1, "COUNT") => {
            let n = args::int_in(
                call,
                where_at + 2,
                1..=i64::MAX,
                "ERR count should be greater than 0",
            )?;
            usize::try_from(n).unwrap_or(usize::MAX)
        }
        _ => return Err(CmdError::SYNTAX),
    };
    let timeout = timeout_at.map(|i| args::timeout(call, i)).transpose()?;
    match (first_zset(engine, call, keys)?, timeout) {
        (Some(key), _) => {
            let n = take(engine, call, key, end, count, |call, n| {
                call.reply_array(2);
                call.reply_bulk(key);
                call.reply_array(n);
                true
            })?;
            call.rewrite(&[end.pop_name(), key, &format_i64(n as i64)]);
        }
        (None, None) => call.reply_null_array(),
        (None, Some(timeout)) => {
            return args::block::<ZsetValue>(call, keys, timeout);
        }
    }
    DONE
}

fn zrandmember(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let reply_max = engine.config().reply_bytes_max;
    let key = call.arg(1);
    if call.argv.len() == 2 {
        match engine.read::<ZsetValue>(call, key)? {
            None => call.reply_null(),
            Some(zset) => {
                let (member, _) = zset
                    .at_rank(call.rng.index(zset.len()))
                    .ok_or(CmdError::NO_SUCH_KEY)?;
                call.reply_bulk(member.bytes(&mut None));
            }
        }
        return DONE;
    }
    let (n, repeat) = args::draws(call, 2)?;
    let with_scores = match call.argv.len() {
        3 => false,
        4 if call.arg_is(3, "WITHSCORES") => true,
        _ => return Err(CmdError::SYNTAX),
    };
    if with_scores && n > i64::MAX as usize / 2 {
        return Err(CmdError::Static("ERR value is out of range"));
    }
    let Some(zset) = engine.read::<ZsetValue>(call, key)? else {
        call.reply_array(0);
        return DONE;
    };
    // A negative count samples with replacement, in random order.
    let picks = if repeat {
        None
    } else {
        call.check_room(n.min(zset.len()) * 4 * size_of::<usize>())?;
        Some(args::distinct_indexes(call, zset.len(), n))
    };
    let total = picks.as_ref().map_or(n, Vec::len);
    let (nested, mut by_rank) = (reply_header(call, total, with_scores), zset.by_rank());
    for i in 0..total {
        call.check_reply(reply_max)?;
        let index = match &picks {
            Some(picks) => picks[i],
            None => call.rng.index(zset.len()),
        };
        reply_entry(call, by_rank(index), with_scores, nested);
    }
    DONE
}

fn zscan(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let cursor = ScanCursor::parse(call, 2, engine.config().cursor_tag)?;
    let Some(zset) = engine.read::<ZsetValue>(call, call.arg(1))? else {
        args::reply_empty_scan(call);
        return DONE;
    };
    let scan = ScanArgs::parse(call, Some("NOSCORES"))?;
    let is_packed = zset.is_packed();
    scan.run(call, cursor, |cursor, report| {
        zset.scan(cursor, |(member, score)| {
            let mut buf = None;
            // Valkey formats scores differently for the two encodings.
            let score = match (scan.keys_only, is_packed) {
                (true, _) => None,
                (false, true) => Some(score.text(&mut buf)),
                (false, false) => Some(buf.insert(format_17_digits(score.get())).as_bytes()),
            };
            report(member.bytes(&mut None), score);
        })
    });
    DONE
}
