//! Keeps evictions at one server from deleting keys at the other.
//!
//! After the switch the old server is a replica, and replicates evictions as deletions. No estimate
//! can rule them out, because the memory of the new server grows with its clients and its log. So
//! there is no switch while any node that could become the primary is configured to evict.

use super::Move;
use crate::common::facts::Facts;
use crate::common::peer::Peer;
use crate::common::screen::Screen;
use holdfast_client::Place;

impl Move {
    /// Checks every data node of `to` before a copy or a switch. `needed`: the size of the data in
    /// bytes. An unreachable node delays this, so it must not run while writes are paused.
    ///
    /// # Errors
    /// A node could evict keys or is too small. On the way back also: `from` has evicted keys.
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
            check_cannot_evict(&node, &from.place).map_err(stay)?;
            node.memory.check_fits(&node.place, needed).map_err(stay)?;
        }
        Ok(())
    }

    /// Checks, after the switch, that `from` will not replicate evictions.
    ///
    /// # Errors
    /// A node of `to` could evict keys.
    pub(super) fn check_way_back(&mut self, from: &Facts, to: &Facts) -> Result<(), String> {
        if self.ignores_maxmemory {
            return Ok(());
        }
        let nodes = data_nodes(&mut self.to, to, &mut self.screen)?;
        let mut nodes = nodes.iter();
        let checked = nodes.try_for_each(|node| check_cannot_evict(node, &from.place));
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
/// `node` is configured to evict keys, which `replica` would delete too.
pub(super) fn check_cannot_evict(node: &Facts, replica: &Place) -> Result<(), String> {
    match node.memory.can_evict() {
        true => Err(format!(
            "{} evicts keys at its maxmemory, and {replica} would delete them too as its replica. \
             Set 'maxmemory-policy noeviction' or 'maxmemory 0' on each node until the move is \
             finished (--finish), or accept evictions on both servers with --ignore-maxmemory",
            node.place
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
