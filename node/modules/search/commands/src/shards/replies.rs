//! Merges shard replies that are in the ordinary client reply format.

use std::collections::BTreeSet;

use holdfast_aggregate::{Result, parse_number};
use holdfast_engine::Call;
use holdfast_resp::reply::{self, Reply};
use holdfast_resp::skip::Skip;

use super::wire::{Reader, UNREADABLE};

/// Nesting limit for the merged maps of `FT.INFO`, which has three levels of them.
const INFO_LEVELS_MAX: u8 = 8;

/// Splits a RESP array, set or map into its header line and its encoded elements.
fn split(reply: &[u8]) -> Result<(&[u8], Vec<&[u8]>)> {
    let end = reply.iter().position(|it| *it == b'\n').ok_or(UNREADABLE)?;
    let (head, mut rest) = reply.split_at(end + 1);
    let mut items = Vec::new();
    while !rest.is_empty() {
        let (len, _) = Skip::default().on_bytes(rest).map_err(|_| UNREADABLE)?;
        items.extend(rest.split_off(..len));
    }
    Ok((head, items))
}

fn parse(reply: &[u8]) -> Reply {
    let parsed = reply::parse(reply).ok().flatten();
    parsed.map_or(Reply::Null, |it| it.0)
}

fn number(reply: &[u8]) -> f64 {
    match parse(reply) {
        Reply::Int(number) => number as f64,
        Reply::Double(number) => number,
        other => other.as_bytes().and_then(parse_number).unwrap_or(0.0),
    }
}

/// Writes the union of replies that are sets of strings.
pub(super) fn union(call: &mut Call<'_>, replies: &[&[u8]]) -> Result<()> {
    let mut all = BTreeSet::new();
    for reply in replies {
        let items = split(reply)?.1.into_iter().map(parse);
        all.extend(items.filter_map(|it| it.as_bytes().map(<[u8]>::to_vec)));
    }
    call.reply_set(all.len());
    all.iter().for_each(|it| call.reply_bulk(it));
    Ok(())
}

/// Transposes replies of the same shape. Writes their common header, and returns the elements of
/// all replies for each position.
fn columns<'a>(call: &mut Call<'_>, replies: &[&'a [u8]]) -> Result<Vec<Vec<&'a [u8]>>> {
    let (head, first) = split(replies.first().ok_or(UNREADABLE)?)?;
    let mut columns: Vec<Vec<&[u8]>> = first.into_iter().map(|it| vec![it]).collect();
    for reply in &replies[1..] {
        let items = columns.iter_mut().zip(split(reply)?.1);
        items.for_each(|(column, item)| column.push(item));
    }
    call.reply.raw(head);
    Ok(columns)
}

/// Writes the first reply for which `is_usual` is false, or else the first reply.
fn unusual(call: &mut Call<'_>, replies: &[&[u8]], is_usual: impl Fn(Reply) -> bool) {
    let found = replies.iter().find(|it| !is_usual(parse(it)));
    let chosen = found.or(replies.first()).copied();
    call.reply.raw(chosen.unwrap_or_default());
}

/// Merges replies to `FT.GET`, or to `FT.MGET` if `several` is set. At most one shard returns each
/// document.
pub(super) fn documents(call: &mut Call<'_>, replies: &[&[u8]], several: bool) -> Result<()> {
    let columns = match several {
        true => columns(call, replies)?,
        false => vec![replies.to_vec()],
    };
    for column in columns {
        unusual(call, &column, |it| it == Reply::Null);
    }
    Ok(())
}

/// Merges replies to `FT.INFO`. Each body holds the shard's document count, followed by its reply.
pub(super) fn info(call: &mut Call<'_>, bodies: &[&[u8]]) -> Result<()> {
    let (mut documents, mut replies) = (0_usize, Vec::new());
    for body in bodies {
        let mut from = Reader::new(body);
        documents = documents.saturating_add(from.count()?);
        replies.push(from.rest());
    }
    figures(call, &replies, documents, INFO_LEVELS_MAX)
}

/// Merges `FT.INFO` maps, aggregating each value according to its field name.
fn figures(call: &mut Call<'_>, replies: &[&[u8]], documents: usize, levels: u8) -> Result<()> {
    let levels = levels.checked_sub(1).ok_or(UNREADABLE)?;
    for pair in columns(call, replies)?.chunks(2) {
        let [names, values] = pair else {
            return Err(UNREADABLE.into());
        };
        call.reply.raw(names[0]);
        let numbers = values.iter().map(|it| number(it));
        let name = parse(names[0]);
        match name.as_bytes().unwrap_or_default() {
            b"num_docs" => call.reply_len(documents),
            b"max_doc_id"
            | b"num_terms"
            | b"num_records"
            | b"total_term_occurrences"
            | b"hash_indexing_failures"
            | b"indexing failures"
            | b"global_total"
            | b"index_total" => call.reply_int(numbers.sum::<f64>() as i64),
            b"indexing" | b"number_of_uses" => call.reply_int(numbers.fold(0.0, f64::max) as i64),
            name if name.starts_with(b"dialect_") && name != b"dialect_stats" => {
                call.reply_int(numbers.fold(0.0, f64::max) as i64);
            }
            b"percent_indexed"
            | b"backfill_complete_percent"
            | b"backfill_complete_percent_min" => {
                call.reply_double(numbers.fold(1.0, f64::min));
            }
            b"backfill_complete_percent_max" => call.reply_double(numbers.fold(0.0, f64::max)),
            name if name.ends_with(b"_mb") => call.reply_double(numbers.sum()),
            name if name.ends_with(b"_avg") => {
                call.reply_double(numbers.sum::<f64>() / values.len() as f64);
            }
            b"cursor_stats" | b"dialect_stats" | b"Index Errors" => {
                figures(call, values, documents, levels)?
            }
            b"field statistics" => {
                for field in columns(call, values)? {
                    figures(call, &field, documents, levels)?;
                }
            }
            _ => unusual(call, values, |it| {
                matches!(it.as_bytes(), Some(b"N/A" | b"ready" | b"0"))
            }),
        }
    }
    Ok(())
}
