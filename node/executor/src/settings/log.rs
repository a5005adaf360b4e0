//! A primary's access to the [settings in its shard's log](holdfast_shard::settings), which has one
//! line of the map per key.

use super::apply::{merge_settings, publish_settings};
use super::map::ORDER;
use super::{Entry, MAP_BYTES_MAX, Map, Order, Received, Tree, merged};
use crate::core::Core;
use crate::executor::Executor;
use bytes::Bytes;
use holdfast_ids::ShardId;
use holdfast_planner::report::SettingsRole;
use holdfast_raft_log::LeadershipId;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_shard::entry::Level;
use holdfast_shard::settings::{FENCE, write};
use tokio::sync::oneshot;

/// Keeps an entry below the size at which the log would depose its leader.
const ENTRY_BYTES_MAX: usize = 15 * MAP_BYTES_MAX;

/// What a primary finds in its log.
#[derive(Clone, Copy)]
pub struct LogView {
    pub shard: ShardId,
    /// Whether the shard owns slot 0, or was the last to order changes and has no successor.
    pub is_eligible: bool,
    /// See [`holdfast_shard::settings::Table::sequence`].
    pub sequence: u64,
    /// The latest place in the order, if this shard orders the changes.
    pub order: Option<Order>,
    /// Whether the shard was a standby at the latest [`Proposal::Barrier`], which starts a turn.
    pub is_standby: bool,
}

/// What a primary can commit.
pub enum Proposal {
    /// Changes nothing. Its commit proves that the primary has applied all earlier changes.
    Barrier,
    /// Stops this shard from ordering changes, so that another shard can take over.
    Fence { successor: ShardId },
    /// Continues the order in this shard from this node's map, unless [`LogView::sequence`] has
    /// changed. A merged map is converted.
    TakeOver { sequence: u64 },
    /// Any node's draft, unless another change has preceded it.
    Draft(String),
}

struct Waiter {
    leadership: LeadershipId,
    mark: u64,
    /// The line of [`ORDER`] that a write leaves, unless it is void.
    expected: Option<Vec<u8>>,
    done: oneshot::Sender<()>,
}

#[derive(Default)]
pub(crate) struct Log {
    /// The log's table as last read, and the map that it encodes.
    lines: Tree<Vec<u8>>,
    map: Map,
    /// The map of this node's last takeover, until the log has it.
    proposed: Map,
    waiters: Vec<Waiter>,
    /// See [`LogView::is_standby`].
    is_standby: bool,
    /// The lineage of the cluster that this node has last left.
    pub(super) left: Option<u64>,
}

impl Log {
    /// Notifies the proposers whose entries have taken effect, and drops those that have failed.
    pub fn on_applied(&mut self, core: &Core) {
        for waiter in std::mem::take(&mut self.waiters) {
            let replica = core.shard.journal.quorum().map(|it| it.replica());
            let Some(replica) = replica.filter(|it| it.serving() == Some(waiter.leadership)) else {
                continue;
            };
            let order = replica.state().settings.values.get(ORDER);
            if !replica.is_settled(waiter.mark) {
                self.waiters.push(waiter);
            } else if waiter.expected.is_none_or(|it| Some(&it) == order) {
                // The proposer may have timed out.
                let _ = waiter.done.send(());
            }
        }
    }

    /// Catches up with the table. An [`Order`] identifies a map, so a new primary need not decode
    /// one that it has already.
    fn follow(&mut self, lines: &Tree<Vec<u8>>, own: &Map) -> Option<()> {
        let order = order_in(lines);
        if order.is_some() && order != self.map.order() {
            let proposed = std::mem::take(&mut self.proposed);
            if let Some(known) = [&proposed, own].into_iter().find(|it| it.order() == order) {
                (self.map, self.lines) = (known.clone(), lines.clone());
            }
        }
        for key in lines.differences(&self.lines) {
            match lines.get(&key) {
                Some(line) => self
                    .map
                    .0
                    .overlay(&Map::decode(str::from_utf8(line).ok()?.lines())?.0),
                None => self.map.remove(&key),
            }
        }
        self.lines = lines.clone();
        Some(())
    }
}

fn order_in(lines: &Tree<Vec<u8>>) -> Option<Order> {
    Map::decode(str::from_utf8(lines.get(ORDER)?).ok()?.lines())?.order()
}

