//! `CLUSTER` subcommands that modify cluster state.

use super::command::{Aim, Then, Wanted, error, integer, refusal, text};
use super::{Call, ClusterCtl, Completed, Outcome, ShardControl, ShardError, ShardRequest};
use bytes::Bytes;
use holdfast_cluster_bus::{
    Bus, EpochError, Failover, ForgetError, MeetError, NodeView, Now, SlotError,
};
use holdfast_ids::{NodeId, SLOTS, SlotSet};
use holdfast_resp::write;
use tracing::info;

/// How long a command waits for a node to become known, to report whether its shard is durable, or
/// to report its slots.
pub(super) const INTRODUCTION_MS: u64 = 5000;
/// Default time that `SETSLOT` waits for replicas.
const SETSLOT_TIMEOUT_MS: u64 = 2000;
/// Error text: a non-durable node cannot import a slot from a durable owner.
const HAS_LOG: &str =
    "is under 'durability quorum' and this node is not, so it could not keep the slot";
/// Error text: a slot cannot be imported while stale keys remain in it.
const HAS_OLD_KEYS: &str = "previously belonged to this shard, and its old keys are about to be \
     deleted: try again in a few seconds";
/// Error text: a non-durable node cannot take a slot while it may have been failed over.
const MAY_BE_REPLACED: &str = "This node has just started, cannot reach enough primaries (or \
     recently could not), or is about to be replaced by a replica. A failover may have occurred: \
     try again in a few seconds. If the unreachable nodes are permanently lost, run CLUSTER \
     FORGET for them";
/// Error text: a durable shard cannot take slots that only appear to be unassigned.
const MAY_HAVE_SLOTS: &str = "has just joined or has not reported its slots yet: try again in a \
     few seconds. If it is down, add the slots on an older shard that knows their owners. If it \
     is lost permanently, run CLUSTER FORGET for it";
/// Error text: a durable shard cannot take over from the non-durable primary that it replicates,
/// because another replica may already have been promoted.
const MAY_HAVE_SUCCESSOR: &str = "This node has just started, or cannot reach enough primaries \
     (or recently could not). They may have promoted a replica of the primary that this shard \
     follows: try again in a few seconds. If they are permanently lost, run CLUSTER FORGET for \
     them";
/// Before a durable shard takes over from the non-durable primary that it replicates, it pings the
/// other primaries to rule out that they have promoted another replica. This is how long it waits
/// for their replies.
const ANSWERS_MS: u64 = 2000;
/// Default offset of the bus port from the client port.
const BUS_PORT_OFFSET: i64 = 10_000;

fn slot_of(arg: &[u8]) -> Option<u16> {
    integer(arg)
        .and_then(|slot| u16::try_from(slot).ok())
        .filter(|slot| *slot < SLOTS)
}

fn lookup(bus: &Bus, name: &[u8]) -> Option<NodeView> {
    NodeId::parse(name).and_then(|id| bus.node(&id))
}

/// The arguments of a `CLUSTER SETSLOT` that names a node.
struct SlotChange<'a> {
    slot: u16,
    peer: &'a Bytes,
    /// How long to wait for replicas; `None` waits indefinitely.
    timeout_ms: Option<u64>,
}

/// Parses the `TIMEOUT` option of `SETSLOT`, which limits the wait for replicas. `None` means no
/// limit. The error is the reply text.
fn setslot_timeout(args: &[Bytes]) -> Result<Option<u64>, &'static str> {
    let stable = args
        .get(1)
        .is_some_and(|action| action.eq_ignore_ascii_case(b"stable"));
    let options = args.get(if stable { 2 } else { 3 }..).unwrap_or_default();
    let at = options
        .iter()
        .position(|word| word.eq_ignore_ascii_case(b"timeout"));
    let Some(at) = at else {
        return Ok(Some(SETSLOT_TIMEOUT_MS));
    };
    let value = options.get(at + 1).ok_or("Missing timeout value")?;
    let value = integer(value).ok_or("timeout is not an integer or out of range")?;
    let timeout_ms = u64::try_from(value).map_err(|_| "timeout is negative")?;
    Ok((timeout_ms > 0).then_some(timeout_ms))
}

