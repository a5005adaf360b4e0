//! Push messages that announce failovers, slot migrations and shutdowns to clients that have sent
//! `CLIENT MAINT_NOTIFICATIONS ON`.
//!
//! Several libraries send that command by default, so a notification must never leave them worse
//! off than none. The formats and the rules here follow from how they handle each message:
//!
//! - They replace their time-outs with 10 s, even if they had none. Every announcement is therefore
//!   ended sooner than that, and subscribers and blocking clients receive none.
//! - Some keep the address in `MOVING` for good, and some ignore its port. The node cannot tell
//!   whether a client came through a load balancer, so it names only a configured address.
//! - `SMIGRATED` lists no moves. For a listed move, node-redis fails the commands that are blocked
//!   on the source, whatever their slot. redis-py reloads its slot table in either case. go-redis
//!   rejects the empty list, and restores its time-outs on `MIGRATED` instead.
//! - go-redis also raises the time-out with which it drains an idle connection, so any later push
//!   delays a command by 10 s. A connection can become idle at any time, so this library receives
//!   no announcements. In case it does not give its name, the end precedes the delayed replies.

use crate::connection::options::Notifications;
use crate::connection::output::HeldKind;
use crate::connection::{Close, ConnId, Connection};
use crate::core::Core;
use crate::journal::JournalPos;
use holdfast_engine::Flags;
use holdfast_ids::SlotSet;
use holdfast_resp::{Proto, write};

/// Maximum time between an announcement and the message that ends it.
const ANNOUNCED_MS_MAX: u64 = 8000;
/// The time that `MOVING` gives a client. Without an address, it reconnects after half of it.
pub(crate) const MOVING_MS: u64 = 2000;
/// A shutdown does not wait for a client that has been idle this long. Libraries do not read from
/// the idle connections in their pools.
const IDLE_MS: u64 = 1000;
/// Maximum number of slot ranges in `SMIGRATING`. Libraries only log them.
const RANGES_MAX: usize = 32;
/// The affected shards, as JSON. Lettuce requires the field, and uses it to pair the messages.
const SHARDS: &[u8] = br#"["1"]"#;
/// The libraries that accept `MOVING` without an address although they have asked for one.
const NEED_NO_ADDRESS: [&str; 3] = ["redis-py", "ioredis", "go-redis"];

/// A change that delays commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Failover,
    /// A migration hands over `slot`, and possibly others.
    Migration {
        slot: u16,
    },
}

/// The announced change, and the clients that were notified.
#[derive(Debug, Default)]
pub(crate) struct Maintenance {
    /// Whether any client has ever enabled notifications.
    is_used: bool,
    /// The number of the last message.
    sequence: u64,
    change: Option<Change>,
    since_ms: u64,
    /// The clients that have yet to receive the end of `change`.
    notified: Vec<ConnId>,
    /// The clients that have received `MOVING`.
    moving: Vec<ConnId>,
}

