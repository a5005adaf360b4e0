//! Tests for the cost of a change: what is written, what is sent, and to which nodes.

mod scale;

use super::Replicator;
use super::file::SettingsFile;
use super::repair::neighbors;
use super::wire::{Channel, Content, Editions, Kind};
use crate::bus::NodeLinks;
use holdfast_executor::mailbox::{Wake, executor_queue};
use holdfast_executor::settings::{Map, Snapshot, State};
use holdfast_ids::NodeId;
use holdfast_raft_log::disk::{Crash, Disk, MemDisk};
use holdfast_raft_log::{RaftServer, Transport};
use holdfast_shard::finalized::Finalized;
use scale::world::{self, World};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};

const PATH: &str = "/raft/settings";

/// Returns the next snapshot. Each word sets a key, or removes it if it starts with `-`.
fn edit(old: &Snapshot, words: &str) -> Arc<Snapshot> {
    let mut state = old.state.clone();
    for word in words.split(' ') {
        let line = format!("{word} {} 0 '' value", old.generation);
        match word.strip_prefix('-') {
            Some(key) => state.map.remove(key.as_bytes()),
            None => state.map.merge(Map::decode(line.lines()).unwrap()),
        }
    }
    Arc::new(old.next(state, Default::default(), Default::default()))
}

fn many() -> Arc<Snapshot> {
    let keys = Vec::from_iter((0..100).map(|it| format!("k{it}")));
    edit(&Snapshot::default(), &keys.join(" "))
}

async fn open(disk: &MemDisk) -> (SettingsFile, State) {
    disk.create_dir_all(Path::new("/raft")).await.unwrap();
    SettingsFile::open(Arc::new(disk.clone()), PATH.into())
        .await
        .unwrap()
}

/// Returns the replicator of a cluster node that has no executor and no logs.
pub(super) async fn replicator() -> Arc<Replicator> {
    Arc::new(Replicator {
        feed: Arc::default(),
        executor: executor_queue(Wake::Channel).0,
        server: RaftServer::new(Arc::new(NodeLinks::default())),
        links: NodeLinks::default(),
        server_nodes: 0,
        file: tokio::sync::Mutex::new(open(&MemDisk::new()).await.0),
        standing: Default::default(),
        progress: Default::default(),
        finalized: Finalized::new(true),
        turn: Arc::default(),
        drafting: Default::default(),
        polled: Default::default(),
    })
}

#[tokio::test]
async fn changes_are_appended_until_the_file_is_too_large() {
    let (disk, mut snapshot) = (MemDisk::new(), many());
    let (mut file, mut replacements, mut text) = (open(&disk).await.0, 0, Vec::new());
    for _ in 0..1200 {
        snapshot = edit(&snapshot, "k1");
        assert!(file.save(snapshot.clone()).await);
        let old = std::mem::replace(&mut text, disk.content(Path::new(PATH)).unwrap());
        replacements += usize::from(!text.starts_with(&old[..old.len().saturating_sub(16)]));
    }
    assert_eq!(replacements, 1);
    assert_eq!(open(&disk).await.1.map, snapshot.state.map);
}

#[tokio::test]
async fn a_crash_during_a_save_leaves_the_old_or_the_new_settings() {
    let old = many();
    for new in [edit(&old, "k1 new"), edit(&old, "-k1")] {
        for seed in 0..96 {
            let disk = MemDisk::new();
            let mut file = open(&disk).await.0;
            assert!(file.save(old.clone()).await);
            disk.power_off_after(seed % 12);
            let is_saved = file.save(new.clone()).await;
            disk.crash(Crash::Torn(seed));
            // A further failure must not cost the only intact copy.
            let mut file = open(&disk).await.0;
            disk.set_capacity(Some(0));
            assert!(!file.save(new.clone()).await);
            let found = open(&disk).await.1.map;
            assert!(found == new.state.map || !is_saved && found == old.state.map);
        }
    }
}

/// A channel, and the other end of its stream.
struct Side(Channel<DuplexStream>, DuplexStream);

