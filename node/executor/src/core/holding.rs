//! Tracks clients with held replies: replies that wait for a commit, for the quorum to confirm a
//! read, or for a disk sync.

use super::rounds::Rounds;
use crate::connection::dirty::Dirty;
use crate::connection::output::{HeldKind, Output};
use crate::connection::{Close, ConnId, Connection, Connections};
use crate::journal::{Journal, JournalPos};

/// The set of clients with held replies.
#[derive(Debug, Default)]
pub(crate) struct Holding {
    clients: Vec<ConnId>,
    checked: Checked,
    /// Number of held replies replaced by an error since startup.
    failed: u64,
    rounds: Rounds,
    /// Clients with messages that wait for the running transaction or script to end.
    open: Vec<ConnId>,
}

/// The first entries of [`Holding::clients`], whose oldest replies were found to be waiting. They
/// are not visited again until something happens that could release them.
#[derive(Debug, Default)]
struct Checked {
    len: usize,
    /// The durable position at that time.
    durable: JournalPos,
    /// The latest round that one of them waits for, or 0.
    round: u64,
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
        } else if c.out.held_len() == 1 {
            // The reply that was checked may have been discarded.
            self.checked = Checked::default();
        }
    }

    /// Calls `f` on the output of each client whose replies are being withheld. `f` replaces some
    /// of those replies with errors and returns how many.
    pub fn fail(&mut self, conns: &mut Connections, mut f: impl FnMut(&mut Output) -> usize) {
        self.checked = Checked::default();
        for id in &self.clients {
            if let Some(c) = conns.get_mut(*id) {
                self.failed += f(&mut c.out) as u64;
                if c.out.is_cut {
                    c.close_when(Close::AfterReplies);
                }
            }
        }
    }

    /// Returns the number of the next confirmation round. A round asks a quorum whether this node
    /// is still the leader, so only one that starts after a read can confirm that read.
    ///
    /// If `asks` is set, the round is also requested now, because the caller does not rely on the
    /// lease.
    #[inline]
    pub fn round(&mut self, asks: bool) -> u64 {
        match asks {
            true => self.rounds.join(),
            false => self.rounds.upcoming(),
        }
    }

    /// Abandons the running check with the quorum that this node is still the leader, because it
    /// can no longer complete.
    pub fn abandon_round(&mut self) {
        self.rounds.abandon();
    }

    /// Starts asking the quorum to confirm this node's leadership, if a read is waiting for that.
    fn begin_round(&mut self, journal: &mut dyn Journal) {
        if self.rounds.begin() {
            journal.begin_round();
        }
    }

    /// Makes withheld replies sendable if the writes that they depend on are committed, that is,
    /// are at or before position `durable`.
    ///
    /// A read also needs proof that this node is still the leader. That is either a confirmation by
    /// the quorum after the read or, if `by_lease` is set, a valid lease. The lease is checked at
    /// most once.
    ///
    /// Clients with newly sendable output are added to `dirty`. Returns the clients that had been
    /// stopped for having too many withheld replies and can now resume.
    pub fn release(
        &mut self,
        conns: &mut Connections,
        journal: &mut dyn Journal,
        durable: JournalPos,
        by_lease: bool,
        dirty: &mut Dirty,
    ) -> Vec<ConnId> {
        let is_confirmed = self.rounds.is_under_way() && journal.round_done();
        if is_confirmed {
            self.rounds.complete();
        }
        self.begin_round(journal);
        let rounds = &self.rounds;
        let mut lease = None;
        let mut has_lease = || by_lease && *lease.get_or_insert_with(|| journal.lease_valid());
        if durable != self.checked.durable
            || self.checked.round > 0 && (is_confirmed || has_lease())
            // Closed connections must not accumulate during a stall.
            || self.clients.len() > conns.len()
        {
            self.checked = Checked::default();
        }
        // The latest round that any read is waiting for.
        let mut unconfirmed = self.checked.round;
        let mut resumable = Vec::new();
        let finished = self.clients.extract_if(self.checked.len.., |id| {
            let Some(c) = conns.get_mut(*id) else {
                return true;
            };
            let may_read = |round| {
                let may = has_lease() || rounds.is_done(round);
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
            !c.holding
        });
        finished.for_each(drop);
        self.checked = Checked {
            len: self.clients.len(),
            durable,
            round: unconfirmed,
        };
        self.rounds.want(unconfirmed);
        self.begin_round(journal);
        resumable
    }

    /// Registers a client with a message that waits for the running transaction or script to end.
    pub fn add_open(&mut self, id: ConnId) {
        self.open.push(id);
    }

    /// Called when a transaction or script ends. Messages about its writes were withheld with a
    /// placeholder position, and now get the real position and kind.
    pub fn settle_open(
        &mut self,
        conns: &mut Connections,
        behind: (JournalPos, HeldKind),
        now_ms: u64,
    ) {
        for id in self.open.drain(..) {
            self.checked = Checked::default();
            if let Some(c) = conns.get_mut(id) {
                c.out.settle(behind, now_ms);
                if let Some(whole) = &mut c.in_turn {
                    whole.settle(behind);
                }
            }
        }
    }
}
