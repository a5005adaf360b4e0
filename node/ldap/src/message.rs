//! The LDAP requests and responses (RFC 4511) that a login needs.
//!
//! `ldap3` encodes the requests. Its decoder is not used, because it panics on unexpected input,
//! such as an error text that is not UTF-8, and limits neither size nor nesting. One faulty
//! directory would stop all nodes at once.

use crate::settings::Search;
use bytes::BytesMut;
use ldap3::Scope;
use ldap3::asn1::TagClass::{self, Application, Context, Universal};
use ldap3::asn1::{PL, StructureTag, Types, write};
use std::io;

// The first bytes of the elements in responses.
pub const SEQUENCE: u8 = 0x30;
pub const BIND_DONE: u8 = 0x61;
pub const SEARCH_DONE: u8 = 0x65;
pub const EXTENDED_DONE: u8 = 0x78;
const INTEGER: u8 = 0x02;
const STRING: u8 = 0x04;
const ENUMERATED: u8 = 0x0a;
const SET: u8 = 0x31;
const SEARCH_ENTRY: u8 = 0x64;
const SEARCH_REFERENCE: u8 = 0x73;

fn primitive(class: TagClass, id: u64, bytes: &[u8]) -> StructureTag {
    let payload = PL::P(bytes.to_vec());
    StructureTag { class, id, payload }
}

fn constructed(class: TagClass, id: u64, parts: Vec<StructureTag>) -> StructureTag {
    let payload = PL::C(parts);
    StructureTag { class, id, payload }
}

/// Encodes a number below 128.
fn number(kind: Types, value: u8) -> StructureTag {
    primitive(Universal, kind as u64, &[value])
}

fn string(text: impl AsRef<[u8]>) -> StructureTag {
    primitive(Universal, Types::OctetString as u64, text.as_ref())
}

fn sequence(parts: Vec<StructureTag>) -> StructureTag {
    constructed(Universal, Types::Sequence as u64, parts)
}

/// Encodes a request with a message ID from 1 to 127.
pub fn encode(id: u8, request: StructureTag) -> io::Result<BytesMut> {
    let mut bytes = BytesMut::new();
    write::encode_into(
        &mut bytes,
        sequence(vec![number(Types::Integer, id), request]),
    )?;
    Ok(bytes)
}

pub fn bind(dn: &[u8], password: &[u8]) -> StructureTag {
    let version = number(Types::Integer, 3);
    constructed(
        Application,
        0,
        vec![version, string(dn), primitive(Context, 0, password)],
    )
}

pub fn start_tls() -> StructureTag {
    let name = primitive(Context, 0, b"1.3.6.1.4.1.1466.20037");
    constructed(Application, 23, vec![name])
}

fn search(base: &str, scope: Scope, filter: StructureTag, attribute: &str) -> StructureTag {
    let parts = vec![
        string(base),
        number(Types::Enumerated, scope as u8),
        number(Types::Enumerated, 0), // Do not follow aliases.
        number(Types::Integer, 2),    // Two entries prove that a name is ambiguous.
        number(Types::Integer, 0),    // No time limit.
        number(Types::Boolean, 0),    // Return the attribute's values.
        filter,
        sequence(vec![string(attribute)]),
    ];
    constructed(Application, 3, parts)
}

/// Searches for a user. The name is sent as a value, so it is never parsed as filter syntax.
pub fn find_user(how: &Search, name: &str) -> StructureTag {
    let equals = constructed(Context, 3, vec![string(&how.name_attribute), string(name)]);
    let both = constructed(Context, 0, vec![how.filter.clone(), equals]);
    search(&how.base, how.scope, both, &how.dn_attribute)
}

/// Reads the server's root entry without any attributes.
pub fn ping() -> StructureTag {
    search(
        "",
        Scope::Base,
        primitive(Context, 7, b"objectClass"),
        "1.1",
    )
}

/// An entry that a search has found.
#[derive(Debug, PartialEq, Eq)]
pub struct Entry {
    pub dn: Vec<u8>,
    /// The first value of the requested attribute.
    pub value: Option<Vec<u8>>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Response {
    Entry(Entry),
    /// A pointer to another server.
    Reference,
    /// The end of a request, with its result code.
    Done(u32),
}

/// Decodes an unsigned big-endian number of one to four bytes.
pub fn unsigned(bytes: &[u8]) -> Option<u32> {
    let fits = (1..=4).contains(&bytes.len());
    fits.then(|| bytes.iter().fold(0, |n, byte| n << 8 | u32::from(*byte)))
}

/// Removes an element from `input` and returns its contents.
///
/// ```text
/// tag | length below 128             | contents
/// tag | 128 + n | n bytes of length  | contents
/// ```
fn take<'a>(input: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    input.split_off_first().filter(|it| **it == tag)?;
    let len = match usize::from(*input.split_off_first()?) {
        len @ ..128 => len,
        long => unsigned(input.split_off(..long - 128)?)? as usize,
    };
    input.split_off(..len)
}

fn first_value(mut attributes: &[u8]) -> Option<Vec<u8>> {
    let mut attribute = take(&mut attributes, SEQUENCE)?;
    take(&mut attribute, STRING)?;
    take(&mut take(&mut attribute, SET)?, STRING).map(<[u8]>::to_vec)
}

/// Decodes the contents of a message. Returns `None` unless it is a valid response to request `id`,
/// whose final response has the tag `done`.
pub fn decode(mut message: &[u8], id: u8, done: u8) -> Option<Response> {
    unsigned(take(&mut message, INTEGER)?).filter(|it| *it == u32::from(id))?;
    let tag = *message.first()?;
    let mut body = take(&mut message, tag)?;
    match (tag, done) {
        _ if tag == done => unsigned(take(&mut body, ENUMERATED)?).map(Response::Done),
        (SEARCH_ENTRY, SEARCH_DONE) => Some(Response::Entry(Entry {
            dn: take(&mut body, STRING)?.to_vec(),
            value: first_value(take(&mut body, SEQUENCE)?),
        })),
        (SEARCH_REFERENCE, SEARCH_DONE) => Some(Response::Reference),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bind_request_has_the_standard_encoding() {
        let expected = b"\x30\x11\x02\x01\x07\x60\x0c\x02\x01\x03\x04\x04cn=a\x80\x01p";
        assert_eq!(encode(7, bind(b"cn=a", b"p")).unwrap(), expected[..]);
    }

    #[test]
    fn no_damage_to_the_header_or_code_counts_as_success() {
        // Active Directory uses four-byte lengths even for short elements.
        let good = *b"\x02\x01\x07\x61\x84\0\0\0\x03\x0a\x01\0";
        let succeeds = |bytes: &[u8]| decode(bytes, 7, BIND_DONE) == Some(Response::Done(0));
        assert!(succeeds(&good));
        for at in 0..good.len() {
            assert!(!succeeds(&good[..at]));
            for flip in 1..=255 {
                let mut bad = good;
                bad[at] ^= flip;
                assert!(!succeeds(&bad), "{bad:?}");
            }
        }
    }
}
