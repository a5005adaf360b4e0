//! `SORT` and `SORT_RO`.

mod order;

use std::ops::Range;

use self::order::Texts;
use super::scan::pattern_slot;
use crate::call::{Call, CmdError, CmdResult, DONE, LOGGED_COPIES, Mode};
use crate::engine::{Engine, Ttl};
use crate::events::EventClass;
use crate::rows::{Row, key_at, unknown_keys};
use crate::slots::key_slot;
use crate::spec::{Command, Group, Key};
use crate::types::ListValue;
use crate::types::list_value::End;
use crate::types::listpack::Elem;
use crate::value::{DataType, StrRef, ValueRef};

#[derive(Default)]
struct Options<'a> {
    desc: bool,
    alpha: bool,
    limit: Option<(i64, i64)>,
    by: Option<&'a [u8]>,
    get: Vec<Pattern<'a>>,
    store: Option<&'a [u8]>,
}

// The executor also parses these options for ACL checks (`forbids_patterns`). Any new option that
// takes arguments must be added there too.
fn options<'a>(engine: &Engine, call: &Call<'a>, read_only: bool) -> Result<Options<'a>, CmdError> {
    // In cluster mode, a pattern may only form keys in the slot of the sorted key. Effects are
    // exempt because they may come from a standalone server.
    let cluster = engine.config().cluster && call.mode != Mode::Apply;
    let elsewhere =
        |pattern: &[u8]| cluster && pattern_slot(pattern) != Some(key_slot(call.arg(1)));
    let mut found = Options::default();
    let mut i = 2;
    while i < call.argv.len() {
        let left = call.argv.len() - i - 1;
        if call.arg_is(i, "ASC") {
            found.desc = false;
        } else if call.arg_is(i, "DESC") {
            found.desc = true;
        } else if call.arg_is(i, "ALPHA") {
            found.alpha = true;
        } else if call.arg_is(i, "LIMIT") && left >= 2 {
            found.limit = Some((call.int_arg(i + 1)?, call.int_arg(i + 2)?));
            i += 2;
        } else if !read_only && call.arg_is(i, "STORE") && left >= 1 {
            found.store = Some(call.arg(i + 1));
            i += 1;
        } else if call.arg_is(i, "BY") && left >= 1 {
            let by = call.arg(i + 1);
            if by.contains(&b'*') && elsewhere(by) {
                return Err(CmdError::Static(
                    "ERR BY option of SORT denied in Cluster mode when keys formed by the pattern may be in different \
                     slots.",
                ));
            }
            found.by = Some(by);
            i += 1;
        } else if call.arg_is(i, "GET") && left >= 1 {
            let get = call.arg(i + 1);
            if get != b"#" && elsewhere(get) {
                return Err(CmdError::Static(
                    "ERR GET option of SORT denied in Cluster mode when keys formed by the pattern may be in different \
                     slots.",
                ));
            }
            found.get.push(Pattern::parse(get));
            i += 1;
        } else {
            return Err(CmdError::SYNTAX);
        }
        i += 1;
    }
    Ok(found)
}

/// A `BY` or `GET` pattern.
enum Pattern<'a> {
    /// `#` yields the element itself.
    Element,
    /// A pattern without `*` yields nothing.
    Nothing,
    /// The element replaces the first `*` to form a key name. Yields that key's string value, or
    /// the hash field named after `->`.
    Key {
        prefix: &'a [u8],
        suffix: &'a [u8],
        field: Option<&'a [u8]>,
    },
}

impl<'a> Pattern<'a> {
    fn parse(pattern: &'a [u8]) -> Self {
        let star = match pattern.iter().position(|b| *b == b'*') {
            Some(star) => star,
            None if pattern == b"#" => return Pattern::Element,
            None => return Pattern::Nothing,
        };
        let (prefix, rest) = (&pattern[..star], &pattern[star + 1..]);
        let (suffix, field) = match rest.windows(2).position(|w| w == b"->") {
            Some(at) if at + 2 < rest.len() => (&rest[..at], Some(&rest[at + 2..])),
            _ => (rest, None),
        };
        Pattern::Key {
            prefix,
            suffix,
            field,
        }
    }

    /// Resolves the pattern for `element`. `key` is a scratch buffer.
    fn resolve<'e>(
        &self,
        engine: &'e mut Engine,
        call: &mut Call<'_>,
        element: &'e [u8],
        key: &mut Vec<u8>,
    ) -> Result<Option<Elem<'e>>, CmdError> {
        let &Pattern::Key {
            prefix,
            suffix,
            field,
        } = self
        else {
            return Ok(matches!(self, Pattern::Element).then_some(Elem::Str(element)));
        };
        // Each lookup may add a `keymiss` event to a list that doubles.
        call.check_room(3 * call.fx.events.bytes())?;
        key.clear();
        for part in [prefix, element, suffix] {
            key.extend_from_slice(part);
        }
        let now = crate::types::hash_commands::fields_now(call);
        engine.require_briefly(call, key)?;
        let value = engine.lookup_read(call, key)?;
        Ok(value.and_then(|value| match (value, field) {
            (ValueRef::Str(StrRef::Int(v)), None) => Some(Elem::Int(v)),
            (ValueRef::Str(StrRef::Bytes(s)), None) => Some(Elem::Str(s)),
            (ValueRef::Hash(hash), Some(field)) => hash.get(field, now),
            _ => None,
        }))
    }
}