/// Brings this node's map up to date with its log. Returns `None` unless the node is a primary whose
/// log can hold settings.
pub(super) fn read(ex: &mut Executor) -> Option<LogView> {
    let (journal, shared) = (&ex.core.shard.journal, &mut ex.shared_settings);
    let replica = journal.quorum()?.replica();
    if !ex.core.leads() || replica.level() < Level::SETTINGS || !shared.standing.is_attached {
        return None;
    }
    let (table, own) = (&replica.state().settings, &shared.state.map);
    shared.log.follow(&table.values, own)?;
    let logged = shared.log.map.order();
    let shard = replica.slots().shard();
    let lacks_successor = own.order().is_some_and(|it| it.shard == shard)
        && shared.standing.first_shard.is_none()
        && !table.is_replaced;
    let mut view = LogView {
        shard,
        is_eligible: lacks_successor
            || replica.slots().owns(0)
            || ex.core.settings.mode.is_durable_server(),
        sequence: table.sequence,
        is_standby: shared.log.is_standby,
        order: logged.filter(|_| table.is_active),
    };
    // The table may date from a cluster that this node has left.
    let is_relevant = |logged: Order| match own.order() {
        Some(own) if own.lineage == logged.lineage => own < logged,
        _ if shared.log.left == Some(logged.lineage) => false,
        Some(_) => table.is_active,
        None => table.is_active || own.is_closed(),
    };
    if logged.is_some_and(is_relevant) {
        let received = Received::fresh(shared.log.map.clone(), own);
        merge_settings(ex, received);
    }
    view.order = view
        .order
        .filter(|_| ex.shared_settings.state.map.order() == logged);
    Some(view)
}

impl Executor {
    /// Returns the latest place in the order that this node's map or log has.
    fn latest_order(&self) -> Option<Order> {
        let own = self.shared_settings.state.map.order();
        let logged = self.core.shard.journal.quorum().and_then(|journal| {
            let table = &journal.replica().state().settings;
            let logged = order_in(&table.values)?;
            own.map_or(table.is_active, |it| it.lineage == logged.lineage)
                .then_some(logged)
        });
        own.max(logged)
    }

    /// Returns whether the values in effect include all of this node's log, and no draft.
    pub(super) fn are_settings_settled(&self) -> bool {
        let shared = &self.shared_settings;
        shared.drafts.is_empty() && self.latest_order() == shared.state.map.order()
    }

    /// Returns `None` if this node shares no users and settings.
    pub(crate) fn settings_role(&self) -> Option<SettingsRole> {
        let (shared, order) = (&self.shared_settings, self.latest_order());
        let feed = shared
            .feed
            .as_ref()
            .filter(|_| shared.standing.is_attached)?;
        (order.is_some() || crate::acl::replicates_settings(self)).then(|| SettingsRole {
            epoch: order.map_or(0, |it| it.epoch),
            shard: order.map(|it| it.shard.to_string()).unwrap_or_default(),
            obstacle: super::lock(&feed.obstacle).clone(),
        })
    }

    /// Returns whether this shard has given up slot 0, but may still have the only copy of a change.
    /// A fence does not end that, because the successor may fail before its commit.
    pub(crate) fn awaits_settings_takeover(&self) -> bool {
        let replica = self.core.shard.journal.quorum().map(|it| it.replica());
        replica
            .zip(self.latest_order())
            .is_some_and(|(replica, order)| {
                order.shard == replica.slots().shard()
                    && !replica.slots().owns(0)
                    && !replica.state().settings.is_replaced
                    && self.shared_settings.standing.first_shard.is_some()
            })
    }
}

/// Ends the changes of a merged map on this node, and on each node that merges its map.
pub(super) fn close_map(ex: &mut Executor) {
    let map = &mut ex.shared_settings.state.map;
    if !map.is_closed() {
        map.put(ORDER.into(), Entry::default());
        publish_settings(ex);
    }
}

fn next_epoch(own: &Map, shard: ShardId, id: u64) -> Map {
    let (mut map, last) = match own.order() {
        Some(last) => (own.clone(), last),
        None => {
            let (map, revision) = merged::convert(own);
            (
                map,
                Order {
                    lineage: id,
                    epoch: 0,
                    shard,
                    revision,
                    id,
                },
            )
        }
    };
    map.set_order(Order {
        epoch: last.epoch.saturating_add(1),
        shard,
        id,
        ..last
    });
    map
}

