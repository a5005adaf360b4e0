//! Generic commands that work on keys of any type.

use super::expire::has_passed;
use super::random_key::randomkey;
use crate::call::{Call, CmdError, CmdResult, DONE, Mode};
use crate::codec::BadPayload;
use crate::docs::{help, unknown_subcommand};
use crate::engine::{Engine, Ttl};
use crate::events::EventClass;
use crate::evict::AccessNote;
use crate::keyspace::entry::Entry;
use crate::policy::{AtProxy, Combine, Merge, Repeat, Runs};
use crate::rows::{Row, key_at, keys_from};
use crate::spec::{Command, Group, databases_at};
use crate::types::listpack::padded_backlens;
use crate::value::{Value, ValueRef};
use holdfast_resp::{format_i64, parse_i64};

const SAME_OBJECT: CmdError = CmdError::Static("ERR source and destination objects are the same");
const NO_SUCH_DB: CmdError = CmdError::Static("ERR DB index is out of range");

/// Replies with the number of keys for which `f` returns `true`.
fn count_keys(
    engine: &mut Engine,
    call: &mut Call<'_>,
    f: impl Fn(&mut Engine, &mut Call<'_>, &[u8]) -> bool,
) -> CmdResult {
    let (keys, mut count) = (&call.argv[1..], 0);
    for (index, key) in keys.iter().enumerate() {
        engine.prefetch_from(call.db, keys, index, 1);
        count += usize::from(f(engine, call, key));
    }
    call.reply_len(count);
    DONE
}

fn del(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    count_keys(engine, call, Engine::delete_and_report)
}

fn exists(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    count_keys(engine, call, |engine, call, key| {
        engine.asked(call, key).is_some()
    })
}

fn touch(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    // `TOUCH` updates the access time even under `CLIENT NO-TOUCH`.
    let no_touch = engine.set_no_touch(false);
    let result = count_keys(engine, call, Engine::touch_key);
    engine.set_no_touch(no_touch);
    result
}

fn type_(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let ty = engine.asked(call, call.arg(1)).map(Entry::ty);
    call.reply_simple(ty.map_or("none", |ty| ty.name()));
    DONE
}

fn rename_key(engine: &mut Engine, call: &mut Call<'_>, absent_only: bool) -> CmdResult {
    let (from, to) = (call.arg(1), call.arg(2));
    let place = engine.place(call, from);
    let entry = engine.live(call, place, from);
    if let ValueRef::Boxed(value) = entry.ok_or(CmdError::NO_SUCH_KEY)?.value()? {
        call.check_room(2 * value.copies_of_name() * to.len())?;
    }
    let free = from != to && !(engine.exists(call, to) && absent_only);
    if free {
        let [old, new] = [to, from].map(|key| engine.overwritten_type(call, key));
        engine.delete(call, to);
        engine.move_key(call, (call.db, place, from), to);
        call.fx.touch(call.db, from);
        call.modified(to, 1);
        call.notify(EventClass::GENERIC, "rename_from", from);
        call.notify(EventClass::GENERIC, "rename_to", to);
        if let Some(new) = new {
            call.notify_overwritten(to, old, new);
        }
    } else {
        engine.look_entry(call, from);
        engine.look_entry(call, to);
    }
    if absent_only {
        call.reply_int(i64::from(free));
    } else {
        call.reply_ok();
    }
    DONE
}

fn rename(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    rename_key(engine, call, false)
}

fn renamenx(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    rename_key(engine, call, true)
}

/// Parses and validates a database number argument.
fn db_arg(engine: &mut Engine, call: &Call<'_>, index: usize) -> Result<u16, CmdError> {
    let number = u16::try_from(call.int_arg(index)?).map_err(|_| NO_SUCH_DB)?;
    db_number(engine, call, number)
}

/// Validates a database number. When applying effects, a missing database is created on demand
/// ([`Engine::make_database`]), but clients still cannot access databases beyond the configured
/// count.
fn db_number(engine: &mut Engine, call: &Call<'_>, number: u16) -> Result<u16, CmdError> {
    if call.mode == Mode::Apply {
        engine.make_database(number);
        return Ok(number);
    }
    let known = number < engine.config.databases.max(1);
    known.then_some(number).ok_or(NO_SUCH_DB)
}

/// Runs `f` with another database selected.
fn in_db<R>(call: &mut Call<'_>, db: u16, f: impl FnOnce(&mut Call<'_>) -> R) -> R {
    let own = std::mem::replace(&mut call.db, db);
    let result = f(call);
    call.db = own;
    result
}

