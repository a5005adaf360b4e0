//! A connection to a client port of the other site. Commands can be pipelined, and each reply is
//! one line or one bulk string of any size.

use super::Failure;
use crate::bus::reset_on_close;
use bytes::Bytes;
use holdfast_executor::standby::mirror::MirrorError;
use holdfast_feed::{FETCH_BYTES, FeedError, Malformed};
use holdfast_net::tls::Tls;
use holdfast_net::tls::peer::{PeerStream, set_low_latency};
use holdfast_resp::write;
use holdfast_standby::{Report, Request, Terms, Wire};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// How long the peer may be silent.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Allows the source to assemble a very large write, or to read cold values.
pub const DATA_TIMEOUT: Duration = Duration::from_secs(30);
const LINE_BYTES_MAX: u64 = 4096;
/// How much is received before the thread's other tasks get to run.
const STEP_BYTES: usize = 256 << 10;
/// The first byte of a TLS alert record.
const TLS_ALERT: u8 = 21;
const NOT_RESP: Malformed = Malformed("reply: check the port, and whether it uses TLS");

async fn within<T>(
    limit: Duration,
    step: impl Future<Output = io::Result<T>>,
) -> Result<T, Failure> {
    let result = tokio::time::timeout(limit, step).await;
    result
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .map_err(|error| Failure::Unreachable(error.to_string()))
}

async fn encrypt(tls: &Tls, socket: TcpStream) -> Result<PeerStream, Failure> {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, TimedOut, UnexpectedEof};
    let result = tokio::time::timeout(TIMEOUT, tls.encrypt(socket)).await;
    result
        .unwrap_or_else(|_| Err(TimedOut.into()))
        .map_err(|error| match error.kind() {
            // A load balancer accepts connections even if the nodes behind it are down.
            BrokenPipe | ConnectionReset | NotConnected | TimedOut | UnexpectedEof => {
                Failure::Unreachable(format!("TLS handshake: {error}"))
            }
            _ => Failure::Tls(error.to_string()),
        })
}

fn closed() -> Failure {
    Failure::Unreachable("connection closed".into())
}

