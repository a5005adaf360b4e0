//! The encoding of this crate's types, in logs, snapshots and commands.
//!
//! ```text
//! message       u8 version | value
//! integer       little-endian
//! option        u8 0, or u8 1 | value
//! list, string  u32 n | n × item
//! struct        the fields, in the order below
//! enum          u8 tag | the fields
//! ```

use crate::{Action, Change, Key, Pairing, Problem, ProblemKind, Progress, Report, Role, Terms};
use holdfast_feed::{Malformed, Position, Tag};
use holdfast_ids::{ShardId, SlotRanges};

const VERSION: u8 = 1;
/// Sufficient for thousands of pairs, and smaller than a log entry.
const MESSAGE_BYTES_MAX: usize = 256 << 10;

pub trait Wire: Sized {
    fn put(&self, out: &mut Vec<u8>);

    /// Consumes a value from the front of `input`.
    fn parse_from(input: &mut &[u8]) -> Option<Self>;

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        self.put(&mut out);
        out
    }

    /// Ignores trailing bytes, so that a later release can append optional fields.
    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let input = bytes
            .strip_prefix(&[VERSION])
            .filter(|it| it.len() < MESSAGE_BYTES_MAX);
        input
            .and_then(|mut it| Self::parse_from(&mut it))
            .ok_or(Malformed("standby message"))
    }
}

impl<const N: usize> Wire for [u8; N] {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend(self);
    }

    fn parse_from(input: &mut &[u8]) -> Option<Self> {
        input.split_off(..N)?.try_into().ok()
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|it| it.put(out));
    }

    fn parse_from(input: &mut &[u8]) -> Option<Self> {
        match bool::parse_from(input)? {
            true => T::parse_from(input).map(Some),
            false => Some(None),
        }
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u32).put(out);
        self.iter().for_each(|it| it.put(out));
    }

    fn parse_from(input: &mut &[u8]) -> Option<Self> {
        (0..u32::parse_from(input)?)
            .map(|_| T::parse_from(input))
            .collect()
    }
}

impl<T: Wire> Wire for (T, T) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn parse_from(input: &mut &[u8]) -> Option<Self> {
        Some((T::parse_from(input)?, T::parse_from(input)?))
    }
}

/// Encodes a type as another one, given the conversions in both directions.
macro_rules! converted {
    ($($type:ty as $other:ty: |$it:ident| $to:expr, $from:expr;)*) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Vec<u8>) {
                let $it = self;
                <$other>::put(&$to, out);
            }

            fn parse_from(input: &mut &[u8]) -> Option<Self> {
                let $it = <$other>::parse_from(input)?;
                $from
            }
        }
    )*};
}

macro_rules! structs {
    ($($type:ident { $($field:ident),* })*) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn parse_from(input: &mut &[u8]) -> Option<Self> {
                Some($type { $($field: Wire::parse_from(input)?),* })
            }
        }
    )*};
}

macro_rules! enums {
    ($($type:ident {
        $($tag:literal $variant:ident $(($inner:ident))? $({ $($field:ident),* })?),*
    })*) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Vec<u8>) {
                match self {$(
                    Self::$variant $(($inner))? $({ $($field),* })? => {
                        out.push($tag);
                        $($inner.put(out);)?
                        $($($field.put(out);)*)?
                    }
                )*}
            }

            fn parse_from(input: &mut &[u8]) -> Option<Self> {
                match u8::parse_from(input)? {
                    $($tag => {
                        $(let $inner = Wire::parse_from(input)?;)?
                        $($(let $field = Wire::parse_from(input)?;)*)?
                        Some(Self::$variant $(($inner))? $({ $($field),* })?)
                    })*
                    _ => None,
                }
            }
        }
    )*};
}

converted! {
    u8 as [u8; 1]: |it| [*it], Some(it[0]);
    u16 as [u8; 2]: |it| it.to_le_bytes(), Some(u16::from_le_bytes(it));
    u32 as [u8; 4]: |it| it.to_le_bytes(), Some(u32::from_le_bytes(it));
    u64 as [u8; 8]: |it| it.to_le_bytes(), Some(u64::from_le_bytes(it));
    bool as u8: |it| u8::from(*it), (it < 2).then_some(it == 1);
    String as Vec<u8>: |it| it.clone().into_bytes(), String::from_utf8(it).ok();
    ShardId as [u8; 20]: |it| it.0, Some(ShardId(it));
    Tag as u32: |it| it.0, Some(Tag(it));
    SlotRanges as Vec<(u16, u16)>: |it| it.ranges().to_vec(),
        SlotRanges::new(&it).ok().or(it.is_empty().then(SlotRanges::default));
}

structs! {
    Position { shard, index, tag, place }
    Key { id, secret }
    Terms { key, pairs, seeds, is_tls }
    Pairing { id, generation, copy, role, stopped, peer, terms, learned, admitted }
    Change { id, generation, action }
    Problem { kind, text }
    Report {
        shard, is_leader, pairing, applied, lag_ms, problem, has_open_moves, slots, has_data,
        is_resetting, is_finalized, is_replicating, settings_digest, addresses, script_flush
    }
}

enums! {
    Progress { 0 Empty, 1 Copying, 2 At { position, complete_ms } }
    Role {
        0 Source { is_copied, since, fork }, 1 Demoted { index, time_ms }, 2 Mirror(progress),
        3 Fenced { fork, by }
    }
    Action {
        0 Pair { generation, copy, terms }, 1 Reset { generation, copy, terms, slots, replace },
        2 Copy, 3 Copied, 4 Update { terms }, 5 Learn { addresses }, 6 Demote, 7 Promote { index },
        8 Follow { generation, since }, 9 Refuse, 10 Resume, 11 Stop { generation }, 12 Force,
        13 Fence { fork, by }, 14 Remove, 15 Admit { terms }, 16 Retire { kept },
        17 FenceDemoted { fork, by }
    }
    ProblemKind {
        0 Unreachable, 1 Tls, 2 Rejected, 3 Gap, 4 Full, 5 Apply, 6 Settings, 7 TwoSources
    }
}
