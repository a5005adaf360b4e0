//! Issues tickets to forwarding nodes, and answers their recovery requests from the receipts in the
//! shard's log. `docs/internals/forwarding.md` explains why the answers are final.

use super::dispatch::{drop_forwarded_client, end_forwarded_client};
use super::frames::{self, Invalid, Kind, Offer, Recover, Recovered, Ticket};
use super::links::Forwarding;
use crate::connection::forwarded_client::{EndReason, LinkId, Session};
use crate::connection::{ConnId, State};
use crate::core::Core;
use crate::core::recorder::{Positioned, Recovery};
use crate::executor::Executor;
use crate::scripts::Scripts;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_resp::write;
use holdfast_shard::entry::Level;
use holdfast_shard::receipts::{Receipt, SessionId};
use std::mem::discriminant;

/// Maximum number of recovery requests that wait for a commit. Further ones must be repeated.
const RECOVERIES_MAX: usize = 1 << 16;

/// Returns what this node can offer now. A ticket has no nonce yet.
fn current_offer(core: &Core) -> Offer {
    if core.settings.mode.is_durable() && !core.leads() {
        return Offer::Wait;
    }
    let journal = core.shard.journal.quorum().filter(|_| core.shard.gated);
    let Some(replica) = journal.map(|it| it.replica()) else {
        return Offer::Unrecorded;
    };
    if replica.level() < Level::RECEIPTS {
        return match replica.next_level() < Level::RECEIPTS {
            true => Offer::Unrecorded,
            false => Offer::Wait,
        };
    }
    // The index must be that of an own entry, which no earlier leader can have applied.
    match (replica.last_applied(), core.shard.journal.serving()) {
        (Some(last), Some(term)) if (last.term, last.leader) == (term, replica.me()) => {
            Offer::Ticket(Ticket {
                shard: replica.slots().shard(),
                index: last.index,
                nonce: 0,
            })
        }
        _ => Offer::Wait,
    }
}

/// Handles a `Recover` frame. Stops the session now, and answers in
/// [`advance_recovery`].
pub(super) fn on_recover(
    ex: &mut Executor,
    link: LinkId,
    session: Session,
    rest: &[u8],
) -> Result<(), Invalid> {
    let request = Recover::decode(rest)?;
    if super::suspects::is_still_executing(ex, link, session) {
        ex.forwarding.held_pings.insert((link, session));
        return Ok(());
    }
    let is_permitted = ex.forwarding.may_name(&ex.access, link, &request.user);
    let out = ex.forwarding.forwarder_out(link).ok_or(Invalid)?;
    if !is_permitted {
        Recovered::Unknown.put(out, session);
        return Ok(());
    }
    let recorder = &mut ex.core.shard.recorder;
    if recorder.recoveries.len() == RECOVERIES_MAX {
        Recovered::Retry.put(out, session);
        return Ok(());
    }
    let holder = recorder.link_of(request.ticket.id());
    let needs = None;
    (recorder.recoveries).insert((link, session), Recovery { request, needs });
    match holder.filter(|_| !injected("missing_fence")) {
        None => {}
        Some(holder) if holder == link => {
            if let Some(id) = ex.forwarding.forwarded_client(link, session) {
                drop_forwarded_client(ex, id);
            }
        }
        // The forwarding node has abandoned that link, but frames may still arrive on it.
        Some(holder) => {
            recorder.offers.insert(holder, None);
            for id in ex.forwarding.forwarded_clients_of(holder) {
                end_forwarded_client(&mut ex.core, &mut ex.blocked, id, EndReason::Deposed);
            }
        }
    }
    Ok(())
}

/// Sends the offers that have changed, and the frames that were waiting for a commit. Called at
/// the end of a turn, before any session's end is reported.
pub(super) fn advance_recovery(ex: &mut Executor) {
    let recorder = &ex.core.shard.recorder;
    if recorder.offers.is_empty() && recorder.recoveries.is_empty() {
        return;
    }
    let current = current_offer(&ex.core);
    ex.forwarding.send_offers(&mut ex.core, current);
    let mut recoveries = std::mem::take(&mut ex.core.shard.recorder.recoveries);
    recoveries.retain(|to, recovery| !try_recovery(ex, current, *to, recovery));
    ex.core.shard.recorder.recoveries = recoveries;
    let mut positioned = std::mem::take(&mut ex.core.shard.recorder.positioned);
    positioned.retain(|it| !ex.forwarding.try_send_rewritten(&mut ex.core, it));
    ex.core.shard.recorder.positioned = positioned;
}

