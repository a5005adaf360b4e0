//! Clients with replies that have to wait: for a commit, for a quorum that confirms reads, or for a disk.

use super::rounds::Rounds;
use crate::connection::dirty::Dirty;
use crate::connection::output::{HeldKind, Output};
use crate::connection::{ConnId, Connection, Connections};
use crate::journal::{Journal, JournalPos};

/// See the module's description.
#[derive(Debug, Default)]
pub(crate) struct Holding {
    clients: Vec<ConnId>,
    /// Replies that were answered by an error, since the start.
    failed: u64,
    rounds: Rounds,
    /// Clients with messages that wait for the end of the transaction or script under way.
    open: Vec<ConnId>,
}

impl Holding {
    /// How many clients there are.
    pub fn len(&self) -> usize {
        self.clients.len()
    }

    pub fn clients<'a>(&'a self, conns: &'a Connections) -> impl Iterator<Item = &'a Connection> {
        self.clients.iter().filter_map(|id| conns.get(*id))
    }

    /// Replies that were answered by an error, since the start.
    pub fn failed(&self) -> u64 {
        self.failed
    }

    /// This client has such replies.
    #[inline]
    pub fn add(&mut self, c: &mut Connection) {
        if !c.holding {
            c.holding = true;
            self.clients.push(c.conn);
        }
    }

    /// Has replies of all clients answered by errors. `f` returns how many of these were.
    pub fn fail(&mut self, conns: &mut Connections, mut f: impl FnMut(&mut Output) -> usize) {
        for id in &self.clients {
            if let Some(c) = conns.get_mut(*id) {
                self.failed += f(&mut c.out) as u64;
            }
        }
    }

    /// The round of confirmations by which a reply may leave that is given now. `asks`: it has to wait
    /// for one, whether there is a lease or not.
    #[inline]
    pub fn round(&mut self, asks: bool) -> u64 {
        match asks {
            true => self.rounds.join(),
            false => self.rounds.upcoming(),
        }
    }

    /// The round under way will never be complete.
    pub fn abandon_round(&mut self) {
        self.rounds.abandon();
    }

    /// Asks the quorum, if a read waits for that.
    fn begin_round(&mut self, journal: &mut dyn Journal) {
        if self.rounds.begin() {
            journal.begin_round();
        }
    }

    /// Releases what may leave: what depends on nothing behind `durable`, and reads if the quorum has
    /// confirmed them. `by_lease`: or if there is a lease, which is asked for at most once. Clients with
    /// something to be written are added to `dirty`. Returns those that had too much to go on, and may now.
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
        // The last round that a read has to wait for.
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

    /// This client has a message that waits for the end of the transaction or script under way.
    pub fn add_open(&mut self, id: ConnId) {
        self.open.push(id);
    }

    /// That has ended: its messages depend on this.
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
