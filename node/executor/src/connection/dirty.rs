//! Connections with something to be written, or to be closed: the driver looks at them when the turn is over.

use super::id::ConnId;
use super::{Connection, Connections};

/// Each is here once. Some may be gone.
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

    /// Moves all of them to `into`, which is empty.
    pub fn take(&mut self, conns: &mut Connections, into: &mut Vec<ConnId>) {
        std::mem::swap(&mut self.0, into);
        for id in into.iter() {
            if let Some(c) = conns.get_mut(*id) {
                c.dirty = false;
            }
        }
    }

    /// Takes those out that `is_wanted`.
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
