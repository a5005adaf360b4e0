//! Decodes bus messages. No input causes a panic or an allocation larger than a small multiple of
//! the input's length.

use super::*;
use holdfast_ids::{BITMAP_LEN, ID_TEXT_LEN, NodeId};

/// Why a message was dropped; counted, and logged at most once a minute by the driver.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, thiserror::Error)]
pub enum DropReason {
    /// The message does not start with "RCmb". The connection is closed.
    #[error("bad signature. Is 'tls-cluster' the same on all nodes?")]
    BadSignature,
    /// The total length is smaller than a header or exceeds the maximum. The connection is closed.
    #[error("bad length")]
    BadLength,
    /// The protocol version is not 1.
    #[error("unknown protocol version")]
    BadVersion,
    /// The message type is unknown, or the message uses the short ("light") header although its
    /// type does not allow that.
    #[error("unknown message type")]
    UnknownType,
    /// The parts do not add up to the total length.
    #[error("length does not match content")]
    LengthMismatch,
    /// An extension is truncated, unpadded or has invalid contents.
    #[error("bad extension")]
    BadExtension,
    /// A node or shard ID does not consist of 40 digits and lowercase letters.
    #[error("bad node name")]
    BadNodeId,
    /// A light message, which names no sender, arrived on a link whose node is unknown.
    #[error("light message from an unknown node")]
    LightFromUnknown,
    /// A well-formed message that only known nodes may send came from an unknown node. This is
    /// common while nodes join or after a reset.
    #[error("sender is not a known node")]
    UnknownSender,
    /// The sender is unknown and belongs to a different cluster or durable server, so it may not
    /// join: see [`Membership`].
    #[error(
        "the sender belongs to another cluster or durable server, or has another 'cluster-name' \
         or 'durable-nodes'"
    )]
    NotOurs,
    /// An epoch is higher than any cluster could have reached by now. Accepting it could exhaust
    /// the epoch range.
    #[error("implausibly high epoch. Check the system clocks of the nodes")]
    EpochTooHigh,
}

impl DropReason {
    /// All reasons, in the order of [`DropReason::index`].
    pub const ALL: [DropReason; 11] = [
        DropReason::BadSignature,
        DropReason::BadLength,
        DropReason::BadVersion,
        DropReason::UnknownType,
        DropReason::LengthMismatch,
        DropReason::BadExtension,
        DropReason::BadNodeId,
        DropReason::LightFromUnknown,
        DropReason::UnknownSender,
        DropReason::NotOurs,
        DropReason::EpochTooHigh,
    ];

    /// Returns the reason's index in a table of counters.
    pub fn index(self) -> usize {
        self as usize
    }
}

/// A validated full header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header<'a> {
    pub sender: NodeId,
    /// The client port: the TLS one if the bus uses TLS, or else the plain one.
    pub port: u16,
    /// The client port of the other kind (plain or TLS); 0 if none.
    pub other_port: u16,
    pub bus_port: u16,
    /// The greatest epoch that the sender has seen.
    pub current_epoch: u64,
    /// The config epoch of the sender, or of its primary.
    pub config_epoch: u64,
    /// Replication offset, in bytes.
    pub offset: u64,
    /// Slots of the sender, or of its primary.
    pub slots: &'a [u8; BITMAP_LEN],
    /// The sender's primary, if it is a replica.
    pub replica_of: Option<NodeId>,
    /// The announced address; if empty, use the connection's source address.
    pub address: &'a str,
    /// The sender's flags; see [`super::flags`].
    pub flags: u16,
    /// The cluster's state as the sender sees it: 0 ok, 1 fail.
    pub state: u8,
    /// Message flags; see [`super::mflags`].
    pub mflags: u8,
    /// Whether the sender is a Holdfast node.
    pub holdfast: bool,
    pub membership: Membership,
}

