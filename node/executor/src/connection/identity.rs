//! How a client identifies itself in `CLIENT LIST` and in logs.

use std::collections::BTreeMap;

/// A client's name, library and age.
#[derive(Debug)]
pub(crate) struct Identity {
    /// Set by `CLIENT SETNAME`.
    name: Box<[u8]>,
    renames: u32,
    /// The client library's name and version, set by `CLIENT SETINFO`.
    lib: BTreeMap<&'static str, Box<[u8]>>,
    lib_bytes: usize,
    /// Connection time, in Unix milliseconds.
    created_ms: u64,
}

impl Identity {
    pub fn new(unix_ms: u64) -> Identity {
        Identity {
            name: Box::default(),
            renames: 0,
            lib: BTreeMap::new(),
            lib_bytes: 0,
            created_ms: unix_ms,
        }
    }

    /// The name, which is empty if the client has set none.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    pub fn set_name(&mut self, name: Box<[u8]>) {
        self.name = name;
        self.renames = self.renames.wrapping_add(1);
    }

    /// A number that changes with the name.
    pub fn renames(&self) -> u32 {
        self.renames
    }

    /// The value of `lib-name` or `lib-ver`, which is empty if the client has set none.
    pub fn lib(&self, attribute: &str) -> &[u8] {
        self.lib.get(attribute).map_or(&[], |value| value)
    }

    pub fn set_lib(&mut self, attribute: &'static str, value: Box<[u8]>) {
        self.lib.insert(attribute, value);
        self.lib_bytes = self.lib.values().map(|it| it.len()).sum();
    }

    /// The total length of the names that the client has set.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.name.len() + self.lib_bytes
    }

    /// Whole seconds since the client connected.
    pub fn age_s(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_sub(self.created_ms) / 1000
    }
}