/// Proposes an entry. The receiver resolves once it has taken effect.
pub(super) fn propose(ex: &mut Executor, proposal: Proposal) -> Option<oneshot::Receiver<()>> {
    let encode = |log: &Log, sequence, map: Map| {
        let line = |key: &Vec<u8>| map.encode_keys([key], |_| None).into_bytes();
        let keys = map.differences(&log.map);
        let change = write(sequence, keys.iter().map(|key| (key, line(key))));
        let is_valid = change.len() <= ENTRY_BYTES_MAX && map.order().is_some();
        is_valid.then(|| (change.into(), Some(line(&ORDER.into()))))
    };
    let own_shard = ex.core.shard.journal.slots()?.shard();
    let (change, expected) = match proposal {
        Proposal::Barrier => {
            ex.shared_settings.log.is_standby = ex.core.is_standby();
            (Bytes::new(), None)
        }
        // The draft was made for the other role, so a switchover would lose or undo a change.
        Proposal::Draft(_) if ex.shared_settings.log.is_standby != ex.core.is_standby() => {
            return None;
        }
        // A deposed primary of this shard cannot take over, and this node may have done so since.
        Proposal::Fence { successor } if successor == own_shard => return None,
        Proposal::Fence { .. } => (FENCE, None),
        Proposal::TakeOver { sequence } => {
            // A shard that has been drained meanwhile may be about to dissolve.
            let shard = read(ex).filter(|it| it.is_eligible)?.shard;
            let own = Some(&ex.shared_settings.state.map).filter(|it| it.is_closed())?;
            let map = next_epoch(own, shard, ex.core.host.seed());
            ex.shared_settings.log.proposed = map.clone();
            encode(&ex.shared_settings.log, sequence, map)?
        }
        Proposal::Draft(text) => {
            let (view, (base, text)) = (read(ex)?, text.split_once('\n')?);
            view.order
                .filter(|it| base.parse() == Ok(it.id) || injected("stale_draft_committed"))?;
            let log = &ex.shared_settings.log;
            encode(log, view.sequence, log.map.patched(text)?.map)?
        }
    };
    let journal = ex.core.shard.journal.quorum_mut()?;
    let proposal = journal.replica_mut().propose_settings(change)?;
    let (leadership, mark) = (proposal.leadership, journal.replica().mark());
    journal.send(proposal);
    let (waiters, (done, result)) = (&mut ex.shared_settings.log.waiters, oneshot::channel());
    waiters.retain(|it| !it.done.is_closed());
    waiters.push(Waiter {
        leadership,
        mark,
        expected,
        done,
    });
    Some(result)
}

#[cfg(madsim)]
impl Executor {
    /// Returns whether this node has stopped merging users and settings.
    pub fn has_closed_settings(&self) -> bool {
        self.shared_settings.state.map.is_closed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_shard_can_fence_the_log() {
        let mut t = crate::tests::logged::leader(Level::NEWEST);
        let own = t.ex.core.shard.journal.slots().expect("a log").shard();
        for (successor, is_proposed) in [(own, false), (ShardId([7; 20]), true)] {
            let proposed = propose(&mut t.ex, Proposal::Fence { successor });
            assert_eq!(proposed.is_some(), is_proposed);
        }
    }

    #[test]
    fn only_an_unknown_map_is_decoded() {
        let [old, new] = [1, 2].map(|n| {
            let text = format!("order {n} 0 '' '1 1 {:040} {n}'\nkey {n} 0 '' x", 1);
            Map::decode(text.lines()).expect("a map")
        });
        let line = |key: &Vec<u8>| (key.clone(), new.encode_keys([key], |_| None).into_bytes());
        let lines = Tree::from_iter(new.keys().map(line));
        let address = |map: &Map| map.get(b"key").map(std::ptr::from_ref);
        for (own, proposed, is_known) in
            [(&new, &old, true), (&old, &new, true), (&old, &old, false)]
        {
            let mut log = Log {
                proposed: proposed.clone(),
                ..Log::default()
            };
            log.follow(&lines, own).expect("valid lines");
            assert_eq!(log.map, new);
            assert_eq!(address(&log.map) == address(&new), is_known);
        }
    }
}
