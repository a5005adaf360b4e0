//! Set commands.

use smallvec::SmallVec;

use super::SetValue;
use super::listpack::Elem;
use crate::args::{self, ScanArgs};
use crate::call::LOGGED_COPIES;
use crate::logged_result::Examines;
use crate::rows::{Row, counted_keys, key_at, keys_from};
use crate::scan_cursor::ScanCursor;
use crate::spec::{Command, Group};
use crate::value::{DataType, Value, ValueRef};
use crate::{Call, CmdError, CmdResult, DONE, Engine, EventClass, Ttl};

pub const COMMANDS: &[Command] = &Group::Set.commands([
    Row::write("sadd", -3, sadd)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key member...")
        .docs("1.0.0", "O(1)")
        .summary("Adds members to a set."),
    Row::read("scard", 2, scard)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Counts the members of a set."),
    Row::read("sdiff", -2, sdiff)
        .keys(&[keys_from(1, "RO access")])
        .args("key:key...")
        .tips("nondeterministic_output_order")
        .docs("1.0.0", "O(N)")
        .summary("Returns the difference of sets."),
    Row::read("sdiffcard", -3, sdiffcard)
        .keys(&[counted_keys(1, 1, "RO access")])
        .args("numkeys:int key:key... [LIMIT=limit:int]")
        .docs("8.10.0", "O(N)")
        .summary("Counts the members in the difference of sets."),
    Row::write("sdiffstore", -3, sdiffstore)
        .flags("denyoom")
        .keys(&[key_at(1, "OW update"), keys_from(2, "RO access")])
        .args("destination:key key:key#1...")
        .docs("1.0.0", "O(N)")
        .summary("Stores the difference of sets."),
    Row::read("sinter", -2, sinter)
        .keys(&[keys_from(1, "RO access")])
        .args("key:key...")
        .tips("nondeterministic_output_order")
        .docs("1.0.0", "O(N*M)")
        .summary("Returns the intersection of sets."),
    Row::read("sintercard", -3, sintercard)
        .keys(&[counted_keys(1, 1, "RO access")])
        .args("numkeys:int key:key... [LIMIT=limit:int]")
        .docs("7.0.0", "O(N*M)")
        .summary("Counts the members in the intersection of sets."),
    Row::write("sinterstore", -3, sinterstore)
        .flags("denyoom")
        .keys(&[key_at(1, "OW update"), keys_from(2, "RO access")])
        .args("destination:key key:key#1...")
        .docs("1.0.0", "O(N*M)")
        .summary("Stores the intersection of sets."),
    Row::read("sismember", -3, sismember)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key member [XX@9.2.0]")
        .docs("1.0.0", "O(1)")
        .summary("Checks whether a value is a member of a set."),
    Row::read("smembers", 2, smembers)
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .tips("nondeterministic_output_order")
        .docs("1.0.0", "O(N)")
        .summary("Lists the members of a set."),
    Row::read("smismember", -3, smismember)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key member...")
        .docs("6.2.0", "O(N)")
        .summary("Checks whether each of several values is a member of a set."),
    Row::write("smove", 4, smove)
        .flags("fast")
        .keys(&[key_at(1, "RW access delete"), key_at(2, "RW insert")])
        .args("source:key destination:key#1 member")
        .docs("1.0.0", "O(1)")
        .summary("Moves a member from one set to another."),
    Row::write("spop", -2, spop)
        .flags("fast")
        .keys(&[key_at(1, "RW access delete")])
        .args("key:key [count:int@3.2.0]")
        .tips("nondeterministic_output")
        .docs("1.0.0", "O(1)")
        .summary("Removes and returns random members of a set."),
    Row::read("srandmember", -2, srandmember)
        .keys(&[key_at(1, "RO access")])
        .args("key:key [count:int@2.6.0]")
        .tips("nondeterministic_output")
        .docs("1.0.0", "O(1)")
        .summary("Returns random members of a set."),
    Row::write("srem", -3, srem)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key member...")
        .docs("1.0.0", "O(N)")
        .summary("Removes members from a set."),
    Row::read("sscan", -3, sscan)
        .flags("node_specific")
        .keys(&[key_at(1, "RO access")])
        .args("key:key cursor:int [MATCH=pattern:pattern] [COUNT=count:int]")
        .tips("nondeterministic_output")
        .docs("2.8.0", "O(1)")
        .summary("Iterates over the members of a set."),
    Row::read("sunion", -2, sunion)
        .keys(&[keys_from(1, "RO access")])
        .args("key:key...")
        .tips("nondeterministic_output_order")
        .docs("1.0.0", "O(N)")
        .summary("Returns the union of sets."),
    Row::read("sunioncard", -3, sunioncard)
        .keys(&[counted_keys(1, 1, "RO access")])
        .args("numkeys:int key:key... [APPROX] [LIMIT=limit:int]")
        .docs("8.10.0", "O(N)")
        .summary("Counts the members in the union of sets."),
    Row::write("sunionstore", -3, sunionstore)
        .flags("denyoom")
        .keys(&[key_at(1, "OW update"), keys_from(2, "RO access")])
        .args("destination:key key:key#1...")
        .docs("1.0.0", "O(N)")
        .summary("Stores the union of sets."),
]);

