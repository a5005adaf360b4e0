//! Sends batches to the server, retrying until every key has a final result.
//!
//! `RESTORE` is safe to retry, because the key gets the same value. Without `REPLACE`, a retry
//! fails with `BUSYKEY` both if the first attempt succeeded and if the key already existed.

use super::answer::Answer;
use super::batch::{Aim, Batch, Entry};
use super::tally::Tally;
use holdfast_client::cluster::Topology;
use holdfast_client::{Address, ClientError, Connection, Reply, Target};
use holdfast_engine::catalog::Kind;
use std::collections::HashMap;
use std::io::{BufWriter, Write};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a batch may make no progress. Longer than a failover, or a restart with a moderate
/// amount of data.
const DELAY_MAX: Duration = Duration::from_secs(120);

/// Initial retry delay. It doubles up to `PAUSE_MAX`.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Base timeout for a write or a reply. It is extended for each MB sent.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
const IO_TIMEOUT_PER_MB: Duration = Duration::from_millis(100);

const WRITE_BYTES: usize = 64 << 10;

/// The server or cluster that receives the keys.
#[derive(Clone, Debug)]
pub struct Destination {
    pub target: Target,
    pub aim: Aim,
    pub is_cluster: bool,
    /// Whether connections see expired keys, so that those count as existing.
    pub is_import_source: bool,
}

/// Describes a retryable failure of a node or its connection.
type PeerError = String;

/// Sends batches over one connection per node.
pub struct Sender<'a> {
    to: &'a Destination,
    /// The slot map. `None` outside cluster mode and until it is first fetched.
    map: Option<Topology>,
    links: HashMap<Address, (Connection, u32)>,
    /// Round-robin counter that selects the node to query for the slot map.
    turn: usize,
}

/// The outcome of one attempt to send a batch.
#[derive(Default)]
struct Attempt {
    tally: Tally,
    /// Keys that must be retried. `trouble` is the reason for the last of them.
    open: Vec<Entry>,
    trouble: PeerError,
    /// The target of a `MOVED` redirect, which has a newer slot map.
    knows: Option<Address>,
}

impl Attempt {
    fn retry_later(&mut self, entries: impl IntoIterator<Item = Entry>, trouble: PeerError) {
        self.open.extend(entries);
        self.trouble = trouble;
    }
}

