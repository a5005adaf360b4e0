//! One of the two servers, asked over an ordinary client's connection.
//!
//! Every wait is bounded. A connection that breaks is made anew for the next command, so that a
//! server is asked for its state after any failure.

use super::facts::{Facts, Parted, Role, Software};
use holdfast_client::{Address, ClientError, Connection, Info, NodeLine, Place, Reply, Target};
use std::thread::sleep;
use std::time::{Duration, Instant};

const PING_PERIOD: &str = "repl-ping-replica-period";
/// Seconds.
const PINGS_HELD: &str = "86400";

/// How long a server has to answer what takes it no time.
pub const PATIENCE: Duration = Duration::from_secs(5);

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

/// Why a command has no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Trouble {
    /// The server's error. The command has had no effect.
    #[error("{0}")]
    Refused(String),
    /// No answer. The command may have had its effect, or may still have it.
    #[error("{0}")]
    Silent(String),
}

/// Where a durable server has left the stream of another one. It does not say so itself.
#[derive(Debug)]
struct Left {
    parted: Parted,
    /// Its own offset then.
    offset: u64,
}

/// A server and the connection to it.
#[derive(Debug)]
pub struct Peer {
    pub place: Place,
    target: Target,
    connection: Option<Connection>,
    /// What the connection is called, and each one that takes its place. Empty: nothing.
    name: String,
    /// How many databases there may be: `None` until that was asked for.
    databases: Option<Option<u32>>,
    /// It has said that it is under `durability quorum`.
    has_quorum: bool,
    /// It has said that it is a Redis whose files have a version that Valkey does not know.
    has_foreign_files: bool,
    left: Option<Left>,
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
            has_foreign_files: false,
            left: None,
        }
    }

    /// Sends a command and waits for its reply for at most `patience`.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn call_within<A: AsRef<[u8]>>(
        &mut self,
        args: &[A],
        patience: Duration,
    ) -> Result<Reply, Trouble> {
        match self.exchange(args, Instant::now() + patience) {
            Ok(Reply::Error(text)) => Err(Trouble::Refused(lossy(&text))),
            Ok(reply) => Ok(reply),
            Err(reason) => {
                self.connection = None;
                Err(Trouble::Silent(reason.to_string()))
            }
        }
    }

    /// As [`Peer::call_within`], for what takes a server no time.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn call<A: AsRef<[u8]>>(&mut self, args: &[A]) -> Result<Reply, Trouble> {
        self.call_within(args, PATIENCE)
    }

    /// As [`Peer::call`], for commands that answer with a text.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn text(&mut self, args: &[&str]) -> Result<String, Trouble> {
        let reply = self.call(args)?;
        let text = reply.as_bytes().map(lossy);
        text.ok_or_else(|| Trouble::Silent(format!("an answer to {} that makes no sense", args[0])))
    }

    /// Like [`Peer::call`], for `INFO` and `CLUSTER INFO`.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn info(&mut self, args: &[&str]) -> Result<Info, Trouble> {
        self.text(args).map(Info::from)
    }

    /// `CLUSTER NODES`
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn cluster_nodes(&mut self) -> Result<Vec<NodeLine>, Trouble> {
        Ok(NodeLine::parse_all(&self.text(&["CLUSTER", "NODES"])?))
    }

    fn exchange<A: AsRef<[u8]>>(
        &mut self,
        args: &[A],
        deadline: Instant,
    ) -> Result<Reply, ClientError> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect()?,
        };
        let connection = self.connection.insert(connection);
        connection.set_timeout(deadline.saturating_duration_since(Instant::now()).max(TICK))?;
        connection.call(args)
    }

    fn connect(&self) -> Result<Connection, ClientError> {
        let mut connection = self.target.connect()?;
        if !self.name.is_empty() {
            connection.call(&["CLIENT", "SETNAME", self.name.as_str()])?;
        }
        // What is lost on its way would be sent again for minutes, also if this program has
        // ended. Clients may write again by then to a server that is told to be a replica.
        connection.stream().forget_on_close();
        Ok(connection)
    }

    /// A directive's value; `None` where there is none of that name, or it may not be asked for.
    ///
    /// # Errors
    /// [`Trouble::Silent`]
    pub fn directive(&mut self, name: &str) -> Result<Option<String>, Trouble> {
        let pairs = self.directives(name)?;
        Ok(pairs.into_iter().next().map(|(_, value)| value))
    }

    /// The directives that match a pattern, with their values.
    ///
    /// # Errors
    /// [`Trouble::Silent`]
    pub fn directives(&mut self, pattern: &str) -> Result<Vec<(String, String)>, Trouble> {
        let words = match self.words(&["CONFIG", "GET", pattern]) {
            Err(Trouble::Refused(_)) => Vec::new(),
            words => words?,
        };
        let pairs = words.chunks_exact(2);
        Ok(pairs.map(|p| (p[0].clone(), p[1].clone())).collect())
    }

    /// A reply that is a list of texts.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn words(&mut self, args: &[&str]) -> Result<Vec<String>, Trouble> {
        let items = match self.call(args)? {
            Reply::Array(items) | Reply::Set(items) => items,
            _ => Vec::new(),
        };
        let text = |item: &Reply| item.as_bytes().map(lossy).unwrap_or_default();
        Ok(items.iter().map(text).collect())
    }

    /// Whether Sentinels watch this server. Each of them listens there to what the others say.
    ///
    /// # Errors
    /// Either [`Trouble`]. Nobody knows it then.
    pub fn is_watched(&mut self) -> Result<bool, Trouble> {
        match self.call(&["PUBSUB", "NUMSUB", "__sentinel__:hello"])? {
            // The channel's name, and how many listen.
            Reply::Array(pair) => Ok(matches!(pair[..], [_, Reply::Int(1..)])),
            _ => Ok(false),
        }
    }

    /// Has the server call this connection so, and each one that takes its place.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn be_called(&mut self, name: &str) -> Result<(), Trouble> {
        self.name = name.to_owned();
        self.call(&["CLIENT", "SETNAME", name]).map(drop)
    }

    /// From now on no connection has a name.
    pub fn drop_name(&mut self) {
        self.name.clear();
        if self.connection.is_some() {
            // If there is no answer, the connection is closed.
            let _ = self.call(&["CLIENT", "SETNAME", ""]);
        }
    }

    /// What the server says of itself. Of a durable server the primary is asked, from then on.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn facts(&mut self) -> Result<Facts, Trouble> {
        let mut facts = self.ask_facts()?;
        if let Some(leader) = facts.leader.take() {
            self.target.address = Address::Tcp(leader.host.clone(), leader.port);
            self.place = leader;
            (self.connection, self.left) = (None, None);
            facts = self.ask_facts()?;
        }
        self.has_quorum = facts.has_quorum;
        self.has_foreign_files = facts.software == Software::Redis && facts.release() >= (7, 4);
        if let Some(left) = self.left.as_ref().filter(|_| facts.role == Role::Primary) {
            facts.offset = left.parted.offset + facts.offset.saturating_sub(left.offset);
            facts.parted = Some(left.parted.clone());
        }
        Ok(facts)
    }

    /// The nodes of this durable server or cluster, which may include this one. Empty for a
    /// standalone server.
    ///
    /// # Errors
    /// [`Trouble::Silent`]
    pub fn nodes(&mut self) -> Result<Vec<Place>, Trouble> {
        let listed = self.directive("durable-nodes")?.unwrap_or_default();
        // The port for other nodes may stand behind an @.
        let place = |node: &str| Place::parse(node.split('@').next()?);
        let mut nodes: Vec<Place> = listed.split_whitespace().filter_map(place).collect();
        match self.cluster_nodes() {
            Ok(lines) => nodes.extend(lines.iter().filter_map(NodeLine::place)),
            // It is in no cluster.
            Err(Trouble::Refused(_)) => {}
            Err(silent) => return Err(silent),
        }
        Ok(nodes)
    }

    /// The state of another node, queried with this one's credentials. `None` for a witness.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn data_node_facts(&self, place: Place) -> Result<Option<Facts>, Trouble> {
        let mut node = Peer::new(Server::at(place, &self.target));
        match node.directive("witness")?.as_deref() {
            Some("yes") => Ok(None),
            _ => node.ask_facts().map(Some),
        }
    }

    /// Where the server's own stream ends, also while it follows another one.
    pub fn position(&mut self) -> Option<u64> {
        self.info(&["INFO", "replication"])
            .ok()?
            .number("master_repl_offset")
    }

    /// The server followed `primary` up to there, and takes writes since `position`.
    pub fn note_parting(&mut self, primary: &Facts, position: Option<u64>) {
        let parted = Parted {
            stream: primary.stream.clone(),
            offset: primary.offset,
        };
        let left = position.map(|offset| Left { parted, offset });
        self.left = left.filter(|_| self.has_quorum);
    }

    fn ask_facts(&mut self) -> Result<Facts, Trouble> {
        let mut info = self.info(&["INFO"])?;
        let is_clustered = info.number("cluster_enabled") == Some(1);
        if is_clustered {
            match self.info(&["CLUSTER", "INFO"]) {
                Err(Trouble::Refused(_)) => {}
                told => info.extend(&told?),
            }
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
        Facts::read(self.place.clone(), &info, databases).map_err(Trouble::Refused)
    }

    /// As [`Peer::facts`], tried again for `patience` while there is no answer.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn facts_within(&mut self, patience: Duration) -> Result<Facts, Trouble> {
        let deadline = Instant::now() + patience;
        loop {
            match self.facts() {
                Err(Trouble::Silent(_)) if Instant::now() < deadline => sleep(TICK),
                other => return other,
            }
        }
    }

    /// Has this server introduce itself to `primary`, once it is to follow that.
    ///
    /// # Errors
    /// Either [`Trouble`]. Some directives may have been set.
    pub fn prepare_to_follow(&mut self, primary: &Peer) -> Result<(), Trouble> {
        self.prepare_all_for(&primary.target, primary.has_foreign_files)
    }

    /// Any node of a durable server may come to lead it, and follows the same primary then.
    fn prepare_all_for(&mut self, primary: &Target, foreign: bool) -> Result<(), Trouble> {
        self.prepare_for(primary, foreign)?;
        if !self.has_quorum {
            return Ok(());
        }
        for place in self.info(&["INFO", "replication"])?.replicas() {
            // One that is away does not lead soon.
            let _ = Peer::new(Server::at(place, &self.target)).prepare_for(primary, foreign);
        }
        Ok(())
    }

    /// `foreign`: its files have a version that is refused by default.
    fn prepare_for(&mut self, primary: &Target, foreign: bool) -> Result<(), Trouble> {
        let shown = [&primary.user, &primary.password];
        let [user, password] = shown.map(|word| word.as_deref().unwrap_or_default());
        // These names are understood by all versions. Whoever wants no password refuses one.
        let now = self.directive("masterauth")?.unwrap_or_default();
        if !password.is_empty() || !now.is_empty() {
            self.call(&["CONFIG", "SET", "masteruser", user])?;
            self.call(&["CONFIG", "SET", "masterauth", password])?;
        }
        let wanted = if primary.tls.is_some() { "yes" } else { "no" };
        // Servers without TLS have no such directive.
        let now = self.directive("tls-replication")?;
        if now.as_deref().unwrap_or("no") != wanted {
            self.call(&["CONFIG", "SET", "tls-replication", wanted])?;
        }
        if foreign {
            // What is not known in them is refused in any case.
            self.call(&["CONFIG", "SET", "rdb-version-check", "relaxed"])?;
        }
        // Clients that are still here must not write into a copy.
        if self.directive("replica-read-only")?.as_deref() == Some("no") {
            self.call(&["CONFIG", "SET", "replica-read-only", "yes"])?;
        }
        // A replica that evicts keys has an incomplete copy.
        if self.directive("replica-ignore-maxmemory")?.as_deref() == Some("no") {
            self.call(&["CONFIG", "SET", "replica-ignore-maxmemory", "yes"])?;
        }
        Ok(())
    }

    /// Has a primary send no `PING` to its replicas, and returns how to end that. Each one would count as a
    /// write that the new primary lacks.
    pub fn hold_pings(&mut self) -> Option<String> {
        let period = self.directive(PING_PERIOD).ok()??;
        let held = self.call(&["CONFIG", "SET", PING_PERIOD, PINGS_HELD]);
        // An answer that is lost does not say that nothing was set.
        if let Err(Trouble::Refused(_)) = held {
            return None;
        }
        // An earlier run may have been ended amid this.
        let is_left = period == PINGS_HELD;
        Some(if is_left { "10".to_owned() } else { period })
    }

    /// Ends [`Peer::hold_pings`].
    pub fn release_pings(&mut self, period: &str) {
        // It may be gone by now.
        let _ = self.call(&["CONFIG", "SET", PING_PERIOD, period]);
    }

    /// `REPLICAOF`
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn follow(&mut self, primary: &Place) -> Result<(), Trouble> {
        self.left = None;
        let port = primary.port.to_string();
        self.call(&["REPLICAOF", primary.host.as_str(), port.as_str()])
            .map(drop)
    }

    /// The same for a server whose keys are given up. A durable one follows nobody before they are gone.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn follow_without_keys(&mut self, primary: &Place) -> Result<(), Trouble> {
        if self.has_quorum {
            // If it follows another server, it refuses, and gives its keys up in any case.
            let _ = self.call(&["FLUSHALL"]);
        }
        self.follow(primary)
    }

    /// `REPLICAOF NO ONE`. A server that takes writes anyhow changes nothing.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn lead(&mut self) -> Result<(), Trouble> {
        self.call(&["REPLICAOF", "NO", "ONE"]).map(drop)
    }

    /// Stops following a primary, even if the copy is incomplete.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn abandon_copy(&mut self) -> Result<(), Trouble> {
        match self.has_quorum {
            true => self.call(&["REPLICAOF", "NO-ONE", "FORCE"]).map(drop),
            false => self.lead(),
        }
    }

    /// Has a server that takes writes do so after a restart as well. `false`: its command line has
    /// it follow another one.
    ///
    /// Its configuration file is written anew if that may name a primary. Otherwise it is left
    /// alone: more servers may be started from it, and would get the directory of this one.
    ///
    /// It shows to primaries what it wants itself. The next one may be a replica of its own.
    ///
    /// # Errors
    /// Either [`Trouble`].
    pub fn keep_leading(&mut self) -> Result<bool, Trouble> {
        let own = self.target.clone();
        self.prepare_all_for(&own, false)?;
        let mut place = self.starts_as_replica()?;
        if !matches!(place.as_deref(), Some("no" | "command-line")) {
            match self.call(&["CONFIG", "REWRITE"]) {
                // Unless it has read one that cannot be written, there is nothing to correct.
                Err(Trouble::Refused(reason))
                    if place.is_none() && reason.contains("without a config file") => {}
                answer => drop(answer?),
            }
            // The command line may name a primary as well.
            place = self.starts_as_replica()?;
        }
        Ok(place.as_deref() != Some("command-line"))
    }

    /// What has the server follow a primary when it starts. Redis and Valkey do not say it.
    fn starts_as_replica(&mut self) -> Result<Option<String>, Trouble> {
        let info = self.info(&["INFO", "server"])?;
        Ok(info.get("starts_as_replica").map(str::to_owned))
    }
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

    /// It could make a replica of a server that has taken clients' writes since.
    #[test]
    fn a_command_that_was_given_up_is_not_sent_again() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let end = spawn(move || {
            let (mut stream, _) = listener.accept().expect("a connection");
            stream.read_to_end(&mut Vec::new())
        });
        let host = "127.0.0.1".to_owned();
        let place = Place { host, port };
        let target = Target::plain(Address::Tcp(place.host.clone(), port));
        let mut peer = Peer::new(Server { place, target });
        let silent = peer.call_within(&["PING"], TICK);
        assert!(matches!(silent, Err(Trouble::Silent(_))), "{silent:?}");
        let end = end.join().expect("no panic");
        let error = end.expect_err("the connection was reset");
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
}
