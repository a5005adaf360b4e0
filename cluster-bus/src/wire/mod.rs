//! The bus wire format, byte-for-byte compatible with Valkey's `clusterMsg` (`cluster_legacy.h`).
//!
//! All integers are big-endian, gossip timestamps are Unix seconds, and addresses are NUL-padded
//! text.
//!
//! ```text
//!    0  "RCmb"                 signature
//!    4  u32  total length      of this message, header included
//!    8  u16  version           1
//!   10  u16  port              client port (the TLS one if the bus uses TLS)
//!   12  u16  type              0x8000: light header
//!   14  u16  count             gossip entries
//!   16  u64  current epoch
//!   24  u64  config epoch      of the sender, or of its primary if it is a replica
//!   32  u64  replication offset
//!   40  40B  sender
//!   80  2 KiB slots            of the sender, or of its primary
//! 2128  40B  replica of        zeros for a primary
//! 2168  46B  sender's address  zeros: use the connection's source address
//! 2214  u16  extensions        count
//! 2216  8B   mark              `HOLDFAST_MARK`; other servers send zeros and ignore it
//! 2224  u8   membership        of a Holdfast node: see `Membership`
//! 2225  20B  shard             of a durable server's member, or a digest of name and node list
//! 2245  1B   reserved
//! 2246  u16  other port        TLS if `port` is plain, and vice versa
//! 2248  u16  bus port
//! 2250  u16  flags             of the node
//! 2252  u8   state             of the cluster: 0 ok, 1 fail
//! 2253  3B   message flags
//! 2256  …    data              depends on the type; at offset 16 in a light message
//! ```
//!
//! | type | data |
//! |---|---|
//! | `PING`, `PONG`, `MEET` | `count` gossip entries of 104 bytes, then the extensions |
//! | `FAIL` | the failed node's ID |
//! | `PUBLISH`, `PUBLISHSHARD` | u32 channel length, u32 message length, channel, message |
//! | `UPDATE` | u64 config epoch, ID and slots of the node being described |
//! | `MODULE` | u64 module, u32 length, u8 type, payload |
//! | `FAILOVER_AUTH_REQUEST`, `FAILOVER_AUTH_ACK`, `MFSTART` | none |
//!
//! An extension consists of a u32 length (a multiple of 8, including the 8-byte header), a u16
//! type, two reserved bytes and its data.

mod decode;
mod encode;
mod ext;
mod membership;
mod owned;

pub use decode::{Body, DropReason, Gossip, Header, Message, PingBody, decode, frame_len};
pub use encode::{
    GossipOut, HeaderOut, encode_bare, encode_fail, encode_ping, encode_ping_with_owned,
    encode_publish, encode_publish_light, encode_update,
};
pub use ext::{Extensions, ForgottenNode, HoldfastInfo};
pub use membership::Membership;
pub use owned::{decode_owned, encode_owned, max_taken};

/// The first four bytes of every message.
pub const SIGNATURE: [u8; 4] = *b"RCmb";
pub const VERSION: u16 = 1;
/// Size of a full header in bytes, and the minimum size of a full message.
pub const HEADER_LEN: usize = 2256;
/// Size of a light header in bytes, and the prefix needed to determine any message's length.
pub const LIGHT_HEADER_LEN: usize = 16;
/// Size of an address field in bytes.
pub const ADDRESS_LEN: usize = 46;
/// Size of a gossip entry in bytes.
pub const GOSSIP_LEN: usize = 104;
/// The bit in the type field that marks a light header.
pub const LIGHT: u16 = 0x8000;
/// Maximum size of a message with a user payload (`PUBLISH`, `MODULE`): a 512 MiB bulk string plus
/// the channel and header.
pub const PAYLOAD_MESSAGE_MAX: usize = (512 << 20) + (1 << 20);
/// Maximum size of any other message: enough for 65535 gossip entries and 1 MiB of extensions.
pub const MESSAGE_MAX: usize = 8 << 20;
/// Marker that Holdfast nodes put at the start of the header's reserved bytes to recognize each
/// other. Holdfast's own extensions go only to such nodes, since Valkey would skip them but log a
/// warning for each.
pub const HOLDFAST_MARK: [u8; 8] = *b"Holdfst1";

const _: () = assert!(HEADER_LEN + 65535 * GOSSIP_LEN + (1 << 20) <= MESSAGE_MAX);
const _: () = assert!(80 + holdfast_ids::BITMAP_LEN == 2128 && 2168 + ADDRESS_LEN == 2214);

