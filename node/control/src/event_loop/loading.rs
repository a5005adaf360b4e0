//! The control loop of a restarted data node while it loads its snapshot and replays its log.
//!
//! Clients with an old slot map reconnect as soon as the node listens, and most libraries pass
//! `-LOADING` to the application. The node therefore runs its bus, answers queries about the
//! topology, and tells the executor where to redirect or forward commands.
//!
//! The shard's slots are unknown until the load ends, so nothing here may change them, or the
//! shard's members. The node advertises the offset 0, so that no node offers it for reads.

use super::inbox::{Inbox, KEPT_MAX, LOADING_REPLY_DELAY};
use super::{Control, next_host_event};
use crate::bus::{BusEvent, BusStartError};
use crate::cluster::HostEvent;
use crate::error::ControlError;
use crate::forming::Forming;
use crate::reply::{is_command, reply};
use crate::startup::PendingMember;
use bytes::Bytes;
use holdfast_executor::mailbox::{ToControl, ToExecutor};
use holdfast_executor::requests::NoteLeaderWhileLoading;
use holdfast_executor::texts::LOADING;
use holdfast_ids::NodeId;
use holdfast_raft_log::{Group, Role};
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// How long after the start queries wait for contact with the leader. Until then, the bus may know
/// only the topology from before the restart.
const LEADER_WAIT: Duration = Duration::from_secs(1);

/// The `CLUSTER` subcommands that only read the bus's view.
const QUERIES: [&str; 10] = [
    "count-failure-reports",
    "info",
    "links",
    "myid",
    "myshardid",
    "nodes",
    "replicas",
    "shards",
    "slaves",
    "slots",
];

/// Why the load was abandoned.
enum Interrupt {
    Shutdown,
    Failed(ControlError),
}

struct Loading<'a> {
    control: &'a mut Control,
    pending: &'a PendingMember,
    began: Instant,
    /// The leader that the executor was last told.
    leader: Option<NodeId>,
    /// The messages that cannot be handled yet.
    postponed: VecDeque<ToControl>,
}

impl Control {
    /// Starts the group of a data node. Returns `None` if a shutdown interrupts that.
    pub(super) async fn load(
        mut self,
        pending: PendingMember,
        inbox: &mut Inbox,
    ) -> Result<Option<Control>, ControlError> {
        let name_file = self.env.settings.name_file.clone();
        let (done, loaded) = oneshot::channel();
        let start = async {
            let member = pending.start(&name_file).await;
            drop(done);
            member.map_err(Interrupt::Failed)
        };
        let loading = Loading {
            control: &mut self,
            pending: &pending,
            began: Instant::now(),
            leader: None,
            postponed: VecDeque::new(),
        };
        // The loop ends by itself, because cancelling it would lose actions of the bus.
        let member = match tokio::try_join!(start, loading.serve(inbox, loaded)) {
            Ok((member, ())) => member,
            Err(Interrupt::Shutdown) => return Ok(None),
            Err(Interrupt::Failed(error)) => return Err(error),
        };
        (self.shards.member, self.shards.context) = (Some(member), Some(pending.context));
        self.shards.tune_groups(&self.env.config);
        if let Some(host) = &self.host {
            self.migrations
                .start_durable(&self.env, &self.shards, &host.node)
                .await?;
        }
        Ok(Some(self))
    }
}

