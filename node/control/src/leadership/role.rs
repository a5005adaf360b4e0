//! What this node is to its shard: leader, follower, witness, or none of these. The bus is told.

use crate::event_loop::committed_slots::Spoken;
use crate::event_loop::{Control, ControlError};
use crate::membership::member::MemberEvent;
use holdfast_cluster_bus::ShardTruth;
use holdfast_ids::{NodeId, ShardId, ShardRole};
use holdfast_raft_log::{Group, Leadership, Role, spawn};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tracing::{info, warn};

/// Whoever speaks of another line of the shard and proves nothing is asked again after this time.
const LINE_PAUSE: Duration = Duration::from_millis(500);

/// This node's role in its shard, as its Raft group last reported it.
pub(crate) struct OwnRole {
    pub leadership: Leadership,
    /// The shard has gone on without this node.
    pub removed: bool,
    /// The node may have another name. It is noted beside the logs once `nodes.conf` has it.
    pub renamed: bool,
    /// Another node serves the shard with another history, and this process is about to end.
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
                    // The node has another name since (`CLUSTER RESET HARD`).
                    let context = context.clone();
                    spawn(async move {
                        group.stop().await;
                        context.return_to(group.shard());
                    });
                    return Ok(());
                }
                info!("Witness of shard {} again", group.shard());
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
        // Each attempt at an election has a new term, which is no news.
        let is_known = match (&self.role.leadership, &leadership) {
            (Leadership::Follower { leader: a, .. }, Leadership::Follower { leader: b, .. }) => {
                a == b
            }
            (before, now) => before == now,
        };
        match leadership {
            _ if is_known => {}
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
        // The executor may be busy for long: that may be why another node leads.
        let role = self.role();
        if let ((ShardRole::Replica, leader), Some(host)) = (role, &mut self.host) {
            let now = host.node.now();
            let bus = &mut host.node.bus;
            // It may have yet to hear that this node has gone to another shard.
            let told = bus.truth().map(|truth| truth.shard);
            if told == Some(shard) {
                bus.step_down(leader, now);
            }
        }
    }

    /// Has this witness begin anew where its log has failed. A task may have the group, such as
    /// one that joins the shard. Then that is seen to once the task has given it back.
    pub(crate) fn replace_failed(&mut self) -> Result<(), ControlError> {
        let Some(context) = &self.context else {
            return Ok(());
        };
        let replaced = context.replace_failed(&mut self.witness);
        replaced.map_err(ControlError::Failed)
    }

    /// The executor stands still: whoever can serve shall have the leadership. Without a log others
    /// elect a replica of this node once it is silent.
    pub(crate) fn on_silence(&mut self, silent: Duration) {
        if !self.settings.quorum {
            warn!(
                "No client was served for {} ms: this node is silent on the cluster bus until one is",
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
                Err(error) => warn!("The shard was not handed over to {next}: {error}"),
            }
        });
    }

    /// Somebody says on the bus that the shard was rebuilt without this node. The node there is to prove it.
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
            let proven = group.line_at(&node).await;
            let event = MemberEvent::Line { ours, node, proven };
            // If the loop has gone, so be it.
            let _ = events.send(event).await;
            if proven.is_none() {
                tokio::time::sleep(LINE_PAUSE).await;
            }
            busy.store(false, Ordering::Relaxed);
        });
    }

    /// The shard was rebuilt from another node, and that one goes on.
    pub(crate) fn give_way(&mut self) {
        let bus = self.host.as_ref().map(|host| &host.node.bus);
        // The node may have joined again. The bus has yet to hear of that log.
        if let Some(bus) = bus.filter(|bus| bus.is_outlived())
            && let Some(member) = &self.member
            && !member.group.removed().get()
            && member.group.lines().first().copied() == bus.own_line()
        {
            member.group.note_removal();
            // The next leader of those that were given up is to hear it as well.
            let group = member.group.clone();
            spawn(async move {
                if let Some(next) = group.next_leader().await
                    && let Err(error) = group.transfer_to(next).await
                {
                    info!("{next} has yet to hear that the shard was rebuilt: {error}");
                }
            });
        }
        let rival = bus.and_then(|bus| bus.rival().zip(bus.own_line()));
        let (Some((rival, line)), Some(member)) = (rival, &self.member) else {
            return;
        };
        // The node may have gone to another shard since.
        if self.role.gives_way || member.group.lines().first() != Some(&line) {
            return;
        }
        self.role.gives_way = true;
        let group = member.group.clone();
        let why = format!(
            "the shard was rebuilt from another node, too, and goes on with node {rival}. This node stops, lest there be \
             two shards with the same slots. To go on with the other one, empty this directory, and join it by CLUSTER \
             MEET and CLUSTER REPLICATE. To go on with this one, stop the other one for good, and say \
             'holdfast-server rebuild-shard' here again"
        );
        // The loop hears of the end as of any other failure.
        spawn(async move { group.give_way(&why).await });
    }

    /// What this node is to its shard, and the primary if that is another node and known.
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

    /// The bus tells others whether a quorum follows this node. It does so with whatever it sends next.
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

    /// The bus keeps the members of this node's shards, whoever else is told to forget them.
    pub(crate) fn show_members(&mut self) {
        let mut groups = self.groups();
        groups.retain(|group| !group.removed().get());
        let members = groups.iter().flat_map(Group::member_names);
        if let Some(host) = &mut self.host {
            host.node.bus.set_members(members.collect());
        }
    }

    pub(crate) fn tell_bus(&mut self, spoken: Spoken) {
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
        let truth = ShardTruth {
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

/// Whether `node` is one of the group's witnesses.
fn has_witness(group: &Group, node: &NodeId) -> bool {
    let members = group.status().members;
    members
        .iter()
        .any(|m| m.member.name == *node && m.member.role == Role::Witness)
}