/// The type of a bus message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u16)]
pub enum MessageType {
    /// A liveness probe that carries gossip.
    Ping = 0,
    /// The reply to a ping, or an unsolicited announcement.
    Pong = 1,
    /// A ping that asks to be added to the cluster.
    Meet = 2,
    /// A majority agrees that a node has failed.
    Fail = 3,
    /// A message for the subscribers of a channel.
    Publish = 4,
    /// A replica asks primaries for their vote.
    FailoverAuthRequest = 5,
    FailoverAuthAck = 6,
    /// Reports that slots claimed by the receiver now belong to another node.
    Update = 7,
    /// A replica asks its primary to pause its clients for a manual failover.
    MfStart = 8,
    Module = 9,
    /// A message for the subscribers of a shard channel.
    PublishShard = 10,
}

/// Number of message types.
pub const MESSAGE_TYPES: usize = 11;

impl MessageType {
    /// All types, in the order of their numbers.
    pub const ALL: [MessageType; MESSAGE_TYPES] = [
        MessageType::Ping,
        MessageType::Pong,
        MessageType::Meet,
        MessageType::Fail,
        MessageType::Publish,
        MessageType::FailoverAuthRequest,
        MessageType::FailoverAuthAck,
        MessageType::Update,
        MessageType::MfStart,
        MessageType::Module,
        MessageType::PublishShard,
    ];

    /// Returns the type with this wire number, which must not include the light bit.
    pub fn from_wire(number: u16) -> Option<MessageType> {
        Self::ALL.get(usize::from(number)).copied()
    }

    /// Returns the name used in the `CLUSTER INFO` field `cluster_stats_messages_<name>_sent`.
    pub fn name(self) -> &'static str {
        match self {
            MessageType::Ping => "ping",
            MessageType::Pong => "pong",
            MessageType::Meet => "meet",
            MessageType::Fail => "fail",
            MessageType::Publish => "publish",
            MessageType::FailoverAuthRequest => "auth-req",
            MessageType::FailoverAuthAck => "auth-ack",
            MessageType::Update => "update",
            MessageType::MfStart => "mfstart",
            MessageType::Module => "module",
            MessageType::PublishShard => "publishshard",
        }
    }

    fn has_light_form(self) -> bool {
        matches!(
            self,
            MessageType::Publish | MessageType::PublishShard | MessageType::Module
        )
    }
}

/// Returns the type of a message without validating the rest of it.
pub fn type_of(packet: &[u8]) -> Option<MessageType> {
    let number = packet.get(12..14)?;
    MessageType::from_wire(u16::from_be_bytes([number[0], number[1]]) & !LIGHT)
}

/// A node's flags, in headers and gossip.
pub mod flags {
    /// The node is a primary.
    pub const PRIMARY: u16 = 1 << 0;
    /// The node is a replica.
    pub const REPLICA: u16 = 1 << 1;
    /// The sender cannot reach the node.
    pub const PFAIL: u16 = 1 << 2;
    /// A majority could not reach the node.
    pub const FAIL: u16 = 1 << 3;
    /// The node is the sender.
    pub const MYSELF: u16 = 1 << 4;
    /// The handshake is in progress, so the node's ID is not known yet.
    pub const HANDSHAKE: u16 = 1 << 5;
    /// The node's address is not known.
    pub const NOADDR: u16 = 1 << 6;
    /// A `MEET` must be sent to the node.
    pub const MEET: u16 = 1 << 7;
    /// Replicas may migrate to this primary.
    pub const MIGRATE_TO: u16 = 1 << 8;
    /// The replica never starts a failover.
    pub const NOFAILOVER: u16 = 1 << 9;
    /// The node supports extensions.
    pub const EXTENSIONS: u16 = 1 << 10;
    /// The node supports `PUBLISH` with a light header.
    pub const LIGHT_PUBLISH: u16 = 1 << 11;
    /// The node supports `MODULE` with a light header, and accepts repeated `MEET`s.
    pub const LIGHT_MODULE: u16 = 1 << 12;
    /// The node considers its primary failed.
    pub const MY_PRIMARY_FAIL: u16 = 1 << 13;
}

/// The first byte of the message flags.
pub mod mflags {
    /// A primary has paused its clients for a manual failover.
    pub const PAUSED: u8 = 1 << 0;
    /// Requests a vote even if the sender's primary is up.
    pub const FORCE_ACK: u8 = 1 << 1;
    /// The sender supports extensions, and the message may contain some.
    pub const EXT_DATA: u8 = 1 << 2;
    /// Holdfast only: the sender supports the `OWNED_SLOTS` extension.
    pub const OWNED_BY_EPOCH: u8 = 1 << 4;
    /// Holdfast only: plain ports come first, because the sender's bus does not use TLS.
    pub const PLAIN_FIRST: u8 = 1 << 5;
    /// Holdfast only: TLS ports come first, because the sender's bus uses TLS.
    pub const TLS_FIRST: u8 = 1 << 6;
    /// Holdfast only: this `UPDATE` just reports another node's slots. Unlike a normal `UPDATE`, it
    /// does not mean that the receiver's own slot claim is outdated.
    pub const NEWS: u8 = 1 << 7;
}
