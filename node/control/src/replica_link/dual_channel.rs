//! The replica side of dual-channel full synchronization (`dual-channel-replication-enabled`).
//!
//! The primary's RDB file arrives on a separate connection, the *RDB channel*. Meanwhile the main
//! connection requests the stream from the file's offset and buffers it until the file is loaded,
//! so that the primary does not have to. The primary side is in
//! `holdfast_executor::replication::primary`.

use super::{ACK_PERIOD, CHUNK_BYTES, End, MARK_BYTES, RETRY, Session, Step, broken};
use holdfast_executor::COMPATIBLE_VALKEY_VERSION;
use holdfast_executor::persistence::rdb::aux_fields::StreamStart;
use holdfast_executor::replication::replica::{Ahead, Stage};
use holdfast_executor::requests::{AbandonSync, NoteLink};
use holdfast_net::tls::Tls;
use holdfast_net::tls::peer::PeerStream;
use holdfast_resp::write;
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use tracing::{debug, info};

/// How often a sync that has stopped buffering checks the free memory.
const ROOM_POLL: std::time::Duration = std::time::Duration::from_millis(100);

/// A buffer with more chunks than this is freed on a background thread.
const INLINE_FREE_CHUNKS_MAX: usize = 16;

/// The replication stream buffered while the RDB file loads, in order.
#[derive(Default)]
pub(super) struct StreamBuffer {
    pieces: VecDeque<Vec<u8>>,
    /// Buffer statistics shared with the executor.
    told: Arc<Ahead>,
}

