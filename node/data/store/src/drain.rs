//! Moves all values back into memory, after tiering was turned off.

use holdfast_engine::Engine;
use holdfast_engine::tier::Cursor;

use crate::env::Env;
use crate::fetch::{Fetcher, Purpose};

/// The entries visited per step, and the reads that may be pending before it. Clients' reads queue
/// behind these.
const BATCH: usize = 256;
/// The pause before another pass, which finds the values that were missed or unreadable.
const RETRY_MS: u64 = 1000;

#[derive(Default)]
pub(crate) struct Drain {
    cursor: Cursor,
    resumes_at_ms: u64,
}

impl Drain {
    /// Returns whether another step should follow at once.
    pub fn step(&mut self, env: &Env, engine: &mut Engine, fetcher: &mut Fetcher) -> bool {
        if !engine.has_locations() || env.now_ms < self.resumes_at_ms || fetcher.recalls >= BATCH {
            return false;
        }
        let mut keys = Vec::new();
        let next = engine.recall_step(self.cursor, None, BATCH, &mut keys);
        for key in keys {
            fetcher.push(key, Purpose::Recall);
        }
        self.cursor = next.unwrap_or_default();
        if next.is_none() {
            self.resumes_at_ms = env.now_ms + RETRY_MS;
        }
        true
    }
}
