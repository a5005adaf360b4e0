//! What a client can choose about its replies, and the form in which its commands are kept.

/// `CLIENT REPLY`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyMode {
    /// Every command is answered.
    On,
    Off,
    /// The next one is not.
    SkipNext,
    /// This one is not.
    Skip,
}

/// `CLIENT DURABILITY`
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DurabilityChoice {
    #[default]
    Server,
    /// Replies wait for nothing.
    Async,
    /// Replies wait for the quorum.
    Quorum,
}

/// A command kept to be executed later.
pub type OwnedArgv = Vec<Box<[u8]>>;
