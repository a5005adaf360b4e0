//! Executes the commands that change users or directives, and records their results in the
//! [replicated map](crate::shared_settings).

use super::{acl, config};
use crate::connection::{Close, ConnId, State};
use crate::core::control::DeferredToken;
use crate::executor::Executor;
use crate::shared_settings::{
    Change, Entry, MAP_BYTES_MAX, Outcome, Subject, Verb, node_login, user_key, values_of,
};
use holdfast_acl::PasswordHash;
use holdfast_config::{DIRECTIVES, is_replicated, lookup};
use holdfast_resp::write;
use std::collections::BTreeSet;

/// How many different commands per user are recognized when they are repeated.
const COMMANDS_MAX: usize = 8;
/// Limits the commands that wait for the control thread. Their clients may have disconnected.
const WAITING_MAX: usize = 10_000;

/// Returns the main names of the directives in a `CONFIG SET` that apply to all nodes.
fn shared_directives(argv: &[&[u8]]) -> Vec<&'static str> {
    let ids = argv[2..]
        .iter()
        .step_by(2)
        .filter_map(|name| lookup(std::str::from_utf8(name).ok()?));
    let names = ids.map(|id| DIRECTIVES[id].name);
    names
        .filter(|name| is_replicated(name) || *name == "requirepass")
        .collect()
}

fn command_digest(argv: &[&[u8]]) -> u32 {
    let [a, b, c, d, ..] = *PasswordHash::of(&argv[2..].join(&b' ')).as_bytes();
    u32::from_le_bytes([a, b, c, d])
}

impl Executor {
    pub(super) fn replicates_settings(&self) -> bool {
        self.shared_settings.feed.is_some() && self.core.config.replicates_settings()
    }

    /// Handles a client's command. One that concerns all nodes goes through the control thread,
    /// except in a transaction, which cannot wait: its changes spread in the background.
    pub(super) fn change_settings(&mut self, id: ConnId, verb: Verb, argv: &[&[u8]]) {
        let is_shared = self.replicates_settings()
            && (verb != Verb::SetConfig || !shared_directives(argv).is_empty());
        let waits = is_shared && !self.core.is_executing_transaction();
        if let Some(feed) = self.shared_settings.feed.as_ref().filter(|_| waits) {
            if feed.waiting() >= WAITING_MAX {
                return self
                    .core
                    .reply_error(id, "TRYAGAIN Too many changes of settings are waiting");
            }
            let token = self.core.await_answer(id);
            let argv = argv.iter().map(|word| Box::from(*word)).collect();
            return feed.request(Change { token, verb, argv });
        }
        match self.run_change(id, verb, argv) {
            Ok(reply) => self.core.out(id).extend_from_slice(&reply),
            Err(error) => self.core.reply_error(id, &error),
        }
    }

    /// Executes a command that has waited for a quorum, unless its client has been closed.
    pub(crate) fn execute_change(&mut self, change: &Change) -> Outcome {
        let (id, mut outcome) = (change.token.conn, Outcome::default());
        if !self.awaits_change(change.token) {
            return outcome;
        }
        let close = self.core.conns[id].close;
        let argv: Vec<&[u8]> = change.argv.iter().map(|word| &word[..]).collect();
        match self.run_change(id, change.verb, &argv) {
            Ok(reply) => outcome.reply = reply,
            Err(error) => write::error(&mut outcome.reply, error.as_bytes()),
        }
        // A client that has deleted its own user stays connected until it has the reply.
        if let Some(c) = self.core.conns.get_mut(id)
            && c.close == Close::AfterReplies
        {
            (c.close, outcome.closes) = (close, true);
        }
        outcome
    }

    /// Replies to a command that went through the control thread.
    pub(crate) fn finish_change(&mut self, token: DeferredToken, outcome: &Outcome) {
        if outcome.closes && self.awaits_change(token) {
            self.core.close_client(token.conn, Close::AfterReplies);
        }
        self.on_deferred_reply(token.conn, token.seq, &outcome.reply);
    }

    fn awaits_change(&self, token: DeferredToken) -> bool {
        let client = self
            .core
            .conns
            .get(token.conn)
            .filter(|c| c.close != Close::Now);
        client.is_some_and(|c| matches!(c.state, State::Deferred(seq) if seq == token.seq))
    }

