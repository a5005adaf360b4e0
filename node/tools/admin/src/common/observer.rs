//! Queries all nodes of a cluster or server, starting from any of their addresses.
//!
//! Each query runs on its own thread, because name resolution cannot be cancelled. A round ends at
//! a deadline and leaves unfinished queries behind. Until such a query ends, later rounds report
//! its address as silent without waiting for it. A late report is never used.
//!
//! A silent node may only be slow. The deadline is therefore extended while no node has answered,
//! while the others are in contact with that node, and in one round for a seed that none knows.

mod derived;
mod link;
#[cfg(test)]
mod tests;

use super::command_line::{Environment, parse_place};
use super::driver::with_advice;
use holdfast_args::{Arg, ArgMatches, option, value};
use holdfast_client::{Address, ClientError, Connection, Endpoint, Target, options};
use holdfast_planner::reachability::{TIMED_OUT, is_heard_by_peers};
use holdfast_planner::report::join_address;
use holdfast_planner::shared_view::SharedView;
use holdfast_planner::{Cluster, NodeReport, Observation, Probe};
use link::Link;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

pub use derived::open_slots;

pub const LOGIN_REMEDY: &str = "Check --user and --password, or HOLDFAST_PASSWORD";

/// The address that is used if the operator names none.
pub const DEFAULT_SEED: &str = "127.0.0.1:6379";

/// How long a round waits for the first report, and from then on for all others.
const ROUND_TIMEOUT: Duration = Duration::from_millis(1300);
/// How often a round is extended by that time for a slow node.
const EXTENSIONS_MAX: usize = 4;
/// How long an address may be silent before the node's other addresses are tried as well.
const FALLBACK_DELAY: Duration = Duration::from_millis(400);
/// Interval of searching the reports for new addresses, which takes quadratic time.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum pause between rounds, per node. Each report lists all nodes while they disagree.
const PAUSE_PER_NODE: Duration = Duration::from_millis(15);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Together, these limits stay below the usual limit of 1024 open files.
const QUERIES_MAX: usize = 256;
const IDLE_LINKS_MAX: usize = 512;

/// The options that name a node and say how to log in.
pub fn args() -> impl Iterator<Item = Arg> {
    let help = "Any node of the cluster or server [env: HOLDFAST_NODE]";
    let node = option("node", "HOST:PORT", help).value_parser(Endpoint::parse);
    let address = options::address_args().map(|arg| arg.conflicts_with("node"));
    let node = std::iter::once(node.help_heading(options::HEADING));
    let help = "Ignore nodes with another 'cluster-name' [env: HOLDFAST_CLUSTER_NAME]";
    let name = option("cluster-name", "NAME", help).help_heading(options::HEADING);
    node.chain(address)
        .chain([name])
        .chain(options::login_args())
}

/// Returns the nodes to start from: those in `ADDRESS`, `--from` or [`args`], which exclude each
/// other, or else the one in the environment.
fn entries(matches: &ArgMatches, env: Environment) -> Result<Vec<Endpoint>, String> {
    let named = ["address", "from", "node"].map(|name| options::endpoints(matches, name));
    let mut entries = named.concat();
    entries.extend(options::address(matches)?);
    if let Some(text) = env("HOLDFAST_NODE").filter(|it| entries.is_empty() && !it.is_empty()) {
        let mut node = Endpoint::parse(&text).map_err(|it| format!("HOLDFAST_NODE: {it}"))?;
        // Options override the environment.
        node.user.take_if(|_| matches.contains_id("user"));
        let has_password = matches.contains_id("password") || matches.contains_id("password-file");
        node.password.take_if(|_| has_password);
        entries.push(node);
    }
    Ok(entries)
}

/// Returns the addresses to start from, as `host:port`. [`Observer::from_matches`] reports it if
/// they are invalid.
pub fn seeds(matches: &ArgMatches, env: Environment) -> Vec<String> {
    let entries = entries(matches, env).unwrap_or_default();
    entries.iter().map(|it| it.place().to_string()).collect()
}

