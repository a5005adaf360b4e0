//! Opens connections to members: locates the node, and authenticates both ends as members of the
//! shard.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use holdfast_ids::{MemberId, NodeId, ShardId};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tonic::transport::Uri;

use crate::handshake::{self, Failure, Refusal};
use crate::links::{ConnectionKind, Credentials, Links, Place, Transport};
use crate::net::{CONNECT_TIMEOUT_PER_ADDRESS, Callee, Context};
use crate::secret::Secrets;

/// The service that tonic calls to open each new connection of a client.
#[derive(Clone)]
pub struct Connector {
    /// Weak to avoid a cycle: the context owns the clients, which own this connector.
    context: Weak<Context>,
    callee: Callee,
    place: Option<Place>,
}

impl Connector {
    pub fn new(context: &Arc<Context>, callee: Callee, place: Option<Place>) -> Connector {
        let context = Arc::downgrade(context);
        Connector {
            context,
            callee,
            place,
        }
    }
}

/// Tries each address of a node, with a timeout of `limit` each, until `talk` succeeds. If all
/// fail, a rejection is reported in preference to an I/O error or timeout.
async fn try_each_address<T, F>(
    links: &dyn Links,
    places: Vec<Place>,
    limit: Duration,
    talk: impl Fn(Transport) -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let mut failure: Option<Failure> = None;
    for place in places {
        let Place { host, port } = &place;
        let at = format!("{host}:{port}");
        let attempt = async { talk(links.dial(place.clone()).await?).await };
        let failed = match timeout(limit, attempt).await {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(Failure::Refused(refusal))) => Failure::Refused(refusal),
            Ok(Err(Failure::Io(error))) => {
                io::Error::new(error.kind(), format!("{at}: {error}")).into()
            }
            Err(_) => io::Error::new(io::ErrorKind::TimedOut, format!("{at}: no answer")).into(),
        };
        if !matches!(failure, Some(Failure::Refused(_))) {
            failure = Some(failed);
        }
    }
    Err(failure.unwrap_or_else(|| io::Error::other("the address of the node is unknown").into()))
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Transport>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Transport>>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> Self::Future {
        let Connector {
            context,
            callee,
            place,
        } = self.clone();
        Box::pin(async move {
            let context = context.upgrade();
            let context = context.ok_or_else(|| io::Error::other("this group has stopped"))?;
            let stream = connect(&context, callee, place, ConnectionKind::Calls).await?;
            Ok(TokioIo::new(stream))
        })
    }
}

/// Connects to a member at `place`, or by default at its current addresses.
///
/// # Errors
/// Fails if the member is unreachable or rejects the connection, or if this node has not joined
/// yet. The kind is [`io::ErrorKind::Unsupported`] if the member does not support this type of
/// connection.
pub async fn connect(
    context: &Context,
    callee: Callee,
    place: Option<Place>,
    kind: ConnectionKind,
) -> io::Result<Transport> {
    let secrets = context.secrets.get();
    let secrets = secrets.ok_or_else(|| io::Error::other("this node has yet to join"))?;
    let secret = &secrets.present;
    let (shard, to) = (context.shard, callee.id.unwrap_or_default());
    let talk = |stream| handshake::connect(stream, shard, to, secret, kind);
    let limit = context.time_limit(CONNECT_TIMEOUT_PER_ADDRESS);
    let places = place.map_or_else(|| context.links.places(&callee.name), |it| vec![it]);
    let connected = try_each_address(&*context.links, places, limit, talk).await;
    connected.map_err(|failure| {
        tracing::debug!(node = %callee.name, "no connection to the member: {failure}");
        let kind = match failure {
            Failure::Refused(Refusal::Unknown) => io::ErrorKind::Unsupported,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, failure.to_string())
    })
}

/// See [`crate::Group::verify_link`].
pub async fn verify(context: &Context, callee: Callee) -> Result<(), String> {
    let secrets = context.secrets.get().ok_or("this node has yet to join")?;
    let to = callee.id.unwrap_or_default();
    let talk = |stream| handshake::verify(stream, context.shard, to, &secrets.present);
    let limit = context.time_limit(CONNECT_TIMEOUT_PER_ADDRESS);
    let places = context.links.places(&callee.name);
    let verified = try_each_address(&*context.links, places, limit, talk).await;
    verified.map_err(|failure| failure.to_string())
}

