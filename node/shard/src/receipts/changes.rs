//! The encoding of changes to the table, in log entries and snapshots.
//!
//! ```text
//! 1 index nonce               enters a ticket, and selects it for the following changes
//! 2 session first user count length receipt …
//! 3 session answered          discards acknowledged receipts
//! 4 session                   discards a session
//! 5                           marks the ticket as incomplete
//! 6 index nonce               forgets a ticket
//! 7                           marks the ticket as one whose clients use `WATCH`
//! ```
//!
//! Numbers are in LEB128. The exceptions are `count` and `length`, which take 4 little-endian bytes
//! each, so that the next command of a pipeline can extend the change in place.

use super::{Malformed, Receipt, Run, SessionId, TicketId};
use super::{put_number, put_sized, take_number, take_sized};
use bytes::Bytes;
use std::fmt;

const TICKET: u8 = 1;
const RECEIPTS: u8 = 2;
const ANSWERED: u8 = 3;
const CLOSE: u8 = 4;
const INCOMPLETE: u8 = 5;
const FORGET: u8 = 6;
const WATCHING: u8 = 7;

/// The most common user, which is encoded as an empty name.
const DEFAULT_USER: &[u8] = b"default";

pub(super) fn short_name(user: &[u8]) -> &[u8] {
    if user == DEFAULT_USER { b"" } else { user }
}

/// The last change, if it holds receipts.
#[derive(Debug)]
struct Tail {
    session: SessionId,
    first: u64,
    end: u64,
    user_at: usize,
    receipts_at: usize,
}

/// Encodes changes to the [`Table`](super::Table).
#[derive(Debug, Default)]
pub struct Changes {
    bytes: Vec<u8>,
    selected: Option<TicketId>,
    tail: Option<Tail>,
}

impl Changes {
    /// Returns the encoded size.
    #[inline]
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the encoded changes, and starts again.
    pub fn take(&mut self) -> Bytes {
        std::mem::take(self).bytes.into()
    }

    fn put(&mut self, tag: u8, numbers: &[u64]) {
        self.tail = None;
        self.bytes.push(tag);
        for number in numbers {
            put_number(&mut self.bytes, *number);
        }
    }

    /// Enters a ticket into the table, as every change to one of its sessions does. A forgotten
    /// ticket must never be entered again, because its sessions would look as if they had not
    /// written.
    pub fn enter(&mut self, ticket: TicketId) {
        if self.selected.replace(ticket) != Some(ticket) {
            self.put(TICKET, &[ticket.index, ticket.nonce]);
        }
    }

    /// Records that a session has executed all commands before [`Run::end`].
    pub fn record(&mut self, session: SessionId, user: &[u8], run: &Run) {
        let user = short_name(user);
        let tail = self.tail.take().filter(|tail| {
            (tail.session, tail.end) == (session, run.first)
                && take_sized(&mut &self.bytes[tail.user_at..]) == Some(user)
        });
        let mut tail = tail.unwrap_or_else(|| {
            self.enter(session.ticket);
            self.put(RECEIPTS, &[session.number, run.first]);
            let user_at = self.bytes.len();
            put_sized(&mut self.bytes, user);
            self.bytes.extend_from_slice(&[0; 8]);
            Tail {
                session,
                first: run.first,
                end: run.first,
                user_at,
                receipts_at: self.bytes.len(),
            }
        });
        self.bytes.extend_from_slice(&run.bytes);
        tail.end = run.end;
        let at = tail.receipts_at;
        let sizes = (tail.end - tail.first) | ((self.bytes.len() - at) as u64) << 32;
        self.bytes[at - 8..at].copy_from_slice(&sizes.to_le_bytes());
        self.tail = Some(tail);
    }

    /// Discards the receipts of a session's first `answered` commands.
    pub fn acknowledge(&mut self, session: SessionId, answered: u64) {
        self.enter(session.ticket);
        self.put(ANSWERED, &[session.number, answered]);
    }

    /// Discards a session that will not be recovered.
    pub fn close(&mut self, session: SessionId) {
        self.enter(session.ticket);
        self.put(CLOSE, &[session.number]);
    }

    pub(super) fn mark_incomplete(&mut self, ticket: TicketId) {
        self.enter(ticket);
        self.put(INCOMPLETE, &[]);
    }

