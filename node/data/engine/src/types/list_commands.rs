//! Single-key list commands. Multi-key and blocking commands are in `list_move_commands`.

use std::ops::Range;

use super::ListValue;
use super::list_value::End;
use crate::rows::{Row, key_at};
use crate::spec::{Command, Group};
use crate::{Call, CmdError, CmdResult, DONE, Engine, EventClass, args};

pub const COMMANDS: &[Command] = &Group::List.commands([
    Row::read("lindex", 3, lindex)
        .keys(&[key_at(1, "RO access")])
        .args("key:key index:int")
        .docs("1.0.0", "O(N)")
        .summary("Returns a list element by index."),
    Row::write("linsert", 5, linsert)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key (BEFORE | AFTER)<where> pivot element")
        .docs("2.2.0", "O(N)")
        .summary("Inserts an element before or after another one."),
    Row::read("llen", 2, llen)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Counts the elements of a list."),
    Row::write("lpop", -2, lpop)
        .flags("fast")
        .keys(&[key_at(1, "RW access delete")])
        .args("key:key [count:int@6.2.0]")
        .docs("1.0.0", "O(N)")
        .summary("Removes and returns elements from the head of a list."),
    Row::read("lpos", -3, lpos)
        .keys(&[key_at(1, "RO access")])
        .args("key:key element [RANK=rank:int] [COUNT=num-matches:int] [MAXLEN=len:int]")
        .docs("6.0.6", "O(N)")
        .summary("Finds the positions of an element in a list."),
    Row::write("lpush", -3, lpush)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key element...")
        .docs("1.0.0", "O(1)")
        .summary("Prepends elements to a list."),
    Row::write("lpushx", -3, lpushx)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key element...")
        .docs("2.2.0", "O(1)")
        .summary("Prepends elements to a list if it exists."),
    Row::read("lrange", 4, lrange)
        .keys(&[key_at(1, "RO access")])
        .args("key:key start:int stop:int")
        .docs("1.0.0", "O(S+N)")
        .summary("Returns a range of list elements."),
    Row::write("lrem", 4, lrem)
        .keys(&[key_at(1, "RW delete")])
        .args("key:key count:int element")
        .docs("1.0.0", "O(N+M)")
        .summary("Removes list elements equal to a value."),
    Row::write("lset", 4, lset)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update")])
        .args("key:key index:int element")
        .docs("1.0.0", "O(N)")
        .summary("Replaces one element of a list."),
    Row::write("ltrim", 4, ltrim)
        .keys(&[key_at(1, "RW delete")])
        .args("key:key start:int stop:int")
        .docs("1.0.0", "O(N)")
        .summary("Trims a list to a range."),
    Row::write("rpop", -2, rpop)
        .flags("fast")
        .keys(&[key_at(1, "RW access delete")])
        .args("key:key [count:int@6.2.0]")
        .docs("1.0.0", "O(N)")
        .summary("Removes and returns elements from the tail of a list."),
    Row::write("rpush", -3, rpush)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key element...")
        .docs("1.0.0", "O(1)")
        .summary("Appends elements to a list."),
    Row::write("rpushx", -3, rpushx)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key element...")
        .docs("2.2.0", "O(1)")
        .summary("Appends elements to a list if it exists."),
]);

fn lpush(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    push(engine, call, End::Left, false)
}

fn rpush(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    push(engine, call, End::Right, false)
}

fn lpushx(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    push(engine, call, End::Left, true)
}

fn rpushx(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    push(engine, call, End::Right, true)
}

fn push(engine: &mut Engine, call: &mut Call<'_>, end: End, existing_only: bool) -> CmdResult {
    let (key, elements) = (call.arg(1), &call.argv[2..]);
    let limits = engine.limits();
    let list = if existing_only {
        match engine.write::<ListValue>(call, key)? {
            Some(list) => list,
            None => {
                call.reply_int(0);
                return DONE;
            }
        }
    } else {
        engine.write_or_create(call, key, ListValue::new)?
    };
    list.prepare(
        elements.iter().map(|e| e.len()).sum(),
        elements.len(),
        &limits,
    );
    for element in elements {
        list.push(end, element, &limits);
    }
    call.reply_len(list.len());
    call.modified(key, elements.len() as u64);
    call.notify(EventClass::LIST, push_event(end), key);
    DONE
}

/// Returns the keyspace event for a push at `end`.
pub(super) fn push_event(end: End) -> &'static str {
    match end {
        End::Left => "lpush",
        End::Right => "rpush",
    }
}

/// Returns the keyspace event for a pop at `end`.
pub(super) fn pop_event(end: End) -> (EventClass, &'static str) {
    let event = match end {
        End::Left => "lpop",
        End::Right => "rpop",
    };
    (EventClass::LIST, event)
}

