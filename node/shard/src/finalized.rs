//! Which formats this node may use without preventing a rollback that it still promises.

use crate::entry::Level;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The format level up to which upgrades are finalized. Everything that the node stores or sends
/// must be readable by the release of that level. The control plane raises it when an upgrade is
/// finalized or a new installation is founded. Clones share the level.
#[derive(Clone, Debug)]
pub struct Finalized(Arc<AtomicU32>);

impl Finalized {
    /// Starts at the newest level, or at the last one that needed no finalization.
    pub fn new(is_complete: bool) -> Finalized {
        let level = if is_complete {
            Level::NEWEST
        } else {
            Level::RECEIPTS
        };
        Finalized(Arc::new(AtomicU32::new(level.0)))
    }

    pub fn level(&self) -> Level {
        Level(self.0.load(Ordering::Relaxed))
    }

    /// Returns whether the formats of release 1.0 may be used.
    pub fn reaches_1_0(&self) -> bool {
        self.level() >= Level::FINALIZED
    }

    /// Returns whether all formats of this release may be used.
    pub fn is_complete(&self) -> bool {
        self.level() >= Level::NEWEST
    }

    pub fn raise(&self, level: Level) {
        self.0.fetch_max(level.0, Ordering::Relaxed);
    }
}

impl Default for Finalized {
    /// Plain nodes and proxies have no rollback period.
    fn default() -> Finalized {
        Finalized::new(true)
    }
}
