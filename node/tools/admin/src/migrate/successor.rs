//! Handles a failover inside the new, Raft-replicated server after a migration. The old server
//! replicates from one specific node, and is not notified when another node becomes the primary.

use super::Move;
use super::eviction::{check_never_evicted, check_room_to_grow};
use super::way_back::check_loadable;
use crate::common::facts::{Facts, Link, Role};
use crate::common::peer::{Peer, PeerError, TIME_LIMIT};
use holdfast_client::Place;
use std::net::{SocketAddr, ToSocketAddrs};

impl Move {
    /// Points the old server at the durable server's current primary, except in a dry run. Returns
    /// whether that is necessary.
    ///
    /// # Errors
    /// Fails if the durable server has lost its data, since the old server may then hold the last
    /// copy. Also fails if either server rejects a command or does not respond.
    pub(super) fn follow_successor(&mut self, [from, to]: [&Facts; 2]) -> Result<bool, String> {
        let (old, new, [facts, present]) = match [from.has_quorum, to.has_quorum] {
            [false, true] => (&mut self.from, &mut self.to, [from, to]),
            [true, false] => (&mut self.to, &mut self.from, [to, from]),
            _ => return Ok(false),
        };
        let Role::Replica { primary, link } = &facts.role else {
            return Ok(false);
        };
        // Nothing needs to change if the link is up or already points at the current primary. A
        // server that cannot read Holdfast's RDB files is also left alone, because a full sync
        // would leave it empty.
        if *link == Link::Up || *primary == new.place || !facts.reads_copies() {
            return Ok(false);
        }
        let failed = |error: PeerError| error.to_string();
        if !is_node(new, primary).map_err(failed)? {
            return Ok(false);
        }
        if present.keys_total() == 0 && facts.keys_total() > 0 {
            return Err(format!(
                "{old} does not follow {new}, which has no keys, and would lose its {keys}. If \
                 they are no longer needed, run REPLICAOF {host} {port} on {old}",
                old = old.place,
                new = new.place,
                keys = facts.keys_total(),
                host = new.place.host,
                port = new.place.port
            ));
        }
        // If the durable server has evicted keys, the old server may hold their only copy, which a
        // new synchronization would overwrite.
        if !self.options.ignore_maxmemory {
            check_never_evicted(present, &old.place)?;
            if !self.options.back {
                check_room_to_grow(present, &old.place, present.memory.dataset)?;
            }
        }
        check_loadable([new, old], [present, facts])
            .map_err(|reason| format!("{reason}, or stop {} to complete the move", facts.place))?;
        if self.options.dry_run {
            self.screen.line(&format!(
                "Next: {} would follow {}, which has replaced {primary} as the primary. The \
                 remaining checks run after that.",
                old.place, new.place
            ));
            return Ok(true);
        }
        self.screen.line(&format!(
            "{primary} is not the primary of the durable server any more. {} follows {} from now on.",
            old.place, new.place
        ));
        old.prepare_to_follow(new, &mut self.screen)
            .map_err(failed)?;
        let leader = new.place.clone();
        old.follow(&leader).map_err(failed)?;
        old.facts_within(TIME_LIMIT).map(|_| true).map_err(failed)
    }
}

/// Returns whether `place` is a node of `server`'s durable group (`durable-nodes`) or cluster.
fn is_node(server: &mut Peer, place: &Place) -> Result<bool, PeerError> {
    let addresses = |host: &str, port: u16| -> Vec<SocketAddr> {
        let found = (host, port).to_socket_addrs();
        found.map(Iterator::collect).unwrap_or_default()
    };
    let wanted = addresses(&place.host, place.port);
    let is_it = |node: &Place| {
        let found = || addresses(&node.host, node.port);
        node == place || found().iter().any(|it| wanted.contains(it))
    };
    Ok(server.nodes()?.iter().any(is_it))
}
