//! Groups on loopback, on tokio, that share a disk in memory.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_ids::MemberId;
use holdfast_raft_log::disk::MemDisk;
use holdfast_raft_log::{Carried, Group, GroupConfig, MAGIC, RaftServer, Role, StartError};
use holdfast_testkit::ports;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::{Book, Door, List, ListApp, Node, config, id, name, until};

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

/// A connection, as a node has it. One of an earlier version accepts it unencrypted, as within TLS.
pub fn carried(stream: TcpStream, is_older: bool) -> Carried {
    match is_older {
        true => Carried::Other(Box::new(stream)),
        false => Carried::Tcp(stream),
    }
}

/// Purposes of connections that are sealed have this bit. Earlier versions know none of them.
const SEALS: u8 = 16;
/// How long a caller's first words are, behind the magic and without a user.
const HELLO: usize = 74;
/// How a node answers to a purpose that it does not know.
const UNKNOWN: u8 = 255;

pub struct Cluster {
    pub disk: MemDisk,
    pub book: Book,
    /// Nodes that start with a version that does not seal its connections.
    pub older: Mutex<BTreeSet<u8>>,
    addrs: Vec<SocketAddr>,
    tune: fn(&mut GroupConfig),
}

pub const LONG: Duration = Duration::from_secs(30);

/// For [`Cluster::new`]: logs that are soon cut.
pub fn cut_early(config: &mut GroupConfig) {
    config.segment_bytes = 16 << 10;
    config.log_bytes_max = 64 << 10;
    config.log_bytes_keep = 16 << 10;
}

/// What comes at once through [`Cluster::relay_until_narrow`] may be as long as this.
const NARROW: usize = 4 << 10;

impl Cluster {
    pub fn new(tune: fn(&mut GroupConfig)) -> Cluster {
        let addrs: Vec<SocketAddr> = (0..6).map(|_| free_addr()).collect();
        let book = Book::default();
        (0..).zip(&addrs).for_each(|(n, addr)| book.put(n, *addr));
        Cluster {
            disk: MemDisk::new(),
            book,
            older: Mutex::default(),
            addrs,
            tune,
        }
    }

    /// The same, for nodes that have their own ways to the others: what [`Cluster::relay`] does
    /// here counts only for those that are started here.
    pub fn apart(&self) -> Cluster {
        let book = Book::default();
        (0..)
            .zip(&self.addrs)
            .for_each(|(n, addr)| book.put(n, *addr));
        Cluster {
            disk: self.disk.clone(),
            book,
            older: Mutex::default(),
            addrs: self.addrs.clone(),
            tune: self.tune,
        }
    }

    pub async fn start(&self, n: u8, role: Role) -> Node {
        self.try_start(n, role).await.unwrap()
    }

    pub async fn try_start(&self, n: u8, role: Role) -> Result<Node, StartError> {
        self.start_as(n, role, id(n)).await
    }

    /// Starts a node under an identity of its own.
    pub async fn start_as(&self, n: u8, role: Role, me: MemberId) -> Result<Node, StartError> {
        self.start_on(&self.disk, n, role, me).await
    }

    /// Starts a node on a disk of its own.
    pub async fn start_on(
        &self,
        disk: &MemDisk,
        n: u8,
        role: Role,
        me: MemberId,
    ) -> Result<Node, StartError> {
        let (server, door) = self.serve(n).await;
        let list: Arc<Mutex<List>> = Arc::default();
        let disk: Arc<MemDisk> = Arc::new(disk.clone());
        let app = ListApp {
            list: list.clone(),
            disk: disk.clone(),
        };
        let mut config = config(n, role);
        config.me = me;
        (self.tune)(&mut config);
        if self.is_older(n) {
            config.level = 4;
        }
        let group = Group::start(config, disk, app, &server).await?;
        Ok(Node {
            group,
            server,
            door,
            list,
        })
    }

    fn is_older(&self, n: u8) -> bool {
        self.older.lock().unwrap().contains(&n)
    }

    /// Listens where the others look for the node, and hands connections to its server.
    pub async fn serve(&self, n: u8) -> (RaftServer, Door) {
        let is_older = self.is_older(n);
        let server = RaftServer::new(Arc::new(Book {
            is_older,
            ..self.book.clone()
        }));
        let listener = TcpListener::bind(self.addrs[n as usize]).await.unwrap();
        let to = server.clone();
        let door = tokio::spawn(async move {
            while let Ok((mut stream, from)) = listener.accept().await {
                let to = to.clone();
                tokio::spawn(async move {
                    let (mut magic, mut purpose) = ([0; 4], [0]);
                    if stream.read_exact(&mut magic).await.is_err() || magic != MAGIC {
                        return;
                    }
                    let _ = stream.peek(&mut purpose).await;
                    if is_older && purpose[0] & SEALS != 0 {
                        let mut hello = [0; HELLO];
                        let _ = stream.read_exact(&mut hello).await;
                        let mut user = vec![0; usize::from(hello[HELLO - 1])];
                        let _ = stream.read_exact(&mut user).await;
                        let _ = stream.write_u8(UNKNOWN).await;
                        return;
                    }
                    let _ = to.accept(carried(stream, is_older), from.ip()).await;
                });
            }
        });
        (server, Door(door))
    }

    /// Has the others reach a node by way of a task, which ends with all connections. Each takes so many bytes a second to
    /// the node.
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
                        loop {
                            let len = from.read(&mut bytes).await?;
                            to.write_all(&bytes[..len]).await?;
                            if len == 0 {
                                return Ok(0);
                            }
                            tokio::time::sleep(Duration::from_millis(20)).await;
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

    /// Has the others reach a node by way of a task, until what is returned is called. From then on
    /// they reach it directly, and nothing passes on the connections that they have. None of these
    /// ends.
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

    /// Has the others reach a node by way of a task, until what is returned is called. From then on
    /// long packets get lost there: a connection that brings one carries nothing more to the node.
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
                    let passing = async {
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
                        end = passing => end,
                        end = tokio::io::copy(&mut answers, &mut back) => end,
                    }
                });
            }
        });
        move || {
            narrow.send_replace(true);
        }
    }

    /// Starts a node that joins the shard of the first one.
    pub async fn join(&self, n: u8, role: Role) -> Node {
        let node = self.start(n, role).await;
        node.group.join(&[name(0)]).await.unwrap();
        node
    }

    /// A shard of one data node, which leads.
    pub async fn one(&self) -> Node {
        let a = self.start(0, Role::Data).await;
        a.begin_shard().await;
        a
    }

    /// A shard of three nodes. The first one leads.
    pub async fn three(&self, third: Role) -> [Node; 3] {
        let a = self.one().await;
        let b = self.join(1, Role::Data).await;
        let c = self.start(2, third).await;
        c.group.join(&[name(1)]).await.unwrap();
        [a, b, c]
    }
}

impl Node {
    /// Begins a shard with this node alone, and waits until it leads.
    pub async fn begin_shard(&self) {
        self.group.initialize().await.unwrap();
        until("the first node leads", LONG, || self.leadership().is_some()).await;
    }
}
