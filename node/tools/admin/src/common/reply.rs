//! Reads the parts of a reply. A reply of another type has none.

use holdfast_client::Reply;
use std::collections::BTreeMap;

pub fn items(reply: &Reply) -> &[Reply] {
    match reply {
        Reply::Array(items) | Reply::Set(items) => items,
        _ => &[],
    }
}

/// Returns all strings in a possibly nested reply.
pub fn words(reply: &Reply) -> Vec<Vec<u8>> {
    match reply {
        Reply::Array(items) | Reply::Set(items) => items.iter().flat_map(words).collect(),
        reply => vec![reply.as_bytes().unwrap_or_default().to_vec()],
    }
}

/// Returns a string or an integer as text.
pub fn text(reply: &Reply) -> Option<String> {
    match reply {
        Reply::Error(_) => None,
        Reply::Int(number) => Some(number.to_string()),
        other => Some(String::from_utf8_lossy(other.as_bytes()?).into_owned()),
    }
}

/// Looks up `name` in a flat array of names and values.
pub fn value<'a>(reply: &'a Reply, name: &str) -> &'a Reply {
    let mut pairs = items(reply).as_chunks::<2>().0.iter();
    let pair = pairs.find(|pair| pair[0].as_bytes() == Some(name.as_bytes()));
    pair.map_or(&Reply::Null, |pair| &pair[1])
}

/// Returns the pairs in a flat array of names and values, if the value is a [`text`].
pub fn record(reply: &Reply) -> BTreeMap<String, String> {
    let pair = |it: &[Reply; 2]| text(&it[0]).zip(text(&it[1]));
    items(reply)
        .as_chunks::<2>()
        .0
        .iter()
        .filter_map(pair)
        .collect()
}
