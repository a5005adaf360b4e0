//! The replicated table of sessions and their unacknowledged receipts.

use super::changes::{Change, Recorded, short_name};
use super::{Changes, Malformed, Receipt, Run, SessionId, TicketId};
use bytes::Bytes;
use holdfast_raft_log::injected_bugs::injected;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Maximum size of all receipts. Beyond it, only the number of executed commands is recorded.
pub const TABLE_BYTES_MAX: usize = 32 << 20;
/// Maximum number of sessions. The outcome of further sessions is unknown.
pub(super) const SESSIONS_MAX: usize = 200_000;
/// Maximum number of unanswered commands in a session. No forwarder sends that many.
const UNANSWERED_MAX: u64 = 1 << 20;

/// Allocated bytes. They differ between members, so comparisons and hashes ignore them.
#[derive(Clone, Copy, Debug, Default, Eq)]
struct Capacity(usize);

impl PartialEq for Capacity {
    fn eq(&self, _: &Capacity) -> bool {
        true
    }
}

impl std::hash::Hash for Capacity {
    fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Session {
    user: Box<[u8]>,
    run: Run,
    /// This session's part of [`Usage::capacity`].
    capacity: Capacity,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Ticket {
    sessions: BTreeMap<u64, Session>,
    /// Whether a session was left out because the table was full.
    is_incomplete: bool,
    is_watching: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Usage {
    /// The number of tickets whose clients use `WATCH`.
    watching: usize,
    sessions: usize,
    bytes: usize,
    capacity: Capacity,
}

impl Usage {
    /// Updates the capacity after a session's receipts have changed.
    fn measure(&mut self, run: &Run, counted: &mut Capacity) {
        self.capacity.0 = self.capacity.0 - counted.0 + run.capacity();
        counted.0 = run.capacity();
    }

    fn release(&mut self, session: &Session) {
        self.sessions -= 1;
        self.bytes -= session.run.size();
        self.capacity.0 -= session.capacity.0;
    }
}

impl Ticket {
    fn record(&mut self, it: &Recorded<'_>, usage: &mut Usage) {
        let Session {
            user,
            run,
            capacity,
        } = match self.sessions.entry(it.session) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(_) if usage.sessions == SESSIONS_MAX => {
                self.is_incomplete = true;
                return;
            }
            Entry::Vacant(new) => {
                usage.sessions += 1;
                new.insert(Session::default())
            }
        };
        usage.bytes -= run.size();
        if **user != *it.user {
            *user = it.user.into();
            run.restart(it.first);
        } else if run.end != it.first {
            run.restart(it.first);
        }
        if usage.bytes + run.size() + it.receipts.len() > TABLE_BYTES_MAX {
            run.restart(it.end);
            return usage.measure(run, capacity);
        }
        run.bytes.extend_from_slice(it.receipts);
        run.end = it.end;
        usage.bytes += run.size();
        usage.measure(run, capacity);
    }
}

/// The result of applying all committed [`Changes`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Table {
    tickets: BTreeMap<TicketId, Ticket>,
    /// The highest forgotten ticket. A missing ticket with a higher index has never been entered.
    forgotten: Option<TicketId>,
    usage: Usage,
}

impl Table {
    pub fn tickets(&self) -> impl ExactSizeIterator<Item = TicketId> {
        self.tickets.keys().copied()
    }

    pub fn sessions(&self) -> usize {
        self.usage.sessions
    }

    /// Returns the size of all receipts.
    pub fn size(&self) -> usize {
        self.usage.bytes
    }

    /// Returns the table's memory, assuming that the nodes of its maps are half full.
    pub fn memory_bytes(&self) -> usize {
        self.usage.capacity.0 + self.usage.sessions * 2 * size_of::<(u64, Session)>()
    }

    /// Whether the table has reached three quarters of one of its limits.
    pub fn is_nearly_full(&self) -> bool {
        self.usage.bytes > TABLE_BYTES_MAX / 4 * 3 || self.usage.sessions > SESSIONS_MAX / 4 * 3
    }

