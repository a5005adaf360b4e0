//! A node's record of the logins on a proxy's link: the proxy's own, and those of its clients.
//!
//! A proxy without `+psync` is *restricted*. It receives no password hashes, so it asks a primary
//! to verify each login, and gets a [voucher](super::vouchers) that it presents on all its links.
//! A link may act only as the users that were proven on it, and those that need no password.

use super::vouchers;
use super::wire::{self, Type};
use crate::acl::Access;
use crate::connection::ConnId;
use crate::connection::directory::{Inquiry, PASSWORD_BYTES_MAX, Verdict};
use crate::connection::forwarded_client::LinkId;
use crate::core::Core;
use crate::forwarding::frames::Invalid;
use crate::forwarding::link_auth::Trust;
use crate::forwarding::links::Forwarding;
use bytes::Buf;
use holdfast_acl::{Changes, PasswordHash, User, UserId};
use std::collections::{BTreeMap, BTreeSet};

/// Limits on the vouchers that are kept for another attempt.
const UNVERIFIED_MAX: usize = 4096;
const UNVERIFIED_BYTES_MAX: usize = 1024;

/// The user and whether the LDAP directory has accepted it, or the reason for the failure.
type Outcome = Result<(UserId, bool), Verdict>;

#[derive(Debug)]
pub(crate) struct ProxyLogin {
    user: UserId,
    password: PasswordHash,
    /// The users that have logged in through the proxy. A deleted user's ID is never reused.
    pub(super) clients: BTreeSet<UserId>,
    /// Vouchers that may become valid when this node has the issuer's users and key, by user name.
    unverified: BTreeMap<Box<[u8]>, Box<[u8]>>,
    /// The logins that the LDAP directory is verifying, with their request numbers.
    inquiries: Vec<(u64, UserId, Inquiry)>,
    /// The decided logins, with their request numbers.
    decided: Vec<(u64, Outcome)>,
}

impl ProxyLogin {
    /// Returns the login for a greeting's credentials, if they are valid on this link.
    pub fn new(
        (core, access): (&Core, &Access),
        link: LinkId,
        (name, password): (&[u8], &[u8]),
    ) -> Option<ProxyLogin> {
        let login = ProxyLogin {
            password: PasswordHash::of(password),
            user: access.users.find(name)?.0,
            clients: BTreeSet::new(),
            unverified: BTreeMap::new(),
            inquiries: Vec::new(),
            decided: Vec::new(),
        };
        Some(login).filter(|it| it.is_valid(core, access, link))
    }

    /// A link is also invalid if its user has gained `+psync`, so that a proxy's links are all of
    /// one kind.
    fn is_valid(&self, core: &Core, access: &Access, link: LinkId) -> bool {
        let trust = match link.is_restricted() {
            true => Trust::Restricted,
            false => Trust::Full,
        };
        let user = access.users.get(self.user);
        user.is_some_and(|it| it.accepts(&self.password) && Trust::of(core, it) == Some(trust))
            && (trust == Trust::Full || core.finalized.reaches_1_0())
    }

