//! Sorted set commands that operate on rank, score or lexicographic ranges.

use super::ZsetValue;
use super::zset_commands::reply_entries;
use crate::args;
use crate::number::parse_f64;
use crate::rows::{Row, key_at};
use crate::spec::{Command, Group};
use crate::value::DataType;
use crate::{Call, CmdError, CmdResult, DONE, Engine, EventClass, Ttl};
use std::ops::Range;

pub const COMMANDS: &[Command] = &Group::SortedSet.commands([
    Row::read("zcount", 4, zcount)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key min:double max:double")
        .docs("2.0.0", "O(log(N))")
        .summary("Counts the members whose scores are within a range."),
    Row::read("zlexcount", 4, zlexcount)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key min max")
        .docs("2.8.9", "O(log(N))")
        .summary("Counts the members within a lexicographical range."),
    Row::read("zrange", -4, zrange)
        .keys(&[key_at(1, "RO access")])
        .args(
            "key:key start stop [(BYSCORE | BYLEX)<sortby>@6.2.0] [REV@6.2.0] \
             [LIMIT={offset:int count:int}<limit>@6.2.0] [WITHSCORES] [XX@9.2.0]",
        )
        .docs("1.2.0", "O(log(N)+M)")
        .summary("Returns a range of a sorted set, by rank, score or lexicographical order."),
    Row::read("zrangebylex", -4, zrangebylex)
        .keys(&[key_at(1, "RO access")])
        .args("key:key min max [LIMIT={offset:int count:int}<limit>] [XX@9.2.0]")
        .docs("2.8.9", "O(log(N)+M)")
        .summary("Returns the members within a lexicographical range."),
    Row::read("zrangebyscore", -4, zrangebyscore)
        .keys(&[key_at(1, "RO access")])
        .args(
            "key:key min:double max:double [WITHSCORES@2.0.0] \
             [LIMIT={offset:int count:int}<limit>] [XX@9.2.0]",
        )
        .docs("1.0.5", "O(log(N)+M)")
        .summary("Returns the members whose scores are within a range."),
    Row::write("zrangestore", -5, zrangestore)
        .flags("denyoom")
        .keys(&[key_at(1, "OW update"), key_at(2, "RO access")])
        .args(
            "dst:key src:key#1 min max [(BYSCORE | BYLEX)<sortby>] [REV] \
             [LIMIT={offset:int count:int}<limit>]",
        )
        .docs("6.2.0", "O(log(N)+M)")
        .summary("Stores a range of a sorted set."),
    Row::write("zremrangebylex", 4, zremrangebylex)
        .keys(&[key_at(1, "RW delete")])
        .args("key:key min max")
        .docs("2.8.9", "O(log(N)+M)")
        .summary("Removes the members within a lexicographical range."),
    Row::write("zremrangebyrank", 4, zremrangebyrank)
        .keys(&[key_at(1, "RW delete")])
        .args("key:key start:int stop:int")
        .docs("2.0.0", "O(log(N)+M)")
        .summary("Removes the members whose ranks are within a range."),
    Row::write("zremrangebyscore", 4, zremrangebyscore)
        .keys(&[key_at(1, "RW delete")])
        .args("key:key min:double max:double")
        .docs("1.2.0", "O(log(N)+M)")
        .summary("Removes the members whose scores are within a range."),
    Row::read("zrevrange", -4, zrevrange)
        .keys(&[key_at(1, "RO access")])
        .args("key:key start:int stop:int [WITHSCORES] [XX@9.2.0]")
        .docs("1.2.0", "O(log(N)+M)")
        .summary("Returns the members within a range of ranks, highest score first."),
    Row::read("zrevrangebylex", -4, zrevrangebylex)
        .keys(&[key_at(1, "RO access")])
        .args("key:key max min [LIMIT={offset:int count:int}<limit>] [XX@9.2.0]")
        .docs("2.8.9", "O(log(N)+M)")
        .summary("Returns the members within a lexicographical range, in reverse order."),
    Row::read("zrevrangebyscore", -4, zrevrangebyscore)
        .keys(&[key_at(1, "RO access")])
        .args(
            "key:key max:double min:double [WITHSCORES] [LIMIT={offset:int count:int}<limit>] \
             [XX@9.2.0]",
        )
        .docs("2.2.0", "O(log(N)+M)")
        .summary("Returns the members whose scores are within a range, highest first."),
]);

