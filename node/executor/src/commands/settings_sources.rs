//! Applies the [replicated map](crate::shared_settings) to this node, and reconciles it with the
//! configuration files.

use super::config::set_directives;
use crate::connection::Close;
use crate::executor::Executor;
use crate::sessions::access::Access;
use crate::shared_settings::{Entry, Feed, Map, Standing, State, Subject, node_login, values_of};
use holdfast_acl::{Consequences, PasswordHash};
use holdfast_config::{DIRECTIVES, Directive, is_replicated, lookup};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use tracing::{info, warn};

/// How long the other nodes still accept the previous password after `CONFIG SET requirepass`, so
/// that a script which sets it on each node in turn can log in.
const GRACE_MS: u64 = 60_000;

fn replicated_directive(key: &[u8]) -> Option<&'static Directive> {
    let id = lookup(std::str::from_utf8(key).ok()?)?;
    Some(&DIRECTIVES[id]).filter(|it| is_replicated(it.name))
}

fn is_open(rules: Option<&Vec<u8>>) -> bool {
    rules.is_some_and(|rules| rules.starts_with(b"on nopass "))
}

impl Executor {
    /// Applies the saved state, except where the configuration files were edited. Called at
    /// startup, before any client is accepted.
    pub(crate) fn restore_settings(&mut self, feed: Arc<Feed>, mut state: State) {
        self.shared_settings.feed = Some(feed);
        if state.node_key.is_empty() {
            let seeds = [(); 4].map(|()| format!("{:016x}", self.core.host.seed()));
            state.node_key = seeds.concat();
        }
        let files = values_of(&self.core.config, &self.access.users);
        let passwords = self.core.config.default_passwords();
        let is_refused = |it: &&str| {
            !it.is_empty()
                && self
                    .access
                    .users
                    .authenticate(b"default", it.as_bytes())
                    .is_none()
        };
        if passwords.iter().any(is_refused) {
            warn!(
                "'requirepass' does not admit clients, because a 'user default' line overrides it"
            );
        }
        if self.replicates_settings() {
            let is_witness = self.core.config.yes("witness");
            take_edits(&mut state, &files, is_witness, self.core.now.unix_ms());
        }
        state
            .early
            .retain(|key| state.files.value(key) == files.value(key));
        self.shared_settings.state = State { files, ..state };
        self.apply_all_settings();
        self.access.end_grace();
        self.publish_settings();
    }

    /// Merges another node's map.
    pub(crate) fn merge_settings(&mut self, map: Map) {
        let changed = self.shared_settings.state.map.merge(map);
        self.apply_settings(&changed);
        self.publish_settings();
    }

    pub(crate) fn set_settings_standing(&mut self, standing: Standing) {
        let shared = &mut self.shared_settings;
        // After `CLUSTER RESET`, the node must not carry these settings into another cluster.
        if self.core.settings.mode.is_cluster()
            && shared.standing.is_attached
            && !standing.is_attached
        {
            shared.state.leave_cluster();
        }
        shared.standing = standing;
        self.publish_settings();
    }

    /// Registers this node's key, admits the other nodes' keys, and hands the state to the control
    /// thread. A system without passwords or changes needs no keys, and keeps an empty map.
    pub(super) fn publish_settings(&mut self) {
        self.discard_superseded_edits();
        let is_replicating = self.replicates_settings();
        let shared = &mut self.shared_settings;
        shared
            .state
            .settle_early_changes(shared.standing.arrival, is_replicating);
        let map = &mut shared.state.map;
        let is_needed = !map.is_empty() || !self.access.needs_no_login();
        if is_replicating && is_needed && shared.standing.is_attached {
            let login = node_login(shared.standing.me).into_bytes();
            let value = Some(
                PasswordHash::of(shared.state.node_key.as_bytes())
                    .to_hex()
                    .into_bytes(),
            );
            if map.value(&login) != value.as_ref() {
                let version = self.core.now.unix_ms();
                map.put(
                    login,
                    Entry {
                        version,
                        value,
                        ..Entry::default()
                    },
                );
            }
        }
        let keys = map
            .node_keys()
            .filter_map(|(login, hash)| Some((login.clone(), PasswordHash::from_hex(hash)?)));
        self.access.set_node_keys(&self.core, keys.collect());
        shared.publish();
    }

