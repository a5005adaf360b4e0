//! Entry metadata: the snapshot version and the access data.

use super::Entry;

impl Entry {
    /// Returns the epoch of the last snapshot that captured this value. Exact as long as the
    /// current `epoch` is at most 65,535 ahead of it.
    #[inline]
    pub fn version(&self, epoch: u32) -> u32 {
        let behind = (epoch as u16).wrapping_sub(u16::from_le_bytes(self.head().version));
        epoch.wrapping_sub(u32::from(behind))
    }

    /// Returns whether the snapshot of `epoch`, the latest one, has already captured the value.
    #[inline]
    pub fn is_at(&self, epoch: u32) -> bool {
        self.head().version == (epoch as u16).to_le_bytes()
    }

    #[inline]
    pub fn set_version(&mut self, version: u32) {
        self.head_mut().version = (version as u16).to_le_bytes();
    }

    /// Returns the 24 bits of access data, which the eviction policy interprets.
    #[inline]
    pub fn access(&self) -> u32 {
        let [a, b, c] = self.head().access;
        u32::from_le_bytes([a, b, c, 0])
    }

    /// Stores the low 24 bits of `access` as the access data.
    #[inline]
    pub fn set_access(&mut self, access: u32) {
        let [a, b, c, _] = access.to_le_bytes();
        self.head_mut().access = [a, b, c];
    }

    #[inline]
    pub fn touch(&mut self, now_ms: u64) {
        self.set_access((now_ms / 1000) as u32);
    }

    /// Returns the seconds since the last access. Wraps after about half a year.
    pub fn idle_s(&self, now_ms: u64) -> u32 {
        ((now_ms / 1000) as u32).wrapping_sub(self.access()) & 0x00ff_ffff
    }
}
