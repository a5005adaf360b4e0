//! CBOR (RFC 8949), the format in which Redis 8.8 saves documents. Homogeneous numeric arrays are
//! tagged byte strings (RFC 8746).

use crate::builder::Builder;
use crate::number::{shortest, shortest_of};
use crate::parse::MAX_DEPTH;
use crate::tree::Document;

/// Parses a document. Returns `None` if the input is invalid.
pub fn parse(bytes: &[u8]) -> Option<Document> {
    let mut reader = Reader { bytes };
    let mut builder = Builder::new();
    reader.value(&mut builder)?;
    reader.bytes.is_empty().then(|| builder.build())
}

struct Reader<'a> {
    bytes: &'a [u8],
}

/// The element type of a typed array: its size in bytes, and a function that adds one element to
/// the builder.
type Typed = (usize, fn(&mut Builder, &[u8]));

fn typed(tag: u64) -> Option<Typed> {
    macro_rules! ints {
        ($int:ty) => {
            (size_of::<$int>(), |builder, bytes| {
                let value = <$int>::from_le_bytes(bytes.try_into().expect("so many bytes"));
                int(builder, i128::from(value));
            })
        };
    }
    Some(match tag {
        64 => ints!(u8),
        69 => ints!(u16),
        70 => ints!(u32),
        71 => ints!(u64),
        72 => ints!(i8),
        77 => ints!(i16),
        78 => ints!(i32),
        79 => ints!(i64),
        84 => (2, |builder, bytes| half(builder, bytes, from_f16)),
        85 => (4, |builder, bytes| {
            let value = f32::from_le_bytes(bytes.try_into().expect("four bytes"));
            double(builder, value.into(), || format!("{value:?}"));
        }),
        86 => (8, |builder, bytes| {
            let value = f64::from_le_bytes(bytes.try_into().expect("eight bytes"));
            double(builder, value, || shortest(value));
        }),
        // A Redis-specific tag for bfloat16, the upper half of an `f32`.
        0x10000 => (2, |builder, bytes| half(builder, bytes, from_bf16)),
        _ => return None,
    })
}

fn int(builder: &mut Builder, value: i128) {
    match i64::try_from(value) {
        Ok(value) => builder.int(value),
        Err(_) => builder.number(value.to_string().as_bytes()),
    }
}

fn double(builder: &mut Builder, value: f64, text: impl FnOnce() -> String) {
    match value.is_finite() {
        true => builder.number(text().as_bytes()),
        // Like Redis, map non-finite numbers to null.
        false => builder.null(),
    }
}

fn half(builder: &mut Builder, bytes: &[u8], value_of: fn(u16) -> f64) {
    let bits = u16::from_le_bytes(bytes.try_into().expect("two bytes"));
    double(builder, value_of(bits), || {
        shortest_of(
            value_of(bits),
            value_of(bits.wrapping_sub(1)),
            value_of(bits.wrapping_add(1)),
        )
    });
}

fn from_f16(bits: u16) -> f64 {
    let (exponent, fraction) = (i32::from(bits >> 10 & 0x1f), f64::from(bits & 0x3ff));
    let value = match exponent {
        0 => fraction * 2f64.powi(-24),
        31 if fraction == 0.0 => f64::INFINITY,
        31 => f64::NAN,
        _ => (1.0 + fraction / 1024.0) * 2f64.powi(exponent - 15),
    };
    if bits >> 15 == 1 { -value } else { value }
}

fn from_bf16(bits: u16) -> f64 {
    f32::from_bits(u32::from(bits) << 16).into()
}

