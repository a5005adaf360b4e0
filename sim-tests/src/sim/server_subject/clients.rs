//! Standalone (not cluster-aware) clients of a durable server.
//!
//! Some use the address of one node, which may be the witness. Some use all addresses, as with an
//! address list or a load balancer. Others discover the primary through a node's `sentinel-port`.

use crate::check::model::{Op, Ret};
use crate::record::Outcome;
use crate::rng::Rng;
use crate::sim::cluster_client::{Meaning, PORT, REPLY_TIMEOUT, meaning, number, ret, words};
use crate::sim::resp::{Conn, NoReply, argv, text};
use crate::sim::workload::{FINISHER, Kind, Service, is_reader, machine_of_reader};
use crate::sim::world::World;
use holdfast_resp::reply::Reply;
use madsim::time::sleep;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The port on which each node serves the Sentinel protocol.
pub const SENTINEL_PORT: u16 = 26379;
/// Connection timeout.
const CONNECTING: Duration = Duration::from_millis(800);
/// Number of databases that hold most keys.
const DATABASES: u32 = 4;
/// The key that holds the number of each of those databases.
const LABEL: &str = "database";
/// Two databases with identical contents, which are occasionally swapped.
const SWAPPED: [&str; 2] = ["4", "5"];

/// A script that executes a sequence of commands, each preceded by its argument count.
const SCRIPT: &str = "local all, at = {}, 1 \
    while ARGV[at] do \
        local last = at + tonumber(ARGV[at]) \
        all[#all + 1] = server.call(unpack(ARGV, at + 1, last)) \
        at = last + 1 \
    end \
    return all";

type Words = Vec<String>;

/// How a client discovers the server.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Discovery {
    One(usize),
    Any,
    Sentinel,
}

/// The clients of a run. Clones share the same state.
#[derive(Clone)]
pub struct Clients {
    world: World,
    root: Rng,
    idle: Arc<Mutex<BTreeMap<usize, Client>>>,
}

struct Client {
    world: World,
    number: usize,
    rng: Rng,
    way: Discovery,
    conn: Option<Conn>,
    /// Counter for generating unique echo tokens.
    echoes: u64,
}

/// Returns the database and name of an object's key. A transaction's keys span several databases,
/// and would span several slots in a cluster.
fn place(object: u32, key: u8) -> (String, String) {
    if is_swapped(object) {
        return (SWAPPED[usize::from(key)].into(), format!("o{object}"));
    }
    let db = (object + u32::from(key)) % DATABASES;
    (db.to_string(), format!("o{object}:{key}"))
}

/// Returns whether the object stores the same value in both `SWAPPED` databases, so that a swap
/// does not affect it.
fn is_swapped(object: u32) -> bool {
    Kind::of(object) == Kind::Pair && object % 12 == 3
}

fn key_of(op: &Op) -> u8 {
    match op {
        Op::Get(k) | Op::Set(k, _) | Op::Del(k) | Op::Incr(k) | Op::RPush(k, _) | Op::LRange(k) => {
            *k
        }
        Op::Txn(_) => 0,
    }
}

/// Returns the commands for an operation: a `SELECT`, then the operation itself.
fn commands(object: u32, op: &Op) -> [Words; 2] {
    let (db, _) = place(object, key_of(op));
    let select = argv(&["SELECT", &db]);
    [select, words(op, |key| place(object, key).1)]
}

impl Clients {
    pub fn new(world: World, root: Rng) -> Clients {
        Clients {
            world,
            root,
            idle: Arc::default(),
        }
    }

    /// Stores the number of each database in it.
    pub async fn label_databases(&self) {
        for db in (0..DATABASES).map(|it| it.to_string()) {
            let commands = [argv(&["SELECT", &db]), argv(&["SET", LABEL, &db])];
            while !self
                .call(0, &commands, REPLY_TIMEOUT)
                .await
                .is_ok_and(|it| it[1].is_ok())
            {
                sleep(Duration::from_millis(100)).await;
            }
        }
    }

