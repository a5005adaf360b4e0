//! The catalog: named definitions, such as function libraries, that are stored next to the keys.
//!
//! Definitions are part of the data set, so they appear in every file, snapshot and effect stream.
//! The catalog stores only their text; the component that uses a definition compiles it.
//!
//! To add a kind, add a [`Kind`] variant and its row, plus an RDB record (see
//! `RdbWriter::definition`).

mod texts;

use std::sync::Arc;
use texts::Texts;

/// The kind of a definition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A function library. Its first line holds the name: `#!lua name=mylib`.
    Library,
    /// A search definition: an index, alias, synonym or dictionary word. The text is an encoded
    /// [`Scoped`].
    Search,
}

struct Row {
    title: &'static str,
    /// The command used in effects, with the subcommands `LOAD REPLACE text`, `DELETE name` and
    /// `FLUSH`.
    command: &'static str,
    /// Whether definitions of this kind are encoded as [`Scoped`].
    is_scoped: bool,
    /// Extracts the name from a definition's text.
    name_of: fn(&[u8]) -> Option<Vec<u8>>,
}

impl Kind {
    pub const ALL: [Kind; 2] = [Kind::Library, Kind::Search];

    const fn row(self) -> Row {
        match self {
            Kind::Library => Row {
                title: "library of functions",
                command: "FUNCTION",
                is_scoped: false,
                name_of: name_of_library,
            },
            Kind::Search => Row {
                title: "definition for search",
                command: "FT._DEFINE",
                is_scoped: true,
                name_of: |text| Scoped::parse(text).map(|it| Scoped::full_name(it.db, it.name)),
            },
        }
    }

    /// Returns the name of this kind for use in messages.
    pub fn title(self) -> &'static str {
        self.row().title
    }

    /// Returns the kinds whose definitions belong to a database.
    fn scoped() -> impl Iterator<Item = Kind> {
        Kind::ALL.into_iter().filter(|kind| kind.row().is_scoped)
    }

    /// Extracts the name from a definition's text.
    pub fn name_of(self, text: &[u8]) -> Option<Vec<u8>> {
        (self.row().name_of)(text)
    }

    /// Returns the effect that creates a definition, replacing any with the same name.
    pub fn load(self, text: &[u8]) -> [&[u8]; 4] {
        [self.row().command.as_bytes(), b"LOAD", b"REPLACE", text]
    }

    /// Returns the effect that removes a definition.
    pub fn delete(self, name: &[u8]) -> [&[u8]; 3] {
        [self.row().command.as_bytes(), b"DELETE", name]
    }

    /// Returns the effect that removes all definitions of this kind.
    pub fn flush(self) -> [&'static [u8]; 2] {
        [self.row().command.as_bytes(), b"FLUSH"]
    }

    /// Returns the kind of definition that the command `name` modifies.
    pub(crate) fn of_command(name: &[u8]) -> Option<Kind> {
        let is_it = |kind: &Kind| name.eq_ignore_ascii_case(kind.row().command.as_bytes());
        Kind::ALL.into_iter().find(is_it)
    }
}

/// A definition that belongs to a database: `FLUSHDB` removes it and `SWAPDB` moves it.
///
/// Encoded as the database number (`u16`) and the name length (`u32`), both big-endian, followed by
/// the name and the body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scoped<'a> {
    pub db: u16,
    pub name: &'a [u8],
    pub body: &'a [u8],
}

impl<'a> Scoped<'a> {
    pub fn parse(text: &'a [u8]) -> Option<Scoped<'a>> {
        let (db, rest) = text.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let (name, body) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        let db = u16::from_be_bytes(*db);
        Some(Scoped { db, name, body })
    }

    pub fn to_text(&self) -> Vec<u8> {
        let len = (self.name.len() as u32).to_be_bytes();
        [&self.db.to_be_bytes()[..], &len, self.name, self.body].concat()
    }

    /// Returns the catalog key for `name` in database `db`.
    pub fn full_name(db: u16, name: &[u8]) -> Vec<u8> {
        [&db.to_be_bytes()[..], name].concat()
    }

    /// Splits a catalog key into the database number and the name.
    pub fn split_name(full_name: &[u8]) -> Option<(u16, &[u8])> {
        let (db, name) = full_name.split_first_chunk()?;
        Some((u16::from_be_bytes(*db), name))
    }
}

/// The definitions of a keyspace. Clones share their names and texts.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    all: [Definitions; Kind::ALL.len()],
}

