//! Storage of indexes, aliases, synonyms and dictionaries in the engine's catalog, and the effects
//! (replicated commands) that change them.
//!
//! A definition's name is a type letter followed by its parts. Every part except the last is
//! length-prefixed, so related entries, such as the words of one dictionary, share a prefix and
//! sort together. This encoding is persisted in files and logs.
//!
//! | letter | parts | body |
//! |---|---|---|
//! | `i` | index | one argument list per field; the first also holds the index options. Lists and arguments are length-prefixed |
//! | `a` | alias | the index name |
//! | `s` | index, group, word | |
//! | `w` | dictionary, word | |
//! | `v` | | in a cluster: the [version](crate::shards::version) of the other definitions |

use holdfast_engine::catalog::{Catalog, Kind, Scoped};
use holdfast_engine::{Call, CmdError, Engine, Mode};
use holdfast_index::Schema;

const INDEX: u8 = b'i';
const ALIAS: u8 = b'a';
const SYNONYM: u8 = b's';
const WORD: u8 = b'w';
const VERSION: u8 = b'v';

/// The name of a definition within its database, or a prefix of such names.
#[derive(Clone, Debug)]
pub(crate) struct Name(Vec<u8>);

impl Name {
    fn new(letter: u8, parts: &[&[u8]], last: &[u8]) -> Name {
        Name([&[letter], &pack(parts)[..], last].concat())
    }

    pub fn index(index: &[u8]) -> Name {
        Name::new(INDEX, &[], index)
    }

    pub fn indexes() -> Name {
        Name::index(b"")
    }

    pub fn is_index(name: &[u8]) -> bool {
        name.starts_with(&[INDEX])
    }

    pub fn alias(alias: &[u8]) -> Name {
        Name::new(ALIAS, &[], alias)
    }

    pub fn aliases() -> Name {
        Name::alias(b"")
    }

    pub fn synonym(index: &[u8], group: &[u8], word: &[u8]) -> Name {
        Name::new(SYNONYM, &[index, group], word)
    }

    /// Returns the name prefix of an index's synonyms. [`split_part`] splits the rest of each name
    /// into group and word.
    pub fn synonyms(index: &[u8]) -> Name {
        Name::new(SYNONYM, &[index], b"")
    }

    /// Splits a synonym's name into the index name and the remainder.
    pub fn split_synonym(name: &[u8]) -> Option<(&[u8], &[u8])> {
        split_part(name.strip_prefix(&[SYNONYM])?)
    }

    pub fn word(dictionary: &[u8], word: &[u8]) -> Name {
        Name::new(WORD, &[dictionary], word)
    }

    pub fn words(dictionary: &[u8]) -> Name {
        Name::word(dictionary, b"")
    }

    pub fn dictionaries() -> Name {
        Name(vec![WORD])
    }

    pub fn version() -> Name {
        Name(vec![VERSION])
    }

    pub fn is_version(name: &[u8]) -> bool {
        name == [VERSION]
    }

    /// Returns the empty prefix, which matches all names.
    pub fn all() -> Name {
        Name(Vec::new())
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the index name if this names an index definition.
    pub fn of_index(&self) -> Option<&[u8]> {
        self.0.strip_prefix(&[INDEX])
    }

    /// Encodes the catalog entry with this name and the given body.
    pub fn text(&self, db: u16, body: &[u8]) -> Vec<u8> {
        let name = &self.0[..];
        Scoped { db, name, body }.to_text()
    }

    /// Appends `rest` to this prefix, to recover the full name of an entry from
    /// [`Definitions::list`].
    pub fn with(&self, rest: &[u8]) -> Name {
        Name([&self.0, rest].concat())
    }
}

/// Whether this catalog entry is a cluster's version record, as opposed to a user's definition.
pub fn is_version_record(entry: &Scoped<'_>) -> bool {
    Name::is_version(entry.name)
}

fn pack(parts: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut out = Vec::new();
    for part in parts.iter().map(AsRef::as_ref) {
        out.extend((part.len() as u32).to_be_bytes());
        out.extend(part);
    }
    out
}

fn unpack(mut bytes: &[u8]) -> Option<Vec<&[u8]>> {
    let mut parts = Vec::new();
    while !bytes.is_empty() {
        let (part, rest) = split_part(bytes)?;
        parts.push(part);
        bytes = rest;
    }
    Some(parts)
}

/// Splits off the first length-prefixed part, and returns it with the remaining bytes.
pub(crate) fn split_part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*len) as usize)
}

