//! The model's state and steps: a forwarder with one client, the primaries, and the faults.

use super::primary::{Command, Link, Primary, Reply, Request, Response};
use super::{Forwarding, Rule};
use crate::receipts::{SessionId, TicketId};

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
struct Session {
    id: SessionId,
    answered: u64,
    /// The number of unanswered commands that may have started.
    in_flight: usize,
    is_recovering: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Send,
    ReceiveResponse,
    ReceiveRequest {
        primary: usize,
        link: usize,
    },
    /// The leader notices that a link is closed, and loses its remaining requests.
    Close {
        link: usize,
    },
    Commit {
        writes: u64,
    },
    /// The forwarder leaves a deposed primary.
    FindLeader,
    Fault(Fault),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// The link breaks, and the forwarder connects to this primary, which may be deposed.
    Reconnect {
        primary: usize,
    },
    /// Another node is elected with the first `kept` uncommitted writes.
    Failover {
        kept: u64,
    },
    Reelect {
        kept: u64,
    },
    /// The leader ends a session, as after `durability-timeout`.
    EndSession {
        link: usize,
    },
    /// The leader executes a command whose reply is too large to keep.
    DiscardReply {
        link: usize,
    },
    OtherWrite {
        forgets: Option<TicketId>,
    },
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub struct World {
    /// The last one is the leader.
    pub primaries: Vec<Primary>,
    /// The primary whose last link the forwarder uses.
    pub connected: usize,
    ticket: TicketId,
    session: Option<Session>,
    pub sessions: u64,
    /// What the client has received. `None` is an error that leaves the outcome open.
    pub replies: Vec<Option<Reply>>,
    /// Whether a reply or a ticket was discarded.
    pub has_discarded: bool,
    faults: u8,
}

fn open_link() -> Link {
    let mut link = Link::default();
    link.responses = Some(Vec::new());
    link
}

impl World {
    pub fn new() -> World {
        let mut primary = Primary::default();
        World {
            ticket: primary.accept(open_link()),
            primaries: vec![primary],
            connected: 0,
            session: None,
            sessions: 0,
            replies: Vec::new(),
            has_discarded: false,
            faults: 0,
        }
    }

    pub fn leader(&self) -> &Primary {
        self.primaries.last().unwrap()
    }

    fn leader_mut(&mut self) -> &mut Primary {
        self.primaries.last_mut().unwrap()
    }

    fn link(&mut self) -> &mut Link {
        self.primaries[self.connected].links.last_mut().unwrap()
    }

    pub fn next_response(&self) -> Option<&Response> {
        let link = self.primaries[self.connected].links.last()?;
        link.responses.as_ref()?.first()
    }

    /// Lists the steps that are not faults.
    pub fn steps(&self, model: &Forwarding, steps: &mut Vec<Step>) {
        let sent = self.replies.len() + self.session.map_or(0, |it| it.in_flight);
        if sent < model.pipeline.len() && self.session.is_none_or(|it| !it.is_recovering) {
            steps.push(Step::Send);
        }
        if self.next_response().is_some() {
            steps.push(Step::ReceiveResponse);
        }
        if self.primaries[self.connected].is_deposed {
            steps.push(Step::FindLeader);
        }
        for writes in 1..=self.leader().uncommitted_writes() {
            steps.push(Step::Commit { writes });
        }
        for (primary, node) in self.primaries.iter().enumerate() {
            for (link, it) in node.links.iter().enumerate() {
                if !it.requests.is_empty() {
                    steps.push(Step::ReceiveRequest { primary, link });
                }
                if it.responses.is_none() && !node.is_deposed {
                    steps.push(Step::Close { link });
                }
            }
        }
    }

    pub fn faults(&self, model: &Forwarding, steps: &mut Vec<Step>) {
        if self.faults == model.faults {
            return;
        }
        let (leader, mut add) = (self.leader(), |fault| steps.push(Step::Fault(fault)));
        for primary in 0..self.primaries.len() {
            add(Fault::Reconnect { primary });
        }
        for kept in 0..=leader.uncommitted_writes() {
            add(Fault::Failover { kept });
            add(Fault::Reelect { kept });
        }
        for (link, it) in leader.links.iter().enumerate() {
            if it.has_session() {
                add(Fault::EndSession { link });
            }
            if let Some(Request::Command(_)) = it.requests.first() {
                add(Fault::DiscardReply { link });
            }
        }
        add(Fault::OtherWrite { forgets: None });
        for forgets in leader.table.tickets().map(Some) {
            if leader.links.iter().all(|it| it.ticket != forgets) {
                add(Fault::OtherWrite { forgets });
            }
        }
    }

