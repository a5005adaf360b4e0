//! A blocking client for one of the servers in a migration.
//!
//! Every call has a timeout. A broken connection is reopened for the next command, so that the
//! server's state can be queried after any failure.

use super::facts::{Divergence, Facts, Role};
use super::reply;
use super::screen::Screen;
use holdfast_client::{ClientError, Connection, Info, NodeLine, Place, Reply, Target, error_text};
use holdfast_planner::NodeReport;
use std::thread::sleep;
use std::time::{Duration, Instant};

const PING_PERIOD: &str = "repl-ping-replica-period";
/// The ping period, in seconds, that effectively suppresses replication pings.
const PINGS_HELD: &str = "86400";

/// Reply timeout for fast commands.
pub const TIME_LIMIT: Duration = Duration::from_secs(5);

/// Delay between attempts, and the shortest timeout for a reply.
const TICK: Duration = Duration::from_millis(200);

/// A server's address and credentials.
#[derive(Clone, Debug)]
pub struct Server {
    pub place: Place,
    pub target: Target,
}

impl Server {
    /// The server at `place`, with the credentials and TLS settings of `like`.
    pub fn at(place: Place, like: &Target) -> Server {
        let target = like.at(place.clone().into());
        Server { place, target }
    }
}

/// The reason why a command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The server replied with an error. The command had no effect.
    #[error("{0}")]
    Refused(String),
    /// No valid reply arrived. The command may have taken effect, or still might.
    #[error("{0}")]
    Silent(String),
}

/// The point at which a durable (Raft-replicated) server stopped replicating from an external
/// primary. Redis reports this as `master_replid2` and `second_repl_offset`, but a durable server
/// does not, so this tool records it.
#[derive(Debug)]
struct Detachment {
    divergence: Divergence,
    /// The durable server's own offset at that point.
    offset: u64,
}

/// A server and the connection to it.
#[derive(Debug)]
pub struct Peer {
    pub place: Place,
    target: Target,
    connection: Option<Connection>,
    /// The `CLIENT SETNAME` name, reapplied after each reconnect. Empty for none.
    name: String,
    /// The cached number of databases. The outer `None` means not queried yet.
    databases: Option<Option<u32>>,
    /// Whether the server has reported `durability quorum`.
    has_quorum: bool,
    detachment: Option<Detachment>,
}

/// Turns an error reply into an empty result, for commands that a server may lack or forbid.
pub fn or_empty<T: Default>(answer: Result<T, PeerError>) -> Result<T, PeerError> {
    match answer {
        Err(PeerError::Refused(_)) => Ok(T::default()),
        answer => answer,
    }
}

impl Peer {
    pub fn new(server: Server) -> Peer {
        Peer {
            place: server.place,
            target: server.target,
            connection: None,
            name: String::new(),
            databases: None,
            has_quorum: false,
            detachment: None,
        }
    }

    /// Returns the node that commands now go to, and the login for it.
    pub fn server(&self) -> Server {
        Server::at(self.place.clone(), &self.target)
    }

    /// Returns whether connections log in. For an optional login, this asks the server.
    pub fn has_login(&self) -> bool {
        let target = &self.target;
        match target.is_login_optional {
            true => (target.with_accepted_password()).is_ok_and(|it| it.password.is_some()),
            false => target.password.is_some() || target.password_file.is_some(),
        }
    }

    /// Returns the name of the user that commands run as.
    pub fn user(&self) -> &[u8] {
        let user = self.target.user.as_deref().filter(|_| self.has_login());
        user.unwrap_or("default").as_bytes()
    }

    /// Uses the user and password of `other` from now on.
    pub fn log_in_like(&mut self, other: &Peer) {
        let (own, other) = (&mut self.target, other.target.clone());
        (own.user, own.password, own.password_file) =
            (other.user, other.password, other.password_file);
        own.is_login_optional = false;
        self.connection = None;
    }

    /// Sends a command and waits up to `time_limit` for its reply.
    pub fn call_within<A: AsRef<[u8]>>(
        &mut self,
        args: &[A],
        time_limit: Duration,
    ) -> Result<Reply, PeerError> {
        match self.exchange(time_limit, |it| it.call(args))? {
            Reply::Error(text) => Err(PeerError::Refused(error_text(&text))),
            reply => Ok(reply),
        }
    }