/// The definitions of one kind.
#[derive(Clone, Debug, Default)]
pub struct Definitions {
    texts: Texts,
    changes: u64,
    /// The names inserted by the most recent changes, one per change.
    last_put: Vec<Box<[u8]>>,
}

/// Limits for `last_put`: the number of names, and the length of a name in bytes.
const LAST_PUT_MAX: usize = 4096;
const LAST_PUT_NAME_MAX: usize = 256;

impl Catalog {
    pub fn of(&self, kind: Kind) -> &Definitions {
        &self.all[kind as usize]
    }

    fn change(&mut self, kind: Kind) -> &mut Texts {
        let definitions = &mut self.all[kind as usize];
        definitions.changes += 1;
        definitions.last_put.clear();
        &mut definitions.texts
    }

    /// Inserts a definition, replacing any with the same name.
    ///
    /// # Errors
    ///
    /// Fails if the text contains no name.
    pub fn put(&mut self, kind: Kind, text: &[u8]) -> Result<(), Nameless> {
        let name = kind.name_of(text).ok_or(Nameless)?;
        let definitions = &mut self.all[kind as usize];
        if definitions.last_put.len() == LAST_PUT_MAX {
            definitions.last_put.drain(..LAST_PUT_MAX / 2);
        }
        definitions.changes += 1;
        match name.len() <= LAST_PUT_NAME_MAX {
            true => definitions.last_put.push(name[..].into()),
            false => definitions.last_put.clear(),
        }
        definitions.texts.insert(name.into(), text.into());
        Ok(())
    }

    /// Removes a definition and returns whether it existed.
    pub fn remove(&mut self, kind: Kind, name: &[u8]) -> bool {
        self.change(kind).remove(name)
    }

    pub fn clear(&mut self, kind: Kind) {
        *self.change(kind) = Texts::default();
    }

    /// Replaces all definitions with those of `other`. Counts as a change only where they differ.
    pub(crate) fn replace_with(&mut self, other: &Catalog) {
        for kind in Kind::ALL {
            if self.of(kind).iter().ne(other.of(kind).iter()) {
                self.change(kind).clone_from(&other.of(kind).texts);
            }
        }
    }

    pub fn clear_all(&mut self) {
        Kind::ALL.into_iter().for_each(|kind| self.clear(kind));
    }

    /// Removes the first definition of database `db` and returns its text.
    fn pop(&mut self, kind: Kind, db: u16) -> Option<Arc<[u8]>> {
        let prefix = db.to_be_bytes();
        let first = self.of(kind).texts.starting_at(&prefix).next();
        let first = first.filter(|it| it.name.starts_with(&prefix))?;
        let (name, text) = (first.name.clone(), first.text.clone());
        self.remove(kind, &name);
        Some(text)
    }

    /// Removes the definitions of database `db`, or of all databases if `db` is `None`.
    pub(crate) fn clear_database(&mut self, db: Option<u16>) {
        for kind in Kind::scoped() {
            match db {
                Some(db) => while self.pop(kind, db).is_some() {},
                None => self.clear(kind),
            }
        }
    }

    pub(crate) fn swap_databases(&mut self, a: u16, b: u16) {
        for kind in Kind::scoped() {
            let taken = [a, b].map(|db| Vec::from_iter(std::iter::from_fn(|| self.pop(kind, db))));
            for text in taken.into_iter().flatten() {
                if let Some(old) = Scoped::parse(&text) {
                    let db = if old.db == a { b } else { a };
                    let name = Scoped::full_name(db, old.name);
                    let moved = Scoped { db, ..old }.to_text();
                    self.change(kind).insert(name.into(), moved.into());
                }
            }
        }
    }

    /// Returns whether there are any definitions that `FLUSHALL` would remove.
    pub fn has_scoped(&self) -> bool {
        Kind::scoped().any(|kind| !self.of(kind).is_empty())
    }

