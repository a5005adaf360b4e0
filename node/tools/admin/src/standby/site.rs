//! Finds the shards of one site, and keeps a connection to the leader of each.

use crate::common::observer::{Observer, connect, explain_silence};
use crate::common::peer::Server;
use holdfast_client::{Address, ClientError, Connection, Info, Target};
use holdfast_executor::core::routing::is_local;
use holdfast_ids::{ShardId, SlotSet};
use holdfast_planner::Cluster;
use holdfast_planner::cluster::short_id;
use holdfast_planner::report::split_address;
use holdfast_standby::plan::Wait;
use holdfast_standby::{Change, Pairing, Report, Request, Role, Wire};
use std::thread;
use std::time::{Duration, Instant};

/// Short, so that a frozen leader does not prolong a switchover. Every request can be repeated.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct Site {
    /// The address of a node that has answered.
    pub name: String,
    pub cluster: Cluster,
    pub shards: Vec<Shard>,
    /// From the latest round in which all leaders answered.
    pub reports: Vec<Report>,
}

pub struct Shard {
    pub id: ShardId,
    /// The data nodes, starting with the latest known leader.
    pub nodes: Vec<String>,
    /// Tried in order, because a new standby's passwords change to those of its source.
    logins: Vec<Target>,
    leader: Option<Connection>,
}

pub fn short(shard: ShardId) -> String {
    short_id(&shard.to_string()).into()
}

/// Runs `work` on all items concurrently.
pub fn in_parallel<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    thread::scope(|scope| {
        let threads = Vec::from_iter(items.into_iter().map(|it| scope.spawn(|| work(it))));
        threads
            .into_iter()
            .map(|it| it.join().expect("no panic"))
            .collect()
    })
}

/// Repeats `attempt` until it succeeds, lacks a permission, or has failed for `timeout`.
pub fn retry(
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<(), String>,
) -> Result<(), String> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(error) if began.elapsed() < timeout && !error.contains("NOPERM") => {
                thread::sleep(RETRY_DELAY)
            }
            result => return result,
        }
    }
}

impl Site {
    /// Finds the deployment of `server`, which may have taken the passwords of `other`.
    pub fn at(server: &Server, other: Option<&Server>) -> Result<Site, String> {
        let mut logins = vec![server.target.clone()];
        logins.extend(other.map(|it| Target {
            tls: server.target.tls.clone(),
            ..it.target.clone()
        }));
        Site::find(&[server.place.to_string()], &logins, |_| 1)
    }

    /// Finds the deployment with the highest `score`. A seed may have left its deployment.
    pub fn find(
        seeds: &[String],
        logins: &[Target],
        score: impl Fn(&Site) -> usize,
    ) -> Result<Site, String> {
        let mut error = None;
        for login in logins {
            let cluster = Observer::new(login.clone()).observe(seeds);
            let denied = seeds.iter().find(|it| cluster.is_denied(it));
            let running = seeds.iter().filter(|it| cluster.find_running(it).is_ok());
            let sites = running.map(|it| Site::new(it, &cluster, logins));
            let rank = |it: &Result<Site, String>| it.as_ref().map_or(0, &score);
            let best = sites.rev().max_by_key(rank);
            if let Some(site) = best.filter(|it| denied.is_none() || rank(it) > 0) {
                return Ok(Site { cluster, ..site? });
            }
            error = error.or(denied
                .or(seeds.first())
                .map(|it| explain_silence(&cluster, it)));
            if denied.is_none() {
                break;
            }
        }
        Err(error.unwrap_or_else(|| "no address is known".into()))
    }

    fn new(seed: &str, cluster: &Cluster, logins: &[Target]) -> Result<Site, String> {
        let linked = cluster.component(cluster.find_running(seed)?.0.id());
        // An empty node forms a shard of its own until it joins another.
        let has_spares = cluster.shards.iter().any(|it| it.members().count() > 1);
        let mut shards = Vec::new();
        for shard in &cluster.shards {
            let is_linked = shard.members().any(|it| linked.contains(&*it.id));
            if !is_linked || has_spares && !cluster.is_in_use(shard) {
                continue;
            }
            let id = shard.id.parse().ok().filter(|_| shard.is_durable);
            let mut members = Vec::from_iter(shard.data_members().map(|it| &it.id));
            members.sort_by_key(|it| shard.primary.as_ref() != Some(*it));
            shards.push(Shard {
                id: id.ok_or_else(|| {
                    format!("{seed} is not durable. Both sites need 'durability quorum'")
                })?,
                nodes: members.iter().map(|it| cluster.name(it).into()).collect(),
                logins: logins.to_vec(),
                leader: None,
            });
        }
        if shards.is_empty() {
            return Err(format!("{seed} is not part of a durable server or cluster"));
        }
        Ok(Site {
            name: seed.into(),
            shards,
            ..Site::default()
        })
    }

