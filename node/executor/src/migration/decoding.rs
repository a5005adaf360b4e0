//! Decodes a large chunk of imported keys on another thread, while its command or log entry waits.
//!
//! If the host has no threads, the engine decodes the chunk.

use crate::core::Core;
use crate::core::engine::dump_codec;
use crate::core::host::Host;
use crate::memory::margin::Allowance;
use holdfast_engine::{BadPayload, Engine, LoadBatch};
use holdfast_resp::Memory;
use std::sync::{Arc, Mutex};

/// A shorter chunk is not worth a thread.
const CHUNK_BYTES_MIN: usize = 1 << 20;

pub(crate) struct Decoding {
    chunk: Arc<Vec<u8>>,
    /// The job holds the other reference until it ends.
    keys: Arc<Mutex<Option<Result<LoadBatch, BadPayload>>>>,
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
        core.host.spawn_decoding(Box::new(move |host: &dyn Host| {
            let room = || Allowance::Margin(host).room();
            let read = codec
                .read_keys(0, &input, &mut batch, &room)
                .map(|()| batch);
            if let Ok(mut keys) = output.lock() {
                *keys = Some(read);
            }
        }));
        Decoding { chunk, keys }
    }

    pub fn is_running(&self) -> bool {
        Arc::strong_count(&self.keys) > 1
    }

    pub fn has_succeeded(&self) -> bool {
        self.keys.lock().is_ok_and(|it| matches!(*it, Some(Ok(_))))
    }

    /// Offers the keys to the engine, which is about to load the chunk. The caller withdraws them.
    pub fn finish(self, engine: &mut Engine) -> Result<(), String> {
        let read = self.keys.lock().ok().and_then(|mut it| it.take());
        let keys = read
            .ok_or("A key could not be decoded")?
            .map_err(BadPayload::into_chunk_error)?;
        engine.offer_decoded(self.chunk, keys);
        Ok(())
    }
}