/// Splits `HOST:PORT`. An IPv6 address may be in brackets.
pub fn split(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// Must be dropped after a cancelled call, and after any failure but [`Failure::Reply`].
pub(crate) struct Client {
    stream: BufReader<PeerStream>,
    pub timeout: Duration,
    /// What has arrived of the current reply, and how much is missing. Both include the final CRLF.
    reply: Vec<u8>,
    missing: usize,
}

impl Client {
    /// Connects, sends the `first` commands, and waits for the start of a reply.
    async fn dial(tls: &Tls, address: &str, is_tls: bool, first: &[u8]) -> Result<Client, Failure> {
        let (host, port) = split(address).ok_or(Malformed("address"))?;
        let socket = within(TIMEOUT, tls.reach(host, port)).await?;
        set_low_latency(&socket);
        reset_on_close(&socket);
        let mut stream = BufReader::new(match is_tls {
            true => encrypt(tls, socket).await?,
            false => socket.into(),
        });
        let greeting = async {
            let sent = stream.write_all(first).await.and(stream.flush().await);
            // An alert explains a failed write.
            let byte = stream.fill_buf().await?.first().copied();
            sent.and(byte.ok_or_else(|| io::Error::other("connection closed")))
        };
        match within(TIMEOUT, async { Ok(greeting.await) }).await? {
            // With TLS 1.3, a client certificate is rejected after the handshake, and a reset can
            // discard the alert.
            Err(error) if is_tls => Err(Failure::Tls(error.to_string())),
            Err(error) => Err(Failure::Unreachable(error.to_string())),
            Ok(TLS_ALERT) => Err(Failure::Tls("the port requires it".into())),
            Ok(_) => Ok(Client {
                stream,
                timeout: TIMEOUT,
                reply: Vec::new(),
                missing: 0,
            }),
        }
    }

    /// Connects as a link, and also returns the node's report.
    pub async fn log_in(
        tls: &Tls,
        address: &str,
        terms: &Terms,
    ) -> Result<(Client, Report), Failure> {
        let mut first = Vec::new();
        write::command(&mut first, &Request::Login(terms.key.secret).to_args());
        write::command(&mut first, &Request::Status.to_args());
        let mut client = Client::dial(tls, address, terms.is_tls, &first).await?;
        client.receive().await.map_err(|failure| match failure {
            Failure::Reply(FeedError::Other(why)) if why.starts_with("WRONGPASS") => {
                Failure::Rejected(why)
            }
            failure => failure,
        })?;
        let report = Report::decode(&client.receive().await?)?;
        Ok((client, report))
    }

    pub async fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Bytes, Failure> {
        self.send(words).await?;
        self.receive().await
    }

    pub async fn send(&mut self, words: &[impl AsRef<[u8]>]) -> Result<(), Failure> {
        let mut out = Vec::new();
        write::command(&mut out, words);
        within(self.timeout, self.stream.write_all(&out)).await?;
        within(self.timeout, self.stream.flush()).await
    }

    /// Returns the content of the next reply.
    pub async fn receive(&mut self) -> Result<Bytes, Failure> {
        let len = self
            .peek(usize::MAX)
            .await?
            .strip_suffix(b"\r\n")
            .ok_or(NOT_RESP)?
            .len();
        Ok(Bytes::from(std::mem::take(&mut self.reply)).slice(..len))
    }

    /// Waits for at least `len` bytes of the next reply, or for all of it, without consuming them.
    pub async fn peek(&mut self, len: usize) -> Result<&[u8], Failure> {
        if self.reply.is_empty() && self.missing == 0 {
            self.read_header().await?;
        }
        while self.missing > 0 && self.reply.len() < len {
            let mut step = (&mut self.stream).take(self.missing.min(STEP_BYTES) as u64);
            let read = within(self.timeout, step.read_buf(&mut self.reply)).await?;
            if read == 0 {
                return Err(closed());
            }
            self.missing -= read;
            if self.reply.len() % STEP_BYTES < read && self.missing > 0 {
                tokio::task::yield_now().await;
            }
        }
        Ok(&self.reply)
    }

    /// Returns the memory that is allocated for the reply that has begun to arrive.
    pub(super) fn reply_bytes(&self) -> usize {
        self.reply.capacity()
    }

    async fn read_header(&mut self) -> Result<(), Failure> {
        let (mut line, mut limited) = (Vec::new(), (&mut self.stream).take(LINE_BYTES_MAX));
        within(self.timeout, limited.read_until(b'\n', &mut line)).await?;
        let (kind, rest) = line.split_first().ok_or_else(closed)?;
        let text = String::from_utf8_lossy(rest.strip_suffix(b"\r\n").ok_or(NOT_RESP)?);
        match kind {
            b'+' | b':' => self.reply = rest.to_vec(),
            b'-' => return Err(FeedError::parse(&text).into()),
            b'$' => {
                let len: usize = text.parse().map_err(|_| NOT_RESP)?;
                self.missing = len.saturating_add(2);
                let fits = len as u64 <= FETCH_BYTES || len as u64 <= crate::host_memory::room();
                if !fits || self.reply.try_reserve_exact(self.missing).is_err() {
                    return Err(MirrorError::Memory.into());
                }
            }
            _ => return Err(NOT_RESP.into()),
        }
        Ok(())
    }
}

/// Executes `HOLDFAST STANDBY PROBE`. There is no key yet, so a demand for a login is a success.
pub(crate) async fn probe(tls: &Tls, address: &str, is_tls: bool) -> Result<(), Failure> {
    match Client::dial(tls, address, is_tls, b"PING\r\n")
        .await?
        .receive()
        .await
    {
        Err(Failure::Reply(FeedError::Other(why)))
            if why.starts_with("NOAUTH") || why.starts_with("NOPERM") =>
        {
            Ok(())
        }
        // The node is loading or busy, or is a standby that serves no reads.
        Err(Failure::Reply(FeedError::TryAgain(_))) => Ok(()),
        Err(Failure::Reply(FeedError::Other(why))) if why.starts_with("MASTERDOWN") => Ok(()),
        reply => reply.map(drop),
    }
}
