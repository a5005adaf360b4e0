//! Commands that every node of a durable server applies to its own clients, such as `CLIENT LIST`.
//!
//! The client's command is parked while the [peers](super::peers) are asked. When all have
//! responded, or after [`TIMEOUT_MS`], it is executed here and adds their responses to its reply.
//!
//! ```text
//! request:  the subcommand and its arguments, in RESP
//! response: number of affected clients (8 bytes) | text
//! ```

use super::frames::{self, Invalid, Kind};
use super::links::Forwarding;
use crate::clients::commands::{kill_clients, list_clients, unblock_client};
use crate::connection::forwarded_client::{LinkId, Session};
use crate::connection::{ConnId, State, Wait};
use crate::core::Core;
use crate::executor::Executor;
use bytes::{Buf, BufMut};
use holdfast_resp::{Parse, RequestParser, write};
use std::collections::{BTreeMap, BTreeSet};

/// How long a command waits for peers. A peer that misses the deadline is skipped until it responds
/// again.
const TIMEOUT_MS: u64 = 1000;

/// The result of a command at one node, or the sum over several.
#[derive(Debug, Default)]
pub(crate) struct Response {
    pub count: u64,
    pub text: Vec<u8>,
}

#[derive(Debug)]
struct Gather {
    client: ConnId,
    awaited: Vec<LinkId>,
    deadline_ms: u64,
    sum: Response,
}

/// Commands that are waiting for peers or have their responses.
#[derive(Debug, Default)]
pub(super) struct Gathers {
    begun: u64,
    /// In the order of the requests, which is also that of their responses and deadlines.
    waiting: BTreeMap<Session, Gather>,
    waiting_clients: BTreeSet<ConnId>,
    finished: BTreeMap<ConnId, Response>,
}

impl Gathers {
    pub fn deadline_ms(&self) -> Option<u64> {
        self.waiting.values().next().map(|it| it.deadline_ms)
    }

    pub fn stop_awaiting(&mut self, link: LinkId) {
        for gather in self.waiting.values_mut() {
            gather.awaited.retain(|it| *it != link);
        }
    }

    pub fn on_response(
        &mut self,
        link: LinkId,
        request: Session,
        mut text: &[u8],
    ) -> Result<(), Invalid> {
        let count = text.try_get_u64_le()?;
        if let Some(gather) = self.waiting.get_mut(&request) {
            gather.awaited.retain(|it| *it != link);
            gather.sum.count += count;
            gather.sum.text.extend_from_slice(text);
        }
        Ok(())
    }
}

impl Forwarding {
    /// Sends a request to the peers, unless the client already waits for one. Returns whether the
    /// client has to wait.
    pub(crate) fn gather(&mut self, id: ConnId, words: &[&[u8]], now_ms: u64) -> bool {
        let gathers = &mut self.peers.gathers;
        if gathers.waiting_clients.contains(&id) {
            return true;
        }
        gathers.begun += 1;
        let request = Session(gathers.begun);
        let mut awaited = Vec::new();
        let peers = self.peers.nodes.values().filter(|peer| peer.is_responsive);
        for link in peers.filter_map(|peer| peer.link) {
            if let Some(port) = self.ports.get_mut(&link).filter(|port| port.has_room()) {
                frames::put(&mut port.out, Kind::Request, request, |out| {
                    write::command(out, words);
                });
                awaited.push(link);
            }
        }
        if awaited.is_empty() {
            return false;
        }
        let gather = Gather {
            client: id,
            awaited,
            deadline_ms: now_ms + TIMEOUT_MS,
            sum: Response::default(),
        };
        gathers.waiting.insert(request, gather);
        gathers.waiting_clients.insert(id);
        true
    }

    /// Resumes each client whose request to the other nodes has been answered by all of them or has
    /// timed out. Nodes that did not answer in time are marked as unresponsive.
    pub(crate) fn finish_gathers(&mut self, core: &mut Core) {
        let (gathers, now_ms) = (&mut self.peers.gathers, core.now.mono_ms());
        let is_parked = |id: &ConnId| {
            let state = core.conns.get(*id).map(|c| &c.state);
            matches!(state, Some(State::Parked(_)))
        };
        gathers.finished.retain(|id, _| is_parked(id));
        let is_over = |it: &Gather| it.awaited.is_empty() || now_ms >= it.deadline_ms;
        while let Some(first) = gathers.waiting.first_entry().filter(|it| is_over(it.get())) {
            let (id, gather) = (first.get().client, first.remove());
            gathers.waiting_clients.remove(&id);
            for peer in self.peers.nodes.values_mut() {
                peer.is_responsive &= peer.link.is_none_or(|it| !gather.awaited.contains(&it));
            }
            gathers.finished.insert(id, gather.sum);
            core.wake_client(id, Wait::Peers);
        }
    }

    /// Whether the responses for a client's parked command are complete.
    pub(crate) fn has_gathered(&self, id: ConnId) -> bool {
        self.peers.gathers.finished.contains_key(&id)
    }

    /// Takes the combined responses of the peers, if any were requested for the client's current
    /// command.
    pub(crate) fn take_gathered(&mut self, id: ConnId) -> Option<Response> {
        self.peers.gathers.finished.remove(&id)
    }
}

/// Applies a `CLIENT` subcommand to this node's clients on behalf of a client of another node, and
/// responds. That node has already checked permissions and reports invalid arguments itself.
pub(super) fn on_request(
    ex: &mut Executor,
    link: LinkId,
    number: Session,
    request: &[u8],
) -> Result<(), Invalid> {
    let mut parser = RequestParser::new();
    let Ok(Parse::Command { .. }) = parser.parse(request, &frames::LIMITS) else {
        return Err(Invalid);
    };
    let mut argv: Vec<&[u8]> = vec![b"client"];
    argv.extend(parser.args(request));
    // The caller is not a local connection, so use a placeholder ID.
    let caller = ConnId::SCRIPT;
    let mut response = Response::default();
    match argv[..] {
        [_, b"list", ..] => {
            let text = list_clients(ex, caller, &argv, false);
            response.count = matches!(&text, Err(it) if it.starts_with("OOM ")).into();
            response.text = text.unwrap_or_default().into_bytes();
        }
        [_, b"kill", _, ..] => {
            response.count = kill_clients(ex, caller, &argv, false).unwrap_or(0);
        }
        [_, b"unblock", _, ..] => {
            response.count = unblock_client(ex, &argv).is_ok_and(|done| done).into();
        }
        // Other requests, such as `ping`, get an empty response.
        _ => {}
    }
    if let Some(out) = ex.forwarding.out(link) {
        frames::put(out, Kind::Response, number, |out| {
            out.put_u64_le(response.count);
            out.extend_from_slice(&response.text);
        });
    }
    Ok(())
}
