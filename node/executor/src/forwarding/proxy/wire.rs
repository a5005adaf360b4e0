//! The messages between a proxy and a node. Each is the payload of a [`Kind::Proxy`] frame, and
//! starts with its [`Type`]. Numbers are little-endian. Unknown types are skipped.

use crate::connection::ConnId;
use crate::connection::auth::Login;
use crate::connection::directory::Verdict;
use crate::forwarding::frames::{self, Invalid, Kind, NO_CLIENT, put_sized, take_sized, wire_enum};
use bytes::{Buf, BufMut};
use holdfast_ids::{NodeId, SlotSet};
use holdfast_raft_log::Credentials;

wire_enum! {
    pub(crate) enum Type {
        /// To the node, first on every link: the ID that the proxy expects it to have, and the
        /// proxy's [`credentials`], which earlier versions omit and ignore.
        Greeting = 1,
        /// To the node: makes this a feed link, with these [`Wishes`].
        Attach = 2,
        /// To the node: a [subscriber count](crate::forwarding::subscribers).
        Subscribers = 3,
        /// To the node: a number (8 bytes), which it returns after it has sent its current state.
        Sync = 4,
        /// From the node: a [`Lead`], or nothing if the node is not a primary.
        Lead = 5,
        /// From a primary: its users, in the format of an ACL file.
        Users = 6,
        /// From the node: a [published](crate::forwarding::published) message or a keyspace event.
        Published = 7,
        /// From a primary: a key that has changed.
        Changed = 8,
        /// From a primary: any key may have changed. A byte follows unless the cause is a flush.
        AllChanged = 9,
        /// From a primary: the values of the [`MIRRORED`] directives, as `name value` lines.
        Directives = 10,
        /// From a primary to a [restricted](super::logins) proxy: like `Users`, without passwords.
        Rules = 11,
        /// To a primary: a request number (8 bytes) and a client's [`credentials`].
        Login = 12,
        /// The answer to `Login`: its number, and one byte. That is 1 for a refusal, and 2 if the
        /// node cannot decide. A voucher follows 0, or 3 if the LDAP directory has accepted the
        /// password.
        Verdict = 13,
        /// Both directions: a [voucher](super::vouchers). From a primary, a bare user name means
        /// that the user's voucher is invalid.
        Voucher = 14,
        /// Both directions: a [`Login`] and its user's name. A primary answers only if such logins
        /// have been revoked, with the time of the revocation.
        Review = 15,
        /// From a primary: a [client](frames::put_client) of this proxy, and a key that it has
        /// changed.
        ChangedBy = 16,
        /// From the node: like `Published` without the text, for a message that it has dropped.
        Dropped = 17,
        /// From the node: its [`Progress`].
        Progress = 18,
        /// From the node: one line of `MONITOR` output.
        Monitored = 19,
        /// From a primary, on the link of a client's session and ahead of its reply: the same as
        /// `ChangedBy`. It concerns only that client, and `ChangedBy` all others.
        OwnChange = 20,
        /// To a primary: a [denial](super::denials) for its `ACL LOG`.
        Denial = 21,
        /// From the node: 1 while a script or `CLIENT PAUSE ALL` stalls its clients, then 0.
        Stalled = 22,
        /// From the node: 1 if it is a replica that [serves reads](super::replicas) (1 byte), and
        /// its `availability-zone`.
        Reads = 23,
        /// From a primary: its [`rename-command` directives](super::renames).
        Renames = 24,
        /// From a primary, if the proxy's [`Wishes`] allow it: the [users](super::users) that have
        /// changed since its last message about them.
        ChangedUsers = 25,
        /// To the node, at the start of every link: the proxy knows both [sites](super::sites).
        FollowsSource = 26,
        /// To such a proxy, before `Lead`: the primary's role. If unpaired, 1 if it has data, or 0.
        SiteRole = 27,
    }
}

/// The directives that a proxy takes from the primary, because they affect commands and checks that
/// it executes itself.
pub(crate) const MIRRORED: [&str; 8] = [
    "timeout",
    "tracking-table-max-keys",
    "protected-mode",
    "proto-max-bulk-len",
    "client-query-buffer-limit",
    "client-output-buffer-limit",
    "extended-redis-compatibility",
    "reported-redis-version",
];

/// Appends a message whose body is written by `write`.
pub(crate) fn put_with(out: &mut Vec<u8>, of: Type, write: impl FnOnce(&mut Vec<u8>)) {
    frames::put(out, Kind::Proxy, NO_CLIENT, |out| {
        out.push(of as u8);
        write(out);
    });
}

pub(crate) fn put(out: &mut Vec<u8>, of: Type, body: &[u8]) {
    put_with(out, of, |out| out.extend_from_slice(body));
}

/// Splits a message into its type and body. Returns `None` if the type is unknown.
pub(crate) fn open(payload: &[u8]) -> Option<(Type, &[u8])> {
    let (code, body) = payload.split_first()?;
    Some((Type::from_code(*code)?, body))
}

/// Returns the bytes with which a proxy starts each link to `node`.
pub fn greeting(node: NodeId, login: &Credentials) -> Vec<u8> {
    let name = Some(&login.user[..]).filter(|it| !it.is_empty());
    let name = name.unwrap_or("default").as_bytes();
    let mut out = Vec::new();
    put_with(&mut out, Type::Greeting, |out| {
        out.extend_from_slice(&node.0);
        put_credentials(out, name, login.password.as_bytes());
    });
    out
}

pub(crate) fn put_change(out: &mut Vec<u8>, of: Type, by: ConnId, key: &[u8]) {
    put_with(out, of, |out| {
        frames::put_client(out, by);
        out.extend_from_slice(key);
    });
}