const SREM: (EventClass, &str) = (EventClass::SET, "srem");

fn sadd(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, members) = (call.arg(1), &call.argv[2..]);
    let limits = engine.limits();
    let set = engine.write_or_create(call, key, || {
        SetValue::new_for(members[0], members.len(), &limits)
    })?;
    set.prepare(members.len(), &limits);
    let before = set.len();
    let members: SmallVec<_, 8> = members.iter().map(|m| Elem::Str(m)).collect();
    set.extend(&members, &limits);
    let added = set.len() - before;
    if added > 0 {
        call.modified(key, added as u64);
        call.notify(EventClass::SET, "sadd", key);
    }
    call.reply_len(added);
    DONE
}

fn srem(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let Some(set) = engine.write::<SetValue>(call, key)? else {
        call.reply_int(0);
        return DONE;
    };
    let removed = call.argv[2..].iter().filter(|m| set.remove(m)).count();
    if removed > 0 {
        let empty = set.is_empty();
        engine.removed_from(call, key, SREM, empty, removed as u64);
    }
    call.reply_len(removed);
    DONE
}

fn smove(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (source, destination, member) = (call.arg(1), call.arg(2), call.arg(3));
    let limits = engine.limits();
    let Some(there) = engine
        .look::<SetValue>(call, source)?
        .map(|s| s.contains(member))
    else {
        call.reply_int(0);
        return DONE;
    };
    engine.look::<SetValue>(call, destination)?;
    if there && source != destination {
        if let Some(set) = engine.write::<SetValue>(call, source)? {
            set.remove(member);
            let empty = set.is_empty();
            engine.removed_from(call, source, SREM, empty, 1);
        }
        let set =
            engine.write_or_create(call, destination, || SetValue::new_for(member, 1, &limits))?;
        if set.insert(member, &limits) {
            call.modified(destination, 1);
            call.notify(EventClass::SET, "sadd", destination);
        }
    }
    call.reply_int(i64::from(there));
    DONE
}

fn sismember(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let if_missing = match call.argv.len() {
        3 => 0,
        4 if call.arg_is(3, "XX") => -1,
        _ => return Err(CmdError::SYNTAX),
    };
    let set = engine.read::<SetValue>(call, call.arg(1))?;
    call.reply_int(set.map_or(if_missing, |s| s.contains(call.arg(2)).into()));
    DONE
}

fn smismember(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let set = engine.read::<SetValue>(call, call.arg(1))?;
    let members = &call.argv[2..];
    let mut contains = set.map(|set| set.matcher(members.len()));
    call.reply_array(members.len());
    for member in members {
        let is_member = contains.as_mut().is_some_and(|it| it(Elem::Str(member)));
        call.reply_int(is_member.into());
    }
    DONE
}

fn scard(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let set = engine.read::<SetValue>(call, call.arg(1))?;
    call.reply_len(set.map_or(0, SetValue::len));
    DONE
}

fn smembers(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let set = engine.read::<SetValue>(call, call.arg(1))?;
    match set {
        Some(set) => reply_members(call, set),
        None => call.reply_set(0),
    }
    DONE
}

fn reply_members(call: &mut Call<'_>, set: &SetValue) {
    call.reply_set(set.len());
    for member in set.iter() {
        member.write_bulk(&mut call.reply);
    }
}