impl<'a> Sender<'a> {
    pub fn new(to: &'a Destination) -> Sender<'a> {
        Sender {
            to,
            map: None,
            links: HashMap::new(),
            turn: 0,
        }
    }

    /// Sends a batch until every key has a final result. Before each retry, calls `go_on` with the
    /// reason, and stops if it returns `false`.
    ///
    /// # Errors
    /// Returns a message for the user if the restore cannot continue.
    pub fn settle(&mut self, batch: Batch, go_on: impl Fn(&str) -> bool) -> Result<Tally, String> {
        let (db, mut open) = (batch.db, batch.entries);
        let mut tally = Tally::default();
        let mut delay = Delay::new();
        while !open.is_empty() {
            let before = open.len();
            let attempt = self.attempt(db, open)?;
            tally.add(attempt.tally);
            open = attempt.open;
            if open.is_empty() {
                break;
            }
            if open.len() < before {
                delay = Delay::new();
            }
            if !go_on(&attempt.trouble) {
                break;
            }
            delay.wait(&attempt.trouble)?;
            self.look_up_slots(attempt.knows);
        }
        Ok(tally)
    }

    fn attempt(&mut self, db: u32, open: Vec<Entry>) -> Result<Attempt, String> {
        let mut attempt = Attempt::default();
        if self.to.is_cluster && self.map.is_none() {
            self.look_up_slots(None);
        }
        let mut groups: Vec<(Address, Vec<Entry>)> = Vec::new();
        for entry in open {
            match entry.ask.as_ref().or_else(|| self.owner(entry.slot)) {
                Some(node) => match groups.iter_mut().find(|group| group.0 == *node) {
                    Some((_, entries)) => entries.push(entry),
                    None => groups.push((node.clone(), vec![entry])),
                },
                None => {
                    let trouble = format!("no node serves slot {}", entry.slot);
                    attempt.retry_later([entry], trouble);
                }
            }
        }
        // Send to all nodes before reading any replies, so that they work in parallel.
        let mut sent = Vec::new();
        for (node, entries) in groups {
            if let Err(trouble) = self.select(&node, db)? {
                let entries = entries.into_iter().map(|entry| entry.unanswered(false));
                attempt.retry_later(entries, trouble);
            } else if let Err(trouble) = self.send(&node, &entries) {
                let entries = entries.into_iter().map(|entry| entry.unanswered(true));
                attempt.retry_later(entries, trouble);
            } else {
                sent.push((node, entries));
            }
        }
        for (node, entries) in sent {
            self.receive(db, &node, entries, &mut attempt)?;
        }
        Ok(attempt)
    }

    fn owner(&self, slot: u16) -> Option<&Address> {
        if !self.to.is_cluster {
            return Some(&self.to.target.address);
        }
        let map = self.map.as_ref()?;
        let node = usize::from(map.slots[usize::from(slot)]);
        map.nodes.get(node)
    }

    /// Connects to `node` if necessary and selects database `db`.
    ///
    /// The inner error is retryable. The outer error is fatal: the node does not have the database,
    /// or has left import mode.
    fn select(&mut self, node: &Address, db: u32) -> Result<Result<(), PeerError>, String> {
        if !self.links.contains_key(node) {
            match self.to.target.at(node.clone()).connect() {
                Ok(mut link) => {
                    // Discard unsent data on close, so that it cannot arrive after the same keys
                    // were retried.
                    link.stream().reset_on_close();
                    if self.to.is_import_source {
                        match link.call(&["CLIENT", "IMPORT-SOURCE", "ON"]) {
                            Ok(reply) if reply.is_ok() => {}
                            Ok(reply) => {
                                let reason = String::from_utf8_lossy(error_of(&reply));
                                return Err(format!(
                                    "{node} refuses CLIENT IMPORT-SOURCE: {reason}"
                                ));
                            }
                            Err(e) => return Ok(Err(format!("{node}: {e}"))),
                        }
                    }
                    self.links.insert(node.clone(), (link, 0))
                }
                Err(e) => return Ok(Err(e.to_string())),
            };
        }
        let Some((link, selected)) = self.links.get_mut(node) else {
            return Ok(Err(format!("no connection to {node}")));
        };
        if *selected == db {
            return Ok(Ok(()));
        }
        match link.call(&["SELECT", &db.to_string()]) {
            Ok(reply) if reply.is_ok() => {
                *selected = db;
                Ok(Ok(()))
            }
            Ok(reply) => {
                let reason = String::from_utf8_lossy(error_of(&reply)).into_owned();
                match Answer::of(&reply, self.to.aim, node) {
                    Answer::Later { .. } => Ok(Err(reason)),
                    _ => Err(format!("database {db} of {node}: {reason}")),
                }
            }
            Err(e) => {
                self.links.remove(node);
                Ok(Err(format!("{node}: {e}")))
            }
        }
    }

    fn send(&mut self, node: &Address, entries: &[Entry]) -> Result<(), PeerError> {
        let Some((link, _)) = self.links.get_mut(node) else {
            return Err(format!("no connection to {node}"));
        };
        let bytes: usize = entries.iter().map(Entry::payload_bytes).sum();
        let time_limit = IO_TIMEOUT + IO_TIMEOUT_PER_MB * (bytes >> 20) as u32;
        let mut write = || -> Result<(), ClientError> {
            link.set_timeout(time_limit)?;
            let mut out = BufWriter::with_capacity(WRITE_BYTES, link.stream());
            for entry in entries {
                entry.write(self.to.aim, &mut out)?;
            }
            Ok(out.flush()?)
        };
        write().map_err(|e| {
            self.links.remove(node);
            format!("{node}: {e}")
        })
    }

    /// Reads the replies for all keys sent to a node.
    fn receive(
        &mut self,
        db: u32,
        node: &Address,
        entries: Vec<Entry>,
        attempt: &mut Attempt,
    ) -> Result<(), String> {
        let Some((link, _)) = self.links.get_mut(node) else {
            return Ok(());
        };
        let mut entries = entries.into_iter();
        while let Some(mut entry) = entries.next() {
            let reply = match entry.ask.take() {
                Some(_) => link.receive().and_then(|_| link.receive()),
                None => link.receive(),
            };
            let reply = match reply {
                Ok(reply) => reply,
                Err(e) => {
                    self.links.remove(node);
                    let rest = std::iter::once(entry).chain(entries);
                    let rest = rest.map(|entry| entry.unanswered(true));
                    attempt.retry_later(rest, format!("{node}: {e}"));
                    return Ok(());
                }
            };
            let tally = &mut attempt.tally;
            match Answer::of(&reply, self.to.aim, node) {
                Answer::Done => {
                    tally.restored += 1;
                    tally.bytes += entry.payload_bytes() as u64;
                    if self.to.aim == Aim::Look {
                        tally.absent.push((entry.slot, entry.memory_bytes));
                    }
                }
                Answer::Kept if entry.is_uncertain => tally.kept_or_restored += 1,
                Answer::Kept => tally.keep(db, &entry.key),
                Answer::Refused(reason) => tally.refuse(db, &entry.key, &reason),
                Answer::Stop(reason) => return Err(format!("{node}: {reason}")),
                Answer::Later {
                    may_be_done,
                    reason,
                } => {
                    entry.is_uncertain |= may_be_done;
                    attempt.retry_later([entry], format!("{node}: {reason}"));
                }
                Answer::Ask(other) => {
                    entry.ask = Some(other);
                    attempt.retry_later([entry], format!("{node} is migrating a slot"));
                }
                Answer::Moved(other) => {
                    attempt.retry_later([entry], format!("{node} no longer owns a slot"));
                    attempt.knows = Some(other);
                }
            }
        }
        Ok(())
    }

    /// Refreshes the slot map from `first`, falling back to the known nodes in round-robin order.
    /// Keeps the old map if no node responds.
    fn look_up_slots(&mut self, first: Option<Address>) {
        if !self.to.is_cluster {
            return;
        }
        let mut known = vec![self.to.target.address.clone()];
        if let Some(map) = &self.map {
            known.extend(map.nodes.iter().chain(&map.replicas).cloned());
        }
        self.turn += 1;
        let by_turns = known.iter().cycle().skip(self.turn % known.len());
        for node in first.iter().chain(by_turns.take(known.len())) {
            if let Ok(map) = Topology::ask(&self.to.target.at(node.clone())) {
                self.map = Some(map);
                return;
            }
        }
    }

    /// Loads a function library on all primaries. Returns [`Answer::Done`], `Kept` or `Refused`.
    ///
    /// # Errors
    /// Returns a message for the user if the restore cannot continue.
    pub fn load_library(&mut self, code: &[u8]) -> Result<Answer, String> {
        let mut delay = Delay::new();
        // Whether any attempt of this call has or may have loaded the library. A retry that finds
        // the library already present must then report it as loaded, not as kept.
        let mut is_loaded = false;
        'again: loop {
            self.look_up_slots(None);
            let nodes = match &self.map {
                Some(map) => map.nodes.clone(),
                None if self.to.is_cluster => {
                    delay.wait("no node reports the cluster's primaries")?;
                    continue;
                }
                None => vec![self.to.target.address.clone()],
            };
            for node in nodes {
                let trouble = match self.load_at(&node, code) {
                    Ok(Answer::Done) => {
                        is_loaded = true;
                        continue;
                    }
                    Ok(Answer::Kept) => continue,
                    Ok(Answer::Refused(reason)) => return Ok(Answer::Refused(reason)),
                    Ok(Answer::Later {
                        may_be_done,
                        reason,
                    }) => {
                        is_loaded |= may_be_done;
                        reason
                    }
                    // In a cluster, `READONLY` means that another node has become the primary.
                    Ok(Answer::Stop(reason))
                        if self.to.is_cluster && reason.starts_with("READONLY") =>
                    {
                        reason
                    }
                    Ok(Answer::Stop(reason)) => return Err(format!("{node}: {reason}")),
                    Ok(Answer::Moved(_) | Answer::Ask(_)) => "it does not lead a shard".to_owned(),
                    Err(trouble) => {
                        is_loaded = true;
                        trouble
                    }
                };
                delay.wait(&format!("{node}: {trouble}"))?;
                continue 'again;
            }
            return Ok(match is_loaded {
                true => Answer::Done,
                false => Answer::Kept,
            });
        }
    }

