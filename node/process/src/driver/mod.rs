//! The drivers: what moves bytes between sockets and the executor, and knows the time.

mod io_thread;
mod links;
pub mod listeners;
pub mod mio;
mod remote;
mod stream;
mod wire;

use holdfast_control::clock::Clock;
