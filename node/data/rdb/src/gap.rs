//! Carries cold values through the drafts of an export, so that another thread reads them.

use crate::draft::Draft;
use holdfast_engine::AccessNote;
use holdfast_engine::tier::ColdRef;

/// A key that an export still lacks.
#[derive(Clone, Debug)]
pub struct ColdExport {
    pub db: u32,
    /// For error messages. Usually empty, because the record has the name.
    pub key: Box<[u8]>,
    pub expire_at_ms: Option<u64>,
    pub access: Option<AccessNote>,
    pub cold: ColdRef,
}

/// A point between two keys at which more keys may be inserted.
#[derive(Debug)]
pub struct Gap {
    /// The part of the draft that precedes the gap.
    pub before: Draft,
    /// Keys that must be written into this gap or a later one.
    pub cold: Vec<ColdExport>,
    /// The database that must be selected again after inserted keys.
    pub db: Option<u32>,
    /// Whether only the end marker follows.
    pub is_last: bool,
}

/// The last gap of a draft, with the keys of all its gaps.
#[derive(Debug, Default)]
pub(crate) struct Mark {
    pub at: usize,
    /// The memory of `cold`.
    pub bytes: usize,
    pub cold: Vec<ColdExport>,
    pub db: Option<u32>,
    pub is_last: bool,
}
