//! Indexes, aliases, synonyms and dictionaries in the engine's catalog, and the effects that change them.
//!
//! A definition's name is a letter and its parts. All parts but the last follow their length, so
//! that the words of one dictionary, for example, lie together. Files and logs hold these bytes.
//!
//! | letter | parts | body |
//! |---|---|---|
//! | `i` | index | a list of arguments for each field, the first with the index's options. Lists and arguments follow their lengths |
//! | `a` | alias | the index |
//! | `s` | index, group, word | |
//! | `w` | dictionary, word | |
//! | `v` | | in a cluster: the [version](crate::shards::version) of the others |

use holdfast_engine::catalog::{Catalog, Kind, Scoped};
use holdfast_engine::{Call, Engine};
use holdfast_index::Schema;

const INDEX: u8 = b'i';
const ALIAS: u8 = b'a';
const SYNONYM: u8 = b's';
const WORD: u8 = b'w';
const VERSION: u8 = b'v';

/// The name of a definition within its database, or the start of several names.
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

    /// What follows it in a name is read by [`split_part`]: the group, and the word.
    pub fn synonyms(index: &[u8]) -> Name {
        Name::new(SYNONYM, &[index], b"")
    }

    /// The index in the name of a synonym, and what follows it.
    pub fn split_synonym(name: &[u8]) -> Option<(&[u8], &[u8])> {
        split_part(name.strip_prefix(&[SYNONYM])?)
    }

    pub fn word(dictionary: &[u8], word: &[u8]) -> Name {
        Name::new(WORD, &[dictionary], word)
    }

    pub fn words(dictionary: &[u8]) -> Name {
        Name::word(dictionary, b"")
    }

    pub fn version() -> Name {
        Name(vec![VERSION])
    }

    pub fn is_version(name: &[u8]) -> bool {
        name == [VERSION]
    }

    /// The start of all names.
    pub fn all() -> Name {
        Name(Vec::new())
    }

    /// The name of the index, if that is what it stands for.
    pub fn of_index(&self) -> Option<&[u8]> {
        self.0.strip_prefix(&[INDEX])
    }

    /// The text of a definition with this name.
    pub fn text(&self, db: u16, body: &[u8]) -> Vec<u8> {
        let name = &self.0[..];
        Scoped { db, name, body }.to_text()
    }

    /// The whole name of something that [`Definitions::list`] has found.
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

/// The first part, and the bytes after it.
pub(crate) fn split_part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*len) as usize)
}

/// The body of an index's definition.
pub(crate) fn body_of(schema: &Schema) -> Vec<u8> {
    let lists: Vec<_> = schema.to_lists().iter().map(|list| pack(list)).collect();
    pack(&lists)
}

/// The schema in such a body, unless it is damaged or of a newer version.
pub(crate) fn schema_in(body: &[u8]) -> Option<Schema> {
    let lists: Option<Vec<_>> = unpack(body)?.into_iter().map(unpack).collect();
    Schema::from_lists(&lists?).ok()
}

/// The name of the index, if that is what the text defines.
pub(crate) fn index_in<'a>(text: &Scoped<'a>) -> Option<&'a [u8]> {
    text.name.strip_prefix(&[INDEX])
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

    /// The body of a definition.
    pub fn get(self, name: &Name) -> Option<&'a [u8]> {
        let name = Scoped::full_name(self.db, &name.0);
        let text = self.catalog.of(Kind::Search).get(&name)?;
        Some(Scoped::parse(text)?.body)
    }

    pub fn has(self, name: &Name) -> bool {
        self.get(name).is_some()
    }

    /// All whose names start so, in order: the rest of each name, and the body.
    pub fn list(self, start: &Name) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let (len, prefix) = (start.0.len(), Scoped::full_name(self.db, &start.0));
        let found = self.catalog.of(Kind::Search).with_prefix(prefix);
        let found = found.filter_map(|(_, text)| Scoped::parse(text));
        found.map(move |it| (&it.name[len..], it.body))
    }

    /// The index that has this name or, failing that, this alias.
    pub fn resolve(self, name: &[u8]) -> Option<Vec<u8>> {
        let index = match self.has(&Name::index(name)) {
            true => Some(name),
            false => self.get(&Name::alias(name)),
        };
        index.map(<[u8]>::to_vec)
    }
}

/// Changes the catalog by an effect, and propagates it. Returns false if it is malformed.
pub(crate) fn apply(engine: &mut Engine, call: &mut Call<'_>, effect: &[&[u8]]) -> bool {
    if engine.catalog.apply(effect).is_none() {
        return false;
    }
    call.rewrite(effect);
    call.fx.add_dirty(1);
    // Replies that depend on definitions wait until this is committed.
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
