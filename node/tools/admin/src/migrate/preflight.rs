//! Checks that keep a move from losing data to `maxmemory`, or to a disk that takes no writes.
//!
//! A replica does not evict. The new server starts to when it becomes the primary, and the old one
//! then replicates the deletions. So the limit is checked before the copy by an estimate, and again
//! before the switch by the copy's actual size.

use super::Move;
use super::facts::Facts;
use super::memory::number;
use super::peer::Trouble;
use super::step::Step;

/// The copy must leave this fraction of its size free, for the buffers of clients and replicas.
const HEADROOM_DIVISOR: u64 = 20;

impl Move {
    /// # Errors
    /// `step` could lose data.
    pub(super) fn preflight(
        &mut self,
        step: &Step,
        from: &Facts,
        to: &Facts,
    ) -> Result<(), String> {
        self.demand_log(step, from, to)?;
        let needed = match step {
            Step::Attach { .. } => {
                self.keep_definitions(to)?;
                from.memory.dataset
            }
            Step::Switch { .. } | Step::Join => {
                self.demand_written_log(to)?;
                to.memory.used + to.memory.used / HEADROOM_DIVISOR
            }
            Step::Wait(_) | Step::Moved { .. } | Step::Stop(_) => return Ok(()),
        };
        if self.ignores_maxmemory {
            return Ok(());
        }
        let fits = to.memory.check_fits(&to.place, needed);
        fits.map_err(|reason| format!("{reason}. Clients still use {}", from.place))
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
        let indexes = match self.to.text(&["INFO", "search"]) {
            Ok(info) => number(&info, "search_number_of_indexes").unwrap_or(0),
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