impl StreamBuffer {
    pub fn new(told: Arc<Ahead>) -> StreamBuffer {
        StreamBuffer {
            pieces: VecDeque::new(),
            told,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Appends a chunk. The caller has already added its size to the statistics.
    pub fn push(&mut self, piece: Vec<u8>) {
        self.pieces.push_back(piece);
    }

    pub fn take(&mut self) -> Option<Vec<u8>> {
        let piece = self.pieces.pop_front();
        let left = match (&piece, self.pieces.is_empty()) {
            (Some(piece), false) => self.told.bytes().saturating_sub(piece.len() as u64),
            _ => 0,
        };
        self.told.set(left);
        piece
    }
}

impl Drop for StreamBuffer {
    fn drop(&mut self) {
        self.told.set(0);
        let pieces = std::mem::take(&mut self.pieces);
        if pieces.len() > INLINE_FREE_CHUNKS_MAX {
            self.told.note_freed(pieces.len());
            // If spawning fails, the chunks are freed on this thread.
            #[cfg(not(madsim))]
            let _ = std::thread::Builder::new().spawn(move || drop(pieces));
        }
    }
}

/// The primary's `$ENDOFF` line, which precedes the RDB file.
struct Offer {
    /// The position at which the stream continues after the file.
    start: StreamStart,
    /// The primary's client id for the RDB channel.
    client: String,
}

impl Session {
    /// Receives the RDB file on a second connection, and the stream that follows it on `main`.
    pub(super) async fn receive_dual_channel(
        &mut self,
        main: &mut PeerStream,
        tls: &Tls,
    ) -> Step<()> {
        info!("Dual channel replication: PSYNC is not possible, initialize RDB channel.");
        let (executor, files) = (self.executor.clone(), self.files.clone());
        let mut channel = Session::new(executor, files, self.link, self.plan.clone());
        channel.is_file_channel = true;
        let mut stream = channel.connect(tls).await?;
        let offer = {
            let mut asked = pin!(channel.ask_for_file(&mut stream));
            loop {
                match timeout(ACK_PERIOD, &mut asked).await {
                    Ok(offer) => break offer?,
                    // Other replicas may be served first. Send a keepalive, since the primary
                    // closes idle clients.
                    Err(_) => self.send(main, b"\n").await?,
                }
            }
        };
        let received = self
            .receive_both(main, &mut channel, &mut stream, &offer)
            .await;
        if received.is_err() {
            info!("Dual channel replication: Aborting dual channel sync");
            // If the executor has exited, there is no load to abort.
            let _ = self.executor.run(AbandonSync(self.link)).await;
        }
        received
    }

    async fn receive_both(
        &mut self,
        main: &mut PeerStream,
        channel: &mut Session,
        stream: &mut PeerStream,
        offer: &Offer,
    ) -> Step<()> {
        let (executor, link) = (self.executor.clone(), self.link);
        self.plan.ahead.begin();
        let mut file = pin!(channel.receive_file(stream, offer.start.clone()));
        let mut is_loaded = false;
        {
            let mut asked = pin!(self.request_stream_after_file(main, offer));
            loop {
                tokio::select! {
                    biased;
                    answer = &mut asked => break answer?,
                    loaded = &mut file, if !is_loaded => {
                        if matches!(loaded, Err(End::Broken(_) | End::Unloadable)) {
                            // The load failed, but wait briefly for the `PSYNC` reply before
                            // closing the connection. That gives the primary the chance to log why
                            // it cannot continue the stream.
                            let _ = timeout(RETRY, &mut asked).await;
                        }
                        loaded?;
                        is_loaded = true;
                        // The stream is not established yet.
                        let noted = executor.run(NoteLink(link, Stage::Handshake));
                        if !noted.await.unwrap_or(false) {
                            return Err(End::Unwanted);
                        }
                    }
                }
            }
        }
        if is_loaded {
            debug!("Dual channel replication: Psync established after rdb load");
            return self.note(Stage::Connected).await;
        }
        tokio::select! {
            biased;
            loaded = &mut file => loaded,
            lost = self.buffer_stream(main) => lost,
        }
    }

    /// Requests the RDB file on the RDB channel.
    async fn ask_for_file(&mut self, stream: &mut PeerStream) -> Step<Offer> {
        let mut out = Vec::new();
        let mut answers = 1 + usize::from(self.write_auth(&mut out));
        let port = self.plan.announced_port.to_string();
        let mut options = vec!["REPLCONF", "capa", "eof"];
        options.extend(["rdb-only", "1", "rdb-channel", "1"]);
        options.extend([
            "listening-port",
            &port,
            "version",
            COMPATIBLE_VALKEY_VERSION,
        ]);
        write::command(&mut out, &options);
        if let Some(ip) = &self.plan.announced_ip {
            write::command(&mut out, &["REPLCONF", "ip-address", ip]);
            answers += 1;
        }
        self.send(stream, &out).await?;
        for _ in 0..answers {
            let answer = self.line(stream).await?;
            if answer.starts_with('-') {
                return Err(broken(format!(
                    "Dual channel replication: the primary refused the RDB channel: {answer}"
                )));
            }
        }
        let line = self.question(stream, &["SYNC"]).await?;
        let words = line.strip_prefix("$ENDOFF:").unwrap_or_default();
        let words: Vec<&str> = words.split(' ').collect();
        // Ignore the database number: the RDB file also records the stream's selected database.
        if let [offset, id, _, client] = words[..]
            && let Ok(offset) = offset.parse()
            && id.len() == MARK_BYTES
        {
            return Ok(Offer {
                start: StreamStart {
                    id: id.into(),
                    offset,
                },
                client: client.into(),
            });
        }
        Err(broken(format!(
            "Dual channel replication: Received unexpected $ENDOFF response: {line}"
        )))
    }

    /// Requests the stream from the RDB file's offset on the main connection.
    async fn request_stream_after_file(
        &mut self,
        main: &mut PeerStream,
        offer: &Offer,
    ) -> Step<()> {
        let identify = ["REPLCONF", "set-rdb-client-id", &offer.client];
        let answer = self.question(main, &identify).await?;
        if answer.starts_with('-') {
            return Err(broken(format!(
                "Dual channel replication: the primary does not recognize the RDB channel: \
                 {answer}"
            )));
        }
        // If the executor has exited, the next step detects it.
        let _ = self.executor.read(|ex| ex.pause_before_stream()).await;
        let (id, next) = (&offer.start.id, (offer.start.offset + 1).to_string());
        info!(
            "Dual channel replication: Trying a partial resynchronization using main channel (request {id}:{next})."
        );
        let answer = self.question(main, &["PSYNC", id, &next]).await?;
        let mut words = answer.split(' ');
        // Accept only a continuation with the same replication ID as the RDB file. With another ID,
        // the primary's history may have diverged from the file. This attempt is then aborted, and
        // the next one finds out with a new `PSYNC` whether it can continue.
        let goes_on =
            words.next() == Some("+CONTINUE") && words.next().is_none_or(|name| name == id);
        if !goes_on {
            return Err(broken(format!(
                "Dual channel replication: Aborting dual channel sync. Main channel psync result {answer}"
            )));
        }
        info!(
            "Dual channel replication: PRIMARY <-> REPLICA sync: Primary accepted a Partial Resynchronization."
        );
        Ok(())
    }

    /// Buffers the incoming stream. Returns only if the connection fails.
    async fn buffer_stream(&mut self, main: &mut PeerStream) -> Step<()> {
        let max = self.plan.ahead_bytes_max as u64;
        // Part of the stream may have been read along with the `PSYNC` reply.
        self.plan.ahead.add(self.buf.len());
        loop {
            if self.buf.len() >= CHUNK_BYTES {
                let piece = std::mem::take(&mut self.buf);
                self.ahead.push(piece);
            }
            if max > 0 && self.plan.ahead.bytes() > max {
                info!(
                    "Dual channel replication: Replication buffer limit reached ({max} bytes), stopping buffering. \
                     Further accumulation will occur on primary side."
                );
                return std::future::pending().await;
            }
            // The room grows when the old data is freed.
            let buffered = self.plan.ahead.bytes();
            while buffered > crate::host_memory::stream_bytes_max(max, buffered) {
                tokio::time::sleep(ROOM_POLL).await;
            }
            // Fill each chunk completely, even if the reads are small.
            if self.buf.capacity() < CHUNK_BYTES {
                self.buf.reserve_exact(CHUNK_BYTES - self.buf.len());
            }
            match main.read_buf(&mut self.buf).await {
                Ok(0) => {
                    return Err(broken(
                        "Dual channel replication: Provisional primary closed connection",
                    ));
                }
                Ok(bytes) => self.plan.ahead.add(bytes),
                Err(error) => {
                    return Err(broken(format!(
                        "Dual channel replication: Reading from primary: {error}"
                    )));
                }
            }
        }
    }
}
