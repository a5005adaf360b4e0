//! Listening sockets, DNS and TLS, for client connections and for links between nodes.

pub mod listen;
#[cfg(not(madsim))]
pub mod names;
pub mod tls;