    /// Like [`Peer::call_within`], with the default timeout for fast commands.
    pub fn call<A: AsRef<[u8]>>(&mut self, args: &[A]) -> Result<Reply, PeerError> {
        self.call_within(args, TIME_LIMIT)
    }

    /// Sends several commands at once. Error replies are returned like the others.
    pub fn pipeline(&mut self, commands: &[Vec<Vec<u8>>]) -> Result<Vec<Reply>, PeerError> {
        self.exchange(TIME_LIMIT, |it| it.pipeline(commands))
    }

    /// Like [`Peer::call`], for commands that reply with a string.
    pub fn text(&mut self, args: &[&str]) -> Result<String, PeerError> {
        let reply = self.call(args)?;
        let text = reply.as_bytes().map(lossy);
        text.ok_or_else(|| PeerError::Silent(format!("unexpected reply to {}", args[0])))
    }

    /// Like [`Peer::call`], for `INFO` and `CLUSTER INFO`.
    pub fn info(&mut self, args: &[&str]) -> Result<Info, PeerError> {
        self.text(args).map(Info::from)
    }

    /// `CLUSTER NODES`
    pub fn cluster_nodes(&mut self) -> Result<Vec<NodeLine>, PeerError> {
        Ok(NodeLine::parse_all(&self.text(&["CLUSTER", "NODES"])?))
    }

    /// Runs `send` on the connection, which is opened if necessary and closed after an error.
    fn exchange<T>(
        &mut self,
        time_limit: Duration,
        send: impl FnOnce(&mut Connection) -> Result<T, ClientError>,
    ) -> Result<T, PeerError> {
        let (deadline, open) = (Instant::now() + time_limit, self.connection.take());
        let silent = |error: ClientError| PeerError::Silent(error.to_string());
        let mut connection = open.map_or_else(|| self.connect(), Ok).map_err(silent)?;
        let left = deadline.saturating_duration_since(Instant::now());
        connection.set_timeout(left.max(TICK)).map_err(silent)?;
        let reply = send(&mut connection).map_err(silent)?;
        (self.connection, self.target.has_answered) = (Some(connection), true);
        Ok(reply)
    }

    /// Opens a separate connection.
    pub fn connect(&self) -> Result<Connection, ClientError> {
        let mut connection = self.target.connect()?;
        if !self.name.is_empty() {
            connection.call(&["CLIENT", "SETNAME", self.name.as_str()])?;
        }
        // Reset the connection on close. Otherwise the kernel would retransmit for minutes, even
        // after this tool has exited, and a late `REPLICAOF` could demote a server that is
        // accepting writes again.
        connection.stream().reset_on_close();
        Ok(connection)
    }

    /// Returns a directive's value, or `None` if it is unknown or `CONFIG GET` is refused.
    pub fn directive(&mut self, name: &str) -> Result<Option<String>, PeerError> {
        let pairs = self.directives(name)?;
        Ok(pairs.into_iter().next().map(|(_, value)| value))
    }

    /// Returns the names and values of the directives that match `pattern`.
    pub fn directives(&mut self, pattern: &str) -> Result<Vec<(String, String)>, PeerError> {
        let words = or_empty(self.words(&["CONFIG", "GET", pattern]))?;
        let pairs = words.as_chunks::<2>().0.iter();
        Ok(pairs.map(|p| (p[0].clone(), p[1].clone())).collect())
    }

    /// Like [`Peer::call`], for commands that reply with an array of strings.
    pub fn words(&mut self, args: &[&str]) -> Result<Vec<String>, PeerError> {
        let words = reply::words(&self.call(args)?);
        Ok(words.iter().map(|word| lossy(word)).collect())
    }

