//! Bloom filter commands that read a filter or transfer it between servers.

use holdfast_engine::{Call, CmdError, CmdResult, DONE, Engine, EventClass};
use holdfast_resp::Proto;

use super::{Filter, Form, files, redis_option};
use crate::rows::{as_redis, check_new, int, is_applied, reply_flag};
use crate::scan;

fn exist(engine: &mut Engine, call: &mut Call<'_>, several: bool) -> CmdResult {
    let is_redis = as_redis(engine);
    let (key, items) = (call.arg(1), &call.argv[2..]);
    let filter = match engine.read::<Filter>(call, key) {
        Ok(filter) => filter,
        // RedisBloom treats a key of another type as an empty filter.
        Err(_) if is_redis => None,
        Err(error) => return Err(error),
    };
    if several {
        call.reply_array(items.len());
    }
    for item in items {
        let there = filter.is_some_and(|filter| filter.has(item));
        match is_redis {
            true => reply_flag(call, there),
            false => call.reply_int(there.into()),
        }
    }
    DONE
}

pub fn exists(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    exist(engine, call, false)
}

pub fn exists_several(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    exist(engine, call, true)
}

pub fn card(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let filter = engine.read::<Filter>(call, call.arg(1))?;
    call.reply_int(filter.map_or(0, |filter| filter.items() as i64));
    DONE
}

const NOT_FOUND: CmdError = CmdError::Static("ERR not found");

/// One value of a `BF.INFO` reply.
#[derive(Clone, Copy)]
enum Fact {
    Int(u64),
    Double(f64),
    None,
}

fn reply_fact(call: &mut Call<'_>, fact: Fact) {
    match fact {
        Fact::Int(value) => call.reply_int(value as i64),
        Fact::Double(value) => call.reply_double(value),
        Fact::None => call.reply_null(),
    }
}

/// Returns the `BF.INFO` fields as (selector keyword, reply name, value). RedisBloom has only the
/// first five.
fn facts(filter: &Filter, bytes_max: usize) -> Vec<(&'static str, &'static str, Fact)> {
    let growth = filter.growth();
    let with = filter.as_valkey();
    let mut facts = vec![
        ("CAPACITY", "Capacity", Fact::Int(filter.capacity())),
        ("SIZE", "Size", Fact::Int(filter.size() as u64)),
        (
            "FILTERS",
            "Number of filters",
            Fact::Int(filter.layers.len() as u64),
        ),
        (
            "ITEMS",
            "Number of items inserted",
            Fact::Int(filter.items()),
        ),
        (
            "EXPANSION",
            "Expansion rate",
            growth.map_or(Fact::None, |by| Fact::Int(by.into())),
        ),
        ("ERROR", "Error rate", Fact::Double(with.error)),
    ];
    if growth.is_some() {
        let first = filter.layers.first().map_or(1, |layer| layer.capacity);
        let most = with.capacity_within(first, bytes_max, None);
        facts.extend([
            (
                "TIGHTENING",
                "Tightening ratio",
                Fact::Double(with.tightening),
            ),
            (
                "MAXSCALEDCAPACITY",
                "Max scaled capacity",
                Fact::Int(most.unwrap_or(i64::MAX as u64)),
            ),
        ]);
    }
    facts
}

pub fn info(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if call.argv.len() > 3 {
        return Err(CmdError::wrong_arity("bf.info"));
    }
    let is_redis = as_redis(engine);
    let bytes_max = engine.config().bloom.bytes_max;
    let filter = engine.read::<Filter>(call, call.arg(1))?;
    let mut facts = facts(filter.ok_or(NOT_FOUND)?, bytes_max);
    if is_redis {
        facts.truncate(5);
    } else {
        // valkey-bloom lists the error rate before the expansion rate.
        facts.swap(4, 5);
    }
    if let Some(wanted) = call.argv.get(2) {
        let mut facts = facts.iter();
        let found = facts.find(|(word, ..)| wanted.eq_ignore_ascii_case(word.as_bytes()));
        let (_, name, fact) = found.ok_or(CmdError::Static(match is_redis {
            true => "Invalid information value",
            false => "ERR invalid information value",
        }))?;
        match (is_redis, call.proto) {
            (false, _) => {}
            (true, Proto::Resp2) => call.reply_array(1),
            (true, Proto::Resp3) => {
                call.reply_map(1);
                call.reply_simple(name);
            }
        }
        reply_fact(call, *fact);
        return DONE;
    }
    // valkey-bloom replies with an array even in RESP3, but valkey-py and redis-py cannot parse
    // that, so use a map.
    call.reply_map(facts.len());
    for (_, name, fact) in facts {
        call.reply_simple(name);
        reply_fact(call, fact);
    }
    DONE
}