/// Returns the approximate size of a copy of `members`.
fn copy_bytes(members: &[Elem<'_>]) -> usize {
    members.iter().map(|it| it.copy_bytes()).sum()
}

/// Returns up to `n` distinct random members.
fn sample<'s>(call: &mut Call<'_>, set: &'s SetValue, n: usize) -> Result<Vec<Elem<'s>>, CmdError> {
    call.check_room(n.min(set.len()) * 4 * size_of::<Elem<'_>>())?;
    Ok(set.sample(call.rng, n))
}

/// Maximum number of members per `SREM` effect of `SPOP key count`. More members are split into
/// several effects of the same atomic unit.
const SREM_BATCH: usize = 1024;

fn spop(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let count = match call.argv.len() {
        2 => None,
        3 => Some(args::count(call, 2)?),
        _ => return Err(CmdError::SYNTAX),
    };
    let Some(set) = engine.look::<SetValue>(call, key)? else {
        match count {
            None => call.reply_null(),
            Some(_) => call.reply_set(0),
        }
        return DONE;
    };
    let len = set.len();
    let picks = match count {
        None => set.random(call.rng).into_iter().collect(),
        Some(n) => sample(call, set, n)?,
    };
    let key_bytes = call.effects_bytes(picks.len() / SREM_BATCH, key.len());
    call.check_room(LOGGED_COPIES * copy_bytes(&picks) + key_bytes)?;
    let popped: Vec<Box<[u8]>> = picks.iter().map(Elem::to_boxed).collect();
    match count {
        None => call.reply_bulk(popped.first().map_or(&b""[..], |m| m)),
        Some(_) => {
            call.reply_set(popped.len());
            popped.iter().for_each(|m| call.reply_bulk(m));
        }
    }
    if popped.is_empty() {
        return DONE;
    }
    if count.is_some() && popped.len() == len {
        // Popping the whole set counts as an access to the key.
        engine.touch_key(call, key);
    }
    if popped.len() < len
        && let Some(set) = engine.write::<SetValue>(call, key)?
    {
        for member in &popped {
            set.remove(member);
        }
    }
    let event = (EventClass::SET, "spop");
    engine.removed_from(call, key, event, popped.len() == len, popped.len() as u64);
    // Replicate the popped members, because a replica would pick different ones.
    if count.is_some() && popped.len() == len {
        let verb = engine.config().server_del();
        call.rewrite(&[verb, key]);
    } else if call.fx.enabled() {
        for batch in popped.chunks(SREM_BATCH) {
            let mut argv: Vec<&[u8]> = vec![b"SREM", key];
            argv.extend(batch.iter().map(|m| &**m));
            call.rewrite(&argv);
        }
    }
    DONE
}

fn srandmember(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let reply_max = engine.config().reply_bytes_max;
    let key = call.arg(1);
    let count = match call.argv.len() {
        2 => None,
        3 => Some(args::draws(call, 2)?),
        _ => return Err(CmdError::SYNTAX),
    };
    let Some(set) = engine.read::<SetValue>(call, key)? else {
        match count {
            None => call.reply_null(),
            Some(_) => call.reply_array(0),
        }
        return DONE;
    };
    let Some((n, repeat)) = count else {
        let member = set.random(call.rng).ok_or(CmdError::NO_SUCH_KEY)?;
        member.write_bulk(&mut call.reply);
        return DONE;
    };
    if !repeat {
        let picks = sample(call, set, n)?;
        call.reply_array(picks.len());
        for member in picks {
            member.write_bulk(&mut call.reply);
        }
        return DONE;
    }
    // A negative count samples with replacement, in random order.
    call.reply_array(n);
    for _ in 0..n {
        call.check_reply(reply_max)?;
        let member = set.random(call.rng).ok_or(CmdError::NO_SUCH_KEY)?;
        member.write_bulk(&mut call.reply);
    }
    DONE
}

/// Looks up the sets at `keys`, with `None` for each missing key.
fn sets_of<'e>(
    engine: &'e mut Engine,
    call: &mut Call<'_>,
    keys: &[&[u8]],
) -> Result<Vec<Option<&'e SetValue>>, CmdError> {
    for key in keys {
        engine.read::<SetValue>(call, key)?;
    }
    let engine = &*engine;
    keys.iter()
        .map(|key| engine.peek::<SetValue>(call, key))
        .collect()
}

/// Yields the members of `first` that are in all `others` if `wanted` is set, and otherwise in none
/// of them. The caller takes at most `limit`.
fn filter<'s>(
    first: &'s SetValue,
    others: Vec<&'s SetValue>,
    wanted: bool,
    limit: usize,
) -> impl Iterator<Item = Elem<'s>> {
    let others = others
        .into_iter()
        .zip(args::lookups(first.len().min(limit)));
    let mut others: Vec<_> = others.map(|(set, lookups)| set.matcher(lookups)).collect();
    let members = first.iter();
    members.filter(move |member| others.iter_mut().all(|it| it(*member) == wanted))
}

/// Yields up to `limit` members of the intersection.
fn intersect(sets: Vec<Option<&SetValue>>, limit: usize) -> impl Iterator<Item = Elem<'_>> {
    let members = (sets.into_iter().collect::<Option<Vec<_>>>()).map(|mut sets| {
        sets.sort_by_key(|s| s.len());
        filter(sets.remove(0), sets, true, limit)
    });
    members.into_iter().flatten().take(limit)
}