fn copy(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (from, to) = (call.arg(1), call.arg(2));
    let (mut db, mut replace) = (call.db, false);
    let mut i = 3;
    while i < call.argv.len() {
        if call.arg_is(i, "REPLACE") {
            replace = true;
        } else if call.arg_is(i, "DB") && i + 1 < call.argv.len() {
            db = db_arg(engine, call, i + 1)?;
            i += 1;
        } else {
            return Err(CmdError::SYNTAX);
        }
        i += 1;
    }
    if db == call.db && from == to {
        return Err(SAME_OBJECT);
    }
    if !engine.touch_key(call, from) {
        call.reply_int(0);
        return DONE;
    }
    if in_db(call, db, |call| engine.exists(call, to)) && !replace {
        call.reply_int(0);
        return DONE;
    }
    let ttl = engine.expiry(call, from).map_or(Ttl::Clear, Ttl::At);
    let source = engine.peek_value(call, from)?;
    call.check_room(source.map_or(0, |it| match it {
        // A copy stays compressed.
        ValueRef::List(_) => it.memory(),
        _ => it.full_bytes(),
    }))?;
    if let Some(value) = source.map(ValueRef::for_others) {
        in_db(call, db, |call| {
            let (old, new) = (engine.overwritten_type(call, to), value.ty());
            // Delete the destination first, so that replacing it emits the `new` keyspace event.
            engine.delete(call, to);
            engine.set_value(call, to, value, ttl);
            call.modified(to, 1);
            call.notify(EventClass::GENERIC, "copy_to", to);
            call.notify_overwritten(to, old, new);
        });
    }
    call.reply_int(1);
    DONE
}

/// Reports every `DB` option, even though `COPY` only uses the last one.
fn databases_of_copy(argv: &[&[u8]], found: &mut dyn FnMut(usize, i64)) -> bool {
    let mut at = 3;
    while let Some(word) = argv.get(at) {
        if word.eq_ignore_ascii_case(b"db") {
            if !databases_at(argv, &[at + 1], found) {
                return false;
            }
            at += 1;
        } else if !word.eq_ignore_ascii_case(b"replace") {
            return false;
        }
        at += 1;
    }
    true
}

fn move_(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let replace = call.argv.len() == 4 && call.arg_is(3, "REPLACE");
    if call.argv.len() > 3 && !replace {
        return Err(CmdError::SYNTAX);
    }
    let db = db_arg(engine, call, 2)?;
    if db == call.db {
        return Err(SAME_OBJECT);
    }
    let place = engine.place(call, key);
    let here = engine.live(call, place, key).is_some();
    let is_taken = here && in_db(call, db, |call| engine.exists(call, key));
    if !here || is_taken && !replace {
        call.reply_int(0);
        return DONE;
    }
    let from = (call.db, place, key);
    let old = in_db(call, db, |call| engine.overwritten_type(call, key));
    let new = engine.overwritten_type(call, key);
    in_db(call, db, |call| {
        if is_taken {
            engine.delete(call, key);
            call.rewrite(&[engine.config().server_del(), key]);
        }
        engine.move_key(call, from, key);
        call.fx.touch(db, key);
    });
    if replace {
        // Release 1.0 and Valkey 9.1 lack the option.
        call.rewrite(&[b"MOVE", key, call.arg(2)]);
    }
    call.modified(key, 1);
    call.notify(EventClass::GENERIC, "move_from", key);
    call.fx.notify(EventClass::GENERIC, "move_to", db, key);
    if let Some(new) = new {
        in_db(call, db, |call| call.notify_overwritten(key, old, new));
    }
    call.reply_int(1);
    DONE
}

fn dbsize(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let size = engine.dbsize(call.db);
    call.reply_len(size);
    DONE
}

