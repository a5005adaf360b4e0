//! The search workload. Some clients write, delete and expire the documents of an index while
//! others query it. Each result is checked immediately ([`crate::check::queries`]).

mod commands;
pub mod indexes;

use super::cluster_client::{self, Meaning, REPLY_TIMEOUT, meaning};
use super::node_subject::OBJECTS;
use super::resp::{NoReply, text};
use super::world::{SUCCESSORS, World};
use super::{expiries, server_subject};
use crate::check::oracle::Broken;
use crate::check::queries::{Answer, Documents, Query};
use crate::plan::{Fault, Subject};
use crate::rng::Rng;
use commands::{Form, PREFIX, Request, Words, Write, shown};
use holdfast_resp::reply::Reply;
use madsim::task::{JoinHandle, spawn};
use madsim::time::sleep;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The history ID of the first search client.
const FIRST: usize = 70;
const WRITERS: usize = 3;
const READERS: usize = 3;
/// Number of documents that each writer updates at a time.
const DOCUMENTS: usize = 5;
/// Time after healing within which a query must succeed, in µs.
const ANSWERED_US: u64 = 30_000_000;

/// How clients connect to the nodes.
#[derive(Clone)]
pub enum Access {
    Server(server_subject::Clients),
    Cluster(cluster_client::Clients),
}

/// The search workload of a run. Clones share the same state.
#[derive(Clone)]
pub struct Search {
    world: World,
    access: Access,
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known {
    is_created: bool,
    /// How often the index may have been lost with a shard.
    losses: u32,
    documents: Documents,
    /// The latest document version written.
    newest: u64,
    answers: usize,
}

/// Returns the key for a new document in an object's slot.
fn key_of(object: u32, number: u64) -> String {
    format!("{PREFIX}{{o{}}}:{number}:{object}", object % SUCCESSORS)
}

fn object_of(key: &str) -> Option<u32> {
    key.rsplit_once(':')?.1.parse().ok()
}

impl Search {
    pub fn new(world: World, access: Access) -> Search {
        Search {
            world,
            access,
            known: Arc::default(),
        }
    }

    /// Spawns the search clients, if the plan includes them. They run until the fault phase ends.
    pub fn start(&self, root: &Rng) -> Vec<JoinHandle<()>> {
        if !self.world.plan.searches() {
            return Vec::new();
        }
        let start = |n: usize| {
            let (client, rng) = (self.client(n), root.derive("search", n as u64));
            match n < WRITERS {
                true => spawn(client.keep_writing(rng)),
                false => spawn(client.keep_asking(rng)),
            }
        };
        (0..WRITERS + READERS).map(start).collect()
    }

    /// Checks that a query succeeds after healing.
    pub async fn finish(&self) {
        if !self.world.plan.searches() {
            return;
        }
        let mut client = self.client(WRITERS);
        let deadline = self.world.now_us() + ANSWERED_US;
        while !client.ask(Request(Query::All, Form::Content)).await {
            if self.world.now_us() > deadline {
                return client.blame("no progress: no query is answered".into());
            }
            sleep(Duration::from_millis(100)).await;
        }
        let answers = self.known().answers;
        self.world.note(format_args!("{answers} queries judged"));
    }

    /// Makes the clients create the index again, unless all surviving data nodes have it. A shard
    /// that was away when the index was created does not receive it while it owns no slots.
    pub async fn on_shard_lost(&self, survivors: impl Iterator<Item = usize>) {
        for machine in survivors {
            let machine = self.world.machine(machine);
            if machine
                .look(|it| indexes::is_defined(&it.core.engine))
                .await
                != Some(true)
            {
                let mut known = self.known();
                (known.is_created, known.losses) = (false, known.losses + 1);
            }
        }
    }

