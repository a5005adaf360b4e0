//! The migration link from source to target: one connection that carries the data stream to the
//! target and control messages in both directions.

use super::exec::message;
use crate::peers::directory::Peer;
use crate::peers::resp::{accepted, read_reply, send};
use crate::peers::{Credentials, connect_to};
use holdfast_executor::mailbox::Buffer;
use holdfast_executor::migration::stream::{KeyForm, TAKES_CHUNKS};
use holdfast_resp::reply::Reply;
use holdfast_resp::{Limits, Parse, RequestParser};
use holdfast_slot_migration::{LinkMessage, Now, SourceJob, parse_failure};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Maximum size of an argument in a target's message. Valid messages are much shorter.
const MESSAGE_BYTES_MAX: usize = 64 * 1024;
/// Stream chunks are coalesced into writes of about this size. Larger chunks are written without
/// copying.
const WRITE_BYTES: usize = 64 * 1024;
/// How long the link is still read after a failed write, because the target may have sent the cause.
const LAST_READ: Duration = Duration::from_millis(10);

/// An event that a link reports to the control thread.
#[derive(Debug)]
pub enum LinkEvent {
    /// The connection is open and authentication has started.
    Authenticating,
    /// The link is ready for `ESTABLISH`.
    Connected,
    /// The reply to `ESTABLISH`.
    Established(Result<(), String>),
    /// A message from the target.
    Message(LinkMessage),
    /// Why the target is about to close the link.
    Failure(String),
    /// The connection could not be opened, or has failed.
    Down(String),
}

impl LinkEvent {
    /// Passes the event to the link's job.
    pub fn apply(self, job: &mut SourceJob, now: Now) {
        match self {
            LinkEvent::Authenticating => job.on_authenticating(now),
            LinkEvent::Connected => job.on_connected(now),
            LinkEvent::Established(reply) => job.on_establish_reply(reply, now),
            LinkEvent::Message(message) => job.on_message(message, now),
            LinkEvent::Failure(reason) => job.on_target_failure(reason),
            LinkEvent::Down(reason) => job.on_link_down(&reason, now),
        }
    }
}

/// The link's send queue. It is unbounded because the job limits it: the snapshot pauses while too
/// much is in flight, writers are slowed, and the job fails if the target stalls.
pub type LinkOut = mpsc::UnboundedSender<Buffer>;

/// State shared between a link's task and its handle.
#[derive(Debug, Default)]
struct Shared {
    written: AtomicU64,
    takes_chunks: AtomicBool,
}

/// A running link. Dropping it closes the connection.
#[derive(Debug)]
pub struct Link {
    /// Bytes to send, in order. The first item must be `ESTABLISH`.
    pub out: LinkOut,
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Link {
    /// Opens a link, which reports its events through `event`.
    pub fn open(
        peer: Peer,
        credentials: Credentials,
        connect_limit: Duration,
        event: impl Fn(LinkEvent) + Send + Sync + 'static,
    ) -> Link {
        let (out, rx) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared::default());
        let ours = shared.clone();
        let task = tokio::spawn(async move {
            let sent = (rx, &*ours);
            let reason = match run(&peer, &credentials, connect_limit, sent, &event).await {
                Ok(()) => "connection closed".to_string(),
                Err(reason) => reason,
            };
            event(LinkEvent::Down(reason));
        });
        Link { out, shared, task }
    }

    /// Returns the number of bytes written to the socket after `ESTABLISH`.
    pub fn written(&self) -> u64 {
        self.shared.written.load(Ordering::Relaxed)
    }

    /// Returns the key encoding that the target accepts. Valid once it has replied to `ESTABLISH`.
    pub fn key_form(&self) -> KeyForm {
        match self.shared.takes_chunks.load(Ordering::Relaxed) {
            true => KeyForm::Chunks,
            false => KeyForm::Single,
        }
    }
}

async fn run(
    peer: &Peer,
    credentials: &Credentials,
    connect_limit: Duration,
    (mut rx, shared): (mpsc::UnboundedReceiver<Buffer>, &Shared),
    event: &(impl Fn(LinkEvent) + Send + Sync),
) -> Result<(), String> {
    let mut stream = connect_to(peer, credentials, connect_limit).await?;
    let mut buf = Vec::new();
    let mut auth = Vec::new();
    if credentials.write(&mut auth) {
        event(LinkEvent::Authenticating);
        send(&mut stream, &auth).await?;
        accepted(read_reply(&mut stream, &mut buf).await?)?;
    }
    event(LinkEvent::Connected);
    let establish = rx.recv().await.ok_or("given up")?;
    send(&mut stream, &establish).await?;
    match accepted(read_reply(&mut stream, &mut buf).await?) {
        Err(text) => {
            event(LinkEvent::Established(Err(text)));
            return Ok(());
        }
        Ok(reply) => {
            let takes_chunks = reply == Reply::Simple(TAKES_CHUNKS.into());
            shared.takes_chunks.store(takes_chunks, Ordering::Relaxed);
            event(LinkEvent::Established(Ok(())));
        }
    }
    let (mut read, mut write) = tokio::io::split(stream);
    let reading = async {
        let limits = Limits {
            bulk_bytes_max: MESSAGE_BYTES_MAX,
            authenticated: true,
        };
        let mut parser = RequestParser::new();
        loop {
            match parser.parse(&buf, &limits) {
                Ok(Parse::Command { consumed }) => {
                    let argv: Vec<&[u8]> = parser.args(&buf).collect();
                    let failure = parse_failure(&argv).map(LinkEvent::Failure);
                    let parsed = failure.or_else(|| message(&argv).map(LinkEvent::Message));
                    event(parsed.ok_or("the target violated the protocol")?);
                    buf.drain(..consumed);
                }
                Ok(Parse::Empty { consumed }) => drop(buf.drain(..consumed)),
                Ok(Parse::Incomplete { .. }) => {
                    let mut chunk = [0; 4096];
                    match read.read(&mut chunk).await {
                        Ok(0) => return Ok(()),
                        Ok(n) => buf.extend_from_slice(&chunk[..n]),
                        Err(error) => return Err(error.to_string()),
                    }
                }
                Err(error) => return Err(error.to_string()),
            }
        }
    };
    let writing = async {
        let mut long: Option<Buffer> = None;
        loop {
            let next = match long.take() {
                Some(bytes) => Some(bytes),
                None => rx.recv().await,
            };
            let Some(mut bytes) = next else { break };
            while bytes.len() < WRITE_BYTES
                && let Ok(more) = rx.try_recv()
            {
                if more.len() >= WRITE_BYTES {
                    // Copying a huge key would block this thread for too long.
                    long = Some(more);
                    break;
                }
                bytes.extend_from_slice(&more);
            }
            if let Err(error) = send(&mut write, &bytes).await {
                tokio::time::sleep(LAST_READ).await;
                return Err(error.into());
            }
            let len = bytes.len() as u64;
            shared.written.fetch_add(len, Ordering::Relaxed);
        }
        Ok::<(), String>(())
    };
    tokio::select! {
        biased;
        result = reading => result,
        result = writing => result,
    }
}
