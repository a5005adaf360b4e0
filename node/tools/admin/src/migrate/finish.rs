//! `--finish`: detaches the old server once its clients have left.

use super::{Move, clients, fence};
use crate::common::peer::PeerError;
use crate::common::screen::counted;
use std::time::Duration;

/// How long a server must be free of clients before it is detached.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

impl Move {
    /// Asks the user to confirm detaching `from`, now the replica. After that, a rollback without
    /// data loss is impossible.
    pub(super) fn agrees_to_finish(&mut self) -> Result<bool, String> {
        self.name_clients()?;
        self.confirm(&format!("Detach {} for good?", self.from.place))
    }

    /// Lists the clients still connected to `from`, and explains what detaching does to them.
    pub(super) fn name_clients(&mut self) -> Result<(), String> {
        if self.options.ignore_clients {
            return Ok(());
        }
        let clients = clients::connected(&mut self.from);
        let clients = clients.map_err(|e| self.client_list_error(&e))?;
        if !clients.is_empty() {
            self.screen.line(&format!(
                "{} still connected to {}:{}\nDetaching it closes their connections, \
                 and fails if any client reconnects.",
                counted(clients.len() as u64, "client"),
                self.from.place,
                clients::named(&clients)
            ));
        }
        Ok(())
    }

    /// Detaches `from`, unless clients still use it.
    pub(super) fn finish(&mut self) -> Result<(), String> {
        if !self.options.ignore_clients {
            self.disconnect_clients()?;
        }
        // A replica rejects writes, so this order leaves no moment at which it accepts one.
        let fenced = fence::raise(&mut self.from);
        let detached = self
            .from
            .facts()
            .and_then(|it| match it.progress.unapplied {
                0 => self.from.lead(),
                _ => self.from.abandon_copy(),
            });
        detached.map_err(|e| format!("{}: {e}", self.from.place))?;
        self.screen.line(&format!(
            "{} is detached. Stop it, and disable its service.",
            self.from.place
        ));
        self.screen.line(&match fenced {
            Ok(()) => format!(
                "It is set to reject writes, but a restart may undo that. To reuse it, run {}.",
                fence::REMEDY
            ),
            Err(error) => format!(
                "Warning: {} accepts writes again, and they are lost. Stop it now. It could not be \
                 made to reject them: {error}",
                self.from.place
            ),
        });
        // The switch may have saved its role as a replica.
        if let Err(error) = self.from.forget_primary() {
            self.screen.line(&format!(
                "Warning: {} cannot write its configuration file: {error}. Remove any 'replicaof' \
                 line before you start it again.",
                self.from.place
            ));
        }
        Ok(())
    }

    /// Disconnects all clients of `from`.
    ///
    /// # Errors
    /// Fails if any reconnect, since their writes would be lost after the detach.
    fn disconnect_clients(&mut self) -> Result<(), String> {
        let back = clients::disconnect(&mut self.from, QUIET_PERIOD);
        let (made, clients) = back.map_err(|e| self.client_list_error(&e))?;
        if made == 0 && clients.is_empty() {
            return Ok(());
        }
        Err(format!(
            "{from} is not detached because clients use it: their writes would be lost. All \
             connections were closed, and {made} new ones were opened within {QUIET_PERIOD:?}. Connected \
             now: {count}{named}\nPoint the clients to {to} and run this again. If they only \
             monitor {from}, add --ignore-clients",
            from = self.from.place,
            to = self.to.place,
            count = clients.len(),
            named = clients::named(&clients)
        ))
    }

    /// Returns the error message for when `from` fails to list or disconnect its clients.
    fn client_list_error(&self, error: &PeerError) -> String {
        format!(
            "{} failed to list or disconnect its clients: {error}. Use --ignore-clients to skip \
             this step",
            self.from.place
        )
    }
}
