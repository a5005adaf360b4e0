//! Fetches one node's report.

use super::derived;
use holdfast_client::{ClientError, Connection, Place, Stream, Target};
use holdfast_ids::SLOTS;
use holdfast_planner::NodeReport;
use holdfast_planner::shared_view::SharedView;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

/// Longer than a round, so that a slowly opened connection is available to the next one.
const TIMEOUT: Duration = Duration::from_secs(7);
const REPLY_BYTES_MAX: usize = 8 << 20;

pub struct Link {
    connection: Connection,
    pub ip: IpAddr,
    /// All addresses of the name that was dialed.
    pub resolved: Vec<SocketAddr>,
    /// Whether the node has rejected `HOLDFAST REPORT`.
    is_derived: bool,
    /// Whether the node has rejected [`SharedView::request`].
    rejects_view: bool,
}

/// Queries the node over `link`, or else over a new connection. Calls `on_ip` before it waits for
/// the node.
pub fn query(
    link: Option<Link>,
    login: &Target,
    place: &Place,
    needs_permission: bool,
    view: Option<&SharedView>,
    on_ip: impl Fn(IpAddr),
) -> Result<(Link, NodeReport), String> {
    let fetch = |mut link: Link| {
        on_ip(link.ip);
        link.report(needs_permission, view)
            .map(|report| (link, report))
    };
    if let Some(Ok(found)) = link.map(fetch) {
        return Ok(found);
    }
    let resolved = (place.host.as_str(), place.port).to_socket_addrs();
    let resolved = Vec::from_iter(resolved.into_iter().flatten());
    let first = resolved.iter().min_by_key(|it| it.is_ipv6());
    on_ip(first.ok_or("the host name does not resolve")?.ip());
    let link = Link::open(&login.at(place.clone().into()), resolved);
    link.and_then(fetch).map_err(|error| {
        let text = error.to_string();
        let prefix = format!(" to {place}: ");
        let cause = text.rsplit(&prefix).next().unwrap_or(&text);
        cause.split(" (os error").next().unwrap_or(cause).to_owned()
    })
}

impl Link {
    fn open(target: &Target, resolved: Vec<SocketAddr>) -> Result<Link, ClientError> {
        let mut connection = target.connect_resolved(&resolved, TIMEOUT)?;
        connection.set_reply_bytes_max(REPLY_BYTES_MAX);
        let peer = match connection.stream() {
            Stream::Tcp(stream) => stream.peer_addr()?,
            Stream::Tls(stream) => stream.socket().peer_addr()?,
            Stream::Unix(_) => unreachable!("the target is a host and a port"),
        };
        Ok(Link {
            connection,
            ip: peer.ip(),
            resolved,
            is_derived: false,
            rejects_view: false,
        })
    }

    fn report(
        &mut self,
        needs_permission: bool,
        view: Option<&SharedView>,
    ) -> Result<NodeReport, ClientError> {
        let mut report = self.fetch_report(needs_permission, view)?;
        if report.commit.is_none() {
            let info = match self.connection.text(&["INFO", "server"]) {
                Err(ClientError::Refused(_)) => String::new(),
                reply => reply?,
            };
            let commit = info
                .lines()
                .find_map(|it| it.strip_prefix("redis_git_sha1:"));
            report.commit = commit.filter(|it| *it != "00000000").map(Into::into);
        }
        Ok(report)
    }

    fn fetch_report(
        &mut self,
        needs_permission: bool,
        view: Option<&SharedView>,
    ) -> Result<NodeReport, ClientError> {
        let decode = |text: String| {
            check_slots(NodeReport::decode(text.as_bytes()).map_err(ClientError::Garbled)?)
        };
        // After other errors, such as that of `maxclients`, the connection may be closed.
        let is_unsupported = |error: &str| {
            let mut starts = ["ERR wrong number", "ERR unknown", "NOPERM"].iter();
            starts.any(|it| error.starts_with(it))
        };
        if let Some(view) = view.filter(|_| !self.rejects_view && !self.is_derived) {
            match self.connection.text(&view.request()) {
                Err(ClientError::Refused(text)) if is_unsupported(&text) => {
                    self.rejects_view = true
                }
                reply => {
                    let mut report = decode(reply?)?;
                    view.complete(&mut report);
                    return Ok(report);
                }
            }
        }
        if !self.is_derived {
            match self.connection.text(&["HOLDFAST", "REPORT"]) {
                Err(ClientError::Refused(text))
                    if text.starts_with("ERR unknown command")
                        || !needs_permission && text.starts_with("NOPERM") =>
                {
                    self.is_derived = true;
                }
                reply => return decode(reply?),
            }
        }
        check_slots(derived::fetch(&mut self.connection)?)
    }
}

fn check_slots(report: NodeReport) -> Result<NodeReport, ClientError> {
    let routed = report.known().flat_map(|it| &it.slots);
    let owned = report.logs.iter().flat_map(|log| &log.slots);
    let migrations = report.logs.iter().flat_map(|log| &log.migrations);
    let is_valid = routed
        .chain(owned)
        .chain(migrations.flat_map(|it| &it.slots))
        .all(|&(first, last)| first <= last && last < SLOTS);
    match is_valid {
        true => Ok(report),
        false => Err(ClientError::Garbled("invalid slot range".into())),
    }
}
