//! Plays a session on one connection, and records what the client receives.

use super::generator::{Ending, Random, Session, Step};
use crate::harness::Client;
use crate::harness::client::{Reply, encode, words};
use crate::harness::cluster::TIME_LIMIT;
use holdfast_resp::reply::parse;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

/// The fields of `CLIENT INFO` that do not depend on the route.
const STATE: [&str; 6] = ["name", "db", "sub", "multi", "user", "resp"];
/// Lets the server read a part of a command.
const SPLIT_PAUSE: Duration = Duration::from_micros(200);

#[derive(Default)]
pub struct Transcript {
    /// The replies by step. Those to the ending follow the last step.
    pub replies: BTreeMap<usize, String>,
    /// When each step began.
    pub begun: Vec<Instant>,
    /// When the wait for each reply ended.
    pub answered: BTreeMap<usize, Instant>,
    /// Why the session ended early.
    pub error: Option<io::Error>,
}

/// Plays `session` at `port`, with `other` as the second client.
pub fn play(session: &Session, port: u16, other: &mut Client) -> Transcript {
    let socket = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
    socket.set_nodelay(true).unwrap();
    socket.set_read_timeout(Some(TIME_LIMIT)).unwrap();
    let mut player = Player {
        socket,
        random: Random(session.id),
        input: Vec::new(),
        output: Vec::new(),
        unanswered: Vec::new(),
        transcript: Transcript::default(),
    };
    player.transcript.error = player.run(session, other).err();
    player.transcript
}

struct Player {
    socket: TcpStream,
    random: Random,
    input: Vec<u8>,
    output: Vec<u8>,
    unanswered: Vec<usize>,
    transcript: Transcript,
}

impl Player {
    fn run(&mut self, session: &Session, other: &mut Client) -> io::Result<()> {
        for (at, step) in session.steps.iter().enumerate() {
            self.transcript.begun.push(Instant::now());
            match step {
                Step::Send(command) => {
                    self.queue(&command.line);
                    self.unanswered.extend((!command.is_silent).then_some(at));
                }
                Step::Wait => {
                    self.flush("")?;
                    self.read_replies()?;
                }
                Step::Interfere(db, line) => {
                    self.flush("")?;
                    other.try_run(&format!("SELECT {db}"))?;
                    if let error @ Reply::Error(_) = other.try_run(line)? {
                        return Err(io::Error::other(format!("{line}: {}", words(&error))));
                    }
                }
            }
        }
        match &session.ending {
            Ending::Provoke(bytes) => self.flush(bytes)?,
            Ending::HalfClose(bytes) => {
                self.flush(bytes)?;
                self.socket.shutdown(Shutdown::Write)?;
            }
            Ending::Abandon(lines) => {
                lines.iter().for_each(|it| self.queue(it));
                return self.flush("");
            }
        }
        self.read_replies()?;
        let mut at = session.steps.len();
        while let Some(reply) = self.read_reply()? {
            self.transcript.replies.insert(at, reply);
            at += 1;
        }
        Ok(())
    }

    fn queue(&mut self, line: &str) {
        let args = Vec::from_iter(line.split(' ').map(str::as_bytes));
        encode(&mut self.output, &args);
    }

    /// Sends the queued commands in random parts. `last` is not split, because bytes that arrive
    /// after a close reset the connection.
    fn flush(&mut self, last: &str) -> io::Result<()> {
        while !self.output.is_empty() && self.random.one_in(4) {
            let len = self.random.below(self.output.len());
            self.socket.write_all(self.output.drain(..len).as_slice())?;
            std::thread::sleep(SPLIT_PAUSE);
        }
        self.output.extend(last.as_bytes());
        self.socket.write_all(&std::mem::take(&mut self.output))
    }

    fn read_replies(&mut self) -> io::Result<()> {
        for at in std::mem::take(&mut self.unanswered) {
            let reply = self.read_reply();
            self.transcript.answered.insert(at, Instant::now());
            let reply = reply?.ok_or(ErrorKind::UnexpectedEof)?;
            self.transcript.replies.insert(at, reply);
        }
        Ok(())
    }

    /// Returns `None` if the server has closed the connection.
    fn read_reply(&mut self) -> io::Result<Option<String>> {
        loop {
            let parsed = parse(&self.input).map_err(|_| ErrorKind::InvalidData)?;
            if let Some((mut reply, len)) = parsed {
                // Only the bytes distinguish the three kinds of null.
                let bytes = self.input.drain(..len);
                return Ok(Some(match remove_identity(&mut reply) {
                    true => holdfast_testkit::notation::show(&reply),
                    false => String::from_utf8_lossy(bytes.as_slice())
                        .trim_end()
                        .replace("\r\n", " "),
                }));
            }
            let mut buffer = [0; 4096];
            match self.socket.read(&mut buffer)? {
                0 if self.input.is_empty() => return Ok(None),
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                len => self.input.extend(&buffer[..len]),
            }
        }
    }
}

/// Removes what identifies the node or the socket from replies to `HELLO` and `CLIENT INFO`.
/// Returns whether there was such a reply.
fn remove_identity(reply: &mut Reply) -> bool {
    match reply {
        Reply::Map(pairs) if pairs.first().is_some_and(|it| words(&it.0) == "server") => {
            pairs.retain(|it| words(&it.0) == "proto");
        }
        Reply::Array(items) if items.first().and_then(Reply::as_bytes) == Some(b"server") => {
            let proto = items.chunks(2).find(|it| words(&it[0]) == "proto");
            *items = proto.unwrap_or_default().to_vec();
        }
        Reply::Array(items) => {
            return (items.iter_mut()).fold(false, |any, it| any | remove_identity(it));
        }
        Reply::Bulk(text) | Reply::Verbatim(_, text) if text.starts_with(b"id=") => {
            let all = String::from_utf8_lossy(text);
            let is_state = |it: &&str| it.split_once('=').is_some_and(|it| STATE.contains(&it.0));
            let state = Vec::from_iter(all.split(' ').filter(is_state)).join(" ");
            // A forwarder also counts the keys that a server ignores because a watch has failed.
            let is_watching = !all.contains(" watch=0 ");
            *text = format!("{state} watching={is_watching}").into_bytes();
        }
        _ => return false,
    }
    true
}