    fn idle(&self) -> MutexGuard<'_, BTreeMap<usize, Client>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, number: usize) -> Client {
        let known = self.idle().remove(&number);
        known.unwrap_or_else(|| Client {
            world: self.world.clone(),
            number,
            rng: self.root.derive("of a server", number as u64),
            way: Discovery::Any,
            conn: None,
            echoes: 0,
        })
    }

    /// Sends commands over a client's connection and waits up to `time_limit` for all replies.
    ///
    /// # Errors
    ///
    /// See [`NoReply`].
    pub async fn call(
        &self,
        number: usize,
        commands: &[Words],
        time_limit: Duration,
    ) -> Result<Vec<Reply>, NoReply> {
        let mut client = self.take(number);
        let replies = client.call(commands, time_limit).await;
        self.idle().insert(number, client);
        replies
    }
}

impl Service for Clients {
    async fn attempt(&self, number: usize, object: u32, op: &Op) -> Outcome {
        let mut client = self.take(number);
        if number == FINISHER {
            // Spread the final operations over all nodes, since each must serve clients after
            // healing.
            let way = Discovery::One(object as usize % self.world.plan.nodes());
            if client.way != way {
                (client.way, client.conn) = (way, None);
            }
        }
        let outcome = match op {
            Op::Incr(key) if client.uses("watches") => client.increment(object, *key).await,
            _ => client.attempt(object, op).await,
        };
        if outcome == Outcome::Unknown {
            client.check_database().await;
        }
        self.idle().insert(number, client);
        outcome
    }
}

impl Client {
    /// Decides whether to use an optional feature. Each is rare in some runs and usual in others.
    fn uses(&mut self, feature: &str) -> bool {
        let mut of_run = Rng::new(self.world.plan.seed).derive(feature, 0);
        self.rng.chance(*of_run.pick(&[0.1, 0.3, 0.9]))
    }