/// Returns the ranks that `LIMIT` selects from `len` elements.
fn window(limit: Option<(i64, i64)>, len: usize) -> Range<usize> {
    let (offset, count) = limit.unwrap_or((0, -1));
    let start = usize::try_from(offset).unwrap_or(0).min(len);
    start..usize::try_from(count).map_or(len, |count| start.saturating_add(count).min(len))
}

/// Returns copies of the elements that the command needs, and the indexes of those in the result.
fn select(
    engine: &mut Engine,
    call: &mut Call<'_>,
    o: &mut Options<'_>,
) -> Result<(Texts, Vec<usize>), CmdError> {
    let in_script = engine.in_script;
    let Some(value) = engine.lookup_read(call, call.arg(1))? else {
        return Ok(Default::default());
    };
    let is_set = matches!(value, ValueRef::Set(_));
    let mut sorts = o.by.is_none_or(|by| by.contains(&b'*'));
    if !sorts && is_set && (o.store.is_some() || in_script) {
        // The stored result must not depend on the set's internal order, which differs between
        // replicas.
        (sorts, o.alpha, o.by) = (true, true, None);
    }
    // Elements of equal weight keep their input order, so make that order deterministic too.
    let presorts = is_set && o.alpha && o.by.is_some();
    let len = value.elements();
    let ranks = window(o.limit, len);
    let (skipped, count) = match sorts || presorts {
        true => (0, len),
        false if o.desc && !is_set => (len - ranks.end, ranks.len()),
        false => (ranks.start, ranks.len()),
    };
    let (mut elements, mut copied) = (Texts::default(), Ok(()));
    let mut copy = |element: Elem<'_>| {
        if copied.is_ok() {
            copied = elements.try_push(call, Some(element));
        }
    };
    match value {
        ValueRef::List(v) => (v.iter_from(skipped, false)).visit(count, copy),
        ValueRef::Zset(v) => v.iter().skip(skipped).take(count).for_each(|it| copy(it.0)),
        ValueRef::Set(v) => v.iter().skip(skipped).take(count).for_each(copy),
        ValueRef::Str(_) | ValueRef::Hash(_) | ValueRef::Stream(_) | ValueRef::Boxed(_) => {
            return Err(CmdError::WRONG_TYPE);
        }
    }
    copied?;
    if presorts {
        let order = order::by_bytes(&elements, false, if sorts { 0..len } else { ranks.clone() });
        elements = order.iter().map(|i| Elem::Str(elements.get(*i))).collect();
    }
    let order = match sorts {
        true => sorted(engine, call, &elements, o, ranks)?,
        false if o.desc && !is_set => (0..count).rev().collect(),
        false => (0..elements.len()).collect(),
    };
    Ok((elements, order))
}

/// Parses a sort weight. Anything after a NUL byte is ignored, as it is by `strtod` in Valkey.
fn number(call: &Call<'_>, weight: Elem<'_>) -> Option<f64> {
    match weight.canonical() {
        Elem::Int(v) => Some(v as f64),
        Elem::Str(text) => call.float(text.split(|b| *b == 0).next().unwrap_or_default()),
    }
}

/// Returns the indexes of the elements that have `ranks` in the order that the options define.
fn sorted(
    engine: &mut Engine,
    call: &mut Call<'_>,
    elements: &Texts,
    o: &Options<'_>,
    ranks: Range<usize>,
) -> Result<Vec<usize>, CmdError> {
    let (by, mut key) = (o.by.map_or(Pattern::Element, Pattern::parse), Vec::new());
    if !o.alpha {
        let mut scores = Vec::with_capacity(elements.len());
        for i in 0..elements.len() {
            let weight = by.resolve(engine, call, elements.get(i), &mut key)?;
            scores.push(weight.map_or(Some(0.0), |it| number(call, it)).ok_or(
                CmdError::Static("ERR One or more scores can't be converted into double"),
            )?);
        }
        return Ok(order::by_score(&scores, elements, o.desc, ranks));
    }
    let mut weights = Texts::default();
    if o.by.is_some() {
        for i in 0..elements.len() {
            let weight = by.resolve(engine, call, elements.get(i), &mut key)?;
            weights.try_push(call, weight)?;
        }
    }
    let weights = if o.by.is_some() { &weights } else { elements };
    // As in Valkey, a stored result does not depend on the locale.
    Ok(
        match engine.config().collate.filter(|_| o.store.is_none()) {
            Some(collate) => order::by_locale(weights, collate, o.desc, ranks),
            None => order::by_bytes(weights, o.desc, ranks),
        },
    )
}

/// Maximum number of elements per `RPUSH` effect when propagating a stored result.
const RPUSH_BATCH: usize = 1024;

