//! Sends the questions (per-shard subrequests) of a [fan-out](holdfast_engine::fanout) to other
//! nodes and to this one.
//!
//! Each question is a session with a single command, which the other node runs as a [forwarded
//! client](super::forwarded_clients). Questions use their own links, which every cluster node
//! accepts.

use super::frames::{self, Choices, Frame, Kind};
use super::links::{Forwarding, dial, redial_at_ms};
use super::messages::FIRST_ASKING_LINK;
use crate::connection::forwarded_client::{LinkId, Session, WINDOW_BYTES};
use holdfast_engine::CmdError;
use holdfast_engine::fanout::{Answer, Question};
use holdfast_ids::NodeId;
use holdfast_resp::skip::Skip;
use holdfast_resp::{Memory, UNCHECKED_BYTES, write};
use std::collections::BTreeMap;

/// ID of the loopback link over which this node sends its own shard's part of an all-shard command
/// to itself.
pub(super) const OWN: u64 = u64::MAX;

/// Limit on the total size of the shards' replies that this node buffers for all running all-shard
/// commands.
const BATCH_BYTES_MAX: usize = 1 << 30;

/// The room that buffered replies need, as a multiple of their size: to grow, and to be merged.
const ANSWER_COPIES: usize = 3;

const TOO_MUCH: &str = "OOM The replies from the shards exceed 1 GiB on this node";
const UNREACHABLE: &str = "cannot be reached";
/// The reason for the questions that had been sent when their link was lost.
pub(crate) const INTERRUPTED: &str = "cannot be reached any longer";
const REFUSES: &str =
    "rejected this node: check 'primaryauth' and 'primaryuser', or it runs an older version";

/// The state of the link to a node.
#[derive(Debug)]
enum LinkState {
    /// Connecting, with the data to send once the link is open.
    Dialling(u64, Vec<u8>),
    Open(u64),
    /// Not dialled again until the given time, for the given reason.
    Barred(u64, &'static str),
}

impl LinkState {
    fn link(&self) -> Option<u64> {
        match self {
            LinkState::Dialling(link, _) | LinkState::Open(link) => Some(*link),
            LinkState::Barred(..) => None,
        }
    }
}

/// Identifies a per-shard subrequest: `(fan-out number, index within that fan-out)`.
pub(crate) type Asker = (u64, usize);

#[derive(Debug)]
struct Subrequest {
    link: u64,
    asker: Asker,
    reply: Vec<u8>,
    skip: Skip,
    /// Number of reply bytes acknowledged to the sender.
    confirmed: usize,
}

/// Memory accounting for the answers that fan-outs hold.
#[derive(Debug, Default)]
struct AnswerMemory {
    by_fan_out: BTreeMap<u64, usize>,
    total: usize,
}

impl AnswerMemory {
    /// Adds `bytes` to a fan-out's total. Fails if that would exceed the limit, or the `room` that
    /// the process has left.
    fn add(&mut self, fan_out: u64, bytes: usize, room: usize) -> Result<(), &'static str> {
        let own = self.by_fan_out.get(&fan_out).unwrap_or(&0) + bytes;
        let total = self.total + bytes;
        if total > BATCH_BYTES_MAX {
            return Err(TOO_MUCH);
        }
        // A small fan-out fails only if no memory is left, which large ones do not bring about.
        let needed = match own > UNCHECKED_BYTES {
            true => ANSWER_COPIES * total,
            false => own,
        };
        if total > UNCHECKED_BYTES && needed > room {
            return Err(CmdError::NO_MEMORY_TEXT);
        }
        self.total = total;
        self.by_fan_out.insert(fan_out, own);
        Ok(())
    }

    fn release(&mut self, fan_out: u64) {
        self.total -= self.by_fan_out.remove(&fan_out).unwrap_or(0);
    }
}

/// State of the commands that are sent to all shards: the links to other nodes, the outstanding
/// per-shard requests, and the replies received.
#[derive(Debug, Default)]
pub(crate) struct Asking {
    memory: AnswerMemory,
    links: BTreeMap<NodeId, LinkState>,
    dialled: u64,
    asked: BTreeMap<Session, Subrequest>,
    sessions_begun: u64,
    answers: Vec<(Asker, Answer)>,
}

