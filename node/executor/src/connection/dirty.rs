//! Tracks connections that have output to write or must be closed. The driver services them at the
//! end of each turn (one iteration of the executor's event loop).

use super::id::ConnId;
use super::{Connection, Connections};

/// The list of dirty connections. It has no duplicates, but may contain IDs of closed connections.
#[derive(Debug, Default)]
pub(crate) struct Dirty {
    ids: Vec<ConnId>,
    /// The connections whose buffers may have changed since they were last measured.
    changed: Vec<ConnId>,
}

impl Dirty {
    #[inline]
    pub fn add(&mut self, c: &mut Connection) {
        self.note_change(c);
        if !c.dirty {
            c.dirty = true;
            self.ids.push(c.conn);
        }
    }

    /// Has the connection measured again.
    #[inline]
    pub fn note_change(&mut self, c: &mut Connection) {
        if !c.load.has_changed {
            c.load.has_changed = true;
            self.changed.push(c.conn);
        }
    }

    /// Removes the connections to measure. The caller must clear their flags.
    pub fn drain_changed(&mut self) -> impl Iterator<Item = ConnId> {
        self.changed.drain(..)
    }

    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    pub fn len(&self) -> usize {
        self.ids.len()
    }

    pub fn get(&self, at: usize) -> Option<ConnId> {
        self.ids.get(at).copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = &ConnId> {
        self.ids.iter()
    }

    /// Moves all IDs to `into`, which must be empty, and clears their dirty flags.
    pub fn take(&mut self, conns: &mut Connections, into: &mut Vec<ConnId>) {
        std::mem::swap(&mut self.ids, into);
        for id in into.iter() {
            if let Some(c) = conns.get_mut(*id) {
                c.dirty = false;
                // Writing the output frees its buffer.
                self.note_change(c);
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
                if !std::mem::replace(&mut c.load.has_changed, true) {
                    self.changed.push(*id);
                }
                true
            }
            None => false,
        };
        self.ids.extract_if(.., take).collect()
    }
}
