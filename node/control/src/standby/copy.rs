//! A mirror's initial copy. The source's snapshot is fetched, decoded and logged concurrently, and
//! is never stored as a file.

use super::client::DATA_TIMEOUT;
use super::{Client, Failure, Link, POLL, RETRY, slots};
use crate::durable::feed::FETCH_WINDOW;
use crate::sync_files::Pieces;
use futures_util::future::try_join;
use holdfast_executor::executor::Executor;
use holdfast_executor::mailbox::Charge;
use holdfast_executor::persistence::{LoadRequest, RdbIn};
use holdfast_executor::replication::replica::Taken;
use holdfast_executor::requests::{BeginCopy, CopyPiece};
use holdfast_feed::{
    FETCH_BYTES, FeedError, Malformed, PIN_MS, Position, Request, Snapshot, Which,
};
use holdfast_standby::Role;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::info;

/// How long an interrupted download waits for its node, which alone has the snapshot, if the source
/// has another leader. Otherwise starting again cannot help, and it waits while the pin may last.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);

/// Copies the node at `address`, and returns the position from which its log continues.
pub(super) async fn run(
    link: &Link,
    address: &str,
    session: u64,
    request: LoadRequest,
) -> Result<Position, Failure> {
    let snapshot = pin(link, address).await?;
    info!(
        "Copying {} bytes from the source at {address}",
        snapshot.len
    );
    link.problem.send_replace(None);
    slots::follow(link, session, &snapshot.slots, None).await?;
    while !link
        .executor
        .run(BeginCopy(session, Box::new(snapshot.clone())))
        .await??
    {
        sleep(POLL).await;
    }
    let (input, pieces) = link
        .files
        .open_fed(request, Some(snapshot.len))
        .map_err(Failure::other)?;
    let download = Download {
        snapshot: &snapshot,
        pieces,
        charge: link.executor.read(Executor::export_charge).await?,
        offset: 0,
    };
    try_join(download.run(link, address), log(link, session, input)).await?;
    info!("The copy of the source is complete");
    Ok(snapshot.position)
}

/// Pins a snapshot that includes the `Pair` entry, and so has no open slot moves.
async fn pin(link: &Link, address: &str) -> Result<Snapshot, Failure> {
    let (mut client, report) = link.connect_to(address).await?;
    let Some(Role::Source { since, .. }) = report.pairing.map(|it| it.role) else {
        return Err(Failure::Rejected("the shard is no longer a source".into()));
    };
    let request = Request::Snapshot(Which::Since(since.index)).words();
    client.timeout = DATA_TIMEOUT;
    let contact = link.leader.subscribe();
    loop {
        match client.call(&request).await {
            Err(Failure::Reply(FeedError::TryAgain(_)))
                if matches!(contact.has_changed(), Ok(false)) =>
            {
                sleep(RETRY).await
            }
            reply => return Ok(Snapshot::decode(reply?)?),
        }
    }
}

struct Download<'a> {
    snapshot: &'a Snapshot,
    pieces: Pieces,
    /// Covers the pieces that wait for the decoder.
    charge: Charge,
    /// How much the decoder has received.
    offset: u64,
}

impl Download<'_> {
    async fn run(mut self, link: &Link, address: &str) -> Result<(), Failure> {
        let mut progress = (0, Instant::now());
        while self.offset < self.snapshot.len && !self.pieces.is_closed() {
            self.recharge();
            let result = async { self.fetch(link.connect_to(address).await?.0).await }.await;
            if self.offset > progress.0 {
                progress = (self.offset, Instant::now());
            }
            let limit = match link.leader().await == address {
                true => Duration::from_millis(PIN_MS),
                false => RESUME_TIMEOUT,
            };
            match result {
                Err(Failure::Unreachable(_) | Failure::Tls(_)) if progress.1.elapsed() < limit => {
                    sleep(4 * RETRY).await
                }
                result => result?,
            }
        }
        Ok(())
    }

    fn recharge(&mut self) {
        let queued = self.pieces.max_capacity() - self.pieces.capacity();
        self.charge.resize((queued + 1) * FETCH_BYTES as usize);
    }

    /// Fetches as much as is possible on one connection.
    async fn fetch(&mut self, mut client: Client) -> Result<(), Failure> {
        let Snapshot { id, len, .. } = *self.snapshot;
        let mut in_flight = 0;
        client.timeout = DATA_TIMEOUT;
        while self.offset < len {
            while in_flight < FETCH_WINDOW && self.offset + in_flight * FETCH_BYTES < len {
                let offset = self.offset + in_flight * FETCH_BYTES;
                client.send(&Request::Fetch { id, offset }.words()).await?;
                in_flight += 1;
            }
            in_flight -= 1;
            let piece = match client.receive().await {
                Err(Failure::Reply(FeedError::TryAgain(_))) => {
                    // A new connection verifies that the node still belongs to the source.
                    sleep(RETRY).await;
                    return Ok(());
                }
                Ok(piece) if piece.is_empty() => return Err(Malformed("snapshot length").into()),
                piece => piece?,
            };
            // After a short reply from a slow, tiered source, the later ones leave a gap.
            let is_short = (piece.len() as u64) < FETCH_BYTES;
            self.offset += piece.len() as u64;
            self.recharge();
            // A decoder that stops reports its own error.
            if self.pieces.send(piece.into()).await.is_err() || (is_short && in_flight > 0) {
                return Ok(());
            }
        }
        // If this fails, the pin expires.
        let _ = client.call(&Request::Release { id }.words()).await;
        Ok(())
    }
}

/// Passes the decoded snapshot to the executor, at the rate at which the log commits.
async fn log(link: &Link, session: u64, mut input: Box<dyn RdbIn>) -> Result<(), Failure> {
    let mut later = None;
    loop {
        while let Some(piece) = later.take().or_else(|| input.poll()) {
            match link.executor.run(CopyPiece(session, piece)).await?? {
                Taken::Piece(keys) => keys.into_iter().for_each(|keys| input.give_back(keys)),
                Taken::Later(piece) => {
                    later = Some(piece);
                    break;
                }
                Taken::End(_) => return Ok(()),
            }
        }
        sleep(POLL).await;
    }
}