/// A gossip entry: the sender's view of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gossip<'a> {
    pub node: NodeId,
    /// When the sender's pending ping was sent, in Unix seconds; 0 if none is pending.
    pub ping_sent_s: u32,
    /// When the sender last received a pong from the node, in Unix seconds.
    pub pong_received_s: u32,
    /// The node's address; empty if it announced an invalid one.
    pub address: &'a str,
    /// The client port: the TLS one if the bus uses TLS, or else the plain one.
    pub port: u16,
    pub bus_port: u16,
    /// The node's flags, as the sender sees them.
    pub flags: u16,
    /// The client port of the other kind (plain or TLS); 0 if none.
    pub other_port: u16,
}

/// The body of a `PING`, `PONG` or `MEET`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PingBody<'a> {
    /// The gossip entries; `None` if any has an invalid node ID, which makes all of them
    /// untrustworthy.
    pub gossip: Option<Vec<Gossip<'a>>>,
    pub extensions: Extensions,
    /// The encoded slots that the sender's shard owns according to its Raft log; see
    /// [`decode_owned`]. Empty if the sender is not a Raft leader. Also empty if it uses the older
    /// format, which lists these slots in `extensions`.
    pub owned: &'a [u8],
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body<'a> {
    /// `PING`.
    Ping(PingBody<'a>),
    /// `PONG`.
    Pong(PingBody<'a>),
    /// `MEET`.
    Meet(PingBody<'a>),
    /// `FAIL`: the given node has failed.
    Fail(NodeId),
    /// `PUBLISH` and `PUBLISHSHARD`.
    Publish {
        sharded: bool,
        channel: &'a [u8],
        message: &'a [u8],
    },
    /// `FAILOVER_AUTH_REQUEST`.
    FailoverAuthRequest,
    /// `FAILOVER_AUTH_ACK`.
    FailoverAuthAck,
    /// `UPDATE`: a node's claim, relayed by another node.
    Update {
        node: NodeId,
        config_epoch: u64,
        slots: &'a [u8; BITMAP_LEN],
    },
    /// `MFSTART`.
    MfStart,
    /// `MODULE`. Module messages are not supported, so the payload is discarded.
    Module,
}

impl Body<'_> {
    pub fn message_type(&self) -> MessageType {
        match self {
            Body::Ping(_) => MessageType::Ping,
            Body::Pong(_) => MessageType::Pong,
            Body::Meet(_) => MessageType::Meet,
            Body::Fail(_) => MessageType::Fail,
            Body::Publish { sharded: false, .. } => MessageType::Publish,
            Body::Publish { sharded: true, .. } => MessageType::PublishShard,
            Body::FailoverAuthRequest => MessageType::FailoverAuthRequest,
            Body::FailoverAuthAck => MessageType::FailoverAuthAck,
            Body::Update { .. } => MessageType::Update,
            Body::MfStart => MessageType::MfStart,
            Body::Module => MessageType::Module,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    /// The full header; `None` for a light message, whose sender is identified by the link.
    pub header: Option<Header<'a>>,
    pub body: Body<'a>,
}

fn u16_at(data: &[u8], at: usize) -> Result<u16, DropReason> {
    chunk_at(data, at).map(|b| u16::from_be_bytes(*b))
}

fn u32_at(data: &[u8], at: usize) -> Result<u32, DropReason> {
    chunk_at(data, at).map(|b| u32::from_be_bytes(*b))
}

fn u64_at(data: &[u8], at: usize) -> Result<u64, DropReason> {
    chunk_at(data, at).map(|b| u64::from_be_bytes(*b))
}

fn chunk_at<const N: usize>(data: &[u8], at: usize) -> Result<&[u8; N], DropReason> {
    data.get(at..)
        .and_then(|b| b.first_chunk())
        .ok_or(DropReason::LengthMismatch)
}

fn id_at(data: &[u8], at: usize) -> Result<NodeId, DropReason> {
    NodeId::parse(chunk_at::<ID_TEXT_LEN>(data, at)?).ok_or(DropReason::BadNodeId)
}

/// Reads an address field. An invalid address is returned as empty.
///
/// Valkey lets an operator announce any text. Rejecting the message would make the node appear
/// failed, and would discard other gossip sent along with its address.
fn address_at(data: &[u8], at: usize) -> Result<&str, DropReason> {
    let field: &[u8; ADDRESS_LEN] = chunk_at(data, at)?;
    let text = field.split(|byte| *byte == 0).next().unwrap_or_default();
    let fits = |c: &u8| c.is_ascii_alphanumeric() || b".:-_%".contains(c);
    let is_address = text.len() < ADDRESS_LEN && text.iter().all(fits);
    let text = std::str::from_utf8(text).ok().filter(|_| is_address);
    Ok(text.unwrap_or_default())
}

/// Returns the length in bytes of the message at the start of `data`, or `None` if fewer than 16
/// bytes are available.
///
/// An error means that the stream is not this protocol or cannot be framed. The caller must close
/// the connection.
pub fn frame_len(data: &[u8]) -> Result<Option<usize>, DropReason> {
    let head = &data[..data.len().min(SIGNATURE.len())];
    if *head != SIGNATURE[..head.len()] {
        return Err(DropReason::BadSignature);
    }
    if data.len() < LIGHT_HEADER_LEN {
        return Ok(None);
    }
    let len = u32_at(data, 4)? as usize;
    let kind = u16_at(data, 12)?;
    let min = if kind & LIGHT != 0 {
        LIGHT_HEADER_LEN
    } else {
        HEADER_LEN
    };
    let max = match MessageType::from_wire(kind & !LIGHT) {
        Some(kind) if kind.has_light_form() => PAYLOAD_MESSAGE_MAX,
        _ => MESSAGE_MAX,
    };
    if len < min || len > max {
        Err(DropReason::BadLength)
    } else {
        Ok(Some(len))
    }
}

/// Decodes one complete message, whose length was determined by [`frame_len`].
pub fn decode(packet: &[u8]) -> Result<Message<'_>, DropReason> {
    match frame_len(packet)? {
        Some(len) if len == packet.len() => {}
        _ => return Err(DropReason::LengthMismatch),
    }
    if u16_at(packet, 8)? != VERSION {
        return Err(DropReason::BadVersion);
    }
    let number = u16_at(packet, 12)?;
    let kind = MessageType::from_wire(number & !LIGHT).ok_or(DropReason::UnknownType)?;
    if number & LIGHT != 0 {
        if !kind.has_light_form() {
            return Err(DropReason::UnknownType);
        }
        let body = decode_body(kind, packet, LIGHT_HEADER_LEN)?;
        return Ok(Message { header: None, body });
    }
    let header = decode_header(packet)?;
    let body = decode_body(kind, packet, HEADER_LEN)?;
    Ok(Message {
        header: Some(header),
        body,
    })
}

fn decode_header(packet: &[u8]) -> Result<Header<'_>, DropReason> {
    let replica_of: &[u8; ID_TEXT_LEN] = chunk_at(packet, 2128)?;
    let replica_of = if *replica_of == [0; ID_TEXT_LEN] {
        None
    } else {
        Some(id_at(packet, 2128)?)
    };
    let holdfast = chunk_at::<8>(packet, 2216)? == &HOLDFAST_MARK;
    let membership = match holdfast {
        true => Membership::decode(chunk_at(packet, 2224)?),
        false => Membership::Cluster,
    };
    Ok(Header {
        sender: id_at(packet, 40)?,
        port: u16_at(packet, 10)?,
        other_port: u16_at(packet, 2246)?,
        bus_port: u16_at(packet, 2248)?,
        current_epoch: u64_at(packet, 16)?,
        config_epoch: u64_at(packet, 24)?,
        offset: u64_at(packet, 32)?,
        slots: chunk_at(packet, 80)?,
        replica_of,
        address: address_at(packet, 2168)?,
        flags: u16_at(packet, 2250)?,
        state: *packet.get(2252).ok_or(DropReason::LengthMismatch)?,
        mflags: *packet.get(2253).ok_or(DropReason::LengthMismatch)?,
        holdfast,
        membership,
    })
}

fn decode_body(kind: MessageType, packet: &[u8], at: usize) -> Result<Body<'_>, DropReason> {
    let data = packet.get(at..).ok_or(DropReason::LengthMismatch)?;
    let exactly = |len: usize| match data.len() == len {
        true => Ok(()),
        false => Err(DropReason::LengthMismatch),
    };
    Ok(match kind {
        MessageType::Ping => Body::Ping(decode_ping(packet, data)?),
        MessageType::Pong => Body::Pong(decode_ping(packet, data)?),
        MessageType::Meet => Body::Meet(decode_ping(packet, data)?),
        MessageType::Fail => {
            exactly(ID_TEXT_LEN)?;
            Body::Fail(id_at(data, 0)?)
        }
        MessageType::Publish | MessageType::PublishShard => {
            let channel_len = u32_at(data, 0)? as usize;
            let message_len = u32_at(data, 4)? as usize;
            let (_, rest) = data.split_at(8);
            let (channel, message) = rest
                .split_at_checked(channel_len)
                .ok_or(DropReason::LengthMismatch)?;
            if message.len() != message_len {
                return Err(DropReason::LengthMismatch);
            }
            Body::Publish {
                sharded: kind == MessageType::PublishShard,
                channel,
                message,
            }
        }
        MessageType::FailoverAuthRequest => exactly(0).map(|()| Body::FailoverAuthRequest)?,
        MessageType::FailoverAuthAck => exactly(0).map(|()| Body::FailoverAuthAck)?,
        MessageType::MfStart => exactly(0).map(|()| Body::MfStart)?,
        MessageType::Update => {
            exactly(8 + ID_TEXT_LEN + BITMAP_LEN)?;
            Body::Update {
                config_epoch: u64_at(data, 0)?,
                node: id_at(data, 8)?,
                slots: chunk_at(data, 48)?,
            }
        }
        MessageType::Module => {
            let len = u32_at(data, 8)? as usize;
            if data.len() < 13 || data.len() - 13 != len {
                return Err(DropReason::LengthMismatch);
            }
            Body::Module
        }
    })
}