    pub(super) fn apply_all_settings(&mut self) {
        let keys: Vec<_> = self.shared_settings.state.changed_keys().cloned().collect();
        self.apply_settings(&keys);
    }

    fn apply_settings(&mut self, keys: &[Vec<u8>]) {
        if !self.replicates_settings() || keys.is_empty() {
            return;
        }
        let mut consequences = Consequences::default();
        for key in keys {
            let Some(entry) = self.shared_settings.state.change(key).cloned() else {
                continue;
            };
            let applied = match Subject::of(key) {
                Subject::User(name) => self.apply_user(name, &entry, &mut consequences),
                Subject::Directive => self.apply_directive(key, &entry),
                Subject::Node => Ok(()),
            };
            if let Err(error) = applied {
                let key = String::from_utf8_lossy(key);
                warn!("Cannot apply the replicated setting '{key}' on this node: {error}");
            }
        }
        self.access
            .after_users_change(&mut self.core, None, &consequences);
    }

    fn apply_user(
        &mut self,
        name: &[u8],
        entry: &Entry,
        all: &mut Consequences,
    ) -> Result<(), String> {
        let (table, users) = (self.core.table, &mut self.access.users);
        let Some(rules) = &entry.value else {
            all.gone.extend(users.delete(name));
            return Ok(());
        };
        let passwords = users.default_user().passwords().to_vec();
        let is_new = users.find(name).is_none();
        let consequences = users.replace(table, name, rules);
        let consequences =
            consequences.map_err(|error| String::from_utf8_lossy(&error).into_owned())?;
        all.narrowed.extend(consequences.narrowed);
        if name == b"default" {
            let age_ms = self.core.now.unix_ms().saturating_sub(entry.version);
            if !entry.has_grace || age_ms >= GRACE_MS {
                self.access.end_grace();
            } else if passwords != users.default_user().passwords() {
                self.access
                    .begin_grace(passwords, self.core.now.mono_ms() + GRACE_MS - age_ms);
            }
        }
        let grace_ms = if entry.has_grace { GRACE_MS } else { 0 };
        if !is_new {
            self.close_late_logins(name, entry.version.saturating_add(grace_ms));
        }
        Ok(())
    }

    /// Closes the connections that could log in only because this node had missed a change of the
    /// user at `changed_ms`.
    fn close_late_logins(&mut self, name: &[u8], changed_ms: u64) {
        let Some((id, user)) = self.access.users.find(name) else {
            return;
        };
        let is_valid = |hash: &Option<PasswordHash>| {
            let is_current = hash.as_ref().is_none_or(|it| user.passwords().contains(it));
            user.is_enabled() && (user.needs_no_password() || is_current)
        };
        let is_late = |(hash, at_ms): &(_, u64)| *at_ms > changed_ms && !is_valid(hash);
        let clients = self.core.conns.iter().filter(|c| c.auth.user() == id);
        let late = clients.filter(|c| c.auth.login.as_deref().is_some_and(is_late));
        for client in late.map(|c| c.conn).collect::<Vec<_>>() {
            self.core.close_client(client, Close::Now);
        }
    }

    fn apply_directive(&mut self, key: &[u8], entry: &Entry) -> Result<(), String> {
        let name = replicated_directive(key)
            .ok_or("this version does not replicate it")?
            .name;
        let value = String::from_utf8_lossy(entry.value.as_deref().unwrap_or_default());
        if self.core.config.get(name) != value {
            set_directives(self, &[(name, &value)], false)?;
            info!("Applied the replicated setting {name} '{value}'");
        }
        Ok(())
    }

    /// Records what the files say about the keys that have just changed. Otherwise the next start
    /// would take an earlier edit for the latest change, and could restore a retired password.
    fn discard_superseded_edits(&mut self) {
        let published = self.shared_settings.feed.as_ref().map(|it| it.latest());
        let Some(published) = published.filter(|it| it.generation > 0) else {
            return;
        };
        let (old, new) = (&published.state, &self.shared_settings.state);
        let changed = new.changed_keys().filter(|key| {
            let is_relevant = || match Subject::of(key) {
                // Creating many users must not read the files for each one.
                Subject::User(_) => {
                    old.change(key).or(old.files.get(key)).is_some()
                        || new.change(key).is_some_and(|it| it.value.is_none())
                }
                Subject::Directive => true,
                Subject::Node => false,
            };
            old.change(key) != new.change(key) && is_relevant()
        });
        let changed: BTreeSet<Vec<u8>> = changed.cloned().collect();
        if !changed.is_empty()
            && let Some(values) = self.read_file_values()
        {
            self.note_file_values(&values, |key| changed.contains(key));
        }
    }

