//! BSON input, which RedisJSON accepts as an alternative to JSON. The value is the first element of
//! a BSON document.

use crate::builder::Builder;
use crate::number::shortest;
use crate::tree::Document;

struct Reader<'a> {
    bytes: &'a [u8],
    depth: usize,
}

/// Parses the first element of a BSON document. An empty document yields JSON null, and invalid
/// input yields `None`.
pub fn first_value(bytes: &[u8], depth: usize) -> Option<Document> {
    let mut reader = Reader { bytes, depth };
    let mut builder = Builder::new();
    let mut elements = reader.document()?;
    match elements.element()? {
        Some((kind, _)) => elements.value(kind, &mut builder)?,
        None => builder.null(),
    }
    Some(builder.build())
}

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.bytes.split_at_checked(len)?;
        self.bytes = rest;
        Some(taken)
    }

    fn int32(&mut self) -> Option<i32> {
        Some(i32::from_le_bytes(self.take(4)?.try_into().ok()?))
    }

    fn int64(&mut self) -> Option<i64> {
        Some(i64::from_le_bytes(self.take(8)?.try_into().ok()?))
    }

    /// Consumes a BSON document and returns a reader over its elements.
    fn document(&mut self) -> Option<Reader<'a>> {
        let len = usize::try_from(self.int32()?).ok()?.checked_sub(5)?;
        let bytes = self.take(len)?;
        let depth = self.depth.checked_sub(1)?;
        (self.take(1)? == [0]).then_some(Reader { bytes, depth })
    }

    /// Reads the type and name of the next element. Returns `Some(None)` at the end, and `None` on
    /// invalid input.
    fn element(&mut self) -> Option<Option<(u8, &'a [u8])>> {
        let Some((&kind, rest)) = self.bytes.split_first() else {
            return Some(None);
        };
        let end = rest.iter().position(|byte| *byte == 0)?;
        std::str::from_utf8(&rest[..end]).ok()?;
        self.bytes = &rest[end + 1..];
        Some(Some((kind, &rest[..end])))
    }

    fn value(&mut self, kind: u8, builder: &mut Builder) -> Option<()> {
        match kind {
            0x01 => {
                let value = f64::from_bits(self.int64()? as u64);
                if !value.is_finite() {
                    return None;
                }
                builder.number(shortest(value).as_bytes());
            }
            0x02 => {
                let len = usize::try_from(self.int32()?).ok()?.checked_sub(1)?;
                let text = self.take(len)?;
                std::str::from_utf8(text).ok()?;
                self.take(1)?;
                builder.string(text);
            }
            0x03 | 0x04 => {
                let mut elements = self.document()?;
                builder.begin(kind == 0x03);
                while let Some((kind, name)) = elements.element()? {
                    if builder.in_object() {
                        builder.name(name);
                    }
                    elements.value(kind, builder)?;
                }
                builder.end();
            }
            0x08 => builder.bool(self.take(1)? == [1]),
            0x0a => builder.null(),
            0x10 => builder.int(self.int32()?.into()),
            0x12 => builder.int(self.int64()?),
            _ => return None,
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::first_value;

    #[test]
    fn values_are_read() {
        let array = b"\x04a\0\x19\0\0\0\x100\0\x07\0\0\0\x081\0\x01\x022\0\x02\0\0\0x\0\0";
        let bytes = [&(array.len() as i32 + 5).to_le_bytes(), &array[..], b"\0"].concat();
        let document = first_value(&bytes, 9).map(|document| document.to_text());
        assert_eq!(document, Some(b"[7,true,\"x\"]".to_vec()));
        assert!(first_value(&bytes, 1).is_none());
        assert!(first_value(b"\x05\0\0\0\0", 9).is_some());
        for end in 0..bytes.len() {
            assert!(first_value(&bytes[..end], 9).is_none());
        }
    }
}
