//! Shared test support: an application that replicates a list of strings, and helpers for running
//! nodes.
#![allow(dead_code, reason = "each test program uses a part of it")]

#[cfg(not(madsim))]
pub mod cluster;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId, ShardId};
use holdfast_raft_log::disk::{Disk, read_all};
use holdfast_raft_log::{
    Admission, App, Attachment, Committed, Credentials, Dialing, EntryId, Group, GroupConfig,
    Leadership, LeadershipId, Links, Place, RaftServer, Role, SnapshotInfo, SnapshotTask,
    SnapshotWriter,
};

pub const SHARD: ShardId = ShardId([5; 20]);

#[derive(Clone, Default, Debug)]
pub struct List {
    pub attached: Vec<Attachment>,
    pub items: Vec<String>,
    pub last: Option<EntryId>,
    pub installed: usize,
    /// The most entries that were applied in one call.
    pub largest_batch: usize,
    /// While set, applying entries blocks.
    pub is_busy: bool,
    /// While set, loading a snapshot blocks.
    pub is_loading: bool,
    /// While set, writing a snapshot blocks.
    pub is_saving: bool,
    /// While set, entries add no items.
    pub is_discarding: bool,
    /// While set, no snapshot begins, as during a write of many entries.
    pub is_mid_write: bool,
}

#[derive(Clone)]
pub struct ListApp {
    pub list: Arc<Mutex<List>>,
    pub disk: Arc<dyn Disk>,
}

