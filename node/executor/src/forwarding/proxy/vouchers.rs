//! Vouchers, with which a restricted proxy proves to any node that a user has logged in through it.
//!
//! ```text
//! USER ISSUER TAG...        text, separated by spaces
//! ```
//!
//! A tag authenticates the proxy's user, the client's user and one of that user's password hashes.
//! Its key is the hash of the issuer's node key, which all nodes know and no restricted proxy does.
//! A voucher is therefore useless to other proxy users, and expires when the user or its passwords
//! are deleted. Primaries renew the vouchers of attached proxies when the users change, so logins
//! outlast a password rotation and the removal of the issuer.
//!
//! The two sites of a standby share no node keys. A paired shard therefore adds tags whose key
//! derives from that of the pairing.

use crate::acl::Access;
use crate::core::Core;
use crate::core::logins::Login;
use crate::settings::node_login;
use holdfast_acl::{PasswordHash, User};
use holdfast_ids::NodeId;

/// A voucher covers this many of the user's newest passwords.
const TAGS_MAX: usize = 8;
const PAIRED_TAGS_MAX: usize = 4;

fn key_of(access: &Access, node: NodeId) -> Option<[u8; 32]> {
    match access.shared_logins().of(node_login(node).as_bytes())? {
        Login::Passwords(hashes) => hashes.first().copied(),
        Login::Free => None,
    }
}

fn own_key(core: &Core, access: &Access) -> Option<(NodeId, [u8; 32])> {
    let me = core.shard.routing.as_deref()?.me;
    Some((me, key_of(access, me)?))
}

fn paired_tags(core: &Core, access: &Access, proxy: &User, user: &User) -> Vec<PasswordHash> {
    core.pairing().map_or_else(Vec::new, |it| {
        let key = PasswordHash::of(&[&b"voucher"[..], &it.terms.key.secret[..]].concat());
        tags(access, key.as_bytes(), proxy, user)
    })
}

/// Returns whether this node has shared a key with the others.
pub(crate) fn can_issue(core: &Core, access: &Access) -> bool {
    own_key(core, access).is_some()
}

fn tags(access: &Access, key: &[u8; 32], proxy: &User, user: &User) -> Vec<PasswordHash> {
    let deletion = access.users.last_deletion(user.name()).to_be_bytes();
    let tag = |secret: &[u8]| {
        let subject = PasswordHash::of(&[proxy.name(), user.name(), &deletion, secret].join(&b' '));
        // The input has a fixed length, which rules out length extension.
        PasswordHash::of(&[&key[..], subject.as_bytes()].concat())
    };
    match user.passwords() {
        [] if user.needs_no_password() => vec![tag(b"nopass")],
        [] => vec![tag(b"ldap")],
        all => all.iter().rev().map(|it| tag(it.as_bytes())).collect(),
    }
}

pub(super) fn issue(core: &Core, access: &Access, proxy: &User, user: &User) -> Option<Vec<u8>> {
    let (me, key) = own_key(core, access)?;
    let mut text = format!(" {me}");
    for tag in tags(access, &key, proxy, user).iter().take(TAGS_MAX) {
        text += &format!(" {}", tag.to_hex());
    }
    for tag in paired_tags(core, access, proxy, user)
        .iter()
        .take(PAIRED_TAGS_MAX)
    {
        text += &format!(" {}", tag.to_hex());
    }
    Some([user.name(), text.as_bytes()].concat())
}

/// Returns the name of the user that a voucher claims to be for.
pub(super) fn user_of(voucher: &[u8]) -> &[u8] {
    voucher.split(|it| *it == b' ').next().unwrap_or_default()
}

pub(super) fn is_valid(
    core: &Core,
    access: &Access,
    proxy: &User,
    user: &User,
    voucher: &[u8],
) -> bool {
    let mut words = voucher.split(|it| *it == b' ').skip(1);
    let mut valid = paired_tags(core, access, proxy, user);
    if let Some(key) = words
        .next()
        .and_then(|it| key_of(access, NodeId::parse(it)?))
    {
        valid.extend(tags(access, &key, proxy, user));
    }
    let mut shown = words
        .take(TAGS_MAX + PAIRED_TAGS_MAX)
        .filter_map(PasswordHash::from_hex);
    shown.any(|tag| valid.iter().any(|it| it.matches(&tag)))
}