    /// Records that a ticket's clients use `WATCH`.
    pub fn mark_watching(&mut self, ticket: TicketId) {
        self.enter(ticket);
        self.put(WATCHING, &[]);
    }

    /// Discards a ticket. The outcome of its sessions is unknown from then on.
    pub fn forget(&mut self, ticket: TicketId) {
        self.selected = None;
        self.put(FORGET, &[ticket.index, ticket.nonce]);
    }
}

/// The receipts of the commands `first..end` of a session.
#[derive(Debug)]
pub(super) struct Recorded<'a> {
    pub session: u64,
    pub first: u64,
    pub end: u64,
    pub user: &'a [u8],
    pub receipts: &'a [u8],
}

/// A decoded change.
#[derive(Debug)]
pub(super) enum Change<'a> {
    Ticket(TicketId),
    Receipts(Recorded<'a>),
    Answered { session: u64, answered: u64 },
    Close { session: u64 },
    Incomplete,
    Forget(TicketId),
    Watching,
}

impl<'a> Change<'a> {
    pub fn take(rest: &mut &'a [u8]) -> Option<Change<'a>> {
        let ticket = |rest: &mut &[u8]| {
            let (index, nonce) = (take_number(rest)?, take_number(rest)?);
            Some(TicketId { index, nonce })
        };
        Some(match *rest.split_off_first()? {
            TICKET => Change::Ticket(ticket(rest)?),
            RECEIPTS => {
                let (session, first) = (take_number(rest)?, take_number(rest)?);
                let user = take_sized(rest)?;
                let sizes = u64::from_le_bytes(*rest.split_off(..8)?.first_chunk()?);
                let (count, length) = (sizes & u64::from(u32::MAX), sizes >> 32);
                let receipts = rest.split_off(..length as usize)?;
                // Other contents would fail only later, when the table is loaded from a snapshot.
                let mut left = receipts;
                if !(0..count).all(|_| Receipt::take(&mut left).is_some()) || !left.is_empty() {
                    return None;
                }
                Change::Receipts(Recorded {
                    session,
                    first,
                    end: first.checked_add(count)?,
                    user,
                    receipts,
                })
            }
            ANSWERED => Change::Answered {
                session: take_number(rest)?,
                answered: take_number(rest)?,
            },
            CLOSE => Change::Close {
                session: take_number(rest)?,
            },
            WATCHING => Change::Watching,
            INCOMPLETE => Change::Incomplete,
            FORGET => Change::Forget(ticket(rest)?),
            _ => return None,
        })
    }
}

/// Describes the first of the encoded changes for operators, one per line.
pub(crate) fn describe(mut rest: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    const SHOWN_CHANGES: usize = 20;
    const SHOWN_REPLIES: usize = 4;
    const SHOWN_BYTES: usize = 40;
    writeln!(f, "Receipts of forwarded commands, {} bytes:", rest.len())?;
    for _ in 0..SHOWN_CHANGES {
        match Change::take(&mut rest) {
            None => return writeln!(f, "  {Malformed}"),
            Some(Change::Ticket(it)) => writeln!(f, "  ticket from entry {}", it.index)?,
            Some(Change::Receipts(mut it)) => {
                write!(f, "    session {}: {} executed", it.session, it.end)?;
                let receipts = std::iter::from_fn(|| Receipt::take(&mut it.receipts));
                for (at, Receipt { reply, .. }) in
                    (it.first..it.end).zip(receipts.take(SHOWN_REPLIES))
                {
                    let shown = reply.get(..SHOWN_BYTES).unwrap_or(reply);
                    let more = if shown == reply { "" } else { "…" };
                    write!(f, ", reply {at} \"{}\"{more}", shown.escape_ascii())?;
                }
                writeln!(f)?;
            }
            Some(Change::Answered { session, answered }) => {
                writeln!(f, "    session {session}: {answered} answered")?;
            }
            Some(Change::Close { session }) => writeln!(f, "    session {session}: closed")?,
            Some(Change::Watching) => writeln!(f, "    uses WATCH")?,
            Some(Change::Incomplete) => writeln!(f, "    incomplete")?,
            Some(Change::Forget(it)) => writeln!(f, "  ticket from entry {}: forgotten", it.index)?,
        }
        if rest.is_empty() {
            return Ok(());
        }
    }
    writeln!(f, "  … ({} bytes more)", rest.len())
}
