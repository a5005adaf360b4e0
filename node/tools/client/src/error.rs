//! The error type of the client.

use std::io;

/// The reason why a command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The connection failed or timed out. Holds the error message.
    #[error("{0}")]
    Io(String),
    /// The node answered with an error.
    #[error("{0}")]
    Refused(String),
    /// The reply was malformed or of an unexpected type.
    #[error("unexpected reply: {0}")]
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
