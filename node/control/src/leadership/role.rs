//! Tracks this node's role in its shard (leader, follower, witness or removed) and reports it to
//! the bus.

use crate::event_loop::committed_slots::ShardReport;
use crate::event_loop::{Control, ControlError};
use crate::membership::member::MemberEvent;
use holdfast_cluster_bus::CommittedShard;
use holdfast_ids::{NodeId, ShardId, ShardRole};
use holdfast_raft_log::{Group, Leadership, Role, spawn};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tracing::{info, warn};

/// Delay before retrying the verification of another node's report that this shard was rebuilt,
/// after that node failed to prove it.
const LINEAGE_RETRY: Duration = Duration::from_millis(500);

/// This node's role in its shard, as its Raft group last reported it.
pub(crate) struct OwnRole {
    pub leadership: Leadership,
    /// Whether this node has been removed from its shard.
    pub removed: bool,
    /// Whether the node ID may have changed. The new ID is recorded next to the logs after it is
    /// written to `nodes.conf`.
    pub renamed: bool,
    /// Whether this process is about to exit because the shard was rebuilt twice, on different
    /// nodes, and the other node's copy takes precedence.
    gives_way: bool,
}

impl OwnRole {
    /// A follower that knows no leader yet.
    pub fn new() -> OwnRole {
        OwnRole {
            leadership: Leadership::Follower {
                leader: None,
                term: 0,
            },
            removed: false,
            renamed: false,
            gives_way: false,
        }
    }
}

impl Control {
    pub(crate) async fn on_member(&mut self, event: MemberEvent) -> Result<(), ControlError> {
        match event {
            MemberEvent::Failed(..) if self.settings.witness => self.replace_failed()?,
            MemberEvent::Failed(shard, why) => {
                return Err(ControlError::Failed(format!("shard {shard}: {why}")));
            }
            MemberEvent::Damaged(group, why) => self.restart_member(&group, &why)?,
            MemberEvent::Restarted(member) => self.on_restarted(*member),
            MemberEvent::Returned(group, name) => {
                let Some(context) = &self.context else {
                    return Ok(());
                };
                if context.name != name {
                    // The node's ID has changed in the meantime (`CLUSTER RESET HARD`).
                    let context = context.clone();
                    spawn(async move {
                        group.stop().await;
                        context.return_to(group.shard());
                    });
                    return Ok(());
                }
                info!("Resumed as witness of shard {}", group.shard());
                self.witness.insert(group.shard(), group);
                self.tune_groups();
                self.replace_failed()?;
            }
            MemberEvent::Removed(shard) => {
                if self
                    .member
                    .as_ref()
                    .is_none_or(|m| m.group.shard() != shard)
                {
                    return Ok(());
                }
                self.role.removed = true;
            }
            MemberEvent::Line { ours, node, proven } => {
                if let Some(host) = &mut self.host {
                    host.node.bus.on_line_proven(ours, node, proven);
                }
                return Ok(());
            }
            MemberEvent::Leadership(shard, leadership) => {
                if self.own_group().is_none_or(|group| group.shard() != shard) {
                    return Ok(());
                }
                self.on_leadership(shard, leadership);
            }
        }
        if self.own_group().is_some() {
            self.committed.ask_for_new_leadership();
        }
        Ok(())
    }