    pub fn refresh(&mut self) -> Result<(), String> {
        self.reports = in_parallel(&mut self.shards, Shard::report)
            .into_iter()
            .collect::<Result<_, _>>()?;
        Ok(())
    }

    /// Waits until all leaders answer.
    pub fn with_reports(mut self, timeout: Duration) -> Result<Site, String> {
        retry(timeout, || self.refresh())?;
        Ok(self)
    }

    /// Returns the slots that no shard of a cluster owns.
    pub fn missing_slots(&self) -> SlotSet {
        if self.cluster.is_server() {
            return SlotSet::new();
        }
        let mut missing = SlotSet::full();
        self.reports
            .iter()
            .for_each(|it| missing.remove_all(&it.slots));
        missing
    }

    /// Gives the missing slots to the shard with the fewest slots.
    pub fn assign_missing_slots(&mut self) -> Result<(), String> {
        self.refresh()?;
        let missing = self.missing_slots();
        let smallest = self.reports.iter().min_by_key(|it| it.slots.len());
        let Some(smallest) = smallest.filter(|_| !missing.is_empty()) else {
            return Ok(());
        };
        if self.reports.iter().any(|it| it.has_open_moves) {
            return Err(Wait::Moves.to_string());
        }
        let mut words = vec!["CLUSTER".to_owned(), "ADDSLOTSRANGE".to_owned()];
        words.extend(
            missing
                .ranges()
                .flat_map(|(a, b)| [a.to_string(), b.to_string()]),
        );
        let shard = self.shard(smallest.shard)?;
        let reply = shard.connect(&shard.nodes[0])?.0.query(&words);
        reply.map(drop).map_err(|error| error.to_string())
    }

    pub fn pairings(&self) -> impl Iterator<Item = &Pairing> {
        self.reports.iter().filter_map(|it| it.pairing.as_ref())
    }

    pub fn role(&self, shard: ShardId) -> Option<Role> {
        Some(
            self.reports
                .iter()
                .find(|it| it.shard == shard)?
                .pairing
                .as_ref()?
                .role,
        )
    }

    pub fn shard(&self, id: ShardId) -> Result<&Shard, String> {
        let shard = self.shards.iter().find(|it| it.id == id);
        shard.ok_or_else(|| format!("{} has no shard {}", self.name, short(id)))
    }

    /// Returns the address at which the other site must reach the node called `name`. A loopback
    /// address, such as that of a port-forward, is valid only on this machine.
    pub fn link_address(&self, name: &str, is_tls: bool) -> String {
        let is_loopback = |it: &str| split_address(it).is_some_and(|it| is_local(it.0));
        let node = self.cluster.find(name).filter(|_| is_loopback(name));
        let own = node.map_or(Vec::new(), |it| it.peer.addresses(is_tls));
        let port = |it: &str| split_address(it).map(|it| it.1);
        let remote = own.iter().find(|it| !is_loopback(it));
        let address = remote.or(own.first().filter(|it| port(it) != port(name)));
        address.map_or(name, String::as_str).into()
    }

    /// Returns the shard's data nodes that answered when the site was found.
    pub fn running<'a>(&'a self, shard: &'a Shard) -> impl Iterator<Item = &'a String> {
        shard
            .nodes
            .iter()
            .filter(|it| self.cluster.find_running(it).is_ok())
    }
}

fn status(connection: &mut Connection) -> Result<Report, ClientError> {
    let reply = connection.query(&Request::Status.to_args())?;
    Report::decode(reply.as_bytes().unwrap_or_default())
        .map_err(|error| ClientError::Garbled(error.to_string()))
}

