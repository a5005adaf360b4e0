//! Checks that keep a move from losing data to `maxmemory`, a restart, Sentinels, or a failing disk.
//!
//! A replica ignores `maxmemory`, which applies once the new server becomes the primary. So the limit
//! is checked before the copy by an estimate, and again before the switch by the copy's actual size.
//! [`super::eviction`] covers servers that evict.

use super::Move;
use super::step::Step;
use crate::common::facts::Facts;
use crate::common::peer::{Peer, Trouble};

/// The copy must leave this fraction of its size free, for the buffers of clients and replicas.
const HEADROOM_DIVISOR: u64 = 20;

/// The memory that `to` needs, if `step` copies data or switches clients.
fn needed_bytes(step: &Step, from: &Facts, to: &Facts) -> Option<u64> {
    match step {
        Step::Attach { .. } => Some(from.memory.dataset),
        Step::Switch { .. } | Step::Join => {
            Some(to.memory.used + to.memory.used / HEADROOM_DIVISOR)
        }
        Step::Wait(_) | Step::Moved { .. } | Step::Stop(_) => None,
    }
}

impl Move {
    /// Sentinels take a primary that has become a replica for lost, and have another server take
    /// its place. The new server would be told to follow that one, and lose clients' writes.
    ///
    /// Once they watch the new server, they have a detached one follow that again.
    ///
    /// # Errors
    /// They watch a server that is about to become a replica, or has become one.
    pub(super) fn keep_sentinels_out(
        &mut self,
        step: &Step,
        to_elects: bool,
    ) -> Result<(), String> {
        let detaches = self.finishes && matches!(step, Step::Moved { .. });
        let switches = matches!(step, Step::Attach { .. } | Step::Switch { .. } | Step::Join);
        if !detaches && !switches {
            return Ok(());
        }
        let ask = |peer: &mut Peer| {
            let watched = peer.is_watched();
            watched.map_err(|e| {
                format!(
                    "{} does not say whether Sentinels watch it: {e}",
                    peer.place
                )
            })
        };
        let (is_from, is_to) = (ask(&mut self.from)?, ask(&mut self.to)?);
        let watched = match step {
            Step::Moved { .. } if is_from => {
                return Err(format!(
                    "Sentinels watch {from}, and would have it follow {to} again. Stop {from}: \
                     that ends the move as well",
                    from = self.from.place,
                    to = self.to.place
                ));
            }
            Step::Moved { .. } => return Ok(()),
            // Until the switch they may watch `from`, and `to` as one of its replicas.
            Step::Attach { .. } if is_from => return Ok(()),
            _ if is_from => &self.from.place,
            _ if is_to => &self.to.place,
            _ => return Ok(()),
        };
        let then = match to_elects {
            true => format!(
                "They must not watch {}, which elects its primaries itself: clients can use its \
                 nodes' sentinel-port",
                self.to.place
            ),
            false => "After the switch run SENTINEL MONITOR with the new address".to_owned(),
        };
        Err(format!(
            "Sentinels watch {watched}. They would have another server take over, and writes would \
             be lost. Run SENTINEL REMOVE on each of them, and this command again. {then}"
        ))
    }

    /// Says before the copy what will prevent the switch.
    pub(super) fn say_watched(&mut self) {
        if matches!(self.from.is_watched(), Ok(true)) {
            self.screen.line(&format!(
                "Sentinels watch {}. Run SENTINEL REMOVE on each of them before the switch: there is \
                 none while they watch.",
                self.from.place
            ));
        }
    }

    /// # Errors
    /// Clients are about to move from a server with an append-only file to one without. On the way
    /// back they come to what they had before.
    fn demand_log(&self, step: &Step, from: &Facts, to: &Facts) -> Result<(), String> {
        let moves = matches!(step, Step::Attach { .. } | Step::Switch { .. } | Step::Join);
        if !moves || self.is_back || !self.needs_log || !from.has_log || to.has_log {
            return Ok(());
        }
        Err(format!(
            "{from} has an append-only file, and {to} has none. After a crash {to} would start with \
             old data, and {from} would copy these. Stop {to}, and start it with --appendonly yes, \
             or with 'appendonly yes' in its configuration file. CONFIG SET is not enough: a restart \
             forgets it. With --no-appendonly clients move all the same",
            from = from.place,
            to = to.place
        ))
    }