    fn client(&self, n: usize) -> Client {
        Client {
            search: self.clone(),
            number: FIRST + n,
            node: None,
        }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the maximum difference between two nodes' clocks, in µs.
    fn skew_us(&self) -> u64 {
        let jumps = self.world.plan.faults.iter().map(|(_, fault)| match fault {
            Fault::ClockJump { ms, .. } => ms.unsigned_abs() * 1000,
            _ => 0,
        });
        expiries::SKEW_US + jumps.sum::<u64>()
    }

    /// Returns the number of objects (groups of test keys that share a slot) whose slots may hold
    /// documents. Slots that the simulated operator moves manually are excluded, because it
    /// migrates only the object's own keys and would leave documents behind.
    fn objects(&self) -> u32 {
        match self.world.plan.moves_by_hand {
            true => expiries::OBJECTS,
            false => OBJECTS,
        }
    }

    async fn think(&self, rng: &mut Rng) {
        // `Members` runs are five times as long, so send fewer requests.
        let most_ms = match self.world.plan.subject {
            Subject::Members => 1_000,
            _ => 250,
        };
        sleep(Duration::from_millis(rng.range(10, most_ms))).await;
    }
}

struct Client {
    search: Search,
    number: usize,
    /// In a cluster, the node that this client keeps using for as long as it responds.
    node: Option<SocketAddr>,
}

/// The outcome of a command.
enum CallResult {
    Reply(Reply),
    Refused,
    Unknown,
}

impl Client {
    fn now_us(&self) -> u64 {
        self.search.world.now_us()
    }

    fn note(&self, what: std::fmt::Arguments<'_>) {
        self.search.world.note_of(self.number, what);
    }

    fn blame(&self, what: Broken) {
        let what = format!("c{}: {what}", self.number);
        self.search.world.record.problem(self.now_us(), what);
    }

    async fn send(&mut self, words: &Words) -> Result<Vec<Reply>, NoReply> {
        let commands = std::slice::from_ref(words);
        match &self.search.access {
            Access::Server(clients) => clients.call(self.number, commands, REPLY_TIMEOUT).await,
            Access::Cluster(clients) => {
                let node = *self.node.get_or_insert_with(|| clients.any());
                clients.send(self.number, node, commands).await
            }
        }
    }

    /// Sends a command, following a few redirections.
    async fn call(&mut self, words: &Words) -> CallResult {
        for _ in 0..3 {
            let sent = self.send(words).await.map(|mut replies| replies.pop());
            let node = self.node.take();
            let reply = match sent {
                Ok(Some(reply)) => reply,
                Err(NoReply::Unsent) => return CallResult::Refused,
                _ => return CallResult::Unknown,
            };
            if let Reply::Error(_) = reply {
                self.note(format_args!("{}: {:.120}", words[0], text(&reply)));
            }
            match meaning(&reply) {
                Meaning::Moved(to) => self.node = Some(to),
                Meaning::NotNow | Meaning::Ask(_) => return CallResult::Refused,
                Meaning::Open => return CallResult::Unknown,
                Meaning::Answer | Meaning::Strange => {
                    self.node = node;
                    return CallResult::Reply(reply);
                }
            }
        }
        CallResult::Refused
    }

    async fn keep_writing(mut self, mut rng: Rng) {
        let (search, world) = (self.search.clone(), self.search.world.clone());
        let mut keys: [Option<String>; DOCUMENTS] = Default::default();
        // Write some documents that never change, so that no later write can mask a missed index
        // update.
        for object in (0..search.objects())
            .skip(self.number - FIRST)
            .step_by(WRITERS)
        {
            let object = world.present(object).await;
            search.known().newest += 1;
            let version = search.known().newest;
            self.write(&key_of(object, version), Write::Set { version })
                .await;
        }
        while !world.chaos_over() {
            let place = &mut keys[rng.index(DOCUMENTS)];
            let is_kept = |key: &String| object_of(key).is_some_and(|it| !world.is_past(it));
            let old = place.take().filter(is_kept);
            let object = world.present(rng.below(search.objects().into()) as u32);
            let object = object.await;
            search.known().newest += 1;
            let (version, ms) = (search.known().newest, rng.range(1, 2_500));
            let write = match rng.below(12) {
                0 | 1 if old.is_some() => Write::Delete,
                2 if old.is_some() => Write::Expire { ms },
                3 if old.is_some() => Write::ExpireFields { ms },
                _ => Write::Set { version },
            };
            let key = old.clone().unwrap_or_else(|| key_of(object, version));
            *place = match (self.write(&key, write).await, write) {
                (CallResult::Refused, _) => old,
                (CallResult::Reply(_), Write::Set { .. }) => Some(key),
                (CallResult::Reply(_), Write::Delete) if rng.chance(0.5) => Some(key),
                // An unanswered write or an expiry may still change the document, so stop writing
                // it.
                _ => None,
            };
            search.think(&mut rng).await;
        }
    }