    pub(crate) fn on_leadership(&mut self, shard: ShardId, leadership: Leadership) {
        // Do not log a change of term alone, since every election attempt increments it.
        let is_known = match (&self.role.leadership, &leadership) {
            (Leadership::Follower { leader: a, .. }, Leadership::Follower { leader: b, .. }) => {
                a == b
            }
            (before, now) => before == now,
        };
        // Until it joins its durable server, a node leads a provisional shard of its own.
        let is_alone = self
            .own_group()
            .is_none_or(|it| it.member_names().len() <= 1);
        match leadership {
            _ if is_known => {}
            Leadership::Leader(_) if is_alone && self.server.forming.is_some() => {}
            Leadership::Leader(id) => info!("Leading shard {shard} in term {}", id.term),
            Leadership::Follower {
                leader: Some(leader),
                term,
            } => {
                info!("Following {leader} in shard {shard}, term {term}");
            }
            Leadership::Follower { leader: None, .. } => {
                info!("Shard {shard} has no leader")
            }
        }
        self.role.leadership = leadership;
        self.shard.leads = matches!(leadership, Leadership::Leader(_));
        // Step down on the bus without waiting for the executor. It may be stalled, which could be
        // why leadership was lost.
        let role = self.role();
        if let ((ShardRole::Replica, leader), Some(host)) = (role, &mut self.host) {
            let now = host.node.now();
            let bus = &mut host.node.bus;
            // The bus may not know yet that this node has moved to another shard.
            let told = bus.truth().map(|truth| truth.shard);
            if told == Some(shard) {
                bus.step_down(leader, now);
            }
        }
    }

    /// Restarts this witness's groups whose logs have failed. A group that is held by a task, such
    /// as a join, is handled once the task returns it.
    pub(crate) fn replace_failed(&mut self) -> Result<(), ControlError> {
        let Some(context) = &self.context else {
            return Ok(());
        };
        let replaced = context.replace_failed(&mut self.witness);
        replaced.map_err(ControlError::Failed)
    }

    /// Handles a stalled executor. A durable node transfers leadership to a healthy member. A
    /// non-durable node goes silent on the bus, so that its replica is elected.
    pub(crate) fn on_silence(&mut self, silent: Duration) {
        if !self.settings.quorum {
            warn!(
                "No client has been served for {} ms: suspending cluster bus messages until \
                 clients are served again",
                silent.as_millis()
            );
            self.watchdog.serves_nobody = true;
            return;
        }
        let Some(group) = self.own_group().cloned() else {
            return;
        };
        spawn(async move {
            let Some(next) = group.next_leader().await else {
                return;
            };
            warn!(
                "No command was executed for {} ms: handing shard {} over to {next}",
                silent.as_millis(),
                group.shard()
            );
            match group.transfer_to(next).await {
                Ok(()) => info!("Handed the shard over to {next}"),
                Err(error) => warn!("Failed to hand the shard over to {next}: {error}"),
            }
        });
    }

    /// Verifies a report that this shard was rebuilt, after a loss of quorum, without this node.
    ///
    /// Each rebuild starts a new history of the shard, identified by a lineage ID. Bus messages are
    /// not authenticated, so a node that announces a different lineage ID is asked to prove it over
    /// a direct connection.
    pub(crate) fn ask_for_line(&mut self) {
        let bus = self.host.as_ref().map(|host| &host.node.bus);
        let other = bus.and_then(|bus| bus.other_line_at().zip(bus.own_line()));
        let (Some((node, ours)), Some(member), Some(context)) =
            (other, &self.member, &self.context)
        else {
            return;
        };
        if self.running.asks_for_line.swap(true, Ordering::Relaxed) {
            return;
        }
        let (group, events) = (member.group.clone(), context.events.clone());
        let busy = self.running.asks_for_line.clone();
        spawn(async move {
            let proven = group.lineage_at(&node).await;
            let event = MemberEvent::Line { ours, node, proven };
            // The receiver is gone if the control loop has exited.
            let _ = events.send(event).await;
            if proven.is_none() {
                tokio::time::sleep(LINEAGE_RETRY).await;
            }
            busy.store(false, Ordering::Relaxed);
        });
    }

