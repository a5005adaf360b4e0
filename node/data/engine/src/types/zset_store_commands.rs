//! Union, intersection and difference of sorted sets. Plain sets are accepted as inputs too.

use super::listpack::Elem;
use super::zset_commands::reply_entries;
use super::zset_members::Members;
use super::zset_range_commands::store_result;
use super::zset_value::kept;
use super::{SetValue, ZsetValue};
use crate::args;
use crate::logged_result::Examines;
use crate::rows::{Row, counted_keys, key_at};
use crate::spec::{Command, Group};
use crate::{Call, CmdError, CmdResult, DONE, Engine, Mode, Value, ValueRef};
use holdfast_resp::format_double;

pub const COMMANDS: &[Command] = &Group::SortedSet.commands([
    Row::read("zdiff", -3, zdiff)
        .keys(&[counted_keys(1, 1, "RO access")])
        .args("numkeys:int key:key... [WITHSCORES]")
        .docs("6.2.0", "O(L + (N-K)log(N))")
        .summary("Returns the difference of sorted sets."),
    Row::write("zdiffstore", -4, zdiffstore)
        .flags("denyoom")
        .keys(&[key_at(1, "OW update"), counted_keys(2, 1, "RO access")])
        .args("destination:key numkeys:int key:key#1...")
        .docs("6.2.0", "O(L + (N-K)log(N))")
        .summary("Stores the difference of sorted sets."),
    Row::read("zinter", -3, zinter)
        .keys(&[counted_keys(1, 1, "RO access")])
        .args(
            "numkeys:int key:key... [WEIGHTS=weight:int...] \
             [AGGREGATE=(SUM | MIN | MAX | COUNT@8.8.0)<aggregate>] [WITHSCORES]",
        )
        .docs("6.2.0", "O(N*K) + O(M*log(M))")
        .summary("Returns the intersection of sorted sets."),
    Row::read("zintercard", -3, zintercard)
        .keys(&[counted_keys(1, 1, "RO access")])
        .args("numkeys:int key:key... [LIMIT=limit:int]")
        .docs("7.0.0", "O(N*K)")
        .summary("Counts the members in the intersection of sorted sets."),
    Row::write("zinterstore", -4, zinterstore)
        .flags("denyoom")
        .keys(&[key_at(1, "OW update"), counted_keys(2, 1, "RO access")])
        .args(
            "destination:key numkeys:int key:key#1... [WEIGHTS=weight:int...] \
             [AGGREGATE=(SUM | MIN | MAX | COUNT@8.8.0)<aggregate>]",
        )
        .docs("2.0.0", "O(N*K) + O(M*log(M))")
        .summary("Stores the intersection of sorted sets."),
    Row::read("zunion", -3, zunion)
        .keys(&[counted_keys(1, 1, "RO access")])
        .args(
            "numkeys:int key:key... [WEIGHTS=weight:int...] \
             [AGGREGATE=(SUM | MIN | MAX | COUNT@8.8.0)<aggregate>] [WITHSCORES]",
        )
        .docs("6.2.0", "O(N) + O(M*log(M))")
        .summary("Returns the union of sorted sets."),
    Row::write("zunionstore", -4, zunionstore)
        .flags("denyoom")
        .keys(&[key_at(1, "OW update"), counted_keys(2, 1, "RO access")])
        .args(
            "destination:key numkeys:int key:key#1... [WEIGHTS=weight:int...] \
             [AGGREGATE=(SUM | MIN | MAX | COUNT@8.8.0)<aggregate>]",
        )
        .docs("2.0.0", "O(N) + O(M*log(M))")
        .summary("Stores the union of sorted sets."),
]);

