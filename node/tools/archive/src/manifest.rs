//! The manifest, which is the only object that is ever replaced.
//!
//! It is rewritten about once per second, so it holds only what changes that often, and refers to a
//! base for the rest. A base is a manifest that includes the whole catalog. Both are stored as
//!
//! ```text
//! {"xxh3":"<16 hexadecimal digits>","content":<JSON>}
//! ```
//!
//! followed by a newline. The hash covers the bytes of `<JSON>`.

use crate::moves::Moves;
use crate::store::{Store, Version};
use crate::{Backup, Catalog, Chain, ChainState, Error, Mark, Timeline, names, text};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

pub const FORMAT: u32 = 1;
const TRAILER: &str = "}\n";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    pub format: u32,
    /// Random, and constant for the life of the archive.
    #[serde(with = "text")]
    pub archive: u64,
    /// Incremented by each writer when it opens the archive.
    pub generation: u64,
    /// Incremented by each write.
    pub serial: u64,
    /// The random ID of the last writer.
    #[serde(with = "text")]
    pub writer: u64,
    /// Whether that writer has closed the archive.
    pub is_closed: bool,
    pub catalog: Option<Catalog>,
    /// The name of the object that has the catalog, if `catalog` is `None`.
    pub base: Option<String>,
    /// The progress of the unfinished chains and of the open backup since the base.
    pub tips: BTreeMap<u64, Tip>,
    pub open_backup: Option<Backup>,
}

/// The fields of a [`Chain`] that change with each segment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Tip {
    pub end: Mark,
    next_segment: u64,
    log_bytes: u64,
    #[serde(flatten)]
    moves: Moves,
    #[serde(default)]
    timeline: Timeline,
}

fn header(content: &[u8]) -> String {
    format!(r#"{{"xxh3":"{:016x}","content":"#, xxh3_64(content))
}

impl Manifest {
    pub fn encode(&self) -> Bytes {
        let content = serde_json::to_string(self).expect("all keys are strings or numbers");
        format!("{}{content}{TRAILER}", header(content.as_bytes())).into()
    }

    pub fn read(store: &Store, name: &str) -> Result<(Manifest, Version), Error> {
        #[derive(Deserialize)]
        struct Versioned {
            format: u32,
        }

        let (bytes, version) = store.get(name)?;
        let content = bytes
            .get(header(b"").len()..)
            .and_then(|rest| rest.strip_suffix(TRAILER.as_bytes()))
            .filter(|content| bytes.starts_with(header(content).as_bytes()))
            .ok_or_else(|| store.damaged(name, "its checksum is wrong"))?;
        let damaged = |error| store.damaged(name, error);
        match serde_json::from_slice(content).map_err(damaged)? {
            Versioned { format: FORMAT } => {
                Ok((serde_json::from_slice(content).map_err(damaged)?, version))
            }
            Versioned { format } => Err(Error::Invalid(format!(
                "{} has format {format}, which needs a newer version of Holdfast",
                store.location
            ))),
        }
    }

    /// Reads the archive's manifest. Returns `None` if the location has no trace of an archive.
    pub fn current(store: &Store) -> Result<Option<(Manifest, Version)>, Error> {
        let advise = |fault: Error| {
            Error::Invalid(format!(
                "{fault}. To recover, copy the archive, and there copy the newest file in 'catalogs' \
                 to that name. This can lose the writes since the latest snapshot"
            ))
        };
        match Manifest::read(store, names::MANIFEST) {
            Err(missing @ Error::Missing(_)) => {
                let mut objects = store.list(names::CATALOGS).chain(store.list(names::SHARDS));
                objects
                    .next()
                    .transpose()?
                    .map_or(Ok(None), |_| Err(advise(missing)))
            }
            Err(fault @ Error::Damaged { .. }) => Err(advise(fault)),
            found => found.map(Some),
        }
    }

    pub fn record_progress(&mut self, catalog: &Catalog) {
        let tip = |chain: &Chain| Tip {
            end: chain.end.clone(),
            next_segment: chain.next_segment,
            log_bytes: chain.log_bytes,
            moves: chain.moves.clone(),
            timeline: chain.timeline.clone(),
        };
        let unfinished = catalog
            .chains
            .iter()
            .filter(|it| it.state != ChainState::Closed);
        self.tips = unfinished.map(|it| (it.id, tip(it))).collect();
        self.open_backup = catalog.open_backup().cloned();
    }

    /// Reads the base, and applies the progress since.
    pub fn resolve(&self, store: &Store) -> Result<Catalog, Error> {
        let Some(name) = &self.base else {
            let mut catalog = self.catalog.clone().unwrap_or_default();
            catalog.chains.iter_mut().for_each(Chain::estimate_timeline);
            return Ok(catalog);
        };
        let (base, _) = Manifest::read(store, name)?;
        let is_own =
            base.archive == self.archive && names::catalog(base.serial, base.generation) == *name;
        let foreign = || store.damaged(name, "it does not belong to the manifest");
        let mut catalog = base.catalog.filter(|_| is_own).ok_or_else(foreign)?;
        for chain in &mut catalog.chains {
            if let Some(tip) = self.tips.get(&chain.id).cloned() {
                (chain.end, chain.moves, chain.timeline) = (tip.end, tip.moves, tip.timeline);
                (chain.next_segment, chain.log_bytes) = (tip.next_segment, tip.log_bytes);
            }
            chain.estimate_timeline();
        }
        let open = catalog.backups.iter_mut().find(|it| it.is_open);
        if let Some((open, current)) = open.zip(self.open_backup.clone()) {
            *open = current;
        }
        Ok(catalog)
    }
}
