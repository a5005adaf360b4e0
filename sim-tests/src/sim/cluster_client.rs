//! Simulated cluster clients that follow redirections. In some runs, the nodes forward their
//! commands instead.

use super::resp::{Conn, NoReply, argv, text};
use super::workload::{Kind, Service, is_reader, machine_of_reader};
use super::world::{SUCCESSORS, World};
use crate::check::model::{Op, Ret};
use crate::plan::Subject;
use crate::record::Outcome;
use crate::rng::Rng;
use holdfast_resp::reply::Reply;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// The client port of every node.
pub const PORT: u16 = 7000;

/// Client reply timeout. Longer than `durability-timeout`, so that clients also see `-UNCERTAIN`.
pub const REPLY_TIMEOUT: Duration = Duration::from_millis(4_000);

/// All clients of a run. Clones share the connections.
#[derive(Clone)]
pub struct Clients {
    world: World,
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    rng: Rng,
    outside: Option<SocketAddr>,
    conns: BTreeMap<(usize, SocketAddr), Conn>,
    /// Each client's cached owner of each object.
    owner: BTreeMap<(usize, u32), SocketAddr>,
    /// Pending `ASK` redirections: the node to try once with `ASKING`.
    ask: BTreeMap<(usize, u32), SocketAddr>,
}

/// The classification of a reply.
pub enum Meaning {
    Answer,
    /// Another node owns the slot.
    Moved(SocketAddr),
    /// The slot is migrating, and the key may already be on this other node.
    Ask(SocketAddr),
    /// The command was not executed and may be retried.
    NotNow,
    /// The command may or may not take effect.
    Open,
    Strange,
}

