//! Serializes RESP replies by appending to an output buffer.
//!
//! Functions that take a [`Proto`] write the form for that protocol version. The others are
//! independent of the version.

use crate::Proto;
use crate::number::{IntText, as_integer, format_integer, with_shortest};

const CRLF: &[u8] = b"\r\n";

/// Appends an integer's text and CRLF with a single capacity check and copies of a fixed size.
#[inline(always)]
fn integer_line(out: &mut Vec<u8>, text: IntText) {
    let start = out.len();
    out.extend_from_slice(&[0; 22]);
    let to = &mut out[start..];
    let end = text.put(to, 0);
    to[end..end + 2].copy_from_slice(CRLF);
    out.truncate(start + end + 2);
}

#[inline]
fn header(out: &mut Vec<u8>, kind: u8, value: i64) {
    let digit = |place: i64| b'0' + (value / place % 10) as u8;
    match value {
        0..=9 => out.extend_from_slice(&[kind, digit(1), b'\r', b'\n']),
        10..=99 => out.extend_from_slice(&[kind, digit(10), digit(1), b'\r', b'\n']),
        _ => long_header(out, kind, value),
    }
}

#[inline(never)]
fn long_header(out: &mut Vec<u8>, kind: u8, value: i64) {
    if let 100..=999 = value {
        let digit = |place: u16| b'0' + (value as u16 / place % 10) as u8;
        return out.extend_from_slice(&[kind, digit(100), digit(10), digit(1), b'\r', b'\n']);
    }
    out.push(kind);
    integer_line(out, format_integer(value < 0, value.unsigned_abs()));
}

/// Appends a simple string, `+text`. The text must not contain CR or LF.
#[inline]
pub fn simple(out: &mut Vec<u8>, text: &str) {
    out.push(b'+');
    out.extend_from_slice(text.as_bytes());
    out.extend_from_slice(CRLF);
}

/// Appends `+OK`.
#[inline]
pub fn ok(out: &mut Vec<u8>) {
    out.extend_from_slice(b"+OK\r\n");
}

/// Appends an error, `-text`. `text` includes the error code but not the dash, as in
/// `ERR syntax error`. CR and LF are replaced with spaces, since the text may quote client input.
pub fn error(out: &mut Vec<u8>, text: &[u8]) {
    out.push(b'-');
    out.extend(
        text.iter()
            .map(|b| if matches!(b, b'\r' | b'\n') { b' ' } else { *b }),
    );
    out.extend_from_slice(CRLF);
}

/// Appends an integer, `:value`.
#[inline]
pub fn int(out: &mut Vec<u8>, value: i64) {
    header(out, b':', value);
}

/// Appends a binary-safe bulk string.
pub fn bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    if !short_bulk(out, bytes) {
        long_bulk(out, bytes);
    }
}

/// Appends a bulk string of 1 to 32 bytes with copies of a fixed size, if the buffer has the
/// capacity. Returns whether it did.
#[inline(always)]
pub(crate) fn short_bulk(out: &mut Vec<u8>, bytes: &[u8]) -> bool {
    const ROOM: usize = 40;
    /// Copies a string of `N` to `2 * N` bytes as two pieces, which may overlap.
    #[inline(always)]
    fn copy<const N: usize>(to: &mut [u8], from: &[u8]) {
        let tail = from.len() - N;
        to[..N].copy_from_slice(&from[..N]);
        to[tail..tail + N].copy_from_slice(&from[tail..]);
        to[from.len()..from.len() + 2].copy_from_slice(CRLF);
    }
    let (start, len) = (out.len(), bytes.len());
    if !(1..=32).contains(&len) || out.capacity() - start < ROOM {
        return false;
    }
    out.extend_from_slice(&[0; ROOM]);
    let (to, digits) = (&mut out[start..start + ROOM], len as u8);
    if len < 10 {
        to[..4].copy_from_slice(&[b'$', b'0' + digits, b'\r', b'\n']);
        match len {
            8.. => copy::<8>(&mut to[4..], bytes),
            4.. => copy::<4>(&mut to[4..], bytes),
            2.. => copy::<2>(&mut to[4..], bytes),
            _ => copy::<1>(&mut to[4..], bytes),
        }
        out.truncate(start + len + 6);
    } else {
        to[..5].copy_from_slice(&[b'$', b'0' + digits / 10, b'0' + digits % 10, b'\r', b'\n']);
        match len {
            16.. => copy::<16>(&mut to[5..], bytes),
            _ => copy::<8>(&mut to[5..], bytes),
        }
        out.truncate(start + len + 7);
    }
    true
}

