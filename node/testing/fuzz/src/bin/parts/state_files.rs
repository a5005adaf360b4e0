//! The small checksummed files of a node. The input gets a valid title and checksum.

#[allow(dead_code, reason = "no bus runs")]
#[path = "../../../../../control/src/bus/guard/state.rs"]
mod bus;

use crate::harness::{Seeds, finish};
use holdfast_executor::settings;
use holdfast_ids::{MemberId, NodeId, ShardId};
use holdfast_raft_log::disk::MemDisk;
use holdfast_raft_log::{
    Admission, Credentials, Dialing, Group, GroupConfig, Links, NoApp, Place, RaftServer, Role,
    Skipped, checksummed, has_met_others, hash_secret, identity_of,
};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

const SHARD: ShardId = ShardId([2; 20]);

/// Each file's name, and valid lines in which `ID` and `KEY` stand for hexadecimal digits.
const FILES: &[(&str, &str)] = &[
    ("identity", "node ID\nshard ID\nrole data\nsegment 1\n"),
    ("lives", "own 1\npast 2\nID 1 2 3 4\n"),
    ("secret", "KEY\nKEY\n"),
    ("skipped", "entry 1\n"),
    ("promises", "400\n"),
    ("excluded", "node ID\n"),
    ("ended", "1\n"),
    ("damaged", "what a\nvote 1 ID\nlast 1 ID 2\n"),
    ("bus", "KEY closed\nID guest\nID KEY\n"),
    (
        "settings",
        "KEY\n\"local user a\" 7 0 \"\"\n\n\"user b\" 8 1 \"1 2\" on 50\n",
    ),
];

struct NoPeers;

impl Links for NoPeers {
    fn places(&self, _: &NodeId) -> Vec<Place> {
        Vec::new()
    }

    fn nodes_of(&self, _: &ShardId) -> Vec<NodeId> {
        Vec::new()
    }

    fn dial(&self, _: Place) -> Dialing {
        unreachable!("no node has an address")
    }

    fn credentials(&self) -> Credentials {
        Credentials::default()
    }

    fn admission(&self, _: &str, _: IpAddr) -> Admission {
        Admission::Open
    }
}

/// Reads the files that have no public reader.
fn member_starts(disk: MemDisk, dir: &Path) -> bool {
    let id = [1; 20];
    let config = GroupConfig::new(SHARD, NodeId(id), MemberId(id), Role::Data, dir.into());
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().build().unwrap().block_on(async {
        let server = RaftServer::new(Arc::new(NoPeers));
        let started = Group::start(config, Arc::new(disk), NoApp, &server).await;
        if let Ok(group) = &started {
            group.stop().await;
        }
        started.is_ok()
    })
}

fn is_accepted(name: &str, lines: &str) -> bool {
    let title = format!("holdfast-{} 1", name.replace("identity", "raft-log"));
    let text = checksummed::seal(&title, lines);
    let (disk, dir) = (MemDisk::new(), Path::new("/log"));
    disk.set_content(&dir.join(name), text.clone().into());
    match name {
        "identity" => finish(identity_of(&disk, dir)).is_ok(),
        "lives" => finish(has_met_others(&disk, dir)).unwrap(),
        "secret" => finish(hash_secret(&disk, dir, SHARD)).is_ok(),
        "skipped" => finish(Skipped::read(&disk, dir)).is_ok(),
        "bus" => bus::State::decode(text.as_bytes()).is_some(),
        "settings" => settings::State::decode(lines.lines()).is_some(),
        _ => member_starts(disk, dir),
    }
}

/// The first byte selects the file.
pub fn file(data: &[u8]) {
    if let [selector, lines @ ..] = data {
        let (name, _) = FILES[usize::from(*selector) % FILES.len()];
        is_accepted(name, &String::from_utf8_lossy(lines));
    }
}

pub fn seeds() -> Seeds {
    let seed = |(selector, (name, lines)): (u8, &(&str, &str))| {
        let lines = lines.replace("ID", &"a".repeat(40));
        let lines = lines.replace("KEY", &"b".repeat(64));
        assert!(is_accepted(name, &lines), "{name}");
        // A member also starts with an unreadable record of damage.
        assert_eq!(is_accepted(name, "?\n?\n"), *name == "damaged", "{name}");
        [&[selector], lines.as_bytes()].concat()
    };
    (0..).zip(FILES).map(seed).collect()
}
