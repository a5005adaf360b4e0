//! The name of a connection.

/// Names a connection of this process; the serial tells later users of an index apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId {
    /// Index, reused after close.
    pub index: u32,
    /// How often the index had been used before.
    pub serial: u32,
}

impl ConnId {
    /// No client's: what scripts execute commands with.
    pub(crate) const SCRIPT: ConnId = ConnId {
        index: u32::MAX,
        serial: 0,
    };
    /// No client's either: a link of this server's own to another one, which is merely shown.
    pub(crate) const LINK: ConnId = ConnId {
        index: u32::MAX,
        serial: 1,
    };
}
