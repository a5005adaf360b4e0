//! The messages with which two nodes compare and merge their settings. The caller sends one, and
//! the receiver responds with one, any number of times.
//!
//! ```text
//! kind 1 | sender 20 | digest of its map 20 | length 4, big-endian | body
//!
//! body   nothing
//!        1 | digest of an edition that the receiver has 20 | the differences from that edition
//!        2 | digests of the editions that the sender has, 20 each, newest first
//! ```
//!
//! The receiver of differences rebuilds the sender's whole map, and verifies its digest.
//!
//! The kinds from [`Kind::Turn`] on have text as their body, and no digest.
//!
//! For release 1.0, a body is the whole map. Its digests identify it, and the first request has no
//! body, so it receives nothing that it cannot read.

use holdfast_executor::settings::{Digest, Edition, MAP_BYTES_MAX, Received, Snapshot};
use holdfast_ids::NodeId;
use holdfast_raft_log::Transport;
use std::collections::VecDeque;
use std::io;
use std::time::Instant;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The limit for a message or the file. It leaves room for quoting, versions and deletions.
pub const TEXT_BYTES_MAX: u64 = 16 * MAP_BYTES_MAX as u64;
/// Limits on the editions that a node keeps, and on the changed entries that they keep in memory.
const EDITIONS_MAX: usize = 64;
const CHANGES_MAX: u64 = 4096;

const DIFFERENCES: u8 = 1;
const DIGESTS: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Request: merge my map, if included, and respond with yours if it differs.
    Sync = 1,
    /// Request of a node that is about to join: respond with your map.
    Fetch = 2,
    /// Response: the map is applied and on disk.
    Saved = 3,
    /// Response: the map is applied, but could not be saved.
    Unsaved = 4,
    /// Response: this node has `replicate-settings no`.
    Abstains = 5,
    /// Response: the caller is not a node of this system.
    Stranger = 6,
    /// Request to a primary: let no other node change the settings until this connection closes.
    /// The response has the ID of the latest map.
    Turn = 7,
    /// Request to a primary: commit this draft.
    Commit = 8,
    /// Request: describe your shard for a [takeover](super::takeover).
    Survey = 9,
    /// Like `Survey`, after committing a fence. The text is the requester's shard.
    Fence = 10,
    /// Request: respond with the hash of your node key, and register mine if it is included.
    Key = 11,
    /// Response with the result.
    Done = 12,
    /// Response with the reason, which is empty if the request is for another node.
    Refused = 13,
    /// Request: respond with your [`Footprint`](holdfast_executor::settings::Footprint).
    Footprint = 14,
}

impl Kind {
    pub fn has_text(self) -> bool {
        self as u8 >= Kind::Turn as u8
    }
}

pub struct Message {
    pub kind: Kind,
    pub sender: NodeId,
    pub digest: Digest,
    pub map: Received,
    pub text: String,
}

/// What a message says about the sender's map, in addition to its digest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Content {
    Nothing,
    Map,
    /// The map if a common edition is known. Otherwise the receiver must choose one, and send its
    /// own map first.
    MapOrDigests,
}

/// Recent editions from which differences can start, newest first.
#[derive(Clone, Default)]
pub struct Editions(VecDeque<Edition>);

impl Editions {
    /// Adds one of this node's editions.
    pub fn add(&mut self, new: &Edition) {
        self.0
            .retain(|it| it.digest != new.digest && it.changes + CHANGES_MAX >= new.changes);
        self.0.push_front(new.clone());
        self.0.truncate(EDITIONS_MAX);
    }
}

