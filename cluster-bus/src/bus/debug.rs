//! Fault injection for the bus, controlled by `DEBUG` and used in tests.

use super::Bus;
use crate::api::{LinkId, Now};
use crate::wire::MessageType;
use holdfast_ids::NodeId;
use tracing::warn;

/// A fault that `DEBUG` can inject on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DebugFault {
    /// Drop incoming messages with this wire type number; -2 drops all, -1 none.
    DropPackets(i64),
    /// Close the link on which a dropped message arrived.
    CloseOnDrop(bool),
    /// Disable pings to random nodes.
    NoRandomPing(bool),
    /// Do not reconnect closed links.
    NoReconnection(bool),
}

/// The current fault injection settings.
#[derive(Debug)]
pub(super) struct DebugFaults {
    dropped: i64,
    closes: bool,
    pub no_random_ping: bool,
    pub no_reconnection: bool,
}

impl Default for DebugFaults {
    fn default() -> Self {
        DebugFaults {
            dropped: -1,
            closes: false,
            no_random_ping: false,
            no_reconnection: false,
        }
    }
}

impl Bus {
    /// Changes one fault injection setting.
    pub fn hinder(&mut self, hindrance: DebugFault) {
        match hindrance {
            DebugFault::DropPackets(kind) => self.debug_faults.dropped = kind,
            DebugFault::CloseOnDrop(on) => self.debug_faults.closes = on,
            DebugFault::NoRandomPing(on) => self.debug_faults.no_random_ping = on,
            DebugFault::NoReconnection(on) => self.debug_faults.no_reconnection = on,
        }
    }

    /// Returns whether the debug filter drops a message of this type. Also closes the link if
    /// configured to.
    pub(super) fn drops(&mut self, link: LinkId, kind: MessageType, now: Now) -> bool {
        let DebugFaults {
            dropped, closes, ..
        } = self.debug_faults;
        if dropped != -2 && dropped != kind as i64 {
            return false;
        }
        warn!("Dropping packet of type {kind:?} that matches debug drop filter");
        if closes {
            self.close_link(link, now);
        }
        true
    }

    /// Closes the outbound (`to`) and inbound (`from`) links of a node. Returns `false` if the node
    /// is unknown.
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