    /// Returns the values that a restart would read. Returns `None` if there are no files, or if
    /// one is invalid or cannot be read twice, such as a pipe.
    pub(super) fn read_file_values(&self) -> Option<Map> {
        let config = &self.core.config;
        let args = config.command_line();
        let main = args.first().filter(|it| !it.starts_with("--"));
        let mut paths = vec![
            config.get("requirepass-file"),
            config.get("primaryauth-file"),
        ];
        paths.extend(main.map(String::as_str));
        paths.retain(|path| !path.is_empty());
        let has_acl_file = !config.get("aclfile").is_empty();
        if paths.is_empty() && !has_acl_file || paths.iter().any(|it| !Path::new(it).is_file()) {
            return None;
        }
        let config = crate::config::from_args(args).ok()?;
        let mut access = Access::of(&config, self.core.table).ok()?;
        if has_acl_file {
            access.load_users(&self.core).ok()?;
        }
        Some(values_of(&config, &access.users))
    }

    /// Records that `aclfile` now has the current users.
    pub(super) fn note_users_file(&mut self) {
        let current = values_of(&self.core.config, &self.access.users);
        self.note_file_values(&current, |key| matches!(Subject::of(key), Subject::User(_)));
        self.publish_settings();
    }

    /// Records what `CONFIG REWRITE` has written, so that the next start does not take it for an
    /// edit. The configuration is read again, because arguments and includes override the file.
    /// `before` holds the files' values before the rewrite.
    pub(super) fn note_rewritten_file(&mut self, before: Option<&Map>) {
        self.shared_settings.unsaved_passwords.clear();
        if self.shared_settings.feed.is_some()
            && let Ok(config) = crate::config::from_args(self.core.config.command_line())
            && let Ok(access) = Access::of(&config, self.core.table)
        {
            let has_users = config.get("aclfile").is_empty();
            let written = values_of(&config, &access.users);
            let current = values_of(&self.core.config, &self.access.users);
            self.note_file_values(&written, |key| {
                (has_users || Subject::of(key) == Subject::Directive)
                    && match before {
                        Some(before) => before.value(key) != written.value(key),
                        None => written.value(key) == current.value(key),
                    }
            });
            self.publish_settings();
        }
    }

    fn note_file_values(&mut self, values: &Map, is_written: impl Fn(&[u8]) -> bool) {
        let shared = &mut self.shared_settings;
        if shared.feed.is_none() {
            return;
        }
        let files = &mut shared.state.files;
        let keys: BTreeSet<_> = files.keys().chain(values.keys()).cloned().collect();
        for key in keys.into_iter().filter(|key| is_written(key)) {
            let value = values.value(&key).cloned();
            files.put(
                key,
                Entry {
                    value,
                    ..Entry::default()
                },
            );
        }
        files.trim();
    }
}

/// Replaces the entries whose values in the configuration files have changed since they were read.
fn take_edits(state: &mut State, files: &Map, is_witness: bool, now_ms: u64) {
    let edited = state
        .map
        .keys()
        .filter(|key| state.files.value(key) != files.value(key));
    for key in edited.cloned().collect::<Vec<_>>() {
        let default = || Some(replicated_directive(&key)?.default.into());
        let (value, old) = (
            files.value(&key).cloned().or_else(default),
            state.map.value(&key),
        );
        // Starting one node without its password must not open all of them.
        if key == b"user default" && is_open(value.as_ref()) && !is_open(old) {
            warn!(
                "The configuration has no password, but the replicated one remains in force. To \
                 remove it, run ACL SETUSER default nopass"
            );
        } else if is_witness && key.starts_with(b"maxmemory") {
            // A limit that suits a node without data would make the data nodes evict theirs.
            let name = String::from_utf8_lossy(&key);
            info!("'{name}' was edited on a witness, which does not change the replicated value");
        } else if value.as_ref() != old {
            let name = String::from_utf8_lossy(&key);
            info!("'{name}' was edited in the configuration, and now applies to all nodes");
            state.map.put(
                key,
                Entry {
                    version: now_ms,
                    value,
                    ..Entry::default()
                },
            );
        }
    }
}