/// Applies a `CLUSTER` command that this replica received from its primary.
pub(super) fn follow_command(bus: &mut Bus, argv: &[Bytes], now: Now) {
    if !bus.myself().replica {
        return;
    }
    match argv {
        [_, name, slot, action, rest @ ..] if name.eq_ignore_ascii_case(b"setslot") => {
            if let Some(slot) = slot_of(slot) {
                follow_setslot(bus, slot, action, rest);
            }
        }
        // Sent by a primary that is shutting down, to make this fully caught-up replica take over.
        // The host and port are the primary's.
        [_, name, force, word, node, host, port]
            if name.eq_ignore_ascii_case(b"failover")
                && force.eq_ignore_ascii_case(b"force")
                && word.eq_ignore_ascii_case(b"replicaid")
                && NodeId::parse(node) == Some(bus.my_id())
                && bus.is_replica_of(host, integer(port).unwrap_or(0)) =>
        {
            match bus.fail_over(Failover::Force, now) {
                Ok(()) => info!("Forced failover primary request accepted."),
                Err(error) => info!("Refused the primary's failover request: {error}"),
            }
        }
        _ => {}
    }
}

fn follow_setslot(bus: &mut Bus, slot: u16, action: &[u8], rest: &[Bytes]) {
    let node = rest.first().and_then(|node| NodeId::parse(node));
    match (&action.to_ascii_lowercase()[..], node) {
        (b"migrating", Some(to)) => drop(bus.set_migrating(slot, &to)),
        (b"importing", Some(from)) => drop(bus.set_importing(slot, &from)),
        (b"stable", _) => bus.set_stable(slot),
        (b"node", Some(owner)) => bus.assign_slot(slot, &owner),
        _ => {}
    }
}

pub(super) fn done(reply: &mut Vec<u8>) -> Outcome {
    write::ok(reply);
    Outcome::Done
}

pub(super) fn fail(reply: &mut Vec<u8>, text: impl std::fmt::Display) -> Outcome {
    error(reply, text);
    Outcome::Done
}

impl ClusterCtl {
    pub(super) fn meet(&mut self, bus: &mut Bus, args: &[Bytes], now: Now, reply: &mut Vec<u8>) {
        let [ip, port, rest @ ..] = args else {
            return;
        };
        let in_range = |port: i64| u16::try_from(port).ok().filter(|port| *port != 0);
        let Some(base) = integer(port) else {
            return error(
                reply,
                format_args!("Invalid base port specified: {}", text(port)),
            );
        };
        let Some(port_number) = in_range(base) else {
            return error(reply, "Port number is out of range");
        };
        let bus_port = match rest {
            [] => base + BUS_PORT_OFFSET,
            [bus_port] => match integer(bus_port) {
                Some(bus_port) => bus_port,
                None => {
                    return error(
                        reply,
                        format_args!("Invalid bus port specified: {}", text(bus_port)),
                    );
                }
            },
            _ => {
                return error(
                    reply,
                    "unknown subcommand or wrong number of arguments for 'meet'. Try CLUSTER HELP.",
                );
            }
        };
        let Some(bus_port) = in_range(bus_port) else {
            return error(reply, "Cluster bus port number is out of range");
        };
        match bus.meet(&text(ip), port_number, bus_port, now) {
            Ok(()) => write::ok(reply),
            Err(MeetError::BadAddress) => {
                error(
                    reply,
                    format_args!(
                        "Invalid node address specified: {}:{}",
                        text(ip),
                        text(port)
                    ),
                );
            }
            Err(MeetError::Full) => error(reply, "Too many nodes or concurrent handshakes"),
            Err(MeetError::Server(node)) => error(
                reply,
                format_args!(
                    "Node {node} of this shard is still part of a durable server: restart it with \
                     'cluster-enabled yes' first"
                ),
            ),
        }
    }

    pub(super) fn set_config_epoch(&mut self, bus: &mut Bus, args: &[Bytes], reply: &mut Vec<u8>) {
        let Some(epoch) = args.first().and_then(|arg| integer(arg)) else {
            return error(reply, "value is not an integer or out of range");
        };
        let Ok(epoch) = u64::try_from(epoch) else {
            return error(
                reply,
                format_args!("Invalid config epoch specified: {epoch}"),
            );
        };
        match bus.set_config_epoch(epoch) {
            Ok(()) => write::ok(reply),
            Err(EpochError::NotAlone) => {
                error(
                    reply,
                    "The user can assign a config epoch only when the node does not know any other node.",
                );
            }
            Err(EpochError::NotZero) => error(reply, "Node config epoch is already non-zero"),
        }
    }

