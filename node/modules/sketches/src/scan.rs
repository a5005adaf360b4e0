//! Incremental export of filters for `BF.SCANDUMP` and `CF.SCANDUMP`.
//!
//! The bytes of all layers are treated as one concatenated sequence. The client's iterator is the
//! end offset of the last part it received.

use std::borrow::Borrow;

use holdfast_engine::Call;

use crate::chunks::Chunks;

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