/// One side of a connection.
pub struct Channel<S = Transport> {
    stream: S,
    own: Editions,
    /// The other node's map, as last received.
    received: Edition,
    /// The digests in the other node's last message.
    offered: Vec<Digest>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Channel<S> {
    pub fn new(stream: S, own: Editions) -> Channel<S> {
        Channel {
            stream,
            own,
            received: Edition::default(),
            offered: Vec::new(),
        }
    }

    fn find(&self, digest: &Digest) -> Option<Edition> {
        let empty = Edition::default();
        let mut all = self.own.0.iter().chain([&self.received, &empty]);
        all.find(|it| it.digest == *digest).cloned()
    }

    fn encode(&mut self, snapshot: &Snapshot, content: Content) -> (Digest, Vec<u8>) {
        let now = Instant::now();
        if self
            .offered
            .first()
            .is_some_and(|it| !Edition::is_digest(it))
        {
            let map = (content != Content::Nothing).then(|| snapshot.message(now));
            return (snapshot.whole_digest(), map.unwrap_or_default().into());
        }
        let base = match self.offered.first() == Some(&snapshot.edition.digest) {
            true => Some(snapshot.edition.clone()),
            false => self.offered.iter().find_map(|it| self.find(it)),
        };
        self.own.add(&snapshot.edition);
        let body = match (content, base) {
            (Content::Nothing, _) => Vec::new(),
            (Content::MapOrDigests, None) => {
                let digests = self.own.0.iter().flat_map(|it| it.digest);
                [DIGESTS].into_iter().chain(digests).collect()
            }
            (_, base) => {
                let base = base.unwrap_or_default();
                let text = snapshot.message_since(&base, now);
                [&[DIFFERENCES][..], &base.digest, text.as_bytes()].concat()
            }
        };
        (snapshot.edition.digest, body)
    }

    fn decode(&mut self, digest: Digest, body: &[u8]) -> Option<Received> {
        self.offered = vec![digest];
        if !Edition::is_digest(&digest) {
            // That release would have merged its own changes into an ordered map.
            return Received::decode(str::from_utf8(body).ok()?.lines())
                .filter(|it| !it.map.is_ordered());
        }
        match body {
            [] => {}
            [DIGESTS, rest @ ..] => self
                .offered
                .extend(rest.as_chunks::<20>().0.iter().take(EDITIONS_MAX)),
            [DIFFERENCES, rest @ ..] => {
                let (base, text) = rest.split_first_chunk()?;
                let (edition, map) = self.find(base)?.patch(str::from_utf8(text).ok()?)?;
                self.received = Some(edition).filter(|it| it.digest == digest)?;
                return Some(map);
            }
            _ => return None,
        }
        Some(Received::default())
    }

    pub async fn send(
        &mut self,
        kind: Kind,
        me: NodeId,
        snapshot: &Snapshot,
        content: Content,
    ) -> io::Result<()> {
        let (digest, body) = self.encode(snapshot, content);
        self.write(kind, me, digest, &body).await
    }

    pub async fn send_text(&mut self, kind: Kind, me: NodeId, text: &str) -> io::Result<()> {
        self.write(kind, me, Digest::default(), text.as_bytes())
            .await
    }

    async fn write(
        &mut self,
        kind: Kind,
        me: NodeId,
        digest: Digest,
        body: &[u8],
    ) -> io::Result<()> {
        let len = u32::try_from(body.len()).map_err(io::Error::other)?;
        let parts = [&[kind as u8][..], &me.0, &digest, &len.to_be_bytes(), body];
        self.stream.write_all(&parts.concat()).await?;
        self.stream.flush().await
    }

    pub async fn receive(&mut self) -> io::Result<Message> {
        use Kind::{
            Abstains, Commit, Done, Fence, Fetch, Footprint, Key, Refused, Saved, Stranger, Survey,
            Sync, Turn, Unsaved,
        };
        let malformed = || io::Error::other("malformed message");
        let code = self.stream.read_u8().await?;
        let kinds = [
            Sync, Fetch, Saved, Unsaved, Abstains, Stranger, Turn, Commit, Survey, Fence, Key,
            Done, Refused, Footprint,
        ];
        let kind = kinds
            .into_iter()
            .find(|it| *it as u8 == code)
            .ok_or_else(malformed)?;
        let (mut sender, mut digest) = (NodeId::default(), Digest::default());
        self.stream.read_exact(&mut sender.0).await?;
        self.stream.read_exact(&mut digest).await?;
        let len = self.stream.read_u32().await?;
        if u64::from(len) > TEXT_BYTES_MAX {
            return Err(malformed());
        }
        let mut body = vec![0; len as usize];
        self.stream.read_exact(&mut body).await?;
        let (map, text) = match kind.has_text() {
            true => (
                Received::default(),
                String::from_utf8(body).map_err(|_| malformed())?,
            ),
            false => (
                self.decode(digest, &body).ok_or_else(malformed)?,
                String::new(),
            ),
        };
        Ok(Message {
            kind,
            sender,
            digest,
            map,
            text,
        })
    }
}