    /// Handles `ADDSLOTS`, `DELSLOTS`, `ADDSLOTSRANGE` and `DELSLOTSRANGE`.
    pub(super) fn change_slots(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        name: &str,
        call: &Call<'_>,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        let args = call.argv.get(2..).unwrap_or_default();
        let del = name.starts_with("del");
        let by_range = name.ends_with("range");
        if by_range && args.len() % 2 == 1 {
            return fail(
                reply,
                format_args!("wrong number of arguments for 'cluster|{name}' command"),
            );
        }
        let mut slots = SlotSet::new();
        let mut add = |start: u16, end: u16| -> Result<(), String> {
            for slot in start..=end {
                if !del && !bus.is_unassigned(slot) {
                    return Err(format!("Slot {slot} is already busy"));
                }
                if del && bus.slot_owner(slot).is_none() {
                    return Err(format!("Slot {slot} is already unassigned"));
                }
                if !slots.insert(slot) {
                    return Err(format!("Slot {slot} specified multiple times"));
                }
            }
            Ok(())
        };
        // As in Valkey, single slots are all parsed before any is checked, whereas ranges are
        // processed one at a time.
        if !by_range && args.iter().any(|arg| slot_of(arg).is_none()) {
            return fail(reply, "Invalid or out of range slot");
        }
        for pair in args.chunks(if by_range { 2 } else { 1 }) {
            let bounds = (
                pair.first().and_then(|arg| slot_of(arg)),
                pair.last().and_then(|arg| slot_of(arg)),
            );
            let (Some(start), Some(end)) = bounds else {
                return fail(reply, "Invalid or out of range slot");
            };
            if start > end {
                return fail(
                    reply,
                    format_args!("start slot number {start} is greater than end slot number {end}"),
                );
            }
            if let Err(why) = add(start, end) {
                return fail(reply, why);
            }
        }
        if del {
            return self.drop_slots(bus, shard, slots, reply);
        }
        if shard.is_quorum() {
            return self.take_free_slots(bus, shard, slots, call.now, reply);
        }
        // Refuse a slot that a reachable durable shard still serves. That shard would be forced to
        // give up the slot and hide its keys from clients.
        if let Some((slot, node)) = bus.served_elsewhere(&slots, call.now) {
            let why = format!(
                "Slot {slot} is still served by node {node}. Release it there with CLUSTER \
                 DELSLOTS or, if its shard is lost, stop that node first"
            );
            return fail(reply, why);
        }
        match bus.add_slots(&slots, call.now) {
            Ok(()) => done(reply),
            Err(SlotError::Busy(slot)) => fail(reply, format_args!("Slot {slot} is already busy")),
            Err(SlotError::Replaced) => fail(reply, MAY_BE_REPLACED),
        }
    }

    /// Claims slots that are unassigned in this node's view.
    ///
    /// A node that has just started or joined may not know that the slots already have an owner.
    /// The newest claim wins, so the real owner would lose the slots and hide their keys from
    /// clients. The command therefore waits until the other nodes have reported their slots.
    fn take_free_slots(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        slots: SlotSet,
        now: Now,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        if bus.awaited(now).is_none() {
            return self.take_slots(bus, shard, slots, now, reply);
        }
        let (token, until_ms) = (self.new_token(), now.mono_ms + INTRODUCTION_MS);
        self.wanted.push(Wanted {
            token,
            slots,
            until_ms,
        });
        Outcome::Pending(token)
    }

    /// Asks this node's shard to take ownership of `slots`. Fails if another durable shard still
    /// serves one of them.
    fn take_slots(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        slots: SlotSet,
        now: Now,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        match own_slots(bus, slots, now) {
            Ok(request) => self.ask(shard, request, Then::Ok, reply),
            Err(why) => fail(reply, why),
        }
    }