fn sort_key(engine: &mut Engine, call: &mut Call<'_>, read_only: bool) -> CmdResult {
    let mut o = options(engine, call, read_only)?;
    let (elements, order) = select(engine, call, &mut o)?;
    let (elements, mut key) = (order.iter().map(|i| elements.get(*i)), Vec::new());
    let Some(destination) = o.store else {
        // Repeated `GET` patterns can make the reply arbitrarily large, so enforce the size limit.
        let reply_max = engine.config().reply_bytes_max;
        call.reply_array(elements.len() * o.get.len().max(1));
        for element in elements {
            if o.get.is_empty() {
                call.reply_bulk(element);
            }
            for pattern in &o.get {
                call.check_reply(reply_max)?;
                match pattern.resolve(engine, call, element, &mut key)? {
                    Some(value) => value.write_bulk(&mut call.reply),
                    None => call.reply_null(),
                }
            }
        }
        return DONE;
    };
    let mut values = Texts::default();
    let output: Vec<&[u8]> = if o.get.is_empty() {
        elements.collect()
    } else {
        for element in elements {
            for pattern in &o.get {
                let value = pattern.resolve(engine, call, element, &mut key)?;
                values.try_push(call, value)?;
            }
        }
        (0..values.len()).map(|i| values.get(i)).collect()
    };
    // Propagate the result instead of the command, which a replica might evaluate differently: it
    // would see expired hash fields, other versions order elements of equal weight differently, and
    // Valkey 7.2 rejects patterns in cluster mode.
    if output.is_empty() {
        if engine.delete_and_report(call, destination) {
            call.rewrite(&[b"DEL", destination]);
        }
    } else {
        let limits = engine.limits();
        let mut list = ListValue::new();
        let bytes: usize = output.iter().map(|value| value.len()).sum();
        let key_bytes = call.effects_bytes(output.len() / RPUSH_BATCH, destination.len());
        call.check_room(LOGGED_COPIES * (bytes + 8 * output.len()) + key_bytes)?;
        list.prepare(bytes, output.len(), &limits);
        for value in &output {
            list.push(End::Right, value, &limits);
        }
        engine.set_value(call, destination, list.into_value(), Ttl::Clear);
        call.modified(destination, output.len() as u64);
        call.notify(EventClass::LIST, "sortstore", destination);
        if call.fx.enabled() {
            call.rewrite(&[b"DEL", destination]);
            for batch in output.chunks(RPUSH_BATCH) {
                call.rewrite(&[&[b"RPUSH", destination], batch].concat());
            }
        }
    }
    call.reply_len(output.len());
    DONE
}

fn sort(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    sort_key(engine, call, false)
}

fn sort_ro(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    sort_key(engine, call, true)
}

/// Reports the keys of `SORT`: the source and the last `STORE` destination. Option arguments are
/// skipped so that, as in the command's parser, they are never mistaken for option names.
fn keys(argv: &[&[u8]], found: &mut dyn FnMut(usize, Key)) {
    found(1, Key::RO.and(Key::ACCESS));
    let mut store = None;
    let mut i = 2;
    while let Some(word) = argv.get(i) {
        let is = |text: &str| word.eq_ignore_ascii_case(text.as_bytes());
        i += match () {
            () if is("LIMIT") => 3,
            () if is("GET") || is("BY") => 2,
            () if is("STORE") && i + 1 < argv.len() => {
                store = Some(i + 1);
                2
            }
            () => 1,
        };
    }
    if let Some(store) = store {
        found(store, Key::OW.and(Key::UPDATE));
    }
}

/// Reports the key of `SORT_RO`.
fn ro_keys(_: &[&[u8]], found: &mut dyn FnMut(usize, Key)) {
    found(1, Key::RO.and(Key::ACCESS));
}

pub const COMMANDS: &[Command] = &Group::Generic.commands([
    Row::write("sort", -2, sort)
        .flags("denyoom key_patterns")
        .acl("set sortedset list dangerous")
        .keys(&[
            key_at(1, "RO access"),
            unknown_keys("RO access"),
            unknown_keys("OW update"),
        ])
        .find_keys(keys)
        .args(
            "key:key [BY=by-pattern:pattern#1~pattern] [LIMIT={offset:int count:int}<limit>] \
             [GET=get-pattern:pattern#1~pattern...+] [(ASC | DESC)<order>] [ALPHA<sorting>] \
             [STORE=destination:key#2]",
        )
        .docs("1.0.0", "O(N+M*log(M))")
        .summary("Sorts a list, set or sorted set, optionally storing the result."),
    Row::read("sort_ro", -2, sort_ro)
        .flags("key_patterns")
        .acl("set sortedset list dangerous")
        .keys(&[key_at(1, "RO access"), unknown_keys("RO access")])
        .find_keys(ro_keys)
        .args(
            "key:key [BY=by-pattern:pattern#1~pattern] [LIMIT={offset:int count:int}<limit>] \
             [GET=get-pattern:pattern#1~pattern...+] [(ASC | DESC)<order>] [ALPHA<sorting>]",
        )
        .docs("7.0.0", "O(N+M*log(M))")
        .summary("Sorts a list, set or sorted set without storing anything."),
]);