pub(crate) fn put_credentials(out: &mut Vec<u8>, name: &[u8], password: &[u8]) {
    put_sized(out, name);
    out.extend_from_slice(password);
}

/// Decodes the length of a user name (4 bytes), the name, and a password.
pub(crate) fn credentials(mut body: &[u8]) -> Result<(&[u8], &[u8]), Invalid> {
    Ok((take_sized(&mut body)?, body))
}

/// The result of a client's login: a voucher and whether the LDAP directory has accepted the
/// password, or why there is none.
pub(crate) type Decision = Result<(Vec<u8>, bool), Verdict>;

pub(crate) fn put_verdict(out: &mut Vec<u8>, number: u64, decision: &Decision) {
    put_with(out, Type::Verdict, |out| {
        out.put_u64_le(number);
        match decision {
            Ok((voucher, false)) => out.extend([0].iter().chain(voucher)),
            Ok((voucher, true)) => out.extend([3].iter().chain(voucher)),
            Err(Verdict::Refused) => out.push(1),
            Err(_) => out.push(2),
        }
    });
}

pub(crate) fn verdict(mut body: &[u8]) -> Result<(u64, Decision), Invalid> {
    let number = body.try_get_u64_le()?;
    Ok(match body.try_get_u8()? {
        code @ (0 | 3) => (number, Ok((body.to_vec(), code == 3))),
        1 => (number, Err(Verdict::Refused)),
        _ => (number, Err(Verdict::Unavailable)),
    })
}

pub(crate) fn put_review(out: &mut Vec<u8>, name: &[u8], login: &Login) {
    put_with(out, Type::Review, |out| {
        Login::encode(Some(login), out);
        out.extend_from_slice(name);
    });
}

/// What a proxy wants from a node, in addition to messages.
///
/// ```text
/// 1 for changed keys (1 byte) | 1 for `MONITOR` lines (1 byte) | the proxy's ID (8 bytes)
/// | 1 for `ChangedUsers` (1 byte)
/// ```
///
/// Earlier versions send only the first field, or the first three.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wishes {
    pub tracks_keys: bool,
    pub monitors: bool,
    pub proxy: u64,
    pub takes_changed_users: bool,
}

impl Wishes {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend([u8::from(self.tracks_keys), u8::from(self.monitors)]);
        out.put_u64_le(self.proxy);
        out.push(self.takes_changed_users.into());
    }

    pub fn decode(mut body: &[u8]) -> Wishes {
        Wishes {
            tracks_keys: body.try_get_u8().is_ok_and(|it| it == 1),
            monitors: body.try_get_u8().is_ok_and(|it| it == 1),
            proxy: frames::number(body),
            takes_changed_users: body.get(8) == Some(&1),
        }
    }
}

/// How much a node has published. It follows the messages on a link, so a proxy that reconnects can
/// tell whether it has missed any. Each field has 8 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The Unix time at which the process started.
    pub started_ms: u64,
    pub term: u64,
    /// Grows with each message, and with each write that may cause a keyspace event.
    pub published: u64,
}

impl Progress {
    /// Whether messages were published since `earlier`, without a restart or failover in between.
    pub fn is_ahead_of(&self, earlier: &Progress) -> bool {
        (self.started_ms, self.term) == (earlier.started_ms, earlier.term)
            && self.published > earlier.published
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        for field in [self.started_ms, self.term, self.published] {
            out.put_u64_le(field);
        }
    }

    pub fn decode(mut body: &[u8]) -> Result<Progress, Invalid> {
        Ok(Progress {
            started_ms: body.try_get_u64_le()?,
            term: body.try_get_u64_le()?,
            published: body.try_get_u64_le()?,
        })
    }
}

/// A node's report that it is the primary of its shard.
///
/// ```text
/// term (8 bytes) | databases (2 bytes) | 1 in a cluster (1 byte) | bitmap of slots (2048 bytes)
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lead {
    pub term: u64,
    pub databases: u16,
    pub is_cluster: bool,
    pub slots: SlotSet,
}

impl Lead {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.term);
        out.put_u16_le(self.databases);
        out.push(self.is_cluster.into());
        self.slots.write_bitmap(out);
    }

    pub fn decode(mut body: &[u8]) -> Result<Lead, Invalid> {
        Ok(Lead {
            term: body.try_get_u64_le()?,
            databases: body.try_get_u16_le()?,
            is_cluster: body.try_get_u8()? == 1,
            slots: SlotSet::from_bitmap(body.first_chunk().ok_or(Invalid)?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wishes_extend_the_flag_of_earlier_versions() {
        let wishes = Wishes {
            takes_changed_users: true,
            tracks_keys: true,
            monitors: true,
            proxy: 7,
        };
        let mut bytes = Vec::new();
        wishes.encode(&mut bytes);
        assert_eq!(bytes, [1, 1, 7, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert!(!Wishes::decode(&bytes[..10]).takes_changed_users);
        assert_eq!(Wishes::decode(&bytes), wishes);
        let earlier = Wishes::decode(&[1]);
        assert!(earlier.tracks_keys && !earlier.monitors);
    }

    #[test]
    fn lead_has_a_stable_encoding() {
        let lead = Lead {
            term: 7,
            databases: 16,
            is_cluster: true,
            slots: SlotSet::from_ranges([(0, 2)]),
        };
        let mut bytes = Vec::new();
        lead.encode(&mut bytes);
        assert_eq!(bytes[..13], [7, 0, 0, 0, 0, 0, 0, 0, 16, 0, 1, 7, 0]);
        assert_eq!(Lead::decode(&bytes[..bytes.len() - 1]), Err(Invalid));
        // A later version may append fields.
        bytes.push(1);
        assert_eq!(Lead::decode(&bytes), Ok(lead));
    }
}
