//! Commands on parts of strings: `APPEND`, `STRLEN`, `GETRANGE`, `SETRANGE` and `LCS`.

use super::strings::{check_len, len_and_growth};
use crate::call::{Call, CmdError, CmdResult, DONE};
use crate::engine::{Engine, Ttl};
use crate::events::EventClass;
use crate::rows::{Row, key_at, key_range};
use crate::spec::{Command, Group};
use crate::value::{StrRef, ValueRef};

fn append(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, tail) = (call.arg(1), call.arg(2));
    let place = engine.place(call, key);
    let (old, growth) = len_and_growth(engine.live(call, place, key), |old| old + tail.len())?;
    let len = match old {
        None => {
            check_len(engine, call, tail.len())?;
            engine.set_string(call, place, key, tail, Ttl::Clear);
            tail.len()
        }
        Some(old) => {
            check_len(engine, call, old + tail.len())?;
            call.check_room(growth)?;
            if let Some(entry) = engine.live_for_change(call, place, key)
                && let Some(room) = entry.str_mut(old + tail.len()).get_mut(old..)
            {
                room.copy_from_slice(tail);
            }
            old + tail.len()
        }
    };
    call.modified(key, 1);
    call.notify(EventClass::STRING, "append", key);
    call.reply_len(len);
    DONE
}

fn strlen(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let len = engine.read_str(call, call.arg(1))?.map_or(0, StrRef::len);
    call.reply_len(len);
    DONE
}

fn getrange(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (start, end) = (call.int_arg(2)?, call.int_arg(3)?);
    let Some(value) = engine.read_str(call, call.arg(1))? else {
        call.reply_bulk(b"");
        return DONE;
    };
    let text = value.text();
    let len = text.len() as i64;
    let both_negative_and_crossed = start < 0 && end < 0 && start > end;
    let from_end = |at: i64| {
        if at < 0 {
            at.saturating_add(len).max(0)
        } else {
            at
        }
    };
    let (start, end) = (from_end(start), from_end(end).min(len - 1));
    if both_negative_and_crossed || start > end {
        call.reply_bulk(b"");
    } else {
        call.reply_bulk(text.get(start as usize..=end as usize).unwrap_or_default());
    }
    DONE
}

fn setrange(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, value) = (call.arg(1), call.arg(3));
    let offset = usize::try_from(call.int_arg(2)?)
        .map_err(|_| CmdError::Static("ERR offset is out of range"))?;
    let place = engine.place(call, key);
    let end = offset.saturating_add(value.len());
    let (old, growth) = len_and_growth(engine.live(call, place, key), |_| end)?;
    if value.is_empty() {
        call.reply_len(old.unwrap_or(0));
        return DONE;
    }
    check_len(engine, call, end)?;
    call.check_room(growth)?;
    if old.is_none() {
        engine.set_string(call, place, key, b"", Ttl::Clear);
    }
    let mut len = end;
    if let Some(entry) = engine.live_for_change(call, place, key) {
        let text = entry.str_mut(end);
        len = text.len();
        if let Some(room) = text.get_mut(offset..end) {
            room.copy_from_slice(value);
        }
    }
    call.modified(key, 1);
    call.notify(EventClass::STRING, "setrange", key);
    call.reply_len(len);
    DONE
}

/// The table of the dynamic program for the longest common subsequence, with one bit per cell
/// (H. Hyyrö, "Bit-parallel LCS-length computation revisited", 2004).
struct LcsTable {
    /// For each 64 bytes of `b`, one word for each byte of `a`.
    words: Vec<u64>,
    rows: usize,
}

impl LcsTable {
    fn new(a: &[u8], b: &[u8]) -> LcsTable {
        let mut words = Vec::with_capacity(a.len() * b.len().div_ceil(64));
        let (mut carries, mut matches) = (vec![false; a.len()], [0u64; 256]);
        for part in b.chunks(64) {
            for (bit, y) in part.iter().enumerate() {
                matches[usize::from(*y)] |= 1 << bit;
            }
            let mut word = u64::MAX;
            words.extend(a.iter().zip(&mut carries).map(|(x, carry)| {
                let equal = matches[usize::from(*x)];
                let sum = u128::from(word) + u128::from(word & equal) + u128::from(*carry);
                (word, *carry) = (sum as u64 | word & !equal, sum >> 64 != 0);
                !word
            }));
            part.iter().for_each(|y| matches[usize::from(*y)] = 0);
        }
        let rows = a.len();
        LcsTable { words, rows }
    }

    /// Returns whether `a[..=i]` has a longer common subsequence with `b[..=j]` than with `b[..j]`.
    fn grows(&self, i: usize, j: usize) -> bool {
        self.words[j / 64 * self.rows + i] >> (j % 64) & 1 == 1
    }
}