/// Formats a number like C's `%g`.
fn short(value: f64) -> String {
    let scientific = format!("{value:.5e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let trimmed = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    if (-4..6).contains(&exponent) {
        return trimmed(&format!("{value:.*}", (5 - exponent) as usize));
    }
    format!("{}e{exponent:+03}", trimmed(digits))
}

pub fn debug(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let filter = engine.read::<Filter>(call, call.arg(1))?;
    let filter = filter.ok_or(NOT_FOUND)?;
    let width = match filter.form {
        Form::Redis { options, .. } if options & redis_option::HASH_64 == 0 => 32,
        _ => 64,
    };
    call.reply_array(1 + filter.layers.len());
    call.reply_bulk(format!("size:{}", filter.items()).as_bytes());
    for layer in &filter.layers {
        let text = format!(
            "bytes:{} bits:{} hashes:{} hashwidth:{width} capacity:{} size:{} ratio:{}",
            layer.bytes.len(),
            layer.bits(),
            layer.hashes,
            layer.capacity,
            layer.items,
            short(layer.error),
        );
        call.reply_bulk(text.as_bytes());
    }
    DONE
}

pub fn scan_dump(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let at = int(call.arg(2), "Second argument must be numeric");
    let filter = engine.read::<Filter>(call, call.arg(1))?;
    let (filter, at) = (filter.ok_or(NOT_FOUND)?, at?);
    call.reply_array(2);
    if at == 0 {
        call.reply_int(1);
        call.reply_bulk(&files::head(filter));
        return DONE;
    }
    let parts = filter.layers.iter().map(|layer| &layer.bytes);
    match scan::find(parts, at.saturating_sub(1)) {
        Some((bytes, from)) => scan::reply(call, bytes, from, at),
        None => {
            call.reply_int(0);
            call.reply_bulk(b"");
        }
    }
    DONE
}

/// Rejects a client-supplied valkey-bloom filter that exceeds the configured memory limit.
fn check_size(engine: &Engine, call: &Call<'_>, filter: &Filter) -> Result<(), CmdError> {
    let is_limited = matches!(filter.form, Form::Valkey(_)) && !is_applied(call);
    if is_limited && filter.size() > engine.config().bloom.bytes_max {
        return Err(CmdError::Static(
            "ERR operation exceeds bloom object memory limit",
        ));
    }
    Ok(())
}

pub fn load_chunk(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    const BAD: CmdError = CmdError::Static("ERR received bad data");
    let at = int(call.arg(2), "ERR Second argument must be numeric")?;
    let (key, bytes) = (call.arg(1), call.arg(3));
    match engine.write::<Filter>(call, key)? {
        None if at == 1 => {
            let filter = files::of_head(bytes).ok_or(BAD)?;
            check_size(engine, call, &filter)?;
            check_new(call, &filter)?;
            engine.write_or_create(call, key, || filter)?;
        }
        None => return Err(NOT_FOUND),
        Some(filter) => {
            // The iterator argument gives the end offset of the chunk.
            let from = at.checked_sub(bytes.len() as i64).filter(|from| *from >= 0);
            let from = from.filter(|_| at > 0).ok_or(BAD)?;
            let has_seed = matches!(filter.form, Form::Valkey(_));
            let parts = filter.layers.iter_mut().map(|layer| &mut layer.bytes);
            let (part, from) = scan::find(parts, from - 1)
                .ok_or(CmdError::Static("ERR invalid offset - no link found"))?;
            if bytes.len() > part.len() - from {
                return Err(CmdError::Static(
                    "ERR invalid chunk - Too big for current filter",
                ));
            }
            // Refuse to clear bits. Data from a filter with a different seed would erase this
            // filter's items without adding any.
            let mut old = part.pieces(from..from + bytes.len()).flatten().zip(bytes);
            if has_seed && old.any(|(old, new)| old & !new != 0) {
                return Err(CmdError::Static("ERR item exists"));
            }
            drop(old);
            part.write(from, bytes);
        }
    }
    call.notify(EventClass::MODULE, "bf.loadchunk", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

pub fn load(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, dump) = (call.arg(1), call.arg(2));
    if engine.look::<Filter>(call, key)?.is_some() {
        return Err(CmdError::Static("BUSYKEY Target key name already exists."));
    }
    let filter = files::of_valkey_dump(dump).map_err(CmdError::Static)?;
    check_size(engine, call, &filter)?;
    check_new(call, &filter)?;
    engine.write_or_create(call, key, || filter)?;
    call.notify(EventClass::GENERIC, "bloom.reserve", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

#[cfg(test)]
mod tests {
    use super::short;

    #[test]
    fn short_format_matches_c() {
        for (number, text) in [
            (0.005, "0.005"),
            (0.000125, "0.000125"),
            (0.0000625, "6.25e-05"),
            (0.000015625, "1.5625e-05"),
            (0.00033333333, "0.000333333"),
            (1e-17, "1e-17"),
            (0.5, "0.5"),
        ] {
            assert_eq!(short(number), text);
        }
    }
}
