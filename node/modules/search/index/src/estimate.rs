//! Upper estimates of the memory that indexing a document takes, including temporary buffers.

use std::hash::BuildHasher;

use foldhash::fast::FixedState;

use crate::{Algorithm, Document, Field, Index, Kind, Language, Value};

/// A new dictionary entry with its posting, excluding its name.
const TERM_BYTES: usize = 176;
/// Each occurrence of a term, while a document's terms are counted.
const OCCURRENCE_BYTES: usize = 20;
/// A name is normalized in buffers that double, and then stored.
const NAME_COPIES: usize = 4;
/// Counting the previous terms of a document, per byte of its token sequence.
const OLD_TOKEN_BYTES: usize = 32;
const NUMBER_BYTES: usize = 48;
/// A vector, excluding its components and links.
const VECTOR_BYTES: usize = 160;
/// A shape, per byte of its text, and with the maximum number of points.
const SHAPE_COPIES: usize = 16;
const SHAPE_BYTES_MAX: usize = 1 << 20;
/// A field's new column pages.
const FIELD_BYTES: usize = 16 << 10;
/// Maximum number of terms that are remembered in order to recognize repeats.
const RECENT_MAX: usize = 1 << 15;

/// Estimates the memory for the `terms` of a text of `len` bytes. Each has up to `forms` entries.
fn terms_bytes<'a>(terms: impl Iterator<Item = &'a [u8]>, len: usize, forms: usize) -> usize {
    let mut recent = vec![0; len.clamp(1, RECENT_MAX)];
    let each = terms.map(|term| {
        let hash = FixedState::default().hash_one(term);
        let at = hash as usize % recent.len();
        match std::mem::replace(&mut recent[at], hash) == hash {
            true => forms * OCCURRENCE_BYTES,
            false => forms * (OCCURRENCE_BYTES + TERM_BYTES) + NAME_COPIES * term.len(),
        }
    });
    each.sum()
}

impl Index {
    /// Checks that a [`put`](Self::put) allocates no more than about `room` bytes. The document's
    /// text is read only if its length does not settle that.
    ///
    /// # Errors
    ///
    /// Returns the number of bytes that it may need.
    pub fn check_put(&self, key: &[u8], document: &Document<'_>, room: usize) -> Result<(), usize> {
        let old = self.find(key).map_or(0, |it| self.text.encoded_len(it.0));
        let fixed = key.len() + old * OLD_TOKEN_BYTES + self.joint_graph_growth();
        let language = document.language.unwrap_or(self.schema.language);
        let check = |reads_text| {
            let fields = self.schema.fields.iter().zip(document.values);
            let present = fields.filter(|it| !matches!(it.1, Value::Missing));
            let each = present.map(|(it, value)| self.field_bytes(it, value, language, reads_text));
            let needed = fixed + each.sum::<usize>();
            if needed <= room { Ok(()) } else { Err(needed) }
        };
        check(false).or_else(|_| check(true))
    }

    fn field_bytes(
        &self,
        field: &Field,
        value: &Value<'_>,
        language: Language,
        reads_text: bool,
    ) -> usize {
        let strings = value.strings().iter();
        let len: usize = strings.clone().map(|it| it.len() + 1).sum();
        let count = match value {
            Value::Numbers(all) => all.len(),
            Value::Vectors(all) => all.len(),
            Value::Missing | Value::Bytes(_) | Value::Strings(_) => strings.len(),
        };
        let entries = match &field.kind {
            Kind::Text { .. } | Kind::Tag { .. } if field.no_index => 0,
            // At most every second byte starts a word, which has up to three forms.
            Kind::Text { .. } | Kind::Tag { .. } if !reads_text => 2 * TERM_BYTES * len,
            Kind::Text { no_stem, .. } => {
                let forms = 1 + usize::from(!no_stem) + usize::from(field.phonetic.is_some());
                let words =
                    strings.flat_map(|it| language.split(it, &self.schema).map(|at| &it[at]));
                len + count * OCCURRENCE_BYTES + terms_bytes(words, len, forms)
            }
            Kind::Tag { separator, .. } => {
                let tags = strings.flat_map(|it| it.split(|byte| Some(*byte) == *separator));
                terms_bytes(tags, len, 1)
            }
            Kind::Numeric | Kind::Geo => count * NUMBER_BYTES,
            Kind::Shape(_) => (len * SHAPE_COPIES).min(SHAPE_BYTES_MAX),
            Kind::Vector(options) => {
                let node = match options.algorithm {
                    Algorithm::Hnsw => VECTOR_BYTES + 8 * options.dims + 12 * options.links,
                    Algorithm::Flat => 0,
                };
                count * (3 * options.size() + node)
            }
        };
        FIELD_BYTES + entries + if field.sortable { NAME_COPIES * len } else { 0 }
    }
}
