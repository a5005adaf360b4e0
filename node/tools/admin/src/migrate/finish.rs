//! `--finish`: detaches the old server once its clients have left.

use super::{Move, clients};
use crate::common::peer::Trouble;
use std::time::Duration;

/// How long clients have to stay away from a server before it is detached.
const AWAY: Duration = Duration::from_secs(2);

impl Move {
    /// Whether `from`, the replica, may be detached. There is no way back from there that keeps all
    /// writes.
    pub(super) fn agrees_to_finish(&mut self) -> Result<bool, String> {
        self.name_clients()?;
        self.confirm(&format!("Detach {} for good?", self.from.place))
    }

    /// Says who is connected to `from`, the replica, and what becomes of them if it is detached.
    pub(super) fn name_clients(&mut self) -> Result<(), String> {
        if self.ignores_clients {
            return Ok(());
        }
        let clients = clients::connected(&mut self.from);
        let clients = clients.map_err(|e| self.hides_clients(&e))?;
        if !clients.is_empty() {
            self.screen.line(&format!(
                "{} clients are still connected to {}:{}\n\
                 Detaching it closes their connections, and fails if anybody comes back.",
                clients.len(),
                self.from.place,
                clients::named(&clients)
            ));
        }
        Ok(())
    }

    /// Detaches `from`, unless clients use it.
    pub(super) fn finish(&mut self) -> Result<(), String> {
        if !self.ignores_clients {
            self.send_clients_away()?;
        }
        let detached = self.from.lead();
        detached.map_err(|e| format!("{}: {e}", self.from.place))?;
        self.screen.line(&format!(
            "{} is detached, and takes writes that nobody else gets. Stop it.",
            self.from.place
        ));
        Ok(())
    }

    /// Closes the connections of clients to `from`.
    ///
    /// # Errors
    /// Some come back. They would write there, and nobody else would get that.
    fn send_clients_away(&mut self) -> Result<(), String> {
        let back = clients::come_back(&mut self.from, AWAY);
        let (made, clients) = back.map_err(|e| self.hides_clients(&e))?;
        if made == 0 && clients.is_empty() {
            return Ok(());
        }
        Err(format!(
            "{from} is not detached, since clients use it: what they write there would be lost. \
             All connections were closed, and {made} were made within {AWAY:?}. Connected now: \
             {count}{named}\n\
             Give them the address {to}, and run this again. If they only monitor {from}, add \
             --ignore-clients",
            from = self.from.place,
            to = self.to.place,
            count = clients.len(),
            named = clients::named(&clients)
        ))
    }

    /// What the user is told if `from` does not list or disconnect its clients.
    fn hides_clients(&self, trouble: &Trouble) -> String {
        format!(
            "{} does not list its clients, or disconnect them: {trouble}. With --ignore-clients it \
             is not asked to",
            self.from.place
        )
    }
}