impl Shard {
    /// Connects to one of the shard's nodes. Also returns its report, and the login that works.
    pub fn connect(&self, node: &str) -> Result<(Connection, Report, Target), String> {
        self.log_in(node, status)
    }

    /// Returns a node's `INFO`, which it also provides while it loads its data.
    pub fn info(&self, node: &str) -> Result<Info, String> {
        Ok(self.log_in(node, |it| it.text(&["INFO"]))?.1.into())
    }

    /// Tries the logins until the node accepts `request`.
    fn log_in<T>(
        &self,
        node: &str,
        request: impl Fn(&mut Connection) -> Result<T, ClientError>,
    ) -> Result<(Connection, T, Target), String> {
        let address = Address::parse(node).map_err(|error| format!("{node}: {error}"))?;
        let mut first = None;
        for login in &self.logins {
            let connection = connect(login, node, REPLY_TIMEOUT);
            match connection.and_then(|mut it| Ok((request(&mut it)?, it))) {
                Ok((reply, connection)) => return Ok((connection, reply, login.at(address))),
                Err(ClientError::Refused(text)) => first = first.or(Some(text)),
                Err(error) => return Err(format!("{node}: {error}")),
            }
        }
        Err(format!("{node}: {}", first.unwrap_or_default()))
    }

    /// Returns the report of the current leader.
    fn report(&mut self) -> Result<Report, String> {
        match self.leader.as_mut().map(status) {
            Some(Ok(report)) if report.is_leader && report.shard == self.id => return Ok(report),
            Some(_) => self.lose_leader(),
            None => {}
        }
        let mut reason = format!("shard {} has no reachable primary", short(self.id));
        for index in 0..self.nodes.len() {
            match self.connect(&self.nodes[index]) {
                Ok((connection, report, _)) if report.is_leader && report.shard == self.id => {
                    self.nodes.swap(0, index);
                    self.leader = Some(connection);
                    return Ok(report);
                }
                Ok(_) => {}
                Err(error) => reason = format!("{reason}; {error}"),
            }
        }
        Err(reason)
    }

    /// Sends a change to the node that gave the latest report, and waits for its commit.
    pub fn change(&mut self, change: &Change) -> Result<(), ClientError> {
        let request = Request::Change(Box::new(change.clone()));
        let leader = self.leader.as_mut();
        let leader = leader.ok_or_else(|| ClientError::Io("no reachable primary".into()))?;
        let reply = leader.query(&request.to_args());
        if let Err(ClientError::Io(_) | ClientError::Garbled(_)) = reply {
            self.lose_leader();
        }
        reply.map(drop)
    }

    fn lose_leader(&mut self) {
        self.leader = None;
        self.nodes.rotate_left(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpListener;

    /// Starts a node that answers status requests on one connection with `reports`, in order.
    fn node(reports: Vec<Report>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("a connection");
            for report in reports {
                let mut request = Vec::new();
                while !request.ends_with(b"STATUS\r\n") {
                    let mut byte = [0];
                    stream.read_exact(&mut byte).expect("a request");
                    request.extend(byte);
                }
                let bytes = report.encode();
                let header = format!("${}\r\n", bytes.len());
                let reply = [header.as_bytes(), &bytes, b"\r\n"].concat();
                stream.write_all(&reply).expect("sent");
            }
        });
        address
    }

    #[test]
    fn a_shard_finds_its_new_leader_although_the_former_one_still_answers() {
        let [id, other] = ["1", "2"].map(|it| it.repeat(40).parse::<ShardId>().expect("an ID"));
        let report = |shard, is_leader, applied| Report {
            shard,
            is_leader,
            applied,
            ..Report::default()
        };
        for stale in [report(id, false, 1), report(other, true, 1)] {
            let former = node(vec![report(id, true, 1), stale]);
            let successor = node(vec![report(id, true, 2), report(id, true, 3)]);
            let mut shard = Shard {
                id,
                logins: vec![Target::plain(Address::parse(&former).expect("valid"))],
                nodes: vec![former, successor.clone()],
                leader: None,
            };
            for applied in 1..=3 {
                assert_eq!(shard.report(), Ok(report(id, true, applied)));
            }
            assert_eq!(shard.nodes[0], successor);
        }
    }
}
