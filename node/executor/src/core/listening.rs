//! Enables the engine's tracking of changes, ready keys and keyspace events only while a listener
//! needs it.

use super::Core;
use holdfast_engine::{EventClass, Listening};

impl Core {
    /// Recomputes what the engine must track from the listeners' current interests.
    pub(crate) fn update_tracking(&mut self) {
        let interest = &self.interest;
        let (ready, here) = (interest.waits, interest.subscribers);
        let listening = if interest.watches || interest.caches || interest.waits_for_any_change {
            Listening::All
        } else if ready {
            Listening::Spans
        } else {
            Listening::Nothing
        };
        self.engine.listen(listening);
        self.fx.set_track_touched(self.shard.gated);
        self.fx.set_track_ready(ready);

        let heard = match self.settings.mode.is_durable_server() {
            // The primary generates events for the subscribers on all nodes, because replicas have
            // less information: they see a deletion, for example, but not that the key expired.
            true => self.leads() && (here || interest.remote_subscribers),
            false => here,
        };
        let to = EventClass::KEYSPACE.and(EventClass::KEYEVENT);
        let events = match self.settings.events {
            wanted if heard && wanted.meets(to) => wanted,
            _ => EventClass::NONE,
        };
        self.fx.set_wanted_events(events);
        let is_listened = listening != Listening::Nothing;
        self.tracking = self.shard.gated || is_listened || ready || events != EventClass::NONE;
    }
}