impl Maintenance {
    pub(crate) fn enable(&mut self) {
        self.is_used = true;
    }

    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.is_used
    }

    pub(crate) fn change(&self) -> Option<Change> {
        self.change
    }

    /// Records the change that is in progress, and notifies clients of its start or end.
    pub(crate) fn set_change(&mut self, core: &mut Core, change: Option<Change>) {
        let now_ms = core.now.mono_ms();
        if change != self.change || now_ms >= self.since_ms + ANNOUNCED_MS_MAX {
            self.announce_end(core);
        }
        if change != self.change {
            (self.change, self.since_ms) = (change, now_ms);
            self.announce_start(core);
        }
    }

    fn announce_start(&mut self, core: &mut Core) {
        let mut message;
        match self.change {
            None => return,
            Some(Change::Failover) => {
                message = self.header(core, "FAILING_OVER", 2);
                // The number of seconds until it starts.
                write::int(&mut message, 0);
                write::bulk(&mut message, SHARDS);
            }
            Some(Change::Migration { .. }) => {
                message = self.header(core, "SMIGRATING", 1);
                let slots = core.shard.served.paused().map(format_slots);
                write::bulk(&mut message, slots.unwrap_or_default().as_bytes());
            }
        }
        // Messages would pile up on a connection that is not in use.
        let is_in_use = |c: &Connection| c.activity.bytes_in() != c.options.notified_at_bytes();
        self.notified = recipients(core, |c| is_in_use(c) && !uses_library(c, "go-redis"));
        for id in &self.notified {
            let c = &mut core.conns[*id];
            c.options.set_notified_at_bytes(c.activity.bytes_in());
        }
        push(core, &self.notified, &message);
    }

    pub(crate) fn announce_end(&mut self, core: &mut Core) {
        let notified = std::mem::take(&mut self.notified);
        match self.change.filter(|_| !notified.is_empty()) {
            None => {}
            Some(Change::Failover) => {
                let mut message = self.header(core, "FAILED_OVER", 1);
                write::bulk(&mut message, SHARDS);
                push(core, &notified, &message);
            }
            Some(Change::Migration { .. }) => {
                // A client that does not name its library may be go-redis.
                let mut unnamed = notified.clone();
                unnamed.retain(|id| core.conns.get(*id).is_some_and(is_unnamed));
                let mut message = self.header(core, "SMIGRATED", 1);
                write::array(&mut message, 0);
                push(core, &notified, &message);
                let mut message = self.header(core, "MIGRATED", 1);
                write::bulk(&mut message, SHARDS);
                push(core, &unnamed, &message);
            }
        }
    }

    /// Asks clients to reconnect, because this node is about to stop.
    pub(crate) fn announce_shutdown(&mut self, core: &mut Core) {
        self.announce_end(core);
        let endpoint = core.config.get("moving-endpoint").to_owned();
        let gets_address = |c: &Connection| {
            !endpoint.is_empty() && c.options.notifications() == Notifications::WithAddress
        };
        let needs_no_address = |c: &Connection| {
            c.options.notifications() == Notifications::WithoutAddress
                || NEED_NO_ADDRESS.iter().any(|name| uses_library(c, name))
        };
        let named = recipients(core, |c| may_move(c) && gets_address(c));
        let unnamed = recipients(core, |c| {
            may_move(c) && !gets_address(c) && needs_no_address(c)
        });

        let mut without_address = self.header(core, "MOVING", 2);
        write::int(&mut without_address, (MOVING_MS / 1000) as i64);
        let mut with_address = without_address.clone();
        write::bulk(&mut with_address, endpoint.as_bytes());
        write::null(&mut without_address, Proto::Resp3);
        push(core, &named, &with_address);
        push(core, &unnamed, &without_address);
        self.moving = [named, unnamed].concat();
    }

    /// Returns whether a client that has received `MOVING` still uses its connection.
    pub(crate) fn awaits_clients(&mut self, core: &Core) -> bool {
        let is_active =
            |c: &Connection| c.activity.idle_ms(core.now.mono_ms()) < IDLE_MS || c.awaits_primary();
        let mut moving = self.moving.iter();
        let active = moving.position(|id| core.conns.get(*id).is_some_and(is_active));
        // Start the next search with that client, since this runs in every turn.
        active.inspect(|at| self.moving.swap(0, *at)).is_some()
    }

    /// Starts a message that has `fields` more elements after its name and number.
    fn header(&mut self, core: &Core, name: &str, fields: usize) -> Vec<u8> {
        // Libraries drop a message whose number they have seen, even from another node.
        self.sequence = (self.sequence + 1).max(core.now.unix_ms());
        let mut message = Vec::new();
        write::push(&mut message, Proto::Resp3, 2 + fields);
        write::bulk(&mut message, name.as_bytes());
        write::int(&mut message, self.sequence as i64);
        message
    }
}

fn is_enabled(c: &Connection) -> bool {
    c.options.notifications() != Notifications::Off
        && c.proto == Proto::Resp3
        && c.close == Close::Open
        && !c.role.is_replica()
}

fn uses_library(c: &Connection, name: &str) -> bool {
    c.identity.lib("lib-name").starts_with(name.as_bytes())
}

fn is_unnamed(c: &Connection) -> bool {
    c.identity.lib("lib-name").is_empty()
}

/// Returns whether the client can safely follow `MOVING`.
fn may_move(c: &Connection) -> bool {
    // Once node-redis 6 has followed `MOVING`, it hangs at the next lost connection. A client with
    // default options that does not name its library may be node-redis too.
    let may_hang = uses_library(c, "node-redis")
        || is_unnamed(c) && c.options.notifications() == Notifications::WithAddress;
    c.info.peer.is_some() && c.tracking.is_none() && !may_hang
}

/// Returns the clients that can be notified and satisfy `filter`.
fn recipients(core: &Core, filter: impl Fn(&Connection) -> bool) -> Vec<ConnId> {
    let waits_long = |c: &Connection| {
        let last = core
            .table
            .entries()
            .get(usize::from(c.activity.last_command()));
        last.is_some_and(|it| it.spec.flags.has(Flags::BLOCKING))
            || c.is_subscriber()
            || c.role.is_monitor()
    };
    let clients = core.conns.iter();
    let chosen = clients.filter(|c| is_enabled(c) && !waits_long(c) && filter(c));
    chosen.map(|c| c.conn).collect()
}

fn push(core: &mut Core, clients: &[ConnId], message: &[u8]) {
    for id in clients {
        if core.conns.get(*id).is_some_and(is_enabled) {
            core.push_with(*id, (JournalPos(0), HeldKind::Free), |out, _, _| {
                out.extend_from_slice(message);
            });
        }
    }
}

/// Formats slots as in `5,10-20`.
fn format_slots(slots: &SlotSet) -> String {
    let format = |(first, last): (u16, u16)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    };
    let ranges: Vec<String> = slots.ranges().take(RANGES_MAX).map(format).collect();
    ranges.join(",")
}
