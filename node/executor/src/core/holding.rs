//! Tracks clients with held replies: replies that wait for a commit, for the quorum to confirm a
//! read, or for a disk sync.

use super::rounds::Rounds;
use crate::connection::dirty::Dirty;
use crate::connection::output::{HeldKind, Output};
use crate::connection::{ConnId, Connection, Connections};
use crate::journal::{Journal, JournalPos};

/// The set of clients with held replies.
#[derive(Debug, Default)]
pub(crate) struct Holding {
    clients: Vec<ConnId>,
    /// Number of held replies replaced by an error since startup.
    failed: u64,
    rounds: Rounds,
    /// Clients with messages that wait for the running transaction or script to end.
    open: Vec<ConnId>,
}

impl Holding {
    /// Returns the number of clients with held replies.
    pub fn len(&self) -> usize {
        self.clients.len()
    }

    pub fn clients<'a>(&'a self, conns: &'a Connections) -> impl Iterator<Item = &'a Connection> {
        self.clients.iter().filter_map(|id| conns.get(*id))
    }

    /// Returns the number of held replies replaced by an error since startup.
    pub fn failed(&self) -> u64 {
        self.failed
    }

    /// Registers a client that has held replies.
    #[inline]
    pub fn add(&mut self, c: &mut Connection) {
        if !c.holding {
            c.holding = true;
            self.clients.push(c.conn);
        }
    }

    /// Calls `f` on each client's output to replace held replies with errors. `f` returns how many
    /// it replaced.
    pub fn fail(&mut self, conns: &mut Connections, mut f: impl FnMut(&mut Output) -> usize) {
        for id in &self.clients {
            if let Some(c) = conns.get_mut(*id) {
                self.failed += f(&mut c.out) as u64;
            }
        }
    }

    /// Returns the confirmation round that can release a reply produced now. If `asks` is set, the
    /// reply must wait for that round even with a valid lease.
    #[inline]
    pub fn round(&mut self, asks: bool) -> u64 {
        match asks {
            true => self.rounds.join(),
            false => self.rounds.upcoming(),
        }
    }

    /// Abandons the confirmation round in progress, which can no longer complete.
    pub fn abandon_round(&mut self) {
        self.rounds.abandon();
    }

    /// Starts a confirmation round if a read is waiting for one.
    fn begin_round(&mut self, journal: &mut dyn Journal) {
        if self.rounds.begin() {
            journal.begin_round();
        }
    }

    /// Releases the replies that depend on no position after `durable`.
    ///
    /// Reads also need a completed confirmation round or, if `by_lease` is set, a valid lease. The
    /// lease is checked at most once. Clients with newly writable output are added to `dirty`.
    /// Returns the clients that were at their held-reply limit and can now resume.
    pub fn release(
        &mut self,
        conns: &mut Connections,
        journal: &mut dyn Journal,
        durable: JournalPos,
        by_lease: bool,
        dirty: &mut Dirty,
    ) -> Vec<ConnId> {
        if self.rounds.is_under_way() && journal.round_done() {
            self.rounds.complete();
        }
        self.begin_round(journal);
        let rounds = &self.rounds;
        // The latest round that any read is waiting for.
        let mut unconfirmed = 0_u64;
        let mut lease = None;
        let mut resumable = Vec::new();
        self.clients.retain(|id| {
            let Some(c) = conns.get_mut(*id) else {
                return false;
            };
            let may_read = |round| {
                let may = by_lease && *lease.get_or_insert_with(|| journal.lease_valid())
                    || rounds.is_done(round);
                if !may {
                    unconfirmed = unconfirmed.max(round);
                }
                may
            };
            let was_full = c.is_full();
            if c.out.release(durable, may_read) {
                dirty.add(c);
            }
            if was_full && !c.is_full() {
                resumable.push(*id);
            }
            c.holding = c.out.held_len() > 0;
            c.holding
        });
        self.rounds.want(unconfirmed);
        self.begin_round(journal);
        resumable
    }

    /// Registers a client with a message that waits for the running transaction or script to end.
    pub fn add_open(&mut self, id: ConnId) {
        self.open.push(id);
    }

    /// Assigns the final position and kind to the messages of a transaction or script that has
    /// ended.
    pub fn settle_open(
        &mut self,
        conns: &mut Connections,
        behind: (JournalPos, HeldKind),
        now_ms: u64,
    ) {
        for id in self.open.drain(..) {
            if let Some(c) = conns.get_mut(id) {
                c.out.settle(behind, now_ms);
            }
        }
    }
}
