//! The extensions of `PING`, `PONG` and `MEET`.
//!
//! ```text
//! 0  u32  length   includes this header; a multiple of 8
//! 4  u16  type
//! 6  u16  reserved
//! 8  …    data     strings are NUL-terminated; zero-padded to a multiple of 8
//! ```
//!
//! `SLOT_CLAIMS` is a list of `{ u16 first | u16 last | u64 taken | 20 B by | u32 moves | 20 B
//! owner }`. The layout of `OWNED_SLOTS` is in `owned.rs`.
//!
//! Valkey uses types 0 to 8, and Holdfast's start at 0x4846 ("HF"). Valkey (both 8.0 and 9.1) skips
//! an unknown type but logs a warning, so Holdfast's extensions are sent only to Holdfast nodes;
//! see [`super::HOLDFAST_MARK`].

use super::{DropReason, owned};
use crate::claim::SlotClaim;
use crate::upgrade::{UpgradeStage, UpgradeStages};
use holdfast_ids::{ID_TEXT_LEN, NodeId, SLOTS, ShardId, SlotEpoch};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

const HOSTNAME: u16 = 0;
const HUMAN_NODENAME: u16 = 1;
const FORGOTTEN_NODE: u16 = 2;
const SHARD_ID: u16 = 3;
const CLIENT_IPV4: u16 = 4;
const CLIENT_IPV6: u16 = 5;
const CLIENT_PORT: u16 = 6;
const CLIENT_TLS_PORT: u16 = 7;
const AVAILABILITY_ZONE: u16 = 8;
/// One byte of flags (`WITNESS_BIT` and the following constants), seven bytes of
/// [`Extensions::line`], two bytes of the Sentinel port and two of [`UpgradeStages`]. Trailing
/// fields are zero if they are omitted.
const HOLDFAST_INFO: u16 = 0x4846;

/// Slot claims with their epochs. Contains the sender's own claims, plus corrections: other shards'
/// claims to slots that the receiver advertises as its own.
const SLOT_CLAIMS: u16 = 0x4847;
const SLOT_CLAIM_LEN: usize = 56;
/// The slots that the sender's shard owns, for nodes that set [`super::mflags::OWNED_BY_EPOCH`].
/// Always the last extension.
const OWNED_SLOTS: u16 = 0x4848;
const _: () =
    assert!(SLOT_CLAIM_LEN.is_multiple_of(8) && 2 + 2 + 8 + 20 + 4 + 20 == SLOT_CLAIM_LEN);

const WITNESS_BIT: u8 = 1;
const QUORUM_BIT: u8 = 2;
const REMOVED_BIT: u8 = 4;
const FOLLOWED_BIT: u8 = 8;
const LINE_MAX: u64 = (1 << 56) - 1;

/// Maximum length of a string in an extension: the 255 bytes of a DNS name, as in Valkey's
/// `NET_HOST_STR_LEN`.
const TEXT_MAX: usize = 255;

/// A blacklist entry: a forgotten node, and how long it must not be re-added.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ForgottenNode {
    pub node: NodeId,
    /// The remaining time, in seconds.
    pub ttl_s: u64,
}

/// State that Holdfast nodes exchange in addition to Valkey's protocol.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HoldfastInfo {
    /// The node votes in shards but stores no data. Clients are never sent there.
    pub witness: bool,
    /// The node's shard uses `durability quorum`.
    pub quorum: bool,
    /// The node was removed from its shard, and serves nothing until it rejoins.
    pub removed: bool,
    /// The node is the Raft leader of its shard and has recently confirmed a quorum. Receivers then
    /// treat it as alive, even if other nodes report it as failed.
    pub followed: bool,
    /// `sentinel-port`; 0 if none.
    pub sentinel_port: u16,
    pub upgrade: UpgradeStages,
}

/// All extensions of one message. An absent string is represented as empty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Extensions {
    /// The announced host name.
    pub hostname: String,
    /// The announced human-readable name.
    pub human_nodename: String,
    /// The sender's blacklist of forgotten nodes.
    pub forgotten: Vec<ForgottenNode>,
    pub shard: Option<ShardId>,
    /// The IPv4 address for clients.
    pub client_ipv4: String,
    /// The IPv6 address for clients.
    pub client_ipv6: String,
    /// The port for clients; 0 if none.
    pub client_port: u16,
    /// The TLS port for clients; 0 if none.
    pub client_tls_port: u16,
    pub availability_zone: String,
    /// Holdfast-specific node state.
    pub holdfast: Option<HoldfastInfo>,
    /// A 56-bit number that identifies the copy of the shard that is being served. It changes when
    /// an operator rebuilds the shard, so that two independent copies can be detected
    /// (`bus/rivals.rs`). Sent only together with `holdfast`. 0 if the sender knows of no served
    /// copy or runs an earlier release.
    pub line: u64,
    /// Slot claims of the sender's shard and of other shards.
    pub claims: Vec<SlotClaim>,
}

