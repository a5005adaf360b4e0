//! `CLUSTER` subcommands that modify cluster state.

use super::command::{Aim, DONE, Handled, Handler, Then, Wanted, fail, text};
use super::{Call, Completed, Outcome, ShardError, ShardRequest, UNDER_WAY, refused};
use bytes::Bytes;
use holdfast_cluster_bus::{
    Bus, EpochError, Failover, ForgetError, MeetError, NodeView, Now, SlotError,
};
use holdfast_ids::{NodeId, SLOTS, SlotSet};
use holdfast_resp::parse_i64;
use tracing::{info, warn};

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
const MEET_ARITY: &str =
    "unknown subcommand or wrong number of arguments for 'meet'. Try CLUSTER HELP.";
const SETSLOT_SYNTAX: &str =
    "Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP";
/// Default offset of the bus port from the client port.
const BUS_PORT_OFFSET: i64 = 10_000;

fn slot_of(arg: &[u8]) -> Option<u16> {
    parse_i64(arg)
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
    let value = parse_i64(value).ok_or("timeout is not an integer or out of range")?;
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
                && bus.is_replica_of(host, parse_i64(port).unwrap_or(0)) =>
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

impl Handler<'_> {
    pub(super) fn meet(&mut self, args: &[Bytes]) -> Handled {
        let [ip, port, rest @ ..] = args else {
            return fail(MEET_ARITY);
        };
        let in_range = |port: i64| u16::try_from(port).ok().filter(|port| *port != 0);
        let Some(base) = parse_i64(port) else {
            return fail(format!("Invalid base port specified: {}", text(port)));
        };
        let Some(port_number) = in_range(base) else {
            return fail("Port number is out of range");
        };
        let bus_port = match rest {
            [] => base + BUS_PORT_OFFSET,
            [bus_port] => parse_i64(bus_port).ok_or_else(|| {
                refused(format!("Invalid bus port specified: {}", text(bus_port)))
            })?,
            _ => return fail(MEET_ARITY),
        };
        let Some(bus_port) = in_range(bus_port) else {
            return fail("Cluster bus port number is out of range");
        };
        match self.bus.meet(&text(ip), port_number, bus_port, self.now) {
            Ok(()) => DONE,
            Err(MeetError::BadAddress) => {
                let (ip, port) = (text(ip), text(port));
                fail(format!("Invalid node address specified: {ip}:{port}"))
            }
            Err(MeetError::Full) => fail("Too many nodes or concurrent handshakes"),
            Err(MeetError::Server(node)) => fail(format!(
                "Node {node} of this shard is still part of a durable server: restart it with \
                     'cluster-enabled yes' first"
            )),
        }
    }

    pub(super) fn set_config_epoch(&mut self, args: &[Bytes]) -> Handled {
        let Some(epoch) = args.first().and_then(|arg| parse_i64(arg)) else {
            return fail("value is not an integer or out of range");
        };
        let Ok(epoch) = u64::try_from(epoch) else {
            return fail(format!("Invalid config epoch specified: {epoch}"));
        };
        match self.bus.set_config_epoch(epoch) {
            Ok(()) => DONE,
            Err(EpochError::NotAlone) => fail(
                "The user can assign a config epoch only when the node does not know any other node.",
            ),
            Err(EpochError::NotZero) => fail("Node config epoch is already non-zero"),
        }
    }

    /// Handles `ADDSLOTS`, `DELSLOTS`, `ADDSLOTSRANGE` and `DELSLOTSRANGE`.
    pub(super) fn change_slots(&mut self, name: &str, call: &Call<'_>) -> Handled {
        let args = call.argv.get(2..).unwrap_or_default();
        let del = name.starts_with("del");
        let by_range = name.ends_with("range");
        if by_range && args.len() % 2 == 1 {
            return fail(format!(
                "wrong number of arguments for 'cluster|{name}' command"
            ));
        }
        // A replica does not announce its own slots, but would defend them against its primary.
        if !del && self.bus.is_plain_replica() {
            let range = if by_range { "RANGE" } else { "" };
            return fail(format!(
                "Please use ADDSLOTS{range}/DELSLOTS{range} only with primaries."
            ));
        }
        let mut slots = SlotSet::new();
        let mut add = |start: u16, end: u16| -> Result<(), String> {
            for slot in start..=end {
                if !del && !self.bus.is_unassigned(slot) {
                    return Err(format!("Slot {slot} is already busy"));
                }
                if del && self.bus.slot_owner(slot).is_none() {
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
            return fail("Invalid or out of range slot");
        }
        for pair in args.chunks(if by_range { 2 } else { 1 }) {
            let bounds = (
                pair.first().and_then(|arg| slot_of(arg)),
                pair.last().and_then(|arg| slot_of(arg)),
            );
            let (Some(start), Some(end)) = bounds else {
                return fail("Invalid or out of range slot");
            };
            if start > end {
                return fail(format!(
                    "start slot number {start} is greater than end slot number {end}"
                ));
            }
            add(start, end).map_err(refused)?;
        }
        if del {
            return self.drop_slots(slots);
        }
        if self.shard.is_quorum() {
            return self.take_free_slots(slots);
        }
        // Refuse a slot that a reachable durable shard still serves. That shard would be forced to
        // give up the slot and hide its keys from clients.
        if let Some((slot, node)) = self.bus.served_elsewhere(&slots, self.now) {
            let why = format!(
                "Slot {slot} is still served by node {node}. Release it there with CLUSTER \
                 DELSLOTS or, if its shard is lost, stop that node first"
            );
            return fail(why);
        }
        match self.bus.add_slots(&slots, self.now) {
            Ok(()) => DONE,
            Err(SlotError::Busy(slot)) => fail(format!("Slot {slot} is already busy")),
            Err(SlotError::Replaced) => fail(MAY_BE_REPLACED),
        }
    }

    /// Claims slots that are unassigned in this node's view.
    ///
    /// A node that has just started or joined may not know that the slots already have an owner.
    /// The newest claim wins, so the real owner would lose the slots and hide their keys from
    /// clients. The command therefore waits until the other nodes have reported their slots.
    fn take_free_slots(&mut self, slots: SlotSet) -> Handled {
        if self.bus.awaited(self.now).is_none() {
            return self.take_slots(slots);
        }
        let (token, until_ms) = (self.ctl.new_token(), self.now.mono_ms + INTRODUCTION_MS);
        self.ctl.wanted.push(Wanted {
            token,
            slots,
            until_ms,
        });
        Ok(Outcome::Pending(token))
    }

    /// Asks this node's shard to take ownership of `slots`. Fails if another durable shard still
    /// serves one of them.
    fn take_slots(&mut self, slots: SlotSet) -> Handled {
        let request = own_slots(self.bus, slots, self.now).map_err(refused)?;
        self.ask(request, Then::Ok)
    }

    /// Submits the slot claims that were waiting for other nodes to report their slots.
    pub(super) fn take_wanted(&mut self) -> Vec<Completed> {
        let mut completed = Vec::new();
        for wanted in std::mem::take(&mut self.ctl.wanted) {
            let busy = wanted
                .slots
                .iter()
                .find(|slot| !self.bus.is_unassigned(*slot));
            let awaited = self.bus.awaited(self.now);
            if busy.is_none() && awaited.is_some() && self.now.mono_ms < wanted.until_ms {
                self.ctl.wanted.push(wanted);
                continue;
            }
            let token = wanted.token;
            let request = match (busy, awaited) {
                (Some(slot), _) => Err(format!("Slot {slot} is already busy")),
                (None, Some(node)) => Err(format!("Node {node} {MAY_HAVE_SLOTS}")),
                (None, None) => own_slots(self.bus, wanted.slots, self.now),
            };
            let begun = request.map_err(ShardError::Refused);
            let begun = begun.and_then(|request| self.submit(token, request, Then::Ok));
            completed.extend(Completed::if_failed(token, begun));
        }
        completed
    }

    /// Unassigns slots. A durable shard releases its own slots by committing an entry to its Raft
    /// log. All other slots are only removed from this node's view of the cluster.
    ///
    /// On a replica, the request to release the shard's own slots is still submitted, so that it
    /// fails with an error. Replying OK would be unsafe: an operator who missed a change of leader
    /// would then assign the slots to another shard while this shard still owns them.
    fn drop_slots(&mut self, slots: SlotSet) -> Handled {
        let me = self.bus.myself();
        let leader = Some(me.primary.unwrap_or(me.id));
        let mine: SlotSet = slots
            .iter()
            .filter(|slot| self.bus.slot_owner(*slot) == leader)
            .collect();
        if self.shard.is_quorum() && !mine.is_empty() {
            if let Some((slot, node)) = self.bus.handed_to(&mine) {
                let why = format!(
                    "Slot {slot} has been handed off to node {node}, which is about to serve it. \
                     If its whole shard is permanently lost, run CLUSTER FORGET for its nodes \
                     first"
                );
                return fail(why);
            }
            return self.ask(ShardRequest::DropSlots(mine), Then::DelSlots(slots));
        }
        self.bus.del_slots(&slots);
        DONE
    }

    pub(super) fn flush_slots(&mut self, call: &Call<'_>) -> Handled {
        if !call.keyspace_empty {
            return fail("DB must be empty to perform CLUSTER FLUSHSLOTS.");
        }
        let mine = self.bus.myself().slots;
        self.drop_slots(mine)
    }

    pub(super) fn setslot(&mut self, call: &Call<'_>) -> Handled {
        let quorum = self.shard.is_quorum();
        let me = self.bus.myself();
        if me.replica || (quorum && !self.shard.is_leader() && !me.witness) {
            return fail("Please use SETSLOT only with masters.");
        }
        let args = call.argv.get(2..).unwrap_or_default();
        let timeout_ms = setslot_timeout(args).map_err(refused)?;
        let [slot, action, rest @ ..] = args else {
            return fail(SETSLOT_SYNTAX);
        };
        let Some(slot) = slot_of(slot) else {
            return fail("Invalid or out of range slot");
        };
        let action = text(action).to_ascii_lowercase();
        if me.witness {
            // Cluster tools treat a witness as a primary without slots, and they notify every
            // primary of a slot's new owner.
            return match (
                action.as_str(),
                rest.first().map(|peer| lookup(self.bus, peer)),
            ) {
                ("stable", _) => DONE,
                ("node", Some(Some(node))) if !node.replica && !node.myself => {
                    self.bus.assign_slot(slot, &node.id);
                    DONE
                }
                _ => fail("A witness holds no slots"),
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
                self.open_slot(call, change(peer), migrating)
            }
            ("stable", _) if !quorum && !call.is_replicated => {
                Ok(Outcome::ReplicasFirst(timeout_ms))
            }
            ("stable", _) => self.close_slot(call, slot),
            ("node", Some(peer)) => self.reassign_slot(call, change(peer)),
            _ => fail(SETSLOT_SYNTAX),
        }
    }

    /// `SETSLOT … STABLE`. Cluster tools rely on its success even after keys have moved.
    fn close_slot(&mut self, call: &Call<'_>, slot: u16) -> Handled {
        let has_imported = call.keys_in_slot != 0 && self.bus.importing().contains_key(&slot);
        let target = self.bus.migrating().get(&slot).copied();
        if let Some(target) = target.or(has_imported.then(|| self.bus.my_id())) {
            warn!(
                "SETSLOT STABLE abandons the migration of slot {slot}. Keys that have moved to \
                 node {target} are unreachable until the migration is resumed."
            );
        }
        if self.shard.is_quorum() {
            return self.ask(ShardRequest::SetStable(slot), Then::Stable(slot));
        }
        self.bus.set_stable(slot);
        DONE
    }

    /// `SETSLOT … MIGRATING`, or `SETSLOT … IMPORTING` if `migrating` is false.
    fn open_slot(&mut self, call: &Call<'_>, change: SlotChange<'_>, migrating: bool) -> Handled {
        let SlotChange { slot, peer, .. } = change;
        let quorum = self.shard.is_quorum();
        let mine = self.bus.slot_owner(slot) == Some(self.bus.my_id());
        if migrating && !mine {
            return fail(format!("I'm not the owner of hash slot {slot}"));
        }
        if !migrating && mine {
            return fail(format!("I'm already the owner of hash slot {slot}"));
        }
        let Some(node) = lookup(self.bus, peer) else {
            return fail(format!("I don't know about node {}", text(peer)));
        };
        if node.myself {
            return fail("Target node is myself");
        }
        if node.replica {
            return fail("Target node is not a master");
        }
        if node.witness {
            return fail("Target node is a witness: it stores no data");
        }
        if !quorum && !migrating && node.quorum {
            // Refuse to import from a durable owner: this node would claim the slot as soon as that
            // owner released it, even if it was handed to a different node.
            return fail(format!("Node {} {HAS_LOG}", node.id));
        }
        if !migrating && self.bus.is_vacated(slot) && call.keys_in_slot != 0 {
            // Imported keys would be deleted along with the stale ones.
            return fail(format!("Slot {slot} {HAS_OLD_KEYS}"));
        }
        let peer = node.id;
        if !quorum && !call.is_replicated {
            return Ok(Outcome::ReplicasFirst(change.timeout_ms));
        }
        match (quorum, migrating) {
            (true, true) => {
                return self.once_introduced(&node, Aim::Open(slot));
            }
            (true, false) => {
                let request = ShardRequest::SetImporting { slot, from: peer };
                return self.ask(request, Then::Importing(slot, peer));
            }
            (false, true) => drop(self.bus.set_migrating(slot, &peer)),
            (false, false) => drop(self.bus.set_importing(slot, &peer)),
        }
        DONE
    }

    /// `SETSLOT … NODE`.
    fn reassign_slot(&mut self, call: &Call<'_>, change: SlotChange<'_>) -> Handled {
        let SlotChange { slot, peer, .. } = change;
        let quorum = self.shard.is_quorum();
        let owner = self.bus.slot_owner(slot);
        let mine = owner == Some(self.bus.my_id());
        let Some(node) = lookup(self.bus, peer) else {
            return fail(format!("Unknown node {}", text(peer)));
        };
        if node.replica {
            return fail("Target node is not a master");
        }
        if node.witness {
            return fail("Target node is a witness: it stores no data");
        }
        if mine && !node.myself && call.keys_in_slot != 0 {
            let why = "to a different node while I still hold keys for this hash slot.";
            return fail(format!("Can't assign hashslot {slot} {why}"));
        }
        if quorum && node.myself && !mine {
            // A durable owner must first commit the hand-off of the slot to its Raft log. If the
            // owner is not durable, or there is none, this shard simply claims the slot.
            let Some(from) = owner.filter(|owner| !self.bus.has_no_log(owner)) else {
                let slots = [slot].into_iter().collect();
                return match owner {
                    Some(_) => self.take_slots(slots),
                    None => self.take_free_slots(slots),
                };
            };
            return self.ask(ShardRequest::TakeSlot { slot, from }, Then::Stable(slot));
        }
        if quorum && !node.myself && mine {
            let request = ShardRequest::GiveSlot { slot, to: node.id };
            return self.ask(request, Then::Given(slot, node.id));
        }
        if quorum && node.myself {
            return self.ask(ShardRequest::SetStable(slot), Then::Stable(slot));
        }
        // Cluster tools send this command to every primary, even those not involved in the
        // migration. If this node is not involved and already knows the new owner, there is nothing
        // to do.
        if !quorum && self.bus.moved_elsewhere(slot, &node.id) {
            return DONE;
        }
        // Completing an import bumps the config epoch, which is unsafe if this node may have been
        // failed over.
        let is_coming = node.myself && self.bus.importing().contains_key(&slot);
        if is_coming && self.bus.may_have_successor(self.now) {
            return fail(MAY_BE_REPLACED);
        }
        if !quorum && !call.is_replicated {
            return Ok(Outcome::ReplicasFirst(change.timeout_ms));
        }
        self.bus.assign_slot(slot, &node.id);
        DONE
    }

    pub(super) fn forget(&mut self, args: &[Bytes]) -> Handled {
        let name = args.first().map(|arg| &arg[..]).unwrap_or_default();
        let unknown = || format!("Unknown node {}", text(name));
        let Some(id) = NodeId::parse(name) else {
            return fail(unknown());
        };
        match self.bus.can_forget(&id, self.now) {
            Err(ForgetError::Unknown) if !self.shard.has_member(&id) => return fail(unknown()),
            Err(ForgetError::Myself) => {
                return fail("I tried hard but I can't forget myself...");
            }
            Err(ForgetError::MyPrimary) => return fail("Can't forget my master!"),
            Ok(()) | Err(ForgetError::Unknown) => {}
        }
        // In a durable shard, always submit the removal, because only the Raft log reliably tells
        // whether the node is a member. The bus does not list witnesses as shard members, and it
        // may already have forgotten the node through gossip.
        if self.shard.is_quorum() {
            return self.ask(ShardRequest::RemoveMember(id), Then::Forget(id));
        }
        match self.bus.forget(&id, self.now) {
            Ok(()) => DONE,
            Err(_) => fail(unknown()),
        }
    }

    /// Advances pending `CLUSTER FAILOVER` commands of a durable shard that replicates a
    /// non-durable primary. The shard takes over from that primary only after the other primaries
    /// have confirmed that no other replica was promoted. Otherwise the writes acknowledged by that
    /// replica would be lost.
    pub(super) fn begin_successions(&mut self) -> Vec<Completed> {
        let mut completed = Vec::new();
        for (token, asked_ms) in std::mem::take(&mut self.ctl.successions) {
            let begun = if self.bus.hears_elections(asked_ms, self.now) {
                self.submit(token, ShardRequest::Succeed, Then::Ok)
            } else if self.now.mono_ms < asked_ms + ANSWERS_MS {
                self.ctl.successions.push((token, asked_ms));
                continue;
            } else {
                fail(MAY_HAVE_SUCCESSOR)
            };
            completed.extend(Completed::if_failed(token, begun));
        }
        completed
    }

    pub(super) fn failover(&mut self, call: &Call<'_>) -> Handled {
        let (mut force, mut takeover) = (false, false);
        for arg in call.argv.get(2..).unwrap_or_default() {
            if arg.eq_ignore_ascii_case(b"force") {
                force = true;
            } else if arg.eq_ignore_ascii_case(b"takeover") {
                takeover = true;
            } else {
                return fail("syntax error");
            }
        }
        if !self.shard.is_quorum() {
            let how = match (takeover, force) {
                (true, _) => Failover::Takeover,
                (false, true) => Failover::Force,
                (false, false) => Failover::Agreed,
            };
            self.bus.fail_over(how, self.now).map_err(refused)?;
            return DONE;
        }
        if self.shard.follows() {
            if force || takeover {
                let why = "The primary must report its final replication offset. If it is lost \
                     permanently, run REPLICAOF NO ONE here, then CLUSTER FORGET for it, then \
                     CLUSTER ADDSLOTS";
                return fail(why);
            }
            let token = self.ctl.new_token();
            self.bus.ping_all(self.now);
            self.ctl.successions.push((token, self.now.mono_ms));
            return Ok(Outcome::Pending(token));
        }
        let me = self.bus.myself();
        if !me.replica || self.shard.is_leader() {
            return fail("You should send CLUSTER FAILOVER to a replica");
        }
        if takeover {
            // `TAKEOVER` promotes without a majority, which could lose an acknowledged write.
            return fail(
                "CLUSTER FAILOVER TAKEOVER is not possible in a shard under 'durability quorum'",
            );
        }
        let Some(primary) = me.primary.and_then(|primary| self.bus.node(&primary)) else {
            return fail("I'm a replica but my master is unknown to me");
        };
        if !force && (primary.failed || !primary.connected) {
            return fail("Master is down or failed, please use CLUSTER FAILOVER FORCE");
        }
        // Like Valkey, reply when the failover starts rather than when it completes. Tools then
        // poll the roles.
        let request = ShardRequest::TakeLeadership { force };
        self.ask(request, Then::Log("Manual failover"))?;
        info!("Manual failover user request accepted.");
        DONE
    }

    pub(super) fn reset(&mut self, call: &Call<'_>) -> Handled {
        let hard = match call.argv.get(2..).unwrap_or_default() {
            [] => false,
            [how] if how.eq_ignore_ascii_case(b"soft") => false,
            [how] if how.eq_ignore_ascii_case(b"hard") => true,
            _ => return fail("syntax error"),
        };
        // An earlier reset continues even if this node has since become the primary.
        let mut pending = self.ctl.pending.values();
        if pending.any(|it| matches!(it, Then::Reset(..))) {
            return fail(UNDER_WAY);
        }
        // A primary that is marked as failed may be reset even if it has keys. Its shard has
        // continued without it, so the keys are stale. `REPLICATE` makes the same exception.
        let me = self.bus.myself();
        if !me.replica && !me.failed && !call.keyspace_empty {
            return fail("CLUSTER RESET can't be called with master nodes containing keys");
        }
        let id = hard.then(|| self.bus.new_node_id());
        let new_shard = self.bus.new_shard_id();
        if self.shard.is_quorum() {
            let request = ShardRequest::LeaveAndReset {
                node: id.unwrap_or(self.bus.my_id()),
                shard: new_shard,
            };
            return self.ask(request, Then::Reset(id, new_shard));
        }
        self.bus.reset(id, new_shard, self.now);
        DONE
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