    pub fn take(&mut self, model: &Forwarding, step: Step) {
        match step {
            Step::Send => self.send(model),
            Step::ReceiveResponse => self.receive(model),
            Step::ReceiveRequest { primary, link } => {
                self.primaries[primary].receive(link, true, model.removed);
            }
            Step::Close { link } => drop(self.leader_mut().links.remove(link)),
            Step::Commit { writes } => self.leader_mut().commit(writes),
            Step::FindLeader => self.reconnect(model, self.primaries.len() - 1),
            Step::Fault(fault) => self.inject(model, fault),
        }
        for (at, primary) in self.primaries.iter_mut().enumerate() {
            primary.release(model.removed);
            // Only a fault leads back to a deposed primary, so its state no longer matters.
            if primary.is_deposed && at != self.connected && self.faults == model.faults {
                *primary = Primary::default();
            }
        }
    }

    fn inject(&mut self, model: &Forwarding, fault: Fault) {
        self.faults += 1;
        let (leader, removed) = (self.leader_mut(), model.removed);
        match fault {
            Fault::Reconnect { primary } => self.reconnect(model, primary),
            Fault::Failover { kept } => {
                let successor = leader.successor(kept, removed);
                leader.is_deposed = true;
                self.primaries.push(successor);
            }
            Fault::Reelect { kept } => leader.reelect(kept, removed),
            Fault::EndSession { link } => leader.links[link].end_session(),
            Fault::DiscardReply { link } => {
                leader.receive(link, false, removed);
                self.has_discarded = true;
            }
            Fault::OtherWrite { forgets } => {
                leader.write_other(forgets);
                self.has_discarded |= forgets.is_some();
            }
        }
    }

    fn send(&mut self, model: &Forwarding) {
        let opens = self.session.is_none();
        self.sessions += u64::from(opens);
        let (ticket, number) = (self.ticket, self.sessions);
        let session = self.session.get_or_insert(Session {
            id: SessionId { ticket, number },
            answered: 0,
            in_flight: 0,
            is_recovering: false,
        });
        let position = self.replies.len() + session.in_flight;
        session.in_flight += 1;
        let command = Command {
            session: session.id,
            opens,
            answered: session.answered,
            position: position as u8,
            writes: model.writes(position),
        };
        self.link().requests.push(Request::Command(command));
    }

    fn receive(&mut self, model: &Forwarding) {
        match self.link().responses.as_mut().unwrap().remove(0) {
            Response::Offer(ticket) => self.ticket = ticket,
            Response::Reply(reply) => {
                let session = self.session.as_mut().unwrap();
                session.answered += 1;
                session.in_flight -= 1;
                self.replies.push(Some(reply));
            }
            Response::Ended { begun } => {
                let session = self.session.as_mut().unwrap();
                session.in_flight = (begun - session.answered) as usize;
                if model.removed == Some(Rule::CloseLast) {
                    let close = Request::Close(session.id.number);
                    self.link().requests.push(close);
                }
                self.recover(model);
            }
            Response::Executed(replies) => {
                self.replies.extend(replies);
                self.close();
            }
            Response::Unknown => {
                let last = self.last_write_in_flight(model).unwrap();
                self.replies.resize(last + 1, None);
                self.close();
            }
            // The request is repeated on the next link.
            Response::Retry => {}
        }
    }

    fn reconnect(&mut self, model: &Forwarding, primary: usize) {
        self.link().responses = None;
        self.connected = primary;
        self.ticket = self.primaries[primary].accept(open_link());
        self.recover(model);
    }

    fn last_write_in_flight(&self, model: &Forwarding) -> Option<usize> {
        let first = self.replies.len();
        (first..first + self.session?.in_flight).rfind(|it| model.writes(*it))
    }

    fn recover(&mut self, model: &Forwarding) {
        if self.last_write_in_flight(model).is_none() {
            return self.close();
        }
        let session = self.session.as_mut().unwrap();
        session.is_recovering = true;
        let request = Request::Recover(session.id, session.answered);
        self.link().requests.push(request);
    }

    /// Ends the session. `Close` has an effect only under the session's own ticket.
    fn close(&mut self) {
        if let Some(session) = self.session.take().filter(|it| it.id.ticket == self.ticket) {
            self.link().requests.push(Request::Close(session.id.number));
        }
    }
}
