//! Multi-key and blocking list commands.

use super::ListValue;
use super::list_commands::{pop_event, push_event, take};
use super::list_value::End;
use crate::rows::{Row, counted_keys, key_at, key_range};
use crate::spec::{Command, Group};
use crate::{Call, CmdError, CmdResult, DONE, Engine, EventClass, Outcome, Wakes, args};
use holdfast_resp::format_i64;
use std::time::Duration;

pub const COMMANDS: &[Command] = &Group::List.commands([
    Row::write("blmove", 6, blmove)
        .flags("denyoom blocking")
        .keys(&[key_at(1, "RW access delete"), key_at(2, "RW insert")])
        .args(
            "source:key destination:key#1 (LEFT | RIGHT)<wherefrom> (LEFT | RIGHT)<whereto> \
             timeout:double",
        )
        .docs("6.2.0", "O(1)")
        .summary("Moves an element between lists, blocking until one is available."),
    Row::write("blmovem", -6, |engine, call| move_many(engine, call, true))
        .flags("denyoom blocking")
        .keys(&[key_at(1, "RW access delete"), key_at(2, "RW insert")])
        .args(
            "source:key destination:key#1 (LEFT | RIGHT)<wherefrom> (LEFT | RIGHT)<whereto> \
             timeout:double [{(COUNT=count:int | EXACTLY=exactly:int)<selector> \
             (OBO | BULK)<ordering>}<how-many>]",
        )
        .docs("8.10.0", "O(N)")
        .summary("Moves elements between lists, blocking until enough are available."),
    Row::write("blmpop", -5, blmpop)
        .flags("blocking")
        .keys(&[counted_keys(2, 1, "RW access delete")])
        .args("timeout:double numkeys:int key:key... (LEFT | RIGHT)<where> [COUNT=count:int]")
        .docs("7.0.0", "O(N+M)")
        .summary("Pops elements from the first non-empty list, blocking if all are empty."),
    Row::write("blpop", -3, blpop)
        .flags("blocking")
        .keys(&[key_range(1, -2, 1, "RW access delete")])
        .args("key:key... timeout:double")
        .docs("2.0.0", "O(N)")
        .summary("Pops the head of the first non-empty list, blocking if all are empty."),
    Row::write("brpop", -3, brpop)
        .flags("blocking")
        .keys(&[key_range(1, -2, 1, "RW access delete")])
        .args("key:key... timeout:double")
        .docs("2.0.0", "O(N)")
        .summary("Pops the tail of the first non-empty list, blocking if all are empty."),
    Row::write("brpoplpush", 4, brpoplpush)
        .flags("denyoom blocking")
        .keys(&[key_at(1, "RW access delete"), key_at(2, "RW insert")])
        .args("source:key destination:key#1 timeout:double")
        .docs("2.2.0", "O(1)")
        .summary("Moves the tail of a list to the head of another, blocking if it is empty."),
    Row::write("lmove", 5, lmove)
        .flags("denyoom")
        .keys(&[key_at(1, "RW access delete"), key_at(2, "RW insert")])
        .args("source:key destination:key#1 (LEFT | RIGHT)<wherefrom> (LEFT | RIGHT)<whereto>")
        .docs("6.2.0", "O(1)")
        .summary("Moves an element from one list to another."),
    Row::write("lmovem", -5, |engine, call| move_many(engine, call, false))
        .flags("denyoom")
        .keys(&[key_at(1, "RW access delete"), key_at(2, "RW insert")])
        .args(
            "source:key destination:key#1 (LEFT | RIGHT)<wherefrom> (LEFT | RIGHT)<whereto> \
             [{(COUNT=count:int | EXACTLY=exactly:int)<selector> \
             (OBO | BULK)<ordering>}<how-many>]",
        )
        .docs("8.10.0", "O(N)")
        .summary("Moves elements from one list to another."),
    Row::write("lmpop", -4, lmpop)
        .keys(&[counted_keys(1, 1, "RW access delete")])
        .args("numkeys:int key:key... (LEFT | RIGHT)<where> [COUNT=count:int]")
        .docs("7.0.0", "O(N+M)")
        .summary("Pops elements from the first non-empty list."),
    Row::write("rpoplpush", 3, rpoplpush)
        .flags("denyoom")
        .keys(&[key_at(1, "RW access delete"), key_at(2, "RW insert")])
        .args("source:key destination:key#1")
        .docs("1.2.0", "O(1)")
        .summary("Moves the tail of a list to the head of another."),
]);

/// Parses a `LEFT` or `RIGHT` argument.
fn end_arg(call: &Call<'_>, index: usize) -> Result<End, CmdError> {
    if call.arg_is(index, "LEFT") {
        Ok(End::Left)
    } else if call.arg_is(index, "RIGHT") {
        Ok(End::Right)
    } else {
        Err(CmdError::SYNTAX)
    }
}

fn count_arg(call: &Call<'_>, index: usize) -> Result<usize, CmdError> {
    let error = "ERR count should be greater than 0";
    let count = args::int_in(call, index, 1..=i64::MAX, error)?;
    Ok(usize::try_from(count).unwrap_or(usize::MAX))
}