fn flush(engine: &mut Engine, call: &mut Call<'_>, db: Option<u16>) -> CmdResult {
    match call.argv.len() {
        1 => {}
        // `ASYNC` and `SYNC` are equivalent: the keys disappear immediately and their memory is
        // freed incrementally.
        2 if call.arg_is(1, "ASYNC") || call.arg_is(1, "SYNC") => {}
        _ => return Err(CmdError::SYNTAX),
    }
    let gone = engine.flush(db);
    call.fx.add_dirty(gone as u64);
    call.fx.touch_all(db);
    // Propagate even if nothing was deleted: a replica may still hold keys that this node has
    // expired.
    call.rewrite(call.argv);
    call.reply_ok();
    DONE
}

fn flushdb(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    flush(engine, call, Some(call.db))
}

fn flushall(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    flush(engine, call, None)
}

fn swapdb(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    // Multiple shards cannot swap databases atomically.
    if engine.config().cluster && call.mode != Mode::Apply {
        return Err(CmdError::Static(
            "ERR SWAPDB is not allowed in cluster mode",
        ));
    }
    let number = |index, error| match parse_i64(call.arg(index)) {
        Some(n) if i32::try_from(n).is_ok() => Ok(n),
        _ => Err(CmdError::Static(error)),
    };
    let a = number(1, "ERR invalid first DB index")?;
    let b = number(2, "ERR invalid second DB index")?;
    let (Ok(a), Ok(b)) = (u16::try_from(a), u16::try_from(b)) else {
        return Err(NO_SUCH_DB);
    };
    db_number(engine, call, a.max(b))?;
    if !engine.swap_databases(a, b) {
        return Err(NO_SUCH_DB);
    }
    if a != b {
        call.fx.touch_all(Some(a));
        call.fx.touch_all(Some(b));
    }
    call.fx.add_dirty(1);
    call.reply_ok();
    DONE
}

/// Looks up the key argument of `OBJECT`. A missing key counts as a keyspace miss but emits no
/// event.
fn inspected<'e>(engine: &'e mut Engine, call: &mut Call<'_>) -> Option<&'e Entry> {
    let key = call.arg(2);
    if engine.exists(call, key) {
        return engine.asked(call, key);
    }
    engine.stats.keyspace_misses += 1;
    None
}

fn object_encoding(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    match inspected(engine, call).map(|e| e.encoding()) {
        Some(encoding) => call.reply_bulk(encoding.as_bytes()),
        None => call.reply_null(),
    }
    DONE
}

fn object_refcount(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if inspected(engine, call).is_some() {
        call.reply_int(1);
    } else {
        call.reply_null();
    }
    DONE
}

fn object_idletime(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let now_ms = call.now_ms;
    let lfu = engine.config().eviction.is_lfu();
    match inspected(engine, call).map(|e| e.idle_s(now_ms)) {
        Some(_) if lfu => Err(CmdError::Static(
            "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching \
             between policies at runtime LRU and LFU data will take some time to adjust.",
        )),
        Some(idle) => {
            call.reply_int(i64::from(idle));
            DONE
        }
        None => {
            call.reply_null();
            DONE
        }
    }
}

fn object_freq(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (how, now_ms) = (engine.config().eviction, call.now_ms);
    if let Some(entry) = inspected(engine, call) {
        if how.is_lfu() {
            let frequency = how.frequency(entry.access(), now_ms);
            call.reply_int(i64::from(frequency));
            return DONE;
        }
        return Err(CmdError::Static(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when \
             switching between policies at runtime LRU and LFU data will take some time to adjust.",
        ));
    }
    call.reply_null();
    DONE
}

fn dump(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    if !engine.touch_key(call, key) {
        call.reply_null();
        return DONE;
    }
    let payload = |value| match value {
        ValueRef::Boxed(value) => match value.for_others() {
            Some(value) => engine.codec.dump(ValueRef::Boxed(&*value)),
            None => engine.codec.dump(ValueRef::Boxed(value)),
        },
        value => engine.codec.dump(value),
    };
    let value = engine.peek_value(call, key)?;
    // The payload is drafted in a buffer that doubles, and then packed.
    call.check_room(3 * value.map_or(0, ValueRef::full_bytes))?;
    match value.map(payload) {
        Some(payload) => call.reply_bulk(&payload),
        None => call.reply_null(),
    }
    DONE
}

