//! Filters in parts, as clients copy them with `BF.SCANDUMP` and `CF.SCANDUMP`.
//!
//! The parts of all layers lie in one row. A client names the end of the part that it has.

use std::borrow::Borrow;

use holdfast_engine::Call;
use holdfast_resp::write;

use crate::chunks::Chunks;

/// The longest part, as in RedisBloom.
const PART_MAX: usize = 16 << 20;

/// The layer in which a place of the row lies, and where in it.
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

/// Answers with the part of a layer from there on. The client knows the place as `at`.
pub fn reply(call: &mut Call<'_>, layer: &Chunks, from: usize, at: i64) {
    let to = layer.len().min(from + PART_MAX);
    call.reply_int(at + (to - from) as i64);
    write::bulk_len(call.reply, to - from);
    for piece in layer.pieces(from..to) {
        call.reply.extend_from_slice(piece);
    }
    call.reply.extend_from_slice(b"\r\n");
}
