//! The drivers, which move bytes between sockets and the executor and supply the current time.

mod alarm;
mod catch_up;
mod hang_ups;
mod io_thread;
mod links;
pub mod listeners;
pub mod mio;
mod remote;
mod stream;
mod wire;
mod yielding;

use holdfast_control::clock::Clock;