fn restore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let rewrites = std::mem::take(&mut engine.rewrites_next_payload);
    let (mut replace, mut absolute) = (false, false);
    let (mut idle_s, mut freq) = (None, None);
    let mut i = 4;
    while i < call.argv.len() {
        let more = i + 1 < call.argv.len();
        if call.arg_is(i, "REPLACE") {
            replace = true;
        } else if call.arg_is(i, "ABSTTL") {
            absolute = true;
        } else if call.arg_is(i, "IDLETIME") && more && freq.is_none() {
            let value = call.int_arg(i + 1)?;
            if value < 0 {
                return Err(CmdError::Static("ERR Invalid IDLETIME value, must be >= 0"));
            }
            idle_s = Some(value as u64);
            i += 1;
        } else if call.arg_is(i, "FREQ") && more && idle_s.is_none() {
            let value = call.int_arg(i + 1)?;
            freq = Some(u8::try_from(value).map_err(|_| {
                CmdError::Static("ERR Invalid FREQ value, must be >= 0 and <= 255")
            })?);
            i += 1;
        } else {
            return Err(CmdError::SYNTAX);
        }
        i += 1;
    }
    if !replace && engine.exists(call, key) {
        return Err(CmdError::Static("BUSYKEY Target key name already exists."));
    }
    let ttl = call.int_arg(2)?;
    if ttl < 0 {
        return Err(CmdError::Static("ERR Invalid TTL value, must be >= 0"));
    }
    let room = || call.spare_bytes();
    let padded_before = padded_backlens();
    let value: Value = match call.mode {
        Mode::Apply => engine.codec.load_applied(call.arg(3), &room),
        Mode::Primary | Mode::Replica | Mode::Import => {
            engine.codec.load_within(call.arg(3), &room)
        }
    }
    .map_err(|error| match error {
        BadPayload::VersionOrChecksum => {
            CmdError::Static("ERR DUMP payload version or checksum are wrong")
        }
        BadPayload::NoMemory => CmdError::NO_MEMORY,
        BadPayload::Malformed(_) => CmdError::Static("ERR Bad data format"),
    })?;
    let at = match ttl {
        0 => None,
        ttl if absolute => Some(ttl as u64),
        ttl => {
            let at = (ttl as u64).saturating_add(call.now_ms);
            Some(engine.with_ttl_margin(at.min(i64::MAX as u64), call.now_ms))
        }
    };
    if at.is_some_and(|at| has_passed(call, at)) {
        if replace && engine.delete_and_report(call, key) {
            let verb = engine.config().server_del();
            call.rewrite(&[verb, key]);
        }
        call.reply_ok();
        return DONE;
    }
    if let Value::Boxed(value) = &value {
        call.check_room(2 * value.copies_of_name() * key.len())?;
    }
    // Release 1.0 and Valkey 9.1 cannot read some payloads, so those are encoded again.
    let mut own_payload = None;
    if call.fx.enabled()
        && (rewrites
            || padded_backlens() != padded_before
            || engine.codec.needs_rewrite(call.arg(3)))
    {
        call.check_room(call.effects_bytes(1, value.as_ref().full_bytes()))?;
        own_payload = Some(engine.codec.dump(value.as_ref()));
    }
    let (old, new) = (engine.overwritten_type(call, key), value.ty());
    if replace {
        engine.delete(call, key);
    }
    engine.set_value(call, key, value, at.map_or(Ttl::Clear, Ttl::At));
    let note = match (idle_s, freq) {
        (Some(idle_s), _) => Some(AccessNote::IdleSeconds(idle_s)),
        (_, Some(freq)) => Some(AccessNote::Frequency(freq)),
        _ => None,
    };
    if let Some(note) = note {
        engine.set_access(call.db, key, note, call.now_ms);
    }
    call.modified(key, 1);
    call.notify(EventClass::GENERIC, "restore", key);
    call.notify_overwritten(key, old, new);
    // Propagate the command verbatim only if it has at most one option and no relative TTL.
    let is_exact = call.argv.len() <= 5 && (absolute || at.is_none());
    if call.fx.enabled() && (!is_exact || own_payload.is_some()) {
        let at = format_i64(at.unwrap_or(0) as i64);
        let idle = idle_s.map(|idle_s| format_i64(idle_s as i64));
        let freq = freq.map(|freq| format_i64(i64::from(freq)));
        // A restore from the log recognizes `MIGRATE` by the name `RESTORE-ASKING`.
        let name = match call.arg_is(0, "RESTORE-ASKING") {
            true => "RESTORE-ASKING",
            false => "RESTORE",
        };
        let payload = own_payload.as_deref().unwrap_or(call.arg(3));
        let mut argv: Vec<&[u8]> = vec![name.as_bytes(), key, at.as_bytes(), payload];
        if replace {
            argv.push(b"REPLACE");
        }
        if let Some(idle) = &idle {
            argv.extend([b"IDLETIME", idle.as_bytes()]);
        }
        if let Some(freq) = &freq {
            argv.extend([b"FREQ", freq.as_bytes()]);
        }
        argv.push(b"ABSTTL");
        call.rewrite(&argv);
    }
    call.reply_ok();
    DONE
}

