//! Tracks connections that have output to write or must be closed. The driver services them at the
//! end of each turn (one iteration of the executor's event loop).

use super::id::ConnId;
use super::{Connection, Connections};

/// The list of dirty connections. It has no duplicates, but may contain IDs of closed connections.
#[derive(Debug, Default)]
pub(crate) struct Dirty(Vec<ConnId>);

impl Dirty {
    #[inline]
    pub fn add(&mut self, c: &mut Connection) {
        if !c.dirty {
            c.dirty = true;
            self.0.push(c.conn);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn get(&self, at: usize) -> Option<ConnId> {
        self.0.get(at).copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = &ConnId> {
        self.0.iter()
    }

    /// Moves all IDs to `into`, which must be empty, and clears their dirty flags.
    pub fn take(&mut self, conns: &mut Connections, into: &mut Vec<ConnId>) {
        std::mem::swap(&mut self.0, into);
        for id in into.iter() {
            if let Some(c) = conns.get_mut(*id) {
                c.dirty = false;
            }
        }
    }

    /// Removes and returns the connections that satisfy `is_wanted`.
    pub fn take_some(
        &mut self,
        conns: &mut Connections,
        is_wanted: impl Fn(&Connection) -> bool,
    ) -> Vec<ConnId> {
        let take = |id: &mut ConnId| match conns.get_mut(*id).filter(|c| is_wanted(c)) {
            Some(c) => {
                c.dirty = false;
                true
            }
            None => false,
        };
        self.0.extract_if(.., take).collect()
    }
}
