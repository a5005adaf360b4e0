//! Restores the users and replicated settings of an archive, or reports how the server's differ.
//!
//! Most are applied before the keys, which may depend on them. The limits follow once the size of
//! the data is known. The default user is last, because its password is known only as a hash.

use super::limits::{holds, meets, shortfall};
use super::point::{Plan, Point};
use crate::common::facts::Facts;
use crate::common::peer::{Peer, Server, unchecked_memory};
use crate::common::screen::Screen;
use crate::common::settings::{DEFAULT_USER, LIMITS, Settings, Transfer};
use holdfast_archive::format_time;
use holdfast_client::cluster::Topology;
use holdfast_client::{ClientError, Info, Place, Target};

/// The fields of [`primaries`] that a backup may have taken for a shard's ID.
const IDENTITIES: [&str; 5] = [
    "durability_shard",
    "master_replid",
    "run_id",
    "MYSHARDID",
    "MYID",
];

/// When to apply them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    Always,
    /// If the server has no keys, and is not the one that was backed up. On that one, users may
    /// have been deleted for a reason.
    IfNew,
    Never,
}

/// The users and settings at the restored point.
pub struct Saved {
    settings: Settings,
    time_ms: u64,
    shards: Vec<String>,
}

impl Saved {
    /// # Errors
    /// The archive lists them, but they cannot be read.
    pub fn find(plan: &Plan<'_>, point: &Point) -> Result<Option<Saved>, String> {
        let Some((log, _)) = plan.shards.first() else {
            return Ok(None);
        };
        let (archive, catalog) = (log.archive(), log.archive().catalog());
        let chains = Vec::from_iter(plan.shards.iter().map(|(log, _)| log.chain.id));
        let time_ms = match point {
            Point::Latest => u64::MAX,
            Point::Until(_) | Point::Before(_) | Point::Flushed(_) => plan.time_ms,
        };
        let Some(version) = catalog.settings_at(&chains, time_ms) else {
            return Ok(None);
        };
        let text = archive.settings(version).map_err(|it| it.to_string())?;
        let shards = catalog.chains.iter().map(|it| it.shard.to_string());
        Ok(Some(Saved {
            settings: Settings::decode(&text),
            time_ms: version.time_ms,
            shards: shards.collect(),
        }))
    }
}

pub struct SettingsRestore {
    saved: Saved,
    to: Server,
    is_cluster: bool,
    transfer: Transfer,
    applies: bool,
    /// Whether a failure counts as missing data. Otherwise it is a warning.
    is_requested: bool,
    failures: Vec<String>,
}

impl SettingsRestore {
    /// Compares them with those of the server `to`, without changing anything.
    ///
    /// # Errors
    /// The source has none that can be read, or the server does not respond.
    pub fn plan(
        saved: Result<Option<Saved>, String>,
        to: &mut Peer,
        facts: &Facts,
        when: When,
    ) -> Result<SettingsRestore, String> {
        let mut saved = saved?.ok_or("the backup has no users or settings")?;
        // `CONFIG GET` shows bytes, with which a percentage cannot be compared.
        (saved.settings.directives).retain(|name, value| {
            !(name == "maxmemory" && value.ends_with('%') && facts.memory.limit > 0)
        });
        let is_new = |it: &Info| {
            let mut ids = IDENTITIES.iter().filter_map(|name| it.get(name));
            it.keyspace().is_empty() && !ids.any(|id| saved.shards.iter().any(|it| it == id))
        };
        let (is_requested, server) = (when == When::Always, to.server());
        let applies = is_requested
            || when == When::IfNew
                && primaries(&server.target, facts.is_clustered)
                    .is_ok_and(|all| all.iter().all(is_new));
        let transfer = Transfer::plan(&saved.settings, to, facts, None, is_requested)?;
        let skipped = transfer
            .skipped
            .iter()
            .map(|it| format!("the users and settings on {it}"));
        let mut failures = Vec::from_iter(skipped);
        if let Some(reason) = &transfer.nodes[0].own.refusal {
            failures.push(format!("the users on {}: {reason}", server.place));
        } else if saved.settings.users.is_empty() {
            failures.push("the users, which the backup was not allowed to read".into());
        }
        Ok(SettingsRestore {
            saved,
            to: server,
            is_cluster: facts.is_clustered,
            transfer,
            applies,
            is_requested,
            failures,
        })
    }

    /// Returns whether [`begin`](Self::begin) selects a policy that evicts keys.
    pub fn sets_eviction(&self) -> bool {
        let changes = self.transfer.changes();
        let policy = changes.directives.get("maxmemory-policy");
        self.applies && policy.is_some_and(|it| it != "noeviction")
    }

    /// Applies what precedes the keys. Returns the new value of `proto-max-bulk-len`, if any.
    pub fn begin(&mut self) -> Option<usize> {
        if self.applies {
            let transfer = &mut self.transfer;
            (self.failures).extend(transfer.set_directives(|name, _| !LIMITS.contains(&name)));
            self.failures.extend(transfer.set_named_users());
        }
        let applied = &self.transfer.applied.directives;
        applied.get("proto-max-bulk-len")?.parse().ok()
    }

