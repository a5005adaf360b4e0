//! Copies the users and replicated settings, which replication does not carry.
//!
//! The new server keeps what it has of its own. Clients are switched only if their logins work.

use super::Move;
use super::eviction::{check_room_to_grow, data_nodes};
use super::preflight::{all_obstacles, needed_bytes};
use super::step::Step;
use crate::common::facts::{Facts, Software};
use crate::common::peer::{Peer, PeerError};
use crate::common::settings::{DEFAULT_USER, LIMITS, Settings, Transfer};
use std::fmt::Display;

pub const OVERRIDE: &str = "Correct that, or pass --ignore-settings";
const SCORER: &str = "search-default-scorer";

/// Reads what to copy from the old server `from`. The [`LIMITS`] belong to its machines. Its
/// eviction policy is left out if that would make one of the new `nodes` evict during the move,
/// judged by the source's data or by `copy_bytes`, whichever is more.
pub fn read_source<'a>(
    from: &mut Peer,
    facts: &Facts,
    mut nodes: impl Iterator<Item = &'a Facts>,
    copy_bytes: u64,
) -> Result<Settings, String> {
    let mut settings = Settings::read(from).map_err(|it| format!("{}: {it}", from.place))?;
    (settings.directives).retain(|name, _| !LIMITS.contains(&name.as_str()));
    if facts.software == Software::Redis && facts.release() >= (8, 0) {
        // Keep the order of search results. Before Redis 8.4, the scorer is not configurable.
        let scorer = from.directive(SCORER);
        let scorer = scorer.map_err(|it| format!("{}: {it}", from.place))?;
        settings.add_directive(SCORER, scorer.unwrap_or_else(|| "BM25STD".into()));
    }
    let needed = facts.memory.dataset.max(copy_bytes);
    let would_evict = |node: &Facts| {
        let mut node = node.clone();
        node.memory.evicts = true;
        check_room_to_grow(&node, &facts.place, needed).is_err()
    };
    if nodes.any(would_evict) {
        settings.directives.remove("maxmemory-policy");
    }
    Ok(settings)
}

/// Describes why clients of the old server could not log in to the new one, unless they use an
/// `exempt` user.
pub fn login_obstacles(
    [old, new]: [&Settings; 2],
    [from, to]: [&dyn Display; 2],
    exempt: &[&[u8]],
) -> Vec<String> {
    let refusal = |settings: &Settings, place: &dyn Display| {
        let reason = settings.refusal.as_ref()?;
        Some(format!(
            "the users of {place} cannot be read ({reason}). {OVERRIDE}"
        ))
    };
    // A server without the command has no users.
    let is_denied = old
        .refusal
        .as_ref()
        .is_some_and(|it| !it.starts_with("ERR"));
    if is_denied {
        return Vec::from_iter(refusal(old, from));
    }
    if new.refusal.is_some() {
        return Vec::from_iter(refusal(new, to).filter(|_| old.users.len() > 1));
    }
    let refused = old.logins_refused_by(new).filter(|it| !exempt.contains(it));
    let describe = |name: &[u8]| {
        let name = name.escape_ascii();
        format!(
            "the user '{name}' of {from} is disabled or has other passwords on {to}. {OVERRIDE}"
        )
    };
    refused.map(describe).collect()
}

/// Copies the users. Returns the obstacles.
pub fn copy_users(transfer: &mut Transfer) -> Vec<String> {
    let mut failures = transfer.set_named_users();
    if failures.is_empty() {
        failures = transfer.set_default_user();
    }
    let describe = |it| format!("cannot create {it}. {OVERRIDE}");
    failures.into_iter().map(describe).collect()
}

impl Move {
    /// Returns the settings of `from`, and the changes for `to`. A rollback copies only users.
    pub(super) fn plan_settings(
        &mut self,
        step: &Step,
        from: &Facts,
        to: &Facts,
    ) -> Result<(Settings, Transfer), String> {
        let nodes = data_nodes(&mut self.to, to, from, &mut self.screen)?;
        // The policy is copied after the step's memory check, so it must pass the same one.
        let needed = needed_bytes(step, from, to).unwrap_or(0);
        let mut source = read_source(&mut self.from, from, nodes.iter(), needed)?;
        if self.options.back {
            source.directives.clear();
        }
        let transfer = Transfer::plan(&source, &mut self.to, to, Some(&from.place), false)?;
        Ok((source, transfer))
    }

    /// Checks that the logins of `from` will work on `to` once the users are copied.
    pub(super) fn check_logins(
        &mut self,
        step: &Step,
        from: &Facts,
        to: &Facts,
    ) -> Result<(), String> {
        let (source, transfer) = self.plan_settings(step, from, to)?;
        self.check_planned_logins(&source, &transfer)
    }

    fn check_planned_logins(&self, source: &Settings, transfer: &Transfer) -> Result<(), String> {
        let mut obstacles = Vec::new();
        for node in &transfer.nodes {
            // The operator has chosen the new server's own passwords for these.
            let exempt = match node.own.is_open() && self.to.user() == DEFAULT_USER {
                true => &[][..],
                false => &[DEFAULT_USER, self.to.user()],
            };
            let places: [&dyn Display; 2] = [&self.from.place, &node.peer.place];
            obstacles.extend(login_obstacles([source, &node.outcome()], places, exempt));
        }
        all_obstacles(
            obstacles
                .into_iter()
                .filter(|_| !self.options.ignore_settings),
        )
    }

    /// Copies the directives, and before a switch also the users. Those wait until then, so that
    /// none is copied that is deleted while the data is.
    pub(super) fn copy_settings(
        &mut self,
        step: &Step,
        from: &Facts,
        to: &Facts,
    ) -> Result<(), String> {
        let (source, mut transfer) = self.plan_settings(step, from, to)?;
        self.check_planned_logins(&source, &transfer)?;
        let mut warnings = transfer.set_directives(|_, _| true);
        let skipped = transfer.skipped.iter();
        warnings.extend(skipped.map(|it| format!("users and settings on {it}")));
        let obstacles = match step {
            Step::Attach { .. } => Vec::new(),
            _ => copy_users(&mut transfer),
        };
        if !transfer.applied.is_empty() {
            let list = transfer.applied.describe();
            self.screen.line(&format!("Copied to {}: {list}", to.place));
        }
        warnings.extend(source.omitted_restrictions(&transfer.applied));
        for text in warnings {
            self.screen.line(&format!("Warning: cannot set {text}"));
        }
        if let Some(advice) = transfer.advice() {
            self.screen.line(advice);
        }
        self.share_login();
        match all_obstacles(obstacles) {
            Err(text) if self.options.ignore_settings => {
                self.screen.line(&format!("Warning: {text}"));
                Ok(())
            }
            result => result,
        }
    }

    /// Uses one server's login for the other, if none was given for that one and it needs one.
    /// This is so once it has received the users.
    pub(super) fn share_login(&mut self) {
        let needs_login = |peer: &Peer| {
            // An optional login may be meant for another server.
            let mut server = peer.server();
            (server.target.password, server.target.password_file) = (None, None);
            server.target.is_login_optional = false;
            let answer = Peer::new(server).call(&["PING"]);
            matches!(answer, Err(PeerError::Refused(it)) if it.starts_with("NOAUTH"))
        };
        let (known, other) = match (self.from.has_login(), self.to.has_login()) {
            (true, false) => (&self.from, &mut self.to),
            (false, true) => (&self.to, &mut self.from),
            _ => return,
        };
        if needs_login(other) {
            other.log_in_like(known);
        }
    }
}