fn claim_of(data: &[u8; SLOT_CLAIM_LEN]) -> Option<SlotClaim> {
    let (first, rest) = data.split_first_chunk()?;
    let (last, rest) = rest.split_first_chunk()?;
    let (taken, rest) = rest.split_first_chunk()?;
    let (by, rest) = rest.split_first_chunk()?;
    let (moves, owner) = rest.split_first_chunk()?;
    let (first, last) = (u16::from_be_bytes(*first), u16::from_be_bytes(*last));
    let claim = SlotClaim {
        first,
        last,
        epoch: SlotEpoch {
            taken: u64::from_be_bytes(*taken),
            by: ShardId(*by),
            moves: u32::from_be_bytes(*moves),
        },
        owner: ShardId(*owner.first_chunk()?),
    };
    (first <= last && last < SLOTS).then_some(claim)
}

fn claim_bytes(claim: &SlotClaim) -> Vec<u8> {
    let parts: [&[u8]; 6] = [
        &claim.first.to_be_bytes(),
        &claim.last.to_be_bytes(),
        &claim.epoch.taken.to_be_bytes(),
        &claim.epoch.by.0,
        &claim.epoch.moves.to_be_bytes(),
        &claim.owner.0,
    ];
    parts.concat()
}

/// Reads a string that will later be embedded in `nodes.conf` lines and replies. Returns an empty
/// string if it contains characters that would break those formats, or is too long.
///
/// This is not treated as an error, because an operator can give a node almost any name. Rejecting
/// all messages of such a node would make it appear failed.
fn text_of(data: &[u8]) -> String {
    let text = data.split(|byte| *byte == 0).next().unwrap_or_default();
    let is_refused = |c: char| c.is_whitespace() || c.is_control() || ",\"'=".contains(c);
    match std::str::from_utf8(text) {
        Ok(text) if text.len() <= TEXT_MAX && !text.contains(is_refused) => text.to_owned(),
        _ => String::new(),
    }
}

/// Reads an IP address, returning an empty string if it is invalid. Redis 8 sends an internal
/// secret under the type number of `CLIENT_IPV4`, which must not be given to clients as an address.
fn address_of<A: FromStr>(data: &[u8]) -> String {
    let text = text_of(data);
    match text.parse::<A>().is_ok() {
        true => text,
        false => String::new(),
    }
}

fn port_of(data: &[u8]) -> Result<u16, DropReason> {
    data.first_chunk()
        .map(|bytes| u16::from_be_bytes(*bytes))
        .ok_or(DropReason::BadExtension)
}

impl Extensions {
    /// Decodes `count` extensions. Returns them, the raw `OWNED_SLOTS` data, and the number of
    /// bytes consumed.
    pub(super) fn decode(
        mut data: &[u8],
        count: u16,
    ) -> Result<(Extensions, &[u8], usize), DropReason> {
        let whole = data.len();
        let mut all = Extensions::default();
        let mut owned: &[u8] = &[];
        for _ in 0..count {
            let Some((head, _)) = data.split_first_chunk::<8>() else {
                return Err(DropReason::BadExtension);
            };
            let len = u32::from_be_bytes([head[0], head[1], head[2], head[3]]) as usize;
            let kind = u16::from_be_bytes([head[4], head[5]]);
            if !len.is_multiple_of(8) || len < 8 || len > data.len() {
                return Err(DropReason::BadExtension);
            }
            let (ext, rest) = data.split_at(len);
            match kind {
                OWNED_SLOTS if !owned::is_valid(&ext[8..]) => return Err(DropReason::BadExtension),
                OWNED_SLOTS => owned = &ext[8..],
                kind => all.take(kind, &ext[8..])?,
            }
            data = rest;
        }
        Ok((all, owned, whole - data.len()))
    }

