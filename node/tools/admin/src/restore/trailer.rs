//! Classifies the bytes that follow the end of a file's RDB data.
//!
//! `valkey-cli --rdb` can leave two kinds of harmless bytes there. It cannot remove the EOF marker
//! from its standard output. And if the server sends no marker, it does not truncate the file that
//! it overwrites, so the end of an older, longer backup remains. Anything else may be data.

use crate::common::data_files::starts_with_commands;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Length of the EOF marker of a diskless transfer, which consists of hexadecimal digits.
const MARKER_BYTES: usize = 40;

/// An RDB file ends with this opcode and an 8-byte checksum.
const END_OPCODE: u8 = 0xff;
const END_BYTES: usize = 9;

/// How RDB files start: the magic and the first digit of the version.
const MAGICS: [&[u8]; 2] = [b"REDIS0", b"VALKEY0"];

/// Size of each read. Reads overlap, so that a magic or the end of a file is whole in one of them.
const READ_BYTES: usize = 64 << 10;

#[derive(Debug, PartialEq, Eq)]
pub enum Trailer {
    /// Nothing, or what `valkey-cli` leaves.
    Harmless,
    /// The commands of an append-only file.
    Commands,
    /// Another RDB file, which starts at this offset.
    Rdb(u64),
    Unknown,
}

/// Classifies the bytes of `file` from offset `start` on.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn classify(file: &File, start: u64) -> io::Result<Trailer> {
    let end = file.metadata()?.len();
    let mut at = start;
    loop {
        let left = end.saturating_sub(at);
        let mut chunk = vec![0; left.min(READ_BYTES as u64) as usize];
        file.read_exact_at(&mut chunk, at)?;
        if at == start && starts_with_commands(&chunk) {
            return Ok(Trailer::Commands);
        }
        let is_magic = |i: &usize| MAGICS.iter().any(|it| chunk[*i..].starts_with(it));
        if let Some(i) = (0..chunk.len()).find(is_magic) {
            return Ok(Trailer::Rdb(at + i as u64));
        }
        if left > READ_BYTES as u64 {
            at += (READ_BYTES - END_BYTES) as u64;
            continue;
        }
        let is_marker =
            end == start + MARKER_BYTES as u64 && chunk.iter().all(u8::is_ascii_hexdigit);
        // Fewer bytes than the end of a file are a part of the older file's checksum.
        let opcode_at = chunk.len().checked_sub(END_BYTES);
        let is_older_end = opcode_at.is_none_or(|i| chunk[i] == END_OPCODE);
        return Ok(match is_marker || is_older_end {
            true => Trailer::Harmless,
            false => Trailer::Unknown,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    const EMPTY_RDB: &[u8] = b"REDIS0011\xff\0\0\0\0\0\0\0\0";
    const MARKER: &[u8] = b"1dec5e2c436b36d509c58a2d49e523251bfa8f6c";
    const COMMAND: &[u8] = b"*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n";

    fn after_rdb(parts: &[&[u8]]) -> Trailer {
        let mut file = tempfile::tempfile().expect("a file");
        let content = [EMPTY_RDB, &parts.concat()].concat();
        file.write_all(&content).expect("written");
        classify(&file, EMPTY_RDB.len() as u64).expect("read")
    }

    #[test]
    fn what_valkey_cli_leaves_is_harmless() {
        assert_eq!(after_rdb(&[MARKER]), Trailer::Harmless);
        let older = [&vec![b'x'; 2 * READ_BYTES][..], b"\xffchecksum"].concat();
        for left in (0..12).chain(READ_BYTES - 1..READ_BYTES + 12) {
            let tail = &older[older.len() - left..];
            assert_eq!(after_rdb(&[tail]), Trailer::Harmless, "{left} bytes");
        }
    }

    #[test]
    fn a_second_file_is_found_at_any_offset() {
        for gap in [0, 1, MARKER_BYTES]
            .into_iter()
            .chain(READ_BYTES - 12..=READ_BYTES)
        {
            let expected = Trailer::Rdb((EMPTY_RDB.len() + gap) as u64);
            for second in [EMPTY_RDB, b"VALKEY080"] {
                assert_eq!(after_rdb(&[&vec![b'a'; gap], second]), expected);
            }
        }
    }

    #[test]
    fn other_bytes_may_be_data() {
        assert_eq!(after_rdb(&[COMMAND]), Trailer::Commands);
        assert_eq!(after_rdb(&[MARKER, COMMAND]), Trailer::Unknown);
        assert_eq!(after_rdb(&[b"SET key value\r\n"]), Trailer::Unknown);
        assert_eq!(after_rdb(&[&[0; 512], COMMAND]), Trailer::Unknown);
    }
}
