//! Scrubs the attachments in the pauses between passes. They can take days to read, which must not
//! delay the checks of the log.

use std::io;
use std::sync::Weak;
use std::time::{Duration, Instant};

use super::IDLE_FACTOR;
use crate::attachments::{AttachmentReader, File};
use crate::group::{Core, rand_u64};

/// The longest pause between two cycles.
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

/// One round over all attachments.
#[derive(Default)]
pub struct Cycle {
    pending: Vec<Weak<File>>,
    busy: Duration,
    not_before: Option<Instant>,
}

impl Cycle {
    /// Verifies files for about `time`, or until the cycle ends.
    pub async fn advance(&mut self, core: &Core, time: Duration) {
        let began = Instant::now();
        if self.pending.is_empty() {
            if self.not_before.is_some_and(|at| began < at) {
                return;
            }
            (self.pending, self.busy) = (core.snapshots.attachments().files(), Duration::ZERO);
            // A node that restarts often must not always check the same files.
            if let count @ 1.. = self.pending.len() as u64 {
                self.pending.rotate_left((rand_u64() % count) as usize);
            }
        }
        while core.scrubs()
            && let Some(file) = self.pending.pop()
        {
            if let Err(error) = verify(core, &file).await {
                tracing::warn!("A segment was not scrubbed: {error}");
                break;
            }
            if began.elapsed() >= time {
                break;
            }
        }
        self.busy += began.elapsed();
        self.not_before = Some(Instant::now() + (self.busy * IDLE_FACTOR).min(PAUSE_MAX));
    }
}

async fn verify(core: &Core, file: &Weak<File>) -> io::Result<()> {
    let Some(held) = file.upgrade().filter(|it| !it.is_damaged()) else {
        return Ok(());
    };
    let mut reader = AttachmentReader::open(held).await?;
    while let Some(chunk) = reader.chunk().await? {
        // Stop once only the reader holds the file, so that its space can be freed.
        if !core.throttle(chunk.len() as u64).await || file.strong_count() == 1 {
            break;
        }
    }
    Ok(())
}
