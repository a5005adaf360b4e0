//! What a node persists about replicated settings.
//!
//! ```text
//! the node's key
//! the values in its configuration files, as a map
//! where those are the previous release's, this release's, as a map whose keys start with `own `
//! its early changes, as a map whose keys start with `pending `, or `local ` once it has joined
//! the early changes that the map has taken over, as a map whose keys start with `settled `
//! an empty line
//! the replicated map, with the Unix time of each revocation in place of its age
//! ```
//!
//! Releases that do not know a prefix read its entries as values of the files, and drop them.

use super::Arrival;
use super::Tree;
use super::map::{Entry, Map, Received, Subject, user_key};
use holdfast_acl::{PasswordHash, Users};
use holdfast_config::{Config, DIRECTIVES, is_replicated};

const OWN: &[u8] = b"own ";
const PENDING: &[u8] = b"pending ";
const LOCAL: &[u8] = b"local ";
const SETTLED: &[u8] = b"settled ";

#[derive(Clone, Default, PartialEq, Eq)]
pub struct State {
    /// A random password with which this node logs in to the others. They know only its hash.
    pub node_key: String,
    /// What this node has seen in its configuration files. See [`super::edits`].
    pub files: Map,
    /// The values that the previous release would have recorded, where `files` has others. After a
    /// rollback, it publishes any difference from its own reading as an edit. Rebuilt at startup.
    pub previous_files: Map,
    pub map: Map,
    /// The changes that a cluster node received before it joined. They apply only to this node, and
    /// only until `map` has the same key.
    pub early: Map,
    /// Whether `early` must not be published, because another node founded the cluster.
    pub is_early_local: bool,
    /// The former early changes whose keys are now in `map`. Users are listed without their rules.
    pub settled: Map,
    /// The Unix times of the revocations that this node had before it started.
    pub revoked_unix_ms: Tree<u64>,
}

