//! Injects bit rot into a file on a simulated disk.

use crate::disk::{DiskCore, SECTOR, SimDisk};
use crate::plan::{Rot, Target};
use crate::rng::Rng;
use madsim::time::sleep;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// [`Target::Tail`] is within this many bytes of the end of the last record.
const TAIL_BYTES: u64 = 160;
/// Files without a checksum. A node cannot repair them, and may refuse to start.
const UNCHECKED: [&str; 4] = ["node", "shard", "entering", "nodes.conf"];

/// The small files whose loss a node must repair.
const EXPENDABLE: [&str; 3] = ["node", "synced", "identity"];

/// Files whose copy can be missing, and without which a node does not start.
const ESSENTIAL: [&str; 2] = ["identity", "settings"];

/// A corrupted file, with its contents before and after.
pub struct Damaged {
    pub path: PathBuf,
    pub offset: u64,
    intact: Vec<u8>,
    damaged: Vec<u8>,
}

fn target_of(path: &Path) -> Target {
    match path.extension().and_then(|it| it.to_str()) {
        Some("log") => Target::Segment,
        Some("snapshot") => Target::Snapshot,
        _ => Target::SmallFile,
    }
}

fn content(disk: &DiskCore, path: &Path) -> Option<Vec<u8>> {
    disk.read_at(disk.open(path).ok()?, 0, usize::MAX).ok()
}

/// Patches a file from the content `from` to `to`, which must have the same length.
fn change(disk: &mut DiskCore, path: &Path, from: &[u8], to: &[u8]) {
    for (offset, (from, to)) in (0..).zip(from.iter().zip(to)) {
        if from != to {
            disk.corrupt(path, offset, from ^ to);
        }
    }
}

/// Waits until the disk has completed `syncs` more syncs, but for at most a second.
pub async fn after_syncs(disk: &SimDisk, syncs: u64) {
    let count = || disk.core().stats().syncs;
    let (end, since) = (count() + syncs, Instant::now());
    while count() < end && since.elapsed() < Duration::from_secs(1) {
        sleep(Duration::from_millis(1)).await;
    }
}

/// Corrupts a file as `rot` specifies. Returns `None` if the disk has no matching file.
pub fn damage(disk: &mut DiskCore, rot: &Rot) -> Option<Damaged> {
    let mut rng = Rng::new(rot.which);
    let is_tail = rot.target == Target::Tail;
    let kind = if is_tail { Target::Segment } else { rot.target };
    let mut files = disk.files();
    files.retain(|(path, len)| *len > 0 && target_of(path) == kind);
    // These may hold the only copy of a value, so `tiering/rot.rs` damages them later.
    files.retain(|(path, _)| path.extension().is_none_or(|it| it != "segment"));
    if files.is_empty() {
        return None;
    }
    let mut path = &rng.pick(&files).0;
    if is_tail {
        let is_sibling = |(other, _): &&(PathBuf, u64)| other.parent() == path.parent();
        path = &files.iter().rfind(is_sibling)?.0;
    }
    let intact = content(disk, path)?;
    // A stopped node that has lost both copies of a file must be replaced, so leave it one.
    let [original, copy] = ["", "copy"].map(|it| content(disk, &path.with_extension(it)));
    if (copy.is_some() || ESSENTIAL.iter().any(|it| path.ends_with(it))) && original != copy {
        return None;
    }
    // Find the end of the actual data, ignoring the preallocated zeros at the end of a log segment.
    let last = intact.iter().rposition(|byte| *byte != 0)? as u64;
    let offset = match is_tail {
        true => rng.range(last.saturating_sub(TAIL_BYTES), last),
        false => rng.range(0, last),
    };
    // Until a node has opened its log after a power failure, zeros at its end look like a torn write.
    let is_unconfirmed = disk.predates_crash(&path.with_file_name("synced"));
    let mut damaged = intact.clone();
    if rot.deletes && (kind != Target::SmallFile || EXPENDABLE.iter().any(|it| path.ends_with(it)))
    {
        disk.remove(path).ok()?;
    } else if rot.zeroes_sector && !is_unconfirmed {
        let mut sectors = damaged.chunks_mut(SECTOR as usize);
        sectors.nth((offset / SECTOR) as usize)?.fill(0);
    } else {
        damaged[offset as usize] ^= 1 << rng.below(8);
    }
    change(disk, path, &intact, &damaged);
    Some(Damaged {
        path: path.clone(),
        offset,
        intact,
        damaged,
    })
}

impl Damaged {
    /// Returns whether only an operator can repair the file.
    pub fn needs_operator(&self) -> bool {
        let name = self.path.file_name().unwrap_or_default();
        UNCHECKED.iter().any(|it| name == *it)
    }

    /// Restores the file, unless the node has rewritten it.
    pub fn undo(&self, disk: &mut DiskCore) {
        if content(disk, &self.path).as_ref() == Some(&self.damaged) {
            change(disk, &self.path, &self.damaged, &self.intact);
        }
    }
}
