//! The `bit` library: 32-bit bitwise operations.

use crate::api::set_function;
use crate::lua::{Raise, Returned, Stack, function};

/// Returns the low 32 bits of an argument, rounded to the nearest integer with ties to even.
fn bits(lua: Stack, at: i32) -> Result<u32, Raise> {
    /// 2^52 + 2^51. Adding it moves a number's integer part into the low bits of the mantissa.
    const SHIFT: f64 = 6_755_399_441_055_744.0;
    let number = lua.number_argument(at)?;
    Ok((number + SHIFT).to_bits() as u32)
}

fn give(lua: Stack, bits: u32) -> Returned {
    lua.push_number(f64::from(bits as i32));
    Ok(1)
}

fn fold(lua: Stack, join: fn(u32, u32) -> u32) -> Returned {
    let mut all = bits(lua, 1)?;
    for at in 2..=lua.top() {
        all = join(all, bits(lua, at)?);
    }
    give(lua, all)
}

fn shift(lua: Stack, by: fn(u32, u32) -> u32) -> Returned {
    let (value, count) = (bits(lua, 1)?, bits(lua, 2)?);
    give(lua, by(value, count & 31))
}

fn tohex(lua: Stack) -> Returned {
    let value = bits(lua, 1)?;
    let digits = if lua.top() < 2 {
        8
    } else {
        bits(lua, 2)? as i32
    };
    let count = digits.unsigned_abs().min(8) as usize;
    let text = match digits < 0 {
        true => format!("{value:08X}"),
        false => format!("{value:08x}"),
    };
    lua.push_bytes(&text.as_bytes()[8 - count..]);
    Ok(1)
}

/// Pushes the library table.
pub(crate) fn push(lua: Stack) {
    lua.push_table(0, 12);
    set_function(lua, "tobit", function!(|lua| give(lua, bits(lua, 1)?)));
    set_function(lua, "bnot", function!(|lua| give(lua, !bits(lua, 1)?)));
    set_function(lua, "band", function!(|lua| fold(lua, |a, b| a & b)));
    set_function(lua, "bor", function!(|lua| fold(lua, |a, b| a | b)));
    set_function(lua, "bxor", function!(|lua| fold(lua, |a, b| a ^ b)));
    set_function(lua, "lshift", function!(|lua| shift(lua, |a, n| a << n)));
    set_function(lua, "rshift", function!(|lua| shift(lua, |a, n| a >> n)));
    let arithmetic = function!(|lua| shift(lua, |a, n| (a as i32 >> n) as u32));
    set_function(lua, "arshift", arithmetic);
    set_function(lua, "rol", function!(|lua| shift(lua, u32::rotate_left)));
    set_function(lua, "ror", function!(|lua| shift(lua, u32::rotate_right)));
    set_function(
        lua,
        "bswap",
        function!(|lua| give(lua, bits(lua, 1)?.swap_bytes())),
    );
    set_function(lua, "tohex", function!(tohex));
}
