//! The HNSW graphs of all indexes as a [`Cache`], so that a restart need not rebuild them.
//!
//! ```text
//! record: version: u8 | database: u16 LE | name length: u64 LE | index name | record of the index
//! ```

use std::any::Any;

use holdfast_engine::Engine;
use holdfast_engine::derived::{Cache, CacheLoader, CacheStatus, MemoryGauge, Saved};
use holdfast_index::{GraphLoader, SaveCursor};

use crate::built::Built;
use crate::live::Live;
use crate::shortage::BACKFILL_MARGIN_BYTES;
use crate::state::State;

/// Must be increased when any part of a record changes. Records of other versions are ignored.
const VERSION: u8 = 1;

/// Fewer vectors than this are indexed in a moment, so they are neither saved nor looked for.
pub(crate) const VECTORS_MIN: usize = 256;

fn prefix(db: u16, name: &[u8]) -> Vec<u8> {
    let len = (name.len() as u64).to_le_bytes();
    [&[VERSION][..], &db.to_le_bytes(), &len, name].concat()
}

/// Whether an index that has not read any key yet expects saved graphs.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Lookup {
    #[default]
    Done,
    /// The index decides at its first step, when the size of its database is known.
    Possible,
    Wanted,
    /// The cache is being read.
    Running,
}

/// The cache's state for all indexes.
#[derive(Default)]
pub(crate) struct Saving {
    pub is_enabled: bool,
    /// The changes of the indexes that no longer exist, including the removal of their vectors.
    past_changes: u64,
    /// The indexes that the current save has yet to finish. `None` if it cannot be completed.
    left: Option<Vec<(u16, Vec<u8>, SaveCursor)>>,
}

impl Saving {
    /// Returns the initial state for the next engine.
    pub fn successor(&self) -> Saving {
        Saving {
            is_enabled: self.is_enabled,
            ..Saving::default()
        }
    }

    /// Records that an index was dropped or replaced.
    pub fn on_retired(&mut self, live: &Live) {
        let counts = live.index.graph_counts();
        let changes = counts.insertions + counts.removals + live.index.graph_len() as u64;
        if changes > 0 {
            self.past_changes += changes;
            self.left = None;
        }
    }
}

/// The decoder of each waiting index, with the prefix of its records.
struct Loader(Vec<(Vec<u8>, GraphLoader, MemoryGauge)>);

impl CacheLoader for Loader {
    fn read(&mut self, record: &[u8]) {
        for (prefix, loader, memory) in &mut self.0 {
            if let Some(rest) = record.strip_prefix(&prefix[..]) {
                let room = || memory.room().saturating_sub(BACKFILL_MARGIN_BYTES);
                loader.read(rest, &room);
            }
        }
    }
}

impl Cache for State {
    fn enable(&mut self) {
        self.saving.is_enabled = true;
    }

    fn begin_load(&mut self) -> Option<Box<dyn CacheLoader>> {
        let mut loaders = Vec::new();
        self.indexes
            .roster
            .for_each_active(|Built { live, name, .. }| {
                if live.lookup == Lookup::Wanted {
                    live.lookup = Lookup::Running;
                    loaders.push((
                        prefix(live.db, name),
                        live.index.graph_loader(),
                        live.memory,
                    ));
                }
            });
        (!loaders.is_empty()).then(|| Box::new(Loader(loaders)) as _)
    }

    fn end_load(&mut self, loader: Option<&mut dyn CacheLoader>) -> usize {
        let loader = loader.and_then(|it| (it as &mut dyn Any).downcast_mut::<Loader>());
        let loaders = loader.map_or(&mut [][..], |it| &mut it.0);
        let mut restored = 0;
        self.indexes
            .roster
            .for_each_active(|Built { live, name, .. }| {
                if live.lookup == Lookup::Running {
                    let prefix = prefix(live.db, name);
                    let own = loaders.iter_mut().find(|it| it.0 == prefix);
                    restored += live.restore(own.map(|it| &mut it.1));
                }
            });
        restored
    }

    fn status(&mut self, engine: &Engine) -> Option<CacheStatus> {
        self.sync(engine);
        let roster = &self.indexes.roster;
        let totals = roster.totals();
        let is_loaded = roster.active().all(|it| it.live.lookup == Lookup::Done);
        is_loaded.then_some(CacheStatus {
            items: totals.vectors as u64,
            changes: self.saving.past_changes + totals.graph_changes,
        })
    }

    fn begin_save(&mut self) {
        let all = self.indexes.roster.all().iter();
        let large = all.filter(|it| it.live.index.graph_len() >= VECTORS_MIN);
        let left = large.map(|it| (it.live.db, it.name.clone(), SaveCursor::default()));
        self.saving.left = Some(left.collect());
    }

    fn save(&mut self) -> Saved {
        let Some(left) = &mut self.saving.left else {
            return Saved::Aborted;
        };
        while let Some((db, name, cursor)) = left.last_mut() {
            let mut record = prefix(*db, name);
            let live = self.indexes.get(*db, name);
            if live.is_some_and(|it| it.index.save_graphs(cursor, &mut record)) {
                return Saved::Record(record);
            }
            left.pop();
        }
        Saved::End
    }
}
