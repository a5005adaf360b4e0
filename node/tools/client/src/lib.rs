//! A blocking RESP client for Holdfast's tools and tests. It also works with Valkey and Redis.
//!
//! A [`Target`] names a server and its credentials, and opens a [`Connection`] over TCP, TLS or a
//! Unix socket. Every wait has a timeout. [`Info`], [`NodeLine`] and [`cluster::Topology`] parse
//! the replies that describe a server.
//!
//! The client never reconnects, retries or follows a redirection: only the caller knows whether a
//! command is safe to send again.

#![forbid(unsafe_code)]

mod address;
pub mod cluster;
mod connection;
mod endpoint;
mod error;
mod info;
pub mod login;
mod nodes;
pub mod options;
mod password_file;
mod race;
mod stream;
mod target;
pub mod tls;

pub use address::{Address, Place};
pub use connection::Connection;
pub use endpoint::Endpoint;
pub use error::{ClientError, error_text};
pub use holdfast_resp::reply::Reply;
pub use info::Info;
pub use nodes::NodeLine;
pub use password_file::PasswordFile;
pub use stream::Stream;
pub use target::Target;
