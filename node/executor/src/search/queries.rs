//! Schedules the commands that [run in slices](holdfast_engine::task), such as long search queries.
//!
//! The client of a paused query is parked. When the query has finished, the command is retried: it
//! passes all checks again and then collects its reply. The reply therefore waits for commits and
//! for the lease like that of any read, which is valid only if the node's role is still the same.

use crate::connection::{Close, ConnId, State, Wait};
use crate::core::Core;
use holdfast_engine::task::{Permit, Slice, Status, Ticket};
use std::collections::BTreeMap;

/// The duration of a slice while other clients need little time.
const SLICE_NS: u64 = 250_000;
/// Under load, slices grow up to this duration, so that queries get a third of the executor's time.
const SLICE_NS_MAX: u64 = 1_000_000;
/// The first slice is longer than most, because pausing delays updates of the index.
const FIRST_SLICE_NS: u64 = 500_000;
/// The simulator's clock does not advance during a command, and its queries are tiny.
const POLLS: u64 = if cfg!(madsim) { 3 } else { u64::MAX };
/// A query that was discarded this often runs without pausing, so that it cannot starve.
const STARTS_MAX: u8 = 2;

/// Whether this node leads a durable shard, and the term in which it serves.
type Role = (bool, Option<u64>);

fn role_of(core: &Core) -> Role {
    (core.leads(), core.shard.journal.serving())
}

/// A command that has paused and is not answered yet.
#[derive(Debug)]
struct Query {
    ticket: Ticket,
    /// The role in which the query started.
    role: Role,
    starts: u8,
    /// Whether the client still has to be queued for a retry.
    is_asleep: bool,
    /// The duration of the first slices, and that of the later ones.
    first_ns: u64,
    later_ns: u64,
}

impl Query {
    fn status(&mut self, core: &mut Core) -> Status {
        // The query may have read writes that will never commit.
        if self.role != role_of(core) {
            core.engine.cancel_task(self.ticket);
        }
        let status = core.engine.task_status(self.ticket);
        if let Status::Finished { took_ns } = status {
            self.later_ns = took_ns;
        }
        status
    }
}

/// The paused commands of all clients.
#[derive(Debug, Default)]
pub(crate) struct Queries {
    clients: BTreeMap<ConnId, Query>,
    tickets: u64,
    /// Whether the engine needs another slice.
    is_busy: bool,
    /// The time at which the latest slice ended.
    ran_ns: u64,
    /// Replaces [`POLLS`] in tests.
    pub polls: Option<u64>,
}

impl Queries {
    /// Returns whether the next turn should start immediately.
    #[inline]
    pub fn is_busy(&self) -> bool {
        self.is_busy
    }

    #[inline]
    pub fn has_clients(&self) -> bool {
        !self.clients.is_empty()
    }

    fn slice(&self, ns: u64) -> Slice {
        let polls = self.polls.unwrap_or(POLLS);
        Slice { ns, polls }
    }

    /// Returns the state of the client's query, which is `Gone` if it has none.
    pub fn status(&mut self, core: &mut Core, id: ConnId) -> Status {
        let query = self.clients.get_mut(&id);
        query.map_or(Status::Gone, |it| it.status(core))
    }

    /// Returns the permit with which a client's command starts a query or collects its reply.
    pub fn permit(&mut self, core: &mut Core, id: ConnId) -> Option<Permit> {
        let ticket = match (self.status(core, id), self.clients.get(&id)) {
            (Status::Finished { .. }, Some(query)) => query.ticket,
            (_, Some(query)) if query.starts >= STARTS_MAX => return None,
            (_, earlier) => {
                if let Some(query) = earlier {
                    core.engine.cancel_task(query.ticket);
                }
                self.tickets += 1;
                Ticket(self.tickets)
            }
        };
        Some(Permit {
            ticket,
            first_slice: self.slice(FIRST_SLICE_NS),
            has_paused: false,
        })
    }

    /// Records that a client's command has paused.
    pub fn add(&mut self, core: &Core, id: ConnId, ticket: Ticket) {
        let earlier = self.clients.get(&id);
        let query = Query {
            ticket,
            role: role_of(core),
            starts: earlier.map_or(1, |it| it.starts.saturating_add(1)),
            is_asleep: true,
            first_ns: earlier.map_or(0, |it| it.first_ns),
            later_ns: 0,
        };
        self.clients.insert(id, query);
        (self.is_busy, self.ran_ns) = (true, core.observer.now_ns());
    }

    /// Accounts for one execution of a client's command. Returns the command's total duration, or
    /// `None` if it has paused.
    #[cold]
    pub fn measure(&mut self, core: &Core, id: ConnId, took_ns: u64) -> Option<u64> {
        let Some(query) = self.clients.get_mut(&id) else {
            return Some(took_ns);
        };
        query.first_ns += took_ns;
        (!is_parked(core, id)).then_some(query.first_ns + query.later_ns)
    }

    /// Discards a client's query, because its command has ended or the client is gone.
    pub fn forget(&mut self, core: &mut Core, id: ConnId) {
        if let Some(query) = self.clients.remove(&id) {
            core.engine.cancel_task(query.ticket);
        }
    }

    /// Ends all paused queries before the engine is replaced. Another thread may drop the old
    /// engine, and an unfinished task would leak its memory there. The queries restart on the new
    /// engine.
    pub fn abandon_engine(&mut self, core: &mut Core) {
        for query in self.clients.values() {
            core.engine.cancel_task(query.ticket);
        }
        core.engine.finish_tasks();
    }

    /// Runs one slice, and queues the commands that can continue for a retry.
    pub fn step(&mut self, core: &mut Core) {
        let others_ns = core.observer.now_ns().saturating_sub(self.ran_ns);
        let slice = self.slice((others_ns / 2).clamp(SLICE_NS, SLICE_NS_MAX));
        let activity = core.engine.run_task_slice(slice);
        (self.is_busy, self.ran_ns) = (activity.has_more, core.observer.now_ns());
        // Waiting queries go first, so that a client with a pipeline of queries cannot starve them.
        if activity.admits_waiting {
            core.wake(Wait::Index);
        }
        self.clients.retain(|id, query| {
            if !is_parked(core, *id) {
                core.engine.cancel_task(query.ticket);
                return false;
            }
            if query.is_asleep && query.status(core) != Status::Running {
                query.is_asleep = false;
                core.wake_client(*id, Wait::Query);
            }
            true
        });
    }
}

fn is_parked(core: &Core, id: ConnId) -> bool {
    let client = core.conns.get(id);
    client.is_some_and(|c| matches!(c.state, State::Parked(_)) && c.close == Close::Open)
}
