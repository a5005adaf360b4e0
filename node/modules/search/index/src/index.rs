//! An index: its documents, and how they join and leave it.
//!
//! A document keeps its number while it is in the index, and the number is used again afterwards. Each field remembers
//! what it has indexed for a document, so a change removes exactly that and leaves nothing to collect.

use crate::fields::{Parsed, Store, Text};
use crate::store::Table;
use crate::synonyms::Synonyms;
use crate::{DocId, Document, Field, Rejected, Schema, Sortable, Stats, Value};

/// What ranking needs of a document.
#[derive(Clone, Copy, Default)]
pub(crate) struct Meta {
    /// Counts the puts. It decides ties.
    pub(crate) written: u64,
    pub(crate) score: f32,
    /// The highest frequency of a term, plus one for each vector field as in RediSearch.
    pub(crate) top_frequency: u32,
    /// Words, with the weights of their fields.
    pub(crate) len: u32,
}

/// The documents of one schema.
pub struct Index {
    pub(crate) schema: Schema,
    pub(crate) docs: Table<Meta>,
    pub(crate) text: Text,
    /// One for each field of the schema.
    pub(crate) stores: Vec<Store>,
    pub(crate) synonyms: Synonyms,
    /// The sum of the documents' lengths.
    pub(crate) total_len: u64,
    puts: u64,
    seed: u64,
}

impl Index {
    /// The seed keys the hashes of keys and words. Only the levels of vectors in a graph depend on it.
    pub fn new(mut schema: Schema, seed: u64) -> Index {
        let fields = std::mem::take(&mut schema.fields);
        let mut index = Index {
            schema,
            docs: Table::new(seed),
            text: Text::new(seed),
            stores: Vec::new(),
            synonyms: Synonyms::default(),
            total_len: 0,
            puts: 0,
            seed,
        };
        index.add_fields(fields);
        index
    }

    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// Adds fields from [`Schema::parse_fields`]. Documents lack them until they are put again.
    pub fn add_fields(&mut self, fields: Vec<Field>) {
        for field in fields {
            self.text.add_field(self.stores.len(), &field);
            self.stores.push(Store::new(&field, self.seed));
            self.schema.fields.push(field);
        }
    }

    /// Takes over the options that only the caller acts on: the limit, and the fields with score, language and payload.
    pub fn adopt_options(&mut self, from: &Schema) {
        self.schema.adopt_options(from);
    }

    /// Adds or replaces a document. Fields that have not changed cost little. After an error the key is not in the index.
    pub fn put(&mut self, key: &[u8], document: &Document<'_>) -> Result<(), Rejected> {
        let value = |field: usize| document.values.get(field).unwrap_or(&Value::Missing);
        let parse = |(field, definition)| {
            Parsed::new(definition, value(field)).map_err(|message| Rejected { field, message })
        };
        let parsed: Result<Vec<_>, _> = self.schema.fields.iter().enumerate().map(parse).collect();
        let parsed = parsed.inspect_err(|_| _ = self.remove(key))?;

        let (doc, _) = self.docs.intern(key);
        let hash = self.docs.hash(key);
        let language = document.language.unwrap_or(self.schema.language);
        let mut counts = self.text.set(doc, &self.schema, language, document.values);
        for (at, parsed) in parsed.into_iter().enumerate() {
            let has_vector = matches!(&parsed, Parsed::Vectors(vectors) if !vectors.is_empty());
            counts.top_frequency = counts.top_frequency.saturating_add(has_vector.into());
            self.stores[at].set(doc, hash, &self.schema.fields[at], value(at), parsed);
        }
        self.puts += 1;
        let meta = self.docs.value_mut(doc);
        self.total_len = self.total_len + u64::from(counts.len) - u64::from(meta.len);
        *meta = Meta {
            written: self.puts,
            score: document.score.unwrap_or(self.schema.score) as f32,
            top_frequency: counts.top_frequency,
            len: counts.len,
        };
        Ok(())
    }

    /// Returns whether the key was in the index.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let Some(doc) = self.docs.find(key) else {
            return false;
        };
        self.text.set(doc, &self.schema, self.schema.language, &[]);
        self.stores.iter_mut().for_each(|store| store.remove(doc));
        self.total_len -= u64::from(self.docs.value(doc).len);
        self.docs.remove(doc);
        true
    }

    pub fn len(&self) -> usize {
        self.docs.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn find(&self, key: &[u8]) -> Option<DocId> {
        self.docs.find(key).map(DocId)
    }

    /// # Panics
    /// It may if the document has been removed.
    pub fn key(&self, doc: DocId) -> &[u8] {
        self.docs.name(doc.0)
    }

    /// The documents from a number on, in the order of their numbers. A document keeps its number until it is removed.
    pub fn docs(&self, from: DocId) -> impl Iterator<Item = DocId> {
        self.docs.ids().iter(from.0).map(DocId)
    }

    /// The first value of a `SORTABLE` field, or of any numeric one. Text is in lower case unless the field is `UNF`.
    pub fn sortable(&self, doc: DocId, field: usize) -> Option<Sortable<'_>> {
        self.stores.get(field)?.sortable(doc.0)
    }

    /// Takes time in proportion to the number of fields, as does [`memory`](Self::memory).
    pub fn stats(&self) -> Stats {
        let metas = self.len() * size_of::<Meta>();
        let mut stats = Stats {
            docs: self.len(),
            puts: self.puts,
            doc_table_size: metas,
            key_table_size: self.docs.memory() - metas,
            ..Stats::default()
        };
        self.text.count(&mut stats);
        self.stores.iter().for_each(|store| store.count(&mut stats));
        stats
    }

    /// Bytes that it takes.
    pub fn memory(&self) -> usize {
        let stats = self.stats();
        let fixed =
            size_of::<Index>() + self.stores.len() * (size_of::<Store>() + size_of::<Field>());
        let docs = stats.doc_table_size + stats.key_table_size + stats.sortable_size;
        fixed
            + docs
            + stats.inverted_size
            + stats.positions_size
            + stats.vector_size
            + stats.shapes_size
            + self.synonyms.memory()
    }

    /// The tags of a field, sorted. Other types of field have none.
    pub fn tag_values(&self, field: usize) -> impl Iterator<Item = &[u8]> {
        let tags = self.stores.get(field).and_then(Store::tags);
        tags.into_iter()
            .flat_map(|tags| tags.terms.after(|_| false))
            .map(|(_, tag)| tag)
    }

    /// Adds words to a group of synonyms. It applies to all documents at once.
    pub fn add_synonyms(&mut self, group: &[u8], words: &[impl AsRef<[u8]>]) {
        words
            .iter()
            .for_each(|word| self.synonyms.add(group, word.as_ref()));
    }

    /// Each word that has synonyms, with its groups.
    pub fn synonyms(&self) -> impl Iterator<Item = (&[u8], &[Vec<u8>])> {
        self.synonyms.iter()
    }

    /// The store of the field that queries call so.
    pub(crate) fn store(&self, name: &[u8]) -> Option<&Store> {
        Some(&self.stores[self.schema.field(name)?])
    }
}
