//! Which logins may open links to this node, and how far it trusts them.

use crate::acl::{Access, may_run};
use crate::connection::ConnId;
use crate::core::Core;
use crate::executor::Executor;
use holdfast_acl::{Cursor, User, is_name};
use holdfast_raft_log::{Admission, PasswordHash, password_hash};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// What a proxy may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// It receives the password hashes, and may name any user.
    Full,
    /// It may act only as the users that have [logged in](super::proxy::logins) through it.
    Restricted,
}

impl Trust {
    /// Returns the trust in a proxy that logs in as `user`, or `None` if that is not permitted.
    pub fn of(core: &Core, user: &User) -> Option<Trust> {
        let trust = match may_run(core, user, 0, &[b"PSYNC", b"?", b"-1"]) {
            true => Trust::Full,
            false => Trust::Restricted,
        };
        (user.is_enabled() && may_run(core, user, 0, &[b"HOLDFAST", b"NODES"])).then_some(trust)
    }
}

#[derive(Debug, Default)]
struct Table {
    /// How far `proxies` and `administrators` have followed the users.
    cursor: Cursor,
    /// The users that may run a proxy.
    proxies: BTreeMap<Box<[u8]>, (Trust, Admission)>,
    /// The users that can give themselves any permission.
    administrators: BTreeSet<Box<[u8]>>,
    /// `primaryuser`.
    own_user: String,
    is_durable: bool,
    is_protected: bool,
}

/// Tells the control thread which handshakes to accept. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Gate(Arc<Mutex<Table>>);

fn name_of(user: &str) -> &[u8] {
    match user {
        "" => b"default",
        user => user.as_bytes(),
    }
}

impl Gate {
    /// Precedes the node's cluster address in the `NOAUTH` reply to `HOLDFAST NODES`.
    pub const ADDRESS: &str = "Cluster address: ";
    /// Precedes [`Gate::ADDRESS`] if the node may not know a valid login yet.
    pub const FETCHING_USERS: &str = "Fetching users. ";

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Follows the users and the configuration. Called periodically.
    pub(crate) fn update(&self, core: &Core, access: &Access) {
        let mut table = self.lock();
        (core.config.get("primaryuser")).clone_into(&mut table.own_user);
        table.is_durable = core.settings.mode.is_durable();
        table.is_protected = core.settings.protected_mode;
        let changes = access.users.changes(&mut table.cursor);
        if changes.is_reset {
            table.proxies.clear();
            table.administrators.clear();
        }
        let admission = |user: &User| match user.needs_no_password() {
            true => Admission::Open,
            false => Admission::Passwords(user.passwords().iter().map(|p| *p.as_bytes()).collect()),
        };
        for name in changes.names {
            let user = access.users.find(name).map(|it| it.1);
            match user.and_then(|it| Some((Trust::of(core, it)?, admission(it)))) {
                Some(proxy) => table.proxies.insert(name.into(), proxy),
                None => table.proxies.remove(name),
            };
            match user.is_some_and(|it| may_run(core, it, 0, &[b"ACL", b"SETUSER"])) {
                true => table.administrators.insert(name.into()),
                false => table.administrators.remove(name),
            };
        }
    }

    /// Returns the requirements for a restricted proxy to log in as `user`.
    pub fn proxy_admission(&self, user: &str, from: IpAddr) -> Admission {
        let table = self.lock();
        let proxy = table.proxies.get(name_of(user));
        match proxy.filter(|it| it.0 == Trust::Restricted).map(|it| &it.1) {
            Some(Admission::Open) if table.is_protected && !from.to_canonical().is_loopback() => {
                Admission::Protected
            }
            Some(admission) => admission.clone(),
            None => Admission::Passwords(Vec::new()),
        }
    }

    /// Returns the password hashes with which any kind of proxy can log in as `user`. A user that
    /// needs no password has the empty one.
    pub fn proxy_passwords(&self, user: &str) -> Vec<PasswordHash> {
        match self.lock().proxies.get(name_of(user)) {
            Some((_, Admission::Passwords(hashes))) => hashes.clone(),
            Some(_) => vec![password_hash(b"")],
            None => Vec::new(),
        }
    }

    /// Returns whether a login that may replicate also counts as a node of the cluster, and so may
    /// run commands in the names of other users.
    ///
    /// On a durable node every such login does, because it can join the shard. A plain node accepts
    /// the user that it logs in as itself, node keys, and users that could become anyone anyway.
    pub fn is_node(&self, user: &str) -> bool {
        let (table, user) = (self.lock(), name_of(user));
        table.is_durable
            || user == name_of(&table.own_user)
            || !is_name(user)
            || table.administrators.contains(user)
    }
}

impl Executor {
    /// Returns the gate, which is up to date.
    pub fn gate(&self) -> Gate {
        self.forwarding.gate.update(&self.core, &self.access);
        self.forwarding.gate.clone()
    }

    /// Returns whether a proxy that has logged in on this connection is a restricted one.
    pub fn is_restricted_proxy(&self, id: ConnId) -> bool {
        let user = (self.core.conns.get(id)).and_then(|c| self.access.users.get(c.auth.user()));
        user.is_some_and(|it| Trust::of(&self.core, it) == Some(Trust::Restricted))
    }
}
