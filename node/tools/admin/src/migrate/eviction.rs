//! Keeps evictions at one server from deleting keys at the other.
//!
//! After the switch, the old server is a replica and deletes every key that the new server evicts.
//! A server whose `maxmemory` barely fits the data starts to evict at once, because its clients and
//! its log also use memory. Every node that could become the primary must therefore either be
//! unable to evict, or have room for the data to double. A node with that much room evicts only
//! because of later writes, like any cache, and the command warns that the old server will lose
//! those keys too.

use super::Move;
use super::preflight::all_obstacles;
use crate::common::facts::Facts;
use crate::common::peer::Peer;
use crate::common::screen::{Screen, bytes};
use holdfast_client::Place;

/// The memory that an evicting node must have for buffers, in addition to twice its data.
const BUFFER_BYTES: u64 = 16 << 20;

impl Move {
    /// Checks the memory limit of every data node of `to` before a synchronization or a switch.
    /// `needed` is the size of the data in bytes. An unreachable node delays this check, so it must
    /// not run while writes are paused.
    ///
    /// # Errors
    ///
    /// Fails if a node could evict keys soon or is too small for the data. In a rollback, also
    /// fails if `from` has evicted keys.
    pub(super) fn check_nodes(
        &mut self,
        from: &Facts,
        to: &Facts,
        needed: u64,
    ) -> Result<(), String> {
        if self.options.ignore_maxmemory {
            return Ok(());
        }
        let stay = |reason| format!("{reason}. Clients still use {}", from.place);
        let mut obstacles = Vec::new();
        if self.options.back {
            for node in data_nodes(&mut self.from, from, to, &mut self.screen)? {
                obstacles.extend(check_never_evicted(&node, &to.place).err());
            }
        }
        for node in data_nodes(&mut self.to, to, from, &mut self.screen)? {
            let fits = check_room_to_grow(&node, &from.place, needed)
                .and_then(|()| node.memory.check_fits(&node.place, needed));
            obstacles.extend(fits.err());
        }
        all_obstacles(obstacles.into_iter().map(stay))
    }

    /// Checks, after the switch, that `to` is not about to evict keys, which its replica `from`
    /// would delete too.
    ///
    /// # Errors
    ///
    /// Fails if a node of `to` could evict keys soon.
    pub(super) fn check_way_back(&mut self, from: &Facts, to: &Facts) -> Result<(), String> {
        if self.options.ignore_maxmemory {
            return Ok(());
        }
        let nodes = data_nodes(&mut self.to, to, from, &mut self.screen)?;
        self.may_evict = nodes.iter().any(|node| node.memory.can_evict());
        let check = |node| check_room_to_grow(node, &from.place, to.memory.dataset);
        let checked = nodes.iter().try_for_each(check);
        checked.map_err(|reason| format!("{reason}. Clients use {} already", to.place))
    }
}

/// Returns the state of `primary` and of its replicas, except for `other`, the other server of the
/// migration.
pub(super) fn data_nodes(
    peer: &mut Peer,
    primary: &Facts,
    other: &Facts,
    screen: &mut Screen,
) -> Result<Vec<Facts>, String> {
    let mut nodes = peer.replica_facts_except(primary, &other.place, screen)?;
    nodes.retain(|node| node.run != other.run);
    nodes.insert(0, primary.clone());
    Ok(nodes)
}

/// Checks that `node` either cannot evict keys or has room for twice `data_bytes`, plus buffers.
///
/// # Errors
///
/// Fails if `node` could soon evict keys, which `replica` would delete too.
pub(super) fn check_room_to_grow(
    node: &Facts,
    replica: &Place,
    data_bytes: u64,
) -> Result<(), String> {
    let ample = data_bytes.saturating_mul(2).saturating_add(BUFFER_BYTES);
    match node.memory.evicts_below(ample) {
        true => Err(format!(
            "{} evicts keys at its maxmemory, and {replica} would delete them too as its replica. \
             Raise maxmemory to {}, on a host with room for that, or set 'maxmemory-policy \
             noeviction' on each node until the move is finished (--finish), or accept evictions \
             on both servers with --ignore-maxmemory",
            node.place,
            bytes(ample)
        )),
        false => Ok(()),
    }
}

/// Checks that `node` has not evicted any keys.
///
/// # Errors
///
/// Fails if it has, since `replica` would lack those keys after synchronizing with it.
pub(super) fn check_never_evicted(node: &Facts, replica: &Place) -> Result<(), String> {
    match node.memory.evicted_keys {
        0 => Ok(()),
        count => Err(format!(
            "{} has evicted keys ({count}), which its copy {replica} would lack. Override with \
             --ignore-maxmemory. If they were evicted before the move, run CONFIG RESETSTAT there",
            node.place
        )),
    }
}