#[inline(never)]
pub(crate) fn long_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    out.reserve(bytes.len() + 24);
    header(out, b'$', bytes.len() as i64);
    out.extend_from_slice(bytes);
    out.extend_from_slice(CRLF);
}

/// Appends only the header of a bulk string. The caller must append the content and CRLF.
pub fn bulk_len(out: &mut Vec<u8>, len: usize) {
    header(out, b'$', len as i64);
}

/// Appends an integer as a bulk string.
pub fn bulk_int(out: &mut Vec<u8>, value: i64) {
    if !(0..100_000_000).contains(&value) {
        return long_bulk_int(out, value);
    }
    let (digits, len) = crate::number::short_digits(value as u64);
    let (start, end) = (out.len(), 4 + usize::from(len));
    out.extend_from_slice(&[0; 16]);
    let to = &mut out[start..start + 16];
    to[..4].copy_from_slice(&[b'$', b'0' + len, b'\r', b'\n']);
    to[4..12].copy_from_slice(&digits);
    to[end..end + 2].copy_from_slice(CRLF);
    out.truncate(start + end + 2);
}

#[inline(never)]
fn long_bulk_int(out: &mut Vec<u8>, value: i64) {
    let text = format_integer(value < 0, value.unsigned_abs());
    header(out, b'$', text.len() as i64);
    integer_line(out, text);
}

/// Appends a null value: `$-1` in RESP2, `_` in RESP3.
#[inline]
pub fn null(out: &mut Vec<u8>, proto: Proto) {
    out.extend_from_slice(match proto {
        Proto::Resp2 => b"$-1\r\n",
        Proto::Resp3 => b"_\r\n",
    });
}

/// Appends a null array: `*-1` in RESP2, `_` in RESP3.
#[inline]
pub fn null_array(out: &mut Vec<u8>, proto: Proto) {
    out.extend_from_slice(match proto {
        Proto::Resp2 => b"*-1\r\n",
        Proto::Resp3 => b"_\r\n",
    });
}

/// Appends the header of an array of `len` elements.
#[inline]
pub fn array(out: &mut Vec<u8>, len: usize) {
    header(out, b'*', len as i64);
}

/// Appends the header of a map of `pairs` entries. In RESP2 this is an array of twice as many
/// elements.
#[inline]
pub fn map(out: &mut Vec<u8>, proto: Proto, pairs: usize) {
    match proto {
        Proto::Resp2 => header(out, b'*', pairs as i64 * 2),
        Proto::Resp3 => header(out, b'%', pairs as i64),
    }
}

/// Appends the header of a set. In RESP2 this is an array.
#[inline]
pub fn set(out: &mut Vec<u8>, proto: Proto, len: usize) {
    header(
        out,
        if proto == Proto::Resp3 { b'~' } else { b'*' },
        len as i64,
    );
}

/// Appends the header of a push message. In RESP2 this is an array.
#[inline]
pub fn push(out: &mut Vec<u8>, proto: Proto, len: usize) {
    header(
        out,
        if proto == Proto::Resp3 { b'>' } else { b'*' },
        len as i64,
    );
}

/// Appends the header of an attribute of `pairs` entries. Must only be used with RESP3.
#[inline]
pub fn attribute(out: &mut Vec<u8>, pairs: usize) {
    header(out, b'|', pairs as i64);
}

/// Appends a double: `,value` in RESP3, a bulk string in RESP2.
pub fn double(out: &mut Vec<u8>, proto: Proto, value: f64) {
    match (as_integer(value), proto) {
        (Some(integer), Proto::Resp2) => bulk_int(out, integer),
        (Some(integer), Proto::Resp3) => header(out, b',', integer),
        (None, _) => with_shortest(value, |text| double_text(out, proto, text)),
    }
}

/// Appends a double that is already formatted.
#[inline]
pub fn double_text(out: &mut Vec<u8>, proto: Proto, text: &[u8]) {
    match proto {
        Proto::Resp2 => bulk(out, text),
        Proto::Resp3 => {
            out.push(b',');
            out.extend_from_slice(text);
            out.extend_from_slice(CRLF);
        }
    }
}

/// Appends a boolean: `#t` or `#f` in RESP3, `:1` or `:0` in RESP2.
#[inline]
pub fn boolean(out: &mut Vec<u8>, proto: Proto, value: bool) {
    out.extend_from_slice(match (proto, value) {
        (Proto::Resp2, true) => b":1\r\n",
        (Proto::Resp2, false) => b":0\r\n",
        (Proto::Resp3, true) => b"#t\r\n",
        (Proto::Resp3, false) => b"#f\r\n",
    });
}

