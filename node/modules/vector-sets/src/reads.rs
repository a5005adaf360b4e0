//! Read commands, except `VSIM`.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

use holdfast_engine::{Call, CmdError, CmdResult, DONE, Engine, args};
use holdfast_resp::parse_i64;

use crate::args::{reply_attributes, reply_flag};
use crate::code::Quantization;
use crate::set::{Element, VectorSet};

/// Looks up the set named by the first argument.
fn set<'e>(engine: &'e mut Engine, call: &mut Call<'_>) -> Result<Option<&'e VectorSet>, CmdError> {
    engine.read(call, call.arg(1))
}

/// Looks up the set and the element named by the first two arguments.
fn element<'e>(
    engine: &'e mut Engine,
    call: &mut Call<'_>,
) -> Result<Option<(&'e VectorSet, &'e Element)>, CmdError> {
    Ok(set(engine, call)?.and_then(|set| Some((set, set.get(call.arg(2))?))))
}

pub fn vcard(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let len = set(engine, call)?.map_or(0, VectorSet::len);
    call.reply_len(len);
    DONE
}

pub fn vdim(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let set = set(engine, call)?.ok_or(CmdError::Static("ERR key does not exist"))?;
    call.reply_len(set.coding.dims);
    DONE
}

pub fn vismember(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let is_member = element(engine, call)?.is_some();
    reply_flag(call, is_member);
    DONE
}

pub fn vgetattr(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let attributes = element(engine, call)?.map_or(&[][..], |(_, it)| &it.attributes);
    reply_attributes(call, attributes);
    DONE
}

pub fn vemb(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if !(3..call.argv.len()).all(|at| call.arg_is(at, "RAW")) {
        return Err(CmdError::Static("ERR invalid option"));
    }
    let Some((set, element)) = element(engine, call)? else {
        call.reply_null();
        return DONE;
    };
    let (coding, code) = (set.coding, set.code(element));
    if call.argv.len() == 3 {
        call.reply_array(coding.dims);
        for number in coding.decode(&code) {
            call.reply_double(number.into());
        }
        return DONE;
    }
    let has_range = coding.quantization == Quantization::Int8;
    call.reply_array(3 + usize::from(has_range));
    call.reply_simple(coding.quantization.name());
    call.reply_bulk(&coding.raw(&code));
    call.reply_double(code.length.into());
    if has_range {
        call.reply_double(code.range.into());
    }
    DONE
}

pub fn vlinks(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let with_scores = call.arg_is(3, "WITHSCORES");
    if call.argv.len() != 3 + usize::from(with_scores) {
        return Err(CmdError::wrong_arity("vlinks"));
    }
    let Some((set, element)) = element(engine, call)? else {
        call.reply_null();
        return DONE;
    };
    let (graph, place) = (set.graph(), element.place);
    call.reply_array(graph.level(place) + 1);
    for level in (0..=graph.level(place)).rev() {
        let links: Vec<u32> = graph.neighbours(place, level).collect();
        match with_scores {
            true => call.reply_map(links.len()),
            false => call.reply_array(links.len()),
        }
        for link in links {
            call.reply_bulk(&set.at(link).name);
            if with_scores {
                // Redis reports these scores in single precision, unlike those of `VSIM`.
                let score = set.coding.score(graph.between(place, link)) as f32;
                call.reply_double(score.into());
            }
        }
    }
    DONE
}

pub fn vinfo(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let Some(set) = set(engine, call)? else {
        call.reply_null_array();
        return DONE;
    };
    let input_dims = set.projection.as_ref().map_or(0, |it| it.input_dims);
    let numbers = [
        ("hnsw-m", set.m),
        ("vector-dim", set.coding.dims),
        ("projection-input-dim", input_dims),
        ("size", set.len()),
        ("max-level", set.graph().height()),
        ("attributes-count", set.with_attributes()),
        // Redis assigns each set an id for use by its threads. Holdfast has none.
        ("vset-uid", 0),
    ];
    call.reply_map(numbers.len() + 2);
    call.reply_simple("quant-type");
    call.reply_simple(set.coding.quantization.name());
    for (name, number) in numbers {
        call.reply_simple(name);
        call.reply_len(number);
    }
    call.reply_simple("hnsw-max-node-uid");
    call.reply_int(i64::try_from(set.insertions).unwrap_or(i64::MAX));
    DONE
}

pub fn vrandmember(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let reply_max = engine.config().reply_bytes_max;
    let draws = match call.argv {
        [_, _] => None,
        [_, _, count] if parse_i64(count).is_some() => Some(args::draws(call, 2)?),
        [_, _, _] => return Err(CmdError::Static("ERR COUNT value is not an integer")),
        _ => return Err(CmdError::wrong_arity("vrandmember")),
    };
    match (set(engine, call)?, draws) {
        (None, None) => call.reply_null(),
        (None, Some(_)) => call.reply_array(0),
        (Some(set), None) => reply_any(call, set),
        (Some(set), Some((count, false))) => reply_distinct(call, set, count.min(set.len()))?,
        (Some(set), Some((count, true))) => {
            call.reply_array(count);
            for _ in 0..count {
                call.check_reply(reply_max)?;
                reply_any(call, set);
            }
        }
    }
    DONE
}

fn reply_any(call: &mut Call<'_>, set: &VectorSet) {
    let index = call.rng.index(set.len());
    call.reply_bulk(&set.nth(index).name);
}

/// Replies with `count` distinct random elements, using a partial Fisher-Yates shuffle that records
/// only the displaced indexes.
fn reply_distinct(
    call: &mut Call<'_>,
    set: &VectorSet,
    count: usize,
) -> Result<(), holdfast_engine::CmdError> {
    call.check_room(count * 2 * size_of::<(usize, usize)>())?;
    let mut moved: BTreeMap<usize, usize> = BTreeMap::new();
    call.reply_array(count);
    for first in 0..count {
        let drawn = first + call.rng.index(set.len() - first);
        let displaced = moved.get(&first).copied().unwrap_or(first);
        let index = moved.insert(drawn, displaced).unwrap_or(drawn);
        call.reply_bulk(&set.nth(index).name);
    }
    Ok(())
}

/// Parses a range bound: `-`, `+`, `[name` or `(name`.
fn bound<'a>(text: &'a [u8], error: &'static str) -> Result<Bound<&'a [u8]>, CmdError> {
    match text {
        b"-" | b"+" => Ok(Bound::Unbounded),
        [b'[', name @ ..] => Ok(Bound::Included(name)),
        [b'(', name @ ..] => Ok(Bound::Excluded(name)),
        _ => Err(CmdError::Static(error)),
    }
}

pub fn vrange(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let count = match call.argv[4..] {
        [] => -1,
        [count] => parse_i64(count).ok_or(CmdError::Static("ERR invalid COUNT value"))?,
        _ => return Err(CmdError::wrong_arity("vrange")),
    };
    let start = bound(call.arg(2), "ERR invalid start range format")?;
    let end = bound(call.arg(3), "ERR invalid end range format")?;
    if call.arg(2) == b"+" || call.arg(3) == b"-" {
        return Err(CmdError::Static(
            "ERR '-' can only be used as first argument, '+' only as second",
        ));
    }
    let Some(set) = set(engine, call)? else {
        call.reply_array(0);
        return DONE;
    };
    let names = set
        .names_from(start)
        .take_while(|name| RangeBounds::<[u8]>::contains(&(Bound::Unbounded, end), *name))
        .take(usize::try_from(count).unwrap_or(usize::MAX));
    call.reply_array(names.clone().count());
    names.for_each(|name| call.reply_bulk(name));
    DONE
}