    /// Whether a ticket's clients use `WATCH`.
    pub fn is_watching(&self, ticket: TicketId) -> bool {
        self.tickets.get(&ticket).is_some_and(|it| it.is_watching)
    }

    pub fn is_any_watching(&self) -> bool {
        self.usage.watching > 0
    }

    /// Applies encoded [`Changes`].
    pub(crate) fn apply(&mut self, mut rest: &[u8]) -> Result<(), Malformed> {
        let usage = &mut self.usage;
        let mut selected: Option<&mut Ticket> = None;
        while !rest.is_empty() {
            match Change::take(&mut rest).ok_or(Malformed)? {
                Change::Ticket(id) => selected = Some(self.tickets.entry(id).or_default()),
                Change::Receipts(it) => selected.as_mut().ok_or(Malformed)?.record(&it, usage),
                Change::Answered { session, answered } => {
                    let sessions = &mut selected.as_mut().ok_or(Malformed)?.sessions;
                    if let Some(Session { run, capacity, .. }) = sessions.get_mut(&session) {
                        usage.bytes -= run.size();
                        run.trim(answered);
                        usage.bytes += run.size();
                        usage.measure(run, capacity);
                    }
                }
                Change::Close { session } => {
                    let sessions = &mut selected.as_mut().ok_or(Malformed)?.sessions;
                    if let Some(closed) = sessions.remove(&session) {
                        usage.release(&closed);
                    }
                }
                Change::Incomplete => selected.as_mut().ok_or(Malformed)?.is_incomplete = true,
                Change::Watching => {
                    let ticket = selected.as_mut().ok_or(Malformed)?;
                    usage.watching += usize::from(!ticket.is_watching);
                    ticket.is_watching = true;
                }
                Change::Forget(id) => {
                    selected = None;
                    self.forgotten = self.forgotten.max(Some(id));
                    let ticket = self.tickets.remove(&id).unwrap_or_default();
                    usage.watching -= usize::from(ticket.is_watching);
                    ticket.sessions.values().for_each(|it| usage.release(it));
                }
            }
        }
        Ok(())
    }

    /// Returns the changes that turn an empty table into this one.
    pub(crate) fn encode(&self) -> Bytes {
        let mut changes = Changes::default();
        if let Some(id) = self.forgotten {
            changes.forget(id);
        }
        for (&ticket, entered) in &self.tickets {
            changes.enter(ticket);
            if entered.is_watching {
                changes.mark_watching(ticket);
            }
            if entered.is_incomplete {
                changes.mark_incomplete(ticket);
            }
            for (&number, session) in &entered.sessions {
                changes.record(SessionId { ticket, number }, &session.user, &session.run);
            }
        }
        changes.take()
    }

    /// Returns a receipt for each committed command of a session after the first `answered`.
    /// Returns `None` if their number is unknown, or if `user` did not execute them.
    pub fn unanswered(
        &self,
        id: SessionId,
        user: &[u8],
        answered: u64,
    ) -> Option<Vec<Receipt<'_>>> {
        let Some(ticket) = self.tickets.get(&id.ticket) else {
            let is_new = self.forgotten.is_none_or(|it| it.index < id.ticket.index);
            return is_new.then(Vec::new);
        };
        let session = ticket.sessions.get(&id.number);
        let Some(session) = session.filter(|_| !injected("lost_session")) else {
            return (!ticket.is_incomplete).then(Vec::new);
        };
        let run = &session.run;
        let count = run.end.saturating_sub(answered);
        if count > UNANSWERED_MAX || count > 0 && *session.user != *short_name(user) {
            return None;
        }
        let mut receipts = vec![Receipt::default(); run.first.saturating_sub(answered) as usize];
        receipts.extend((run.receipts()).skip(answered.saturating_sub(run.first) as usize));
        receipts.resize(count as usize, Receipt::default());
        if injected("recovered_for_neighbour") {
            let all = self.tickets.values().flat_map(|it| it.sessions.values());
            let others = all.filter(|it| *it != session);
            let wrong = others.flat_map(|it| it.run.receipts());
            (receipts.iter_mut().zip(wrong)).for_each(|(own, wrong)| *own = wrong);
        }
        Some(receipts)
    }
}
