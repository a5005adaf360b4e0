//! Whether this node may use formats that the previous release cannot read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A flag that the control plane sets once, when an upgrade is finalized or a new installation is
/// founded. Until then, everything that the node stores or sends must be readable by the previous
/// release, so that the upgrade can be rolled back. Clones share the flag.
#[derive(Clone, Debug)]
pub struct Finalized(Arc<AtomicBool>);

impl Finalized {
    pub fn new(is_set: bool) -> Finalized {
        Finalized(Arc::new(AtomicBool::new(is_set)))
    }

    pub fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Default for Finalized {
    /// Returns a set flag. Plain nodes and proxies have no rollback period.
    fn default() -> Finalized {
        Finalized::new(true)
    }
}
