//! Keyspace events for subscribers at other nodes of a durable server. The primary sends them over the links, to nodes that have asked
//! for them. So they take no room from published messages, which go over the bus.

use super::frames::{Invalid, Kind, Session};
use super::lines::{LINK_BYTES_MAX, Passing, Port};
use super::{LinkId, frames};
use crate::executor::Executor;

/// With so much in flight over a link its events are dropped. Clients' commands and replies need the rest.
const IN_FLIGHT_MAX: u64 = LINK_BYTES_MAX / 2;
/// The log says at most this often that events were dropped.
const WARN_MS: u64 = 60_000;
/// In frames that are about no client.
const NO_CLIENT: Session = Session(0);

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

/// Events that were dropped since the log last said so.
#[derive(Debug, Default)]
pub(super) struct Dropped {
    count: u64,
    said_ms: Option<u64>,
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
}

impl Executor {
    /// Tells the primary whether subscribers here may want events.
    pub(super) fn ask_for_events(&mut self) {
        let asks = self.passes_on() && self.channels.may_match_events();
        for (link, port) in &mut self.passing.ports {
            if matches!(link, LinkId::Dialled(_)) && port.has_asked != asks {
                port.has_asked = asks;
                frames::put_number(&mut port.out, Kind::WantEvents, NO_CLIENT, asks.into());
            }
        }
    }

    pub(super) fn on_asked_for_events(&mut self, link: LinkId, asks: bool) {
        if let Some(port) = self.passing.ports.get_mut(&link) {
            port.has_asked = asks;
        }
        self.update_tracking();
    }

    pub(super) fn on_event(&mut self, rest: &[u8]) -> Result<(), Invalid> {
        let (len, rest) = rest.split_first_chunk().ok_or(Invalid)?;
        let len = u32::from_le_bytes(*len) as usize;
        let (channel, message) = rest.split_at_checked(len).ok_or(Invalid)?;
        self.deliver_published(channel, message, false);
        Ok(())
    }
}