impl Side {
    fn knowing(snapshot: &Snapshot) -> Side {
        let ((near, far), mut editions) = (duplex(1 << 16), Editions::default());
        editions.add(&snapshot.edition);
        Side(Channel::new(near, editions), far)
    }

    async fn send(&mut self, snapshot: &Snapshot, content: Content) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(1 << 16);
        self.0
            .send(Kind::Sync, NodeId::default(), snapshot, content)
            .await
            .unwrap();
        self.1.read_buf(&mut bytes).await.unwrap();
        bytes
    }

    async fn receive(&mut self, bytes: &[u8]) -> Option<Map> {
        self.1.write_all(bytes).await.unwrap();
        Some(self.0.receive().await.ok()?.map.map)
    }
}

#[tokio::test]
async fn nodes_send_their_differences_from_a_common_edition() {
    let base = many();
    let (here, there) = (edit(&base, "a -k1"), edit(&base, "b k2"));
    for (known, is_short) in [(&base, true), (&there, false)] {
        let (mut a, mut b) = (Side::knowing(&base), Side::knowing(known));
        b.receive(&a.send(&here, Content::Nothing).await).await;
        let offer = b.send(&there, Content::MapOrDigests).await;
        assert_eq!(a.receive(&offer).await, Some(Map::default()));
        let request = a.send(&here, Content::Map).await;
        assert_eq!(b.receive(&request).await.unwrap(), here.state.map);
        let mut response = b.send(&there, Content::MapOrDigests).await;
        assert_eq!(a.receive(&response).await.unwrap(), there.state.map);
        assert_eq!(
            (request.len() < 200, response.len() < 200),
            (is_short, true)
        );
        // This is the last byte of the digest.
        response[40] ^= 1;
        assert_eq!(a.receive(&response).await, None);
    }
}

#[tokio::test]
async fn the_previous_release_gets_whole_maps() {
    let snapshot = edit(&Snapshot::default(), "k");
    let text = b"\"k\" 0 0 \"\" \"value\"\n";
    let digest = holdfast_engine::sha1::sha1(text);
    let message = [&[1][..], &[0; 20], &digest, &[0, 0, 0, 19], text].concat();
    let mut side = Side::knowing(&snapshot);
    assert_eq!(side.receive(&message).await.unwrap(), snapshot.state.map);
    assert_eq!(side.send(&snapshot, Content::MapOrDigests).await, message);
    assert!(snapshot.matches(&digest));
}

#[test]
fn a_map_reaches_all_nodes_with_few_calls_although_some_fail() {
    for count in [1, 2, 5, 12, 216] {
        let all = BTreeSet::from_iter((0..count).map(|it| NodeId([it; 20])));
        let is_failing = |node: &NodeId| node.0[0] % 3 == 1;
        let mut informed = BTreeSet::from([NodeId([0; 20])]);
        for _ in 0..30 {
            for node in informed.clone().into_iter().filter(|it| !is_failing(it)) {
                let called = neighbors(node, &(&all - &BTreeSet::from([node])), is_failing);
                assert!(called.len() <= 4);
                informed.extend(called);
            }
        }
        assert_eq!(informed, all);
    }
}

#[tokio::test]
async fn asking_for_a_key_does_not_replace_that_of_the_caller() {
    let (replicator, caller) = (replicator().await, world::name(1));
    let world = World::settled(2, world::config);
    replicator.links.on_view(&world.buses[0]);
    let (streams, incoming) = tokio::sync::mpsc::channel(1);
    tokio::spawn(replicator.clone().accept(incoming));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).await;
    let far = Transport::Other(Box::new(listener.accept().await.unwrap().0));
    assert!(streams.send(far).await.is_ok());

    let mut channel = Channel::new(near.unwrap(), Editions::default());
    let hash = "a".repeat(64);
    for (text, expected) in [("", None), (hash.as_str(), Some(hash.as_bytes()))] {
        channel.send_text(Kind::Key, caller, text).await.unwrap();
        assert!(channel.receive().await.unwrap().kind == Kind::Done);
        let offered = replicator.progress().offered_keys.remove(&caller);
        assert_eq!(offered.as_deref(), expected);
    }
}
