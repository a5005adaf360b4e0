//! Tentative changes of the table, which can be taken out and put back without affecting clients.

use super::{Consequences, Reach, UserId, Users, narrowed};
use crate::User;
use std::collections::BTreeMap;

/// Everything that the table has under one name.
#[derive(Clone, Debug)]
struct Slot {
    user: Option<(UserId, User)>,
    deletions: Option<Vec<u64>>,
}

/// An alternative state of some names.
#[derive(Clone, Debug, Default)]
pub struct Overlay(BTreeMap<Box<[u8]>, Slot>);

impl Overlay {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Users {
    /// Must precede each change of a name.
    pub(super) fn note_change(&mut self, name: &[u8]) {
        let Some(covered) = &mut self.covered else {
            return self.history.push(name);
        };
        covered.0.entry(name.into()).or_insert_with(|| Slot {
            user: self.names.get(name).map(|id| (*id, self.users[id].clone())),
            deletions: self.deletions.get(name).cloned(),
        });
    }

    /// Exchanges the overlay's state with the table's. [`Users::changes`] does not report that.
    pub fn swap(&mut self, overlay: &mut Overlay) {
        for (name, slot) in &mut overlay.0 {
            let old = Slot {
                user: self.remove(name),
                deletions: self.deletions.remove(name),
            };
            let Slot { user, deletions } = std::mem::replace(slot, old);
            self.deletions
                .extend(deletions.map(|it| (name.clone(), it)));
            if let Some((id, user)) = user {
                self.insert(id, user);
            }
        }
    }

    /// Puts an overlay into the table, and adds all changes to it until [`Users::take_overlay`].
    pub fn put_overlay(&mut self, mut overlay: Overlay) {
        assert!(!self.has_overlay());
        self.swap(&mut overlay);
        self.covered = Some(overlay);
    }

    pub fn has_overlay(&self) -> bool {
        self.covered.is_some()
    }

    /// Restores the table from before [`Users::put_overlay`].
    pub fn take_overlay(&mut self) -> Option<Overlay> {
        let mut overlay = self.covered.take()?;
        self.swap(&mut overlay);
        Some(overlay)
    }

    /// Reports that the table's state has replaced the overlay's for good.
    pub fn supersede(&mut self, overlay: Overlay) -> Consequences {
        let mut all = Consequences::default();
        for (name, slot) in overlay.0 {
            self.history.push(&name);
            let Some((user, old)) = slot.user else {
                continue;
            };
            match self.get(user).map(|new| narrowed(&old, new)) {
                Some(channels) => all
                    .narrowed
                    .extend(channels.map(|channels| Reach { user, channels })),
                None => all.gone.push(user),
            }
        }
        all
    }
}