/// A range of scores whose bounds are each inclusive or exclusive.
struct ScoreRange {
    min: f64,
    max: f64,
    min_excluded: bool,
    max_excluded: bool,
}

impl ScoreRange {
    fn parse(min: &[u8], max: &[u8]) -> Result<Self, CmdError> {
        let bound = |text: &[u8]| {
            let (excluded, text) = match text {
                [b'(', rest @ ..] => (true, rest),
                _ => (false, text),
            };
            let value = parse_f64(text).ok_or(CmdError::Static("ERR min or max is not a float"))?;
            Ok::<_, CmdError>((value, excluded))
        };
        let (min, min_excluded) = bound(min)?;
        let (max, max_excluded) = bound(max)?;
        Ok(ScoreRange {
            min,
            max,
            min_excluded,
            max_excluded,
        })
    }

    fn ranks(&self, zset: &ZsetValue) -> Range<usize> {
        let start =
            zset.partition_by_score(|s| s < self.min || (self.min_excluded && s == self.min));
        let end =
            zset.partition_by_score(|s| s < self.max || (!self.max_excluded && s == self.max));
        start..end.max(start)
    }
}

/// One bound of a lexicographic range.
#[derive(Clone, Copy)]
enum LexBound<'a> {
    /// `-`: less than all members.
    Min,
    /// `+`: greater than all members.
    Max,
    /// `[member`
    Included(&'a [u8]),
    /// `(member`
    Excluded(&'a [u8]),
}

impl<'a> LexBound<'a> {
    fn parse(text: &'a [u8]) -> Result<Self, CmdError> {
        match text {
            b"-" => Ok(LexBound::Min),
            b"+" => Ok(LexBound::Max),
            [b'[', rest @ ..] => Ok(LexBound::Included(rest)),
            [b'(', rest @ ..] => Ok(LexBound::Excluded(rest)),
            _ => Err(CmdError::Static(
                "ERR min or max not valid string range item",
            )),
        }
    }

    /// Returns `true` if this bound, used as the lower bound, excludes `member`.
    fn is_above(self, member: &[u8]) -> bool {
        match self {
            LexBound::Min => false,
            LexBound::Max => true,
            LexBound::Included(b) => member < b,
            LexBound::Excluded(b) => member <= b,
        }
    }

    /// Returns `true` if this bound, used as the upper bound, includes `member`.
    fn admits(self, member: &[u8]) -> bool {
        match self {
            LexBound::Min => false,
            LexBound::Max => true,
            LexBound::Included(b) => member <= b,
            LexBound::Excluded(b) => member < b,
        }
    }
}

/// A lexicographic range, intended for sets in which all scores are equal.
///
/// If scores differ, Valkey leaves the result unspecified. Here it must be the same on every
/// replica regardless of tree shape, so the range runs from the first member that is not below the
/// minimum up to the next member that is above the maximum.
struct LexRange<'a> {
    min: LexBound<'a>,
    max: LexBound<'a>,
}

impl<'a> LexRange<'a> {
    fn parse(min: &'a [u8], max: &'a [u8]) -> Result<Self, CmdError> {
        Ok(LexRange {
            min: LexBound::parse(min)?,
            max: LexBound::parse(max)?,
        })
    }

    fn ranks(&self, zset: &ZsetValue) -> Range<usize> {
        let score_at = |rank: usize| zset.at_rank(rank).map(|(_, score)| score);
        if score_at(0) == score_at(zset.len().saturating_sub(1)) {
            let start = zset.partition_by_member(|m| self.min.is_above(m));
            let end = zset.partition_by_member(|m| self.max.admits(m));
            return start..end.max(start);
        }
        // The scores differ, so the members may not be in lexicographic order. The result of a
        // binary search would depend on which members it probes, so scan in rank order.
        let entries = zset.entries(0..zset.len(), false);
        let mut members = entries.map(|(member, _)| member).peekable();
        let mut start = 0;
        while members
            .next_if(|m| self.min.is_above(m.bytes(&mut None)))
            .is_some()
        {
            start += 1;
        }
        let len = members
            .take_while(|m| self.max.admits(m.bytes(&mut None)))
            .count();
        start..start + len
    }
}

