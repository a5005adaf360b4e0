//! A test cluster of groups that run on tokio over loopback and share an in-memory disk.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_ids::{MemberId, ShardId};
use holdfast_raft_log::disk::MemDisk;
use holdfast_raft_log::{Group, GroupConfig, MAGIC, RaftServer, Role, StartError, Transport};
use holdfast_testkit::ports;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::{AddressBook, List, ListApp, ListenerTask, Node, SHARD, config, id, name, until};

fn free_addr() -> SocketAddr {
    ([127, 0, 0, 1], ports::free_port(&[])).into()
}

pub fn run(test: impl Future<Output = ()>) {
    let _ = tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_test_writer()
        .try_init();
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(test);
}

pub struct Cluster {
    pub disk: MemDisk,
    pub book: AddressBook,
    addrs: Vec<SocketAddr>,
    shard: ShardId,
    tune: fn(&mut GroupConfig),
}

pub const LONG: Duration = Duration::from_secs(60);

/// Settings for [`Cluster::new`] that make logs compact early.
pub fn compact_early(config: &mut GroupConfig) {
    config.segment_bytes = 16 << 10;
    config.log_bytes_max = 64 << 10;
    config.log_bytes_keep = 16 << 10;
}

/// Settings for [`Cluster::new`] that keep the leader in place on a busy machine.
pub fn steady(config: &mut GroupConfig) {
    config.election_min = Duration::from_secs(1);
    config.election_max = Duration::from_secs(600);
}

/// Size limit in bytes for the proxy that simulates a network path that drops large packets
/// ([`Cluster::relay_until_narrow`]). A larger read stalls the connection.
const NARROW: usize = 4 << 10;

impl Cluster {
    pub fn new(tune: fn(&mut GroupConfig)) -> Cluster {
        let addrs: Vec<SocketAddr> = (0..6).map(|_| free_addr()).collect();
        let book = AddressBook::default();
        (0..).zip(&addrs).for_each(|(n, addr)| book.put(n, *addr));
        Cluster {
            disk: MemDisk::new(),
            book,
            addrs,
            shard: SHARD,
            tune,
        }
    }

    /// Returns a view of the cluster with its own address book. A [`Cluster::relay`] on the view
    /// affects only the nodes started through it.
    pub fn apart(&self) -> Cluster {
        let book = AddressBook::default();
        (0..)
            .zip(&self.addrs)
            .for_each(|(n, addr)| book.put(n, *addr));
        Cluster {
            disk: self.disk.clone(),
            book,
            addrs: self.addrs.clone(),
            shard: self.shard,
            tune: self.tune,
        }
    }

    /// Returns a view of the cluster that starts the groups of a second shard.
    pub fn other_shard(&self) -> Cluster {
        Cluster {
            shard: ShardId([6; 20]),
            ..self.apart()
        }
    }

    /// Makes new connections to node `n` fail.
    pub fn cut(&self, n: u8) {
        self.book.put(n, free_addr());
    }

    /// Reverses [`Cluster::cut`].
    pub fn heal(&self, n: u8) {
        self.book.put(n, self.addrs[n as usize]);
    }

    /// Takes the port of the stopped node `n`, so that connections to it get no response.
    pub async fn silence(&self, n: u8) -> TcpListener {
        TcpListener::bind(self.addrs[n as usize]).await.unwrap()
    }

    pub async fn start(&self, n: u8, role: Role) -> Node {
        self.try_start(n, role).await.unwrap()
    }

    pub async fn try_start(&self, n: u8, role: Role) -> Result<Node, StartError> {
        self.start_as(n, role, id(n)).await
    }

    /// Starts a node with the given member id.
    pub async fn start_as(&self, n: u8, role: Role, me: MemberId) -> Result<Node, StartError> {
        self.start_on(&self.disk, n, role, me).await
    }

    /// Starts a node on the given disk.
    pub async fn start_on(
        &self,
        disk: &MemDisk,
        n: u8,
        role: Role,
        me: MemberId,
    ) -> Result<Node, StartError> {
        let (server, door) = self.serve(n).await;
        let (group, list) = self.start_group(&server, disk, n, role, me).await?;
        Ok(Node {
            group,
            server,
            door,
            list,
        })
    }

    /// Starts a group on the server of node `n`.
    pub async fn start_group(
        &self,
        server: &RaftServer,
        disk: &MemDisk,
        n: u8,
        role: Role,
        me: MemberId,
    ) -> Result<(Group, Arc<Mutex<List>>), StartError> {
        let list: Arc<Mutex<List>> = Arc::default();
        let disk: Arc<MemDisk> = Arc::new(disk.clone());
        let app = ListApp {
            list: list.clone(),
            disk: disk.clone(),
        };
        let mut config = config(n, role);
        config.me = me;
        if self.shard != SHARD {
            config.shard = self.shard;
            config.dir = format!("/other/node{n}").into();
        }
        (self.tune)(&mut config);
        Ok((Group::start(config, disk, app, server).await?, list))
    }