    /// Chooses the address to connect to.
    async fn find(&mut self) -> Result<SocketAddr, NoReply> {
        let nodes = self.world.plan.nodes();
        if self.number != FINISHER && self.rng.chance(0.3) {
            self.way = match self.rng.below(4) {
                0 => Discovery::Any,
                1 => Discovery::Sentinel,
                _ => Discovery::One(self.rng.index(nodes)),
            };
        }
        if is_reader(self.number) {
            self.way = Discovery::One(machine_of_reader(&self.world, self.number, &mut self.rng));
        }
        let node = match self.way {
            Discovery::One(node) => node,
            _ => self.rng.index(nodes),
        };
        let mut addr = SocketAddr::new(self.world.machine(node).ip(), PORT);
        if self.way != Discovery::Sentinel {
            return Ok(addr);
        }
        addr.set_port(SENTINEL_PORT);
        let mut sentinel = Conn::open(&self.world, addr, CONNECTING).await?;
        let ask = argv(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"]);
        let told = sentinel.call(&[ask], CONNECTING).await;
        let Some(Reply::Array(place)) = told.ok().and_then(|all| all.into_iter().next()) else {
            return Err(NoReply::Unsent);
        };
        let place: Vec<String> = place.iter().map(text).collect();
        place.join(":").parse().map_err(|_| NoReply::Unsent)
    }

    async fn connect(&mut self) -> Result<Conn, NoReply> {
        let addr = self.find().await?;
        let mut conn = Conn::open(&self.world, addr, CONNECTING).await?;
        let mut greeting = Vec::new();
        if self.uses("RESP3") {
            greeting.push(argv(&["HELLO", "3"]));
        }
        if self.uses("explicit errors") {
            // This client receives an explicit error when a write's outcome is uncertain.
            greeting.push(argv(&["CLIENT", "DURABILITY", "quorum"]));
        }
        if is_reader(self.number) {
            greeting.push(argv(&["READONLY"]));
        }
        let greeted = conn.call(&greeting, CONNECTING).await;
        greeted.map(|_| conn).map_err(|_| NoReply::Unsent)
    }

    /// Sends commands, sometimes surrounded by unique echo tokens that expose misrouted or
    /// reordered replies.
    async fn call(
        &mut self,
        commands: &[Words],
        time_limit: Duration,
    ) -> Result<Vec<Reply>, NoReply> {
        let mut conn = match self.conn.take() {
            Some(conn) => conn,
            None => self.connect().await?,
        };
        let (first, last) = (self.echo(), self.echo());
        let all: Vec<Words> = (first.iter().chain(commands).chain(&last))
            .cloned()
            .collect();
        if self.rng.chance(0.02) {
            // Disconnect while the reply may be in flight.
            let _ = conn.send(&all).await;
            sleep(Duration::from_micros(self.rng.range(0, 8_000))).await;
            return Err(NoReply::Sent);
        }
        let mut replies = conn.call(&all, time_limit).await?;
        self.conn = Some(conn);
        if let Some(echo) = last {
            self.check_echo(&echo, replies.pop());
        }
        if let Some(echo) = first {
            self.check_echo(&echo, Some(replies.remove(0)));
        }
        Ok(replies)
    }

    /// Randomly returns a command that echoes a unique token, executed either by the client's node
    /// or by the primary.
    fn echo(&mut self) -> Option<Words> {
        self.echoes += 1;
        let word = format!("c{}:{}", self.number, self.echoes);
        match self.rng.below(6) {
            0 => Some(argv(&["ECHO", &word])),
            1 => Some(argv(&["EVAL_RO", "return ARGV[1]", "0", &word])),
            _ => None,
        }
    }

    fn check_echo(&self, echo: &Words, reply: Option<Reply>) {
        let (Some(word), Some(reply)) = (echo.last(), reply) else {
            return;
        };
        let is_refused = matches!(meaning(&reply), Meaning::NotNow);
        if !is_refused && reply.as_bytes() != Some(word.as_bytes()) {
            let answer = text(&reply);
            self.blame(&format!("was answered {answer:.100} instead of {word}"));
        }
    }

    /// If the connection has survived a failure, its commands must run in the database it reports.
    async fn check_database(&mut self) {
        let commands = [argv(&["CLIENT", "INFO"]), argv(&["GET", LABEL])];
        while self.conn.is_some() && !self.world.chaos_over() {
            if let Ok([info, label]) = self.call(&commands, REPLY_TIMEOUT).await.as_deref()
                && matches!(meaning(label), Meaning::Answer)
            {
                let info = text(info);
                let db = info
                    .split(' ')
                    .find_map(|it| it.strip_prefix("db=")?.parse().ok());
                if db.is_some() && db.filter(|it| *it < u64::from(DATABASES)) != number(label) {
                    self.blame(&format!("reads database {} instead of {db:?}", text(label)));
                }
                return;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn blame(&self, what: &str) {
        let what = format!("c{} {what}", self.number);
        self.world.record.problem(self.world.now_us(), what);
    }

    async fn attempt(&mut self, object: u32, op: &Op) -> Outcome {
        let mut sent = Vec::new();
        // Some libraries wrap every pipeline in a transaction.
        let is_wrapped = !matches!(op, Op::Txn(_)) && self.uses("transactions");
        if is_swapped(object) && !is_reader(self.number) && self.rng.chance(0.1) {
            sent.push(argv(&["SWAPDB", SWAPPED[0], SWAPPED[1]]));
        }
        match op {
            Op::Txn(ops) => {
                let each: Vec<Words> = ops.iter().flat_map(|op| commands(object, op)).collect();
                // Scripts cannot be nested.
                let may_be_called = each.iter().all(|words| words[0] != "EVAL");
                if may_be_called && self.rng.chance(0.4) {
                    let name = if is_reader(self.number) {
                        "EVAL_RO"
                    } else {
                        "EVAL"
                    };
                    let mut script = argv(&[name, SCRIPT, "0"]);
                    for words in each {
                        script.push(words.len().to_string());
                        script.extend(words);
                    }
                    sent.push(script);
                } else {
                    sent.push(argv(&["MULTI"]));
                    sent.extend(each);
                    sent.push(argv(&["EXEC"]));
                }
            }
            op if is_wrapped => {
                sent.push(argv(&["MULTI"]));
                sent.extend(commands(object, op));
                sent.push(argv(&["EXEC"]));
            }
            op => sent.extend(commands(object, op)),
        }
        let reply = match self.call(&sent, REPLY_TIMEOUT).await {
            Ok(mut replies) => replies.pop(),
            Err(NoReply::Sent) if !op.is_read() => return Outcome::Unknown,
            Err(_) => return Outcome::Refused,
        };
        let reply = match (op, reply) {
            (_, None) => return Outcome::Unknown,
            // Drop the replies to the interleaved `SELECT` commands.
            (Op::Txn(_), Some(Reply::Array(items))) if has_only_oom_errors(&items) => {
                Reply::Array(items.into_iter().skip(1).step_by(2).collect())
            }
            (_, Some(Reply::Array(mut items))) if is_wrapped && items.len() == 2 => items.remove(1),
            (_, Some(reply)) => reply,
        };
        self.outcome(op, &reply, ret(object, op, &reply))
    }

    /// Classifies a reply. `ret` is its translation to the model, if it has one.
    fn outcome(&self, op: &Op, reply: &Reply, ret: Option<Ret>) -> Outcome {
        match (meaning(reply), ret) {
            (Meaning::Answer, Some(ret)) => Outcome::Done(ret),
            (Meaning::NotNow, _) => Outcome::Refused,
            (Meaning::Open, _) => Outcome::Unknown,
            _ => {
                let answer = text(reply);
                self.blame(&format!("was answered {answer:.200} to {op:?}"));
                Outcome::Unknown
            }
        }
    }

    /// Performs `INCR` as an optimistic transaction with `WATCH`.
    async fn increment(&mut self, object: u32, key: u8) -> Outcome {
        let (db, name) = place(object, key);
        let look = [
            argv(&["SELECT", &db]),
            argv(&["WATCH", &name]),
            argv(&["GET", &name]),
        ];
        let value = match self.call(&look, REPLY_TIMEOUT).await.as_deref() {
            Ok([_, watched, Reply::Null]) if watched.is_ok() => Some(0),
            Ok([_, watched, value]) if watched.is_ok() => number(value),
            _ => None,
        };
        let Some(value) = value else {
            // Drop the connection, since the key might otherwise stay watched.
            self.conn = None;
            return Outcome::Refused;
        };
        let next = (value + 1).to_string();
        let change = [
            argv(&["MULTI"]),
            argv(&["SET", &name, &next]),
            argv(&["EXEC"]),
        ];
        match self.call(&change, REPLY_TIMEOUT).await.as_deref() {
            Ok([.., Reply::Null]) => Outcome::Refused,
            Ok([.., reply]) => {
                let is_done =
                    matches!(reply, Reply::Array(items) if items[..].iter().all(Reply::is_ok));
                let ret = is_done.then_some(Ret::Int(value as i64 + 1));
                self.outcome(&Op::Incr(key), reply, ret)
            }
            _ => Outcome::Unknown,
        }
    }
}

/// Returns whether a transaction's replies contain no errors other than `OOM`, which each of its
/// scripts reports separately.
fn has_only_oom_errors(items: &[Reply]) -> bool {
    !items
        .iter()
        .any(|item| matches!(item, Reply::Error(e) if !e.starts_with(b"OOM ")))
}