fn lpop(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    pop(engine, call, End::Left, "lpop")
}

fn rpop(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    pop(engine, call, End::Right, "rpop")
}

fn pop(engine: &mut Engine, call: &mut Call<'_>, end: End, name: &str) -> CmdResult {
    let key = call.arg(1);
    let count = match call.argv.len() {
        2 => None,
        3 => Some(args::count(call, 2)?),
        _ => return Err(CmdError::wrong_arity(name)),
    };
    let Some(len) = engine.look::<ListValue>(call, key)?.map(ListValue::len) else {
        match count {
            None => call.reply_null(),
            Some(_) => call.reply_null_array(),
        }
        return DONE;
    };
    match count {
        None => take(engine, call, key, end, 1)?,
        Some(0) => call.reply_array(0),
        Some(n) => {
            call.reply_array(n.min(len));
            take(engine, call, key, end, n.min(len))?;
        }
    }
    DONE
}

/// Pops `n` elements from a list that has that many, and appends each to the reply. Deletes the key
/// if the list becomes empty.
pub(super) fn take(
    engine: &mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
    end: End,
    n: usize,
) -> Result<(), CmdError> {
    let limits = engine.limits();
    let list = engine
        .write::<ListValue>(call, key)?
        .ok_or(CmdError::NO_SUCH_KEY)?;
    list.pop(end, n, |element| element.write_bulk(&mut call.reply));
    list.shrink(&limits);
    let empty = list.is_empty();
    engine.removed_from(call, key, pop_event(end), empty, n as u64);
    Ok(())
}

fn llen(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let list = engine.read::<ListValue>(call, call.arg(1))?;
    call.reply_len(list.map_or(0, ListValue::len));
    DONE
}

fn lrange(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (start, stop) = (call.int_arg(2)?, call.int_arg(3)?);
    let Some(list) = engine.read::<ListValue>(call, call.arg(1))? else {
        call.reply_array(0);
        return DONE;
    };
    let range = args::index_range(start, stop, list.len());
    call.reply_array(range.len());
    let elements = list.iter_from(range.start, false);
    elements.visit(range.len(), |element| element.write_bulk(&mut call.reply));
    DONE
}

/// Resolves an index, counting from the end if it is negative. Returns `None` if it is out of
/// range.
fn absolute(index: i64, len: usize) -> Option<usize> {
    let index = if index < 0 { len as i64 + index } else { index };
    usize::try_from(index).ok().filter(|i| *i < len)
}

fn lindex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let Some(list) = engine.read::<ListValue>(call, call.arg(1))? else {
        call.reply_null();
        return DONE;
    };
    let index = call.int_arg(2)?;
    match absolute(index, list.len()) {
        Some(i) => {
            (list.iter_from(i, false)).visit(1, |element| element.write_bulk(&mut call.reply))
        }
        None => call.reply_null(),
    }
    DONE
}

fn lset(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, element) = (call.arg(1), call.arg(3));
    let limits = engine.limits();
    let list = engine
        .write::<ListValue>(call, key)?
        .ok_or(CmdError::NO_SUCH_KEY)?;
    let index = absolute(call.int_arg(2)?, list.len()).ok_or(CmdError::INDEX_OUT_OF_RANGE)?;
    list.prepare(element.len(), 1, &limits);
    list.set(index, element, &limits);
    list.shrink(&limits);
    call.modified(key, 1);
    call.notify(EventClass::LIST, "lset", key);
    call.reply_ok();
    DONE
}

fn linsert(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, pivot, element) = (call.arg(1), call.arg(3), call.arg(4));
    let after = match () {
        () if call.arg_is(2, "AFTER") => true,
        () if call.arg_is(2, "BEFORE") => false,
        () => return Err(CmdError::SYNTAX),
    };
    let limits = engine.limits();
    let Some(list) = engine.look::<ListValue>(call, key)? else {
        call.reply_int(0);
        return DONE;
    };
    let [at] = indexes_of(list, pivot, End::Left, usize::MAX, 0..1)[..] else {
        call.reply_int(-1);
        return DONE;
    };
    if let Some(list) = engine.write::<ListValue>(call, key)? {
        list.prepare(element.len(), 1, &limits);
        list.insert(at + usize::from(after), element, &limits);
        call.reply_len(list.len());
        call.modified(key, 1);
        call.notify(EventClass::LIST, "linsert", key);
    }
    DONE
}

