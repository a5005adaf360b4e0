//! Keeps the script caches of a durable server's nodes in sync.
//!
//! Some clients, such as ioredis, send a script once per connection and use its hash from then on.
//! Connections stay open during a failover, so the next primary has to know the script.
//!
//! Scripts travel over the link that carries commands, which gives two ordering guarantees:
//!
//! 1. The primary sends a new script before any reply. A client's own node thus has every script
//!    that the client has seen accepted.
//! 2. On a new link, a node sends all its scripts before any command. The new primary thus has them
//!    before the next `EVALSHA`, even if it has just started.
//!
//! Scripts that do not fit into the memory of either end are left out. Their clients may get
//! `NOSCRIPT` after a failover.
//!
//! A node or proxy may have missed a `SCRIPT FLUSH`. Both ends therefore send their [`Epochs`] ahead
//! of their scripts (8 bytes each, little-endian), and discard the scripts that precede the latest
//! flush. Release 1.0 ignores that frame, and its scripts count as current.
//!
//! Cluster nodes do not sync their caches. Instead, a node caches the scripts that it forwards, and
//! forwards an `EVALSHA` of a cached script as `EVAL`, which every version understands. If the
//! client cannot call `EVAL`, the command stays as it is, and a script frame precedes it.
//!
//! The payload of a script frame:
//!
//! ```text
//! 1 if it came with SCRIPT LOAD (1 byte) | SHA-1 (20 bytes) | text
//! ```

use super::frames::{self, Invalid, Kind, NO_CLIENT};
use super::links::{Forwarding, LINK_BYTES_MAX};
use crate::connection::forwarded_client::{LinkId, Session};
use crate::core::Core;
use crate::scripts::{Cache, Change, Epochs, Scripts, sha_of};
use crate::table::{Entry, Table};
use bytes::{Buf, BufMut};
use holdfast_engine::Flags;
use holdfast_resp::{Limits, Parse, RequestParser, UNCHECKED_BYTES};
use holdfast_script::sha1;

/// What the other end of a link has received of this node's scripts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Sharing {
    /// The link carries no scripts.
    #[default]
    Off,
    /// The other end needs all scripts, because the link is new or had no capacity for an update.
    Behind,
    Current,
}

/// The epochs that were last exchanged on a link.
#[derive(Debug, Default)]
pub(super) struct LinkEpochs {
    sent: Option<Epochs>,
    received: Option<Epochs>,
    /// Whether the link leads to a proxy's inactive site, whose epochs and flushes do not apply.
    is_foreign: bool,
}

impl LinkEpochs {
    fn send(&mut self, out: &mut Vec<u8>, epochs: Epochs) {
        if self.sent.replace(epochs) != Some(epochs) {
            frames::put(out, Kind::ScriptEpochs, NO_CLIENT, |out| {
                out.put_u64_le(epochs.flushed);
                out.put_u64_le(epochs.current);
            });
        }
    }

    fn send_script(&mut self, out: &mut Vec<u8>, cache: &Cache, sha: &[u8; 20]) {
        if let Some(current) = cache.epoch_of(sha) {
            let flushed = cache.epochs().flushed;
            self.send(out, Epochs { flushed, current });
            put_script(out, NO_CLIENT, cache, sha);
        }
    }
}

/// Returns the `scripts` that there is memory to copy to a link. Later ones take precedence.
fn fitting(core: &Core, cache: &Cache, mut scripts: Vec<[u8; 20]>) -> Vec<[u8; 20]> {
    const FRAME_BYTES: usize = 64;
    // The link's buffer doubles as it grows.
    let mut left = (core.host.memory_margin() / 4).max(UNCHECKED_BYTES as u64);
    let total = scripts.len();
    scripts.reverse();
    scripts.retain(|sha| {
        let bytes = (FRAME_BYTES + cache.body(sha).map_or(0, <[u8]>::len)) as u64;
        let rest = left.checked_sub(bytes);
        left = rest.unwrap_or(left);
        rest.is_some()
    });
    scripts.reverse();
    if let count @ 1.. = total - scripts.len() {
        tracing::warn!("This node lacks the memory to share {count} of its cached scripts");
    }
    scripts
}