/// Encodes a schema as the body of an index definition.
pub(crate) fn body_of(schema: &Schema) -> Vec<u8> {
    let lists: Vec<_> = schema.to_lists().iter().map(|list| pack(list)).collect();
    pack(&lists)
}

/// Decodes the body of an index definition. Returns `None` if it is corrupt or was written by a
/// newer version.
pub(crate) fn schema_in(body: &[u8]) -> Option<Schema> {
    let lists: Option<Vec<_>> = unpack(body)?.into_iter().map(unpack).collect();
    Schema::from_lists(&lists?).ok()
}

/// Returns the index name if the catalog entry defines an index.
pub(crate) fn index_in<'a>(text: &Scoped<'a>) -> Option<&'a [u8]> {
    text.name.strip_prefix(&[INDEX])
}

/// Returns the index name if the catalog entry defines an index that deletes its documents when it
/// expires.
pub fn deleting_index_in<'a>(text: &Scoped<'a>) -> Option<&'a [u8]> {
    let (name, schema) = (index_in(text)?, schema_in(text.body)?);
    (schema.temporary.is_some() && !schema.skip_initial_scan).then_some(name)
}

/// The definitions of one database.
#[derive(Clone, Copy)]
pub(crate) struct Definitions<'a> {
    catalog: &'a Catalog,
    db: u16,
}

impl<'a> Definitions<'a> {
    pub fn of(engine: &'a Engine, db: u16) -> Definitions<'a> {
        let catalog = &engine.catalog;
        Definitions { catalog, db }
    }

    /// Returns the body of a definition.
    pub fn get(self, name: &Name) -> Option<&'a [u8]> {
        let name = Scoped::full_name(self.db, &name.0);
        let text = self.catalog.of(Kind::Search).get(&name)?;
        Some(Scoped::parse(text)?.body)
    }

    pub fn has(self, name: &Name) -> bool {
        self.get(name).is_some()
    }

    /// Iterates in order over the definitions whose names start with `start`, yielding the rest of
    /// each name and the body.
    pub fn list(self, start: &Name) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let (len, prefix) = (start.0.len(), Scoped::full_name(self.db, &start.0));
        let found = self.catalog.of(Kind::Search).with_prefix(prefix);
        let found = found.filter_map(|(_, text)| Scoped::parse(text));
        found.map(move |it| (&it.name[len..], it.body))
    }

    /// Returns the memory needed to list all definitions and to encode them `copies` times.
    pub fn copied_bytes(self, copies: usize) -> usize {
        const LISTED_BYTES: usize = 128;
        let all = self.list(&Name::all());
        all.map(|(name, body)| LISTED_BYTES + copies * (name.len() + body.len() + 2))
            .sum()
    }

    /// Resolves an index name or alias to an index name. An index takes precedence over an alias.
    pub fn resolve(self, name: &[u8]) -> Option<Vec<u8>> {
        let index = match self.has(&Name::index(name)) {
            true => Some(name),
            false => self.get(&Name::alias(name)),
        };
        index.map(<[u8]>::to_vec)
    }
}

/// This much may be used briefly even if memory is short, so that a full node can remove, share and
/// export definitions.
pub(crate) const TRANSIENT_BYTES: usize = 8 << 20;

/// Fails unless a command may use `bytes` until it ends. Replicated commands always may.
pub(crate) fn check_transient(call: &Call<'_>, bytes: usize) -> Result<(), CmdError> {
    match call.mode == Mode::Apply || bytes <= TRANSIENT_BYTES {
        true => Ok(()),
        false => call.check_room(bytes),
    }
}

/// Applies an effect to the catalog and propagates it. Returns `false` if the effect is malformed.
pub(crate) fn apply(engine: &mut Engine, call: &mut Call<'_>, effect: &[&[u8]]) -> bool {
    if engine.catalog.apply(effect).is_none() {
        return false;
    }
    call.rewrite(effect);
    call.fx.add_dirty(1);
    // Hold replies that depend on definitions until this change is committed.
    call.fx.note_flush_all();
    true
}

/// Adds or replaces a definition in the selected database.
pub(crate) fn define(engine: &mut Engine, call: &mut Call<'_>, name: &Name, body: &[u8]) {
    let text = name.text(call.db, body);
    apply(engine, call, &Kind::Search.load(&text));
}

/// Removes a definition from the selected database.
pub(crate) fn remove(engine: &mut Engine, call: &mut Call<'_>, name: &Name) {
    let name = Scoped::full_name(call.db, &name.0);
    apply(engine, call, &Kind::Search.delete(&name));
}