impl Asking {
    /// Takes the answers received since the last call.
    pub fn take_answers(&mut self) -> Vec<(Asker, Answer)> {
        std::mem::take(&mut self.answers)
    }

    /// Estimates the memory of the answers, which are held both as received and decoded.
    pub fn allocated_bytes(&self) -> usize {
        3 * self.memory.total
    }

    pub fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }

    fn state_of(&mut self, link: LinkId) -> Option<&mut LinkState> {
        let mut states = self.links.values_mut();
        states.find(|it| it.link().map(LinkId::Dialled) == Some(link))
    }
}

impl Forwarding {
    /// Returns the link to a node, dialling it if necessary.
    fn asking_link(&mut self, to: NodeId, me: NodeId, now_ms: u64) -> Result<u64, &'static str> {
        if to == me {
            self.ports.get_or_open(LinkId::Accepted(OWN));
            self.ports.get_or_open(LinkId::Dialled(OWN));
            self.asking.links.insert(me, LinkState::Open(OWN));
        }
        match self.asking.links.get(&to) {
            Some(LinkState::Barred(until_ms, why)) if now_ms < *until_ms => return Err(why),
            Some(LinkState::Dialling(link, _) | LinkState::Open(link)) => return Ok(*link),
            _ => {}
        }
        let link = FIRST_ASKING_LINK + self.asking.dialled;
        self.asking.dialled += 1;
        dial(&self.links, link, to).ok_or(UNREACHABLE)?;
        (self.asking.links).insert(to, LinkState::Dialling(link, Vec::new()));
        Ok(link)
    }

    /// Queues one shard's part of an all-shard command, to be sent at the end of this event loop
    /// iteration. `choices` are the client's session settings.
    pub(crate) fn ask(
        &mut self,
        asker: Asker,
        question: Question,
        choices: &Choices,
        (me, now_ms): (NodeId, u64),
    ) -> Result<Session, &'static str> {
        let link = self.asking_link(question.to, me, now_ms)?;
        let out = match self.asking.links.get_mut(&question.to) {
            Some(LinkState::Dialling(_, out)) => out,
            _ => {
                let port = self.ports.get_mut(&LinkId::Dialled(link));
                let port = port.filter(|port| port.has_room());
                &mut port.ok_or("accepts no more commands")?.out
            }
        };
        self.asking.sessions_begun += 1;
        let session = Session(self.asking.sessions_begun);
        let choices = Choices {
            is_new: true,
            is_internal: question.is_internal,
            note: question.note,
            ..choices.clone()
        };
        frames::put(out, Kind::Open, session, |out| choices.encode(out));
        let mut command = Vec::new();
        write::command(&mut command, &question.argv);
        frames::put_stream(out, Kind::Commands, session, &command);
        let asked = Subrequest {
            link,
            asker,
            reply: Vec::new(),
            skip: Skip::default(),
            confirmed: 0,
        };
        self.asking.asked.insert(session, asked);
        Ok(session)
    }

    /// Cancels the outstanding per-shard requests of an all-shard command, and stops counting its
    /// replies against the memory limit.
    pub(crate) fn cancel_fan_out(&mut self, fan_out: u64, sessions: impl Iterator<Item = Session>) {
        sessions.for_each(|it| self.end_question(it));
        self.asking.memory.release(fan_out);
    }

    fn end_question(&mut self, session: Session) {
        let Some(asked) = self.asking.asked.remove(&session) else {
            return;
        };
        let link = LinkId::Dialled(asked.link);
        let out = match self.asking.state_of(link) {
            Some(LinkState::Dialling(_, out)) => Some(out),
            _ => self.out(link),
        };
        if let Some(out) = out {
            frames::put_number(out, Kind::Close, session, 0);
        }
    }

    /// Called when a link has opened. If it was dialled for per-shard requests, sends the requests
    /// that were queued while connecting.
    pub(crate) fn open_asking(&mut self, link: LinkId) {
        if let Some(state) = self.asking.state_of(link)
            && let LinkState::Dialling(number, out) = state
        {
            self.ports.get_or_open(link).out = std::mem::take(out);
            *state = LinkState::Open(*number);
        }
    }

    /// Called when a link is lost. If it carried per-shard requests, fails the outstanding ones and
    /// delays the next attempt to connect.
    pub(crate) fn lose_asking(&mut self, link: LinkId, has_refused: bool, now_ms: u64) {
        let Some(state) = self.asking.state_of(link) else {
            return;
        };
        let why = if has_refused { REFUSES } else { UNREACHABLE };
        let barred = LinkState::Barred(redial_at_ms(has_refused, now_ms), why);
        let why = match std::mem::replace(state, barred) {
            LinkState::Open(_) if !has_refused => INTERRUPTED,
            _ => why,
        };
        let asking = &mut self.asking;
        let lost = (asking.asked).extract_if(.., |_, it| LinkId::Dialled(it.link) == link);
        (asking.answers).extend(lost.map(|(_, it)| (it.asker, Answer::Lost(why))));
    }

    /// Closes the links to nodes that were removed or have failed.
    pub(crate) fn stop_asking(&mut self, is_gone: impl Fn(&NodeId) -> bool, now_ms: u64) {
        let gone = self.asking.links.iter().filter(|(node, _)| is_gone(node));
        let links: Vec<u64> = gone.filter_map(|(_, state)| state.link()).collect();
        for link in links.into_iter().filter(|link| *link != OWN) {
            self.hang_up(LinkId::Dialled(link));
            self.lose_asking(LinkId::Dialled(link), false, now_ms);
        }
        self.asking.links.retain(|node, _| !is_gone(node));
    }

    /// Handles a frame received in response to one shard's part of an all-shard command.
    pub(crate) fn on_subrequest_answer(
        &mut self,
        link: LinkId,
        frame: &Frame,
        rest: &[u8],
        memory: &dyn Memory,
    ) {
        let asked = self.asking.asked.get_mut(&frame.session);
        let Some(asked) = asked.filter(|it| LinkId::Dialled(it.link) == link) else {
            return;
        };
        let lost = Answer::Lost("does not serve its shard");
        let answer = match frame.kind {
            Some(Kind::Replies) => match asked.skip.on_bytes(rest) {
                Ok((len, is_end)) => 'answer: {
                    if let Err(text) = self.asking.memory.add(asked.asker.0, len, memory.room()) {
                        break 'answer Answer::Given(format!("-{text}\r\n").into_bytes());
                    }
                    asked.reply.extend_from_slice(&rest[..len]);
                    if !is_end {
                        let unconfirmed = asked.reply.len() - asked.confirmed;
                        if unconfirmed >= WINDOW_BYTES / 4
                            && let Some(port) = self.ports.get_mut(&link)
                        {
                            asked.confirmed += unconfirmed;
                            let bytes = unconfirmed as u64;
                            frames::put_number(&mut port.out, Kind::Room, frame.session, bytes);
                        }
                        return;
                    }
                    Answer::Given(std::mem::take(&mut asked.reply))
                }
                Err(_) => lost,
            },
            Some(Kind::Ended | Kind::Closed) => lost,
            _ => return,
        };
        self.asking.answers.push((asked.asker, answer));
        self.end_question(frame.session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fan_outs_share_answer_memory_limit() {
        let mut memory = AnswerMemory::default();
        assert_eq!(memory.add(1, BATCH_BYTES_MAX - 10, usize::MAX), Ok(()));
        assert_eq!(memory.add(2, 10, usize::MAX), Ok(()));
        assert_eq!(memory.add(3, 1, usize::MAX), Err(TOO_MUCH));
        memory.release(2);
        assert_eq!(memory.add(3, 10, usize::MAX), Ok(()));
        assert_eq!(memory.add(1, 1, usize::MAX), Err(TOO_MUCH));
    }

    #[test]
    fn large_answers_stop_at_the_hosts_limit_before_small_ones() {
        let (mut memory, room) = (AnswerMemory::default(), 30 << 20);
        assert_eq!(memory.add(1, 100, 0), Ok(()));
        assert_eq!(memory.add(2, 9 << 20, room), Ok(()));
        assert_eq!(memory.add(2, 1 << 20, room), Err(CmdError::NO_MEMORY_TEXT));
        assert_eq!(memory.add(3, 1 << 20, room), Ok(()));
        assert_eq!(memory.add(4, 100, 0), Err(CmdError::NO_MEMORY_TEXT));
    }
}