    /// Sends `CONFIG SET`.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), PeerError> {
        self.call(&["CONFIG", "SET", name, value]).map(drop)
    }

    /// Starts or renews a pause of writes.
    pub fn pause_writes(&mut self, duration: Duration) -> Result<(), PeerError> {
        let ms = duration.as_millis().to_string();
        self.call(&["CLIENT", "PAUSE", &ms, "WRITE"]).map(drop)
    }

    /// Runs a step of `SCAN`, `HSCAN` or `SSCAN`, with the cursor between `start` and `options`.
    /// The cursor is `None` after the last step.
    pub fn scan(
        &mut self,
        start: &[&[u8]],
        cursor: &mut Option<Vec<u8>>,
        options: &[&str],
    ) -> Result<Vec<Vec<u8>>, PeerError> {
        let at = cursor.take().unwrap_or_default();
        let mut args = [start, &[&at]].concat();
        args.extend(options.iter().map(|word| word.as_bytes()));
        let reply = self.call(&args)?;
        let [next, found @ Reply::Array(_)] = reply::items(&reply) else {
            return Err(PeerError::Refused("unexpected reply to SCAN".into()));
        };
        *cursor = reply::words(next).pop().filter(|it| it != b"0");
        Ok(reply::words(found))
    }

    /// Returns whether Sentinels monitor this server, detected by their subscriptions to the hello
    /// channel.
    pub fn is_watched(&mut self) -> Result<bool, PeerError> {
        match self.call(&["PUBSUB", "NUMSUB", "__sentinel__:hello"])? {
            // The channel name and its subscriber count.
            Reply::Array(pair) => Ok(matches!(pair[..], [_, Reply::Int(1..)])),
            _ => Ok(false),
        }
    }

    /// Sets the connection's name, now and after each reconnect.
    pub fn set_client_name(&mut self, name: &str) -> Result<(), PeerError> {
        self.name = name.to_owned();
        self.call(&["CLIENT", "SETNAME", name]).map(drop)
    }

    /// Clears the connection's name.
    pub fn drop_name(&mut self) {
        self.name.clear();
        if self.connection.is_some() {
            // If this times out, the connection is closed, which also removes the name.
            let _ = self.call(&["CLIENT", "SETNAME", ""]);
        }
    }

    /// Queries the server's state. For a durable server, redirects this and all later commands to
    /// its primary.
    pub fn facts(&mut self) -> Result<Facts, PeerError> {
        let mut facts = self.ask_facts()?;
        if let Some(leader) = facts.leader.take() {
            let leader = self.with_tls_ports(vec![leader])?.remove(0);
            self.target.address = leader.clone().into();
            self.place = leader;
            (self.connection, self.detachment) = (None, None);
            facts = self.ask_facts()?;
        }
        self.has_quorum = facts.has_quorum;
        if let (Some(left), Role::Primary) = (&self.detachment, &facts.role) {
            facts.offset = left.divergence.offset + facts.offset.saturating_sub(left.offset);
            facts.divergence = Some(left.divergence.clone());
        }
        Ok(facts)
    }

    /// The nodes of this durable server or cluster, which may include this one. Empty for a
    /// standalone server.
    pub fn nodes(&mut self) -> Result<Vec<Place>, PeerError> {
        let listed = self.directive("durable-nodes")?.unwrap_or_default();
        // Strip the optional `@bus-port` suffix.
        let place = |node: &str| Place::parse(node.split('@').next()?);
        let mut nodes =
            self.with_tls_ports(listed.split_whitespace().filter_map(place).collect())?;
        // A server that is not in cluster mode refuses this.
        let lines = or_empty(self.cluster_nodes())?;
        nodes.extend(lines.iter().filter_map(NodeLine::place));
        Ok(nodes)
    }

    /// A durable server names its nodes by their plain ports, if they have both kinds. Returns them
    /// with their TLS ports if this connection uses TLS.
    fn with_tls_ports(&mut self, mut nodes: Vec<Place>) -> Result<Vec<Place>, PeerError> {
        if self.target.tls.is_none() || nodes.is_empty() {
            return Ok(nodes);
        }
        let reply = or_empty(self.call(&["HOLDFAST", "REPORT"]).map(Some))?;
        let report = reply.and_then(|it| NodeReport::decode(it.as_bytes()?).ok());
        for Place { host, port } in &mut nodes {
            let known = report.iter().flat_map(NodeReport::known);
            let matching = known.filter(|it| [it.port, it.tls_port].contains(port));
            // `durable-nodes` can have host names that the nodes do not announce.
            let node = matching.max_by_key(|it| it.ip == *host || it.hostname == *host);
            if let Some(node) = node.filter(|it| it.tls_port != 0) {
                *port = node.tls_port;
            }
        }
        Ok(nodes)
    }

    /// Like [`Peer::facts`], but does not continue with the primary of a durable shard, and reads
    /// only `INFO`.
    pub fn own_facts(&mut self) -> Result<Facts, PeerError> {
        let info = self.info(&["INFO"])?;
        Facts::read(self.place.clone(), &info, None).map_err(PeerError::Refused)
    }

    /// Returns the state of the other nodes that store the data of `primary`, which is this server,
    /// and could take over from it. Prints a warning for each node that cannot be queried.
    ///
    /// # Errors
    /// Fails if this server cannot be queried.
    pub fn replica_facts(
        &mut self,
        primary: &Facts,
        screen: &mut Screen,
    ) -> Result<Vec<Facts>, String> {
        self.replica_facts_except(primary, &primary.place, screen)
    }

    /// Like [`Peer::replica_facts`], but does not contact `other`, which may have another login.
    pub fn replica_facts_except(
        &mut self,
        primary: &Facts,
        other: &Place,
        screen: &mut Screen,
    ) -> Result<Vec<Facts>, String> {
        let places = self.replica_places(primary);
        let mut places = places.map_err(|e| format!("{}: {e}", self.place))?;
        places.retain(|it| *it != primary.place && it != other);
        let mut replicas = Vec::new();
        for place in places {
            match self.data_node_facts(place.clone()) {
                Ok(facts) => replicas.extend(facts),
                Err(error) => screen.line(&unchecked_memory(&place, &error)),
            }
        }
        Ok(replicas)
    }

    fn replica_places(&mut self, primary: &Facts) -> Result<Vec<Place>, PeerError> {
        // Prefer the lists that include disconnected nodes.
        let mut places = Vec::new();
        if primary.is_clustered {
            let lines = or_empty(self.cluster_nodes())?;
            let me = lines.iter().find(|it| it.has("myself")).map(|it| &it.id);
            let replicas = lines.iter().filter(|it| it.primary.as_ref() == me);
            places.extend(replicas.filter_map(NodeLine::place));
        } else if primary.has_quorum {
            places = self.nodes()?;
        }
        if places.is_empty() {
            places.extend(self.info(&["INFO", "replication"])?.replicas());
        }
        Ok(places)
    }

    /// The state of another node, queried with this one's credentials. `None` for a witness.
    pub fn data_node_facts(&self, place: Place) -> Result<Option<Facts>, PeerError> {
        let mut node = Peer::new(Server::at(place, &self.target));
        match node.directive("witness")?.as_deref() {
            Some("yes") => Ok(None),
            _ => node.ask_facts().map(Some),
        }
    }

    /// Returns the server's own `master_repl_offset`, which is available even while it is a
    /// replica.
    pub fn position(&mut self) -> Option<u64> {
        self.info(&["INFO", "replication"])
            .ok()?
            .number("master_repl_offset")
    }

    /// Records that this durable server has stopped replicating from `primary`, at the replication
    /// offset that `primary` reports. `position` is this server's own offset at the same moment.
    /// The two offsets are unrelated, so both are needed to tell later whether this server has
    /// executed writes since.
    pub fn record_divergence(&mut self, primary: &Facts, position: Option<u64>) {
        let divergence = Divergence {
            stream: primary.stream.clone(),
            offset: primary.offset,
        };
        let left = position.map(|offset| Detachment { divergence, offset });
        self.detachment = left.filter(|_| self.has_quorum);
    }

    fn ask_facts(&mut self) -> Result<Facts, PeerError> {
        let mut info = self.info(&["INFO"])?;
        if info.get("server_mode").or(info.get("redis_mode")) == Some("sentinel") {
            let text = "this is a Sentinel port. Use the client port of a data node";
            return Err(PeerError::Refused(text.into()));
        }
        let is_clustered = info.number("cluster_enabled") == Some(1);
        if is_clustered {
            info.extend(&or_empty(self.info(&["CLUSTER", "INFO"]))?);
        }
        let databases = match self.databases {
            Some(databases) => databases,
            None => {
                let value = self.directive(match is_clustered {
                    true => "cluster-databases",
                    false => "databases",
                })?;
                *self.databases.insert(value.and_then(|v| v.parse().ok()))
            }
        };
        Facts::read(self.place.clone(), &info, databases).map_err(PeerError::Refused)
    }

    /// Like [`Peer::facts`], but retries for up to `time_limit` while the server does not respond.
    pub fn facts_within(&mut self, time_limit: Duration) -> Result<Facts, PeerError> {
        let deadline = Instant::now() + time_limit;
        loop {
            match self.facts() {
                Err(PeerError::Silent(_)) if Instant::now() < deadline => sleep(TICK),
                other => return other,
            }
        }
    }

    /// Configures this server (credentials, TLS and replica settings) so that it can replicate
    /// `primary`. Reports a change of `tls-replication`.
    ///
    /// # Errors
    /// Any [`PeerError`]. Some directives may already have been changed.
    pub fn prepare_to_follow(
        &mut self,
        primary: &Peer,
        screen: &mut Screen,
    ) -> Result<(), PeerError> {
        self.prepare_all_for(&primary.target, primary.target.tls.is_some(), screen)
    }

    /// Configures the server and, if it is durable, its other nodes, since any of them may become
    /// leader and take over the replication.
    fn prepare_all_for(
        &mut self,
        primary: &Target,
        uses_tls: bool,
        screen: &mut Screen,
    ) -> Result<(), PeerError> {
        let accepted = primary.with_accepted_password();
        let primary = &accepted.map_err(|error| PeerError::Silent(error.to_string()))?;
        self.prepare_for(primary, uses_tls, screen)?;
        if !self.has_quorum {
            return Ok(());
        }
        let replicas = Vec::from_iter(self.info(&["INFO", "replication"])?.replicas());
        for place in self.with_tls_ports(replicas)? {
            // Best effort: an unreachable node will not become leader soon.
            let _ =
                Peer::new(Server::at(place, &self.target)).prepare_for(primary, uses_tls, screen);
        }
        Ok(())
    }

    /// Configures one node.
    fn prepare_for(
        &mut self,
        primary: &Target,
        uses_tls: bool,
        screen: &mut Screen,
    ) -> Result<(), PeerError> {
        let shown = [&primary.user, &primary.password];
        let [user, password] = shown.map(|word| word.as_deref().unwrap_or_default());
        // Use `masterauth` and `masteruser`, because all Redis and Valkey versions accept these
        // names. If the new primary has no password, clear any old one, because such a primary
        // rejects `AUTH`.
        let now = self.directive("masterauth")?.unwrap_or_default();
        if !password.is_empty() || !now.is_empty() {
            self.set("masteruser", user)?;
            self.set("masterauth", password)?;
        }
        let wanted = if uses_tls { "yes" } else { "no" };
        // Servers built without TLS lack this directive.
        let now = self.directive("tls-replication")?;
        if now.as_deref().unwrap_or("no") != wanted {
            self.set("tls-replication", wanted)?;
            screen.line(&format!(
                "Note: {} now has 'tls-replication {wanted}'.",
                self.place
            ));
        }
        // Clients that are still connected must not write to the server once it is a replica.
        if self.directive("replica-read-only")?.as_deref() == Some("no") {
            self.set("replica-read-only", "yes")?;
        }
        // A replica that evicts keys would have an incomplete copy.
        if self.directive("replica-ignore-maxmemory")?.as_deref() == Some("no") {
            self.set("replica-ignore-maxmemory", "yes")?;
        }
        Ok(())
    }

    /// Suppresses this primary's replication pings, and returns the ping period to restore later.
    /// Each ping advances the replication offset, so it would look like a write that the new
    /// primary has not received.
    pub fn hold_pings(&mut self) -> Option<String> {
        let period = self.directive(PING_PERIOD).ok()??;
        let held = self.set(PING_PERIOD, PINGS_HELD);
        // If the reply was lost, the setting may still have been applied.
        if let Err(PeerError::Refused(_)) = held {
            return None;
        }
        // An interrupted earlier run may have left pings suppressed. Restore the default in that
        // case.
        let is_left = period == PINGS_HELD;
        Some(if is_left { "10".to_owned() } else { period })
    }

    /// Undoes [`Peer::hold_pings`].
    pub fn release_pings(&mut self, period: &str) {
        // Best effort: the server may be down by now.
        let _ = self.set(PING_PERIOD, period);
    }

    /// Sends `REPLICAOF`.
    pub fn follow(&mut self, primary: &Place) -> Result<(), PeerError> {
        self.detachment = None;
        let port = primary.port.to_string();
        self.call(&["REPLICAOF", primary.host.as_str(), port.as_str()])
            .map(drop)
    }

    /// Like [`Peer::follow`], but discards the server's keys. A durable server must be flushed
    /// first, because it refuses `REPLICAOF` while it has keys.
    pub fn follow_without_keys(&mut self, primary: &Place) -> Result<(), PeerError> {
        if self.has_quorum {
            // Ignore errors: a server that is already a replica rejects `FLUSHALL`, but its keys
            // are discarded by the full sync anyway.
            let _ = self.call(&["FLUSHALL"]);
        }
        self.follow(primary)
    }

    /// Sends `REPLICAOF NO ONE`, which is a no-op on a primary.
    pub fn lead(&mut self) -> Result<(), PeerError> {
        self.call(&["REPLICAOF", "NO", "ONE"]).map(drop)
    }

    /// Stops replicating, even if the synchronization is incomplete.
    pub fn abandon_copy(&mut self) -> Result<(), PeerError> {
        match self.has_quorum || self.facts()?.progress.unapplied > 0 {
            true => self.call(&["REPLICAOF", "NO-ONE", "FORCE"]).map(drop),
            false => self.lead(),
        }
    }

    /// Makes a primary keep its role across restarts. Returns `false` if that is impossible because
    /// `--replicaof` is on its command line.
    ///
    /// The configuration file is rewritten only if it may contain `replicaof`. Other servers may be
    /// started from the same file, and `CONFIG REWRITE` would put this server's data directory into
    /// it.
    ///
    /// Also sets the server's replication credentials to the login that this tool uses for it.
    /// After a later failover, the server may need them to replicate from one of its current
    /// replicas. It replicates with TLS if this tool or its cluster port uses TLS.
    pub fn keep_leading(&mut self, screen: &mut Screen) -> Result<bool, PeerError> {
        let own = self.target.clone();
        let uses_tls =
            own.tls.is_some() || self.directive("tls-cluster")?.as_deref() == Some("yes");
        self.prepare_all_for(&own, uses_tls, screen)?;
        self.forget_primary()
    }

    /// The part of [`Peer::keep_leading`] that corrects the configuration file.
    pub fn forget_primary(&mut self) -> Result<bool, PeerError> {
        let mut place = self.starts_as_replica()?;
        if !matches!(place.as_deref(), Some("no" | "command-line")) {
            match self.call(&["CONFIG", "REWRITE"]) {
                // Without a configuration file, there is nothing to correct.
                Err(PeerError::Refused(reason))
                    if place.is_none() && reason.contains("without a config file") => {}
                answer => drop(answer?),
            }
            // Check again, since the command line may contain `--replicaof` as well.
            place = self.starts_as_replica()?;
        }
        Ok(place.as_deref() != Some("command-line"))
    }

    /// Returns where the server's startup `replicaof` comes from (`starts_as_replica` in `INFO`).
    /// Redis and Valkey do not report this.
    fn starts_as_replica(&mut self) -> Result<Option<String>, PeerError> {
        let info = self.info(&["INFO", "server"])?;
        Ok(info.get("starts_as_replica").map(str::to_owned))
    }
}

/// Returns the warning for a node whose memory limits are unknown, because it cannot be queried.
pub fn unchecked_memory(place: &Place, error: &PeerError) -> String {
    format!("Warning: the maxmemory settings of {place} were not checked: {error}.")
}

fn lossy(text: &[u8]) -> String {
    String::from_utf8_lossy(text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{ErrorKind, Read};
    use std::net::TcpListener;
    use std::thread::spawn;

    /// A command that times out must not be delivered later, because a late `REPLICAOF` could
    /// demote a server that has accepted client writes in the meantime.
    #[test]
    fn timed_out_command_is_not_retransmitted() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let end = spawn(move || {
            let (mut stream, _) = listener.accept().expect("a connection");
            stream.read_to_end(&mut Vec::new())
        });
        let host = "127.0.0.1".to_owned();
        let place = Place { host, port };
        let target = Target::plain(place.clone().into());
        let mut peer = Peer::new(Server { place, target });
        let silent = peer.call_within(&["PING"], TICK);
        assert!(matches!(silent, Err(PeerError::Silent(_))), "{silent:?}");
        let end = end.join().expect("no panic");
        let error = end.expect_err("the connection was reset");
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
}
