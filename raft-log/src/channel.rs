//! The record layer that encrypts and authenticates a connection after the handshake. It is also
//! used inside TLS, because a certificate does not prove membership of a shard.
//!
//! ```text
//! record    length of the content 4, little-endian | content | tag 16
//! ```
//!
//! Member addresses are not authenticated, so a man-in-the-middle can relay the handshake between
//! two members. The attacker learns no key, and can only forward the records unchanged or close the
//! connection.
//!
//! The content is encrypted with AES-256-GCM, with one key per direction. The nonce is the record's
//! sequence number, so records cannot be dropped, replayed or reordered. The length is also
//! authenticated. A connection may end at any record boundary, because frames and HTTP/2 delimit
//! their own messages.
//!
//! Both ends count the blocks processed with each key, and rotate it after the same record
//! ([`KeyPolicy`]). The next key is `HMAC-SHA256(key, "next key")`, and its nonces start at zero.
//!
//! Writes are buffered until a flush or until several records are full, so a small message becomes
//! one record regardless of the number of writes. They are copied once, because encryption works in
//! place. Large reads are decrypted in the caller's buffer.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, Tag, UnboundKey};
use ring::error::Unspecified;
use ring::hmac;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::links::{Duplex, Transport};

/// Maximum size of a record, and of each buffer that a connection keeps.
const RECORD_MAX: usize = 64 << 10;
/// Maximum size of the records that are sent together. They should fit into the CPU's cache.
const BATCH_MAX: usize = 4 * RECORD_MAX;
const HEAD: usize = 4;
const TAG: usize = MAX_TAG_LEN;
const CONTENT_MAX: usize = RECORD_MAX - HEAD - TAG;
/// Minimum size of the read buffer.
const READ_MIN: usize = 4 << 10;
const _: () = assert!(RECORD_MAX.is_power_of_two() && READ_MIN.is_power_of_two());

/// What to do before a key reaches the usage limit of AES-GCM, which is 2^34.5 blocks for a safety
/// margin of 2^-57 (RFC 8446, section 5.5). Negotiated in the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPolicy {
    /// The key is replaced after 16 GiB.
    Rotate,
    /// The peer's version cannot rotate keys. The connection fails after 256 GiB, and the next one
    /// has new keys.
    Reconnect,
}

impl KeyPolicy {
    fn blocks_max(self) -> u64 {
        match self {
            KeyPolicy::Rotate => 1 << 30,
            KeyPolicy::Reconnect => 1 << 34,
        }
    }
}

/// The key for one direction.
struct Key {
    key: LessSafeKey,
    /// The key to use after the next rotation.
    next: [u8; 32],
    policy: KeyPolicy,
    /// Number of records encrypted or decrypted with this key.
    count: u64,
    /// Number of AES blocks used by those records.
    blocks: u64,
}

impl Key {
    fn new(key: &[u8; 32], policy: KeyPolicy) -> Result<Key, Unspecified> {
        let next = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), b"next key");
        Ok(Key {
            key: LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key)?),
            next: next.as_ref().try_into()?,
            policy,
            count: 0,
            blocks: 0,
        })
    }

    /// Returns the nonce for the next record, after applying the policy if the key has reached its
    /// usage limit.
    fn next_nonce(&mut self) -> io::Result<Nonce> {
        if self.blocks >= self.policy.blocks_max() {
            let next = match self.policy {
                KeyPolicy::Rotate => Key::new(&self.next, self.policy).ok(),
                KeyPolicy::Reconnect => None,
            };
            let why = "the connection's key has reached its usage limit";
            *self = next.ok_or_else(|| io::Error::new(io::ErrorKind::ConnectionAborted, why))?;
        }
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.count.to_le_bytes());
        Ok(Nonce::assume_unique_for_key(nonce))
    }

    fn on_record(&mut self, content_len: usize) {
        self.count += 1;
        // The tag uses one additional block.
        self.blocks += content_len.div_ceil(16) as u64 + 1;
    }

    fn seal(&mut self, head: &[u8], content: &mut [u8]) -> io::Result<Tag> {
        let nonce = self.next_nonce()?;
        self.on_record(content.len());
        let tag = (self.key).seal_in_place_separate_tag(nonce, Aad::from(head), content);
        tag.map_err(|_| io::Error::other("cannot encrypt a record"))
    }

    /// Decrypts `bytes[from..]` (the content followed by its tag) to the start of `bytes`. A failure
    /// does not advance the nonce.
    fn open(&mut self, head: &[u8], bytes: &mut [u8], from: usize) -> io::Result<()> {
        let nonce = self.next_nonce()?;
        let opened = (self.key).open_within(nonce, Aad::from(head), bytes, from..);
        self.on_record(opened.map_err(|_| forged())?.len());
        Ok(())
    }
}