/// Opens a connection to a node of a shard that this process is not a member of. Authenticates
/// like a joining node, with the first of `logins` that is accepted.
///
/// # Errors
/// Same as [`connect`]. Also returns [`io::ErrorKind::Unsupported`] if the remote node denies
/// access.
pub async fn visit(
    links: &dyn Links,
    shard: ShardId,
    name: &NodeId,
    kind: ConnectionKind,
    logins: &[Credentials],
) -> io::Result<Transport> {
    let refused = |why: Refusal| io::Error::new(io::ErrorKind::Unsupported, why.to_string());
    let secrets = enroll_with_any(links, shard, name, CONNECT_TIMEOUT_PER_ADDRESS, logins).await;
    let secrets = secrets.map_err(io::Error::other)?.map_err(refused)?;
    let any = MemberId::default();
    let talk = |stream| handshake::connect(stream, shard, any, &secrets.present, kind);
    let connected =
        try_each_address(links, links.places(name), CONNECT_TIMEOUT_PER_ADDRESS, talk).await;
    connected.map_err(|failure| match failure {
        Failure::Refused(why) => refused(why),
        Failure::Io(error) => error,
    })
}

/// Requests the shard's secrets from a member, presenting this process's credentials. Each of the
/// member's addresses is tried with a timeout of `limit`.
///
/// # Errors
/// `Ok(Err(refusal))` is final. `Err(message)` is transient and can be retried.
pub async fn enroll(
    links: &dyn Links,
    shard: ShardId,
    name: &NodeId,
    limit: Duration,
) -> Result<Result<Secrets, Refusal>, String> {
    enroll_with_any(links, shard, name, limit, &links.logins()).await
}

/// Tries each of `logins` in turn. If all are rejected, returns the most specific refusal.
async fn enroll_with_any(
    links: &dyn Links,
    shard: ShardId,
    name: &NodeId,
    limit: Duration,
    logins: &[Credentials],
) -> Result<Result<Secrets, Refusal>, String> {
    let mut refusal = Refusal::WrongPassword;
    for credentials in logins {
        let join = |stream| handshake::join(stream, shard, credentials);
        match try_each_address(links, links.places(name), limit, join).await {
            Ok(secrets) => return Ok(Ok(secrets)),
            Err(Failure::Refused(Refusal::WrongPassword)) => {}
            // The peer may still be joining the shard itself, so this is worth retrying.
            Err(failure @ (Failure::Refused(Refusal::NotThisShard) | Failure::Io(_))) => {
                return Err(failure.to_string());
            }
            Err(Failure::Refused(other)) => refusal = other,
        }
    }
    Ok(Err(refusal))
}

/// Like [`enroll`], for a node whose group is already running.
///
/// # Errors
/// Same as [`enroll`].
pub async fn ask_secrets(
    context: &Context,
    name: &NodeId,
) -> Result<Result<Secrets, Refusal>, String> {
    let limit = context.time_limit(CONNECT_TIMEOUT_PER_ADDRESS);
    enroll(&*context.links, context.shard, name, limit).await
}

/// Asks a node for the lineage id of its copy of the shard. The id changes when an operator
/// rebuilds the shard, so it tells whether two nodes share the same history.
///
/// Returns `None` if the query fails, or if the node cannot prove that it knows one of the shard
/// secrets, current or former, that this node has.
pub async fn query_lineage(context: &Context, name: &NodeId) -> Option<u64> {
    let limit = context.time_limit(CONNECT_TIMEOUT_PER_ADDRESS);
    let (links, shard) = (&*context.links, context.shard);
    for secret in context.secrets.get()?.iter() {
        let talk =
            |mut stream| async move { handshake::query_lineage(&mut stream, shard, secret).await };
        match try_each_address(links, links.places(name), limit, talk).await {
            Ok(line) => return Some(line),
            Err(Failure::Refused(Refusal::WrongSecret)) => {}
            Err(failure) => {
                tracing::debug!(node = %name, "cannot query the shard's lineage: {failure}");
                return None;
            }
        }
    }
    None
}
