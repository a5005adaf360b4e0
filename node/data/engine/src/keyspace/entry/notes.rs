//! What an entry notes beside its value: the last snapshot that has it, and the last access.

use super::Entry;

impl Entry {
    /// The snapshot that has seen this value last. Exact while `epoch`, the present one, is at most 65,535 ahead of it.
    #[inline]
    pub fn version(&self, epoch: u32) -> u32 {
        let behind = (epoch as u16).wrapping_sub(u16::from_le_bytes(self.head().version));
        epoch.wrapping_sub(u32::from(behind))
    }

    /// Whether the latest snapshot has the value.
    #[inline]
    pub fn is_at(&self, epoch: u32) -> bool {
        self.head().version == (epoch as u16).to_le_bytes()
    }

    #[inline]
    pub fn set_version(&mut self, version: u32) {
        self.head_mut().version = (version as u16).to_le_bytes();
    }

    /// What is noted of accesses: 24 bits, whose meaning is the engine's.
    #[inline]
    pub fn access(&self) -> u32 {
        let [a, b, c] = self.head().access;
        u32::from_le_bytes([a, b, c, 0])
    }

    /// Sets the low 24 bits as the note of accesses.
    #[inline]
    pub fn set_access(&mut self, access: u32) {
        let [a, b, c, _] = access.to_le_bytes();
        self.head_mut().access = [a, b, c];
    }

    #[inline]
    pub fn touch(&mut self, now_ms: u64) {
        self.set_access((now_ms / 1000) as u32);
    }

    /// Seconds since the last access; right for up to half a year.
    pub fn idle_s(&self, now_ms: u64) -> u32 {
        ((now_ms / 1000) as u32).wrapping_sub(self.access()) & 0x00ff_ffff
    }
}
