//! Process-wide JSON document metrics for `INFO`, using valkey-json's field names.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

static DOCUMENTS: AtomicUsize = AtomicUsize::new(0);
static BYTES: AtomicUsize = AtomicUsize::new(0);

/// A guard that counts one document of the given size in the metrics until it is dropped.
#[derive(Debug)]
pub struct Counted(usize);

impl Counted {
    pub fn new(bytes: usize) -> Counted {
        DOCUMENTS.fetch_add(1, Relaxed);
        BYTES.fetch_add(bytes, Relaxed);
        Counted(bytes)
    }
}

impl Clone for Counted {
    fn clone(&self) -> Counted {
        Counted::new(self.0)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        DOCUMENTS.fetch_sub(1, Relaxed);
        BYTES.fetch_sub(self.0, Relaxed);
    }
}

/// The title of the `INFO` section.
pub const TITLE: &str = "json_core_metrics";

pub fn text() -> String {
    let (bytes, documents) = (BYTES.load(Relaxed), DOCUMENTS.load(Relaxed));
    format!("json_total_memory_bytes:{bytes}\r\njson_num_documents:{documents}\r\n")
}
