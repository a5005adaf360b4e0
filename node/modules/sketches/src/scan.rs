//! Incremental export of filters for `BF.SCANDUMP`, `CF.SCANDUMP` and slot migration.
//!
//! The bytes of all layers are treated as one concatenated sequence. The client's iterator is the
//! end offset of the last part it received.

use std::borrow::Borrow;

use holdfast_engine::Call;
use holdfast_engine::boxed::EmitCommand;

use crate::chunks::{CHUNK, Chunks};

/// Maximum size of one part in bytes, as in RedisBloom.
const PART_MAX: usize = 16 << 20;

/// Maps an offset in the concatenated layers to a layer and an offset within it.
pub fn find<T: Borrow<Chunks>>(layers: impl Iterator<Item = T>, at: i64) -> Option<(T, usize)> {
    let mut at = usize::try_from(at).ok()?;
    for layer in layers {
        let len = layer.borrow().len();
        if at < len {
            return Some((layer, at));
        }
        at -= len;
    }
    None
}

/// Replies with the next iterator and the part of `layer` that starts at `from`. `at` is the
/// client's current iterator.
pub fn reply(call: &mut Call<'_>, layer: &Chunks, from: usize, at: i64) {
    let to = layer.len().min(from + PART_MAX);
    call.reply_int(at + (to - from) as i64);
    call.reply.bulk_len(to - from);
    for piece in layer.pieces(from..to) {
        call.reply.raw(piece);
    }
    call.reply.raw(b"\r\n");
}

/// Emits the `LOADCHUNK` command `name` for the header if the iterator `at` is 0, and otherwise for
/// the next chunk unless that is unallocated. Returns the next iterator.
pub fn rebuild<'a>(
    name: &[u8],
    head: impl FnOnce() -> Vec<u8>,
    layers: impl Iterator<Item = &'a Chunks>,
    at: usize,
    emit: EmitCommand<'_>,
) -> Option<usize> {
    if at == 0 {
        emit(name, &[b"1", &head()]);
        return Some(1);
    }
    let (layer, from) = find(layers, at as i64 - 1)?;
    let next = at + layer.chunk(from / CHUNK).len();
    if let Some(bytes) = layer.filled(from / CHUNK) {
        emit(name, &[next.to_string().as_bytes(), bytes]);
    }
    Some(next)
}