/// Returns the first of [`seeds`].
pub fn seed(matches: &ArgMatches, env: Environment) -> Option<String> {
    seeds(matches, env).into_iter().next()
}

/// A query whose [`Answer`] has not been received.
struct Query {
    started: Instant,
    /// Whether the round that started it has ended.
    is_late: bool,
    /// The resolved address, which identifies the node even if it never answers.
    ip: Arc<Mutex<String>>,
}

impl Query {
    fn probe(&self, report: Result<NodeReport, String>) -> Probe {
        let ip = self.ip.lock().map(|ip| ip.clone()).unwrap_or_default();
        Probe { ip, report }
    }
}

struct Answer {
    address: String,
    result: Result<(Link, NodeReport), String>,
}

/// Keeps connections open between rounds.
pub struct Observer {
    login: Target,
    /// By address, the nodes that need another login.
    pub logins: BTreeMap<String, Target>,
    cluster_name: Option<String>,
    /// Whether the login must be allowed `HOLDFAST REPORT`. If not, a refused report is derived.
    pub needs_permission: bool,
    /// The time limit of a round, and of each extension.
    pub timeout: Duration,
    links: BTreeMap<String, Link>,
    queries: BTreeMap<String, Query>,
    /// The addresses that have answered without delay since the round began or was extended.
    prompt: Vec<String>,
    /// The addresses that had no report in the previous round.
    failed: Vec<String>,
    /// The view in the latest report that had one.
    view: Option<Arc<SharedView>>,
    /// Holds at most one answer per entry of `queries`.
    answers: Receiver<Answer>,
    sender: Sender<Answer>,
}

/// Says why the node at a given address has no report, and how to fix a rejected login.
pub fn explain_silence(cluster: &Cluster, seed: &str) -> String {
    let text = cluster.silence(seed);
    match cluster.is_denied(seed) {
        true => with_advice(&text, LOGIN_REMEDY),
        false => text,
    }
}

/// Opens a connection for commands to the node called `name`.
pub fn connect(login: &Target, name: &str, timeout: Duration) -> Result<Connection, ClientError> {
    let address = Address::parse(name).map_err(ClientError::Io)?;
    login.at(address).connect_within(timeout)
}

fn has_report(round: &Observation) -> bool {
    round.probes.values().any(|it| it.report.is_ok())
}

impl Observer {
    /// Creates an observer that logs in like `login`, whose address is ignored.
    pub fn new(login: Target) -> Observer {
        let (sender, answers) = channel();
        Observer {
            login,
            logins: BTreeMap::new(),
            cluster_name: None,
            needs_permission: true,
            timeout: ROUND_TIMEOUT,
            links: BTreeMap::new(),
            queries: BTreeMap::new(),
            prompt: Vec::new(),
            failed: Vec::new(),
            view: None,
            answers,
            sender,
        }
    }

    /// Takes the login from [`args`] or the environment.
    ///
    /// # Errors
    /// The address or the TLS options are invalid, or a user has no password.
    pub fn from_matches(matches: &ArgMatches, env: Environment) -> Result<Observer, String> {
        Observer::with_subjects(matches, Vec::new(), env)
    }

    /// Like [`Observer::from_matches`], but the URLs of `subjects` can also provide the login.
    pub fn with_subjects(
        matches: &ArgMatches,
        subjects: Vec<Endpoint>,
        env: Environment,
    ) -> Result<Observer, String> {
        let endpoint = Endpoint::merge(&[entries(matches, env)?, subjects].concat())?;
        let login = options::target(matches, &endpoint, env)?;
        let name = value(matches, "cluster-name").or_else(|| env("HOLDFAST_CLUSTER_NAME"));
        Ok(Observer {
            cluster_name: name.filter(|it| !it.is_empty()),
            ..Observer::new(login)
        })
    }

    pub fn login(&self) -> &Target {
        &self.login
    }

