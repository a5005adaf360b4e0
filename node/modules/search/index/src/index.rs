//! The [`Index`] type: adding, replacing and removing documents.
//!
//! A document keeps its id while it is indexed, and the id is reused afterwards. Each field records
//! what it indexed for a document, so an update removes exactly those entries. Only HNSW graphs
//! defer part of that work, to [`Index::repair`].

use crate::fields::{Parsed, Store, Text};
use crate::store::Table;
use crate::synonyms::Synonyms;
use crate::{DocId, Document, Field, Rejected, Schema, Sortable, Stats, Value};

/// Per-document data used for ranking.
#[derive(Clone, Copy, Default)]
pub(crate) struct Meta {
    /// Sequence number of the document's latest `put`, used to break ties.
    pub(crate) written: u64,
    pub(crate) score: f32,
    /// The highest term frequency, plus one for each vector field, as in RediSearch.
    pub(crate) top_frequency: u32,
    /// The word count, weighted by field.
    pub(crate) len: u32,
}

/// A search index over the documents of one schema.
pub struct Index {
    pub(crate) schema: Schema,
    pub(crate) docs: Table<Meta>,
    pub(crate) text: Text,
    /// One store per schema field.
    pub(crate) stores: Vec<Store>,
    pub(crate) synonyms: Synonyms,
    /// The sum of the documents' lengths.
    pub(crate) total_len: u64,
    puts: u64,
    seed: u64,
}

impl Index {
    /// Creates an empty index. `seed` seeds the hashing of keys and words; its only effect on
    /// results is through the HNSW levels of vectors.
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

    /// Adds fields parsed by [`Schema::parse_fields`]. Existing documents lack these fields until
    /// they are put again.
    pub fn add_fields(&mut self, fields: Vec<Field>) {
        for field in fields {
            self.text.add_field(self.stores.len(), &field);
            self.stores.push(Store::new(&field, self.seed));
            self.schema.fields.push(field);
        }
    }

    /// Copies the options that the index stores but only the caller interprets: the limit, and the
    /// score, language and payload fields.
    pub fn adopt_options(&mut self, from: &Schema) {
        self.schema.adopt_options(from);
    }

    /// Adds or replaces a document. Unchanged fields are cheap to reindex. On error, the key is
    /// removed from the index.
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

    /// Removes a document. Returns whether the key was in the index.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let Some(doc) = self.docs.find(key) else {
            return false;
        };
        self.text.remove(doc);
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

    /// Returns the key of a document.
    ///
    /// # Panics
    ///
    /// May panic if the document has been removed.
    pub fn key(&self, doc: DocId) -> &[u8] {
        self.docs.name(doc.0)
    }

    /// Iterates over the documents in id order, starting at `from`. A document keeps its id until
    /// it is removed.
    pub fn docs(&self, from: DocId) -> impl Iterator<Item = DocId> {
        self.docs.ids().iter(from.0).map(DocId)
    }

    /// Returns the first value of a `SORTABLE` or numeric field. Text is lowercased unless the
    /// field is `UNF`.
    pub fn sortable(&self, doc: DocId, field: usize) -> Option<Sortable<'_>> {
        self.stores.get(field)?.sortable(doc.0)
    }

    /// Returns the index statistics. Like [`memory`](Self::memory), this takes time linear in the
    /// number of fields.
    pub fn stats(&self) -> Stats {
        let metas = self.len() * size_of::<Meta>();
        let mut stats = Stats {
            docs: self.len(),
            puts: self.puts,
            doc_table_size: metas,
            key_table_size: self.docs.memory() - metas,
            vacant_size: self.docs.vacant_memory(),
            ..Stats::default()
        };
        self.text.count(&mut stats);
        self.stores.iter().for_each(|store| store.count(&mut stats));
        stats
    }

    /// Returns the memory usage in bytes.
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

    /// Iterates over a field's tags in sorted order. Empty for fields of other types.
    pub fn tag_values(&self, field: usize) -> impl Iterator<Item = &[u8]> {
        let tags = self.stores.get(field).and_then(Store::tags);
        tags.into_iter()
            .flat_map(|tags| tags.terms.after(|_| false))
            .map(|(_, tag)| tag)
    }

    /// Adds words to a synonym group. The change applies immediately to all documents.
    pub fn add_synonyms(&mut self, group: &[u8], words: &[impl AsRef<[u8]>]) {
        words.iter().for_each(|word| {
            self.synonyms
                .add(group, &self.schema.language.lower(word.as_ref()))
        });
    }

    /// Iterates over the words that have synonyms, each with its groups.
    pub fn synonyms(&self) -> impl Iterator<Item = (&[u8], &[Vec<u8>])> {
        self.synonyms.iter()
    }

    /// Returns the store of the field with the given query name.
    pub(crate) fn store(&self, name: &[u8]) -> Option<&Store> {
        Some(&self.stores[self.schema.field(name)?])
    }
}

holdfast_heap::relocate! {
    Meta {}
    Index { docs, text, stores }
}