    /// Stops this node from serving if the shard was rebuilt on another node, after a loss of
    /// quorum, and that node's copy takes precedence over the local one.
    pub(crate) fn give_way(&mut self) {
        let bus = self.host.as_ref().map(|host| &host.node.bus);
        // The bus's finding applies only to the history of the shard that it knows, identified by a
        // lineage ID. Check that the log still has that ID, since this node may have rejoined with
        // a new log in the meantime.
        if let Some(bus) = bus.filter(|bus| bus.is_outlived())
            && let Some(member) = &self.member
            && !member.group.removed().get()
            && member.group.lines().first().copied() == bus.own_line()
        {
            member.group.note_removal();
            // Only the leader detects that the shard was rebuilt elsewhere. Transfer leadership, so
            // that the next of the old members detects it too.
            let group = member.group.clone();
            spawn(async move {
                if let Some(next) = group.next_leader().await
                    && let Err(error) = group.transfer_to(next).await
                {
                    info!("{next} has not yet been notified that the shard was rebuilt: {error}");
                }
            });
        }
        let rival = bus.and_then(|bus| bus.rival().zip(bus.own_line()));
        let (Some((rival, line)), Some(member)) = (rival, &self.member) else {
            return;
        };
        // The node may have moved to another shard in the meantime.
        if self.role.gives_way || member.group.lines().first() != Some(&line) {
            return;
        }
        self.role.gives_way = true;
        let group = member.group.clone();
        let why = format!(
            "the shard was rebuilt from another node as well, and continues with node {rival}. \
             This node is stopping to prevent two shards from serving the same slots. To continue \
             with the other node, empty this directory and start again. In a cluster, then \
             rejoin with CLUSTER MEET and CLUSTER REPLICATE. \
             To continue with this node, stop the other one permanently and run \
             'holdfast-server rebuild-shard' here again"
        );
        // Stop the group. The control loop then handles this like any other failure of a Raft
        // group.
        spawn(async move { group.give_way(&why).await });
    }

    /// Returns this node's role in its shard, and the primary if it is known and is another node.
    fn role(&self) -> (ShardRole, Option<NodeId>) {
        match self.role.leadership {
            _ if self.settings.witness => (ShardRole::Witness, None),
            _ if self.role.removed => (ShardRole::Removed, None),
            Leadership::Leader(_) => (ShardRole::Primary, None),
            Leadership::Follower { leader, .. } => {
                let is_witness =
                    |id: &NodeId| self.own_group().is_some_and(|group| has_witness(group, id));
                (ShardRole::Replica, leader.filter(|id| !is_witness(id)))
            }
        }
    }

    /// Tells the bus whether this node holds a valid leader lease. The bus includes this in its
    /// next messages.
    pub(crate) fn show_standing(&mut self) {
        let followed = match (self.own_group(), self.role.leadership) {
            (Some(group), Leadership::Leader(leadership)) => group.lease_valid(leadership),
            _ => false,
        };
        if let Some(host) = &mut self.host {
            let now = host.node.now();
            host.node.bus.set_followed(followed, now);
        }
    }

    /// Tells the bus which nodes are members of this node's shards. The bus keeps these nodes in
    /// its table even if gossip says that they have been forgotten.
    pub(crate) fn show_members(&mut self) {
        let mut groups = self.groups();
        groups.retain(|group| !group.removed().get());
        let members = groups.iter().flat_map(Group::member_names);
        if let Some(host) = &mut self.host {
            host.node.bus.set_members(members.collect());
        }
    }

    pub(crate) fn tell_bus(&mut self, spoken: ShardReport) {
        self.show_standing();
        self.shard.followed = spoken.followed;
        let (role, primary) = self.role();
        let group = self.own_group().cloned();
        let Some(host) = &mut self.host else { return };
        let node = &mut host.node;
        let shard = match &group {
            Some(group) => group.shard(),
            None => node.bus.my_shard(),
        };
        if let Some(group) = &group {
            node.bus.set_lines(group.lines());
        }
        let now = node.now();
        let truth = CommittedShard {
            shard,
            role,
            primary,
            slots: spoken.owned,
            leaving: spoken.leaving,
            claims: spoken.claims,
            put_aside: spoken.aside.values().map(|it| it.slots.len()).sum(),
        };
        node.bus.set_self(truth, now);
        if role != ShardRole::Witness {
            node.bus
                .set_open_slots(&spoken.migrating, &spoken.importing);
        }
    }
}

fn has_witness(group: &Group, node: &NodeId) -> bool {
    let members = group.status().members;
    members
        .iter()
        .any(|m| m.member.name == *node && m.member.role == Role::Witness)
}