fn forged() -> io::Error {
    let what = "a record failed authentication";
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Returns the length of the record that begins `bytes`, or `None` if its header is incomplete.
fn record_len(bytes: &[u8]) -> io::Result<Option<usize>> {
    match bytes
        .first_chunk()
        .map(|head| u32::from_le_bytes(*head) as usize)
    {
        None => Ok(None),
        // Empty records are never sent.
        Some(len @ 1..=CONTENT_MAX) => Ok(Some(HEAD + len + TAG)),
        Some(_) => Err(forged()),
    }
}

struct Incoming {
    key: Key,
    bytes: Vec<u8>,
    /// Range of `bytes` that holds the unread plaintext.
    content: Range<usize>,
    /// Range of `bytes` that holds the ciphertext received after that.
    sealed: Range<usize>,
    /// Why a record was rejected. All reads after the preceding content fail.
    failure: Option<io::Error>,
}

impl Incoming {
    /// Decrypts the complete records in `bytes`, and joins their content at its start. Returns the
    /// length of that content, and the offset of the remaining ciphertext.
    fn open_all(&mut self, bytes: &mut [u8]) -> (usize, usize) {
        let (mut end, mut next) = (0, 0);
        let mut open = || {
            while let Some(len) = record_len(&bytes[next..])?
                && next + len <= bytes.len()
            {
                let content_len = len - HEAD - TAG;
                let head = (content_len as u32).to_le_bytes();
                self.key
                    .open(&head, &mut bytes[end..next + len], next + HEAD - end)?;
                (end, next) = (end + content_len, next + len);
            }
            Ok(())
        };
        self.failure = open().err();
        (
            end,
            if self.failure.is_some() {
                bytes.len()
            } else {
                next
            },
        )
    }

    fn grow(&mut self, len: usize) {
        if self.bytes.len() < len {
            self.bytes.resize(len.next_power_of_two(), 0);
        }
    }

    /// Reads and decrypts in `out`, and keeps an incomplete last record. Nothing may be pending.
    /// Returns `false` on EOF.
    fn poll_direct(
        &mut self,
        stream: &mut Transport,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<bool>> {
        let start = out.filled().len();
        ready!(Pin::new(stream).poll_read(cx, out))?;
        let read = &mut out.filled_mut()[start..];
        let (end, next) = self.open_all(read);
        let (rest, is_open) = (&read[next..], !read.is_empty());
        self.grow(rest.len());
        self.bytes[..rest.len()].copy_from_slice(rest);
        self.sealed = 0..rest.len();
        out.set_filled(start + end);
        Poll::Ready(Ok(is_open))
    }

    /// Reads and decrypts in `self.bytes`. No plaintext may be pending. Returns `false` on EOF at a
    /// record boundary.
    fn poll_buffered(
        &mut self,
        stream: &mut Transport,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        let len = self.sealed.len();
        if self.sealed.start > 0 {
            self.bytes.copy_within(self.sealed.clone(), 0);
            self.sealed = 0..len;
        }
        self.grow(record_len(&self.bytes[..len])?.unwrap_or(0).max(READ_MIN));
        let mut room = ReadBuf::new(&mut self.bytes[len..]);
        ready!(Pin::new(stream).poll_read(cx, &mut room))?;
        let read = room.filled().len();
        let mut bytes = std::mem::take(&mut self.bytes);
        let (end, next) = self.open_all(&mut bytes[..len + read]);
        (self.bytes, self.content, self.sealed) = (bytes, 0..end, next..len + read);
        Poll::Ready(match read {
            0 if len > 0 => Err(io::ErrorKind::UnexpectedEof.into()),
            read => Ok(read > 0),
        })
    }

    fn take(&mut self, out: &mut ReadBuf<'_>) {
        let end = self.content.start + self.content.len().min(out.remaining());
        out.put_slice(&self.bytes[self.content.start..end]);
        self.content.start = end;
    }
}

struct Outgoing {
    key: Key,
    /// Encrypted records, followed by the header and content of the record being built, if any.
    bytes: Vec<u8>,
    /// The length of the encrypted records.
    sealed: usize,
    /// Number of their bytes already written to the stream.
    sent: usize,
}

impl Outgoing {
    fn is_full(&self) -> bool {
        self.sealed + RECORD_MAX > BATCH_MAX
    }

    /// Appends as much of `content` as fits and returns the number of bytes copied.
    fn put(&mut self, content: &[u8]) -> io::Result<usize> {
        let len = self.bytes.len();
        let overhead = (content.len() / CONTENT_MAX + 2) * (HEAD + TAG);
        let wanted = BATCH_MAX.min(len + content.len() + overhead);
        self.bytes.reserve_exact(wanted.next_power_of_two() - len);
        let mut rest = content;
        while !rest.is_empty() && !self.is_full() {
            if self.bytes.len() == self.sealed {
                self.bytes.extend_from_slice(&[0; HEAD]);
            }
            let room = self.sealed + HEAD + CONTENT_MAX - self.bytes.len();
            let taken = rest.len().min(room);
            self.bytes.extend_from_slice(&rest[..taken]);
            rest = &rest[taken..];
            if taken == room {
                self.seal()?;
            }
        }
        Ok(content.len() - rest.len())
    }

    /// Encrypts the record being built, if any.
    fn seal(&mut self) -> io::Result<()> {
        if let Some((head, content)) = self.bytes[self.sealed..].split_at_mut_checked(HEAD) {
            head.copy_from_slice(&(content.len() as u32).to_le_bytes());
            let tag = self.key.seal(head, content)?;
            self.bytes.extend_from_slice(tag.as_ref());
            self.sealed = self.bytes.len();
        }
        Ok(())
    }

    /// Encrypts and sends the buffered records. Returns `Ready` once all are written.
    fn poll_send(&mut self, stream: &mut Transport, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.seal()?;
        while self.sent < self.sealed {
            let rest = &self.bytes[self.sent..];
            match ready!(Pin::new(&mut *stream).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.sent += sent,
            }
        }
        self.bytes.clear();
        (self.sealed, self.sent) = (0, 0);
        Poll::Ready(Ok(()))
    }
}

pub struct Channel {
    stream: Transport,
    incoming: Incoming,
    outgoing: Outgoing,
}

impl Channel {
    /// Wraps `stream` to encrypt all further traffic. The peer uses the same two keys, swapped. The
    /// keys must not be used for anything else.
    ///
    /// # Errors
    /// Never fails with 32-byte keys.
    pub fn new(
        stream: Transport,
        reads: &[u8; 32],
        writes: &[u8; 32],
        policy: KeyPolicy,
    ) -> Result<Channel, Unspecified> {
        Ok(Channel {
            stream,
            incoming: Incoming {
                key: Key::new(reads, policy)?,
                bytes: Vec::new(),
                content: 0..0,
                sealed: 0..0,
                failure: None,
            },
            outgoing: Outgoing {
                key: Key::new(writes, policy)?,
                bytes: Vec::new(),
                sealed: 0,
                sent: 0,
            },
        })
    }
}

impl Duplex for Channel {
    fn below(&mut self) -> Option<&mut Transport> {
        Some(&mut self.stream)
    }
}

impl AsyncRead for Channel {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Channel {
            stream, incoming, ..
        } = self.get_mut();
        let room = buf.remaining();
        while incoming.content.is_empty() {
            if let Some(error) = &incoming.failure {
                return Poll::Ready(Err(io::Error::new(error.kind(), error.to_string())));
            }
            let is_open = match room >= RECORD_MAX && incoming.sealed.is_empty() {
                true => ready!(incoming.poll_direct(stream, cx, buf))?,
                false => ready!(incoming.poll_buffered(stream, cx))?,
            };
            if !is_open || buf.remaining() < room {
                return Poll::Ready(Ok(()));
            }
        }
        incoming.take(buf);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Channel {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Channel {
            stream, outgoing, ..
        } = self.get_mut();
        if outgoing.is_full() {
            ready!(outgoing.poll_send(stream, cx))?;
        }
        Poll::Ready(outgoing.put(buf))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Channel {
            stream, outgoing, ..
        } = self.get_mut();
        ready!(outgoing.poll_send(stream, cx))?;
        if outgoing.bytes.capacity() > RECORD_MAX {
            outgoing.bytes = Vec::new();
        }
        Pin::new(stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Channel {
            stream, outgoing, ..
        } = self.get_mut();
        ready!(outgoing.poll_send(stream, cx))?;
        Pin::new(stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;

    const KEYS: [[u8; 32]; 2] = [[1; 32], [2; 32]];

    fn run<T>(future: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.expect("a runtime").block_on(future)
    }

    fn writer(stream: DuplexStream) -> Channel {
        let stream = Transport::Other(Box::new(stream));
        Channel::new(stream, &KEYS[1], &KEYS[0], KeyPolicy::Rotate).expect("keys")
    }

    fn reader(stream: DuplexStream) -> Channel {
        let stream = Transport::Other(Box::new(stream));
        Channel::new(stream, &KEYS[0], &KEYS[1], KeyPolicy::Rotate).expect("keys")
    }

    /// Encrypts each text into a separate record.
    async fn records(texts: &[&str]) -> Vec<Vec<u8>> {
        let (a, mut wire) = tokio::io::duplex(1 << 10);
        let mut a = writer(a);
        let mut records = Vec::new();
        for text in texts {
            a.write_all(text.as_bytes()).await.expect("room");
            a.flush().await.expect("room");
            let mut record = vec![0; HEAD + text.len() + TAG];
            wire.read_exact(&mut record).await.expect("a record");
            records.push(record);
        }
        records
    }

    /// Feeds `bytes` to a receiver, and returns the decrypted text and the final error, if any.
    async fn read(bytes: &[u8]) -> (String, Option<io::ErrorKind>) {
        let buffered = read_into(bytes, &mut [0]).await;
        assert_eq!(read_into(bytes, &mut vec![0; RECORD_MAX]).await, buffered);
        buffered
    }

    async fn read_into(bytes: &[u8], out: &mut [u8]) -> (String, Option<io::ErrorKind>) {
        let (mut wire, b) = tokio::io::duplex(1 << 10);
        wire.write_all(bytes).await.expect("room");
        drop(wire);
        let (mut b, mut text) = (reader(b), String::new());
        loop {
            match b.read(out).await {
                Ok(0) => return (text, None),
                Ok(len) => text += &String::from_utf8_lossy(&out[..len]),
                Err(error) => {
                    assert!(b.read(out).await.is_err(), "a failure is final");
                    return (text, Some(error.kind()));
                }
            }
        }
    }

    #[test]
    fn a_batch_takes_one_write_and_one_read_without_a_copy() {
        run(async {
            let (a, b) = tokio::io::duplex(BATCH_MAX);
            let (mut a, mut b, mut bytes) = (writer(a), reader(b), vec![7; BATCH_MAX]);
            let len = a.write(&bytes).await.expect("room");
            a.flush().await.expect("room");
            assert_eq!(b.read(&mut bytes).await.expect("records"), len);
            assert!(bytes[..len] == vec![7; 4 * CONTENT_MAX]);
            assert_eq!(a.outgoing.bytes.capacity() + b.incoming.bytes.capacity(), 0);
        });
    }

    #[test]
    fn record_encoding_matches_golden_bytes() {
        run(async {
            let hex = |bytes: &Vec<u8>| -> String {
                bytes.iter().map(|byte| format!("{byte:02x}")).collect()
            };
            let records = records(&["abc", "d"]).await;
            let wanted = [
                "03000000de57fbe7372fa4c1e5d08febba624c0b3bae3b",
                "0100000033efa16f33b9c2bf14af2107323ff0a6da",
            ];
            assert_eq!(records.iter().map(hex).collect::<Vec<_>>(), wanted);
        });
    }

    #[test]
    fn tampered_records_are_rejected() {
        run(async {
            let records = records(&["one", "two", "three"]).await;
            let [one, two, three] = &records[..] else {
                panic!("three records");
            };
            let whole = [&one[..], two, three].concat();
            assert_eq!(read(&whole).await, ("onetwothree".into(), None));
            let forged = Some(io::ErrorKind::InvalidData);
            for (what, records, text) in [
                ("dropped", vec![one, three], "one"),
                ("repeated", vec![one, one, two], "one"),
                ("swapped", vec![two, one, three], ""),
            ] {
                let bytes: Vec<u8> = records.into_iter().flatten().copied().collect();
                assert_eq!(read(&bytes).await, (text.into(), forged), "{what}");
            }
            for at in 0..whole.len() {
                let mut flipped = whole.clone();
                flipped[at] ^= 1;
                let (text, end) = read(&flipped).await;
                assert!(
                    text.len() < 11 && "onetwothree".starts_with(&text),
                    "{text}"
                );
                assert!(end.is_some(), "byte {at}");
            }
        });
    }

    /// Returns the sender's and receiver's keys for one direction, two short records away from the
    /// usage limit.
    fn nearly_used_up(policy: KeyPolicy) -> [Key; 2] {
        [(); 2].map(|()| Key {
            blocks: policy.blocks_max() - 3,
            ..Key::new(&KEYS[0], policy).expect("a key")
        })
    }

    fn encrypted(key: &mut Key) -> io::Result<Vec<u8>> {
        let mut content = b"text".to_vec();
        let tag = key.seal(b"head", &mut content)?;
        Ok([&content, tag.as_ref()].concat())
    }

    #[test]
    fn both_ends_rotate_the_key_after_the_same_record() {
        let [mut writer, mut reader] = nearly_used_up(KeyPolicy::Rotate);
        let mut first_key = Key::new(&KEYS[0], KeyPolicy::Rotate).expect("a key");
        let mut seen = Vec::new();
        for number in 0..5 {
            let mut record = encrypted(&mut writer).expect("a record");
            let has_first_key = record == encrypted(&mut first_key).expect("a record");
            assert_eq!(has_first_key, number < 2, "record {number}");
            assert!(!seen.contains(&record), "a key and nonce were reused");
            seen.push(record.clone());
            reader.open(b"head", &mut record, 0).expect("the same key");
            assert_eq!(&record[..4], b"text");
        }
    }

    #[test]
    fn a_key_that_cannot_be_rotated_ends_the_connection() {
        let [mut writer, mut reader] = nearly_used_up(KeyPolicy::Reconnect);
        let mut unlimited = Key::new(&KEYS[0], KeyPolicy::Reconnect).expect("a key");
        for number in 0..3 {
            let mut record = encrypted(&mut unlimited).expect("a record");
            assert_eq!(
                encrypted(&mut writer).ok().as_ref(),
                (number < 2).then_some(&record)
            );
            assert_eq!(reader.open(b"head", &mut record, 0).is_ok(), number < 2);
        }
    }

    #[test]
    fn eof_within_a_record_is_an_error() {
        run(async {
            let records = records(&["one", "two"]).await;
            let (whole, first) = (records.concat(), records[0].len());
            for len in 0..=whole.len() {
                let cut = Some(io::ErrorKind::UnexpectedEof);
                let wanted = match len {
                    0 => ("", None),
                    _ if len < first => ("", cut),
                    _ if len == first => ("one", None),
                    _ if len < whole.len() => ("one", cut),
                    _ => ("onetwo", None),
                };
                let (text, end) = read(&whole[..len]).await;
                assert_eq!((&text[..], end), wanted, "{len} bytes");
            }
        });
    }

    /// All writes before a flush must form one encrypted record, because HTTP/2 writes a frame's
    /// header and payload separately.
    #[test]
    fn writes_before_a_flush_form_one_record() {
        run(async {
            let (a, mut wire) = tokio::io::duplex(1 << 10);
            let mut a = writer(a);
            a.write_all(b"headcontent").await.expect("room");
            a.write_all(b" and more").await.expect("room");
            a.shutdown().await.expect("room");
            let mut bytes = Vec::new();
            wire.read_to_end(&mut bytes).await.expect("an end");
            assert_eq!(bytes.len(), HEAD + 20 + TAG);
            assert_eq!(read(&bytes).await, ("headcontent and more".into(), None));
        });
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// Data round-trips for any write, transport and read chunk sizes.
        #[test]
        fn data_round_trips(
            room in 50_usize..200_000,
            pieces in prop::collection::vec((0_usize..150_000, any::<bool>()), 0..6),
            part in 50_usize..200_000,
        ) {
            run(async {
                let (a, b) = tokio::io::duplex(room);
                let (mut a, mut b) = (writer(a), reader(b));
                let len: usize = pieces.iter().map(|(len, _)| len).sum();
                let all: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
                let write = async {
                    let mut rest = &all[..];
                    for (len, is_flushed) in &pieces {
                        let (piece, behind) = rest.split_at(*len);
                        a.write_all(piece).await.expect("it is read");
                        if *is_flushed {
                            a.flush().await.expect("it is read");
                        }
                        rest = behind;
                    }
                    a.shutdown().await.expect("it is read");
                };
                let read = async {
                    let (mut read, mut bytes) = (Vec::new(), vec![0; part]);
                    loop {
                        match b.read(&mut bytes).await.expect("what was written") {
                            0 => return read,
                            len => read.extend_from_slice(&bytes[..len]),
                        }
                    }
                };
                let ((), read) = tokio::join!(write, read);
                assert!(read == all, "{} of {len} bytes", read.len());
                assert!(a.outgoing.bytes.capacity() <= BATCH_MAX);
                assert!(b.incoming.bytes.capacity() <= RECORD_MAX);
            });
        }

        /// Arbitrary input never panics the receiver.
        #[test]
        fn arbitrary_input_is_rejected(bytes in prop::collection::vec(any::<u8>(), 1..200)) {
            let (text, end) = run(read(&bytes));
            assert!(text.is_empty() && end.is_some());
        }
    }
}
