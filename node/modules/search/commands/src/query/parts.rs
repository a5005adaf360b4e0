//! `FT.SEARCH` and `FT.SPELLCHECK` in a cluster: the per-shard responses and their merge.
//!
//! Each shard sends its hits up to the end of the requested page. A hit is sent already encoded for
//! the client, together with its sort keys.

use std::collections::BTreeMap;

use holdfast_aggregate::{Result, Value, compare_cells};
use holdfast_engine::Call;
use holdfast_index::Misspelled;

use super::options::Options;
use super::profile::Profile;
use super::reader::Format;
use super::reply_bytes_max;
use super::request::Request;
use super::search::{Page, check_limits};
use super::spellcheck;
use crate::shards::wire::{Reader, Writer};
use crate::view::View;

pub(crate) fn options<'a>(words: &'a [&'a [u8]]) -> Option<Options<'a>> {
    Request::parse(words).ok().map(|it| it.options)
}

pub(crate) fn write_hits(
    view: &mut View<'_>,
    call: &mut Call<'_>,
    words: &[&[u8]],
    out: &mut Writer,
) -> Result<()> {
    let request = Request::parse(words)?;
    if request.is_local {
        return Err("LOCALONLY needs a node that has all slots".into());
    }
    check_limits(view, &request)?;
    let deadline = request.options.deadline(view);
    let query = request.query(view)?;
    let format = request.options.format(view, call.proto)?;
    let page = Page::new(view, &request, &query, format)?;
    // Send all K local neighbours: any of them may be globally among the nearest and come first in
    // the requested order.
    let end = match query.knn() {
        Some(nearest) if request.count > 0 && !page.is_nearest_first() => nearest,
        _ => request.end(),
    };
    let found = page.find(view, &query, end, deadline)?;
    out.format(format);
    out.option(query.knn(), Writer::count);
    out.count(found.total);
    out.count(found.hits.len());
    let start = call.reply.len();
    let reasons = request.options.reasons(view, &query, &found.hits)?;
    for (at, hit) in found.hits.iter().enumerate() {
        deadline.check()?;
        out.float(found.distance(hit.doc, 0).unwrap_or_default());
        out.float(hit.score);
        out.option(page.sort_value(view, &found, hit)?.as_ref(), Writer::value);
        let room = reply_bytes_max(view).saturating_sub(out.0.len());
        let written = page.reply_hit(view, call, &found, (hit, reasons.get(at)), start + room);
        out.bytes(&call.reply[start..]);
        call.reply.truncate(start);
        written?;
    }
    Ok(())
}

struct Hit<'a> {
    distance: f64,
    score: f64,
    sorted_by: Option<Value>,
    reply: &'a [u8],
}

/// Merges the shards' hits and writes the reply. Ties keep shard order, so that pagination is
/// consistent.
pub(crate) fn merge_hits(
    call: &mut Call<'_>,
    words: &[&[u8]],
    bodies: &[&[u8]],
    profile: &mut Profile,
) -> Result<()> {
    let request = Request::parse(words)?;
    let (mut format, mut nearest) = (Format::First, None);
    let (mut total, mut hits, mut room) = (0_usize, Vec::new(), call.room());
    for body in bodies {
        let from = &mut Reader::new(body);
        (format, nearest) = (from.format()?, from.option(Reader::count)?);
        total = total.saturating_add(from.count()?);
        // The list doubles, and sorting copies half of it.
        for _ in 0..from.count_within(4 * size_of::<Hit<'_>>(), &mut room)? {
            hits.push(Hit {
                distance: from.float()?,
                score: from.float()?,
                sorted_by: from.option(Reader::value)?,
                reply: from.bytes()?,
            });
        }
    }
    if let Some(nearest) = nearest {
        hits.sort_by(|a, b| a.distance.total_cmp(&b.distance));
        hits.truncate(nearest);
        total = total.min(nearest);
    }
    match request.sort {
        Some((_, descending)) => hits
            .sort_by(|a, b| compare_cells(a.sorted_by.as_ref(), b.sorted_by.as_ref(), descending)),
        None if nearest.is_some() && !request.scores => {}
        None => hits.sort_by(|a, b| b.score.total_cmp(&a.score)),
    }
    hits.truncate(request.end());
    profile.gathered(nearest.is_some(), total);
    profile.step("Sorter", hits.len());
    let hits = hits.get(request.offset..).unwrap_or_default();
    let frame = request.frame(total, hits.len(), format);
    frame.open(call, profile);
    for hit in hits {
        frame.open_result(call);
        call.reply.raw(hit.reply);
        frame.close_result(call);
    }
    frame.close(call, profile);
    Ok(())
}

pub(crate) fn write_misspelled(view: &View<'_>, call: &mut Call<'_>, all: &[Misspelled]) {
    let mut out = Writer::default();
    out.count(view.index.len());
    out.list(all, |out, it| {
        out.bytes(&it.word);
        out.list(&it.suggestions, |out, (share, word)| {
            out.float(*share);
            out.bytes(word);
        });
    });
    call.reply.raw(&out.0);
}

/// Suggested words, each with the number of documents that contain it.
type Counts<'a> = BTreeMap<&'a [u8], f64>;

/// Merges the shards' suggestions and writes the reply. A word is misspelled only if no shard
/// contains it.
pub(crate) fn merge_misspelled(call: &mut Call<'_>, bodies: &[&[u8]]) -> Result<()> {
    let mut all: Option<Vec<(&[u8], Counts<'_>)>> = None;
    let mut documents = 0.0;
    for body in bodies {
        let from = &mut Reader::new(body);
        let len = from.count()? as f64;
        documents += len;
        let words =
            from.list(|it| Ok((it.bytes()?, it.list(|it| Ok((it.float()?, it.bytes()?)))?)))?;
        let unseen = || words.iter().map(|it| (it.0, BTreeMap::new())).collect();
        all.get_or_insert_with(unseen).retain_mut(|(word, counts)| {
            let found = words.iter().find(|it| it.0 == *word);
            for (share, suggested) in found.iter().flat_map(|it| &it.1) {
                *counts.entry(*suggested).or_default() += (share * len).round();
            }
            found.is_some()
        });
    }
    let merged = all.into_iter().flatten().map(|(word, counts)| {
        let shares = counts.into_iter();
        let shares = shares.map(|(word, count)| (count / documents.max(1.0), word.to_vec()));
        let mut suggestions: Vec<_> = shares.collect();
        suggestions.sort_by(|a, b| b.0.total_cmp(&a.0));
        let word = word.to_vec();
        Misspelled { word, suggestions }
    });
    spellcheck::reply(call, &merged.collect::<Vec<_>>());
    Ok(())
}
