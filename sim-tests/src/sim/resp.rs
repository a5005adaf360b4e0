//! A RESP client connection over the simulated network.

use super::cluster_client::{Meaning, meaning};
use super::logins;
use super::world::World;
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
    /// The `AUTH` that precedes the first commands.
    unsent: Vec<u8>,
    /// Set until the reply to that `AUTH` has been checked.
    logging_in: Option<World>,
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
    /// Connects to `addr`, with `time_limit` as the timeout. In runs with passwords, the login is
    /// pipelined with the first commands.
    ///
    /// # Errors
    ///
    /// Returns [`NoReply::Unsent`] on failure.
    pub async fn open(
        world: &World,
        addr: SocketAddr,
        time_limit: Duration,
    ) -> Result<Conn, NoReply> {
        let mut conn = Conn::anonymous(addr, time_limit).await?;
        if let Some([user, password]) = logins::of_clients(&world.plan) {
            write::command(&mut conn.unsent, &["AUTH", user, password]);
            conn.logging_in = Some(world.clone());
        }
        Ok(conn)
    }

    /// Like [`Conn::open`], but never logs in.
    ///
    /// # Errors
    ///
    /// Returns [`NoReply::Unsent`] on failure.
    pub async fn anonymous(addr: SocketAddr, time_limit: Duration) -> Result<Conn, NoReply> {
        match timeout(time_limit, TcpStream::connect(addr)).await {
            Ok(Ok(stream)) => Ok(Conn {
                stream,
                received: Vec::new(),
                unsent: Vec::new(),
                logging_in: None,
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
        let mut request = std::mem::take(&mut self.unsent);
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
                match self.logging_in.take() {
                    Some(world) => check_login(&world, &reply)?,
                    None => return Ok(reply),
                }
                continue;
            }
            self.received.reserve(4096);
            if self.stream.read_buf(&mut self.received).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// Checks the reply to a valid login. A server may be unavailable, but must not reject it.
fn check_login(world: &World, reply: &Reply) -> io::Result<()> {
    if reply.is_ok() {
        world.record.count("logins", 1);
        return Ok(());
    }
    let what = format!("a valid login is answered {:.200}", text(reply));
    if !matches!(meaning(reply), Meaning::NotNow) {
        world.problem(what.clone());
    }
    Err(io::Error::other(what))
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

/// Returns the texts of all elements of a RESP2 reply, at any depth.
pub fn words(reply: &Reply) -> Vec<String> {
    match reply {
        Reply::Array(items) => items.iter().flat_map(words).collect(),
        other => vec![text(other)],
    }
}
