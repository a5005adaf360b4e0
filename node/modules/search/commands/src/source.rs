//! Uniform access to the indexable value types: hashes and JSON documents.

use std::borrow::Cow;

use holdfast_engine::ValueRef;
use holdfast_engine::types::HashValue;
use holdfast_engine::types::hash_value::{ALL_FIELDS, NO_EXPIRY};
use holdfast_engine::types::listpack::Elem;
use holdfast_json::{Dialect, Document, Fault, Node, Path};

/// By how much the matches of an indexed path may exceed the size of their document.
pub(crate) const REPEATED_BYTES_MAX: usize = 1 << 20;

/// The value of an indexable key.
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

/// A view of the unexpired fields of a hash.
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

    /// Iterates over the field names and values.
    pub fn iter(self) -> impl Iterator<Item = (Cow<'a, [u8]>, Cow<'a, [u8]>)> {
        let live = self.hash.live(self.now_ms);
        live.map(|(name, value)| (bytes(name), bytes(value)))
    }

    /// Returns the earliest expiry time among the named fields and one arbitrary field. The extra
    /// field ensures that the hash is revisited before it can become empty.
    pub fn first_expiry<'n>(self, names: impl Iterator<Item = &'n [u8]>) -> Option<u64> {
        if !self.hash.has_expiring() {
            return None;
        }
        let expiry = |name: &[u8]| self.hash.expiry(name, self.now_ms);
        let any = self.iter().next().and_then(|(name, _)| expiry(&name));
        let times = names.filter_map(expiry).chain(any);
        times.filter(|at_ms| *at_ms != NO_EXPIRY).min()
    }

    /// Returns the latest expiry time among the named fields that have expired, or among all fields
    /// if none is left.
    pub fn last_expired<'n>(self, names: impl Iterator<Item = &'n [u8]>) -> Option<u64> {
        if !self.hash.has_expiring() {
            return None;
        }
        if self.iter().next().is_none() {
            return self.hash.iter().map(|(.., at_ms)| at_ms).max();
        }
        let times = names.filter_map(|name| self.hash.expiry(name, ALL_FIELDS));
        times.filter(|at_ms| *at_ms < self.now_ms).max()
    }
}

/// Parses a JSON path. Always uses the Redis dialect, so that paths mean the same on all nodes
/// regardless of the dialect of their `JSON.` commands.
pub(crate) fn parse_path(text: &[u8]) -> Result<Path, Fault> {
    match text {
        // RediSearch reads `$name` as `$.name`.
        [b'$', first, ..] if first.is_ascii_alphabetic() => {
            Path::parse(&[b"$.", &text[1..]].concat(), Dialect::Redis)
        }
        _ => Path::parse(text, Dialect::Redis),
    }
}

/// Returns the values that a path selects. Fails if finding them takes more than `room` bytes, or
/// if they are too many or much larger than the document. A path can select a value many times.
pub(crate) fn follow<'a>(
    document: &'a Document,
    path: &Path,
    room: usize,
) -> Result<Vec<Node<'a>>, Fault> {
    let nodes = holdfast_json::select_nodes(document.root(), path, room)?;
    let bytes: usize = nodes.iter().map(|it| it.memory()).sum();
    (bytes <= document.memory() + REPEATED_BYTES_MAX)
        .then_some(nodes)
        .ok_or(Fault::TooManyMatches)
}