fn lcs(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let strings = CmdError::Static("ERR The specified keys must contain string values");
    let mut text = |i: usize| match engine.lookup_read(call, call.arg(i))? {
        None => Ok(Vec::new()),
        Some(ValueRef::Str(s)) => call.check_room(s.len()).map(|()| s.text().to_vec()),
        Some(_) => Err(strings.clone()),
    };
    // Look up both keys before reporting a type error for either.
    let (a, b) = (text(1), text(2));
    let (a, b) = (a?, b?);
    let (mut indexes, mut length, mut with_len, mut min_len) = (false, false, false, 0);
    let mut i = 3;
    while i < call.argv.len() {
        if call.arg_is(i, "IDX") {
            indexes = true;
        } else if call.arg_is(i, "LEN") {
            length = true;
        } else if call.arg_is(i, "WITHMATCHLEN") {
            with_len = true;
        } else if call.arg_is(i, "MINMATCHLEN") && i + 1 < call.argv.len() {
            min_len = call.int_arg(i + 1)?.max(0) as usize;
            i += 1;
        } else {
            return Err(CmdError::SYNTAX);
        }
        i += 1;
    }
    if indexes && length {
        return Err(CmdError::Static(
            "ERR If you want both the length and indexes, please just use IDX.",
        ));
    }
    // The limit is on the size that the table has in Valkey.
    let cells = (a.len() + 1)
        .checked_mul(b.len() + 1)
        .and_then(|n| n.checked_mul(size_of::<u32>()));
    if cells.is_none_or(|bytes| bytes > engine.config().bulk_bytes_max) {
        return Err(CmdError::Static(
            "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len",
        ));
    }
    call.check_room((a.len() + 256) * (b.len() / 8 + 8))?;
    let table = LcsTable::new(&a, &b);
    let grows = |j: &usize| !a.is_empty() && table.grows(a.len() - 1, *j);
    let total = (0..b.len()).filter(grows).count();
    if length {
        call.reply_len(total);
        return DONE;
    }
    // Backtrack from the end. Each match is a run along a diagonal.
    let (mut i, mut j) = (a.len(), b.len());
    let mut common = Vec::with_capacity(total);
    let mut matches: Vec<(usize, usize, usize)> = Vec::new();
    while i > 0 && j > 0 {
        if a[i - 1] == b[j - 1] {
            i -= 1;
            j -= 1;
            common.push(a[i]);
            match matches.last_mut() {
                Some((x, y, len)) if (*x, *y) == (i + 1, j + 1) => {
                    (*x, *y, *len) = (i, j, *len + 1)
                }
                _ => matches.push((i, j, 1)),
            }
        } else if table.grows(i - 1, j - 1) {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    if !indexes {
        common.reverse();
        call.reply_bulk(&common);
        return DONE;
    }
    matches.retain(|(_, _, len)| *len >= min_len);
    call.reply_map(2);
    call.reply_bulk(b"matches");
    call.reply_array(matches.len());
    for (x, y, len) in matches {
        call.reply_array(if with_len { 3 } else { 2 });
        for start in [x, y] {
            call.reply_array(2);
            call.reply_len(start);
            call.reply_len(start + len - 1);
        }
        if with_len {
            call.reply_len(len);
        }
    }
    call.reply_bulk(b"len");
    call.reply_len(total);
    DONE
}

pub const COMMANDS: &[Command] = &Group::String.commands([
    Row::write("append", 3, append)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key value")
        .docs("2.0.0", "O(1)")
        .summary("Appends a value to a string."),
    Row::read("getrange", 4, getrange)
        .keys(&[key_at(1, "RO access")])
        .args("key:key start:int end:int")
        .docs("2.4.0", "O(N)")
        .summary("Returns a substring of a string."),
    Row::read("lcs", -3, lcs)
        .keys(&[key_range(1, 1, 1, "RO access")])
        .args("key1:key key2:key [LEN] [IDX] [MINMATCHLEN=min-match-len:int] [WITHMATCHLEN]")
        .docs("7.0.0", "O(N*M)")
        .summary("Finds the longest common subsequence of two strings."),
    Row::write("setrange", 4, setrange)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update")])
        .args("key:key offset:int value")
        .docs("2.2.0", "O(1)")
        .summary("Overwrites a string from a given offset."),
    Row::read("strlen", 2, strlen)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key")
        .docs("2.2.0", "O(1)")
        .summary("Returns the length of a string."),
    Row::read("substr", 4, getrange)
        .keys(&[key_at(1, "RO access")])
        .args("key:key start:int end:int")
        .docs("1.0.0", "O(N)")
        .summary("Returns a substring of a string."),
]);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lcs_table_matches_the_plain_dynamic_program() {
        let mut rng = crate::Rng::new(1);
        for round in 0..200 {
            let letters = [1, 2, 5, 256][round % 4];
            let mut text = || Vec::from_iter((0..rng.index(220)).map(|_| rng.index(letters) as u8));
            let (a, b) = (text(), text());
            let table = LcsTable::new(&a, &b);
            let mut row = vec![0; b.len() + 1];
            for (i, x) in a.iter().enumerate() {
                let above = row.clone();
                for (j, y) in b.iter().enumerate() {
                    row[j + 1] = (above[j] + u32::from(x == y)).max(above[j + 1]).max(row[j]);
                    assert_eq!(table.grows(i, j), row[j + 1] > row[j], "{round}: {i}, {j}");
                }
            }
        }
    }
}