fn lmove(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (from, to) = (end_arg(call, 3)?, end_arg(call, 4)?);
    move_element(engine, call, from, to)
}

fn rpoplpush(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    move_element(engine, call, End::Right, End::Left)
}

fn move_element(engine: &mut Engine, call: &mut Call<'_>, from: End, to: End) -> CmdResult {
    let (source, destination) = (call.arg(1), call.arg(2));
    let limits = engine.limits();
    let Some(list) = engine.look::<ListValue>(call, source)? else {
        call.reply_null();
        return DONE;
    };
    let element = {
        let mut elements = list.iter_from_end(from);
        let element = elements.next().ok_or(CmdError::NO_SUCH_KEY)?;
        // The element is copied here, to the destination, and to the reply.
        call.check_room(3 * element.bytes(&mut None).len())?;
        element.to_boxed()
    };
    if source == destination {
        if let Some(list) = engine.write::<ListValue>(call, source)? {
            list.pop(from, 1, |element| element.write_bulk(&mut call.reply));
            list.prepare(element.len(), 1, &limits);
            list.push(to, &element, &limits);
            list.shrink(&limits);
        }
        call.notify(EventClass::LIST, push_event(to), destination);
        let (class, event) = pop_event(from);
        call.notify(class, event, source);
        call.modified(source, 1);
    } else {
        // Push before popping, because the push event must be notified first.
        let list = engine.write_or_create(call, destination, ListValue::new)?;
        list.prepare(element.len(), 1, &limits);
        list.push(to, &element, &limits);
        call.notify(EventClass::LIST, push_event(to), destination);
        // The pop counts as the one change. The destination is reported only for `WATCH` and so
        // that replies that depend on it are held.
        call.modified(destination, 0);
        take(engine, call, source, from, 1)?;
    }
    DONE
}

fn blmove(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (from, to) = (end_arg(call, 3)?, end_arg(call, 4)?);
    let timeout = args::timeout(call, 5)?;
    if let Some(wait) = wait_for_source(engine, call, timeout)? {
        return wait;
    }
    let result = move_element(engine, call, from, to);
    if result.is_ok() {
        call.rewrite(&[b"LMOVE", call.arg(1), call.arg(2), call.arg(3), call.arg(4)]);
    }
    result
}

fn brpoplpush(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let timeout = args::timeout(call, 3)?;
    if let Some(wait) = wait_for_source(engine, call, timeout)? {
        return wait;
    }
    let result = move_element(engine, call, End::Right, End::Left);
    if result.is_ok() {
        call.rewrite(&[b"RPOPLPUSH", call.arg(1), call.arg(2)]);
    }
    result
}

/// Returns the result of `BLMOVE` or `BRPOPLPUSH` if the source list does not exist, and `None` if
/// it does.
fn wait_for_source(
    engine: &mut Engine,
    call: &mut Call<'_>,
    timeout: Option<Duration>,
) -> Result<Option<CmdResult>, CmdError> {
    let source = call.arg(1);
    if engine.look::<ListValue>(call, source)?.is_some() {
        return Ok(None);
    }
    if !call.may_block {
        // When they may not block, `BLMOVE` and `BRPOPLPUSH` reply with a null bulk string. On
        // timeout they reply with a null array, like other blocking commands.
        call.reply_null();
        return Ok(Some(DONE));
    }
    Ok(Some(args::block::<ListValue>(call, &[source], timeout)))
}

