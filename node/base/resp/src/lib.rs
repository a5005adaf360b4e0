//! Parsing and serialization of RESP2, RESP3 and inline commands, on byte buffers.
//!
//! - [`RequestParser`] finds the next command in a client's query buffer. It returns the arguments
//!   as spans of that buffer without copying, and resumes on new input without rescanning.
//! - [`mod@write`] appends replies to a `Vec<u8>`, and [`ReplyWriter`] does so within limits.
//! - [`quoting`] splits and quotes the arguments of a line of text.
//! - [`reply`] parses replies on outgoing connections.
//! - [`skip`] finds reply boundaries, for forwarding replies without parsing them.
//!
//! This crate performs no I/O and never allocates for an argument before its bytes have arrived.

#![forbid(unsafe_code)]

mod bounded;
pub mod number;
pub mod quoting;
pub mod reply;
mod request;
pub mod skip;
pub mod write;

pub use bounded::{Memory, ReplyWriter, UNCHECKED_BYTES};
pub use number::{format_double, format_i64, parse_i64};
pub use request::{INLINE_MAX_BYTES, Limits, Parse, ProtocolError, RequestParser};

/// The protocol version that a connection selected with `HELLO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Proto {
    /// RESP2, the default until the client sends `HELLO 3`.
    #[default]
    Resp2,
    /// RESP3.
    Resp3,
}