    fn run_change(&mut self, id: ConnId, verb: Verb, argv: &[&[u8]]) -> Result<Vec<u8>, String> {
        let mut reply = b"+OK\r\n".to_vec();
        match verb {
            Verb::SetUser => {
                self.check_room(argv)?;
                let (key, digest) = (user_key(argv[2]), command_digest(argv));
                let entry = self.shared_settings.state.map.get(&key);
                let is_repeated = entry.is_some_and(|it| it.commands.contains(&digest));
                acl::set_user(self, id, argv, is_repeated)?;
                self.record_user(argv[2], Some(digest), false);
            }
            Verb::DeleteUsers => {
                self.check_room(argv).or_else(|full| {
                    let exists = |name: &&[u8]| self.access.users.find(name).is_some();
                    argv[2..].iter().all(exists).then_some(()).ok_or(full)
                })?;
                reply.clear();
                write::int(&mut reply, acl::delete_users(self, id, &argv[2..])?);
                // A user that is unknown here may exist in another node's file.
                for name in &argv[2..] {
                    self.record_user(name, None, false);
                }
            }
            Verb::LoadUsers => self.load_and_record_users(id)?,
            Verb::SetConfig => self.set_and_record_directives(id, argv)?,
        }
        self.publish_settings();
        Ok(reply)
    }

    fn check_room(&self, argv: &[&[u8]]) -> Result<(), String> {
        let added: usize = argv.iter().map(|word| word.len()).sum();
        let state = &self.shared_settings.state;
        match self.replicates_settings()
            && state.map.bytes() + state.early.bytes() + added > MAP_BYTES_MAX
        {
            true => Err(format!(
                "ERR Replicated users and settings are limited to {MAP_BYTES_MAX} bytes"
            )),
            false => Ok(()),
        }
    }

    fn load_and_record_users(&mut self, id: ConnId) -> Result<(), String> {
        let before = values_of(&self.core.config, &self.access.users);
        acl::load_users(self, id)?;
        let after = values_of(&self.core.config, &self.access.users);
        for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
            if let Subject::User(name) = Subject::of(key)
                && before.value(key) != after.value(key)
            {
                self.record_user(name, None, false);
            }
        }
        self.note_users_file();
        Ok(())
    }

    fn set_and_record_directives(&mut self, id: ConnId, argv: &[&[u8]]) -> Result<(), String> {
        let (names, was_replicating) = (shared_directives(argv), self.replicates_settings());
        if !names.is_empty() {
            self.check_room(argv)?;
        }
        config::set_for_client(self, id, argv)?;
        for name in names {
            if name == "requirepass" {
                self.record_user(b"default", None, true);
            } else {
                let value = Some(self.core.config.get(name).into());
                self.record_setting(
                    name.into(),
                    Entry {
                        value,
                        ..Entry::default()
                    },
                );
            }
        }
        if !was_replicating {
            self.apply_all_settings();
        }
        Ok(())
    }

    /// Records the current rules of a user, or its deletion.
    fn record_user(&mut self, name: &[u8], command: Option<u32>, has_grace: bool) {
        if name == b"default" {
            self.access.end_grace();
        }
        if !self.replicates_settings() {
            return;
        }
        let key = user_key(name);
        let value = self.access.users.find(name).map(|(_, it)| it.describe());
        let old = self
            .shared_settings
            .state
            .map
            .get(&key)
            .filter(|_| value.is_some());
        let earlier = old
            .iter()
            .flat_map(|it| &it.commands)
            .copied()
            .filter(|it| Some(*it) != command);
        let commands = command
            .into_iter()
            .chain(earlier)
            .take(COMMANDS_MAX)
            .collect();
        self.record_setting(
            key,
            Entry {
                version: 0,
                value,
                has_grace,
                commands,
            },
        );
        self.revoke_removed_nodes();
    }

    /// Revokes the keys of nodes that have left, so that a new password also locks those out. A
    /// node that is revoked by mistake registers its key again.
    fn revoke_removed_nodes(&mut self) {
        let (map, standing) = (
            &self.shared_settings.state.map,
            &self.shared_settings.standing,
        );
        let known = standing.others.iter().chain([&standing.me]);
        let known: BTreeSet<Vec<u8>> = known.map(|node| node_login(*node).into()).collect();
        let removed = map
            .node_keys()
            .map(|(login, _)| login)
            .filter(|login| !known.contains(*login));
        for login in removed.cloned().collect::<Vec<_>>() {
            self.record_setting(login, Entry::default());
        }
    }

    /// Adds a local change to the map. A node that has not joined yet must not override the system:
    /// its changes get the lowest version, and in a cluster they are kept out of the map.
    fn record_setting(&mut self, key: Vec<u8>, mut entry: Entry) {
        let is_attached = self.shared_settings.standing.is_attached;
        if is_attached {
            entry.version = self.core.now.unix_ms();
        }
        if self.replicates_settings() {
            let state = &mut self.shared_settings.state;
            match is_attached || self.core.settings.mode.is_durable_server() {
                true => state.map.put(key, entry),
                false => state.early.put(key, entry),
            }
        }
    }
}