    async fn write(&mut self, key: &str, write: Write) -> CallResult {
        // The write takes effect between `least_us` after the call and `most_us` after the reply.
        let (version, least_us, most_us) = match write {
            Write::Set { version } => (Some(version), 0, 0),
            Write::Delete => (None, 0, 0),
            // A key with a TTL may be evicted at once.
            Write::Expire { ms } if self.search.world.plan.eviction.is_some() => {
                (None, 0, ms * 1000 + self.search.skew_us())
            }
            Write::Expire { ms } | Write::ExpireFields { ms } => {
                let (ttl_us, skew_us) = (ms * 1000, self.search.skew_us());
                (None, ttl_us.saturating_sub(skew_us), ttl_us + skew_us)
            }
        };
        self.note(format_args!("writes {key} {write:?}"));
        let earliest_us = self.now_us() + least_us;
        let search = self.search.clone();
        search.known().documents.begin(key, version, earliest_us);
        let told = self.call(&write.words(key)).await;
        let documents = &mut search.known().documents;
        match &told {
            CallResult::Reply(reply @ Reply::Error(_)) => {
                self.blame(format!("{write:?} is answered {:.200}", text(reply)));
            }
            CallResult::Reply(_) => {
                self.note(format_args!("has written {key}"));
                documents.confirm(key, self.now_us() + most_us);
            }
            CallResult::Refused => documents.withdraw(key).unwrap_or_else(|it| self.blame(it)),
            CallResult::Unknown => self.note(format_args!("may have written {key}")),
        }
        told
    }

    async fn keep_asking(mut self, mut rng: Rng) {
        // Let some documents exist before the index is created, so that it has to backfill.
        sleep(Duration::from_millis(500)).await;
        while !self.search.world.chaos_over() {
            let request = Request::draw(&mut rng, self.search.known().newest);
            self.ask(request).await;
            if rng.chance(0.1) {
                self.node = None;
            }
            self.search.think(&mut rng).await;
        }
    }

    /// Creates the index if necessary. Returns whether it exists.
    async fn create(&mut self) -> bool {
        let is_created = self.search.known().is_created;
        let losses = self.search.known().losses;
        if !is_created && let CallResult::Reply(reply) = self.call(&commands::create()).await {
            if reply.is_ok() {
                self.note(format_args!("creates the index"));
            }
            match reply.is_ok() || text(&reply) == "-Index already exists" {
                true => {
                    let mut known = self.search.known();
                    known.is_created |= known.losses == losses;
                }
                false => self.blame(format!("FT.CREATE is answered {:.200}", text(&reply))),
            }
        }
        self.search.known().is_created
    }

    /// Runs a query and checks its result. Returns whether the query was answered.
    async fn ask(&mut self, request: Request) -> bool {
        if !self.create().await {
            return false;
        }
        let (call_us, losses) = (self.now_us(), self.search.known().losses);
        let CallResult::Reply(reply) = self.call(&request.words()).await else {
            return false;
        };
        let judged = match request.answer(&reply) {
            Some(answer) => self.judge(request, &answer, call_us),
            None if self.search.known().losses != losses => return false,
            None => Err(format!("it is answered {:.600}", shown(&reply))),
        };
        if let Err(broken) = judged {
            self.blame(format!("{request:?} since {call_us}: {broken}"));
        }
        true
    }

    fn judge(&self, request: Request, answer: &Answer, call_us: u64) -> Result<(), Broken> {
        let found = match answer {
            Answer::Hits(hits) => hits.len(),
            Answer::Count(count) => *count,
        };
        self.note(format_args!("{request:?} since {call_us} finds {found}"));
        let (world, mut known) = (&self.search.world, self.search.known());
        known.answers += 1;
        let documents = &mut known.documents;
        documents.give_up(|key| object_of(key).is_some_and(|it| world.is_past(it)));
        let span = call_us..=self.now_us();
        documents.judge(request.0, answer, &span, world.plan.shards == 1)
    }
}