    /// Returns the total number of changes across all kinds.
    #[inline]
    pub fn changes(&self) -> u64 {
        self.all.iter().map(Definitions::changes).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Iterates over all definitions, ordered by kind and then by name.
    pub fn iter(&self) -> impl Iterator<Item = (Kind, &[u8])> {
        let all = Kind::ALL.into_iter();
        all.flat_map(|kind| self.of(kind).iter().map(move |text| (kind, text)))
    }

    /// Like [`Catalog::iter`], but unaffected by later changes. Copies no text.
    pub fn snapshot(&self) -> impl Iterator<Item = (Kind, Arc<[u8]>)> + use<> {
        let all = Kind::ALL.map(|kind| (kind, self.of(kind).texts.clone()));
        all.into_iter()
            .flat_map(|(kind, texts)| texts.into_entries().map(move |it| (kind, it.text.clone())))
    }

    /// Applies an effect. Returns `None` if it is not a catalog effect or is malformed.
    pub fn apply(&mut self, argv: &[&[u8]]) -> Option<()> {
        let kind = Kind::of_command(argv.first()?)?;
        let is = |at: usize, word: &str| {
            let arg = argv.get(at);
            arg.is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()))
        };
        match argv.len() {
            2 if is(1, "flush") => self.clear(kind),
            3 if is(1, "delete") => drop(self.remove(kind, argv[2])),
            4 if is(1, "load") && is(2, "replace") => self.put(kind, argv[3]).ok()?,
            _ => return None,
        }
        Some(())
    }
}

impl Definitions {
    pub fn len(&self) -> usize {
        self.texts.len
    }

    /// Returns the total length of the texts.
    pub fn bytes(&self) -> usize {
        self.texts.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.texts.len == 0
    }

    /// Returns whether a definition with this name exists.
    pub fn has(&self, name: &[u8]) -> bool {
        self.get(name).is_some()
    }

    /// Returns the text of the named definition.
    pub fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.texts.get(name)
    }

    /// Iterates in order over the names and texts of the definitions whose names start with
    /// `prefix`.
    pub fn with_prefix<P: AsRef<[u8]>>(&self, prefix: P) -> impl Iterator<Item = (&[u8], &[u8])> {
        let all = self.texts.starting_at(prefix.as_ref());
        let all = all.map(|it| (&*it.name, &*it.text));
        all.take_while(move |(name, _)| name.starts_with(prefix.as_ref()))
    }

    /// Iterates over the texts in name order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.texts.starting_at(b"").map(|it| &*it.text)
    }

    /// Returns the number of changes made to these definitions.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the names inserted since the change counter was `changes`. Returns `None` if there
    /// were too many, a name was too long, or any change was not an insertion.
    pub fn put_since(&self, changes: u64) -> Option<&[Box<[u8]>]> {
        let count = usize::try_from(self.changes.checked_sub(changes)?).ok()?;
        self.last_put.get(self.last_put.len().checked_sub(count)?..)
    }
}

/// Error returned for a definition that has no name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nameless;

/// Extracts the library name from the shebang line, ignoring quotes.
fn name_of_library(code: &[u8]) -> Option<Vec<u8>> {
    let line = code.strip_prefix(b"#!")?.split(|c| *c == b'\n').next()?;
    let line: Vec<u8> = line
        .iter()
        .copied()
        .filter(|c| !b"\"'".contains(c))
        .collect();
    let mut words = line.split(|c| c.is_ascii_whitespace());
    let name = words.find_map(|word| {
        let (key, name) = word.split_at_checked(5)?;
        key.eq_ignore_ascii_case(b"name=").then_some(name)
    })?;
    (!name.is_empty()).then(|| name.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effects() {
        let mut catalog = Catalog::default();
        let mut apply = |line: &[&str]| {
            let argv: Vec<&[u8]> = line.iter().map(|word| word.as_bytes()).collect();
            catalog.apply(&argv).map(|()| {
                let all = catalog.iter();
                let all = all.map(|(_, text)| String::from_utf8_lossy(text));
                all.collect::<Vec<_>>().join("|")
            })
        };
        let (a, b) = ("#!lua name=a\nx", "#!lua Name=b\ny");
        assert_eq!(apply(&["function", "LOAD", "REPLACE", b]), Some(b.into()));
        let both = format!("{a}|{b}");
        assert_eq!(apply(&["FUNCTION", "load", "replace", a]), Some(both));
        assert_eq!(apply(&["FUNCTION", "DELETE", "b"]), Some(a.into()));
        assert_eq!(apply(&["FUNCTION", "FLUSH"]), Some(String::new()));
        assert_eq!(apply(&["FUNCTION", "LOAD", "REPLACE", "#!lua\nx"]), None);
        assert_eq!(apply(&["FUNCTION", "LIST"]), None);
        assert_eq!(apply(&["SET", "k", "v"]), None);
    }
}
