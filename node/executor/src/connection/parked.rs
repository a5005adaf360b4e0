//! A command that cannot execute yet, and the reason.

use super::OwnedArgv;

/// What a parked command waits for. The command is retried only when that has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wait {
    /// A leader, or the end of a slot's pause or handover.
    Route,
    /// The commit of earlier writes, while writes are throttled.
    Commit,
    /// The release of other clients' replies, which have used up the budget.
    HeldReplies,
    /// The end of a client pause.
    Pause,
    /// The append-only file, which lags or lacks its base.
    AppendOnlyFile,
    /// The end of a suspended script.
    Script,
    /// The end of a short load.
    Load,
    /// A snapshot's copy of a huge value.
    Snapshot,
    /// The read of cold values.
    Fetch,
    /// Spilling, which has fallen behind the writes.
    Spill,
    /// The repair of a damaged cold value.
    Repair,
    /// A search index that is not up to date.
    Index,
    /// An import link's next turn, or the commit of its earlier data.
    Import,
    /// The target of a slot migration, which the writes to its slots have outpaced.
    Export,
    /// Earlier writes that this node has forwarded, and must now execute itself.
    InheritedWrites,
    /// A closed connection's earlier write to the same key.
    Claim,
    /// The retry of earlier writes that have been woken.
    EarlierWrites,
    /// The next primary, after the client was blocked at this one.
    NextPrimary,
    /// The result of the client's query.
    Query,
    /// The LDAP directory's verdict.
    Directory,
    /// A configuration, ACL or certificate file.
    Files,
    /// The latest version of the replicated settings.
    Settings,
    /// The replies to the client's forwarded commands.
    Replies,
    /// The answers of the other nodes.
    Peers,
    /// In a proxy, information from the nodes.
    Feed,
    /// The confirmation of a read at a replica.
    ReadRound,
    /// The time that Sentinel clients get to find the new primary.
    SentinelGrace,
}

impl Wait {
    pub(crate) fn is_for_tiering(self) -> bool {
        matches!(self, Wait::Fetch | Wait::Spill | Wait::Repair)
    }

    /// Whether this is a state of the node, whose clients are woken together (`Core::wake`).
    /// Otherwise the feature that parks a client must wake it (`Core::wake_client`).
    pub(crate) fn is_shared(self) -> bool {
        use Wait::*;
        match self {
            Route | Commit | Pause | AppendOnlyFile | Script | Load | Snapshot | Index | Import
            | Export | InheritedWrites | HeldReplies | Spill | Repair => true,
            EarlierWrites | NextPrimary | Query | Directory | Files | Settings | Replies
            | Peers | Feed | ReadRound | SentinelGrace | Claim | Fetch => false,
        }
    }
}

/// A command that will be retried from the start.
#[derive(Debug)]
pub struct Parked {
    pub(crate) wait: Wait,
    /// The command's number in the order of arrival, which it keeps if it is parked again.
    pub(crate) order: u64,
    pub(crate) argv: OwnedArgv,
}
