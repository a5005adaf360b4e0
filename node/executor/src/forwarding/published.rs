//! Delivery of Pub/Sub messages and keyspace events to the other nodes of a durable server, and to
//! proxies.
//!
//! ```text
//! 1 for a shard channel, else 0 (1 byte) | channel length (4 bytes) | channel | message
//! ```
//!
//! A message travels on the [peer link](super::peers) over which the receiver reports its
//! subscribers, so a node counts only subscribers that it can reach. Links are written before
//! clients, so a node that stops does not retain a message that it has acknowledged. Nodes without
//! such a link, for example those of earlier versions, get the message over the cluster bus.
//!
//! The primary sends keyspace events, without the first byte, over the forwarding links to the
//! nodes that requested them. They therefore do not compete with published messages.

use super::frames::{self, Invalid, Kind, NO_CLIENT};
use super::links::{Forwarding, LINK_BYTES_MAX, Port};
use super::peers::Peer;
use crate::connection::forwarded_client::LinkId;
use crate::core::Core;
use crate::pubsub::remote::{Event, OtherNodes, Published};
use bytes::Buf;
use holdfast_ids::NodeId;

/// Events are dropped when a link has this many bytes in flight. The remaining capacity is for
/// client commands and replies.
const EVENT_BYTES_MAX: u64 = LINK_BYTES_MAX / 2;
/// Minimum interval between warnings about dropped messages or events.
const WARN_MS: u64 = 60_000;

/// Counts dropped messages or events, and limits the rate of warnings about them.
#[derive(Debug, Default)]
pub(super) struct Dropped {
    count: u64,
    next_warning_ms: u64,
}

impl Dropped {
    /// Counts one drop. If a warning is due, returns the number of drops since the last one.
    fn add(&mut self, now_ms: u64) -> Option<u64> {
        self.count += 1;
        (now_ms >= self.next_warning_ms).then(|| {
            self.next_warning_ms = now_ms + WARN_MS;
            std::mem::take(&mut self.count)
        })
    }
}

impl<'a> Published<'a> {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.sharded.into());
        frames::put_sized(out, self.channel);
        out.extend_from_slice(self.message);
    }

    pub fn decode(mut rest: &'a [u8]) -> Result<Published<'a>, Invalid> {
        Ok(Published {
            sharded: rest.try_get_u8()? != 0,
            channel: frames::take_sized(&mut rest)?,
            message: rest,
        })
    }
}

fn is_congested(port: &Port) -> bool {
    port.backlog() >= port.fitting(LINK_BYTES_MAX)
}

/// Whether this is an inbound link whose other end has requested keyspace events.
fn is_wanted((link, port): (&LinkId, &Port)) -> bool {
    port.wants_events && matches!(link, LinkId::Accepted(_))
}

impl OtherNodes for Forwarding {
    fn publish(&mut self, published: &Published, now_ms: u64) -> Option<Vec<NodeId>> {
        self.publish_to_proxies(published, false);
        let nodes = &self.peers.nodes;
        let mut is_dropped = false;
        for peer in nodes.values().filter(|peer| peer.takes_messages) {
            match peer.link.and_then(|link| self.ports.get_mut(&link)) {
                Some(port) if !is_congested(port) => {
                    frames::put(&mut port.out, Kind::Published, NO_CLIENT, |out| {
                        published.encode(out);
                    });
                }
                _ => is_dropped = true,
            }
        }
        if is_dropped && self.dropped_messages.add(now_ms).is_some() {
            tracing::warn!("Dropping published messages for a node that does not keep up");
        }
        let is_complete = !nodes.is_empty() && nodes.values().all(|peer| peer.takes_messages);
        let linked = nodes.iter().filter(|(_, peer)| peer.takes_messages);
        (!is_complete).then(|| linked.map(|(node, _)| *node).collect())
    }

    fn sends_events(&self) -> bool {
        self.ports.iter().any(is_wanted) || self.peers.proxies.want_events()
    }

    fn send_event(&mut self, event: &Event, now_ms: u64) {
        if self.peers.proxies.want_events()
            && let Some(published) = event.as_published()
        {
            self.publish_to_proxies(&published, false);
        }
        let mut is_dropped = false;
        for (link, port) in &mut self.ports {
            match is_wanted((link, port)) {
                true if port.backlog() > port.fitting(EVENT_BYTES_MAX) => is_dropped = true,
                true => frames::put_bytes(&mut port.out, Kind::Event, NO_CLIENT, &event.0),
                false => {}
            }
        }
        if is_dropped {
            self.drop_event(now_ms);
        }
    }

    fn report_dropped(&mut self, published: &Published) {
        self.publish_to_proxies(published, true);
    }

    fn drop_event(&mut self, now_ms: u64) {
        if let Some(count) = self.dropped_events.add(now_ms) {
            tracing::warn!(
                "Dropped {count} keyspace events for subscribers on other nodes: the links cannot \
                 keep up"
            );
        }
    }
}

impl Forwarding {
    /// Returns how many subscribers on other nodes and proxies a new message will reach.
    pub(crate) fn receivers(&self, channel: &[u8], sharded: bool) -> usize {
        let is_reachable = |peer: &&Peer| {
            let port = peer.link.and_then(|link| self.ports.get(&link));
            port.is_some_and(|port| !is_congested(port))
        };
        let peers = self.peers.nodes.values().filter(is_reachable);
        let counts = peers
            .map(|it| &it.counts)
            .chain(self.peers.proxies.counts());
        counts.map(|it| it.receivers(channel, sharded)).sum()
    }

    /// Returns the size of the frames that this turn has added to all links, if each also gets a
    /// copy of `held` bytes of messages.
    pub(crate) fn unsent_bytes(&self, held: usize) -> usize {
        self.ports.active().map(|it| it.out.len()).sum::<usize>() + held * self.ports.len()
    }

    /// Returns an upper bound for the number of links that copy a message.
    pub(crate) fn message_links(&self, channel: &[u8], sharded: bool) -> usize {
        let proxies = self.peers.proxies.counts();
        self.peers.nodes.len()
            + proxies
                .filter(|it| it.receivers(channel, sharded) > 0)
                .count()
    }

    /// Records in the core whether other nodes want events.
    pub(super) fn note_interest(&self, core: &mut Core) {
        core.interest.remote_subscribers = self.sends_events();
    }

    /// Tells the primary whether subscribers here may want events.
    pub(crate) fn ask_for_events(&mut self, asks: bool) {
        // A proxy receives events over its feed links.
        let asks = asks && self.proxy().is_none();
        if std::mem::replace(&mut self.asks_for_events, asks) != asks {
            self.ports.activate_all();
        }
        self.ports.for_each_active(|link, port| {
            if link.is_for_forwarding() && port.wants_events != asks {
                port.wants_events = asks;
                frames::put_number(&mut port.out, Kind::WantEvents, NO_CLIENT, asks.into());
            }
        });
    }

    pub(crate) fn on_want_events(&mut self, core: &mut Core, link: LinkId, asks: bool) {
        if let Some(port) = self.ports.get_mut(&link).filter(|it| it.takes_clients) {
            port.wants_events = asks;
        }
        self.note_interest(core);
        core.update_tracking();
    }
}