    /// Sends search definitions to one node, which distributes them to all shards. Returns the
    /// number of existing definitions that were kept, or the reason for a rejection.
    ///
    /// # Errors
    /// Returns a message for the user if the restore cannot continue.
    pub fn load_for_search(
        &mut self,
        db: u16,
        texts: &[Vec<u8>],
    ) -> Result<Result<u64, String>, String> {
        let conflict = if self.to.aim == Aim::Replace {
            "REPLACE"
        } else {
            "KEEP"
        };
        self.call_for_search(db, conflict, texts)
    }

    /// Returns whether the server has exactly this search definition. The inner error is the
    /// server's reason for rejecting the comparison.
    ///
    /// # Errors
    /// Returns a message for the user if the restore cannot continue.
    pub fn has_for_search(&mut self, db: u16, text: &[u8]) -> Result<Result<bool, String>, String> {
        let equal = self.call_for_search(db, "COMPARE", &[text.to_vec()])?;
        Ok(equal.map(|count| count == 1))
    }

    fn call_for_search(
        &mut self,
        db: u16,
        mode: &str,
        texts: &[Vec<u8>],
    ) -> Result<Result<u64, String>, String> {
        let mut args = vec![Kind::Search.flush()[0], b"RESTORE", mode.as_bytes()];
        args.extend(texts.iter().map(Vec::as_slice));
        let mut delay = Delay::new();
        loop {
            self.look_up_slots(None);
            let first = self.map.as_ref().and_then(|map| map.nodes.first());
            let node = first.unwrap_or(&self.to.target.address).clone();
            let trouble = match self.call_in(&node, db, &args) {
                Ok(Reply::Int(kept)) => return Ok(Ok(kept.unsigned_abs())),
                Ok(reply) => match Answer::of(&reply, self.to.aim, &node) {
                    Answer::Done | Answer::Kept => return Ok(Ok(0)),
                    Answer::Refused(reason) => return Ok(Err(reason)),
                    Answer::Stop(reason)
                        if !(self.to.is_cluster && reason.starts_with("READONLY")) =>
                    {
                        return Err(format!("{node}: {reason}"));
                    }
                    _ => String::from_utf8_lossy(error_of(&reply)).into_owned(),
                },
                Err(trouble) => trouble,
            };
            delay.wait(&format!("{node}: {trouble}"))?;
        }
    }

