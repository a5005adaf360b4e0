//! A client that stays with one machine, and reports every failure that is not excused.

use super::Run;
use crate::rng::Rng;
use crate::sim::cluster_client::PORT;
use crate::sim::resp::{Conn, argv, text};
use holdfast_resp::reply::Reply;
use madsim::time::{sleep, timeout};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// The longest pause that a client accepts.
const REPLY_TIMEOUT: Duration = Duration::from_secs(12);

/// A command that has not been executed must resume within this time once all nodes are ready.
const RESUME_US: u64 = 1_000_000;

pub struct Client {
    pub run: Rc<Run>,
    pub number: usize,
    pub rng: Rng,
    machine: usize,
    conn: Option<Conn>,
    /// When the last successful request was sent. Any later fault may have closed the connection.
    healthy_us: u64,
}

impl Client {
    pub fn new(run: Rc<Run>, number: usize, machine: usize, rng: Rng) -> Client {
        Client {
            run,
            number,
            rng,
            machine,
            conn: None,
            healthy_us: 0,
        }
    }

    /// Returns whether `MGET` may span slots.
    pub fn may_span_slots(&self) -> bool {
        let plan = &self.run.world.plan;
        plan.is_server() || plan.proxy() == Some(self.machine)
    }

    pub fn problem(&self, what: &str) {
        let place = match self.run.world.plan.proxy() == Some(self.machine) {
            true => "the proxy".to_owned(),
            false => format!("n{}", self.machine),
        };
        self.run
            .problem(format!("c{} at {place}: {what}", self.number));
    }

    /// Sends a pipeline of commands, whose arguments are separated by spaces, and returns the
    /// replies in the same form. Returns `None` if any command fails.
    pub async fn call(&mut self, lines: &[String]) -> Option<Vec<String>> {
        let world = self.run.world.clone();
        let sent_us = world.now_us();
        if self.conn.is_none() {
            self.healthy_us = sent_us;
        }
        world.note_of(self.number, format_args!("sends {}", lines.join("; ")));
        match self.try_call(lines).await {
            Ok(replies) => {
                world.note_of(
                    self.number,
                    format_args!("gets {:.300}", replies.join("; ")),
                );
                world.record.answered();
                self.healthy_us = sent_us;
                Some(replies)
            }
            Err(what) => {
                let until_us = self.run.excused_until_us[self.machine].get();
                let has_stalled = self.run.pending_us.borrow().contains_key(&self.number)
                    && (sent_us..world.now_us().saturating_sub(RESUME_US)).contains(&until_us)
                    && what.starts_with('-')
                    && !what.starts_with("-UNCERTAIN");
                match until_us > self.healthy_us && !has_stalled {
                    true => world.note_of(self.number, format_args!("excused: {what}")),
                    false => self.problem(&what),
                }
                sleep(Duration::from_millis(200)).await;
                None
            }
        }
    }

    /// Connects unless there is a connection. Returns whether there is one.
    pub async fn connect(&mut self) -> bool {
        self.conn.is_some() || self.call(&[]).await.is_some()
    }

    async fn try_call(&mut self, lines: &[String]) -> Result<Vec<String>, String> {
        let mut conn = match self.conn.take() {
            Some(conn) => conn,
            None => self.open().await?,
        };
        let replies = exchange(&mut conn, lines).await?;
        self.conn = Some(conn);
        Ok(replies)
    }

    /// Opens a connection with state that has to survive failovers.
    async fn open(&mut self) -> Result<Conn, String> {
        let addr = SocketAddr::new(self.run.world.machine(self.machine).ip(), PORT);
        let mut conn = Conn::open(&self.run.world, addr, Duration::from_secs(1))
            .await
            .map_err(|_| "cannot connect")?;
        let mut greeting = vec![format!("HELLO {}", self.rng.range(2, 3))];
        if self.run.world.plan.is_server() {
            greeting.push("SELECT 3".into());
        }
        exchange(&mut conn, &greeting).await?;
        Ok(conn)
    }
}

async fn exchange(conn: &mut Conn, lines: &[String]) -> Result<Vec<String>, String> {
    let words = |line: &String| argv(&line.split(' ').collect::<Vec<_>>());
    let commands: Vec<_> = lines.iter().map(words).collect();
    if !commands.is_empty() {
        conn.send(&commands)
            .await
            .map_err(|_| "closed while idle")?;
    }
    let mut replies = Vec::new();
    for line in lines {
        match timeout(REPLY_TIMEOUT, conn.reply()).await {
            Err(_) => return Err(format!("no reply to {line}")),
            Ok(Err(error)) => return Err(format!("{error} instead of the reply to {line}")),
            Ok(Ok(error @ Reply::Error(_))) => return Err(format!("{} to {line}", text(&error))),
            Ok(Ok(reply)) => replies.push(flatten(&reply)),
        }
    }
    Ok(replies)
}

/// Formats a reply as words that are the same in RESP2 and RESP3.
fn flatten(reply: &Reply) -> String {
    let words: Vec<String> = match reply {
        Reply::Array(items) => items.iter().map(flatten).collect(),
        Reply::Map(pairs) => pairs
            .iter()
            .flat_map(|(a, b)| [flatten(a), flatten(b)])
            .collect(),
        other => return text(other),
    };
    words.join(" ")
}
