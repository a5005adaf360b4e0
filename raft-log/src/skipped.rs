//! Entries that one node cannot apply, left out on an operator's word: offline, on the stopped node's directory.
//!
//! The log knows nothing of what an entry means. It only keeps the list beside itself, so that the two live and die
//! together; whoever applies entries reads it at the start ([`Skipped::read`]).

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::Disk;
use crate::error::StartError;
use crate::log::Offline;
use crate::raft::Entry;
use crate::sealed;
use crate::types::Committed;

pub const FILE: &str = "skipped";
const FILE_MAX: u64 = 1 << 20;
const TITLE: &str = "holdfast-skipped 1";

/// Indexes of entries that are left out on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Skipped(pub BTreeSet<u64>);

impl Skipped {
    /// Reads the list beside the log in `dir`; most have none.
    ///
    /// # Errors
    /// The disk's, and a damaged list.
    pub async fn read(disk: &dyn Disk, dir: &Path) -> Result<Skipped, StartError> {
        let path = dir.join(FILE);
        if !sealed::exists(disk, &path).await? {
            return Ok(Skipped::default());
        }
        let text = sealed::read(disk, &path, FILE_MAX).await?;
        parse(&text).map_err(|what| StartError::Corrupt {
            file: path,
            offset: 0,
            what: what.into(),
        })
    }

    /// Writes the list, durably. The node must be stopped.
    ///
    /// # Errors
    /// The disk's.
    pub async fn write(&self, disk: &dyn Disk, dir: &Path) -> std::io::Result<()> {
        let lines: String = self.0.iter().map(|n| format!("entry {n}\n")).collect();
        let text = sealed::seal(TITLE, &lines);
        sealed::replace(disk, &dir.join(FILE), Bytes::from(text)).await
    }
}

fn parse(text: &[u8]) -> Result<Skipped, &'static str> {
    let lines = sealed::open(TITLE, text)?;
    let entry = |line: &str| line.strip_prefix("entry ").and_then(|n| n.parse().ok());
    lines
        .map(|line| entry(line).ok_or("not an entry's index"))
        .collect::<Result<_, _>>()
        .map(Skipped)
}

/// An entry of a stopped node's log, committed or not. `None` if the log has none of that index: it ends before it, or was cut behind it.
///
/// # Errors
/// There is no log, it is in use, or it is damaged.
pub async fn read_entry(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    index: u64,
) -> Result<Option<Committed>, StartError> {
    let log = Offline::open(disk, dir).await?;
    let found = log.read(index, index).await?;
    Ok(found.first().map(shown))
}

/// An entry as others see it.
pub(crate) fn shown(entry: &Entry) -> Committed {
    Committed {
        index: entry.id.index,
        term: entry.id.leader_id.term,
        leader: entry.id.leader_id.node_id,
        payload: entry.data().cloned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Crash, MemDisk};

    #[test]
    fn the_list_comes_back() {
        let text = sealed::seal(TITLE, "entry 7\nentry 12\n");
        assert_eq!(parse(text.as_bytes()), Ok(Skipped(BTreeSet::from([7, 12]))));
        assert!(parse(b"entry 7\n").is_err());
        assert!(parse(sealed::seal(TITLE, "entry x\n").as_bytes()).is_err());
    }

    /// The node would stop again at the entry that it cannot apply.
    #[tokio::test]
    async fn the_list_outlives_a_power_failure() {
        let (disk, dir) = (MemDisk::new(), Path::new("/group"));
        disk.create_dir_all(dir).await.unwrap();
        let none = Skipped::read(&disk, dir).await.unwrap();
        assert_eq!(none, Skipped::default());
        let list = Skipped(BTreeSet::from([7, 12]));
        list.write(&disk, dir).await.unwrap();
        disk.crash(Crash::LoseUnsynced);
        assert_eq!(Skipped::read(&disk, dir).await.unwrap(), list);
    }
}
