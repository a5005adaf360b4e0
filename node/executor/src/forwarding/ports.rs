//! The open links. A node can have several for each shard, so a turn visits only the *active* ones:
//! those that were recently borrowed for a change, or that have unfinished work.

use super::links::Port;
use crate::connection::forwarded_client::LinkId;
use std::collections::btree_map::IterMut;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

/// A link that changes late in a turn must also get the earlier steps of the next one.
const ACTIVE_TURNS: u8 = 2;

#[derive(Debug, Default)]
pub(super) struct Ports {
    all: BTreeMap<LinkId, Port>,
    active: Active,
}

#[derive(Debug, Default)]
struct Active {
    links: BTreeSet<LinkId>,
    memory_room: Option<u64>,
}

impl Active {
    fn add<'a>(&mut self, link: LinkId, port: &'a mut Port) -> &'a mut Port {
        if std::mem::replace(&mut port.active_turns, ACTIVE_TURNS) == 0 {
            port.memory_room = self.memory_room;
            self.links.insert(link);
        }
        port
    }
}

impl Deref for Ports {
    type Target = BTreeMap<LinkId, Port>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl<'a> IntoIterator for &'a mut Ports {
    type Item = (&'a LinkId, &'a mut Port);
    type IntoIter = IterMut<'a, LinkId, Port>;

    fn into_iter(self) -> Self::IntoIter {
        self.activate_all();
        self.all.iter_mut()
    }
}

impl Ports {
    #[inline]
    pub fn get_mut(&mut self, link: &LinkId) -> Option<&mut Port> {
        Some(self.active.add(*link, self.all.get_mut(link)?))
    }

    pub fn get_or_open(&mut self, link: LinkId) -> &mut Port {
        self.active.add(link, self.all.entry(link).or_default())
    }

    pub fn insert(&mut self, link: LinkId, mut port: Port) {
        self.active.add(link, &mut port);
        self.all.insert(link, port);
    }

    pub fn remove(&mut self, link: &LinkId) {
        self.all.remove(link);
        self.active.links.remove(link);
    }

    pub fn activate_all(&mut self) {
        for (link, port) in &mut self.all {
            self.active.add(*link, port);
        }
    }

    pub fn active(&self) -> impl Iterator<Item = &Port> {
        self.active.links.iter().map(|link| &self.all[link])
    }

    pub fn for_each_active(&mut self, mut visit: impl FnMut(&LinkId, &mut Port)) {
        for link in &self.active.links {
            visit(link, self.all.get_mut(link).expect("an open link"));
        }
    }

    /// Sets the free memory that a link assumes when it becomes active.
    pub fn set_memory_room(&mut self, room: u64) {
        self.active.memory_room = Some(room);
    }

    /// Calls `send` for each link with output, and deactivates the links that are idle.
    pub fn end_turn(&mut self, mut send: impl FnMut(&LinkId, &mut Port)) {
        self.active.links.retain(|link| {
            let port = self.all.get_mut(link).expect("an open link");
            if !port.out.is_empty() {
                send(link, port);
            } else if port.backlog() == 0 && port.held_up.is_empty() && port.watcher.is_none() {
                port.active_turns -= 1;
            }
            port.active_turns > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_visit_only_links_with_work() {
        let (mut ports, mut sent) = (Ports::default(), Vec::new());
        (0..9).for_each(|n| ports.insert(LinkId::Dialled(n), Port::default()));
        let _unsent = ports[&LinkId::Dialled(0)].queued.charge(1);
        for byte in [1, 2] {
            ports.get_mut(&LinkId::Dialled(1)).unwrap().out.push(byte);
            (0..=ACTIVE_TURNS).for_each(|_| ports.end_turn(|_, it| sent.append(&mut it.out)));
            assert_eq!(ports.active().count(), 1);
        }
        assert_eq!(sent, [1, 2]);
    }
}