/// An input of a set operation. Members of a plain set have a score of 1.
#[derive(Clone, Copy)]
enum Source<'a> {
    Zset(&'a ZsetValue),
    Set(&'a SetValue),
}

impl<'a> Source<'a> {
    fn of(value: ValueRef<'a>) -> Result<Self, CmdError> {
        match value {
            ValueRef::Zset(z) => Ok(Source::Zset(z)),
            ValueRef::Set(s) => Ok(Source::Set(s)),
            _ => Err(CmdError::WRONG_TYPE),
        }
    }

    fn len(self) -> usize {
        match self {
            Source::Zset(z) => z.len(),
            Source::Set(s) => s.len(),
        }
    }

    /// Returns a function that looks up scores, and will be called about `lookups` times. It uses a
    /// hash index for a listpack, if that is cheaper than so many linear searches.
    fn scores(self, lookups: usize) -> impl Fn(&[u8]) -> Option<f64> {
        let is_packed = matches!(self, Source::Zset(z) if z.is_packed());
        let index = (is_packed && lookups >= 32).then(|| {
            let mut index = Members::with_capacity(self.len());
            for (member, score) in self.iter() {
                index.add(member.bytes(&mut None), score);
            }
            index
        });
        move |member| match (&index, self) {
            (Some(index), _) => Some(index.score(index.find(member)?)),
            (None, Source::Zset(z)) => z.score(member),
            (None, Source::Set(s)) => s.contains(member).then_some(1.0),
        }
    }

    fn iter(self) -> Box<dyn Iterator<Item = (Elem<'a>, f64)> + 'a> {
        match self {
            Source::Zset(z) => Box::new(z.iter()),
            Source::Set(s) => Box::new(s.iter().map(|m| (m, 1.0))),
        }
    }
}

/// How a member's scores from several inputs are combined.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// The sum of the weights of the inputs that contain the member.
    Count,
}

impl Aggregate {
    /// Returns what one input contributes to a member's score.
    fn weigh(self, score: f64, weight: f64) -> f64 {
        match self {
            Aggregate::Count => weight,
            Aggregate::Sum | Aggregate::Min | Aggregate::Max => weight * score,
        }
    }

    fn join(self, a: f64, b: f64) -> f64 {
        match self {
            // By convention, the sum of opposite infinities is 0.
            Aggregate::Sum | Aggregate::Count => not_nan(a + b),
            Aggregate::Min if b < a => b,
            Aggregate::Max if b > a => b,
            Aggregate::Min | Aggregate::Max => a,
        }
    }
}

/// The memory per member of a result that is being computed, in addition to the member itself.
const MEMBER_BYTES: usize = 96;

/// Deducts a member of the result, and its copy in the reply or the effects, from `room`.
#[inline]
fn charge(room: &mut usize, member: &[u8]) -> Result<(), CmdError> {
    *room = (room.checked_sub(3 * member.len() + MEMBER_BYTES)).ok_or(CmdError::NO_MEMORY)?;
    Ok(())
}

fn not_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Inter,
    Union,
    Diff,
}

/// The parsed arguments, starting at `numkeys`.
struct Combine<'a> {
    keys: &'a [&'a [u8]],
    weights: Vec<f64>,
    aggregate: Aggregate,
    /// Whether `AGGREGATE COUNT` was given, even if a later option overrides it.
    names_count: bool,
    with_scores: bool,
}

impl<'a> Combine<'a> {
    /// Parses `numkeys` at index `at`, the keys, and the options that follow.
    fn parse(
        engine: &mut Engine,
        call: &mut Call<'a>,
        at: usize,
        operation: Operation,
        store: bool,
    ) -> Result<Self, CmdError> {
        let keys = keys_of(engine, call, at)?;
        let mut combine = Combine {
            keys,
            weights: vec![1.0; keys.len()],
            aggregate: Aggregate::Sum,
            names_count: false,
            with_scores: false,
        };
        let mut i = at + 1 + keys.len();
        while i < call.argv.len() {
            let left = call.argv.len() - i;
            if operation != Operation::Diff && left > keys.len() && call.arg_is(i, "WEIGHTS") {
                for (k, weight) in combine.weights.iter_mut().enumerate() {
                    *weight = call
                        .float_arg(i + 1 + k)
                        .map_err(|_| CmdError::Static("ERR weight value is not a float"))?;
                }
                i += keys.len();
            } else if operation != Operation::Diff && left >= 2 && call.arg_is(i, "AGGREGATE") {
                i += 1;
                combine.aggregate = match () {
                    () if call.arg_is(i, "SUM") => Aggregate::Sum,
                    () if call.arg_is(i, "MIN") => Aggregate::Min,
                    () if call.arg_is(i, "MAX") => Aggregate::Max,
                    () if call.arg_is(i, "COUNT") => Aggregate::Count,
                    () => return Err(CmdError::SYNTAX),
                };
                combine.names_count |= matches!(combine.aggregate, Aggregate::Count);
            } else if !store && call.arg_is(i, "WITHSCORES") {
                combine.with_scores = true;
            } else {
                return Err(CmdError::SYNTAX);
            }
            i += 1;
        }
        Ok(combine)
    }