    /// Sleeps for `shortest`, or longer in a large cluster, which polling would slow down.
    pub fn pause(&self, shortest: Duration) {
        let nodes = (self.links.len() + self.failed.len()) as u32;
        std::thread::sleep(shortest.max(PAUSE_MAX.min(PAUSE_PER_NODE * nodes)));
    }

    /// Queries `seeds`, and every node that they know directly or indirectly.
    pub fn observe(&mut self, seeds: &[String]) -> Cluster {
        let mut round = Observation::new(seeds.to_vec(), self.login.tls.is_some());
        while let Ok(answer) = self.answers.try_recv() {
            self.on_answer(answer, &mut round);
        }
        self.prompt.clear();
        let (mut extensions, mut has_begun) = (0, false);
        let mut cluster = loop {
            self.collect(&mut round);
            if has_report(&round) && !std::mem::replace(&mut has_begun, true) {
                extensions = 0;
            }
            let mut identified = round.clone();
            derived::identify(&mut identified);
            let cluster = Cluster::new(&identified);
            if extensions == EXTENSIONS_MAX || !self.awaits_slow_node(&cluster) {
                break cluster;
            }
            extensions += 1;
            self.view = None;
            // New reports show whether the silent node has failed in the meantime.
            for address in std::mem::take(&mut self.prompt) {
                self.start(address, &mut round);
            }
        };
        self.queries.values_mut().for_each(|it| it.is_late = true);
        self.links.retain(|at, _| round.probes.contains_key(at));
        self.failed = cluster.errors.keys().cloned().collect();
        self.replace_shared_names(&mut cluster);
        cluster
    }

    /// Queries the pending addresses, until all have answered or the time limit has passed.
    fn collect(&mut self, round: &mut Observation) {
        let mut deadline = Instant::now() + self.timeout;
        let mut has_report = has_report(round);
        while Instant::now() < deadline {
            self.mark_silent(round, FALLBACK_DELAY);
            let pending = round.pending();
            if pending.is_empty() && !self.is_waiting() {
                break;
            }
            for address in pending {
                self.start(address, round);
            }
            let until = deadline.min(Instant::now() + DISCOVERY_INTERVAL);
            let left = || until.saturating_duration_since(Instant::now());
            while self.is_waiting()
                && let Ok(answer) = self.answers.recv_timeout(left())
            {
                if answer.result.is_ok() && !std::mem::replace(&mut has_report, true) {
                    deadline = Instant::now() + self.timeout;
                }
                self.on_answer(answer, round);
            }
        }
        self.mark_silent(round, Duration::ZERO);
    }

    fn awaits_slow_node(&self, cluster: &Cluster) -> bool {
        let mut awaited = self.queries.iter().filter(|(_, it)| !it.is_late);
        awaited.any(|(address, _)| match cluster.find(address) {
            Some(node) => !node.answers() && is_heard_by_peers(cluster, node),
            None if cluster.nodes.is_empty() => true,
            None => cluster.seeds.contains(address) && !self.failed.contains(address),
        })
    }

    /// Gives a node its own address if it was reached by a name that also leads to other nodes.
    /// Otherwise a command for this node could arrive at one of those.
    fn replace_shared_names(&self, cluster: &mut Cluster) {
        for (name, link) in self.links.iter().filter(|it| it.1.resolved.len() > 1) {
            let Some(node) = cluster.find(name).filter(|it| it.name == *name) else {
                continue;
            };
            let mut owners = link
                .resolved
                .iter()
                .filter_map(|it| cluster.find(&it.to_string()));
            if owners.all(|it| it.id() == node.id()) {
                continue;
            }
            // A certificate is more likely to list the host name.
            let host = match self.login.tls.is_some() && !node.peer.hostname.is_empty() {
                true => node.peer.hostname.clone(),
                false => link.ip.to_string(),
            };
            let (id, own) = (
                node.id().to_owned(),
                join_address(&host, link.resolved[0].port()),
            );
            cluster.addresses.insert(own.clone(), id.clone());
            cluster.nodes.entry(id).and_modify(|it| it.name = own);
        }
    }