    /// Listens on the node's address, and passes connections to its server.
    pub async fn serve(&self, n: u8) -> (RaftServer, ListenerTask) {
        let server = RaftServer::new(Arc::new(self.book.clone()));
        let listener = TcpListener::bind(self.addrs[n as usize]).await.unwrap();
        let to = server.clone();
        let door = tokio::spawn(async move {
            while let Ok((mut stream, from)) = listener.accept().await {
                let to = to.clone();
                tokio::spawn(async move {
                    let mut magic = [0; 4];
                    if stream.read_exact(&mut magic).await.is_err() || magic != MAGIC {
                        return;
                    }
                    let _ = to.accept(Transport::Tcp(stream), from.ip()).await;
                });
            }
        });
        (server, ListenerTask(door))
    }

    /// Routes new connections to node `n` through a proxy that limits each to `rate` bytes per
    /// second towards the node. Aborting the returned task closes them all.
    pub async fn relay(&self, n: u8, rate: usize) -> JoinHandle<()> {
        let to = self.addrs[n as usize];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.book.put(n, listener.local_addr().unwrap());
        tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((from, _)) = listener.accept().await {
                connections.spawn(async move {
                    let to = TcpStream::connect(to).await?;
                    let ((mut from, mut back), (mut answers, mut to)) =
                        (from.into_split(), to.into_split());
                    let slowly = async {
                        let mut bytes = vec![0; rate / 50];
                        let mut due = tokio::time::Instant::now();
                        loop {
                            let len = from.read(&mut bytes).await?;
                            to.write_all(&bytes[..len]).await?;
                            if len == 0 {
                                return Ok(0);
                            }
                            // Make up for late wake-ups, so that a busy machine keeps the rate.
                            let earliest = tokio::time::Instant::now() - Duration::from_millis(200);
                            due = due.max(earliest) + Duration::from_millis(20);
                            tokio::time::sleep_until(due).await;
                        }
                    };
                    tokio::select! {
                        end = slowly => end,
                        end = tokio::io::copy(&mut answers, &mut back) => end,
                    }
                });
            }
        })
    }

    /// Routes connections to node `n` through a proxy. After the returned closure is called, the
    /// existing connections stay open but carry no data, and new ones go directly to the node.
    pub async fn relay_until_silent(&self, n: u8) -> impl FnOnce() {
        let (silence, silent) = watch::channel(false);
        let to = self.addrs[n as usize];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.book.put(n, listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((mut from, _)) = listener.accept().await {
                let mut silent = silent.clone();
                tokio::spawn(async move {
                    let mut to = TcpStream::connect(to).await?;
                    let is_silent = async { silent.wait_for(|silent| *silent).await.is_ok() };
                    tokio::select! {
                        end = tokio::io::copy_bidirectional(&mut from, &mut to) => end,
                        _ = is_silent => std::future::pending().await,
                    }
                });
            }
        });
        move || {
            self.book.put(n, to);
            silence.send_replace(true);
        }
    }

    /// Routes connections to node `n` through a proxy. After the returned closure is called, it
    /// drops large packets: a connection that sends one delivers nothing more to the node.
    pub async fn relay_until_narrow(&self, n: u8) -> impl FnOnce() {
        let (narrow, is_narrow) = watch::channel(false);
        let to = self.addrs[n as usize];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.book.put(n, listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((from, _)) = listener.accept().await {
                let is_narrow = is_narrow.clone();
                tokio::spawn(async move {
                    let to = TcpStream::connect(to).await?;
                    let ((mut from, mut back), (mut answers, mut to)) =
                        (from.into_split(), to.into_split());
                    let forwarding = async {
                        let mut bytes = vec![0; 64 << 10];
                        loop {
                            let len = from.read(&mut bytes).await?;
                            if len > NARROW && *is_narrow.borrow() {
                                std::future::pending::<()>().await;
                            }
                            to.write_all(&bytes[..len]).await?;
                            if len == 0 {
                                return Ok(0);
                            }
                        }
                    };
                    tokio::select! {
                        end = forwarding => end,
                        end = tokio::io::copy(&mut answers, &mut back) => end,
                    }
                });
            }
        });
        move || {
            narrow.send_replace(true);
        }
    }

    /// Starts a node and joins it to the first node's shard.
    pub async fn join(&self, n: u8, role: Role) -> Node {
        let node = self.start(n, role).await;
        node.group.join(&[name(0)]).await.unwrap();
        node
    }

    /// Creates a shard whose only data node is leader.
    pub async fn one(&self) -> Node {
        let a = self.start(0, Role::Data).await;
        a.begin_shard().await;
        a
    }

    /// Creates a shard of three nodes, with the first as leader.
    pub async fn three(&self, third: Role) -> [Node; 3] {
        let a = self.one().await;
        let b = self.join(1, Role::Data).await;
        let c = self.start(2, third).await;
        c.group.join(&[name(1)]).await.unwrap();
        [a, b, c]
    }
}

impl Node {
    /// Initializes a shard with only this node, and waits until it is leader.
    pub async fn begin_shard(&self) {
        self.group.initialize().await.unwrap();
        until("the first node leads", LONG, || self.leadership().is_some()).await;
    }
}
