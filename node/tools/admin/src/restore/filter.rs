//! The part of the data that `--match` and `--db` select.

use crate::common::selectors::Patterns;
use holdfast_engine::catalog::{Kind, Scoped};

#[derive(Clone, Debug, Default)]
pub struct Filter {
    pub patterns: Patterns,
    pub db: Option<u32>,
}

impl Filter {
    pub fn selects_all(&self) -> bool {
        self.patterns.is_empty() && self.db.is_none()
    }

    pub fn selects_key(&self, db: u32, key: &[u8]) -> bool {
        self.db.is_none_or(|it| it == db) && self.patterns.select(key)
    }

    /// A search index belongs to a database, and a function library to none.
    pub fn selects_definition(&self, kind: Kind, text: &[u8]) -> bool {
        let db = match kind {
            Kind::Search => Scoped::parse(text).map(|it| u32::from(it.db)),
            Kind::Library => None,
        };
        self.patterns.is_empty() && (self.db.is_none() || self.db == db)
    }

    /// Fails if the options selected no key, which suggests that they were mistyped.
    pub fn check_found(&self, keys: u64) -> Result<(), String> {
        match (keys, self.patterns.is_empty(), self.db) {
            (1.., ..) | (_, true, None) => Ok(()),
            (_, true, Some(db)) => Err(format!("the source has no key in database {db}")),
            (_, false, Some(db)) => Err(format!(
                "no key matches --match in database {db} of the state being restored"
            )),
            (_, false, None) => Err("no key matches --match in the state being restored".into()),
        }
    }
}