    fn is_waiting(&self) -> bool {
        self.queries.values().any(|query| !query.is_late)
    }

    /// Records a timeout for the queries that are older than `age`. An answer overwrites it.
    fn mark_silent(&self, round: &mut Observation, age: Duration) {
        for (address, query) in &self.queries {
            if !query.is_late && query.started.elapsed() >= age {
                let probe = query.probe(Err(TIMED_OUT.into()));
                round.probes.insert(address.clone(), probe);
            }
        }
    }

    /// Starts a query, records why there can be none, or leaves the address pending.
    fn start(&mut self, address: String, round: &mut Observation) {
        if let Some(query) = self.queries.get(&address) {
            if query.is_late {
                let probe = query.probe(Err(TIMED_OUT.into()));
                round.probes.insert(address, probe);
            }
            return;
        }
        let query = Query {
            started: Instant::now(),
            is_late: false,
            ip: Arc::default(),
        };
        let spawned = match self.queries.len() < QUERIES_MAX {
            true => self.spawn(address.clone(), Arc::clone(&query.ip)),
            false if self.is_waiting() => return,
            false => Err("not queried, because too many other nodes hang".into()),
        };
        if let Err(error) = spawned {
            round.probes.insert(address, query.probe(Err(error)));
        } else {
            self.queries.insert(address, query);
        }
    }

    fn spawn(&mut self, address: String, ip: Arc<Mutex<String>>) -> Result<(), String> {
        let place = parse_place(&address)?;
        let link = self.links.remove(&address);
        let login = self.logins.get(&address).unwrap_or(&self.login).clone();
        let (sender, needs_permission) = (self.sender.clone(), self.needs_permission);
        // Only complete reports tell for how long a node has been silent.
        let view = self.view.clone().filter(|_| self.failed.is_empty());
        let thread = std::thread::Builder::new().spawn(move || {
            let result = link::query(
                link,
                &login,
                &place,
                needs_permission,
                view.as_deref(),
                |resolved| {
                    if let Ok(mut ip) = ip.lock() {
                        *ip = resolved.to_string();
                    }
                },
            );
            // The observer may have been dropped.
            let _ = sender.send(Answer { address, result });
        });
        thread
            .map(drop)
            .map_err(|error| format!("cannot start a thread: {error}"))
    }

    /// With `--cluster-name`, rejects a node that was reached through an outdated DNS entry. The
    /// caller drops the connection, so that the name is resolved again.
    fn check_identity(
        &self,
        address: &str,
        report: &NodeReport,
        seeds: &[String],
    ) -> Result<(), String> {
        let Some(expected) = &self.cluster_name else {
            return Ok(());
        };
        if report.cluster_name != *expected {
            let found = &report.cluster_name;
            return Err(format!("the node there has 'cluster-name' '{found}'"));
        }
        let place = parse_place(address)?;
        let own = format!("{}:{}", report.me.hostname, place.port);
        match own != address && seeds.contains(&own) && place.host.parse::<IpAddr>().is_err() {
            true => Err(format!("the name leads to {own}")),
            false => Ok(()),
        }
    }

    fn on_answer(&mut self, Answer { address, result }: Answer, round: &mut Observation) {
        let query = self.queries.remove(&address).expect("one answer per query");
        let report = result.and_then(|(link, report)| {
            self.check_identity(&address, &report, &round.seeds)?;
            self.view = SharedView::of(&report).map(Arc::new).or(self.view.take());
            if self.links.len() < IDLE_LINKS_MAX {
                self.links.insert(address.clone(), link);
            }
            Ok(report)
        });
        if !query.is_late {
            if report.is_ok() && query.started.elapsed() < FALLBACK_DELAY {
                self.prompt.push(address.clone());
            }
            round.probes.insert(address, query.probe(report));
        }
    }
}
