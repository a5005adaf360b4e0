//! The executor's part of the [comparison of copies](holdfast_shard::comparison): it runs each step
//! at the right position in the log, and shows the results. The control thread sets the pace.

use crate::acl;
use crate::connection::ConnId;
use crate::core::Core;
use crate::executor::Executor;
use holdfast_ids::MemberId;
use holdfast_raft_log::Role;
use holdfast_resp::write;
use holdfast_shard::comparison::wire::{Outcome, Probe, ProbeReply};
use holdfast_shard::comparison::{Comparison, NAME_BYTES_MAX, Sent, State, position_for};
use holdfast_shard::replica::Replica;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::oneshot;
use tracing::{error, info};

/// How often a primary checks whether the comparison has been turned on.
const DISABLED_POLL: Duration = Duration::from_secs(4);

#[derive(Debug, Default)]
pub struct Copies {
    pub comparison: Comparison,
    /// The primary's probe, until this node has applied its entry.
    waiting: Option<(MemberId, Probe, oneshot::Sender<ProbeReply>)>,
    is_difference_logged: bool,
}

fn is_enabled(core: &Core) -> bool {
    core.config.yes("raft-compare-copies")
}

/// Returns the position in the log, if memory holds exactly the writes up to there.
fn exact_replica(core: &Core) -> Option<&Replica> {
    let journal = &core.shard.journal;
    let is_exact = journal.is_whole() && core.fx.is_empty();
    Some(journal.quorum().filter(|_| is_exact)?.replica())
}

impl Copies {
    /// Returns the next probe for `peer` and its CPU time, or else how long to wait.
    pub(crate) fn probe(
        &mut self,
        core: &Core,
        peer: MemberId,
    ) -> Result<(Sent, Duration), Duration> {
        if !is_enabled(core) {
            self.comparison.retain(&[]);
            return Err(DISABLED_POLL);
        }
        let data = (&core.engine, exact_replica(core).ok_or(Duration::ZERO)?);
        let (now, began_us) = (core.now, core.host.thread_cpu_us());
        let sent = (self.comparison).probe(peer, data, now.mono_ms(), now.unix_ms());
        let took = Duration::from_micros(core.host.thread_cpu_us().saturating_sub(began_us));
        Ok((sent.ok_or_else(|| self.pause(core, peer))?, took))
    }

    /// Returns the time until the next probe for `peer`.
    pub(crate) fn on_reply(
        &mut self,
        core: &Core,
        peer: MemberId,
        sent: &Sent,
        reply: Option<ProbeReply>,
    ) -> Duration {
        (self.comparison).on_reply(peer, sent, reply, core.now.mono_ms());
        self.log_change(core);
        self.pause(core, peer)
    }

    fn pause(&self, core: &Core, peer: MemberId) -> Duration {
        let due_ms = self.comparison.due_ms(peer);
        Duration::from_millis(due_ms.saturating_sub(core.now.mono_ms()))
    }

    /// Accepts a probe. The returned channel closes if this node misses the probe's position.
    pub(crate) fn on_probe(
        &mut self,
        core: &Core,
        primary: MemberId,
        probe: Probe,
    ) -> oneshot::Receiver<ProbeReply> {
        let (sender, receiver) = oneshot::channel();
        if is_enabled(core) {
            self.waiting = Some((primary, probe, sender));
            self.on_applied(core);
        } else {
            self.comparison.retain(&[]);
            let mut reply = ProbeReply::default();
            reply.set_outcome(Outcome::Disabled);
            let _ = sender.send(reply);
        }
        receiver
    }

    /// Answers the waiting probe if it is due. Must be called after every entry.
    pub(crate) fn on_applied(&mut self, core: &Core) {
        let Some((_, probe, _)) = &self.waiting else {
            return;
        };
        let position = exact_replica(core).map_or(Ordering::Greater, |it| position_for(it, probe));
        if let Some((primary, probe, sender)) = self.waiting.take_if(|_| position.is_ge())
            && position.is_eq()
        {
            let reply = (self.comparison).answer(primary, &core.engine, &probe, core.now.mono_ms());
            // The primary may have timed out.
            let _ = sender.send(reply);
            self.log_change(core);
        }
    }

    /// Never logs the keys, which are user data.
    fn log_change(&mut self, core: &Core) {
        let differs = self.differs(core);
        match (
            std::mem::replace(&mut self.is_difference_logged, differs),
            differs,
        ) {
            (false, true) => error!(
                "This node's data differs from another copy. 'holdfast status' names the keys. \
                 See \"Copies differ\" in docs/recovery.md"
            ),
            (true, false) => info!("No keys are known to differ between the copies any more"),
            _ => {}
        }
    }

    pub(crate) fn differs(&self, core: &Core) -> bool {
        self.comparison.differences().next().is_some() && is_enabled(core)
    }

    /// Returns the database and the name of each key that is known to differ.
    pub fn differing_keys(&self, core: &Core) -> BTreeSet<(u16, &[u8])> {
        let keys = self.comparison.differences().filter(|_| is_enabled(core));
        keys.map(|it| (it.unchecked.database(), &it.name[..]))
            .collect()
    }

    /// Returns the value of `durability_comparison`.
    pub(crate) fn state(&self, core: &Core) -> &'static str {
        let Some(group) = core.shard.journal.quorum().and_then(|it| it.group()) else {
            return "none";
        };
        let status = group.status();
        let peers = status.members.iter().filter(|it| {
            let is_compared = core.leads() || status.leader.is_none_or(|node| node == it.node);
            is_compared && it.voter && it.member.role == Role::Data && it.node != group.me()
        });
        let states = peers.map(|it| match is_enabled(core) {
            true => self.comparison.state(it.node, core.now.mono_ms()),
            false => State::Off,
        });
        states.max().map_or("none", State::name)
    }
}

/// `HOLDFAST DIFFERENCES`. It omits the keys on which the user may not run `EXISTS`. A truncated
/// name also needs `SCAN`, because the rest of it cannot be checked.
pub(crate) fn differences(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let user = ex.access.users.get(ex.core.conns[id].auth.user());
    let mut keys = ex.copies.differing_keys(&ex.core);
    keys.retain(|(db, name)| {
        let may_run =
            |argv: &[&[u8]]| user.is_some_and(|user| acl::may_run(&ex.core, user, *db, argv));
        may_run(&[b"exists", name]) && (name.len() < NAME_BYTES_MAX || may_run(&[b"scan", b"0"]))
    });
    let out = ex.core.out(id);
    write::array(out, keys.len());
    for (db, name) in keys {
        write::array(out, 2);
        write::int(out, db.into());
        write::bulk(out, name);
    }
}