/// Answers a recovery request unless it has to wait. Returns whether it is finished.
fn try_recovery(
    ex: &mut Executor,
    current: Offer,
    (link, session): (LinkId, Session),
    Recovery { request, needs }: &mut Recovery,
) -> bool {
    let (ticket, number) = (request.ticket.id(), session.0);
    let id = SessionId { ticket, number };
    let is_running = session_of_script(&mut ex.core, &mut ex.scripts) == Some(id);
    let Some(out) = ex.forwarding.forwarder_out(link) else {
        return true;
    };
    let can_decide = matches!(current, Offer::Ticket(own)
        if own.shard == request.ticket.shard && own.index >= ticket.index);
    let journal = &ex.core.shard.journal;
    let Some(state) = journal.shard_state().filter(|_| can_decide) else {
        Recovered::Retry.put(out, session);
        return true;
    };
    if !injected("missing_fence")
        && (is_running || *needs.get_or_insert(ex.core.executed_position()) > journal.durable())
    {
        return false;
    }
    let receipts = (state.receipts).unanswered(id, &request.user, request.answered);
    let replies = receipts.iter().flatten().map(|it| it.reply);
    match receipts {
        Some(_) => Recovered::Executed(replies.clone().collect()).put(out, session),
        None => Recovered::Unknown.put(out, session),
    }
    let recovered = replies.filter(|it| !it.is_empty()).count();
    let is_complete = receipts.as_ref().is_some_and(|it| it.len() == recovered);
    // An earlier primary may have failed between the commit and the delivery of the messages.
    let is_own = ex.core.shard.recorder.has_issued(ticket);
    let undelivered = receipts.iter().flatten().filter(|_| !is_own);
    let published: Vec<u8> = undelivered.flat_map(|it| it.published).copied().collect();
    publish_recovered(ex, &published);
    if let Some(journal) = ex.core.shard.journal.quorum_mut() {
        journal.recoveries.count(recovered, is_complete);
    }
    true
}

fn publish_recovered(ex: &mut Executor, published: &[u8]) {
    let reply = &[];
    for it in (Receipt { reply, published }).messages() {
        let (core, forwarding) = (&mut ex.core, &mut ex.forwarding);
        ex.pubsub
            .publish(core, forwarding, it.channel, it.text, it.sharded);
    }
}

/// Returns the recorded session that has started the suspended script.
fn session_of_script(core: &mut Core, scripts: &mut Scripts) -> Option<SessionId> {
    let caller: ConnId = scripts.paused_mut()?.run.caller;
    Some(core.conns.forwarded_client(caller)?.recording.as_ref()?.id)
}

impl Forwarding {
    fn send_offers(&mut self, core: &mut Core, current: Offer) {
        let recorder = &mut core.shard.recorder;
        let mut issued = Vec::new();
        for (link, sent) in &mut recorder.offers {
            // A ticket stays in force until it is revoked, which also ends its sessions.
            let stays = |it: Offer| {
                matches!(it, Offer::Ticket(_)) || discriminant(&it) == discriminant(&current)
            };
            if !sent.is_some_and(stays)
                && let Some(out) = self.forwarder_out(*link)
            {
                let offer = sent.insert(current);
                if let Offer::Ticket(ticket) = offer {
                    ticket.nonce = core.rng.next_u64().max(1);
                    issued.push(ticket.id());
                }
                offer.put(out);
            }
        }
        issued.into_iter().for_each(|it| recorder.on_issued(it));
    }

    /// Sends a blocked command with its resolved IDs, unless those are uncommitted. Returns whether
    /// nothing is left to do.
    fn try_send_rewritten(&mut self, core: &mut Core, it: &Positioned) -> bool {
        let Some(c) = core.conns.get_mut(it.conn) else {
            return true;
        };
        let client = c.forwarded_client_mut().filter(|c| c.begun == it.begun);
        let to = client.map(|client| (client.link, client.session));
        let (Some((link, session)), State::Blocked(blocked)) = (to, &c.state) else {
            return true;
        };
        if it.needs > core.shard.journal.durable() {
            return false;
        }
        if let Some(out) = self.forwarder_out(link) {
            let argv: Vec<&[u8]> = blocked.argv.iter().map(|arg| &arg[..]).collect();
            frames::put(out, Kind::Rewritten, session, |out| {
                out.extend_from_slice(&(it.begun - 1).to_le_bytes());
                write::command(out, &argv);
            });
        }
        true
    }
}
