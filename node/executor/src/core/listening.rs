//! Turns the engine's tracking of changed keys, ready keys and keyspace events on only while it is
//! needed, for example by `WATCH`, a blocked client or a subscriber.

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
            // In a durable server, only the primary generates keyspace events, on behalf of the
            // subscribers on all nodes. Replicas lack the information: for example, they see a
            // deletion but not that the key expired.
            true => self.leads() && (here || interest.remote_subscribers),
            // In a cluster, the remote subscribers are those of proxies.
            false => here || interest.remote_subscribers && self.leads(),
        };
        let events = match self.settings.events {
            wanted if heard && wanted.meets(EventClass::DESTINATIONS) => wanted,
            _ => EventClass::NONE,
        };
        self.fx.set_wanted_events(events);
        let is_listened = listening != Listening::Nothing;
        self.tracking = self.shard.gated || is_listened || ready || events != EventClass::NONE;
    }
}