impl Loading<'_> {
    /// Runs until the sender of `loaded` is dropped.
    async fn serve(
        mut self,
        inbox: &mut Inbox,
        mut loaded: oneshot::Receiver<()>,
    ) -> Result<(), Interrupt> {
        let Control {
            host, env, upgrade, ..
        } = &mut *self.control;
        let Some(host) = host.as_mut().filter(|_| self.pending.knows_peers) else {
            return tokio::select! {
                biased;
                _ = loaded => Ok(()),
                () = inbox.end_of_start(&env.executor) => Err(Interrupt::Shutdown),
            };
        };
        host.node.bus.set_upgrade_stage(upgrade.stage());
        loop {
            tokio::select! {
                biased;
                settled = self.settle() => settled.map_err(Interrupt::Failed)?,
                () = inbox.end(None) => return Err(Interrupt::Shutdown),
            }
            let has_room = self.postponed.len() < KEPT_MAX;
            tokio::select! {
                biased;
                _ = &mut loaded => break,
                event = next_host_event(&mut self.control.host) => self.on_host_event(event),
                message = inbox.next_if(has_room) => match message {
                    None | Some(ToControl::Shutdown) => return Err(Interrupt::Shutdown),
                    Some(message) => self.on_message(message),
                },
            }
        }
        inbox.put_back(self.postponed);
        Ok(())
    }

    async fn settle(&mut self) -> Result<(), ControlError> {
        let (env, Some(host)) = (&self.control.env, &mut self.control.host) else {
            return Ok(());
        };
        let failed = |error| BusStartError::Io(env.settings.nodes_conf.clone(), error);
        if host.settle().await.map_err(failed)?
            && let Some(links) = env.links()
        {
            links.on_view(&host.node.bus);
        }
        Ok(())
    }

    fn on_host_event(&mut self, event: HostEvent) {
        let Control {
            host: Some(host),
            env,
            shards,
            sentinel,
            forming,
            forwarding,
            ..
        } = &mut *self.control
        else {
            return;
        };
        let is_tick = matches!(event, HostEvent::Bus(BusEvent::Tick));
        // A voter's group runs during the load, once its files are verified.
        let group = self.pending.context.server.group(&self.pending.shard);
        if let Some(group) = &group {
            host.node
                .bus
                .set_members(group.member_names().into_iter().collect());
        }
        if let Some(forwarding) = forwarding
            .as_ref()
            .filter(|_| is_tick && !env.settings.cluster)
        {
            forwarding.on_group(group.as_ref());
        }
        host.on_event(event, shards);
        let bus = &mut host.node.bus;
        // A durable server needs the group to connect to its leader.
        let announced = || bus.announced_leader().filter(|_| env.settings.cluster);
        let leader_of_log = group.as_ref().and_then(leader_of);
        let leader = leader_of_log.or_else(announced);
        if let Some(leader) = leader {
            bus.follow_while_loading(leader);
        }
        let note = || ToExecutor::request(NoteLeaderWhileLoading(leader));
        let is_new = leader != self.leader && env.executor.try_send(note()).is_ok();
        if is_new {
            self.leader = leader;
        } else if !is_tick {
            return;
        }
        let had_conflict = forming.as_ref().is_some_and(Forming::had_conflict);
        if let Some(sentinel) = sentinel
            .as_mut()
            .filter(|_| group.is_some() && !had_conflict)
        {
            sentinel.show(bus, group.as_ref(), false);
            sentinel.report(&env.executor);
        }
        // A node that forwards commands must learn of changed passwords.
        if leader_of_log.is_some() {
            self.control.start_replicator();
        }
        for message in std::mem::take(&mut self.postponed) {
            self.on_message(message);
        }
    }

    fn on_message(&mut self, message: ToControl) {
        let elapsed = self.began.elapsed();
        let knows_topology = self.leader.is_some() || elapsed >= LEADER_WAIT;
        match message {
            ToControl::Command { ref argv, .. } if knows_topology && is_query(argv) => {
                self.control.on_message(message);
            }
            ToControl::Command { token, .. }
            | ToControl::Log(token, ..)
            | ToControl::Standby(token, _)
                if elapsed >= LOADING_REPLY_DELAY =>
            {
                let text = format!("-{LOADING}\r\n");
                reply(&self.control.env.executor, token, text.into_bytes());
            }
            ToControl::Config(_) | ToControl::Logins(_) | ToControl::Publish { .. } => {
                self.control.on_message(message);
            }
            _ => self.postponed.push_back(message),
        }
    }
}

fn is_query(argv: &[Bytes]) -> bool {
    is_command(argv, &["info"])
        || QUERIES
            .iter()
            .any(|name| is_command(argv, &["cluster", name]))
}

/// Returns the leader, if it is another data node and in contact with this one. The saved vote may
/// name a leader that is long gone.
fn leader_of(group: &Group) -> Option<NodeId> {
    let status = group.status();
    let leader = status
        .leader
        .filter(|it| *it != group.me() && !status.is_cut_off)?;
    let leader = &status.members.iter().find(|it| it.node == leader)?.member;
    (leader.role == Role::Data).then_some(leader.name)
}
