//! Reply helpers shared by the stream commands.

use super::stream_id::StreamId;
use super::stream_node::{Entry, Fields};
use holdfast_resp::ReplyWriter;

/// Writes an ID as a bulk string.
#[inline]
pub(super) fn id(out: &mut ReplyWriter<'_>, id: StreamId) {
    out.bulk(id.text().as_ref());
}

/// Writes an entry as its ID and its fields and values. Returns the exhausted field iterator, which
/// marks the end of the entry.
#[inline]
pub(super) fn entry<'a>(out: &mut ReplyWriter<'_>, entry: &Entry<'a>) -> Fields<'a> {
    out.array(2);
    id_and_fields(out, entry)
}

/// Like [`entry`], but adds the idle time and the number of earlier deliveries.
pub(super) fn claimed_entry<'a>(
    out: &mut ReplyWriter<'_>,
    entry: &Entry<'a>,
    idle_ms: i64,
    deliveries: u64,
) -> Fields<'a> {
    out.array(4);
    let fields = id_and_fields(out, entry);
    out.int(idle_ms);
    out.int(deliveries as i64);
    fields
}

#[inline]
fn id_and_fields<'a>(out: &mut ReplyWriter<'_>, entry: &Entry<'a>) -> Fields<'a> {
    let mut fields = entry.fields();
    id(out, entry.id);
    out.array(fields.len() * 2);
    for (name, value) in fields.by_ref() {
        out.bulk(name.bytes(&mut None));
        out.bulk(value.bytes(&mut None));
    }
    fields
}

/// Writes an array whose length is not known in advance. `body` writes the elements and returns
/// their number. If `guess` is right, the elements do not have to be moved.
pub(super) fn counted(
    out: &mut ReplyWriter<'_>,
    guess: usize,
    body: impl FnOnce(&mut ReplyWriter<'_>) -> usize,
) {
    let start = out.len();
    out.array(guess);
    let behind = out.len();
    let n = body(out);
    if n != guess {
        out.replace(start..behind, |out| out.array(n));
    }
}