    /// Applies the rest, and prints the outcome. Returns descriptions of what is missing.
    /// `replicas` are grouped by their primary.
    pub fn finish(
        mut self,
        is_dry_run: bool,
        replicas: &[(Place, Vec<Place>)],
        screen: &mut Screen,
    ) -> Vec<String> {
        let restored = match (self.applies, is_dry_run) {
            (false, _) => Settings::default(),
            (true, true) => self.transfer.changes(),
            (true, false) => {
                self.apply_rest(replicas, screen);
                self.transfer.applied.clone()
            }
        };
        let outcome = self.transfer.nodes[0].outcome();
        let compared = if self.is_requested {
            &outcome
        } else {
            &restored
        };
        (self.failures).extend(self.saved.settings.omitted_restrictions(compared));
        self.report(&restored, is_dry_run, screen);
        let mut failures = self.failures;
        if !self.is_requested {
            let start = match self.applies {
                true => "Warning: could not restore",
                false => "Note: could not compare",
            };
            for text in failures.drain(..) {
                screen.line(&format!("{start} {text}"));
            }
        }
        failures
    }

    fn apply_rest(&mut self, replicas: &[(Place, Vec<Place>)], screen: &mut Screen) {
        let primaries = primaries(&self.to.target, self.is_cluster).unwrap_or_default();
        // A replica's `maxmemory` applies after a failover.
        let replicas = match self.transfer.changes().directives.contains_key("maxmemory") {
            true => query_replicas(&self.to.target, replicas, screen),
            false => Vec::new(),
        };
        let is_met = |name: &str, value: &str| {
            let mut shards = replicas.iter().filter(|_| name == "maxmemory");
            !primaries.is_empty()
                && primaries.iter().all(|it| meets(it, name, value))
                && shards.all(|(primary, all)| all.iter().all(|it| holds(it, primary, value)))
        };
        let transfer = &mut self.transfer;
        let failures =
            transfer.set_directives(|name, value| LIMITS.contains(&name) && is_met(name, value));
        self.failures.extend(failures);
        let left = transfer.changes().without(&transfer.applied);
        for (name, value) in &left.directives {
            if LIMITS.contains(&name.as_str()) && !is_met(name, value) {
                let reason = shortfall(&primaries, name);
                self.failures
                    .push(format!("'{name} {value}', because {reason}"));
            }
        }
        if left.users.keys().all(|name| name == DEFAULT_USER) {
            self.failures.extend(transfer.set_default_user());
        }
    }

    fn report(&self, restored: &Settings, is_dry_run: bool, screen: &mut Screen) {
        let (place, node) = (&self.to.place, &self.transfer.nodes[0]);
        let (saved, mut state) = (&self.saved.settings, node.own.clone());
        state.extend(restored);
        if !restored.is_empty() {
            let verb = if is_dry_run { "that would be " } else { "" };
            let list = restored.describe();
            screen.line(&format!("Users and settings {verb}restored: {list}"));
        }
        let is_pending = |name: &&str| is_dry_run && restored.directives.contains_key(*name);
        for name in LIMITS.iter().copied().filter(is_pending) {
            screen.line(&format!(
                "Note: '{name}' is set after the keys, and only if the server then meets it. A dry \
                 run does not check that."
            ));
        }
        if let Some(advice) = self.transfer.advice() {
            screen.line(advice);
        }
        // The changes that failed are reported separately.
        let mut rest = saved.without(&state);
        if self.applies {
            rest = rest.without(&node.changes);
            rest.users
                .retain(|name, _| !restored.users.contains_key(name));
        }
        if state.users.is_empty() {
            rest.users.clear();
        } else if !saved.users.is_empty() {
            match [node.own.is_open(), state.is_open(), saved.is_open()] {
                [true, false, _] if !is_dry_run => screen.line(&format!(
                    "Note: {place} now needs a login, like the server that was backed up. Add the \
                     password to its nodes' files, for tools and for nodes that join later."
                )),
                [_, true, false] => screen.line(&format!(
                    "Warning: {place} needs no login, unlike the server that was backed up."
                )),
                [_, false, true] => _ = rest.users.remove(DEFAULT_USER),
                _ => {}
            }
        }
        if !rest.is_empty() {
            let remedy = match self.is_requested {
                true => "ACL SETUSER changes them",
                false => "--settings restores them",
            };
            screen.line(&format!(
                "Note: these users and settings of {} are missing or differ on {place}: {}. \
                 {remedy}.",
                format_time(self.saved.time_ms),
                rest.describe()
            ));
        } else if self.transfer.changes().is_empty() && self.failures.is_empty() {
            screen.line(&format!(
                "{place} lacks none of the backup's users and settings."
            ));
        }
    }
}

/// Returns the `INFO` of each primary and its replicas. Prints a warning for each node that cannot be
/// queried.
fn query_replicas(
    login: &Target,
    shards: &[(Place, Vec<Place>)],
    screen: &mut Screen,
) -> Vec<(Info, Vec<Info>)> {
    let mut info = |place: &Place| {
        let info = Peer::new(Server::at(place.clone(), login)).info(&["INFO"]);
        info.inspect_err(|error| screen.line(&unchecked_memory(place, error)))
            .ok()
    };
    let shard = |(primary, replicas): &(Place, Vec<Place>)| {
        Some((
            info(primary)?,
            replicas.iter().filter_map(&mut info).collect(),
        ))
    };
    shards.iter().filter_map(shard).collect()
}

/// Returns the `INFO` of all primaries, with their IDs in a cluster as further fields.
fn primaries(entry: &Target, is_cluster: bool) -> Result<Vec<Info>, ClientError> {
    let addresses = match is_cluster {
        true => Topology::ask(entry)?.nodes,
        false => vec![entry.address.clone()],
    };
    let info = |address| {
        let mut link = entry.at(address).connect()?;
        let mut text = link.text(&["INFO"])?;
        for name in ["MYSHARDID", "MYID"].into_iter().filter(|_| is_cluster) {
            // Old versions lack the first.
            let id = link.text(&["CLUSTER", name]).unwrap_or_default();
            text += &format!("{name}:{id}\r\n");
        }
        Ok(Info::from(text))
    };
    addresses.into_iter().map(info).collect()
}
