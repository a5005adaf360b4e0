//! Checks that keep a move from losing data to `maxmemory`, a restart, Sentinels, or a failing
//! disk.
//!
//! A replica ignores `maxmemory`, which applies once the new server becomes the primary. So the
//! limit is checked before the copy by an estimate, and again before the switch by the copy's
//! actual size. [`super::eviction`] covers servers that evict.

use super::Move;
use super::step::{Obstacle, Step, Wait};
use super::way_back::check_loadable;
use crate::common::facts::Facts;
use crate::common::peer::{Peer, or_empty};
use crate::common::screen::counted;

/// Free memory required for client and replica buffers, as a fraction of the memory in use: 1/20,
/// or 5 %.
const HEADROOM_DIVISOR: u64 = 20;

const LIST_ITEM: &str = "\n  - ";

/// The memory that `to` needs, if `step` copies data or switches clients.
pub(super) fn needed_bytes(step: &Step, from: &Facts, to: &Facts) -> Option<u64> {
    match step {
        Step::Attach { .. } => Some(from.memory.dataset),
        Step::Switch { .. } | Step::Join => {
            Some(to.memory.used + to.memory.used / HEADROOM_DIVISOR)
        }
        Step::Wait(_) | Step::Moved { .. } | Step::Stop(_) => None,
    }
}

/// Fails with all `obstacles`, so that the user can remove them before the next run.
pub fn all_obstacles(obstacles: impl IntoIterator<Item = String>) -> Result<(), String> {
    let mut lines = Vec::new();
    for text in obstacles {
        // The text may be a list itself.
        let list = text.split_once(LIST_ITEM).map_or(&*text, |(_, list)| list);
        for line in list.split(LIST_ITEM).map(str::to_owned) {
            if !lines.contains(&line) {
                lines.push(line);
            }
        }
    }
    match lines.len() {
        0 => Ok(()),
        1 => Err(lines.remove(0)),
        count => Err(format!(
            "{count} obstacles:{LIST_ITEM}{}",
            lines.join(LIST_ITEM)
        )),
    }
}

impl Move {
    /// Runs every check for `step`. If `to` is not empty, also those for the copy that would follow.
    ///
    /// # Errors
    /// Lists all that fail.
    pub(super) fn check_all(
        &mut self,
        step: &Step,
        from: &Facts,
        to: &Facts,
    ) -> Result<(), String> {
        let (mut results, mut step) = (Vec::new(), step);
        if let Step::Stop(obstacle @ Obstacle::NotEmpty { .. }) = step {
            results.push(Err(obstacle.to_string()));
            step = &Step::Attach { loses: 0 };
        }
        results.push(self.check_sentinels(step, to.has_quorum));
        results.push(self.preflight(step, from, to));
        results.push(self.preflight_nodes(step, from, to));
        if needed_bytes(step, from, to).is_some() {
            results.push(self.check_logins(step, from, to));
        }
        all_obstacles(results.into_iter().filter_map(Result::err))
    }

    /// Checks that Sentinels will not interfere with `step`.
    ///
    /// Sentinels treat a primary that has become a replica as failed, and promote another server.
    /// They would then make the new server follow that one, losing client writes. Once they monitor
    /// the new server, they would also reattach a detached old server to it.
    ///
    /// # Errors
    /// Fails if Sentinels monitor a server that is about to be switched or detached.
    pub(super) fn check_sentinels(&mut self, step: &Step, to_elects: bool) -> Result<(), String> {
        let detaches = self.options.finish && matches!(step, Step::Moved { .. });
        let switches = matches!(step, Step::Attach { .. } | Step::Switch { .. } | Step::Join);
        if !detaches && !switches {
            return Ok(());
        }
        let ask = |peer: &mut Peer| {
            let (watched, place) = (peer.is_watched(), &peer.place);
            watched.map_err(|e| format!("{place} did not report whether Sentinels watch it: {e}"))
        };
        let (is_from, is_to) = (ask(&mut self.from)?, ask(&mut self.to)?);
        let watched = match step {
            Step::Moved { .. } if is_from => {
                return Err(format!(
                    "Sentinels watch {from} and would make it follow {to} again. Stop {from} \
                     instead, which also completes the move",
                    from = self.from.place,
                    to = self.to.place
                ));
            }
            Step::Moved { .. } => return Ok(()),
            // Starting the sync is safe while Sentinels monitor `from`. They merely see `to` as
            // another one of its replicas.
            Step::Attach { .. } if is_from => return Ok(()),
            _ if is_from => &self.from.place,
            _ if is_to => &self.to.place,
            _ => return Ok(()),
        };
        let then = match to_elects {
            true => format!(
                "They must not watch {}, which elects its own primaries: clients can use its \
                 nodes' sentinel-port",
                self.to.place
            ),
            false => "After the switch run SENTINEL MONITOR with the new address".to_owned(),
        };
        Err(format!(
            "Sentinels watch {watched}. They would fail over to another server, and writes would \
             be lost. Run SENTINEL REMOVE on each of them, then run this command again. {then}"
        ))
    }

    /// Warns before the synchronization if Sentinels will block the switch.
    pub(super) fn warn_of_sentinels(&mut self) {
        if matches!(self.from.is_watched(), Ok(true)) {
            self.screen.line(&format!(
                "Sentinels watch {}. Run SENTINEL REMOVE on each of them first: the switch is \
                 refused while they watch.",
                self.from.place
            ));
        }
    }