impl<'a> Reader<'a> {
    fn take(&mut self, len: u64) -> Option<&'a [u8]> {
        let (taken, rest) = self.bytes.split_at_checked(usize::try_from(len).ok()?)?;
        self.bytes = rest;
        Some(taken)
    }

    /// Reads an item head: the major type, the additional information and the argument. Indefinite
    /// lengths are not supported.
    fn head(&mut self) -> Option<(u8, u8, u64)> {
        let first = self.take(1)?[0];
        let short = first & 0x1f;
        let number = match short {
            0..24 => short.into(),
            24..28 => {
                let bytes = self.take(1 << (short - 24))?;
                bytes
                    .iter()
                    .fold(0, |number, byte| number << 8 | u64::from(*byte))
            }
            _ => return None,
        };
        Some((first >> 5, short, number))
    }

    fn text(&mut self) -> Option<&'a [u8]> {
        let (3, _, len) = self.head()? else {
            return None;
        };
        self.take(len)
    }

    fn value(&mut self, builder: &mut Builder) -> Option<()> {
        let before = self.bytes;
        let (kind, short, number) = self.head()?;
        match (kind, short) {
            (0, _) => int(builder, number.into()),
            (1, _) => int(builder, -1 - i128::from(number)),
            (3, _) => {
                self.bytes = before;
                builder.string(self.text()?);
            }
            (4 | 5, _) => {
                if builder.level() >= MAX_DEPTH {
                    return None;
                }
                builder.begin(kind == 5);
                for _ in 0..number {
                    if kind == 5 {
                        builder.name(self.text()?);
                    }
                    self.value(builder)?;
                }
                builder.end();
            }
            (6, _) => {
                let (size, push) = typed(number)?;
                let (2, _, len) = self.head()? else {
                    return None;
                };
                let numbers = self.take(len)?.chunks_exact(size);
                if !numbers.remainder().is_empty() || builder.level() >= MAX_DEPTH {
                    return None;
                }
                builder.begin(false);
                numbers.for_each(|bytes| push(builder, bytes));
                builder.end();
            }
            (7, 20 | 21) => builder.bool(short == 21),
            (7, 22) => builder.null(),
            (7, 25) => {
                let value = from_f16(number as u16);
                double(builder, value, || shortest(value));
            }
            (7, 26) => {
                let value = f64::from(f32::from_bits(number as u32));
                double(builder, value, || shortest(value));
            }
            (7, 27) => {
                let value = f64::from_bits(number);
                double(builder, value, || shortest(value));
            }
            _ => return None,
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_DEPTH, parse};

    fn read(bytes: &[u8]) -> Option<String> {
        let text = parse(bytes)?.to_text();
        Some(String::from_utf8(text).expect("these are UTF-8"))
    }

    /// Returns a typed array nested inside `arrays` ordinary arrays.
    fn typed_inside(arrays: usize) -> Vec<u8> {
        [&vec![0x81; arrays][..], b"\xd8\x40\x41\x01"].concat()
    }

    #[test]
    fn values_are_read() {
        assert!(parse(&typed_inside(MAX_DEPTH - 1)).is_some());
        for (bytes, text) in [
            (
                &b"\xa2\x61a\x83\x01\x20\xf4\x61b\xf6"[..],
                r#"{"a":[1,-1,false],"b":null}"#,
            ),
            (
                b"\x82\x19\x01\x00\x78\x18abcdefghijklmnopqrstuvwx",
                r#"[256,"abcdefghijklmnopqrstuvwx"]"#,
            ),
            (
                b"\x82\x1b\xff\xff\xff\xff\xff\xff\xff\xff\xf9\x3e\x00",
                "[18446744073709551615,1.5]",
            ),
            (b"\xfb\x3f\xb9\x99\x99\x99\x99\x99\x9a", "0.1"),
            (b"\xd8\x48\x42\xff\x02", "[-1,2]"),
            (b"\xd8\x4d\x44\xff\xff\x00\x01", "[-1,256]"),
            (b"\xd8\x55\x48\xcd\xcc\xcc\x3d\x00\x00\x80\x3f", "[0.1,1.0]"),
            (b"\xd8\x54\x46\x66\x2e\x00\x3c\x00\xc0", "[0.1,1.0,-2.0]"),
            (b"\xda\x00\x01\x00\x00\x44\xcd\x3d\x9a\x3e", "[0.1,0.3]"),
        ] {
            assert_eq!(
                read(bytes).as_deref(),
                Some(text),
                "{}",
                bytes.escape_ascii()
            );
            for end in 0..bytes.len() {
                assert_eq!(read(&bytes[..end]), None);
            }
        }
        for bytes in [
            &b"\x01\x01"[..],
            b"\x41a",
            b"\xd8\x55\x43abc",
            b"\xd8\x30\x01",
            b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff\x01",
            b"\xa1\x01\x01",
            &[0x81; 5000],
            &typed_inside(MAX_DEPTH),
        ] {
            assert_eq!(read(bytes), None, "{}", bytes.escape_ascii());
        }
    }
}