    fn take(&mut self, kind: u16, data: &[u8]) -> Result<(), DropReason> {
        match kind {
            HOSTNAME => self.hostname = text_of(data),
            HUMAN_NODENAME => self.human_nodename = text_of(data),
            CLIENT_IPV4 => self.client_ipv4 = address_of::<Ipv4Addr>(data),
            CLIENT_IPV6 => self.client_ipv6 = address_of::<Ipv6Addr>(data),
            CLIENT_PORT => self.client_port = port_of(data)?,
            CLIENT_TLS_PORT => self.client_tls_port = port_of(data)?,
            AVAILABILITY_ZONE => self.availability_zone = text_of(data),
            FORGOTTEN_NODE => {
                let (name, rest) = data
                    .split_first_chunk::<ID_TEXT_LEN>()
                    .ok_or(DropReason::BadExtension)?;
                let ttl = rest.first_chunk::<8>().ok_or(DropReason::BadExtension)?;
                self.forgotten.push(ForgottenNode {
                    node: NodeId::parse(name).ok_or(DropReason::BadNodeId)?,
                    ttl_s: u64::from_be_bytes(*ttl),
                });
            }
            SHARD_ID => {
                let name = data
                    .first_chunk::<ID_TEXT_LEN>()
                    .ok_or(DropReason::BadExtension)?;
                self.shard = Some(ShardId::parse(name).ok_or(DropReason::BadNodeId)?);
            }
            HOLDFAST_INFO => {
                let bits = data.first_chunk::<8>().ok_or(DropReason::BadExtension)?;
                self.line = u64::from_be_bytes(*bits) & LINE_MAX;
                self.holdfast = Some(HoldfastInfo {
                    witness: bits[0] & WITNESS_BIT != 0,
                    quorum: bits[0] & QUORUM_BIT != 0,
                    removed: bits[0] & REMOVED_BIT != 0,
                    followed: bits[0] & FOLLOWED_BIT != 0,
                    // Earlier releases omit this field.
                    sentinel_port: data.get(8..).and_then(|it| port_of(it).ok()).unwrap_or(0),
                    upgrade: [10, 11]
                        .map(|at| UpgradeStage::of_byte(data.get(at).copied().unwrap_or(0))),
                });
            }
            SLOT_CLAIMS => {
                let (claims, rest) = data.as_chunks();
                let claims: Option<Vec<_>> = claims.iter().map(claim_of).collect();
                self.claims = claims
                    .filter(|_| rest.is_empty())
                    .ok_or(DropReason::BadExtension)?;
            }
            // Skip unknown types from later releases, as Valkey does.
            _ => {}
        }
        Ok(())
    }

    /// Appends all extensions in Valkey's order, followed by Holdfast's, and returns their number.
    /// `owned` is the encoded `OWNED_SLOTS` data.
    pub(super) fn encode(&self, owned: &[u8], out: &mut Vec<u8>) -> u16 {
        let mut count = 0;
        let mut put = |kind: u16, data: &[u8]| {
            let len = 8 + data.len().div_ceil(8) * 8;
            out.extend_from_slice(&(len as u32).to_be_bytes());
            out.extend_from_slice(&kind.to_be_bytes());
            out.extend_from_slice(&[0; 2]);
            out.extend_from_slice(data);
            out.resize(out.len() + (len - 8 - data.len()), 0);
            count += 1;
        };
        let with_nul = |text: &str| [text.as_bytes(), &[0]].concat();
        for (kind, text) in [
            (HOSTNAME, &self.hostname),
            (HUMAN_NODENAME, &self.human_nodename),
            (CLIENT_IPV4, &self.client_ipv4),
            (CLIENT_IPV6, &self.client_ipv6),
        ] {
            if !text.is_empty() {
                put(kind, &with_nul(text));
            }
        }
        for (kind, port) in [
            (CLIENT_PORT, self.client_port),
            (CLIENT_TLS_PORT, self.client_tls_port),
        ] {
            if port != 0 {
                put(kind, &port.to_be_bytes());
            }
        }
        if !self.availability_zone.is_empty() {
            put(AVAILABILITY_ZONE, &with_nul(&self.availability_zone));
        }
        for forgotten in &self.forgotten {
            put(
                FORGOTTEN_NODE,
                &[&forgotten.node.text()[..], &forgotten.ttl_s.to_be_bytes()].concat(),
            );
        }
        if let Some(shard) = &self.shard {
            put(SHARD_ID, &shard.text());
        }
        if let Some(info) = &self.holdfast {
            let bits = (u8::from(info.witness) * WITNESS_BIT)
                | (u8::from(info.quorum) * QUORUM_BIT)
                | (u8::from(info.removed) * REMOVED_BIT)
                | (u8::from(info.followed) * FOLLOWED_BIT);
            let told = (u64::from(bits) << 56) | (self.line & LINE_MAX);
            let mut told = told.to_be_bytes().to_vec();
            if info.sentinel_port != 0 || info.upgrade != UpgradeStages::default() {
                told.extend_from_slice(&info.sentinel_port.to_be_bytes());
                told.extend(info.upgrade.map(|it| it as u8));
            }
            put(HOLDFAST_INFO, &told);
        }
        if !self.claims.is_empty() {
            let claims: Vec<u8> = self.claims.iter().flat_map(claim_bytes).collect();
            put(SLOT_CLAIMS, &claims);
        }
        if !owned.is_empty() {
            put(OWNED_SLOTS, owned);
        }
        count
    }
}