impl Clients {
    /// Creates the clients for `world`.
    pub fn new(world: World, rng: Rng) -> Clients {
        let inner = Inner {
            rng,
            outside: None,
            conns: BTreeMap::new(),
            owner: BTreeMap::new(),
            ask: BTreeMap::new(),
        };
        Clients {
            world,
            inner: Arc::new(Mutex::new(inner)),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Directs all clients to an external server, or back to the cluster if `server` is `None`.
    pub fn use_outside(&self, server: Option<SocketAddr>) {
        let mut inner = self.lock();
        inner.outside = server;
        inner.owner.clear();
    }

    fn any_node(&self, inner: &mut Inner) -> SocketAddr {
        if let Some(server) = inner.outside {
            return server;
        }
        let plan = &self.world.plan;
        let nodes = match plan.subject {
            // A durable server's witness also accepts clients.
            Subject::Server => plan.nodes(),
            _ if plan.forwards_commands() => plan.nodes(),
            _ => plan.shards * plan.data_nodes,
        };
        SocketAddr::new(self.world.machine(inner.rng.index(nodes)).ip(), PORT)
    }

    /// Returns a random node that accepts clients, or the external server if one is in use.
    pub fn any(&self) -> SocketAddr {
        self.any_node(&mut self.lock())
    }

    /// Sends commands to a node over the client's connection, connecting first if necessary.
    ///
    /// # Errors
    ///
    /// See [`NoReply`].
    pub async fn send(
        &self,
        client: usize,
        to: SocketAddr,
        commands: &[Vec<String>],
    ) -> Result<Vec<Reply>, NoReply> {
        let known = self.lock().conns.remove(&(client, to));
        let mut conn = match known {
            Some(conn) => conn,
            None => Conn::open(&self.world, to, Duration::from_millis(800)).await?,
        };
        if self.lock().rng.chance(0.003) {
            // Simulate a connection reset mid-request. The commands may still arrive.
            conn.abandon(commands).await;
            return Err(NoReply::Sent);
        }
        let replies = conn.call(commands, REPLY_TIMEOUT).await?;
        self.lock().conns.insert((client, to), conn);
        Ok(replies)
    }

    /// Sends one operator command to a node and returns the reply as text.
    pub async fn tell(&self, to: SocketAddr, words: &[&str]) -> Option<String> {
        let replies = self.send(usize::MAX, to, &[argv(words)]).await.ok()?;
        replies.first().map(text)
    }

    /// Finds the node that owns the object by following redirections.
    pub async fn owner_of(&self, object: u32) -> Option<SocketAddr> {
        let mut at = self.any_node(&mut self.lock());
        for _ in 0..4 {
            // Send `CLUSTER SLOTS` first to get a redirection, because nodes do not forward the
            // commands of a client that has requested the slot map.
            let asked = [
                argv(&["CLUSTER", "SLOTS"]),
                argv(&["TYPE", &key(object, 0)]),
            ];
            let replies = self.send(usize::MAX, at, &asked).await.ok()?;
            match meaning(replies.last()?) {
                Meaning::Answer => return Some(at),
                Meaning::Moved(to) => at = to,
                _ => return None,
            }
        }
        None
    }
}

/// Returns a key's name. The hash tag puts all keys of an object in the same slot.
pub fn key(object: u32, key: u8) -> String {
    let object = object % SUCCESSORS;
    format!("{{o{object}}}:{key}")
}

/// Builds the command for an operation, using `name` to name its keys. Some writes are wrapped in a
/// script with the same effect and reply.
pub fn words(op: &Op, name: impl Fn(u8) -> String) -> Vec<String> {
    let own = |k: &u8| name(*k);
    let eval = |script: &str, k: &u8, value: &str| argv(&["EVAL", script, "1", &own(k), value]);
    match op {
        Op::Set(k, v) if v % 5 == 1 => {
            let script = "return server.call('set', KEYS[1], ARGV[1])";
            eval(script, k, &digits(*v))
        }
        // The script's intermediate writes must never be visible.
        Op::RPush(k, v) if v % 4 == 1 => {
            let script = "server.call('rpush', KEYS[1], 'x') server.call('rpop', KEYS[1]) \
                          return server.call('rpush', KEYS[1], ARGV[1])";
            eval(script, k, &v.to_string())
        }
        Op::Get(k) => argv(&["GET", &own(k)]),
        Op::Set(k, v) => argv(&["SET", &own(k), &digits(*v)]),
        Op::Del(k) => argv(&["DEL", &own(k)]),
        Op::Incr(k) => argv(&["INCR", &own(k)]),
        Op::RPush(k, v) => argv(&["RPUSH", &own(k), &v.to_string()]),
        Op::LRange(k) => argv(&["LRANGE", &own(k), "0", "-1"]),
        Op::Txn(_) => Vec::new(),
    }
}

/// Formats a value. Some values are zero-padded to make them large, so that the write or its
/// transaction is too big for one log entry and the server has to split it.
fn digits(value: u64) -> String {
    let width = match value % 12 {
        3 => 700,
        7 => 2_500,
        11 => 9_000,
        _ => 1,
    };
    format!("{value:0>width$}")
}

/// Parses a string reply as a number.
pub fn number(reply: &Reply) -> Option<u64> {
    std::str::from_utf8(reply.as_bytes()?).ok()?.parse().ok()
}

/// Converts the reply to `op` into the form that the linearizability checker uses. Returns `None`
/// if the reply has an unexpected type.
pub fn ret(object: u32, op: &Op, reply: &Reply) -> Option<Ret> {
    Some(match (op, reply) {
        (Op::Get(_), Reply::Null) => Ret::Nil,
        (Op::Get(_), value) if Kind::of(object) == Kind::Counter => {
            Ret::Int(i64::try_from(number(value)?).ok()?)
        }
        (Op::Get(_), value) => Ret::Value(number(value)?),
        (Op::Set(..), reply) if reply.is_ok() => Ret::Ok,
        (Op::Del(_) | Op::Incr(_) | Op::RPush(..), Reply::Int(n)) => Ret::Int(*n),
        (Op::LRange(_), Reply::Array(items)) => {
            Ret::List(items.iter().map(number).collect::<Option<_>>()?)
        }
        (Op::Txn(ops), Reply::Array(items)) if ops.len() == items.len() => {
            let each = ops
                .iter()
                .zip(items)
                .map(|(op, reply)| ret(object, op, reply));
            Ret::Many(each.collect::<Option<_>>()?)
        }
        _ => return None,
    })
}

/// Classifies a reply.
pub fn meaning(reply: &Reply) -> Meaning {
    let error = match reply {
        Reply::Error(error) => error,
        // If a transaction consists of scripts, each script is rejected separately, for example
        // with `READONLY`. `EXEC` then returns an array of errors, which is classified by the first
        // one.
        Reply::Array(items) if items.iter().all(|item| matches!(item, Reply::Error(_))) => {
            return items.first().map_or(Meaning::Answer, meaning);
        }
        _ => return Meaning::Answer,
    };
    let error = String::from_utf8_lossy(error);
    let mut parts = error.split(' ');
    let code = parts.next().unwrap_or_default();
    let address = parts.nth(1).and_then(|a| a.parse().ok());
    match (code, address) {
        ("MOVED", Some(to)) => Meaning::Moved(to),
        ("ASK", Some(to)) => Meaning::Ask(to),
        ("UNCERTAIN", _) => Meaning::Open,
        ("IOERR", _) if error.starts_with(holdfast_engine::tier::UNREADABLE) => Meaning::NotNow,
        // Strikes can break several links in a row. The `forwarding` subject accepts no errors.
        ("ERR", _) if error.contains("The primary failed repeatedly") => Meaning::NotNow,
        (
            "TRYAGAIN" | "CLUSTERDOWN" | "LOADING" | "READONLY" | "MISCONF" | "NOREPLICAS"
            | "EXECABORT" | "MOVED" | "MASTERDOWN" | "OOM",
            _,
        ) => Meaning::NotNow,
        _ => Meaning::Strange,
    }
}

impl Service for Clients {
    async fn attempt(&self, client: usize, object: u32, op: &Op) -> Outcome {
        if self.world.is_past(object) {
            return Outcome::Refused;
        }
        let (to, asking) = {
            let mut inner = self.lock();
            match inner.ask.remove(&(client, object)) {
                Some(to) => (to, true),
                None if is_reader(client) => {
                    let machine = machine_of_reader(&self.world, client, &mut inner.rng);
                    (
                        SocketAddr::new(self.world.machine(machine).ip(), PORT),
                        false,
                    )
                }
                None => {
                    let any = self.any_node(&mut inner);
                    // Occasionally drop the cached owner, as if the client's slot map were stale or
                    // missing.
                    if inner.rng.chance(0.02) {
                        inner.owner.remove(&(client, object));
                    }
                    (
                        inner.owner.get(&(client, object)).copied().unwrap_or(any),
                        false,
                    )
                }
            }
        };
        let words = |op: &Op| words(op, |k| key(object, k));
        let mut commands = Vec::new();
        if is_reader(client) {
            commands.push(argv(&["READONLY"]));
        }
        if asking {
            commands.push(argv(&["ASKING"]));
        }
        match op {
            Op::Txn(ops) => {
                commands.push(argv(&["MULTI"]));
                commands.extend(ops.iter().map(words));
                commands.push(argv(&["EXEC"]));
            }
            op => commands.push(words(op)),
        }
        let replies = match self.send(client, to, &commands).await {
            Ok(replies) => replies,
            Err(e) => {
                self.lock().owner.remove(&(client, object));
                return match e {
                    NoReply::Unsent => Outcome::Refused,
                    NoReply::Sent if op.is_read() => Outcome::Refused,
                    NoReply::Sent => Outcome::Unknown,
                };
            }
        };
        // In a transaction, the redirection is the reply to a queued command, and `EXEC` only
        // reports the abort.
        let telling = replies
            .iter()
            .find(|r| matches!(meaning(r), Meaning::Moved(_) | Meaning::Ask(_)));
        let Some(last) = replies.last() else {
            return Outcome::Unknown;
        };
        // To debug a run that makes no progress, log the replies with `RUST_LOG=replies=debug`.
        let answer = telling.unwrap_or(last);
        tracing::debug!(target: "replies", "c{client} o{object} at {to}: {:.200}", text(answer));
        let mut inner = self.lock();
        match meaning(telling.unwrap_or(last)) {
            Meaning::Answer => {
                inner.owner.insert((client, object), to);
                drop(inner);
                match ret(object, op, last) {
                    Some(ret) => Outcome::Done(ret),
                    None => {
                        self.world.record.problem(
                            self.world.now_us(),
                            format!("{op:?} on object {object} was answered {}", text(last)),
                        );
                        Outcome::Unknown
                    }
                }
            }
            Meaning::Moved(to) => {
                inner.owner.insert((client, object), to);
                Outcome::Refused
            }
            Meaning::Ask(to) => {
                inner.ask.insert((client, object), to);
                Outcome::Refused
            }
            Meaning::NotNow => {
                inner.owner.remove(&(client, object));
                Outcome::Refused
            }
            Meaning::Open => Outcome::Unknown,
            Meaning::Strange => {
                inner.owner.remove(&(client, object));
                drop(inner);
                self.world.note(format_args!(
                    "unexpected reply to {op:?}: {:.120}",
                    text(last)
                ));
                Outcome::Unknown
            }
        }
    }
}