fn decode_ping<'a>(packet: &'a [u8], data: &'a [u8]) -> Result<PingBody<'a>, DropReason> {
    let count = usize::from(u16_at(packet, 14)?);
    let (entries, rest) = data
        .split_at_checked(count * GOSSIP_LEN)
        .ok_or(DropReason::LengthMismatch)?;
    let (extensions, owned, used) = if packet.get(2253).is_some_and(|m| m & mflags::EXT_DATA != 0) {
        Extensions::decode(rest, u16_at(packet, 2214)?)?
    } else {
        (Extensions::default(), &[][..], 0)
    };
    if used != rest.len() {
        return Err(DropReason::LengthMismatch);
    }
    let gossip: Result<Vec<_>, DropReason> = entries
        .as_chunks::<GOSSIP_LEN>()
        .0
        .iter()
        .map(|entry| decode_gossip(entry))
        .collect();
    Ok(PingBody {
        gossip: gossip.ok(),
        extensions,
        owned,
    })
}

fn decode_gossip(entry: &[u8]) -> Result<Gossip<'_>, DropReason> {
    Ok(Gossip {
        node: id_at(entry, 0)?,
        ping_sent_s: u32_at(entry, 40)?,
        pong_received_s: u32_at(entry, 44)?,
        address: address_at(entry, 48)?,
        port: u16_at(entry, 94)?,
        bus_port: u16_at(entry, 96)?,
        flags: u16_at(entry, 98)?,
        other_port: u16_at(entry, 100)?,
    })
}