    /// Submits the slot claims that were waiting for other nodes to report their slots.
    fn take_wanted(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        now: Now,
    ) -> Vec<Completed> {
        let mut completed = Vec::new();
        for wanted in std::mem::take(&mut self.wanted) {
            let busy = wanted.slots.iter().find(|slot| !bus.is_unassigned(*slot));
            let awaited = bus.awaited(now);
            if busy.is_none() && awaited.is_some() && now.mono_ms < wanted.until_ms {
                self.wanted.push(wanted);
                continue;
            }
            let token = wanted.token;
            let request = match (busy, awaited) {
                (Some(slot), _) => Err(format!("Slot {slot} is already busy")),
                (None, Some(node)) => Err(format!("Node {node} {MAY_HAVE_SLOTS}")),
                (None, None) => own_slots(bus, wanted.slots, now),
            };
            let begun = request.map_err(ShardError::Refused);
            match begun.and_then(|request| shard.request(token, request)) {
                Ok(()) => {
                    self.pending.insert(token, Then::Ok);
                }
                Err(refused) => {
                    let mut reply = Vec::new();
                    refusal(&refused, &mut reply);
                    completed.push(Completed { token, reply });
                }
            }
        }
        completed
    }

    /// Unassigns slots. A durable shard releases its own slots by committing an entry to its Raft
    /// log. All other slots are only removed from this node's view of the cluster.
    ///
    /// On a replica, the request to release the shard's own slots is still submitted, so that it
    /// fails with an error. Replying OK would be unsafe: an operator who missed a change of leader
    /// would then assign the slots to another shard while this shard still owns them.
    fn drop_slots(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        slots: SlotSet,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        let me = bus.myself();
        let leader = Some(me.primary.unwrap_or(me.id));
        let mine: SlotSet = slots
            .iter()
            .filter(|slot| bus.slot_owner(*slot) == leader)
            .collect();
        if shard.is_quorum() && !mine.is_empty() {
            if let Some((slot, node)) = bus.handed_to(&mine) {
                let why = format!(
                    "Slot {slot} has been handed off to node {node}, which is about to serve it. \
                     If its whole shard is permanently lost, run CLUSTER FORGET for its nodes \
                     first"
                );
                return fail(reply, why);
            }
            return self.ask(
                shard,
                ShardRequest::DropSlots(mine),
                Then::DelSlots(slots),
                reply,
            );
        }
        bus.del_slots(&slots);
        done(reply)
    }

