//! Opens connections to members: finds the node, and proves on both sides that the other one belongs
//! to the shard.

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

use crate::channel::{AllSeal, Unsealed};
use crate::handshake::{self, Failure, Refusal};
use crate::links::{Carried, Links, Place, Speech};
use crate::net::{Callee, Context, PLACE_LIMIT};
use crate::secret::Secrets;

/// For tonic, which asks it for each new connection of a client.
#[derive(Clone)]
pub struct Connector {
    /// It keeps clients, which have this.
    context: Weak<Context>,
    callee: Callee,
}

impl Connector {
    pub fn new(context: &Arc<Context>, callee: Callee) -> Connector {
        let context = Arc::downgrade(context);
        Connector { context, callee }
    }
}

/// Tries the places of a node until `talk` succeeds at one, each for as long as `limit`. A refusal
/// counts more than silence elsewhere.
///
/// The second argument of `talk` says whether to encrypt. That is tried first, also inside TLS. If
/// the peer's version cannot, `talk` is retried without encryption, but never once `all_seal`.
async fn at_any_place<T, F>(
    links: &dyn Links,
    name: &NodeId,
    limit: Duration,
    all_seal: &AllSeal,
    talk: impl Fn(Carried, bool) -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let mut failure: Option<Failure> = None;
    for place in links.places(name) {
        let Place { host, port } = &place;
        let at = format!("{host}:{port}");
        let attempt = async {
            let stream = links.dial(place.clone()).await?;
            match talk(stream, true).await {
                Err(Failure::Refused(Refusal::Unknown)) if !all_seal() => {}
                done => return done,
            }
            let stream = links.dial(place.clone()).await?;
            talk(Unsealed::carried(stream, all_seal.clone()), false).await
        };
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
    Err(failure.unwrap_or_else(|| io::Error::other("nobody knows where the node is").into()))
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Carried>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Carried>>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> Self::Future {
        let Connector { context, callee } = self.clone();
        Box::pin(async move {
            let context = context.upgrade();
            let context = context.ok_or_else(|| io::Error::other("this group has stopped"))?;
            let stream = connect(&context, callee, Speech::Calls).await?;
            Ok(TokioIo::new(stream))
        })
    }
}

/// Connects to a member.
///
/// # Errors
/// It is not there, or refuses; [`io::ErrorKind::Unsupported`] if it does not know such a connection. Also if this node
/// has yet to join.
pub async fn connect(context: &Context, callee: Callee, speech: Speech) -> io::Result<Carried> {
    let secrets = context.secrets.get();
    let secrets = secrets.ok_or_else(|| io::Error::other("this node has yet to join"))?;
    let secret = &secrets.present;
    let (shard, to) = (context.shard, callee.id.unwrap_or_default());
    let talk = |stream: Carried, seals: bool| async move {
        handshake::connect(stream, shard, to, secret, speech, seals).await
    };
    let (links, limit) = (&*context.links, context.patience(PLACE_LIMIT));
    let all_seal = context.all_seal();
    let connected = at_any_place(links, &callee.name, limit, &all_seal, talk).await;
    connected.map_err(|failure| {
        tracing::debug!(node = %callee.name, "no connection to the member: {failure}");
        let kind = match failure {
            Failure::Refused(Refusal::Unknown) => io::ErrorKind::Unsupported,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, failure.to_string())
    })
}

/// Connects to a node of a shard that this process is in no group of, for clients' commands. It shows what a node shows that may join.
///
/// # Errors
/// As [`connect`]. [`io::ErrorKind::Unsupported`] also if the node does not let this one in.
pub async fn visit(links: &dyn Links, shard: ShardId, name: &NodeId) -> io::Result<Carried> {
    let refused = |why: Refusal| io::Error::new(io::ErrorKind::Unsupported, why.to_string());
    let secrets = enroll(links, shard, name, PLACE_LIMIT).await;
    let secrets = secrets.map_err(io::Error::other)?.map_err(refused)?;
    let talk = |stream: Carried, seals: bool| {
        let secret = &secrets.present;
        async move {
            let any = MemberId::default();
            handshake::connect(stream, shard, any, secret, Speech::Clients, seals).await
        }
    };
    // Nodes that take such connections know how to seal them.
    let always: AllSeal = Arc::new(|| true);
    let connected = at_any_place(links, name, PLACE_LIMIT, &always, talk).await;
    connected.map_err(|failure| match failure {
        Failure::Refused(why) => refused(why),
        Failure::Io(error) => error,
    })
}

/// Asks a member for the shard's secrets, with what this process has to show. Each place where it
/// may be is tried for as long as `limit`.
///
/// # Errors
/// [`Ok`] of a refusal is final; an error in words is worth another try.
pub async fn enroll(
    links: &dyn Links,
    shard: ShardId,
    name: &NodeId,
    limit: Duration,
) -> Result<Result<Secrets, Refusal>, String> {
    let credentials = &links.credentials();
    let join = |stream: Carried, seals: bool| async move {
        handshake::join(stream, shard, credentials, seals).await
    };
    let always: AllSeal = Arc::new(|| true);
    let told = match at_any_place(links, name, limit, &always, join).await {
        // A member of an earlier version. Only the members know whether there still are any: without
        // a log this node does not.
        Err(Failure::Refused(Refusal::Unknown)) => {
            let enroll = |mut stream: Carried, seals: bool| async move {
                let secret = handshake::enroll(&mut stream, shard, credentials, seals).await;
                secret.map(Secrets::first)
            };
            let perhaps: AllSeal = Arc::new(|| false);
            at_any_place(links, name, limit, &perhaps, enroll).await
        }
        told => told,
    };
    match told {
        Ok(secrets) => Ok(Ok(secrets)),
        // A node that is on its way into the shard is none that can be asked yet.
        Err(Failure::Refused(Refusal::NotThisShard)) => Err(Refusal::NotThisShard.to_string()),
        Err(Failure::Refused(refusal)) => Ok(Err(refusal)),
        Err(failure) => Err(failure.to_string()),
    }
}

/// The same for a node that has begun its part in the shard.
///
/// # Errors
/// As [`enroll`].
pub async fn ask_secrets(
    context: &Context,
    name: &NodeId,
) -> Result<Result<Secrets, Refusal>, String> {
    let limit = context.patience(PLACE_LIMIT);
    enroll(&*context.links, context.shard, name, limit).await
}

/// Asks a node which line the shard has there. The node proves that it knows one of the secrets that the
/// shard has or has had here. None if it proves nothing.
pub async fn ask_line(context: &Context, name: &NodeId) -> Option<u64> {
    let (links, limit) = (&*context.links, context.patience(PLACE_LIMIT));
    let (shard, all_seal) = (context.shard, context.all_seal());
    for secret in context.secrets.get()?.iter() {
        let talk = |mut stream: Carried, seals: bool| async move {
            handshake::ask_line(&mut stream, shard, secret, seals).await
        };
        match at_any_place(links, name, limit, &all_seal, talk).await {
            Ok(line) => return Some(line),
            Err(Failure::Refused(Refusal::WrongSecret)) => {}
            Err(failure) => {
                tracing::debug!(node = %name, "it does not say the shard's line: {failure}");
                return None;
            }
        }
    }
    None
}
