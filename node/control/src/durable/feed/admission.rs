//! Delays reads until the readers' memory has room ([`Pool`]).

use super::POLL;
use holdfast_executor::core::reader_memory::Pool;
use holdfast_executor::journal::MIB;
use tokio::sync::SemaphorePermit;
use tokio::time::sleep;

/// The charge for entries while they are being read and their size is unknown.
pub const READING_BYTES: usize = 4 * MIB;

/// Like [`admit`], but returns `None` instead of waiting.
pub fn try_admit(pool: &Pool) -> Option<SemaphorePermit<'_>> {
    pool.permits.try_acquire().ok().filter(|_| !pool.is_full())
}

/// Waits until a read may start. The caller keeps the permit until it has charged what it read.
pub async fn admit(pool: &Pool) -> SemaphorePermit<'_> {
    let permit = pool
        .permits
        .acquire()
        .await
        .expect("a pool is never closed");
    let mut starved = None;
    while pool.is_full() {
        starved.get_or_insert_with(|| pool.starve());
        sleep(POLL).await;
    }
    permit
}
