//! Receipts: the replies of forwarded commands, logged in the same entry as their effects. They let
//! a node whose link to the primary broke learn which commands were committed.
//! `docs/internals/forwarding.md` describes the protocol.
//!
//! The primary collects [`Changes`] for its next entry, and every member applies them to its
//! [`Table`].

mod changes;
#[cfg(test)]
mod models;
mod run;
mod table;
#[cfg(test)]
mod tests;

pub use changes::Changes;
pub(crate) use changes::describe;
pub use run::{Message, Receipt, Run};
pub use table::{TABLE_BYTES_MAX, Table};

/// Identifies one forwarding link during one leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TicketId {
    /// The last log entry that the primary had applied when it issued the ticket.
    pub index: u64,
    pub nonce: u64,
}

/// Identifies a forwarding session in the shard's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SessionId {
    pub ticket: TicketId,
    pub number: u64,
}

/// Encoded receipts are corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid receipts")]
pub struct Malformed;

/// Appends a number in LEB128.
#[inline]
pub fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_number(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Appends a length and that many bytes.
#[inline]
fn put_sized(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn take_sized<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_number(rest)?).ok()?;
    rest.split_off(..len)
}