/// Writes a script frame. A script that is sent for a client's command is never pinned.
pub(super) fn put_script(out: &mut Vec<u8>, session: Session, cache: &Cache, sha: &[u8; 20]) {
    // The script may have been evicted or flushed in the same turn.
    if let Some(body) = cache.body(sha) {
        frames::put(out, Kind::Script, session, |out| {
            out.push((session == NO_CLIENT && cache.is_pinned(sha)).into());
            out.extend_from_slice(sha);
            out.extend_from_slice(body);
        });
    }
}

impl Forwarding {
    /// Limits a proxy's sharing to its active site.
    pub(super) fn review_script_links(&mut self) {
        let Some(proxy) = self.peers.proxy.as_deref() else {
            return;
        };
        for (to, uplink) in &self.uplinks {
            let is_foreign = to.is_some_and(|it| proxy.is_inactive_node(&it));
            if let Some(port) = self.ports.get_mut(&uplink.link)
                && port.scripts != Sharing::Off
                && port.script_epochs.is_foreign != is_foreign
            {
                port.scripts = Sharing::Behind;
                port.script_epochs = LinkEpochs {
                    is_foreign,
                    ..LinkEpochs::default()
                };
            }
        }
    }

    pub(super) fn has_foreign_scripts(&self, link: LinkId) -> bool {
        self.ports
            .get(&link)
            .is_some_and(|it| it.script_epochs.is_foreign)
    }

    /// Sends the changes of the cache. Must precede the turn's commands and replies.
    pub(crate) fn share_scripts(&mut self, core: &Core, cache: &mut Cache) {
        let changes = cache.take_changes();
        for (link, port) in &mut self.ports {
            match port.scripts {
                Sharing::Off => {}
                Sharing::Current if changes.is_empty() => {}
                _ if port.script_epochs.is_foreign => {}
                _ if port.backlog() >= port.fitting(LINK_BYTES_MAX) => {
                    port.scripts = Sharing::Behind
                }
                Sharing::Behind => {
                    port.scripts = Sharing::Current;
                    port.script_epochs.send(&mut port.out, cache.epochs());
                    frames::put_number(&mut port.out, Kind::ShareScripts, NO_CLIENT, 0);
                    let all: Vec<_> = cache.by_last_use().collect();
                    for sha in &fitting(core, cache, all) {
                        port.script_epochs.send_script(&mut port.out, cache, sha);
                    }
                }
                Sharing::Current => {
                    for change in &changes {
                        match (change, link) {
                            (Change::Script(sha), _) => {
                                for sha in &fitting(core, cache, vec![*sha]) {
                                    port.script_epochs.send_script(&mut port.out, cache, sha);
                                }
                            }
                            (Change::Flush, LinkId::Accepted(_)) => {
                                frames::put_number(&mut port.out, Kind::FlushScripts, NO_CLIENT, 0);
                            }
                            // Only the primary executes `SCRIPT FLUSH`.
                            (Change::Flush, LinkId::Dialled(_)) => {}
                        }
                    }
                }
            }
            // A restricted proxy receives no scripts, but must learn of flushes.
            if port.script_epochs.received.is_some() && port.has_room() {
                port.script_epochs.send(&mut port.out, cache.epochs());
            }
        }
    }

    /// Handles the epochs of the other end of a link.
    pub(crate) fn on_script_epochs(
        &mut self,
        cache: &mut Cache,
        link: LinkId,
        mut rest: &[u8],
    ) -> Result<(), Invalid> {
        let (flushed, current) = (rest.try_get_u64_le()?, rest.try_get_u64_le()?);
        let epochs = Epochs { flushed, current };
        if let Some(port) = self.ports.get_mut(&link) {
            port.script_epochs.received = Some(epochs);
            // A proxy that returns to this site has forgotten its epochs.
            port.script_epochs.sent.take_if(|_| epochs == Epochs::MOVED);
        }
        // A proxy's user may lack the permission to flush.
        if !link.is_restricted() && epochs != Epochs::MOVED && cache.catch_up(epochs) {
            // The others will also discard the scripts that only this primary has used since.
            for (link, port) in &mut self.ports {
                if matches!(link, LinkId::Accepted(_)) && port.scripts == Sharing::Current {
                    port.scripts = Sharing::Behind;
                }
            }
        }
        Ok(())
    }

