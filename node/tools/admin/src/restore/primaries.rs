//! The primaries that receive the keys: checks before the restore, and verification after it.
//!
//! An acknowledged `RESTORE` can still be lost: by eviction, or when a primary without a replicated
//! log restarts or is replaced.

use super::tally::SlotBytes;
use crate::common::facts::Facts;
use crate::common::peer::{Peer, PeerError, Server};
use crate::common::screen::{Screen, counted};
use holdfast_client::cluster::Topology;
use holdfast_client::{Address, Place};
use holdfast_ids::SlotSet;
use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long to wait for a missing primary. Longer than a failover takes with default settings.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(25);
const SURVEY_PAUSE: Duration = Duration::from_millis(200);

/// Upper bound on the server memory used by batches in flight.
const BUFFER_BYTES_MAX: u64 = 2 << 20;

struct Primary {
    peer: Peer,
    /// The slots that this primary owns and for which the files contain keys.
    slots: SlotSet,
    facts: Facts,
    /// Empty until [`Primaries::survey_replicas`] is called.
    replicas: Vec<Facts>,
}

/// The primaries that receive the keys, with their state from before the restore.
pub struct Primaries {
    all: Vec<Primary>,
    entry: Server,
    slots: SlotSet,
    /// Nodes to query for the topology. Empty outside cluster mode.
    seeds: Vec<Address>,
}

/// What has happened to the primaries since the restore started.
#[derive(Default)]
pub struct Changes {
    /// User-facing messages about evictions.
    pub evictions: Vec<String>,
    /// Primaries that have restarted or were replaced, and may have lost keys.
    pub replaced: Vec<Place>,
    /// Whether one of them is not durable, so that it may have lost any kind of write.
    pub may_have_lost_writes: bool,
}

impl Primaries {
    /// Finds the primaries that own `slots`, starting at the node `entry`.
    ///
    /// # Errors
    /// Fails if a slot has no reachable primary.
    pub fn survey(
        entry: &Server,
        is_cluster: bool,
        slots: SlotSet,
        screen: &mut Screen,
    ) -> Result<Primaries, String> {
        let mut primaries = Primaries {
            all: Vec::new(),
            entry: entry.clone(),
            slots,
            seeds: Vec::from_iter(is_cluster.then(|| entry.target.address.clone())),
        };
        primaries.all = primaries.find(screen)?;
        Ok(primaries)
    }

    fn find(&mut self, screen: &mut Screen) -> Result<Vec<Primary>, String> {
        let (deadline, mut is_first) = (Instant::now() + SURVEY_TIMEOUT, true);
        loop {
            match self.try_to_find() {
                Err(reason) if Instant::now() < deadline => {
                    if std::mem::take(&mut is_first) {
                        let seconds = SURVEY_TIMEOUT.as_secs();
                        screen.line(&format!("Waiting up to {seconds} s: {reason}"));
                    }
                    sleep(SURVEY_PAUSE);
                }
                found => return found,
            }
        }
    }

    fn try_to_find(&mut self) -> Result<Vec<Primary>, String> {
        let ask = |(server, slots): (Server, SlotSet)| {
            let mut peer = Peer::new(server);
            let facts = peer.facts().map_err(|e| format!("{}: {e}", peer.place))?;
            Ok(Primary {
                peer,
                slots,
                facts,
                replicas: Vec::new(),
            })
        };
        self.owners()?.into_iter().map(ask).collect()
    }

    fn owners(&mut self) -> Result<Vec<(Server, SlotSet)>, String> {
        let Some(seed) = self.seeds.first() else {
            return Ok(vec![(self.entry.clone(), self.slots.clone())]);
        };
        let topology = Topology::ask(&self.entry.target.at(seed.clone()));
        // Query a different node on the next attempt.
        self.seeds.rotate_left(1);
        let topology = topology.map_err(|e| e.to_string())?;
        for node in topology.nodes.iter().chain(&topology.replicas) {
            if !self.seeds.contains(node) {
                self.seeds.push(node.clone());
            }
        }
        let mut owned = BTreeMap::<u16, SlotSet>::new();
        for slot in self.slots.iter() {
            let node = topology.slots[usize::from(slot)];
            owned.entry(node).or_default().insert(slot);
        }
        let owner = |(node, slots): (u16, SlotSet)| match topology.nodes.get(usize::from(node)) {
            Some(address @ Address::Tcp(host, port)) => {
                let (host, port) = (host.clone(), *port);
                let target = self.entry.target.at(address.clone());
                let place = Place { host, port };
                Ok((Server { place, target }, slots))
            }
            _ => Err(format!(
                "no node serves the slots {}",
                super::inventory::describe_slots(&slots)
            )),
        };
        owned.into_iter().map(owner).collect()
    }

    /// Checks that every primary has the `needed` databases.
    ///
    /// # Errors
    /// Fails if a primary lacks one of them or cannot be queried.
    pub fn check_databases(&mut self, needed: &BTreeSet<u32>) -> Result<(), String> {
        for Primary { peer, facts, .. } in &mut self.all {
            let place = &facts.place;
            let mut lacking = Vec::new();
            for db in needed.iter().filter(|db| **db != 0) {
                match peer.call(&["SELECT", &db.to_string()]) {
                    Ok(_) => {}
                    Err(PeerError::Refused(why)) if lacks_database(&why) => {
                        lacking.push(db.to_string());
                    }
                    Err(PeerError::Refused(why)) => {
                        return Err(format!("{place} refuses SELECT {db}: {why}"));
                    }
                    Err(trouble) => return Err(format!("{place}: {trouble}")),
                }
            }
            if !lacking.is_empty() {
                let directive = match facts.is_clustered {
                    true => "'cluster-databases' of all nodes",
                    false => "'databases'",
                };
                return Err(format!(
                    "{place} does not have all databases of the files. It lacks {}. See {directive}, or select one with --db",
                    lacking.join(", ")
                ));
            }
        }
        Ok(())
    }

