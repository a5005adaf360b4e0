//! Listening sockets and TLS, for client connections and for links between nodes.

pub mod listen;
pub mod tls;