/// The kind of range.
#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Lex,
}

/// A parsed range argument.
enum Wanted<'a> {
    Rank(i64, i64),
    Score(ScoreRange),
    Lex(LexRange<'a>),
}

impl<'a> Wanted<'a> {
    fn parse(call: &Call<'a>, by: By, min_at: usize, max_at: usize) -> Result<Self, CmdError> {
        Ok(match by {
            By::Rank => Wanted::Rank(call.int_arg(min_at)?, call.int_arg(max_at)?),
            By::Score => Wanted::Score(ScoreRange::parse(call.arg(min_at), call.arg(max_at))?),
            By::Lex => Wanted::Lex(LexRange::parse(call.arg(min_at), call.arg(max_at))?),
        })
    }

    /// Resolves the range to ranks. A rank range counts from the end if `reverse` is set.
    fn ranks(&self, zset: &ZsetValue, reverse: bool) -> Range<usize> {
        match self {
            Wanted::Rank(start, stop) => {
                let len = zset.len();
                let range = args::index_range(*start, *stop, len);
                match reverse && !range.is_empty() {
                    true => len - range.end..len - range.start,
                    false => range,
                }
            }
            Wanted::Score(range) => range.ranks(zset),
            Wanted::Lex(range) => range.ranks(zset),
        }
    }
}

fn zcount(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    count(engine, call, By::Score)
}

fn zlexcount(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    count(engine, call, By::Lex)
}

fn count(engine: &mut Engine, call: &mut Call<'_>, by: By) -> CmdResult {
    let wanted = Wanted::parse(call, by, 2, 3)?;
    let zset = engine.read::<ZsetValue>(call, call.arg(1))?;
    call.reply_len(zset.map_or(0, |z| wanted.ranks(z, false).len()));
    DONE
}

fn zremrangebyrank(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    remove(engine, call, By::Rank)
}

fn zremrangebyscore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    remove(engine, call, By::Score)
}

fn zremrangebylex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    remove(engine, call, By::Lex)
}

fn remove(engine: &mut Engine, call: &mut Call<'_>, by: By) -> CmdResult {
    let key = call.arg(1);
    let wanted = Wanted::parse(call, by, 2, 3)?;
    let Some(ranks) = engine
        .look::<ZsetValue>(call, key)?
        .map(|z| wanted.ranks(z, false))
    else {
        call.reply_int(0);
        return DONE;
    };
    let removed = ranks.len();
    if removed > 0
        && let Some(zset) = engine.write::<ZsetValue>(call, key)?
    {
        zset.remove_range(ranks);
        let event = match by {
            By::Rank => "zremrangebyrank",
            By::Score => "zremrangebyscore",
            By::Lex => "zremrangebylex",
        };
        let empty = zset.is_empty();
        engine.removed_from(call, key, (EventClass::ZSET, event), empty, removed as u64);
    }
    call.reply_len(removed);
    DONE
}

fn zrange(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    range(engine, call, None, None, false)
}

fn zrangestore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    range(engine, call, None, None, true)
}

fn zrevrange(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    range(engine, call, Some(By::Rank), Some(true), false)
}

fn zrangebyscore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    range(engine, call, Some(By::Score), Some(false), false)
}

fn zrevrangebyscore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    range(engine, call, Some(By::Score), Some(true), false)
}

fn zrangebylex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    range(engine, call, Some(By::Lex), Some(false), false)
}

fn zrevrangebylex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    range(engine, call, Some(By::Lex), Some(true), false)
}

