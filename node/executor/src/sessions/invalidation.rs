//! Messages that tell a client to forget keys that it has cached.

use crate::connection::output::HeldKind;
use crate::connection::text::Text;
use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::journal::JournalPos;
use holdfast_engine::Blobs;
use holdfast_resp::{Proto, write};
use std::collections::BTreeSet;

/// The channel on which clients that speak RESP2 hear of invalidated keys.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// What an invalidation names.
#[derive(Clone, Copy)]
pub(crate) enum Keys<'a> {
    All,
    One(&'a Text<'a>),
    /// An array, without the end of its last line.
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

/// What `CLIENT CACHING` has said was for the command that is over now.
pub(crate) fn end_caching_choice(core: &mut Core, id: ConnId) {
    if let Some(tracking) = core.conns.get_mut(id).and_then(|c| c.tracking.as_mut()) {
        tracking.caching = false;
    }
}

/// What a message about the effects so far depends on.
pub(crate) fn behind_effects(core: &Core) -> (JournalPos, HeldKind) {
    if core.shard.gated && !core.follows_log() {
        let last = JournalPos(core.shard.journal.position().0 + core.fx.len() as u64);
        if last > core.shard.journal.durable() {
            return (last, HeldKind::Invalidation);
        }
    }
    (JournalPos(0), HeldKind::Free)
}

/// A key has changed, or any key. If the primary is about to answer a read of this client, that may be older than the change.
pub(crate) fn note_stale(core: &mut Core, id: ConnId, key: Option<&[u8]>) {
    if let Some(c) = core.conns.get_mut(id) {
        c.note_stale(key);
    }
}

/// The answers have come: the client is to forget these keys once more. Without any, it is to forget everything.
pub(crate) fn forget_stale(core: &mut Core, id: ConnId, keys: &BTreeSet<Box<[u8]>>) {
    let free = (JournalPos(0), HeldKind::Free);
    if keys.is_empty() {
        send_invalidation(core, id, Keys::All, free);
    }
    for key in keys {
        let key = Text::of_argument(key, &core.engine);
        send_invalidation(core, id, Keys::One(&key), free);
    }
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
    let mut to = id;
    if let Some((client, other)) = tracking.redirect {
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
    } else if to != id && c.is_subscriber() {
        core.push_with(to, behind, |out, blobs, proto| {
            write::push(out, proto, 3);
            write::bulk(out, b"message");
            write::bulk(out, CHANNEL);
            keys.write(out, blobs, proto);
        });
    }
}
