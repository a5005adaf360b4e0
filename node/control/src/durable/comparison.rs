//! Paces the [comparison of copies](holdfast_shard::comparison), and carries its messages.

use super::app::Shard;
use holdfast_executor::requests::{AnswerProbe, BeginProbe, EndProbe, RetainCompared};
use holdfast_ids::MemberId;
use holdfast_raft_log::{Caller, Group, Leadership, MemberStatus, Role, ticks};
use holdfast_shard::comparison::wire::{Body, Message, Probe, ProbeReply, encode_request};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tracing::debug;

/// The pause after a probe is this many times the duration of its digest, within the bounds below.
/// With the messages, that stays under 1 % of a core, however many replicas there are.
const PAUSE_FACTOR: u32 = 200;
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The interval at which the role and the members are checked.
const POLL: Duration = Duration::from_secs(1);
/// How long a replica may take to reach a probe's entry.
const REPLY_LIMIT: Duration = Duration::from_secs(5);
/// The pause after a connection has failed.
const RETRY: Duration = Duration::from_secs(2);

struct Peer {
    caller: Option<Caller>,
    due: Instant,
}

/// Probes the other data nodes in turn whenever this node is the primary.
pub(crate) async fn run(shard: Shard, group: Group) {
    let mut peers = BTreeMap::<MemberId, Peer>::new();
    let (mut known, mut pause) = (None, POLL);
    while !group.is_stopping() {
        ticks::doze(std::mem::replace(&mut pause, POLL)).await;
        let status = group.status();
        let is_peer = |it: &&MemberStatus| it.member.role == Role::Data && it.node != shard.me;
        let members = status.members.iter().filter(is_peer);
        let ids: Vec<MemberId> = members.clone().map(|it| it.node).collect();
        let leads = matches!(status.leadership, Leadership::Leader(_));
        peers.retain(|id, _| leads && ids.contains(id));
        if known.as_ref() != Some(&ids) {
            known = Some(ids.clone());
            // This fails only if the node is leaving the shard.
            let _ = shard.run_now(|group| RetainCompared(group, ids)).await;
        }
        let ready = members.filter(|it| leads && status.condition_of(it).serves());
        let Some(member) = ready.min_by_key(|it| peers.get(&it.node).map(|it| it.due)) else {
            continue;
        };
        let (caller, due) = (None, Instant::now());
        let peer = peers.entry(member.node).or_insert(Peer { caller, due });
        if peer.due > due {
            pause = pause.min(peer.due - due);
            continue;
        }
        let probed = probe(&shard, &group, member, &mut peer.caller).await;
        let (took, rest) = probed.unwrap_or_else(|error| {
            debug!("cannot compare data with {}: {error}", member.member.name);
            (Duration::ZERO, RETRY)
        });
        peer.due = Instant::now() + rest;
        pause = (took * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
    }
}

/// Compares one range. Returns the duration of its digest, and the time until the next is due.
async fn probe(
    shard: &Shard,
    group: &Group,
    member: &MemberStatus,
    kept: &mut Option<Caller>,
) -> io::Result<(Duration, Duration)> {
    let (sent, took) = match shard.run(|group| BeginProbe(group, member.node)).await? {
        Ok(begun) => begun,
        Err(rest) => return Ok((Duration::ZERO, rest)),
    };
    let connect = || group.caller(member.node, member.member.name);
    let mut caller = kept.take().map_or_else(connect, Ok)?;
    let call = async {
        let request = encode_request(Body::Probe(sent.probe.clone()));
        let mut stream = caller.call(request).await?;
        let bytes = stream.chunk().await?.unwrap_or_default();
        // Dropping a stream before its end would reset it.
        stream.chunk().await?;
        ProbeReply::decode(bytes).map_err(io::Error::other)
    };
    let reply = match timeout(REPLY_LIMIT + RETRY, call).await {
        Ok(Err(error)) if error.kind() == io::ErrorKind::Unsupported => None,
        Ok(reply) => Some(reply?),
        Err(_) => return Err(io::ErrorKind::TimedOut.into()),
    };
    *kept = Some(caller);
    let end = |group| EndProbe(group, member.node, Box::new(sent), reply);
    Ok((took, shard.run_now(end).await?))
}

/// Answers the primary's probe.
pub(super) async fn answer(shard: &Shard, primary: MemberId, probe: Probe) -> ProbeReply {
    // Later entries must not overtake the probe by joining a batch that is already queued.
    shard.pending_batch.close();
    let reply = async {
        let waiting = shard.run_now(|group| AnswerProbe(group, primary, Box::new(probe)));
        waiting.await.ok()?.await.ok()
    };
    let reply = timeout(REPLY_LIMIT, reply).await;
    reply.ok().flatten().unwrap_or_default()
}