fn lrem(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    /// With more matches, rebuilding the list in a single pass is faster.
    const REMOVED_SINGLY_MAX: usize = 16;
    let (key, element) = (call.arg(1), call.arg(3));
    let count = args::negatable_int(call, 2)?;
    let limits = engine.limits();
    let Some(list) = engine.look::<ListValue>(call, key)? else {
        call.reply_int(0);
        return DONE;
    };
    let most = match count {
        0 => usize::MAX,
        n => usize::try_from(n.unsigned_abs()).unwrap_or(usize::MAX),
    };
    let from = if count < 0 { End::Right } else { End::Left };
    let (mut few, mut found) = ([0; REMOVED_SINGLY_MAX], 0);
    let (mut first, mut last) = (usize::MAX, 0);
    list.search(element, from, usize::MAX, |index| {
        few[found % REMOVED_SINGLY_MAX] = index;
        (first, last, found) = (first.min(index), last.max(index), found + 1);
        found < most
    });
    if found > 0
        && let Some(list) = engine.write::<ListValue>(call, key)?
    {
        if let Some(indexes) = few.get_mut(..found) {
            // Remove in descending order, so that the remaining indexes stay valid.
            indexes.sort_unstable();
            indexes
                .iter()
                .rev()
                .for_each(|index| list.remove(*index, 1));
        } else {
            list.retain(&limits, |index, it| {
                it != element || !(first..=last).contains(&index)
            });
        }
        list.shrink(&limits);
        let event = (EventClass::LIST, "lrem");
        let empty = list.is_empty();
        engine.removed_from(call, key, event, empty, found as u64);
    }
    call.reply_len(found);
    DONE
}

/// Returns the indexes of the matches of `wanted` whose rank is in the non-empty range `ranks`.
/// Examines at most `examined_max` elements, starting at `from`.
fn indexes_of(
    list: &ListValue,
    wanted: &[u8],
    from: End,
    examined_max: usize,
    ranks: Range<usize>,
) -> Vec<usize> {
    let (mut found, mut rank) = (Vec::new(), 0);
    list.search(wanted, from, examined_max, |index| {
        if rank >= ranks.start {
            found.push(index);
        }
        rank += 1;
        rank < ranks.end
    });
    found
}

fn ltrim(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let (start, stop) = (call.int_arg(2)?, call.int_arg(3)?);
    let limits = engine.limits();
    if let Some(list) = engine.write::<ListValue>(call, key)? {
        let len = list.len();
        let range = args::index_range(start, stop, len);
        let removed = len - range.len();
        if removed > 0 {
            list.remove(range.end, len);
            list.remove(0, range.start);
            list.shrink(&limits);
        }
        let event = (EventClass::LIST, "ltrim");
        let empty = list.is_empty();
        if removed > 0 {
            engine.removed_from(call, key, event, empty, removed as u64);
        } else {
            call.notify(event.0, event.1, key);
        }
    }
    call.reply_ok();
    DONE
}

fn lpos(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let element = call.arg(2);
    let (mut rank, mut count, mut max_len) = (1i64, None, 0usize);
    let mut i = 3;
    while i < call.argv.len() {
        let more = i + 1 < call.argv.len();
        if call.arg_is(i, "RANK") && more {
            rank = args::negatable_int(call, i + 1)?;
            if rank == 0 {
                return Err(CmdError::Static(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
                ));
            }
        } else if call.arg_is(i, "COUNT") && more {
            let n = args::int_in(call, i + 1, 0..=i64::MAX, "ERR COUNT can't be negative")?;
            count = Some(usize::try_from(n).unwrap_or(usize::MAX));
        } else if call.arg_is(i, "MAXLEN") && more {
            let n = args::int_in(call, i + 1, 0..=i64::MAX, "ERR MAXLEN can't be negative")?;
            max_len = usize::try_from(n).unwrap_or(usize::MAX);
        } else {
            return Err(CmdError::SYNTAX);
        }
        i += 2;
    }
    let mut found = Vec::new();
    if let Some(list) = engine.read::<ListValue>(call, call.arg(1))? {
        let from = if rank < 0 { End::Right } else { End::Left };
        let most = match count {
            None => 1,
            Some(0) => usize::MAX,
            Some(n) => n,
        };
        let examined_max = if max_len == 0 { usize::MAX } else { max_len };
        let skipped = usize::try_from(rank.unsigned_abs() - 1).unwrap_or(usize::MAX);
        let fitting = call.room() / (3 * size_of::<usize>());
        let ranks = skipped..skipped.saturating_add(most.min(fitting + 1));
        found = indexes_of(list, element, from, examined_max, ranks);
        if found.len() > fitting {
            return Err(CmdError::NO_MEMORY);
        }
    }
    match (count, found.first()) {
        (None, Some(at)) => call.reply_len(*at),
        (None, None) => call.reply_null(),
        (Some(_), _) => {
            call.reply_array(found.len());
            for at in found {
                call.reply_len(at);
            }
        }
    }
    DONE
}
