//! Keyspace events for subscribers at other nodes of a durable server. The primary sends them over the links, to nodes that have asked
//! for them. So they take no room from published messages, which go over the bus.

use super::frames;
use super::frames::{Kind, NO_CLIENT};
use super::lines::{Dropped, LINK_BYTES_MAX, Passing, Port};
use crate::connection::guest::LinkId;
use crate::core::Core;

/// With so much in flight over a link its events are dropped. Clients' commands and replies need the rest.
const IN_FLIGHT_MAX: u64 = LINK_BYTES_MAX / 2;
/// The log says at most this often that events were dropped.
const WARN_MS: u64 = 60_000;

/// An event, as it is sent.
#[derive(Debug)]
pub(crate) struct Event(Vec<u8>);

impl Event {
    pub fn new(channel: &[u8], message: &[u8]) -> Event {
        let len = (channel.len() as u32).to_le_bytes();
        Event([&len, channel, message].concat())
    }

    pub fn bytes(&self) -> usize {
        self.0.len()
    }
}

/// Whether the other end of a link has asked for events.
fn is_wanted((link, port): (&LinkId, &Port)) -> bool {
    port.has_asked && matches!(link, LinkId::Accepted(_))
}

impl Passing {
    /// Whether another node has asked for events.
    pub fn sends_events(&self) -> bool {
        self.ports.iter().any(is_wanted)
    }

    /// Sends an event to all nodes that have asked for them.
    pub fn send_event(&mut self, event: &Event, now_ms: u64) {
        let mut is_dropped = false;
        for (link, port) in &mut self.ports {
            if !is_wanted((link, port)) {
                continue;
            }
            if port.queued.get() + port.out.len() as u64 > IN_FLIGHT_MAX {
                is_dropped = true;
                continue;
            }
            frames::put(&mut port.out, Kind::Event, NO_CLIENT, |out| {
                out.extend_from_slice(&event.0);
            });
        }
        if is_dropped {
            self.drop_event(now_ms);
        }
    }

    /// There is no room for an event.
    pub fn drop_event(&mut self, now_ms: u64) {
        let dropped = &mut self.dropped;
        dropped.count += 1;
        if dropped.said_ms.is_none_or(|at| now_ms >= at + WARN_MS) {
            tracing::warn!(
                "Subscribers at other nodes miss {} keyspace events: there are more than the nodes can take",
                dropped.count
            );
            *dropped = Dropped {
                count: 0,
                said_ms: Some(now_ms),
            };
        }
    }

    /// Has the core know whether other nodes want events.
    pub(super) fn note_interest(&self, core: &mut Core) {
        core.interest.remote_subscribers = self.sends_events();
    }

    /// Tells the primary whether subscribers here may want events.
    pub(crate) fn ask_for_events(&mut self, asks: bool) {
        for (link, port) in &mut self.ports {
            if link.is_for_forwarding() && port.has_asked != asks {
                port.has_asked = asks;
                frames::put_number(&mut port.out, Kind::WantEvents, NO_CLIENT, asks.into());
            }
        }
    }

    pub(crate) fn on_asked_for_events(&mut self, core: &mut Core, link: LinkId, asks: bool) {
        if let Some(port) = self.ports.get_mut(&link).filter(|it| it.takes_clients) {
            port.has_asked = asks;
        }
        self.note_interest(core);
        core.update_tracking();
    }
}