impl State {
    /// Returns `None` if the text is malformed.
    pub fn decode<'a>(mut lines: impl Iterator<Item = &'a str>) -> Option<State> {
        let node_key = lines.next()?.to_owned();
        let mut files = Map::decode(lines.by_ref().take_while(|line| !line.is_empty()))?;
        let own = files.take_prefixed(OWN);
        files.0.overlay(&own.0);
        let mut early = files.take_prefixed(LOCAL);
        let is_early_local = !early.is_empty();
        early.merge(files.take_prefixed(PENDING));
        let Received { map, ages } = Received::decode(lines)?;
        Some(State {
            node_key,
            settled: files.take_prefixed(SETTLED),
            files,
            previous_files: Map::default(),
            map,
            revoked_unix_ms: ages.into_iter().collect(),
            early,
            is_early_local,
        })
    }

    /// Encodes what precedes the empty line.
    pub(super) fn encode_own(&self) -> String {
        let mut files = self.files.clone();
        for (key, previous) in self.previous_files.0.iter() {
            let own = files.0.get(key).cloned();
            files.0.insert(key.clone(), previous.clone());
            files
                .0
                .insert([OWN, &key[..]].concat(), own.unwrap_or_default());
        }
        let prefix = if self.is_early_local { LOCAL } else { PENDING };
        let early = self.early.with_prefix(prefix).encode();
        let settled = self.settled.with_prefix(SETTLED).encode();
        format!("{}\n{}{early}{settled}", self.node_key, files.encode())
    }

    /// Returns the value with which the map registers this node's key.
    pub fn key_hash(&self) -> Vec<u8> {
        PasswordHash::of(self.node_key.as_bytes()).to_hex().into()
    }

    /// Returns the keys that commands have changed.
    pub fn changed_keys(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.map.keys().chain(self.early.keys())
    }

    /// Returns the change of a key that is in effect on this node.
    pub(crate) fn change(&self, key: &[u8]) -> Option<&Entry> {
        self.map.get(key).or_else(|| self.early.get(key))
    }

    /// Returns the value that [`State::change`] gives the key.
    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        match self.map.get(key) {
            Some(_) => self.map.effective(key),
            None => self.early.value(key).cloned(),
        }
    }

    /// Returns whether other nodes receive the key, or will if this node founds a cluster.
    pub(crate) fn shares(&self, key: &[u8]) -> bool {
        self.map.get(key).is_some() || !self.is_early_local && self.early.get(key).is_some()
    }

    /// Returns the changes from before this node joined that the arrival of `new` can override.
    pub(super) fn unshared_changes(&self, new: &Map) -> Map {
        let mut changes = self.early.clone();
        if new.is_ordered() && !self.map.is_ordered() {
            for key in self.settled.keys() {
                changes.put(key.clone(), Entry::unversioned(self.value(key)));
            }
        }
        changes
    }

    /// Returns the keys of the `changes` that are not in effect.
    pub(super) fn overridden<'a>(&self, changes: &'a Map) -> Vec<&'a Vec<u8>> {
        let is_overridden = |key: &&Vec<u8>| self.value(key).as_ref() != changes.value(key);
        changes.keys().filter(is_overridden).collect()
    }

    /// Drops the early changes that the map supersedes. A founder publishes the rest, with versions
    /// below those of all regular changes. Other nodes must not, because any entry would override
    /// the values that an existing cluster has in its files.
    pub(crate) fn settle_early_changes(&mut self, arrival: Arrival, is_replicating: bool) {
        let early = self.early.clone();
        self.early.retain(|key| self.map.get(key).is_none());
        self.is_early_local =
            !self.early.is_empty() && (self.is_early_local || arrival == Arrival::Joiner);
        if arrival == Arrival::Founder
            && is_replicating
            && !self.early.is_empty()
            && !self.is_early_local
            && !self.map.is_closed()
        {
            self.map.merge(std::mem::take(&mut self.early));
        }
        for key in early.keys() {
            if self.map.get(key).is_some() {
                self.mark_settled(key, early.value(key));
            }
        }
    }

    /// Records that this node gave `key` the `value` before it joined, and that `map` has the key.
    pub(super) fn mark_settled(&mut self, key: &[u8], value: Option<&Vec<u8>>) {
        let value = value.filter(|_| Subject::of(key) == Subject::Directive);
        self.settled
            .put(key.to_vec(), Entry::unversioned(value.cloned()));
    }

    /// Discards the cluster's settings, except those that this node had before it joined. Such a
    /// user keeps its current rules, so that a revoked password does not return.
    pub(crate) fn leave_cluster(&mut self) {
        let (map, settled) = (
            std::mem::take(&mut self.map),
            std::mem::take(&mut self.settled),
        );
        for key in settled.keys().filter(|key| map.get(key).is_some()) {
            if Subject::of(key) != Subject::Directive || map.value(key) == settled.value(key) {
                self.early
                    .put(key.clone(), Entry::unversioned(map.effective(key)));
            }
        }
        self.is_early_local = false;
    }
}

/// Returns all users, and the replicated directives that are not at their default. A default that
/// changes between releases therefore does not look like an edit.
pub(crate) fn values_of(config: &Config, users: &Users) -> Map {
    let directives = DIRECTIVES
        .iter()
        .filter(|it| is_replicated(it.name) && config.get(it.name) != it.default);
    let directives = directives.map(|it| (it.name.into(), config.get(it.name).into()));
    let users = users.iter().map(|it| (user_key(it.name()), it.describe()));
    let mut values = Map::default();
    for (key, value) in directives.chain(users) {
        values.put(key, Entry::unversioned(Some(value)));
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_founder_that_replicates_settings_publishes_its_early_changes() {
        let key = user_key(b"app");
        for (arrival, is_replicating, is_published) in [
            (Arrival::Founder, true, true),
            (Arrival::Founder, false, false),
            (Arrival::Undecided, true, false),
            (Arrival::Joiner, true, false),
        ] {
            let mut state = State::default();
            let entry = Entry::unversioned(Some(b"on".into()));
            state.early.put(key.clone(), entry);
            state.settle_early_changes(arrival, is_replicating);
            assert_eq!(state.map.get(&key).is_some(), is_published);
            assert_eq!(state.value(&key).unwrap(), b"on");
        }
    }
}
