//! The error type of the client.

use std::io;

/// Why a command has no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The connection failed, or the wait was over; what the system says.
    #[error("{0}")]
    Io(String),
    /// The node answered with an error.
    #[error("{0}")]
    Refused(String),
    /// The node sent something else than was asked for.
    #[error("an answer that makes no sense: {0}")]
    Garbled(String),
}

impl From<io::Error> for ClientError {
    fn from(error: io::Error) -> ClientError {
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                ClientError::Io("no answer in time".into())
            }
            _ => ClientError::Io(format!("the connection failed: {error}")),
        }
    }
}
