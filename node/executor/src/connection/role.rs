//! Connections that are not ordinary clients: replication links, migration links and monitors.

/// The special purposes of a connection. Only `MONITOR` can be undone: a link stays a link until
/// it is closed.
#[derive(Debug, Default)]
pub(crate) struct Role {
    /// This connection receives the data of a slot migration from the source node. Its commands are
    /// applied like a replication stream, not executed as client requests.
    is_import_link: bool,
    /// This entry represents a slot migration's link to the target in client listings.
    is_export_link: bool,
    /// This entry represents the link to this replica's primary in client listings.
    is_primary: bool,
    /// The client is a replica that receives, or is about to receive, the replication stream.
    is_replica: bool,
    /// Set by `MONITOR`.
    is_monitor: bool,
}

impl Role {
    #[inline]
    pub fn is_import_link(&self) -> bool {
        self.is_import_link
    }

    #[inline]
    pub fn is_export_link(&self) -> bool {
        self.is_export_link
    }

    #[inline]
    pub fn is_primary(&self) -> bool {
        self.is_primary
    }

    #[inline]
    pub fn is_replica(&self) -> bool {
        self.is_replica
    }

    #[inline]
    pub fn is_monitor(&self) -> bool {
        self.is_monitor
    }

    pub fn mark_import_link(&mut self) {
        self.is_import_link = true;
    }

    pub fn mark_export_link(&mut self) {
        self.is_export_link = true;
    }

    pub fn mark_primary(&mut self) {
        self.is_primary = true;
    }

    pub fn mark_replica(&mut self) {
        self.is_replica = true;
    }

    pub fn set_monitor(&mut self, is_monitor: bool) {
        self.is_monitor = is_monitor;
    }
}
