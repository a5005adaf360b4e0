//! The values that documents are made of: hashes and JSON.

use std::borrow::Cow;

use holdfast_engine::ValueRef;
use holdfast_engine::types::HashValue;
use holdfast_engine::types::hash_value::NO_EXPIRY;
use holdfast_engine::types::listpack::Elem;
use holdfast_json::{Dialect, Document, Fault, Node, Path, Purpose};

/// The value of a key that an index can hold.
#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    Hash(Fields<'a>),
    Json(&'a Document),
}

impl<'a> Source<'a> {
    pub fn of(value: ValueRef<'a>, now_ms: u64) -> Option<Source<'a>> {
        match value {
            ValueRef::Hash(hash) => Some(Source::Hash(Fields { hash, now_ms })),
            other => holdfast_json_commands::document_of(other).map(Source::Json),
        }
    }
}

/// The fields of a hash that have not expired.
#[derive(Clone, Copy)]
pub(crate) struct Fields<'a> {
    hash: &'a HashValue,
    now_ms: u64,
}

fn bytes(element: Elem<'_>) -> Cow<'_, [u8]> {
    match element {
        Elem::Str(bytes) => Cow::Borrowed(bytes),
        Elem::Int(_) => Cow::Owned(element.to_vec()),
    }
}

impl<'a> Fields<'a> {
    pub fn get(self, name: &[u8]) -> Option<Cow<'a, [u8]>> {
        self.hash.get(name, self.now_ms).map(bytes)
    }

    /// Names and values.
    pub fn iter(self) -> impl Iterator<Item = (Cow<'a, [u8]>, Cow<'a, [u8]>)> {
        let live = self.hash.live(self.now_ms);
        live.map(|(name, value)| (bytes(name), bytes(value)))
    }

    /// When the first of these fields expires, or a time up to which the hash still has any field.
    pub fn first_expiry<'n>(self, names: impl Iterator<Item = &'n [u8]>) -> Option<u64> {
        if self.hash.expiring_len() == 0 {
            return None;
        }
        let expiry = |name: &[u8]| self.hash.expiry(name, self.now_ms);
        let any = self.iter().next().and_then(|(name, _)| expiry(&name));
        let times = names.filter_map(expiry).chain(any);
        times.filter(|at_ms| *at_ms != NO_EXPIRY).min()
    }
}

/// Paths mean the same on all nodes, whichever dialect their `JSON.` commands speak.
pub(crate) fn parse_path(text: &[u8]) -> Result<Path, Fault> {
    match text {
        // RediSearch reads `$name` as `$.name`.
        [b'$', first, ..] if first.is_ascii_alphabetic() => {
            Path::parse(&[b"$.", &text[1..]].concat(), Dialect::Redis)
        }
        _ => Path::parse(text, Dialect::Redis),
    }
}

/// The values that a path names. `None` if they are too many, or far larger than the document: a
/// path can name the same value many times.
pub(crate) fn follow<'a>(document: &'a Document, path: &Path) -> Option<Vec<Node<'a>>> {
    const REPEATED_BYTES_MAX: usize = 1 << 20;
    let (selection, result) = holdfast_json::select(document.root(), path, Purpose::Read);
    let nodes: Vec<Node<'a>> = selection.found.into_iter().map(|it| it.node).collect();
    let bytes: usize = nodes.iter().map(|it| it.memory()).sum();
    (result.is_ok() && bytes <= document.memory() + REPEATED_BYTES_MAX).then_some(nodes)
}
