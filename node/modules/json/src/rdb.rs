//! The RDB encodings of the JSON modules' data type `ReJSON-RL`.
//!
//! | version | written by | items |
//! |---|---|---|
//! | 0 | RedisJSON 1 | a type code and a payload for each value |
//! | 2 | RedisJSON 2.0 | the JSON text, and an obsolete search field |
//! | 3 | RedisJSON 2.2 and later, valkey-json | the JSON text |
//! | 4 | Redis 8.8 | CBOR |

use std::borrow::Cow;

use crate::builder::Builder;
use crate::parse::{MAX_DEPTH, PieceParser};
use crate::tree::Document;

/// The module type name in RDB files.
pub const NAME: &str = "ReJSON-RL";

/// The encoding version that Holdfast writes: a single string, produced by
/// [`Document::write_part`].
pub const VERSION: u16 = 3;

/// One item of a serialized module value.
#[derive(Clone, Debug, PartialEq)]
pub enum FileItem<'a> {
    Integer(u64),
    Double(f64),
    String(Cow<'a, [u8]>),
}

/// A sequential reader of the items of a serialized module value.
pub trait FileItems {
    /// Reads the next item.
    ///
    /// # Errors
    ///
    /// Fails if there are no more items or the item cannot be read.
    fn next(&mut self) -> Result<FileItem<'_>, String>;

    /// Calls `each` with consecutive pieces of the next item.
    ///
    /// # Errors
    ///
    /// Fails if the item is not a valid string, possibly after some pieces.
    fn pieces(&mut self, each: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        string(self).map(|bytes| each(&bytes))
    }
}

fn integer(items: &mut dyn FileItems) -> Result<u64, String> {
    match items.next()? {
        FileItem::Integer(value) => Ok(value),
        _ => Err("a JSON document has something else where an integer is expected".into()),
    }
}

fn string(items: &mut (impl FileItems + ?Sized)) -> Result<Cow<'_, [u8]>, String> {
    match items.next()? {
        FileItem::String(bytes) => Ok(bytes),
        _ => Err("a JSON document has something else where a string is expected".into()),
    }
}

/// Maximum length of a string read from a file. A document is saved as one string, so its text must
/// fit.
const MAX_STRING: usize = (u32::MAX - 64) as usize;

/// Loads a document from the items of a serialized value.
///
/// # Errors
///
/// Returns a description of the problem if the items are invalid.
pub fn load(version: u16, items: &mut dyn FileItems) -> Result<Document, String> {
    let document = read(version, items)?;
    match document.text_len() > MAX_STRING {
        true => Err("a JSON document is too long to be saved again".into()),
        false => Ok(document),
    }
}

fn read(version: u16, items: &mut dyn FileItems) -> Result<Document, String> {
    if version == 0 {
        let mut builder = Builder::new();
        value(&mut builder, items)?;
        return Ok(builder.build());
    }
    if version == 4 {
        let document = crate::cbor::parse(&string(items)?);
        return document.ok_or_else(|| "a JSON document is not valid CBOR".into());
    }
    if version != 2 && version != VERSION {
        return Err(format!("JSON documents of version {version} are not known"));
    }
    let mut parser = PieceParser::new();
    items.pieces(&mut |piece| parser.feed(piece))?;
    let document = parser.finish().map_err(|error| {
        format!(
            "a JSON document is broken at byte {}: {:?}",
            error.at, error.kind
        )
    })?;
    if version == 2 && integer(items)? > 0 {
        string(items)?;
        string(items)?;
    }
    Ok(document)
}

fn value(builder: &mut Builder, items: &mut dyn FileItems) -> Result<(), String> {
    const MEMBER: u64 = 0x80;
    match integer(items)? {
        0x01 => builder.null(),
        0x02 => {
            builder.string(&string(items)?);
        }
        0x04 => match items.next()? {
            FileItem::Double(value) if value.is_finite() => {
                builder.number(crate::number::shortest(value).as_bytes());
            }
            _ => {
                return Err("a JSON document has something else where a number is expected".into());
            }
        },
        0x08 => builder.int(integer(items)? as i64),
        0x10 => match &*string(items)? {
            b"0" => builder.bool(false),
            b"1" => builder.bool(true),
            _ => return Err("a JSON document has a boolean that is neither 0 nor 1".into()),
        },
        code @ (0x20 | 0x40) => {
            if builder.level() >= MAX_DEPTH {
                return Err("a JSON document is nested too deep".into());
            }
            builder.begin(code == 0x20);
            for _ in 0..integer(items)? {
                if code == 0x20 {
                    if integer(items)? != MEMBER {
                        return Err("a JSON object has something else than members".into());
                    }
                    builder.name(&string(items)?);
                }
                value(builder, items)?;
            }
            builder.end();
        }
        code => {
            return Err(format!(
                "a JSON document has a value with the unknown code {code}"
            ));
        }
    }
    Ok(())
}
