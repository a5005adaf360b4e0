//! Connection identifiers.

/// Identifies a connection within this process. The serial distinguishes connections that reuse an
/// index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId {
    /// Index, reused after close.
    pub index: u32,
    /// Number of earlier connections that used this index.
    pub serial: u32,
}

impl ConnId {
    /// The pseudo-connection on which scripts execute commands.
    pub(crate) const SCRIPT: ConnId = ConnId {
        index: u32::MAX,
        serial: 0,
    };
    /// A placeholder ID for this server's outgoing links to other servers. It is used only to show
    /// those links in `CLIENT LIST`.
    pub(crate) const LINK: ConnId = ConnId {
        index: u32::MAX,
        serial: 1,
    };
}
