//! The log's use of disk space.

use super::LogStore;

impl LogStore {
    /// Returns the total size of all segments in bytes.
    pub fn bytes(&self) -> u64 {
        self.shared
            .lock()
            .segments
            .values()
            .map(|segment| segment.len)
            .sum()
    }

    /// Returns the index up to which to purge so that about `bytes` of the durable entries up to
    /// `upto` remain.
    pub fn purge_point_retaining(&self, upto: u64, bytes: u64) -> Option<u64> {
        self.shared.lock().index.purge_point_retaining(upto, bytes)
    }

    /// Returns the approximate size of the durable entries after `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.shared.lock().index.bytes_after(index)
    }

    /// Returns the free space on the log's disk, or 0 if it is unknown.
    pub async fn free_bytes(&self) -> u64 {
        let newest = self.shared.lock().segments.values().next_back().cloned();
        match newest.filter(|_| !self.is_full()) {
            Some(segment) => segment.file.room().await.ok().flatten().unwrap_or(0),
            None => 0,
        }
    }

    /// Returns the bytes in use on the log's disk, and how many of them this process is freeing.
    /// Both are 0 if unknown.
    pub async fn disk_used(&self) -> (u64, u64) {
        let newest = self.shared.lock().segments.values().next_back().cloned();
        match newest {
            Some(segment) => segment.file.disk_used().await.unwrap_or_default(),
            None => (0, 0),
        }
    }
}
