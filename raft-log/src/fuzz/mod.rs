//! Exposes this crate's parsers to the `member` and `log` fuzz targets. Each function panics if its
//! input reveals a bug, and has a companion that generates valid inputs.

mod links;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt;
use holdfast_ids::{MemberId, ShardId};
use holdfast_proto::Message;

use crate::disk::MemDisk;
use crate::raft::{Entry, Membership, Payload, SnapshotMeta, StoredMembership, log_id, normal};
use crate::snapshots::{Snapshots, header_of, meta_from_header};
use crate::types::Member;

pub use crate::log::fuzz::{segment_seeds, segments};
pub use links::{append_seeds, appends, handshake_seeds, handshakes, records};

pub(crate) const ME: MemberId = MemberId([1; 20]);
pub(crate) const SHARD: ShardId = ShardId([2; 20]);

pub(crate) fn finish<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("all input is in memory")
}

fn membership() -> Membership {
    let members = BTreeMap::from([(ME, Member::default())]);
    Membership::new(vec![BTreeSet::from([ME])], members).unwrap()
}

/// One entry of each kind.
pub(crate) fn entries() -> impl Iterator<Item = Entry> {
    let payloads = [
        Payload::Membership(membership()),
        Payload::Blank,
        normal("effects".into()),
    ];
    (0..).zip(payloads).map(|(index, payload)| Entry {
        id: log_id(1, ME, index),
        payload,
    })
}

/// Opens a snapshot directory whose `current` file has this content and a valid checksum.
pub fn snapshot_header(data: &[u8]) {
    if let Some(meta) = open_snapshot(data) {
        assert_eq!(meta_from_header(&header_of(&meta)), Ok(meta));
    }
}

fn open_snapshot(header: &[u8]) -> Option<SnapshotMeta> {
    let disk = MemDisk::new();
    let sealed = [header, &crc32c::crc32c(header).to_le_bytes()].concat();
    disk.set_content(Path::new("/log/snapshots/current"), sealed);
    disk.set_content(Path::new("/log/snapshots/1.snapshot"), Vec::new());
    let snapshots = finish(Snapshots::open(Arc::new(disk), Path::new("/log")));
    Some(snapshots.ok()?.current()?.meta)
}

pub fn snapshot_seeds() -> Vec<Vec<u8>> {
    let id = Some(log_id(1, ME, 2));
    let mut header = header_of(&SnapshotMeta {
        last_log_id: id,
        last_membership: StoredMembership::new(id, membership()),
    });
    header.snapshot_id = "1.snapshot".into();
    assert!(open_snapshot(&header.encode_to_vec()).is_some());
    vec![header.encode_to_vec()]
}