    /// Computes a union. Members are ordered only once their scores are final.
    fn union(
        &self,
        call: &Call<'_>,
        sources: &[(Option<Source<'_>>, f64)],
        bytes_max: usize,
    ) -> Result<ZsetValue, CmdError> {
        let largest = sources
            .iter()
            .map(|it| it.0.map_or(0, Source::len))
            .max()
            .unwrap_or(0);
        let mut room = call.room();
        call.check_room(largest * MEMBER_BYTES)?;
        let mut ids = Vec::with_capacity(largest);
        let mut members = Members::with_capacity(largest);
        for (source, weight) in sources {
            for (member, score) in source.iter().flat_map(|s| s.iter()) {
                let mut buf = None;
                let member = member.bytes(&mut buf);
                let score = not_nan(self.aggregate.weigh(score, *weight));
                match members.find(member) {
                    Some(id) => {
                        members.set_score(id, kept(self.aggregate.join(members.score(id), score)))
                    }
                    None => {
                        charge(&mut room, member)?;
                        ids.push(members.add(member, kept(score)));
                    }
                }
                if members.bytes() > bytes_max {
                    return Err(CmdError::ZSET_TOO_LARGE);
                }
            }
        }
        Ok(ZsetValue::from_members(members, &ids))
    }

    /// Computes the result, which may be in the large encoding even if it is small.
    fn run(
        &self,
        engine: &Engine,
        call: &Call<'_>,
        operation: Operation,
    ) -> Result<ZsetValue, CmdError> {
        let bytes_max = engine.zset_bytes_max(call);
        let mut sources = Vec::new();
        for (key, weight) in self.keys.iter().zip(&self.weights) {
            let source = engine.peek_value(call, key)?.map(Source::of).transpose()?;
            sources.push((source, *weight));
        }
        if operation != Operation::Diff {
            // Summation order affects rounding, so start with the smallest set, as Valkey does.
            sources.sort_by_key(|(s, _)| s.map_or(0, Source::len));
        }
        if operation == Operation::Union {
            return self.union(call, &sources, bytes_max);
        }
        let Some(((Some(first), weight), others)) = sources.split_first() else {
            return Ok(ZsetValue::new());
        };
        // Only a difference gets here with missing keys, because they sort first.
        let others: Vec<_> = others
            .iter()
            .zip(args::lookups(first.len()))
            .filter_map(|((other, weight), lookups)| Some(((*other)?.scores(lookups), *weight)))
            .collect();
        let (mut result, mut bytes, mut room) = (Vec::new(), 0, call.room());
        for (element, score) in first.iter() {
            let mut buf = None;
            let member = element.bytes(&mut buf);
            let score = if operation == Operation::Diff {
                let is_alone = others.iter().all(|(other, _)| other(member).is_none());
                is_alone.then_some(score)
            } else {
                let own = not_nan(self.aggregate.weigh(score, *weight));
                others.iter().try_fold(own, |joined, (other, weight)| {
                    let score = self.aggregate.weigh(other(member)?, *weight);
                    Some(self.aggregate.join(joined, score))
                })
            };
            if let Some(score) = score {
                charge(&mut room, member)?;
                result.push((element, score));
                bytes += ZsetValue::bytes_of(member);
            }
            if bytes > bytes_max {
                return Err(CmdError::ZSET_TOO_LARGE);
            }
        }
        Ok(ZsetValue::from_distinct(result.into_iter()))
    }
}

/// Parses `numkeys` at index `at` and the keys after it. Checks their types here, because
/// `WRONGTYPE` takes precedence over option errors.
fn keys_of<'a>(
    engine: &mut Engine,
    call: &mut Call<'a>,
    at: usize,
) -> Result<&'a [&'a [u8]], CmdError> {
    let n = call.int_arg(at)?;
    if n < 1 {
        let name = String::from_utf8_lossy(call.arg(0)).to_ascii_lowercase();
        return Err(CmdError::text(format!(
            "ERR at least 1 input key is needed for '{name}' command"
        )));
    }
    let end = usize::try_from(n)
        .unwrap_or(usize::MAX)
        .saturating_add(at + 1);
    let keys = call.argv.get(at + 1..end).ok_or(CmdError::SYNTAX)?;
    for key in keys {
        engine.touch_key(call, key);
        engine.peek_value(call, key)?.map(Source::of).transpose()?;
    }
    Ok(keys)
}

fn answer(engine: &mut Engine, call: &mut Call<'_>, operation: Operation) -> CmdResult {
    let combine = Combine::parse(engine, call, 1, operation, false)?;
    let result = combine.run(engine, call, operation)?;
    let entries = result.entries(0..result.len(), false);
    reply_entries(call, entries, combine.with_scores);
    DONE
}

