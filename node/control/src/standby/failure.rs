//! Why a step of the link failed, and how that is reported.

use holdfast_executor::mailbox::ExecutorGone;
use holdfast_executor::standby::mirror::MirrorError;
use holdfast_feed::{FeedError, Malformed};
use holdfast_standby::{Problem, ProblemKind};
use std::fmt::Display;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Unreachable(String),
    #[error("TLS: {0}")]
    Tls(String),
    #[error("{0}")]
    Rejected(String),
    /// An error reply, after which the connection is still usable.
    #[error(transparent)]
    Reply(#[from] FeedError),
    #[error("{0}")]
    Mirror(MirrorError),
}

impl Failure {
    /// Returns a failure at this site, which a retry may resolve.
    pub fn other(why: impl Display) -> Failure {
        MirrorError::Failed(why.to_string()).into()
    }

    /// Returns `None` if the step only has to start again.
    pub fn kind(&self) -> Option<ProblemKind> {
        Some(match self {
            Failure::Reply(FeedError::TooOld(_) | FeedError::OtherHistory(_)) => ProblemKind::Gap,
            Failure::Unreachable(_) | Failure::Reply(_) => ProblemKind::Unreachable,
            Failure::Tls(_) => ProblemKind::Tls,
            Failure::Rejected(_) => ProblemKind::Rejected,
            Failure::Mirror(MirrorError::Ended) => return None,
            Failure::Mirror(MirrorError::Memory) => ProblemKind::Full,
            Failure::Mirror(MirrorError::Failed(_) | MirrorError::Diverged(_)) => {
                ProblemKind::Apply
            }
        })
    }

    /// Describes a failure of the link to `address`.
    pub fn problem(&self, address: &str) -> Option<Problem> {
        let text = match self {
            Failure::Mirror(_) => self.to_string(),
            _ => format!("{address}: {self}"),
        };
        Some(Problem {
            kind: self.kind()?,
            text: text.replace(char::is_control, " "),
        })
    }
}

impl From<MirrorError> for Failure {
    fn from(error: MirrorError) -> Failure {
        Failure::Mirror(error)
    }
}

impl From<ExecutorGone> for Failure {
    fn from(_: ExecutorGone) -> Failure {
        MirrorError::Ended.into()
    }
}

impl From<Malformed> for Failure {
    fn from(error: Malformed) -> Failure {
        Failure::Unreachable(error.to_string())
    }
}
