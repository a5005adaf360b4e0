//! Executes the requests that other nodes send to this one. In a durable server (a Raft group that
//! clients see as one standalone server), commands such as `CLIENT LIST` cover all nodes, so the
//! node that receives one queries its peers. See [`crate::forwarding::peers`].

use super::client::{kill_clients, list_clients, unblock_client};
use crate::connection::ConnId;
use crate::executor::Executor;
use crate::forwarding::frames::Invalid;
use crate::forwarding::gather::Response;
use holdfast_resp::{Limits, Parse, RequestParser};

impl Executor {
    /// Applies a `CLIENT` subcommand to this node's clients on behalf of a client of another node.
    /// The originating node has already checked permissions and reports invalid arguments itself.
    pub(crate) fn execute_for_peer(&mut self, request: &[u8]) -> Result<Response, Invalid> {
        let limits = Limits {
            bulk_bytes_max: usize::MAX,
            authenticated: true,
        };
        let mut parser = RequestParser::new();
        let Ok(Parse::Command { .. }) = parser.parse(request, &limits) else {
            return Err(Invalid);
        };
        let argv: Vec<&[u8]> = std::iter::once(&b"client"[..])
            .chain(parser.args(request))
            .collect();
        // The caller is not a local connection, so use a placeholder ID.
        let caller = ConnId::SCRIPT;
        let mut response = Response::default();
        match argv[..] {
            [_, b"list", ..] => {
                let text = list_clients(self, caller, &argv, false);
                response.text = text.unwrap_or_default().into_bytes();
            }
            [_, b"kill", _, ..] => {
                response.count = kill_clients(self, caller, &argv, false).unwrap_or(0);
            }
            [_, b"unblock", _, ..] => {
                response.count = unblock_client(self, &argv).is_ok_and(|done| done).into();
            }
            // Other requests, such as `ping`, get an empty response.
            _ => {}
        }
        Ok(response)
    }

    /// Returns the lines of `INFO keyspace`, without the heading.
    pub(crate) fn keyspace_lines(&self) -> String {
        let section = super::info_text(self, &["keyspace".into()]);
        let lines = section.split_once("\r\n").map(|(_, lines)| lines);
        lines.unwrap_or_default().into()
    }
}