/// Members per propagated `ZADD`.
const ZADD_MEMBERS_MAX: usize = 1024;
/// Maximum memory size of a result that is propagated member by member, in one log entry.
const PROPAGATED_BYTES_MAX: usize = 512 << 20;

/// Propagates a result as `DEL` and `ZADD`, because Valkey and older releases do not know
/// `AGGREGATE COUNT`. Call this before storing the result.
fn propagate_members(
    engine: &mut Engine,
    call: &mut Call<'_>,
    result: &ZsetValue,
) -> Result<(), CmdError> {
    if !call.fx.enabled() {
        return Ok(());
    }
    if result.memory() > PROPAGATED_BYTES_MAX && call.mode != Mode::Apply {
        return Err(CmdError::Static(
            "ERR the result of AGGREGATE COUNT is too large to replicate",
        ));
    }
    let destination = call.arg(1);
    let key_bytes = call.effects_bytes(result.len() / ZADD_MEMBERS_MAX, destination.len());
    call.check_room(call.effects_bytes(1, result.member_bytes() + 16 * result.len()) + key_bytes)?;
    if engine.exists(call, destination) {
        call.rewrite(&[engine.config().server_del(), destination]);
    }
    let mut members = result.iter();
    for _ in 0..result.len().div_ceil(ZADD_MEMBERS_MAX) {
        let batch = members.by_ref().take(ZADD_MEMBERS_MAX);
        let mut batch: Vec<_> = batch
            .map(|(member, score)| (format_double(score), member, None))
            .collect();
        let mut argv: Vec<&[u8]> = vec![b"ZADD", destination];
        for (score, member, buf) in &mut batch {
            argv.extend([score.as_bytes(), member.bytes(buf)]);
        }
        call.rewrite(&argv);
    }
    Ok(())
}

fn store(engine: &mut Engine, call: &mut Call<'_>, operation: Operation) -> CmdResult {
    let combine = Combine::parse(engine, call, 2, operation, true)?;
    let mut result = match call.fx.logged_result.take().map(|logged| logged.0) {
        Some(None) => ZsetValue::new(),
        Some(Some(Value::Zset(zset))) => zset,
        _ => combine.run(engine, call, operation)?,
    };
    result.fit(&engine.limits());
    let (event, examines) = match operation {
        Operation::Union => ("zunionstore", Examines::All),
        Operation::Inter => ("zinterstore", Examines::Smallest),
        Operation::Diff => ("zdiffstore", Examines::First),
    };
    let (destination, inputs) = (call.arg(1), (combine.keys, examines));
    match combine.names_count {
        true => propagate_members(engine, call, &result)?,
        false => engine.log_result(call, destination, inputs, ValueRef::Zset(&result)),
    }
    store_result(engine, call, result, event)
}

fn zunion(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    answer(engine, call, Operation::Union)
}

fn zinter(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    answer(engine, call, Operation::Inter)
}

fn zdiff(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    answer(engine, call, Operation::Diff)
}

fn zunionstore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    store(engine, call, Operation::Union)
}

fn zinterstore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    store(engine, call, Operation::Inter)
}

fn zdiffstore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    store(engine, call, Operation::Diff)
}

fn zintercard(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let keys = keys_of(engine, call, 1)?;
    let mut limit = 0;
    let mut i = 2 + keys.len();
    while i < call.argv.len() {
        if !call.arg_is(i, "LIMIT") || i + 1 >= call.argv.len() {
            return Err(CmdError::SYNTAX);
        }
        let n = args::int_in(call, i + 1, 0..=i64::MAX, "ERR LIMIT can't be negative")?;
        limit = usize::try_from(n).unwrap_or(usize::MAX);
        i += 2;
    }
    let mut sources = Vec::new();
    for key in keys {
        sources.push(engine.peek_value(call, key)?.map(Source::of).transpose()?);
    }
    let mut n = 0;
    if let Some(mut sources) = sources.into_iter().collect::<Option<Vec<_>>>() {
        sources.sort_by_key(|s| s.len());
        if let Some((first, others)) = sources.split_first() {
            let lookups = first.len().min(if limit > 0 { limit } else { usize::MAX });
            let others = others.iter().zip(args::lookups(lookups));
            let others: Vec<_> = others.map(|(it, lookups)| it.scores(lookups)).collect();
            for (member, _) in first.iter() {
                let mut buf = None;
                let member = member.bytes(&mut buf);
                n += usize::from(others.iter().all(|other| other(member).is_some()));
                if n == limit && limit > 0 {
                    break;
                }
            }
        }
    }
    call.reply_len(n);
    DONE
}
