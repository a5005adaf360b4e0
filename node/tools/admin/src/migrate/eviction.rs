//! Keeps evictions at one server from deleting keys at the other.
//!
//! After the switch the old server is a replica, and replicates evictions as deletions. A server
//! whose limit only just fits the data starts to evict at once, because its memory grows with its
//! clients and its log. So every node that could become the primary must either be unable to evict,
//! or have room for the data to double. In the second case it is a cache that evicts only because
//! of later writes, and the command says that the old server will lose those keys too.

use super::Move;
use crate::common::facts::Facts;
use crate::common::peer::Peer;
use crate::common::screen::{Screen, bytes};
use holdfast_client::Place;

/// The memory that an evicting node must have for buffers, in addition to twice its data.
const BUFFER_BYTES: u64 = 16 << 20;

impl Move {
    /// Checks every data node of `to` before a copy or a switch. `needed`: the size of the data in
    /// bytes. An unreachable node delays this, so it must not run while writes are paused.
    ///
    /// # Errors
    /// A node could evict keys soon or is too small. On the way back also: `from` has evicted keys.
    pub(super) fn check_nodes(
        &mut self,
        from: &Facts,
        to: &Facts,
        needed: u64,
    ) -> Result<(), String> {
        if self.ignores_maxmemory {
            return Ok(());
        }
        let stay = |reason| format!("{reason}. Clients still use {}", from.place);
        if self.is_back {
            for node in data_nodes(&mut self.from, from, &mut self.screen)? {
                check_never_evicted(&node, &to.place).map_err(stay)?;
            }
        }
        for node in data_nodes(&mut self.to, to, &mut self.screen)? {
            check_room_to_grow(&node, &from.place, needed).map_err(stay)?;
            node.memory.check_fits(&node.place, needed).map_err(stay)?;
        }
        Ok(())
    }

    /// Checks, after the switch, that `from` is not about to replicate evictions.
    ///
    /// # Errors
    /// A node of `to` could evict keys soon.
    pub(super) fn check_way_back(&mut self, from: &Facts, to: &Facts) -> Result<(), String> {
        if self.ignores_maxmemory {
            return Ok(());
        }
        let nodes = data_nodes(&mut self.to, to, &mut self.screen)?;
        self.may_evict = nodes.iter().any(|node| node.memory.can_evict());
        let check = |node| check_room_to_grow(node, &from.place, to.memory.dataset);
        let checked = nodes.iter().try_for_each(check);
        checked.map_err(|reason| format!("{reason}. Clients use {} already", to.place))
    }
}

/// `primary` and the other data nodes of its shard. Prints a warning for each unreachable node.
fn data_nodes(peer: &mut Peer, primary: &Facts, screen: &mut Screen) -> Result<Vec<Facts>, String> {
    let mut nodes = vec![primary.clone()];
    if !primary.has_quorum {
        return Ok(nodes);
    }
    let places = peer.nodes().map_err(|e| format!("{}: {e}", peer.place))?;
    for place in places.into_iter().filter(|place| *place != primary.place) {
        match peer.data_node_facts(place.clone()) {
            Ok(facts) => nodes.extend(facts),
            Err(error) => screen.line(&format!(
                "Warning: the maxmemory settings of {place} were not checked: {error}."
            )),
        }
    }
    Ok(nodes)
}

/// # Errors
/// With `data_bytes` of data, `node` could soon evict keys, which `replica` would delete too.
pub(super) fn check_room_to_grow(
    node: &Facts,
    replica: &Place,
    data_bytes: u64,
) -> Result<(), String> {
    let ample = data_bytes.saturating_mul(2).saturating_add(BUFFER_BYTES);
    match node.memory.can_evict() && node.memory.limit < ample {
        true => Err(format!(
            "{} evicts keys at its maxmemory, and {replica} would delete them too as its replica. \
             Raise maxmemory to {}, or set 'maxmemory-policy noeviction' on each node until the \
             move is finished (--finish), or accept evictions on both servers with \
             --ignore-maxmemory",
            node.place,
            bytes(ample)
        )),
        false => Ok(()),
    }
}

/// # Errors
/// `node` has evicted keys, which a copy of it at `replica` lacks.
pub(super) fn check_never_evicted(node: &Facts, replica: &Place) -> Result<(), String> {
    match node.memory.evicted_keys {
        0 => Ok(()),
        count => Err(format!(
            "{} has evicted {count} keys, which its copy {replica} would lack. Override with \
             --ignore-maxmemory. If they were evicted before the move, run CONFIG RESETSTAT there",
            node.place
        )),
    }
}