    pub(super) fn flush_slots(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        call: &Call<'_>,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        if !call.keyspace_empty {
            return fail(reply, "DB must be empty to perform CLUSTER FLUSHSLOTS.");
        }
        let mine = bus.myself().slots;
        self.drop_slots(bus, shard, mine, reply)
    }

    pub(super) fn setslot(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        call: &Call<'_>,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        let quorum = shard.is_quorum();
        let me = bus.myself();
        if me.replica || (quorum && !shard.is_leader() && !me.witness) {
            return fail(reply, "Please use SETSLOT only with masters.");
        }
        let args = call.argv.get(2..).unwrap_or_default();
        let timeout_ms = match setslot_timeout(args) {
            Ok(timeout_ms) => timeout_ms,
            Err(why) => return fail(reply, why),
        };
        let [slot, action, rest @ ..] = args else {
            return fail(
                reply,
                "Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP",
            );
        };
        let Some(slot) = slot_of(slot) else {
            return fail(reply, "Invalid or out of range slot");
        };
        let action = text(action).to_ascii_lowercase();
        if me.witness {
            // Cluster tools treat a witness as a primary without slots, and they notify every
            // primary of a slot's new owner.
            return match (action.as_str(), rest.first().map(|peer| lookup(bus, peer))) {
                ("stable", _) => done(reply),
                ("node", Some(Some(node))) if !node.replica && !node.myself => {
                    bus.assign_slot(slot, &node.id);
                    done(reply)
                }
                _ => fail(reply, "A witness holds no slots"),
            };
        }
        let change = |peer| SlotChange {
            slot,
            peer,
            timeout_ms,
        };
        match (action.as_str(), rest.first()) {
            (state @ ("migrating" | "importing"), Some(peer)) => {
                let migrating = state == "migrating";
                self.open_slot(bus, shard, call, change(peer), migrating, reply)
            }
            ("stable", _) if quorum => self.ask(
                shard,
                ShardRequest::SetStable(slot),
                Then::Stable(slot),
                reply,
            ),
            ("stable", _) if !call.is_replicated => Outcome::ReplicasFirst(timeout_ms),
            ("stable", _) => {
                bus.set_stable(slot);
                done(reply)
            }
            ("node", Some(peer)) => self.reassign_slot(bus, shard, call, change(peer), reply),
            _ => fail(
                reply,
                "Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP",
            ),
        }
    }

    /// `SETSLOT … MIGRATING`, or `SETSLOT … IMPORTING` if `migrating` is false.
    fn open_slot(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        call: &Call<'_>,
        change: SlotChange<'_>,
        migrating: bool,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        let SlotChange {
            slot,
            peer,
            timeout_ms,
        } = change;
        let quorum = shard.is_quorum();
        let mine = bus.slot_owner(slot) == Some(bus.my_id());
        if migrating && !mine {
            return fail(reply, format_args!("I'm not the owner of hash slot {slot}"));
        }
        if !migrating && mine {
            return fail(
                reply,
                format_args!("I'm already the owner of hash slot {slot}"),
            );
        }
        let Some(node) = lookup(bus, peer) else {
            return fail(
                reply,
                format_args!("I don't know about node {}", text(peer)),
            );
        };
        if node.myself {
            return fail(reply, "Target node is myself");
        }
        if node.replica {
            return fail(reply, "Target node is not a master");
        }
        if node.witness {
            return fail(reply, "Target node is a witness: it stores no data");
        }
        if !quorum && !migrating && node.quorum {
            // Refuse to import from a durable owner: this node would claim the slot as soon as that
            // owner released it, even if it was handed to a different node.
            return fail(reply, format_args!("Node {} {HAS_LOG}", node.id));
        }
        if !migrating && bus.is_vacated(slot) && call.keys_in_slot != 0 {
            // Imported keys would be deleted along with the stale ones.
            return fail(reply, format_args!("Slot {slot} {HAS_OLD_KEYS}"));
        }
        let peer = node.id;
        if !quorum && !call.is_replicated {
            return Outcome::ReplicasFirst(timeout_ms);
        }
        match (quorum, migrating) {
            (true, true) => {
                let aim = (&node, Aim::Open(slot));
                return self.once_introduced(bus, shard, aim, call.now, reply);
            }
            (true, false) => {
                let request = ShardRequest::SetImporting { slot, from: peer };
                return self.ask(shard, request, Then::Importing(slot, peer), reply);
            }
            (false, true) => drop(bus.set_migrating(slot, &peer)),
            (false, false) => drop(bus.set_importing(slot, &peer)),
        }
        done(reply)
    }

    /// `SETSLOT … NODE`.
    fn reassign_slot(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        call: &Call<'_>,
        change: SlotChange<'_>,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        let SlotChange {
            slot,
            peer,
            timeout_ms,
        } = change;
        let quorum = shard.is_quorum();
        let owner = bus.slot_owner(slot);
        let mine = owner == Some(bus.my_id());
        let Some(node) = lookup(bus, peer) else {
            return fail(reply, format_args!("Unknown node {}", text(peer)));
        };
        if node.replica {
            return fail(reply, "Target node is not a master");
        }
        if node.witness {
            return fail(reply, "Target node is a witness: it stores no data");
        }
        if mine && !node.myself && call.keys_in_slot != 0 {
            let why = "to a different node while I still hold keys for this hash slot.";
            return fail(reply, format_args!("Can't assign hashslot {slot} {why}"));
        }
        if quorum && node.myself && !mine {
            // A durable owner must first commit the hand-off of the slot to its Raft log. If the
            // owner is not durable, or there is none, this shard simply claims the slot.
            let Some(from) = owner.filter(|owner| !bus.has_no_log(owner)) else {
                let slots = [slot].into_iter().collect();
                return match owner {
                    Some(_) => self.take_slots(bus, shard, slots, call.now, reply),
                    None => self.take_free_slots(bus, shard, slots, call.now, reply),
                };
            };
            return self.ask(
                shard,
                ShardRequest::TakeSlot { slot, from },
                Then::Stable(slot),
                reply,
            );
        }
        if quorum && !node.myself && mine {
            let request = ShardRequest::GiveSlot { slot, to: node.id };
            return self.ask(shard, request, Then::Given(slot, node.id), reply);
        }
        if quorum && node.myself {
            return self.ask(
                shard,
                ShardRequest::SetStable(slot),
                Then::Stable(slot),
                reply,
            );
        }
        // Cluster tools send this command to every primary, even those not involved in the
        // migration. If this node is not involved and already knows the new owner, there is nothing
        // to do.
        if !quorum && bus.moved_elsewhere(slot, &node.id) {
            return done(reply);
        }
        // Completing an import bumps the config epoch, which is unsafe if this node may have been
        // failed over.
        let is_coming = node.myself && bus.importing().contains_key(&slot);
        if is_coming && bus.may_have_successor(call.now) {
            return fail(reply, MAY_BE_REPLACED);
        }
        if !quorum && !call.is_replicated {
            return Outcome::ReplicasFirst(timeout_ms);
        }
        bus.assign_slot(slot, &node.id);
        done(reply)
    }

    pub(super) fn forget(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        args: &[Bytes],
        now: Now,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        let name = args.first().map(|arg| &arg[..]).unwrap_or_default();
        let unknown = || format!("Unknown node {}", text(name));
        let Some(id) = NodeId::parse(name) else {
            return fail(reply, unknown());
        };
        match bus.can_forget(&id, now) {
            Err(ForgetError::Unknown) if !shard.has_member(&id) => return fail(reply, unknown()),
            Err(ForgetError::Myself) => {
                return fail(reply, "I tried hard but I can't forget myself...");
            }
            Err(ForgetError::MyPrimary) => return fail(reply, "Can't forget my master!"),
            Ok(()) | Err(ForgetError::Unknown) => {}
        }
        // In a durable shard, always submit the removal, because only the Raft log reliably tells
        // whether the node is a member. The bus does not list witnesses as shard members, and it
        // may already have forgotten the node through gossip.
        if shard.is_quorum() {
            return self.ask(
                shard,
                ShardRequest::RemoveMember(id),
                Then::Forget(id),
                reply,
            );
        }
        match bus.forget(&id, now) {
            Ok(()) => done(reply),
            Err(_) => fail(reply, unknown()),
        }
    }

    /// Advances pending commands. Must be called on every bus tick.
    pub fn on_tick(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        now: Now,
    ) -> Vec<Completed> {
        let mut completed = self.begin_successions(bus, shard, now);
        completed.extend(self.take_wanted(bus, shard, now));
        completed.extend(self.introduce(bus, shard, now));
        completed.extend(self.join_everywhere(bus, shard, now));
        completed
    }

    /// Advances pending `CLUSTER FAILOVER` commands of a durable shard that replicates a
    /// non-durable primary. The shard takes over from that primary only after the other primaries
    /// have confirmed that no other replica was promoted. Otherwise the writes acknowledged by that
    /// replica would be lost.
    fn begin_successions(
        &mut self,
        bus: &Bus,
        shard: &mut dyn ShardControl,
        now: Now,
    ) -> Vec<Completed> {
        let mut completed = Vec::new();
        for (token, asked_ms) in std::mem::take(&mut self.successions) {
            let mut reply = Vec::new();
            if bus.hears_elections(asked_ms, now) {
                match shard.request(token, ShardRequest::Succeed) {
                    Ok(()) => {
                        self.pending.insert(token, Then::Ok);
                        continue;
                    }
                    Err(refused) => refusal(&refused, &mut reply),
                }
            } else if now.mono_ms < asked_ms + ANSWERS_MS {
                self.successions.push((token, asked_ms));
                continue;
            } else {
                error(&mut reply, MAY_HAVE_SUCCESSOR);
            }
            completed.push(Completed { token, reply });
        }
        completed
    }

    pub(super) fn failover(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        call: &Call<'_>,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        let (mut force, mut takeover) = (false, false);
        for arg in call.argv.get(2..).unwrap_or_default() {
            if arg.eq_ignore_ascii_case(b"force") {
                force = true;
            } else if arg.eq_ignore_ascii_case(b"takeover") {
                takeover = true;
            } else {
                return fail(reply, "syntax error");
            }
        }
        if !shard.is_quorum() {
            let how = match (takeover, force) {
                (true, _) => Failover::Takeover,
                (false, true) => Failover::Force,
                (false, false) => Failover::Agreed,
            };
            return match bus.fail_over(how, call.now) {
                Ok(()) => done(reply),
                Err(refused) => fail(reply, refused),
            };
        }
        if shard.follows() {
            if force || takeover {
                let why = "The primary must report its final replication offset. If it is lost \
                     permanently, run REPLICAOF NO ONE here, then CLUSTER FORGET for it, then \
                     CLUSTER ADDSLOTS";
                return fail(reply, why);
            }
            let token = self.new_token();
            bus.ping_all(call.now);
            self.successions.push((token, call.now.mono_ms));
            return Outcome::Pending(token);
        }
        let me = bus.myself();
        if !me.replica || shard.is_leader() {
            return fail(reply, "You should send CLUSTER FAILOVER to a replica");
        }
        if takeover {
            // `TAKEOVER` promotes without a majority, which could lose an acknowledged write.
            return fail(
                reply,
                "CLUSTER FAILOVER TAKEOVER is not possible in a shard under 'durability quorum'",
            );
        }
        let Some(primary) = me.primary.and_then(|primary| bus.node(&primary)) else {
            return fail(reply, "I'm a replica but my master is unknown to me");
        };
        if !force && (primary.failed || !primary.connected) {
            return fail(
                reply,
                "Master is down or failed, please use CLUSTER FAILOVER FORCE",
            );
        }
        // Like Valkey, reply when the failover starts rather than when it completes. Tools then
        // poll the roles.
        let token = self.new_token();
        match shard.request(token, ShardRequest::TakeLeadership { force }) {
            Ok(()) => {
                info!("Manual failover user request accepted.");
                self.pending.insert(token, Then::Log("Manual failover"));
                done(reply)
            }
            Err(refused) => {
                refusal(&refused, reply);
                Outcome::Done
            }
        }
    }

    pub(super) fn reset(
        &mut self,
        bus: &mut Bus,
        shard: &mut dyn ShardControl,
        call: &Call<'_>,
        reply: &mut Vec<u8>,
    ) -> Outcome {
        let hard = match call.argv.get(2..).unwrap_or_default() {
            [] => false,
            [how] if how.eq_ignore_ascii_case(b"soft") => false,
            [how] if how.eq_ignore_ascii_case(b"hard") => true,
            _ => return fail(reply, "syntax error"),
        };
        // A primary that is marked as failed may be reset even if it has keys. Its shard has
        // continued without it, so the keys are stale. `REPLICATE` makes the same exception.
        let me = bus.myself();
        if !me.replica && !me.failed && !call.keyspace_empty {
            return fail(
                reply,
                "CLUSTER RESET can't be called with master nodes containing keys",
            );
        }
        let id = hard.then(|| bus.new_node_id());
        let new_shard = bus.new_shard_id();
        if shard.is_quorum() {
            let request = ShardRequest::LeaveAndReset {
                node: id.unwrap_or(bus.my_id()),
                shard: new_shard,
            };
            return self.ask(shard, request, Then::Reset(id, new_shard), reply);
        }
        bus.reset(id, new_shard, call.now);
        done(reply)
    }
}

/// Builds the request with which this node's shard takes ownership of `slots`. Returns an error
/// text if another durable shard still serves one of them.
///
/// That can happen even for slots that look unassigned, because an operator may have run
/// `CLUSTER FORGET` on the nodes of a shard that seemed lost but still responds.
pub fn own_slots(bus: &mut Bus, slots: SlotSet, now: Now) -> Result<ShardRequest, String> {
    if let Some((slot, node)) = bus.served_elsewhere(&slots, now) {
        return Err(format!(
            "Slot {slot} is still served by node {node}. Move it with CLUSTER MIGRATESLOTS there, \
             or release it there with CLUSTER DELSLOTS. If its shard can no longer elect a \
             leader, run 'holdfast-server rebuild-shard' there to rebuild it. To discard its keys \
             instead, run CLUSTER FORGET for all of its nodes"
        ));
    }
    let taken = bus.draw_slot_epoch();
    Ok(ShardRequest::OwnSlots { slots, taken })
}
