//! Full synchronization of a durable shard, which writes the primary's RDB file to the shard's log.
//!
//! This may take longer than the primary retains new writes. The replication stream is therefore
//! read concurrently and buffered until the log contains the whole file. Otherwise every attempt
//! would end in another full synchronization.

use super::{ACK_PERIOD, CHUNK_BYTES, End, LOG_POLL, Session, Step, outcome};
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::persistence::RdbIn;
use holdfast_executor::persistence::rdb::aux_fields::StreamStart;
use holdfast_executor::persistence::rdb::load::SyncEnd;
use holdfast_executor::replication::replica::Taken;
use holdfast_executor::requests::LogFilePiece;
use holdfast_net::tls::peer::PeerStream;
use holdfast_resp::write;
use tokio::io::AsyncReadExt;
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

/// The stream buffer's limit is at least the RDB file's size divided by this value. A larger file
/// takes longer to log, so more writes arrive in the meantime.
const BUFFER_DIVISOR: u64 = 8;

/// Returns the stream buffer limit while a file of `file_bytes` is being logged, or 0 for no limit.
/// `limit` is this node's `client-output-buffer-limit` for replicas.
fn kept_bytes_max(limit: usize, file_bytes: u64) -> u64 {
    match limit as u64 {
        0 => 0,
        limit => limit.max(file_bytes / BUFFER_DIVISOR),
    }
}

/// Writes the primary's RDB file to the shard's log, at the rate at which the log commits.
pub(super) async fn log_file(
    executor: ExecutorHandle,
    link: u64,
    mut input: Box<dyn RdbIn>,
    start: StreamStart,
) -> SyncEnd {
    let mut later = None;
    loop {
        let Some(piece) = later.take().or_else(|| input.poll()) else {
            tokio::time::sleep(LOG_POLL).await;
            continue;
        };
        match executor.run(LogFilePiece(link, piece, start.clone())).await {
            Ok(Taken::Piece(keys)) => keys.into_iter().for_each(|keys| input.give_back(keys)),
            Ok(Taken::Later(piece)) => {
                later = Some(piece);
                tokio::time::sleep(LOG_POLL).await;
            }
            Ok(Taken::End(end)) => return end,
            Err(_) => return SyncEnd::GivenUp,
        }
    }
}

impl Session {
    /// Buffers the replication stream until the log contains the RDB file, up to
    /// [`kept_bytes_max`]. The primary must retain anything beyond that limit.
    pub(super) async fn wait_logged(
        &mut self,
        stream: &mut PeerStream,
        mut logged: oneshot::Receiver<SyncEnd>,
    ) -> Step<()> {
        let mut ack = Vec::new();
        // Some primaries do not start the stream until they receive an acknowledgement of the file.
        // Acknowledge offset 0, since nothing is known to be committed yet.
        write::command(&mut ack, &["REPLCONF", "ACK", "0"]);
        let mut ticks = interval(ACK_PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let limit = kept_bytes_max(self.plan.ahead_bytes_max, self.file_bytes);
        self.plan.ahead.begin();
        // Part of the stream may have been read along with the end of the file.
        self.plan.ahead.add(self.buf.len());
        // Carry on if the connection is lost: the next connection resumes after the buffered data.
        let mut is_lost = false;
        let mut has_warned = false;
        loop {
            if self.buf.len() >= CHUNK_BYTES {
                let piece = std::mem::take(&mut self.buf);
                self.ahead.push(piece);
            }
            let bytes_max = crate::host_memory::stream_bytes_max(limit, self.plan.ahead.bytes());
            let has_room = self.plan.ahead.bytes() <= bytes_max;
            if !has_room && !std::mem::replace(&mut has_warned, true) {
                warn!(
                    "Clients have written more than {bytes_max} bytes to the primary while its \
                     RDB file is being written to this shard's log, so buffering has stopped. If \
                     the full sync keeps repeating, raise the replica limit in \
                     'client-output-buffer-limit' on all nodes of this shard, or add memory"
                );
            }
            // Fill each chunk completely, even if the reads are small.
            if self.buf.capacity() < CHUNK_BYTES {
                self.buf.reserve_exact(CHUNK_BYTES - self.buf.len());
            }
            tokio::select! {
                biased;
                end = &mut logged => return match end {
                    Ok(SyncEnd::Failed) => Err(End::Unloggable),
                    end => outcome(end.ok()),
                },
                _ = ticks.tick(), if !is_lost => {
                    is_lost = self.send(stream, &ack).await.is_err();
                }
                read = stream.read_buf(&mut self.buf), if has_room && !is_lost => match read {
                    Ok(0) | Err(_) => {
                        info!("Connection with primary lost while writing its RDB file to the log");
                        is_lost = true;
                    }
                    Ok(bytes) => self.plan.ahead.add(bytes),
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that the stream buffer's limit grows with the size of the file. Otherwise the full
    /// synchronization of a large server would restart forever.
    #[test]
    fn stream_buffer_limit_grows_with_file_size() {
        const MIB: usize = 1 << 20;
        let kept = |limit, file_mib: u64| kept_bytes_max(limit, file_mib << 20) >> 20;
        assert_eq!(kept(256 * MIB, 100), 256);
        assert_eq!(kept(256 * MIB, 40_000), 5000);
        assert_eq!(kept(0, 40_000), 0, "no limit");
    }
}