    /// Returns the users as which a restricted proxy may act.
    pub fn users<'a>(&self, access: &'a Access) -> Vec<&'a User> {
        let proven = self.clients.iter().filter_map(|id| access.users.get(*id));
        proven.chain(access.users.open()).collect()
    }

    pub fn on_voucher(&mut self, core: &Core, access: &Access, voucher: &[u8]) {
        let name = vouchers::user_of(voucher);
        let users = access.users.get(self.user).zip(access.users.find(name));
        match users {
            Some((proxy, (id, user))) if vouchers::is_valid(core, access, proxy, user, voucher) => {
                self.clients.insert(id);
                self.unverified.remove(name);
            }
            _ if self.unverified.len() < UNVERIFIED_MAX
                && voucher.len() <= UNVERIFIED_BYTES_MAX =>
            {
                self.unverified.insert(name.into(), voucher.into());
            }
            _ => {}
        }
    }

    pub fn retry_vouchers(&mut self, core: &Core, access: &Access) {
        for voucher in std::mem::take(&mut self.unverified).into_values() {
            self.on_voucher(core, access, &voucher);
        }
    }

    /// Verifies a client's login, or starts to.
    pub fn on_login(
        &mut self,
        core: &Core,
        access: &Access,
        mut body: &[u8],
    ) -> Result<(), Invalid> {
        let (number, (name, password)) = (body.try_get_u64_le()?, wire::credentials(body)?);
        if let Some(user) = access.users.authenticate(name, password) {
            self.decided.push((number, Ok((user, false))));
        } else if let Some(directory) = &access.directory
            && let Some(user) = access.directory_user(core, name)
            && password.len() <= PASSWORD_BYTES_MAX
        {
            // No local connection waits, but the verdict's notification starts a turn.
            let verdict = directory.verify(ConnId::SCRIPT, name, password);
            let inquiry = Inquiry::new(user, password, verdict);
            self.inquiries.push((number, user, inquiry));
        } else {
            self.decided.push((number, Err(Verdict::Refused)));
        }
        Ok(())
    }

    fn voucher_for(&self, core: &Core, access: &Access, user: UserId) -> Option<Vec<u8>> {
        let users = &access.users;
        vouchers::issue(core, access, users.get(self.user)?, users.get(user)?)
    }

    /// Appends a new voucher for each changed user that has logged in, and the bare names of the
    /// unproven users that the proxy has presented.
    pub fn put_vouchers(&self, core: &Core, access: &Access, changes: &Changes, out: &mut Vec<u8>) {
        let changed = changes.names.iter().filter_map(|it| access.users.find(it));
        let proven = changed.filter(|it| self.clients.contains(&it.0));
        for voucher in proven.filter_map(|it| self.voucher_for(core, access, it.0)) {
            wire::put(out, Type::Voucher, &voucher);
        }
        for name in self.unverified.keys() {
            if !(access.users.find(name)).is_some_and(|it| self.clients.contains(&it.0)) {
                wire::put(out, Type::Voucher, name);
            }
        }
    }

    /// Appends the verdicts that have been reached.
    pub fn put_verdicts(&mut self, core: &Core, access: &Access, out: &mut Vec<u8>) {
        self.inquiries.retain_mut(|(number, user, inquiry)| {
            let result = inquiry.poll().map(|verdict| match verdict {
                Verdict::Accepted => Ok((*user, true)),
                failure => Err(failure),
            });
            self.decided.extend(result.map(|it| (*number, it)));
            result.is_none()
        });
        for (number, result) in std::mem::take(&mut self.decided) {
            let voucher = result.and_then(|(id, is_by_directory)| {
                // The user may have changed since the request.
                let user = access.users.get(id).filter(|it| it.is_enabled());
                user.ok_or(Verdict::Refused)?;
                let voucher = (self.voucher_for(core, access, id)).ok_or(Verdict::Unavailable)?;
                self.clients.insert(id);
                Ok((voucher, is_by_directory))
            });
            wire::put_verdict(out, number, &voucher);
        }
    }
}

/// The login of a proxy of an earlier release, which does not name its user. It is one of those
/// that were valid when the link was opened, so the link is closed if any of them is revoked. The
/// proxy must then log in again.
#[derive(Debug)]
pub(crate) struct UnnamedLogin(Vec<(UserId, PasswordHash)>);

impl UnnamedLogin {
    pub fn new(core: &Core, access: &Access) -> UnnamedLogin {
        let mut logins = Vec::new();
        let users = access.users.iter();
        for user in users.filter(|it| Trust::of(core, it) == Some(Trust::Full)) {
            let id = access.users.find(user.name()).map(|it| it.0);
            let empty = user.needs_no_password().then(|| PasswordHash::of(b""));
            let passwords = user.passwords().iter().cloned().chain(empty);
            logins.extend(passwords.filter_map(|it| Some((id?, it))));
        }
        UnnamedLogin(logins)
    }

    fn is_valid(&self, core: &Core, access: &Access) -> bool {
        self.0.iter().all(|(id, password)| {
            let user = access.users.get(*id);
            user.is_some_and(|it| it.accepts(password) && Trust::of(core, it) == Some(Trust::Full))
        })
    }
}

fn is_open(user: &User) -> bool {
    user.is_enabled() && user.needs_no_password()
}

impl Forwarding {
    /// Returns whether the other end of an accepted link may act as the user `name`.
    pub(crate) fn may_name(&self, access: &Access, link: LinkId, name: &[u8]) -> bool {
        if !link.is_restricted() {
            return true;
        }
        let login = self.ports.get(&link).and_then(|it| it.login.as_deref());
        let found = login.zip(access.users.find(name));
        found.is_some_and(|(login, (id, user))| login.clients.contains(&id) || is_open(user))
    }

    /// If the users have changed, returns the links of the proxies whose login was revoked. They
    /// are detached at once, so that they do not receive the new users.
    pub(crate) fn review_proxy_logins(&mut self, core: &Core, access: &Access) -> Vec<LinkId> {
        let (proxies, mut revoked) = (&mut self.peers.proxies, Vec::new());
        if std::mem::replace(&mut proxies.reviewed_version, access.version()) == access.version() {
            return revoked;
        }
        for (link, port) in &mut self.ports {
            let is_valid = match &port.login {
                Some(login) => login.is_valid(core, access, *link),
                None => (proxies.unnamed.get(link)).is_none_or(|it| it.is_valid(core, access)),
            };
            if !is_valid {
                proxies.detach(*link);
                revoked.push(*link);
            }
            if let Some(login) = &mut port.login {
                login.clients.retain(|it| access.users.get(*it).is_some());
                login.retry_vouchers(core, access);
            }
        }
        revoked
    }
}
