//! What `DEBUG` does to the bus, so that tests can see what becomes of it.

use super::Bus;
use crate::api::{LinkId, Now};
use crate::wire::MessageType;
use holdfast_ids::NodeId;
use tracing::warn;

/// One of `DEBUG`'s ways to hinder this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Hindrance {
    /// Messages of this type are dropped that come in, as the protocol numbers them: -2 for all, -1 for none.
    DropPackets(i64),
    /// The link is closed over which such a message came.
    CloseOnDrop(bool),
    /// No node is pinged at random.
    NoRandomPing(bool),
    /// Links that are gone are not made anew.
    NoReconnection(bool),
}

/// All of them that are in force.
#[derive(Debug)]
pub(super) struct Hindrances {
    dropped: i64,
    closes: bool,
    pub no_random_ping: bool,
    pub no_reconnection: bool,
}

impl Default for Hindrances {
    fn default() -> Self {
        Hindrances {
            dropped: -1,
            closes: false,
            no_random_ping: false,
            no_reconnection: false,
        }
    }
}

impl Bus {
    /// Changes one of them.
    pub fn hinder(&mut self, hindrance: Hindrance) {
        match hindrance {
            Hindrance::DropPackets(kind) => self.hindrances.dropped = kind,
            Hindrance::CloseOnDrop(on) => self.hindrances.closes = on,
            Hindrance::NoRandomPing(on) => self.hindrances.no_random_ping = on,
            Hindrance::NoReconnection(on) => self.hindrances.no_reconnection = on,
        }
    }

    /// Whether a message is not to be seen, and does what else is to be done with it.
    pub(super) fn drops(&mut self, link: LinkId, kind: MessageType, now: Now) -> bool {
        let Hindrances {
            dropped, closes, ..
        } = self.hindrances;
        if dropped != -2 && dropped != kind as i64 {
            return false;
        }
        warn!("Dropping packet of type {kind:?} that matches debug drop filter");
        if closes {
            self.close_link(link, now);
        }
        true
    }

    /// Closes the links to a node and from it. `false`: no such node is known.
    pub fn cut_links(&mut self, node: &NodeId, to: bool, from: bool, now: Now) -> bool {
        let Some(ix) = self.table.lookup(node) else {
            return false;
        };
        let node = self.table.node(ix);
        let links = [
            node.conn.link.filter(|_| to),
            node.conn.inbound.filter(|_| from),
        ];
        for link in links.into_iter().flatten() {
            self.close_link(link, now);
        }
        true
    }
}