    /// Runs a command on a new connection. Returns its reply, or the error from the preceding
    /// `SELECT`.
    fn call_in(&self, node: &Address, db: u16, args: &[&[u8]]) -> Result<Reply, String> {
        let link = self.to.target.at(node.clone()).connect();
        let mut link = link.map_err(|e| e.to_string())?;
        if db != 0 {
            let reply = link.call(&["SELECT", &db.to_string()]);
            let reply = reply.map_err(|e| e.to_string())?;
            if !reply.is_ok() {
                return Ok(reply);
            }
        }
        link.call(args).map_err(|e| e.to_string())
    }

    fn load_at(&mut self, node: &Address, code: &[u8]) -> Result<Answer, PeerError> {
        let mut link = self.to.target.at(node.clone()).connect();
        let link = link.as_mut().map_err(|e| e.to_string())?;
        let [command, load, replace, _] = Kind::Library.load(code);
        let mut args = vec![command, load];
        if self.to.aim == Aim::Replace {
            args.push(replace);
        }
        args.push(code);
        let reply = link.call(&args).map_err(|e| e.to_string())?;
        let error = error_of(&reply);
        // A library of this name exists, so compare its code with ours. The similar error "Function
        // NAME already exists" is deliberately not matched: it means a conflict with a different
        // library, and is reported as a failure.
        if error.starts_with(b"ERR Library ") && error.ends_with(b"already exists") {
            let name = Kind::Library.name_of(code).unwrap_or_default();
            let list: [&[u8]; 5] = [command, b"LIST", b"LIBRARYNAME", &name, b"WITHCODE"];
            let listed = link.call(&list).map_err(|e| e.to_string())?;
            return Ok(match &listed {
                Reply::Error(_) => Answer::of(&listed, self.to.aim, node),
                _ if contains_text(&listed, code) => Answer::Kept,
                _ => Answer::Refused(format!(
                    "{node} has a library of this name with different code. --replace overwrites it"
                )),
            });
        }
        Ok(Answer::of(&reply, self.to.aim, node))
    }
}

fn contains_text(reply: &Reply, text: &[u8]) -> bool {
    match reply {
        Reply::Array(items) => items.iter().any(|item| contains_text(item, text)),
        reply => reply.as_bytes() == Some(text),
    }
}

fn error_of(reply: &Reply) -> &[u8] {
    match reply {
        Reply::Error(text) => text,
        _ => b"",
    }
}

/// Backoff state for consecutive attempts without progress.
struct Delay {
    since: Instant,
    pause: Duration,
}

impl Delay {
    fn new() -> Delay {
        Delay {
            since: Instant::now(),
            pause: Duration::ZERO,
        }
    }

    /// Waits before the next attempt.
    ///
    /// # Errors
    /// Fails after `DELAY_MAX` without progress.
    fn wait(&mut self, trouble: &str) -> Result<(), String> {
        if self.since.elapsed() > DELAY_MAX {
            return Err(format!(
                "no progress for {} seconds. {trouble}",
                DELAY_MAX.as_secs()
            ));
        }
        sleep(self.pause);
        self.pause = (self.pause * 2).clamp(PAUSE, PAUSE_MAX);
        Ok(())
    }
}
