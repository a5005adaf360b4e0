//! Argument parsing and reply helpers shared by several commands.

use std::ops::RangeInclusive;

use holdfast_engine::{Call, CmdError};
use holdfast_resp::parse_i64;

use crate::code::{DIMS_MAX, floats};
use crate::projection::Projection;

pub const INVALID_VECTOR: CmdError = CmdError::Static("ERR invalid vector specification");

/// Parses argument `at` as an integer in `range`, failing with `error`.
pub fn number(
    call: &Call<'_>,
    at: usize,
    range: RangeInclusive<usize>,
    error: CmdError,
) -> Result<usize, CmdError> {
    let number = parse_i64(call.arg(at)).and_then(|it| usize::try_from(it).ok());
    number.filter(|it| range.contains(it)).ok_or(error)
}

/// Parses the value of `EF`.
pub fn effort(call: &Call<'_>, at: usize) -> Result<usize, CmdError> {
    number(call, at, 1..=1_000_000, CmdError::Static("ERR invalid EF"))
}

/// Parses `FP32 bytes` or `VALUES count number …`. Returns the vector and the index of the next
/// argument.
pub fn vector(call: &Call<'_>, at: usize) -> Result<(Vec<f32>, usize), CmdError> {
    if call.arg_is(at, "FP32") {
        let bytes = call.arg(at + 1);
        if !bytes.len().is_multiple_of(4) || !(1..=DIMS_MAX).contains(&(bytes.len() / 4)) {
            return Err(INVALID_VECTOR);
        }
        return Ok((floats(bytes).collect(), at + 2));
    }
    if !call.arg_is(at, "VALUES") {
        return Err(INVALID_VECTOR);
    }
    let end = at + 2 + number(call, at + 1, 1..=DIMS_MAX, INVALID_VECTOR)?;
    let texts = call.argv.get(at + 2..end).ok_or(INVALID_VECTOR)?;
    let numbers = texts.iter().map(|text| Some(call.float(text)? as f32));
    Ok((numbers.collect::<Option<_>>().ok_or(INVALID_VECTOR)?, end))
}

pub fn other_dims(got: usize, dims: usize) -> CmdError {
    CmdError::text(format!(
        "ERR Vector dimension mismatch - got {got} but set has {dims}"
    ))
}

/// Applies a `REDUCE` projection to a client's vector, after checking its dimension.
pub fn project(projection: &Projection, vector: &[f32]) -> Result<Vec<f32>, CmdError> {
    let (got, dims) = (vector.len(), projection.input_dims);
    if got != dims {
        return Err(CmdError::text(format!(
            "ERR Input dimension mismatch for projection - got {got} but projection expects {dims}"
        )));
    }
    Ok(projection.apply(vector))
}

/// Replies with a boolean, which is 1 or 0 in RESP2.
pub fn reply_flag(call: &mut Call<'_>, value: bool) {
    call.reply.boolean(call.proto, value);
}

/// Replies with an element's attributes, or with null if it has none.
pub fn reply_attributes(call: &mut Call<'_>, attributes: &[u8]) {
    match attributes {
        [] => call.reply_null(),
        _ => call.reply_bulk(attributes),
    }
}
