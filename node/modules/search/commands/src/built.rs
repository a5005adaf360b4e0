//! An index and the definitions it was built from.

use std::collections::BTreeSet;

use holdfast_engine::Engine;

use crate::definitions::{Definitions, Name, schema_in, split_part};
use crate::live::Live;

pub(crate) struct Built {
    pub live: Live,
    pub name: Vec<u8>,
    body: Vec<u8>,
    synonyms: BTreeSet<Vec<u8>>,
}

impl Built {
    /// Creates an empty index with a pending backfill. Returns `None` if the definition cannot be
    /// decoded.
    pub fn new(
        engine: &Engine,
        db: u16,
        name: &[u8],
        body: &[u8],
        is_cached: bool,
    ) -> Option<Built> {
        let [seed, _] = engine.config().hash_seed;
        let mut built = Built {
            live: Live::new(db, schema_in(body)?, seed, engine.derived_memory())?,
            name: name.to_vec(),
            body: body.to_vec(),
            synonyms: BTreeSet::new(),
        };
        built.follow(Definitions::of(engine, db), name, body);
        if is_cached {
            built.live.expect_saved_graphs();
        }
        Some(built)
    }

    /// Returns the database and the name.
    pub fn id(&self) -> (u16, &[u8]) {
        (self.live.db, &self.name)
    }

    /// Applies additive definition changes in place. Returns `false` if the index must be rebuilt
    /// instead.
    pub fn follow(&mut self, definitions: Definitions<'_>, name: &[u8], body: &[u8]) -> bool {
        if self.body != body {
            if !schema_in(body).is_some_and(|schema| self.live.extend(&schema)) {
                return false;
            }
            self.body = body.to_vec();
        }
        let mut count = 0;
        for (synonym, _) in definitions.list(&Name::synonyms(name)) {
            count += 1;
            self.add_synonym(synonym);
        }
        count == self.synonyms.len() && !self.live.is_lost()
    }

    /// Returns whether the index is valid and its definitions have not changed.
    pub fn is_current(&self, definitions: Definitions<'_>, name: &[u8]) -> bool {
        let synonyms = definitions.list(&Name::synonyms(name)).map(|it| it.0);
        !self.live.is_lost()
            && definitions.get(&Name::index(name)) == Some(&self.body[..])
            && synonyms.eq(self.synonyms.iter().map(Vec::as_slice))
    }

    pub fn add_synonym(&mut self, synonym: &[u8]) {
        if !self.synonyms.contains(synonym) {
            self.synonyms.insert(synonym.to_vec());
            if let Some((group, word)) = split_part(synonym) {
                self.live.index_mut().add_synonyms(group, &[word]);
            }
        }
    }
}