/// Appends a big number given as decimal digits: `(digits` in RESP3, a bulk string in RESP2.
pub fn big_number(out: &mut Vec<u8>, proto: Proto, digits: &str) {
    match proto {
        Proto::Resp2 => bulk(out, digits.as_bytes()),
        Proto::Resp3 => {
            out.push(b'(');
            out.extend_from_slice(digits.as_bytes());
            out.extend_from_slice(CRLF);
        }
    }
}

/// Appends a verbatim string with a three-letter format such as `txt` or `mkd`. In RESP2 this is a
/// plain bulk string.
pub fn verbatim(out: &mut Vec<u8>, proto: Proto, format: &[u8; 3], text: &[u8]) {
    match proto {
        Proto::Resp2 => bulk(out, text),
        Proto::Resp3 => {
            header(out, b'=', text.len() as i64 + 4);
            out.extend_from_slice(format);
            out.push(b':');
            out.extend_from_slice(text);
            out.extend_from_slice(CRLF);
        }
    }
}

/// Appends a command as an array of bulk strings. Effects in the journal use the same encoding.
pub fn command<A: AsRef<[u8]>>(out: &mut Vec<u8>, argv: &[A]) {
    array(out, argv.len());
    for arg in argv {
        bulk(out, arg.as_ref());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(expect: &str, f: impl FnOnce(&mut Vec<u8>)) {
        let mut out = Vec::new();
        f(&mut out);
        assert_eq!(String::from_utf8_lossy(&out), expect);
    }

    #[test]
    fn every_kind_in_both_protocols() {
        use Proto::*;
        check("+OK\r\n", ok);
        check("+PONG\r\n", |o| simple(o, "PONG"));
        check("-ERR a  b\r\n", |o| error(o, b"ERR a\r\nb"));
        check(":-12\r\n", |o| int(o, -12));
        check("$0\r\n\r\n", |o| bulk(o, b""));
        check("$12\r\nhello, world\r\n", |o| bulk(o, b"hello, world"));
        check("$2\r\n42\r\n", |o| bulk_int(o, 42));
        check("$-1\r\n", |o| null(o, Resp2));
        check("_\r\n", |o| null(o, Resp3));
        check("*-1\r\n", |o| null_array(o, Resp2));
        check("_\r\n", |o| null_array(o, Resp3));
        check("*10\r\n", |o| array(o, 10));
        check("*4\r\n", |o| map(o, Resp2, 2));
        check("%2\r\n", |o| map(o, Resp3, 2));
        check("~2\r\n", |o| set(o, Resp3, 2));
        check(">2\r\n", |o| push(o, Resp3, 2));
        check("$3\r\n1.5\r\n", |o| double(o, Resp2, 1.5));
        check(",1.5\r\n", |o| double(o, Resp3, 1.5));
        check(":1\r\n", |o| boolean(o, Resp2, true));
        check("#f\r\n", |o| boolean(o, Resp3, false));
        check("(123\r\n", |o| big_number(o, Resp3, "123"));
        check("=8\r\ntxt:abcd\r\n", |o| {
            verbatim(o, Resp3, b"txt", b"abcd")
        });
        check("$4\r\nabcd\r\n", |o| verbatim(o, Resp2, b"txt", b"abcd"));
        check("*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", |o| {
            command(o, &["GET", "k"])
        });
    }

    #[test]
    fn strings_and_numbers_of_every_length() {
        let plain = |text: &str| format!("${}\r\n{text}\r\n", text.len());
        let letters: String = ('!'..='~').cycle().take(1100).collect();
        for text in (0..1100).map(|len| &letters[..len]) {
            for capacity in [0, 39, 40] {
                check(&plain(text), |o| {
                    o.reserve_exact(capacity);
                    bulk(o, text.as_bytes());
                });
            }
        }
        let powers = (0..19).map(|n| 10i64.pow(n));
        let numbers = powers.flat_map(|n| [n, n - 1, -n, 1 - n]);
        for n in numbers.chain([i64::MIN, i64::MAX, 1 << 62]) {
            check(&format!(":{n}\r\n"), |o| int(o, n));
            check(&plain(&n.to_string()), |o| bulk_int(o, n));
            for value in [n as f64, -(n as f64), n as f64 / 7.0] {
                let text = String::from_utf8(crate::format_double(value).into_bytes()).unwrap();
                check(&plain(&text), |o| double(o, Proto::Resp2, value));
                check(&format!(",{text}\r\n"), |o| double(o, Proto::Resp3, value));
            }
        }
    }
}
