//! The forms of documents in files: those of the modules' type `ReJSON-RL`.
//!
//! | version | written by | items |
//! |---|---|---|
//! | 0 | RedisJSON 1 | a code for each value, and what it needs |
//! | 2 | RedisJSON 2.0 | the text, and a field that was for search |
//! | 3 | RedisJSON since 2.2, valkey-json | the text |
//! | 4 | Redis 8.8 | CBOR |

use std::borrow::Cow;

use crate::builder::Builder;
use crate::parse::{MAX_DEPTH, Rules, Source, parse};
use crate::tree::Document;

/// The type's name.
pub const NAME: &str = "ReJSON-RL";

/// The version that is written: one string, [`Document::write_part`].
pub const VERSION: u16 = 3;

/// An item of a module's value.
#[derive(Clone, Debug, PartialEq)]
pub enum FileItem<'a> {
    Integer(u64),
    Double(f64),
    String(Cow<'a, [u8]>),
}

/// Gives the items of a value one after the other.
pub trait FileItems {
    /// # Errors
    /// There is none, or it cannot be read.
    fn next(&mut self) -> Result<FileItem<'_>, String>;
}

fn integer(items: &mut dyn FileItems) -> Result<u64, String> {
    match items.next()? {
        FileItem::Integer(value) => Ok(value),
        _ => Err("a JSON document has something else where an integer is expected".into()),
    }
}

fn string(items: &mut dyn FileItems) -> Result<Cow<'_, [u8]>, String> {
    match items.next()? {
        FileItem::String(bytes) => Ok(bytes),
        _ => Err("a JSON document has something else where a string is expected".into()),
    }
}

/// The longest string that is read from a file. A document is saved as one.
const MAX_STRING: usize = (u32::MAX - 64) as usize;

/// Makes a document of a value's items.
///
/// # Errors
/// What is wrong with them.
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
        return document.ok_or_else(|| "a JSON document is no CBOR".into());
    }
    if version != 2 && version != VERSION {
        return Err(format!("JSON documents of version {version} are not known"));
    }
    let text = string(items)?;
    let rules = Rules {
        source: Source::Copy,
        depth: MAX_DEPTH,
    };
    let (document, _) = parse(&text, rules).map_err(|error| {
        format!(
            "a JSON document is broken at byte {}: {:?}",
            error.at, error.kind
        )
    })?;
    drop(text);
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
