//! A RESP client connection over the simulated network.

use holdfast_resp::reply::{self, Reply};
use holdfast_resp::write;
use madsim::time::timeout;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A connection to a node. Replies arrive in command order.
pub struct Conn {
    stream: TcpStream,
    received: Vec<u8>,
}

/// The reason why no reply was received.
#[derive(Debug)]
pub enum NoReply {
    /// The connection could not be established, so nothing was sent.
    Unsent,
    /// The request was sent, but the connection broke or timed out.
    Sent,
}

impl Conn {
    /// Connects to `addr`, with `time_limit` as the timeout.
    ///
    /// # Errors
    ///
    /// Returns [`NoReply::Unsent`] on failure.
    pub async fn open(addr: SocketAddr, time_limit: Duration) -> Result<Conn, NoReply> {
        match timeout(time_limit, TcpStream::connect(addr)).await {
            Ok(Ok(stream)) => Ok(Conn {
                stream,
                received: Vec::new(),
            }),
            _ => Err(NoReply::Unsent),
        }
    }

    /// Sends commands as one pipeline and waits for all replies.
    ///
    /// # Errors
    ///
    /// Returns [`NoReply::Sent`] on failure. The connection is then unusable.
    pub async fn call(
        &mut self,
        commands: &[Vec<String>],
        time_limit: Duration,
    ) -> Result<Vec<Reply>, NoReply> {
        let work = async {
            self.send(commands).await?;
            let mut replies = Vec::new();
            while replies.len() < commands.len() {
                replies.push(self.reply().await?);
            }
            Ok::<_, io::Error>(replies)
        };
        match timeout(time_limit, work).await {
            Ok(Ok(replies)) => Ok(replies),
            _ => Err(NoReply::Sent),
        }
    }

    /// Sends commands and closes the connection without waiting for replies.
    pub async fn abandon(mut self, commands: &[Vec<String>]) {
        let _ = self.send(commands).await;
    }

    /// Sends commands in a single write.
    ///
    /// # Errors
    ///
    /// Fails if the connection is closed.
    pub async fn send<W: AsRef<[u8]>>(&mut self, commands: &[Vec<W>]) -> io::Result<()> {
        let mut request = Vec::new();
        commands
            .iter()
            .for_each(|argv| write::command(&mut request, argv));
        self.stream.write_all(&request).await?;
        self.stream.flush().await
    }

    /// Waits for the next reply. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the connection is closed or the data is not a valid reply
    /// ([`InvalidReply`](reply::InvalidReply)).
    pub async fn reply(&mut self) -> io::Result<Reply> {
        loop {
            if let Some((reply, taken)) = reply::parse(&self.received).map_err(io::Error::other)? {
                self.received.drain(..taken);
                return Ok(reply);
            }
            let mut chunk = [0; 16384];
            let n = self.stream.read(&mut chunk).await?;
            if n == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.received.extend_from_slice(&chunk[..n]);
        }
    }
}

/// Builds an owned argument vector.
pub fn argv(words: &[&str]) -> Vec<String> {
    words.iter().map(|w| (*w).to_string()).collect()
}

/// Formats a reply as text, for the history and for parsing `CLUSTER NODES`.
pub fn text(reply: &Reply) -> String {
    match reply {
        Reply::Error(e) => format!("-{}", String::from_utf8_lossy(e)),
        Reply::Int(n) => n.to_string(),
        Reply::Null => "(nil)".into(),
        other => match other.as_bytes() {
            Some(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            None => format!("{other:?}"),
        },
    }
}
