//! Decodes a large chunk of imported keys on another thread, while its command or log entry waits.
//!
//! This only saves time. If it fails, or if the host has no threads, the engine decodes the chunk.

use crate::core::Core;
use crate::core::engine::dump_codec;
use crate::core::host::Host;
use crate::memory::margin::Allowance;
use holdfast_engine::{Engine, LoadBatch};
use holdfast_resp::Memory;
use std::sync::{Arc, Mutex};

/// A shorter chunk is not worth a thread.
const CHUNK_BYTES_MIN: usize = 1 << 20;

pub(crate) struct Decoding {
    chunk: Arc<Vec<u8>>,
    /// The job holds the other reference until it ends.
    keys: Arc<Mutex<Option<LoadBatch>>>,
}

impl Decoding {
    pub fn is_suitable(core: &Core, chunk: &[u8]) -> bool {
        chunk.len() >= CHUNK_BYTES_MIN && core.host.has_file_threads()
    }

    pub fn start(core: &Core, chunk: Arc<Vec<u8>>) -> Decoding {
        let codec = dump_codec(&core.config, core.engine.limits()).0;
        let mut batch = LoadBatch::new(core.engine.placer());
        let keys = Arc::new(Mutex::new(None));
        let (input, output) = (chunk.clone(), keys.clone());
        core.host.spawn_file_job(Box::new(move |host: &dyn Host| {
            let room = || Allowance::Margin(host).room();
            if codec.read_keys(0, &input, &mut batch, &room).is_ok()
                && let Ok(mut keys) = output.lock()
            {
                *keys = Some(batch);
            }
        }));
        Decoding { chunk, keys }
    }

    pub fn is_running(&self) -> bool {
        Arc::strong_count(&self.keys) > 1
    }

    /// Passes the result to the engine, which is about to load the chunk.
    pub fn finish(self, engine: &mut Engine) {
        if let Some(keys) = self.keys.lock().ok().and_then(|mut it| it.take()) {
            engine.offer_decoded(self.chunk, keys);
        }
    }
}
