//! A snapshot's list of attachments, and its encoding.

use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use super::{Attachment, Attachments, File};

const ENCODED_BYTES: usize = 28;
/// Two lists of this length fit into a message.
const COUNT_MAX: usize = 1 << 20;
const _: () = assert!(2 * List::ENCODED_MAX < crate::net::MESSAGE_MAX);
/// Far above any real length, and low enough that sums cannot overflow.
const LEN_MAX: u64 = 1 << 40;

/// Identifies an attachment and its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttachmentMeta {
    pub id: u128,
    pub len: u64,
    /// CRC-32C of the file as it was written.
    pub checksum: u32,
}

impl AttachmentMeta {
    /// Encodes a list that is sorted by ID.
    pub fn encode_all(all: impl IntoIterator<Item = AttachmentMeta>) -> Bytes {
        let mut data = Vec::new();
        for meta in all {
            data.put_u128_le(meta.id);
            data.put_u64_le(meta.len);
            data.put_u32_le(meta.checksum);
        }
        data.into()
    }

    /// The inverse of [`AttachmentMeta::encode_all`].
    ///
    /// # Errors
    /// Fails if the list is malformed.
    pub fn decode_all(data: &[u8]) -> Result<Vec<AttachmentMeta>, &'static str> {
        let decode = |mut one: &[u8]| AttachmentMeta {
            id: one.get_u128_le(),
            len: one.get_u64_le(),
            checksum: one.get_u32_le(),
        };
        let all: Vec<_> = data
            .as_chunks::<ENCODED_BYTES>()
            .0
            .iter()
            .take(COUNT_MAX)
            .map(|one| decode(one))
            .collect();
        let is_valid = all.len() * ENCODED_BYTES == data.len()
            && all.is_sorted_by(|a, b| a.id < b.id)
            && all.iter().all(|it| it.len <= LEN_MAX);
        is_valid
            .then_some(all)
            .ok_or("a malformed list of segments")
    }
}

/// Keeps files on disk without counting as their user.
#[derive(Debug, Default)]
pub(crate) struct List {
    /// Sorted by ID.
    files: Vec<Arc<File>>,
    bytes: u64,
    /// Whether the snapshot also refers to data that no file has.
    pub is_incomplete: bool,
}

impl List {
    pub const ENCODED_MAX: usize = COUNT_MAX * ENCODED_BYTES;

    pub fn files(&self) -> &[Arc<File>] {
        &self.files
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn damaged(&self) -> impl Iterator<Item = AttachmentMeta> {
        self.files
            .iter()
            .filter(|it| it.is_damaged())
            .map(|it| it.meta)
    }

    pub fn find(&self, id: u128) -> Option<&Arc<File>> {
        let at = self.files.binary_search_by_key(&id, |it| it.meta.id).ok()?;
        self.files.get(at)
    }

    pub fn encoded_len(&self) -> u64 {
        (self.files.len() * ENCODED_BYTES) as u64
    }

    pub fn encode(&self) -> Bytes {
        AttachmentMeta::encode_all(self.files.iter().map(|it| it.meta))
    }

    /// Fails unless a snapshot of the group that owns `home` can have this list.
    pub fn check(&self, home: &Attachments) -> io::Result<()> {
        if self.files.len() > COUNT_MAX {
            return Err(io::Error::other(format!(
                "it has more than {COUNT_MAX} segments"
            )));
        }
        match self.files.iter().all(|it| it.home.is_same(home)) {
            true => Ok(()),
            false => Err(io::Error::other("it refers to segments of another log")),
        }
    }
}

impl FromIterator<Arc<File>> for List {
    fn from_iter<I: IntoIterator<Item = Arc<File>>>(files: I) -> List {
        let mut files = Vec::from_iter(files);
        files.sort_unstable_by_key(|it| it.meta.id);
        files.dedup_by_key(|it| it.meta.id);
        let bytes = files.iter().map(|it| it.meta.len).sum();
        List {
            files,
            bytes,
            is_incomplete: false,
        }
    }
}

impl From<&[Attachment]> for List {
    fn from(attachments: &[Attachment]) -> List {
        attachments.iter().map(|it| it.0.clone()).collect()
    }
}