/// Implements all `ZRANGE` variants. If `by` or `reverse` is `None`, it is taken from the
/// `BYSCORE`, `BYLEX` and `REV` options. With `store`, argument 1 is the destination and argument 2
/// the source.
fn range(
    engine: &mut Engine,
    call: &mut Call<'_>,
    mut by: Option<By>,
    mut reverse: Option<bool>,
    store: bool,
) -> CmdResult {
    let key_at = if store { 2 } else { 1 };
    let (mut with_scores, mut offset, mut limit) = (false, 0i64, -1i64);
    let mut must_exist = false;
    let mut i = key_at + 3;
    while i < call.argv.len() {
        let left = call.argv.len() - i - 1;
        if !store && call.arg_is(i, "WITHSCORES") {
            with_scores = true;
        } else if !store && call.arg_is(i, "XX") {
            must_exist = true;
        } else if call.arg_is(i, "LIMIT") && left >= 2 {
            offset = call.int_arg(i + 1)?;
            limit = call.int_arg(i + 2)?;
            i += 2;
        } else if reverse.is_none() && call.arg_is(i, "REV") {
            reverse = Some(true);
        } else if by.is_none() && call.arg_is(i, "BYLEX") {
            by = Some(By::Lex);
        } else if by.is_none() && call.arg_is(i, "BYSCORE") {
            by = Some(By::Score);
        } else {
            return Err(CmdError::SYNTAX);
        }
        i += 1;
    }
    let (by, reverse) = (by.unwrap_or(By::Rank), reverse.unwrap_or(false));
    if limit != -1 && by == By::Rank {
        return Err(CmdError::Static(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if with_scores && by == By::Lex {
        return Err(CmdError::Static(
            "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
        ));
    }
    // Reversed score and lexicographic ranges give the maximum first.
    let (min_at, max_at) = match reverse && by != By::Rank {
        true => (key_at + 2, key_at + 1),
        false => (key_at + 1, key_at + 2),
    };
    let wanted = Wanted::parse(call, by, min_at, max_at)?;
    let limits = engine.limits();
    let Some(zset) = engine.read::<ZsetValue>(call, call.arg(key_at))? else {
        if store {
            return store_result(engine, call, ZsetValue::new(), "zrangestore");
        }
        match must_exist {
            true => call.reply_null_array(),
            false => call.reply_array(0),
        }
        return DONE;
    };
    let mut ranks = wanted.ranks(zset, reverse);
    if by != By::Rank {
        ranks = cut(ranks, offset, limit, reverse);
    }
    if store {
        // The members are measured only if a copy of the whole set would not fit.
        if call.check_room(3 * zset.member_bytes()).is_err() {
            let members = zset.range(ranks.clone(), false);
            call.check_room(members.map(|it| it.0.copy_bytes() + 64).sum())?;
        }
        let result = zset.copy_range(ranks, &limits);
        return store_result(engine, call, result, "zrangestore");
    }
    reply_entries(call, zset.entries(ranks, reverse), with_scores);
    DONE
}

/// Applies `LIMIT offset count` to a range. A negative count means no limit, and a negative offset
/// gives an empty range.
fn cut(ranks: Range<usize>, offset: i64, limit: i64, reverse: bool) -> Range<usize> {
    let Ok(offset) = usize::try_from(offset) else {
        return 0..0;
    };
    let offset = offset.min(ranks.len());
    let n = usize::try_from(limit)
        .unwrap_or(usize::MAX)
        .min(ranks.len() - offset);
    if reverse {
        let end = ranks.end - offset;
        end - n..end
    } else {
        let start = ranks.start + offset;
        start..start + n
    }
}

/// Stores `result` at the key in argument 1, or deletes that key if the result is empty. Replies
/// with the result's size.
pub(super) fn store_result(
    engine: &mut Engine,
    call: &mut Call<'_>,
    result: ZsetValue,
    event: &'static str,
) -> CmdResult {
    let destination = call.arg(1);
    call.reply_len(result.len());
    if !result.is_empty() {
        engine.set_value(call, destination, result.into_value(), Ttl::Clear);
        call.modified(destination, 1);
        call.notify(EventClass::ZSET, event, destination);
    } else {
        engine.delete_and_report(call, destination);
    }
    DONE
}
