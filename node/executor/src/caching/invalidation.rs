//! Invalidation messages for client-side caching.

use crate::connection::output::HeldKind;
use crate::connection::text::Text;
use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::journal::JournalPos;
use holdfast_engine::Blobs;
use holdfast_resp::{Proto, write};
use std::collections::BTreeSet;
use std::ops::Bound;

/// The channel on which RESP2 clients receive invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// The keys in an invalidation message.
#[derive(Clone, Copy)]
pub(crate) enum Keys<'a> {
    All,
    One(&'a Text<'a>),
    /// An encoded RESP array, without its final CRLF.
    Several(&'a Text<'a>),
}

impl Keys<'_> {
    fn write(self, out: &mut Vec<u8>, blobs: &mut Blobs, proto: Proto) {
        match self {
            Keys::All => write::null(out, proto),
            Keys::One(key) => {
                write::array(out, 1);
                write::bulk_len(out, key.len());
                key.write_line(out, blobs);
            }
            Keys::Several(keys) => keys.write_line(out, blobs),
        }
    }
}

/// Resets `CLIENT CACHING`, which applies only to the command that has just finished.
pub(crate) fn end_caching_choice(core: &mut Core, id: ConnId) {
    if let Some(tracking) = core.conns.get_mut(id).and_then(|c| c.tracking.as_mut()) {
        tracking.caching = false;
    }
}

/// Returns what an invalidation must wait for before it is sent: the commit of all writes executed
/// so far. Returns position 0 if nothing is uncommitted.
pub(crate) fn behind_effects(core: &Core) -> (JournalPos, HeldKind) {
    if core.shard.gated && !core.follows_log() {
        let last = JournalPos(core.shard.journal.position().0 + core.fx.len() as u64);
        if last > core.shard.journal.durable() {
            return (last, HeldKind::Invalidation);
        }
    }
    (JournalPos(0), HeldKind::Free)
}

/// Records that `key` has changed, or all keys if `None`, for a caching client whose reads are
/// forwarded to another node. A read that is in flight may still return the old value, so the key
/// is invalidated again after its reply.
pub(crate) fn note_stale(core: &mut Core, id: ConnId, key: Option<&[u8]>) {
    if let Some(c) = core.conns.get_mut(id) {
        c.note_stale(key);
    }
}

/// Invalidates `keys` again after the forwarded replies have arrived. An empty set invalidates all
/// keys.
pub(crate) fn forget_stale(core: &mut Core, id: ConnId, keys: &BTreeSet<Box<[u8]>>) {
    let free = (JournalPos(0), HeldKind::Free);
    if keys.is_empty() {
        send_invalidation(core, id, Keys::All, free);
    }
    let tracking = core.conns.get(id).and_then(|c| c.tracking.as_ref());
    if let Some(prefixes) = tracking.and_then(|it| it.prefixes.as_ref()) {
        // Broadcast mode has one message per prefix. A client's prefixes do not overlap.
        let prefix = |key: &[u8]| {
            let upto = (Bound::Unbounded, Bound::Included(key));
            prefixes.range::<[u8], _>(upto).next_back()
        };
        let keys: Vec<&[u8]> = keys.iter().map(|key| &**key).collect();
        let groups = keys.chunk_by(|a, b| prefix(a) == prefix(b));
        for group in groups.map(encode_keys).collect::<Vec<_>>() {
            send_invalidation(core, id, Keys::Several(&group), free);
        }
        return;
    }
    for key in keys {
        let key = Text::of_argument(key, &core.engine);
        send_invalidation(core, id, Keys::One(&key), free);
    }
}

/// Encodes keys for [`Keys::Several`].
pub(super) fn encode_keys(keys: &[&[u8]]) -> Text<'static> {
    let mut list = Vec::new();
    write::command(&mut list, keys);
    list.truncate(list.len() - 2);
    Text::new(list)
}

pub(crate) fn send_invalidation(
    core: &mut Core,
    id: ConnId,
    keys: Keys<'_>,
    behind: (JournalPos, HeldKind),
) {
    let Some(c) = core.conns.get_mut(id) else {
        return;
    };
    let Some(tracking) = &mut c.tracking else {
        return;
    };
    let (mut to, redirect) = (id, tracking.redirect);
    if let Some((client, other)) = redirect {
        let proto = c.proto;
        let there = core.conns.get(other);
        if there.is_none_or(|c| c.close != Close::Open) {
            if let Some(tracking) = core.conns.get_mut(id).and_then(|c| c.tracking.as_mut()) {
                tracking.broken = true;
            }
            if proto == Proto::Resp3 {
                core.push_with(id, behind, |out, _, proto| {
                    write::push(out, proto, 2);
                    write::bulk(out, b"tracking-redir-broken");
                    write::int(out, client as i64);
                });
            }
            return;
        }
        to = other;
    }
    let Some(c) = core.conns.get(to) else {
        return;
    };
    if c.proto == Proto::Resp3 {
        core.push_with(to, behind, |out, blobs, proto| {
            write::push(out, proto, 2);
            write::bulk(out, b"invalidate");
            keys.write(out, blobs, proto);
        });
    } else if redirect.is_some() && c.is_subscriber() {
        core.push_with(to, behind, |out, blobs, proto| {
            write::push(out, proto, 3);
            write::bulk(out, b"message");
            write::bulk(out, CHANNEL);
            keys.write(out, blobs, proto);
        });
    }
}