/// Implements `LMOVEM` and `BLMOVEM`.
fn move_many(engine: &mut Engine, call: &mut Call<'_>, blocks: bool) -> CmdResult {
    let (source, destination) = (call.arg(1), call.arg(2));
    let (from, to) = (end_arg(call, 3)?, end_arg(call, 4)?);
    let timeout = blocks.then(|| args::timeout(call, 5)).transpose()?;
    let at = 5 + usize::from(blocks);
    let (is_exact, is_bulk) = (call.arg_is(at, "EXACTLY"), call.arg_is(at + 2, "BULK"));
    let count = match call.argv.len() - at {
        0 => 1,
        3 if is_exact || call.arg_is(at, "COUNT") => count_arg(call, at + 1)?,
        _ => return Err(CmdError::SYNTAX),
    };
    if call.argv.len() > at && !is_bulk && !call.arg_is(at + 2, "OBO") {
        return Err(CmdError::SYNTAX);
    }
    let (limits, needed) = (engine.limits(), if is_exact { count } else { 1 });
    let list = engine.look::<ListValue>(call, source)?;
    let Some(list) = list.filter(|it| it.len() >= needed) else {
        let Some(timeout) = timeout else {
            call.reply_null_array();
            return DONE;
        };
        let mut outcome = args::block::<ListValue>(call, &[source], timeout)?;
        if let Outcome::Block(block) = &mut outcome
            && needed > 1
        {
            // Only the creation of a list signals its key.
            block.wakes = Wakes::OnValueChange;
        }
        return Ok(outcome);
    };
    let (count, takes_all) = (count.min(list.len()), count >= list.len());
    let mut bytes = 0;
    (list.iter_from_end(from)).visit(count, |it| bytes += it.byte_len());
    // Each element is copied here, to the destination, to the reply and to the effects.
    let copy_bytes = bytes + 32 * count;
    call.check_room(3 * copy_bytes + call.effects_bytes(1, copy_bytes))?;
    let mut moved = Vec::with_capacity(count);
    (list.iter_from_end(from)).visit(count, |it| moved.push(it.to_boxed()));
    // Arrange the elements as they will be in the destination.
    if is_bulk && from == End::Right || !is_bulk && to == End::Left {
        moved.reverse();
    }
    let pushed_at = |end: End| {
        let mut elements = Vec::from_iter(moved.iter().map(|it| &**it));
        if end == End::Left {
            elements.reverse();
        }
        elements
    };
    let is_rotation = source == destination;
    let list = engine.write_or_create(call, destination, ListValue::new)?;
    if is_rotation {
        list.pop(from, count, |_| {});
    }
    list.prepare(bytes, count, &limits);
    for element in pushed_at(to) {
        list.push(to, element, &limits);
    }
    list.shrink(&limits);
    call.notify(EventClass::LIST, push_event(to), destination);
    call.modified(destination, 0);
    let list = engine.write::<ListValue>(call, source)?;
    if let Some(list) = list.filter(|_| !is_rotation) {
        list.pop(from, count, |_| {});
        list.shrink(&limits);
    }
    let is_empty = takes_all && !is_rotation;
    engine.removed_from(call, source, pop_event(from), is_empty, count as u64);
    call.reply_array(count);
    moved.iter().for_each(|it| call.reply_bulk(it));
    if call.fx.enabled() {
        // Release 1.0 and Valkey lack the command. A rotated list would lose its TTL if it became
        // empty, so all of its elements are replaced by first pushing them at the other end.
        let (end, pushes_first) = match from {
            End::Left if is_rotation && takes_all => (End::Right, true),
            End::Right if is_rotation && takes_all => (End::Left, true),
            _ => (to, false),
        };
        let count = format_i64(count as i64);
        let pop = vec![pop_name(from), source, count.as_bytes()];
        let name: &[u8] = if end == End::Left { b"LPUSH" } else { b"RPUSH" };
        let push = [vec![name, destination], pushed_at(end)].concat();
        for effect in if pushes_first {
            [push, pop]
        } else {
            [pop, push]
        } {
            call.rewrite(&effect);
        }
    }
    DONE
}

fn blpop(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    blocking_pop(engine, call, End::Left)
}

fn brpop(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    blocking_pop(engine, call, End::Right)
}

fn blocking_pop(engine: &mut Engine, call: &mut Call<'_>, end: End) -> CmdResult {
    let last = call.argv.len() - 1;
    let keys = &call.argv[1..last];
    let timeout = args::timeout(call, last)?;
    let Some((key, _)) = first_list(engine, call, keys)? else {
        return args::block::<ListValue>(call, keys, timeout);
    };
    call.reply_array(2);
    call.reply_bulk(key);
    take(engine, call, key, end, 1)?;
    call.rewrite(&[pop_name(end), key]);
    DONE
}

fn pop_name(end: End) -> &'static [u8] {
    match end {
        End::Left => b"LPOP",
        End::Right => b"RPOP",
    }
}

/// Returns the first key that holds a list, and the list's length. Fails if an earlier key holds
/// another type.
fn first_list<'k>(
    engine: &mut Engine,
    call: &mut Call<'_>,
    keys: &[&'k [u8]],
) -> Result<Option<(&'k [u8], usize)>, CmdError> {
    for key in keys {
        if let Some(list) = engine.look::<ListValue>(call, key)? {
            return Ok(Some((key, list.len())));
        }
    }
    Ok(None)
}

fn lmpop(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    pop_many(engine, call, 1, None)
}

fn blmpop(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    pop_many(engine, call, 2, Some(1))
}

fn pop_many(
    engine: &mut Engine,
    call: &mut Call<'_>,
    keys_at: usize,
    timeout_at: Option<usize>,
) -> CmdResult {
    let (keys, where_at) = args::keys_of(call, keys_at, "ERR numkeys should be greater than 0")?;
    if where_at >= call.argv.len() {
        return Err(CmdError::SYNTAX);
    }
    let end = end_arg(call, where_at)?;
    let count = match call.argv.len() - where_at {
        1 => 1,
        3 if call.arg_is(where_at + 1, "COUNT") => count_arg(call, where_at + 2)?,
        _ => return Err(CmdError::SYNTAX),
    };
    let timeout = timeout_at.map(|i| args::timeout(call, i)).transpose()?;
    match (first_list(engine, call, keys)?, timeout) {
        (Some((key, len)), _) => {
            let n = count.min(len);
            call.reply_array(2);
            call.reply_bulk(key);
            call.reply_array(n);
            take(engine, call, key, end, n)?;
            call.rewrite(&[pop_name(end), key, format_i64(n as i64).as_bytes()]);
        }
        (None, None) => call.reply_null_array(),
        (None, Some(timeout)) => {
            return args::block::<ListValue>(call, keys, timeout);
        }
    }
    DONE
}