    /// # Errors
    /// `step` could lose data.
    pub(super) fn preflight(
        &mut self,
        step: &Step,
        from: &Facts,
        to: &Facts,
    ) -> Result<(), String> {
        self.demand_log(step, from, to)?;
        match step {
            Step::Attach { .. } => self.keep_definitions(to)?,
            Step::Switch { .. } | Step::Join => self.demand_written_log(to)?,
            Step::Wait(_) | Step::Moved { .. } | Step::Stop(_) => {}
        }
        let Some(needed) = needed_bytes(step, from, to) else {
            return Ok(());
        };
        if self.ignores_maxmemory {
            return Ok(());
        }
        let fits = to.memory.check_fits(&to.place, needed);
        fits.map_err(|reason| format!("{reason}. Clients still use {}", from.place))
    }

    /// [`Move::check_nodes`], if `step` copies data or switches clients.
    pub(super) fn preflight_nodes(
        &mut self,
        step: &Step,
        from: &Facts,
        to: &Facts,
    ) -> Result<(), String> {
        needed_bytes(step, from, to).map_or(Ok(()), |needed| self.check_nodes(from, to, needed))
    }

    /// # Errors
    /// `server` is the one that clients use, and has restarted during this run. Without a
    /// replicated log it may have come back with older data, which both copies would agree on.
    pub(super) fn check_not_restarted(&self, server: &Facts) -> Result<(), String> {
        match &self.serving {
            Some(before)
                if before.place == server.place
                    && before.run != server.run
                    && !server.has_quorum =>
            {
                Err(format!(
                    "{} has restarted during the move, and may have lost writes: it had {} keys, \
                     and now has {}. Check its data. The same command continues with that data",
                    server.place,
                    before.keys_total(),
                    server.keys_total()
                ))
            }
            _ => Ok(()),
        }
    }

    /// # Errors
    /// `to` has evicted keys since this run began to switch.
    pub(super) fn check_evictions(&self, to: &Facts) -> Result<(), String> {
        let before = self.evicted_before.as_ref();
        let before = before.filter(|(place, _)| *place == to.place && !self.ignores_maxmemory);
        match before.map_or(0, |(_, count)| {
            to.memory.evicted_keys.saturating_sub(*count)
        }) {
            0 => Ok(()),
            count => Err(format!(
                "{} has evicted {count} keys: its maxmemory is too small",
                to.place
            )),
        }
    }

    /// # Errors
    /// `to` has no keys, but functions or search indexes, which the copy would delete.
    fn keep_definitions(&mut self, to: &Facts) -> Result<(), String> {
        // If it has keys or has followed a server, `step::next` has decided that its data can go.
        if self.replaces || to.keys_total() > 0 || to.parted.is_some() {
            return Ok(());
        }
        let indexes = match self.to.info(&["INFO", "search"]) {
            Ok(info) => info.number("search_number_of_indexes").unwrap_or(0),
            Err(Trouble::Refused(_)) => 0,
            Err(error) => return Err(format!("{}: {error}", to.place)),
        };
        match (to.libraries.unwrap_or(0), indexes) {
            (0, 0) => Ok(()),
            (libraries, indexes) => Err(format!(
                "{} has {libraries} function libraries and {indexes} search indexes, which the copy \
                 would delete. Add --replace to accept that",
                to.place
            )),
        }
    }

    /// # Errors
    /// `to` cannot write its append-only file, so it would restart without the copy.
    fn demand_written_log(&self, to: &Facts) -> Result<(), String> {
        match to.log_has_failed && self.needs_log {
            true => Err(format!(
                "{} cannot write its append-only file, and would lose the data in a restart. Its \
                 log says why",
                to.place
            )),
            false => Ok(()),
        }
    }
}
