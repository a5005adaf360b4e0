//! A primary in the model: its log, its table, and its ends of the forwarder's links.

use super::{Removed, Rule};
use crate::receipts::{Changes, Receipt, Run, SessionId, Table, TicketId};
use std::sync::Arc;

const USER: &[u8] = b"u";

/// The command's position in the client's pipeline, and the number of writes that it has seen.
pub type Reply = [u8; 2];

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub struct Command {
    pub session: SessionId,
    /// Whether `Open` precedes the command.
    pub opens: bool,
    /// The count of the `Answered` that precedes it.
    pub answered: u64,
    pub position: u8,
    pub writes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub enum Request {
    Command(Command),
    Recover(SessionId, u64),
    Close(u64),
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub enum Response {
    Offer(TicketId),
    Reply(Reply),
    Ended {
        begun: u64,
    },
    /// `None` is a reply that was not kept.
    Executed(Vec<Option<Reply>>),
    Retry,
    Unknown,
}

/// A part of a log entry. An entry ends with an effect.
#[derive(Clone, Debug, PartialEq, Hash)]
enum Part {
    Enter(TicketId),
    Record(SessionId, Run),
    Acknowledge(SessionId, u64),
    Close(SessionId),
    Forget(TicketId),
    /// The write at this position of the pipeline, or that of another client.
    Effect(Option<u8>),
}

#[derive(Clone, Debug, PartialEq, Hash)]
struct Session {
    id: SessionId,
    kept: Run,
    logged: u64,
    answered: u64,
    /// Replies, each with the index that must be committed first.
    held: Vec<(Reply, u64)>,
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub struct Link {
    pub requests: Vec<Request>,
    /// `None` once the forwarder has abandoned the link. Its requests can still arrive.
    pub responses: Option<Vec<Response>>,
    pub ticket: Option<TicketId>,
    session: Option<Session>,
    /// A session, its answered commands, and the index that must be committed first.
    pub recovery: Option<(SessionId, u64, u64)>,
}

impl Link {
    fn respond(&mut self, response: Response) {
        if let Some(responses) = &mut self.responses {
            responses.push(response);
        }
    }

    pub fn has_session(&self) -> bool {
        self.session.is_some()
    }

    pub fn end_session(&mut self) {
        if let Some(Session { kept, .. }) = self.session.take() {
            self.respond(Response::Ended { begun: kept.end() });
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub struct Primary {
    /// A deposed primary executes commands and answers recoveries, but commits nothing and has no
    /// lease for reads.
    pub is_deposed: bool,
    applied: u64,
    executed: u64,
    issued: u64,
    pub table: Arc<Table>,
    /// The positions of the client's committed writes, in log order.
    pub committed: Vec<u8>,
    uncommitted: Vec<Part>,
    pub links: Vec<Link>,
}

impl Primary {
    pub fn uncommitted_writes(&self) -> u64 {
        self.executed - self.applied
    }

    /// Adds a link, and issues its ticket.
    pub fn accept(&mut self, mut link: Link) -> TicketId {
        self.issued += 1;
        let ticket = TicketId {
            index: self.applied,
            nonce: self.issued,
        };
        self.uncommitted.push(Part::Enter(ticket));
        link.ticket = Some(ticket);
        self.links.push(link);
        ticket
    }

    /// Returns the next leader, which has the first `kept` uncommitted writes, and has loaded the
    /// table from a snapshot.
    pub fn successor(&self, kept: u64, removed: Removed) -> Primary {
        let (mut old, mut table) = (self.clone(), Table::default());
        old.commit(kept);
        if removed != Some(Rule::Snapshot) {
            table.apply(&old.table.encode()).unwrap();
        }
        let applied = old.applied + u64::from(removed != Some(Rule::OwnIndex));
        Primary {
            applied,
            executed: applied,
            // Leaves nonces for the deposed primary.
            issued: old.issued.next_multiple_of(16) + 1,
            table: table.into(),
            committed: old.committed,
            ..Primary::default()
        }
    }

    /// Loses the leadership and regains it, while the links stay open.
    pub fn reelect(&mut self, kept: u64, removed: Removed) {
        let old = std::mem::replace(self, self.successor(kept, removed));
        for (at, mut link) in old.links.into_iter().enumerate() {
            if let Some((.., needs)) = &mut link.recovery {
                *needs = self.executed;
            }
            let ticket = self.accept(link);
            self.links[at].respond(Response::Offer(ticket));
            self.links[at].end_session();
        }
    }

    /// Commits the next writes as one entry.
    pub fn commit(&mut self, writes: u64) {
        let (mut changes, end) = (Changes::default(), self.applied + writes);
        while self.applied < end {
            match self.uncommitted.remove(0) {
                Part::Enter(ticket) => changes.enter(ticket),
                Part::Record(id, run) => changes.record(id, USER, &run),
                Part::Acknowledge(id, answered) => changes.acknowledge(id, answered),
                Part::Close(id) => changes.close(id),
                Part::Forget(ticket) => changes.forget(ticket),
                Part::Effect(position) => {
                    self.committed.extend(position);
                    self.applied += 1;
                }
            }
        }
        Arc::make_mut(&mut self.table)
            .apply(&changes.take())
            .unwrap();
    }

    /// Executes another client's write, whose entry may forget a ticket.
    pub fn write_other(&mut self, forgotten: Option<TicketId>) {
        self.uncommitted.extend(forgotten.map(Part::Forget));
        self.uncommitted.push(Part::Effect(None));
        self.executed += 1;
    }

    /// Handles the next request of a link.
    pub fn receive(&mut self, at: usize, keeps_reply: bool, removed: Removed) {
        let link = &mut self.links[at];
        match link.requests.remove(0) {
            Request::Command(command) => self.execute(at, command, keeps_reply, removed),
            Request::Close(number) => {
                let id = link.ticket.map(|ticket| SessionId { ticket, number });
                self.uncommitted.extend(id.map(Part::Close));
            }
            Request::Recover(id, answered) => {
                link.recovery = Some((id, answered, self.executed));
                let holder = self
                    .links
                    .iter()
                    .position(|it| it.ticket == Some(id.ticket));
                let Some(holder) = holder else { return };
                if removed != Some(Rule::EndSession) {
                    self.links[holder].session = None;
                }
                if holder != at && removed != Some(Rule::RevokeTicket) {
                    self.links[holder].ticket = None;
                }
            }
        }
    }

    fn execute(&mut self, at: usize, command: Command, keeps_reply: bool, removed: Removed) {
        let (link, id, log) = (&mut self.links[at], command.session, &mut self.uncommitted);
        if command.opens {
            if link.ticket != Some(id.ticket) && removed != Some(Rule::CheckTicket) {
                return link.respond(Response::Ended { begun: 0 });
            }
            link.session = Some(Session {
                id,
                kept: Run::default(),
                logged: 0,
                answered: 0,
                held: Vec::new(),
            });
        }
        let Some(session) = &mut link.session else {
            return;
        };
        let kept = &mut session.kept;
        kept.trim(command.answered);
        if session.answered < session.logged.min(command.answered) {
            session.answered = command.answered;
            log.push(Part::Acknowledge(id, command.answered));
        }
        let pending = log.iter().filter(|it| matches!(it, Part::Effect(Some(_))));
        let reply = [
            command.position,
            (self.committed.len() + pending.count()) as u8,
        ];
        if keeps_reply && (command.writes || removed != Some(Rule::KeepReads)) {
            kept.push(
                kept.end(),
                Receipt {
                    reply: &reply,
                    published: &[],
                },
            );
        } else {
            kept.restart(kept.end() + 1);
        }
        if command.writes {
            let mut parts = [
                Part::Record(id, kept.clone()),
                Part::Effect(Some(command.position)),
            ];
            if removed == Some(Rule::SameEntry) {
                parts.reverse();
            }
            log.extend(parts);
            self.executed += 1;
            session.logged = kept.end();
            kept.restart(session.logged);
        }
        session.held.push((reply, self.executed));
    }

    /// Sends the replies and the answers to recoveries that no longer have to wait.
    pub fn release(&mut self, removed: Removed) {
        for link in &mut self.links {
            while let Some(Session { held, .. }) = &mut link.session
                && let Some(&(reply, needs)) = held.first()
                && (needs <= self.applied || removed == Some(Rule::HoldReply))
                && !self.is_deposed
            {
                held.remove(0);
                link.respond(Response::Reply(reply));
            }
            let Some((id, answered, needs)) = link.recovery else {
                continue;
            };
            if self.applied < id.ticket.index && removed != Some(Rule::LaterLeader) {
                link.respond(Response::Retry);
            } else if needs > self.applied && removed != Some(Rule::AwaitCommit) {
                continue;
            } else if let Some(receipts) = self.table.unanswered(id, USER, answered) {
                let replies = receipts.iter().map(|it| it.reply.try_into().ok());
                link.respond(Response::Executed(replies.collect()));
            } else if removed == Some(Rule::RememberForgetting) {
                link.respond(Response::Executed(Vec::new()));
            } else {
                link.respond(Response::Unknown);
            }
            link.recovery = None;
        }
    }
}
