//! Why a request fails, and why bytes cannot be decoded.

/// Bytes or text that do not have the expected format. The field names what was expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {0}")]
pub struct Malformed(pub &'static str);

/// The failure of a request. It is displayed as the RESP error: a code and an explanation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FeedError {
    /// This node no longer has the entries after the position.
    #[error("LOGTRIMMED {0}")]
    TooOld(String),
    /// The position belongs to another shard, or to this shard before it was rebuilt.
    #[error("LOGHISTORY {0}")]
    OtherHistory(String),
    /// The same request may succeed later, or at the shard's primary.
    #[error("TRYAGAIN {0}")]
    TryAgain(String),
    /// This node is not a data node of a durable shard.
    #[error("NOLOG {0}")]
    NoLog(String),
    /// The snapshot is no longer pinned.
    #[error("NOSNAPSHOT {0}")]
    NoSnapshot(String),
    /// Any other failure, such as a syntax error or a disk error.
    #[error("ERR {0}")]
    Other(String),
}

impl FeedError {
    /// Classifies a RESP error, given without its leading `-`.
    pub fn parse(text: &str) -> FeedError {
        let (code, why) = text.split_once(' ').unwrap_or((text, ""));
        match code {
            "LOGTRIMMED" => FeedError::TooOld(why.into()),
            "LOGHISTORY" => FeedError::OtherHistory(why.into()),
            "TRYAGAIN" | "LOADING" | "BUSY" | "CLUSTERDOWN" => FeedError::TryAgain(why.into()),
            "NOLOG" => FeedError::NoLog(why.into()),
            "NOSNAPSHOT" => FeedError::NoSnapshot(why.into()),
            "ERR" => FeedError::Other(why.into()),
            _ => FeedError::Other(text.into()),
        }
    }
}