pub const COMMANDS: &[Command] = &Group::Generic.commands([
    Row::write("del", -2, del)
        .at_proxy(AtProxy::Split(Combine::Sum))
        .flags("blind_write independent_keys no_value")
        .keys(&[keys_from(1, "RM delete")])
        .args("key:key...")
        .tips("request_policy:multi_shard response_policy:agg_sum")
        .docs("1.0.0", "O(N)")
        .summary("Deletes keys."),
    Row::write("unlink", -2, del)
        .at_proxy(AtProxy::Split(Combine::Sum))
        .flags("fast blind_write independent_keys no_value")
        .keys(&[keys_from(1, "RM delete")])
        .args("key:key...")
        .tips("request_policy:multi_shard response_policy:agg_sum")
        .docs("4.0.0", "O(1)")
        .summary("Deletes keys and frees their memory in the background."),
    Row::read("exists", -2, exists)
        .at_proxy(AtProxy::Split(Combine::Sum))
        .flags("fast no_value")
        .keys(&[keys_from(1, "RO")])
        .args("key:key...")
        .tips("request_policy:multi_shard response_policy:agg_sum")
        .docs("1.0.0", "O(N)")
        .summary("Counts how many of the given keys exist."),
    Row::read("touch", -2, touch)
        .at_proxy(AtProxy::Split(Combine::Sum))
        .flags("fast node_specific no_value")
        .keys(&[keys_from(1, "RO")])
        .args("key:key...")
        .tips("request_policy:multi_shard response_policy:agg_sum")
        .docs("3.2.1", "O(N)")
        .summary("Updates the last access time of keys and counts those that exist."),
    Row::read("type", 2, type_)
        .flags("fast no_value")
        .keys(&[key_at(1, "RO")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Returns the data type of a key."),
    Row::write("rename", 3, rename)
        .flags("follows_links")
        .keys(&[key_at(1, "RW access delete"), key_at(2, "OW update")])
        .args("key:key newkey:key#1")
        .docs("1.0.0", "O(1)")
        .summary("Renames a key, overwriting the destination."),
    Row::write("renamenx", 3, renamenx)
        .flags("fast follows_links")
        .keys(&[key_at(1, "RW access delete"), key_at(2, "OW insert")])
        .args("key:key newkey:key#1")
        .docs("1.0.0", "O(1)")
        .summary("Renames a key if the new name does not exist."),
    Row::write("copy", -3, copy)
        .flags("denyoom follows_links")
        .keys(&[key_at(1, "RO access"), key_at(2, "OW update")])
        .databases(databases_of_copy)
        .args("source:key destination:key#1 [DB=destination-db:int] [REPLACE]")
        .docs("6.2.0", "O(N)")
        .summary("Copies a key."),
    Row::write("move", -3, move_)
        .flags("fast follows_links")
        .keys(&[key_at(1, "RW access update")])
        .databases(|argv, found| databases_at(argv, &[2], found))
        .args("key:key db:int [REPLACE@9.2.0]")
        .docs("1.0.0", "O(1)")
        .summary("Moves a key to another database."),
    Row::read("dbsize", 1, dbsize)
        .at_proxy(AtProxy::AllShards(Merge::Sum))
        .flags("fast")
        .group(Group::Server)
        .acl("keyspace")
        .tips("request_policy:all_shards response_policy:agg_sum")
        .docs("1.0.0", "O(1)")
        .summary("Returns the number of keys in the database."),
    Row::read("randomkey", 1, randomkey)
        .at_proxy(AtProxy::AllShards(Merge::AnyValue))
        .flags("touches_arbitrary_keys resumable")
        .tips("request_policy:all_shards response_policy:special nondeterministic_output")
        .docs("1.0.0", "O(1)")
        .summary("Returns a random key."),
    Row::write("flushdb", -1, flushdb)
        .at_proxy(AtProxy::AllShards(Merge::Same))
        .flags("flushes blind_write")
        .group(Group::Server)
        .acl("keyspace dangerous")
        .args("[(ASYNC@4.0.0 | SYNC@6.2.0)<flush-type>]")
        .tips("request_policy:all_shards response_policy:all_succeeded")
        .docs("1.0.0", "O(N)")
        .summary("Deletes all keys of the database."),
    Row::write("swapdb", 3, swapdb)
        .flags("fast blind_write")
        .group(Group::Server)
        .acl("keyspace dangerous")
        .databases(|argv, found| databases_at(argv, &[1, 2], found))
        .args("index1:int index2:int")
        .docs("4.0.0", "O(N)")
        .summary("Swaps two databases."),
    Row::write("flushall", -1, flushall)
        .at_proxy(AtProxy::AllShards(Merge::Same))
        .flags("all_dbs flushes blind_write")
        .group(Group::Server)
        .acl("keyspace dangerous")
        .args("[(ASYNC@4.0.0 | SYNC@6.2.0)<flush-type>]")
        .tips("request_policy:all_shards response_policy:all_succeeded")
        .docs("1.0.0", "O(N)")
        .summary("Deletes all keys of all databases."),
    Row::command("object", -2, unknown_subcommand)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .docs("2.2.3", "")
        .summary("Inspects how keys are stored and accessed.")
        .subcommands(
            &Group::Generic.commands([
                Row::read("encoding", 3, object_encoding)
                    .flags("no_value")
                    .keys(&[key_at(2, "RO")])
                    .args("key:key")
                    .tips("nondeterministic_output")
                    .docs("2.2.3", "O(1)")
                    .summary("Returns the internal encoding of a value."),
                Row::read("freq", 3, object_freq)
                    .flags("no_value")
                    .keys(&[key_at(2, "RO")])
                    .args("key:key")
                    .tips("nondeterministic_output")
                    .docs("4.0.0", "O(1)")
                    .summary("Returns the LFU access frequency of a key."),
                Row::help("6.2.0", help).policy(Runs::Primary, AtProxy::Forward, Repeat::Safe),
                Row::read("idletime", 3, object_idletime)
                    .flags("no_value")
                    .keys(&[key_at(2, "RO")])
                    .args("key:key")
                    .tips("nondeterministic_output")
                    .docs("2.2.3", "O(1)")
                    .summary("Returns the number of seconds since a key was last accessed."),
                Row::read("refcount", 3, object_refcount)
                    .flags("no_value")
                    .keys(&[key_at(2, "RO")])
                    .args("key:key")
                    .tips("nondeterministic_output")
                    .docs("2.2.3", "O(1)")
                    .summary("Returns the reference count of a value."),
            ]),
        ),
    Row::read("dump", 2, dump)
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .tips("nondeterministic_output")
        .docs("2.6.0", "O(1)")
        .summary("Serializes a value for use with RESTORE."),
    Row::write("restore", -4, restore)
        .flags("denyoom restores follows_links no_value")
        .acl("keyspace dangerous")
        .keys(&[key_at(1, "OW update")])
        .args(
            "key:key ttl:int serialized-value [REPLACE@3.0.0] [ABSTTL@5.0.0] \
             [IDLETIME=seconds:int@5.0.0] [FREQ=frequency:int@5.0.0]",
        )
        .docs("2.6.0", "O(1)")
        .summary("Creates a key from a value serialized by DUMP."),
    Row::write("restore-asking", -4, restore)
        .at_proxy(AtProxy::Refused)
        .flags("denyoom asking restores follows_links no_value")
        .group(Group::Server)
        .acl("keyspace dangerous")
        .keys(&[key_at(1, "OW update")])
        .args(
            "key:key ttl:int serialized-value [REPLACE@3.0.0] [ABSTTL@5.0.0] \
             [IDLETIME=seconds:int@5.0.0] [FREQ=frequency:int@5.0.0]",
        )
        .docs("3.0.0", "O(1)")
        .summary("Restores a key into a slot that is being imported.")
        .syscmd(),
]);