    /// Returns whether all primaries have `import-mode yes`, which suspends expiry, and accept
    /// this user as an import source.
    ///
    /// # Errors
    /// Fails if a primary cannot be queried.
    pub fn are_importing(&mut self, screen: &mut Screen) -> Result<bool, String> {
        for Primary { peer, .. } in &mut self.all {
            let mode = peer.directive("import-mode");
            if mode.map_err(|e| format!("{}: {e}", peer.place))?.as_deref() != Some("yes") {
                return Ok(false);
            }
            match peer.call(&["CLIENT", "IMPORT-SOURCE", "ON"]) {
                Ok(_) => {}
                Err(PeerError::Refused(reason)) => {
                    screen.line(&format!(
                        "Warning: {} is in import mode, but expired keys are skipped: {reason}",
                        peer.place
                    ));
                    return Ok(false);
                }
                Err(error) => return Err(format!("{}: {error}", peer.place)),
            }
        }
        Ok(true)
    }

    /// Queries the replicas, whose `maxmemory` applies after a failover.
    ///
    /// # Errors
    /// Fails if a primary cannot be queried.
    pub fn survey_replicas(&mut self, screen: &mut Screen) -> Result<(), String> {
        for primary in &mut self.all {
            primary.replicas = primary.peer.replica_facts(&primary.facts, screen)?;
        }
        Ok(())
    }

    /// Returns the address of each primary that has surveyed replicas, and theirs.
    pub fn replicas(&self) -> Vec<(Place, Vec<Place>)> {
        let replicated = self.all.iter().filter(|it| !it.replicas.is_empty());
        let places = replicated.map(|primary| {
            let replicas = primary.replicas.iter().map(|it| it.place.clone());
            (primary.facts.place.clone(), replicas.collect())
        });
        places.collect()
    }

    /// Treats all surveyed nodes as if they had an eviction policy.
    pub fn assume_eviction(&mut self) {
        for it in &mut self.all {
            for node in std::iter::once(&mut it.facts).chain(&mut it.replicas) {
                node.memory.evicts = true;
            }
        }
    }

    /// Checks that the data fits in memory.
    ///
    /// # Errors
    /// Fails if adding it would take a primary or a replica above its `maxmemory`.
    pub fn check_memory(&self, added: &SlotBytes) -> Result<(), String> {
        for Primary {
            slots,
            facts,
            replicas,
            ..
        } in &self.all
        {
            let bytes: u64 = slots.iter().map(|slot| added.get(slot)).sum();
            if bytes > 0 {
                let needed = facts.memory.used + bytes + bytes.min(BUFFER_BYTES_MAX);
                for node in std::iter::once(facts).chain(replicas) {
                    node.memory.check_fits(&node.place, needed)?;
                }
            }
        }
        Ok(())
    }

    /// Detects evictions while keys are being sent, so that the restore stops before causing more.
    ///
    /// # Errors
    /// Fails if a primary has evicted keys since the survey.
    pub fn check_evictions(&mut self) -> Result<(), String> {
        for Primary { peer, facts, .. } in &mut self.all {
            // Ignore a primary that cannot be reached. [`Primaries::changes`] checks all of them
            // again after the restore.
            if facts.memory.can_evict()
                && let Ok(info) = peer.info(&["INFO", "stats"])
                && let Some(text) = evictions(facts, info.number("evicted_keys").unwrap_or(0))
            {
                return Err(format!("{text}. The restore is incomplete"));
            }
        }
        Ok(())
    }

    /// Surveys the primaries again and compares the result with the first survey.
    ///
    /// # Errors
    /// Fails if a slot has no reachable primary.
    pub fn changes(&mut self, screen: &mut Screen) -> Result<Changes, String> {
        let now = self.find(screen)?;
        let mut changes = Changes::default();
        for Primary { facts, .. } in &self.all {
            match now.iter().find(|it| it.facts.run == facts.run) {
                Some(same) => {
                    // The same process is still running but its role has changed, which means that
                    // a durable server has failed over. Count this as a replacement: the demoted
                    // node forwards commands to the new primary, whose evictions would otherwise go
                    // unnoticed.
                    if !facts.is_clustered && same.facts.role != facts.role {
                        changes.replaced.push(facts.place.clone());
                    }
                    let evicted = same.facts.memory.evicted_keys;
                    changes.evictions.extend(evictions(facts, evicted));
                }
                None if facts.has_quorum && !facts.memory.can_evict() => {}
                None => changes.replaced.push(facts.place.clone()),
            }
            changes.may_have_lost_writes |=
                !facts.has_quorum && changes.replaced.contains(&facts.place);
        }
        Ok(changes)
    }
}

fn evictions(before: &Facts, evicted_keys: u64) -> Option<String> {
    let count = evicted_keys.saturating_sub(before.memory.evicted_keys);
    (count > 0).then(|| {
        format!(
            "{} has evicted {} during the restore because it reached its memory limit",
            before.place,
            counted(count, "key")
        )
    })
}

/// Returns whether an error reply to `SELECT` means that the database does not exist.
fn lacks_database(error: &str) -> bool {
    error.contains("out of range") || error.contains("not allowed in cluster mode")
}