/// A set operation.
#[derive(Clone, Copy)]
enum Operation {
    Inter,
    Union,
    Diff,
}

/// Applies `operation` to the sets at `keys`.
fn combine(
    engine: &mut Engine,
    call: &mut Call<'_>,
    keys: &[&[u8]],
    operation: Operation,
) -> Result<SetValue, CmdError> {
    let limits = engine.limits();
    let sets = sets_of(engine, call, keys)?;
    let mut result = SetValue::new();
    let mut add = |members: Vec<Elem<'_>>| {
        (call.check_room(copy_bytes(&members) * 3 / 2)).map(|()| result.extend(&members, &limits))
    };
    match operation {
        Operation::Inter => add(call.collect(intersect(sets, usize::MAX))?)?,
        Operation::Union => {
            for set in sets.into_iter().flatten() {
                add(call.collect(set.iter())?)?;
            }
        }
        Operation::Diff => {
            if let [Some(first), others @ ..] = &sets[..] {
                let others: Vec<_> = others.iter().flatten().copied().collect();
                let members = filter(first, others, false, usize::MAX);
                add(call.collect(members)?)?;
            }
        }
    }
    Ok(result)
}

fn answer(engine: &mut Engine, call: &mut Call<'_>, operation: Operation) -> CmdResult {
    let keys = &call.argv[1..];
    let result = combine(engine, call, keys, operation)?;
    reply_members(call, &result);
    DONE
}

fn store(engine: &mut Engine, call: &mut Call<'_>, operation: Operation) -> CmdResult {
    let (destination, keys) = (call.arg(1), &call.argv[2..]);
    let result = match call.fx.logged_result.take().map(|logged| logged.0) {
        Some(None) => SetValue::new(),
        Some(Some(Value::Set(set))) => set,
        _ => combine(engine, call, keys, operation)?,
    };
    let examines = match operation {
        Operation::Inter => Examines::Smallest,
        Operation::Union => Examines::All,
        Operation::Diff => Examines::First,
    };
    engine.log_result(call, destination, (keys, examines), ValueRef::Set(&result));
    call.reply_len(result.len());
    if !result.is_empty() {
        engine.set_value(call, destination, result.into_value(), Ttl::Clear);
        call.modified(destination, 1);
        let event = match operation {
            Operation::Inter => "sinterstore",
            Operation::Union => "sunionstore",
            Operation::Diff => "sdiffstore",
        };
        call.notify(EventClass::SET, event, destination);
    } else {
        engine.delete_and_report(call, destination);
    }
    DONE
}

fn sinter(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    answer(engine, call, Operation::Inter)
}

fn sunion(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    answer(engine, call, Operation::Union)
}

fn sdiff(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    answer(engine, call, Operation::Diff)
}

fn sinterstore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    store(engine, call, Operation::Inter)
}

fn sunionstore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    store(engine, call, Operation::Union)
}

fn sdiffstore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    store(engine, call, Operation::Diff)
}

fn sintercard(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (keys, limit) = args::intercard(call)?;
    let sets = sets_of(engine, call, keys)?;
    let limit = if limit == 0 { usize::MAX } else { limit };
    call.reply_len(intersect(sets, limit).count());
    DONE
}

fn sdiffcard(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (keys, limit) = args::intercard(call)?;
    let sets = sets_of(engine, call, keys)?;
    let limit = if limit == 0 { usize::MAX } else { limit };
    let others = sets[1..].iter().flatten().copied().collect();
    let members = sets[0].map(|first| filter(first, others, false, limit));
    call.reply_len(members.map_or(0, |it| it.take(limit).count()));
    DONE
}

/// The count is exact even with `APPROX`.
fn sunioncard(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (keys, limit) = args::cardinality(call, true)?;
    let limit = if limit == 0 { usize::MAX } else { limit };
    let (limits, mut union) = (engine.limits(), SetValue::new());
    for set in sets_of(engine, call, keys)?.into_iter().flatten() {
        if union.len() < limit {
            let members = call.collect(set.iter().take(limit))?;
            call.check_room(copy_bytes(&members) * 3 / 2)?;
            union.extend(&members, &limits);
        }
    }
    call.reply_len(union.len().min(limit));
    DONE
}

fn sscan(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let cursor = ScanCursor::parse(call, 2, engine.config().cursor_tag)?;
    let Some(set) = engine.read::<SetValue>(call, call.arg(1))? else {
        args::reply_empty_scan(call);
        return DONE;
    };
    let scan = ScanArgs::parse(call, None)?;
    scan.run(call, cursor, |cursor, report| {
        set.scan(cursor, |member| report(member.bytes(&mut None), None))
    });
    DONE
}