    /// Checks that `to` has an AOF if `from` does. Skipped in a rollback, which only restores the
    /// previous setup.
    ///
    /// # Errors
    /// Fails if clients would move from a server with an AOF to one without.
    fn require_aof(&self, step: &Step, from: &Facts, to: &Facts) -> Result<(), String> {
        let moves = matches!(step, Step::Attach { .. } | Step::Switch { .. } | Step::Join);
        if !moves || self.options.back || !self.options.needs_log || !from.has_log || to.has_log {
            return Ok(());
        }
        Err(format!(
            "{from} has an append-only file, and {to} has none. After a crash {to} would start \
             with stale data, which {from} would then replicate. Stop {to} and start it with \
             --appendonly yes, or with 'appendonly yes' in its configuration file. CONFIG SET is \
             not enough: it does not survive a restart. Use --no-appendonly to move the clients \
             anyway",
            from = from.place,
            to = to.place
        ))
    }

    /// Runs the checks that apply to `step`.
    ///
    /// # Errors
    /// Fails if `step` could lose data.
    pub(super) fn preflight(
        &mut self,
        step: &Step,
        from: &Facts,
        to: &Facts,
    ) -> Result<(), String> {
        let mut results = vec![self.require_aof(step, from, to)];
        // A plain replica that reconnects repairs itself with a full sync.
        let resumes = *step == Step::Wait(Wait::Link) && to.has_quorum;
        if resumes || matches!(step, Step::Switch { .. } | Step::Join) {
            results.push(to.check_complete());
        }
        match step {
            Step::Attach { .. } => results.push(self.keep_definitions(to)),
            Step::Switch { .. } | Step::Join => results.push(self.check_aof_written(to)),
            Step::Wait(_) | Step::Moved { .. } | Step::Stop(_) => {}
        }
        if let Some(needed) = needed_bytes(step, from, to)
            && !self.options.ignore_maxmemory
        {
            let fits = to.memory.check_fits(&to.place, needed);
            results.push(fits.map_err(|it| format!("{it}. Clients still use {}", from.place)));
        }
        all_obstacles(results.into_iter().filter_map(Result::err))
    }

    /// If `step` copies data or switches clients, checks that the memory limit of every data node
    /// of `to` is large enough ([`Move::check_nodes`]), and that `to` can load a copy.
    pub(super) fn preflight_nodes(
        &mut self,
        step: &Step,
        from: &Facts,
        to: &Facts,
    ) -> Result<(), String> {
        if matches!(step, Step::Attach { .. }) {
            check_loadable([&mut self.from, &mut self.to], [from, to])?;
        }
        needed_bytes(step, from, to).map_or(Ok(()), |needed| self.check_nodes(from, to, needed))
    }

    /// Checks that the server that clients use has not restarted during this run.
    ///
    /// # Errors
    /// Fails if `server` is that server and has restarted. Without a replicated log it may have
    /// come back with older data, which a comparison with its replica would not reveal.
    pub(super) fn check_not_restarted(&self, server: &Facts) -> Result<(), String> {
        match &self.serving {
            Some(before)
                if before.place == server.place
                    && before.run != server.run
                    && !server.has_quorum =>
            {
                Err(format!(
                    "{} has restarted during the move, and may have lost writes: it had {}, \
                     and now has {}. Check its data. The same command continues with that data",
                    server.place,
                    counted(before.keys_total(), "key"),
                    server.keys_total()
                ))
            }
            _ => Ok(()),
        }
    }

    /// Checks that `to` has not evicted keys.
    ///
    /// # Errors
    /// Fails if it has done so since this run started the switch.
    pub(super) fn check_evictions(&self, to: &Facts) -> Result<(), String> {
        let before = self.evicted_before.as_ref();
        let before =
            before.filter(|(place, _)| *place == to.place && !self.options.ignore_maxmemory);
        let before = before.map_or(u64::MAX, |(_, count)| *count);
        match to.memory.evicted_keys.saturating_sub(before) {
            0 => Ok(()),
            count => Err(format!(
                "{} has evicted {}: its maxmemory is too small",
                to.place,
                counted(count, "key")
            )),
        }
    }

    /// Checks that a full sync will not silently delete function libraries or search indexes from a
    /// `to` that has no keys, and therefore looks empty.
    ///
    /// # Errors
    /// Fails if `to` has such definitions and `--replace` was not given.
    fn keep_definitions(&mut self, to: &Facts) -> Result<(), String> {
        // If `to` has keys or was once a replica, `step::next` has already decided that its data
        // can be discarded.
        if self.options.replace || to.keys_total() > 0 || to.divergence.is_some() {
            return Ok(());
        }
        let search = or_empty(self.to.info(&["INFO", "search"]));
        let search = search.map_err(|error| format!("{}: {error}", to.place))?;
        let indexes = search.number("search_number_of_indexes").unwrap_or(0);
        match (to.libraries.unwrap_or(0), indexes) {
            (0, 0) => Ok(()),
            (libraries, indexes) => Err(format!(
                "{} has function libraries ({libraries}) or search indexes ({indexes}), which the \
                 copy would delete. Add --replace to accept that",
                to.place
            )),
        }
    }

    /// Checks that `to`'s AOF is healthy.
    ///
    /// # Errors
    /// Fails if `to` cannot write its AOF, so that a restart would lose the data.
    fn check_aof_written(&self, to: &Facts) -> Result<(), String> {
        match to.log_has_failed && self.options.needs_log {
            true => Err(format!(
                "{} cannot write its append-only file and would lose the data on restart. See its \
                 log",
                to.place
            )),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn obstacles_form_one_list_without_repetitions() {
        let list = |texts: &[&str]| all_obstacles(texts.iter().map(|it| (*it).to_owned()));
        assert_eq!(list(&[]), Ok(()));
        assert_eq!(list(&["a", "a"]), Err("a".into()));
        let inner = list(&["a", "b"]).unwrap_err();
        let expected = "3 obstacles:\n  - b\n  - a\n  - c";
        assert_eq!(list(&["b", &inner, "c"]), Err(expected.into()));
    }
}