impl ListApp {
    async fn wait_while(&self, is_so: impl Fn(&List) -> bool) {
        while is_so(&self.list.lock().unwrap()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

impl App for ListApp {
    async fn apply(&mut self, entries: Vec<Committed>) -> io::Result<()> {
        self.wait_while(|list| list.is_busy).await;
        let mut list = self.list.lock().unwrap();
        list.largest_batch = list.largest_batch.max(entries.len());
        for entry in entries {
            if let Some(last) = list.last {
                assert_eq!(entry.index, last.index + 1, "consecutive");
            }
            list.last = Some(entry.id());
            if let Some(payload) = entry.payload.filter(|_| !list.is_discarding) {
                list.items
                    .push(String::from_utf8(payload.to_vec()).unwrap());
            }
        }
        Ok(())
    }

    async fn begin_snapshot(&mut self, path: PathBuf) -> io::Result<SnapshotTask> {
        let list = self.list.lock().unwrap().clone();
        if list.is_mid_write {
            return Err(io::Error::other("nothing new to snapshot"));
        }
        let app = self.clone();
        Ok(Box::pin(async move {
            let last = list.last.ok_or_else(|| io::Error::other("empty"))?;
            let mut file = SnapshotWriter::create(&*app.disk, &path).await?;
            app.wait_while(|list| list.is_saving).await;
            file.append(Bytes::from(list.items.join("\n"))).await?;
            file.attach(list.attached);
            file.finish(last).await
        }))
    }

    async fn install_snapshot(&mut self, snapshot: SnapshotInfo) -> io::Result<()> {
        self.wait_while(|list| list.is_loading).await;
        let text = read_all(&*self.disk, &snapshot.path, 1 << 30).await?;
        let text = String::from_utf8(text).unwrap();
        let mut list = self.list.lock().unwrap();
        list.items = text
            .split('\n')
            .filter(|s| !s.is_empty())
            .map(str::to_owned)
            .collect();
        list.last = Some(snapshot.last);
        list.attached = snapshot.attachments();
        list.installed += 1;
        Ok(())
    }
}

pub fn id(n: u8) -> MemberId {
    MemberId([n; 20])
}

pub fn name(n: u8) -> NodeId {
    NodeId([100 + n; 20])
}

pub fn config(n: u8, role: Role) -> GroupConfig {
    let dir = PathBuf::from(format!("/node{n}"));
    GroupConfig::new(SHARD, name(n), id(n), role, dir)
}

/// The address book of a test cluster.
#[derive(Clone, Default)]
pub struct AddressBook {
    places: Arc<Mutex<BTreeMap<NodeId, Place>>>,
    /// Nodes that are listed as belonging to the shard.
    pub known: Arc<Mutex<Vec<NodeId>>>,
    pub preferred: Arc<Mutex<Option<NodeId>>>,
    /// Number of connection attempts.
    pub dials: Arc<AtomicUsize>,
    /// Simulated connection setup latency.
    pub distance: Option<Duration>,
}

impl AddressBook {
    pub fn put(&self, n: u8, addr: SocketAddr) {
        let place = Place {
            host: addr.ip().to_string(),
            port: addr.port(),
        };
        self.places.lock().unwrap().insert(name(n), place);
    }
}

impl Links for AddressBook {
    fn places(&self, node: &NodeId) -> Vec<Place> {
        self.places
            .lock()
            .unwrap()
            .get(node)
            .cloned()
            .into_iter()
            .collect()
    }

    fn nodes_of(&self, _shard: &ShardId) -> Vec<NodeId> {
        self.known.lock().unwrap().clone()
    }

    #[cfg(not(madsim))]
    fn dial(&self, place: Place) -> Dialing {
        self.dials
            .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let distance = self.distance;
        Box::pin(async move {
            if let Some(distance) = distance {
                tokio::time::sleep(distance).await;
            }
            let stream = tokio::net::TcpStream::connect((place.host, place.port)).await?;
            stream.set_nodelay(true)?;
            Ok(holdfast_raft_log::Transport::Tcp(stream))
        })
    }

    #[cfg(madsim)]
    fn dial(&self, _place: Place) -> Dialing {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn is_preferred(&self, node: &NodeId) -> bool {
        *self.preferred.lock().unwrap() == Some(*node)
    }

    fn credentials(&self) -> Credentials {
        Credentials::default()
    }

    fn admission(&self, _user: &str, _from: IpAddr) -> Admission {
        Admission::Open
    }
}

/// A node's listener task.
#[cfg(not(madsim))]
pub struct ListenerTask(pub tokio::task::JoinHandle<()>);

pub struct Node {
    pub group: Group,
    pub server: RaftServer,
    #[cfg(not(madsim))]
    pub door: ListenerTask,
    pub list: Arc<Mutex<List>>,
}

impl Node {
    pub fn items(&self) -> Vec<String> {
        self.list.lock().unwrap().items.clone()
    }

    /// Returns the index after the last applied entry.
    pub fn applied_end(&self) -> u64 {
        self.group.status().applied.map_or(0, |index| index + 1)
    }

    pub fn leadership(&self) -> Option<LeadershipId> {
        match self.group.leadership().get() {
            Leadership::Leader(id) => Some(id),
            Leadership::Follower { .. } => None,
        }
    }

    /// Proposes `text`, and waits until it is applied on this node. Returns whether it was.
    pub async fn write(&self, text: &str) -> bool {
        let Some(leadership) = self.leadership() else {
            return false;
        };
        if self
            .group
            .propose(leadership, Bytes::from(text.to_owned()))
            .is_err()
        {
            return false;
        }
        let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
        while tokio::time::Instant::now() < deadline {
            if self
                .list
                .lock()
                .unwrap()
                .items
                .iter()
                .any(|item| item == text)
            {
                return true;
            }
            if self.leadership() != Some(leadership) {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        false
    }

    /// Writes `count` items, each consisting of its number and `len` bytes of padding.
    pub async fn write_many(&self, count: u32, len: usize) {
        for i in 0..count {
            assert!(self.write(&format!("{i}:{}", "p".repeat(len))).await);
        }
    }

    pub async fn stop(self) {
        #[cfg(not(madsim))]
        {
            self.door.0.abort();
            // The port is free once the task has ended.
            let _ = self.door.0.await;
        }
        self.group.stop().await;
        self.server.stop().await;
    }
}

/// Polls until `is` returns `true`. Panics after `limit`.
pub async fn until(what: &str, limit: Duration, mut is: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + limit;
    while !is() {
        assert!(
            std::time::Instant::now() < deadline,
            "timed out waiting until: {what}"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}