    /// Returns the epoch of the scripts that the other end of a link now shares.
    pub(crate) fn script_epoch(&self, link: LinkId) -> Option<u64> {
        Some(self.ports.get(&link)?.script_epochs.received?.current)
    }

    /// Handles the announcement that the other end of a link shares its scripts.
    pub(crate) fn on_share_scripts(&mut self, link: LinkId) {
        if let LinkId::Dialled(_) = link {
            self.primary_shares_scripts = true;
        } else if let Some(port) = self.ports.get_mut(&link)
            && port.scripts == Sharing::Off
        {
            port.scripts = Sharing::Behind;
        }
    }

    /// Caches the script of a forwarded `EVAL` or `SCRIPT LOAD`, so that the client's `EVALSHA`
    /// still works after a failover or slot move. Only needed if the primary does not share its
    /// scripts, because it is a cluster node or runs an older version.
    pub(crate) fn keep_forwarded_script(
        &self,
        core: &mut Core,
        scripts: &mut Scripts,
        entry: &Entry,
        argv: &[&[u8]],
    ) {
        // A paused script holds the interpreter.
        if self.primary_shares_scripts || scripts.is_paused() {
            return;
        }
        // A script that does not compile is not cached. The executing node reports the error.
        let mut keep =
            |body: &[u8], pinned| drop(scripts.known(core, sha1(body), body, pinned, true));
        match (cached_script(entry, argv), argv) {
            (Some((body, is_pinned)), _) => keep(body, is_pinned),
            // Mark the script as used, so that it is not evicted.
            (None, [_, sha, ..]) if entry.spec.flags.has(Flags::SCRIPT_SHA) => {
                if let Some(sha) = sha_of(sha) {
                    scripts.cache.find(&sha);
                }
            }
            _ => {}
        }
    }
}

/// Returns the script that a command adds to the cache, and whether it is exempt from eviction.
fn cached_script<'a>(entry: &Entry, argv: &[&'a [u8]]) -> Option<(&'a [u8], bool)> {
    match argv {
        [_, body, ..] if entry.spec.flags.has(Flags::SCRIPT_BODY) => Some((body, false)),
        [_, _, body] if entry.full_name == "script|load" => Some((body, true)),
        _ => None,
    }
}

/// Stores a script of another node. The primary relays it to the remaining nodes.
pub(crate) fn on_script(
    core: &Core,
    scripts: &mut Scripts,
    link: LinkId,
    epoch: Option<u64>,
    rest: &[u8],
) -> Result<(), Invalid> {
    let (is_pinned, rest) = rest.split_first().ok_or(Invalid)?;
    let (sha, body) = rest.split_first_chunk().ok_or(Invalid)?;
    // Other users would run the script under that hash.
    if link.is_restricted() && sha1(body) != *sha {
        return Err(Invalid);
    }
    let relays = matches!(link, LinkId::Accepted(_));
    let Epochs { flushed, current } = scripts.cache.epochs();
    let epoch = epoch.unwrap_or(current);
    if epoch >= flushed && core.host.memory_margin() > body.len() as u64 {
        (scripts.cache).store_from(epoch, *sha, body, *is_pinned == 1, relays);
    }
    Ok(())
}

/// Caches the scripts in an encoded command or transaction whose reply was recovered. The primary
/// that accepted them may have failed before it shared them.
pub(super) fn keep_recovered_scripts(
    table: &Table,
    cache: &mut Cache,
    mut encoded: &[u8],
    reply: &[u8],
) {
    if reply.starts_with(b"-ERR Error compiling") {
        return;
    }
    let limits = Limits {
        bulk_bytes_max: usize::MAX,
        authenticated: true,
    };
    let mut parser = RequestParser::new();
    while let Ok(Parse::Command { consumed }) = parser.parse(encoded, &limits) {
        let argv: Vec<&[u8]> = parser.args(encoded).collect();
        if let Some((body, is_pinned)) = table.find(&argv).and_then(|it| cached_script(it, &argv)) {
            cache.store(sha1(body), body, is_pinned, true);
        }
        encoded = &encoded[consumed..];
    }
}
