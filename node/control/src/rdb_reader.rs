//! Decodes an RDB file into batches, which the executor loads between iterations of its event loop.

use holdfast_engine::LoadBatch;
use holdfast_executor::persistence::{Databases, Failure, LoadRequest, Loaded, RdbIn};
use holdfast_rdb::{BatchSize, Event, Fault, RdbError, RdbReader, ReadOptions};
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::Duration;

/// Capacity of the queues of decoded batches to the executor, and of emptied batches back to the
/// reader.
const QUEUE: usize = 8;
/// Read size in bytes.
const READ_BYTES: usize = 256 << 10;
/// Read size if memory is checked after each read. Decompression can expand it about 90 times.
const CHECKED_READ_BYTES: usize = 16 << 10;
/// Memory that is always granted to the keys of one batch.
const UNCHECKED_BYTES: usize = 256 << 10;
const LACKS_MEMORY: &str = "This shard lacks the memory for a key in its primary's RDB file";
/// A batch is handed over once it reaches this many keys or input bytes.
const BATCH: BatchSize = BatchSize {
    keys: 512,
    bytes: 64 << 10,
};
/// Minimum size of a key in the file: a type byte, two lengths and, usually, a non-empty name.
const KEY_BYTES_MIN: u64 = 4;

struct FileIn {
    from: Receiver<Loaded>,
    back: SyncSender<LoadBatch>,
    read: Arc<AtomicU64>,
    total: u64,
}

/// A callback that receives the decoded output.
type Give = Box<dyn Fn(Loaded) -> Result<(), Gone> + Send>;

/// Creates the reader's and the executor's halves of a load.
fn sides(
    request: LoadRequest,
    total: u64,
    to: Give,
    from: Receiver<Loaded>,
) -> (Reading, Box<dyn RdbIn>) {
    let read = Arc::new(AtomicU64::new(0));
    let (back, emptied) = sync_channel(QUEUE);
    let reading = Reading {
        request,
        to,
        emptied,
        progress: read.clone(),
        total,
    };
    let input = FileIn {
        from,
        back,
        read,
        total,
    };
    (reading, Box::new(input))
}

/// Decodes `source` on a new thread. `survey`, if given, is a second handle to the same file, which
/// is validated in full first.
///
/// # Errors
/// Fails if the thread cannot be spawned.
#[cfg(not(madsim))]
pub fn read_from(
    request: LoadRequest,
    survey: Option<impl Read + Send + 'static>,
    source: impl Read + Send + 'static,
    total: u64,
) -> io::Result<Box<dyn RdbIn>> {
    let (to, from) = sync_channel(QUEUE);
    let give = Box::new(move |loaded| to.send(loaded).map_err(|_| Gone));
    let (reading, input) = sides(request, total, give, from);
    std::thread::Builder::new()
        .name("rdb-load".into())
        .spawn(move || reading.run(survey, source))?;
    Ok(input)
}

/// Decodes the whole file synchronously, since the simulator has no threads.
#[cfg(madsim)]
pub fn read_at_once(request: LoadRequest, file: &[u8]) -> Box<dyn RdbIn> {
    let (to, from) = std::sync::mpsc::channel();
    let give = Box::new(move |loaded| to.send(loaded).map_err(|_| Gone));
    let survey = request.databases.map(|_| file);
    let (reading, input) = sides(request, file.len() as u64, give, from);
    reading.run(survey, file);
    input
}

/// The executor has cancelled the load.
struct Gone;

fn failure(e: &RdbError) -> Failure {
    Failure {
        lines: e.log_lines(),
        damaged: matches!(e.fault, Fault::Checksum | Fault::Short | Fault::Malformed),
    }
}

fn other(line: String) -> Failure {
    Failure {
        lines: vec![line],
        damaged: false,
    }
}

type Outcome = Result<Result<(), Failure>, Gone>;

/// The reader's state.
struct Reading {
    request: LoadRequest,
    to: Give,
    emptied: Receiver<LoadBatch>,
    progress: Arc<AtomicU64>,
    total: u64,
}

impl Reading {
    fn run(self, survey: Option<impl Read>, source: impl Read) {
        let surveyed = survey.map(|file| self.surveyor().read_all(file));
        let read = match surveyed {
            None | Some(Ok(Ok(()))) => self.read_all(source),
            Some(refused) => refused,
        };
        let last = match read {
            Ok(Ok(())) => Loaded::End,
            Ok(Err(failure)) => Loaded::Failed(failure),
            Err(Gone) => return,
        };
        // The executor may have cancelled the load.
        let _ = self.send(last);
    }

    /// Returns a reader with the same settings that only validates the file and discards its
    /// output.
    fn surveyor(&self) -> Reading {
        let (back, emptied) = sync_channel(1);
        let progress = Arc::downgrade(&self.progress);
        let drop_it = move |loaded: Loaded| {
            if let Loaded::Keys(mut batch) = loaded {
                batch.clear();
                // If the queue is full, the batch is dropped.
                let _ = back.try_send(batch);
            }
            // Stop if the load was cancelled. The reader and the executor each hold a reference to
            // the progress counter, and the executor drops its reference when it cancels.
            match progress.strong_count() {
                0 | 1 => Err(Gone),
                _ => Ok(()),
            }
        };
        Reading {
            request: LoadRequest {
                key_delay_us: 0,
                ..self.request.clone()
            },
            to: Box::new(drop_it),
            emptied,
            progress: Arc::default(),
            total: self.total,
        }
    }

    fn send(&self, loaded: Loaded) -> Result<(), Gone> {
        (self.to)(loaded)
    }

    /// Sends a non-empty batch to the executor and replaces it with an empty one.
    fn hand_over(&self, batch: &mut LoadBatch) -> Result<(), Gone> {
        if batch.is_empty() {
            return Ok(());
        }
        let next = self
            .emptied
            .try_recv()
            .unwrap_or_else(|_| LoadBatch::new(self.request.placer));
        self.send(Loaded::Keys(std::mem::replace(batch, next)))
    }

    fn read_all(&self, mut file: impl Read) -> Outcome {
        let request = &self.request;
        let mut reader = RdbReader::with_options(ReadOptions {
            limits: request.limits,
            relaxed: request.relaxed,
            checksum: request.checksum,
            ..ReadOptions::default()
        });
        let mut size = BATCH;
        if request.key_delay_us != 0 {
            let keys = request.key_delay_us.min(-1).unsigned_abs();
            size.keys = size.keys.min(usize::try_from(keys).unwrap_or(usize::MAX));
        }
        let mut chunk = vec![0; request.memory.map_or(READ_BYTES, |_| CHECKED_READ_BYTES)];
        let mut balance = holdfast_heap::thread_balance();
        let mut batch = LoadBatch::new(request.placer);
        let mut db = 0;
        loop {
            let n = match file.read(&mut chunk) {
                Ok(n) => n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(e) => return Ok(Err(other(format!("Error reading the RDB file: {e}")))),
            };
            if n == 0 {
                self.hand_over(&mut batch)?;
                return Ok(reader.end_of_input().map_err(|e| failure(&e)));
            }
            reader.feed(&chunk[..n]);
            loop {
                if let Some(memory) = request.memory {
                    // Logging a key takes two further copies.
                    let bytes_max = (memory.room() / 2).max(UNCHECKED_BYTES);
                    let held = holdfast_heap::thread_balance().wrapping_sub(balance);
                    if usize::try_from(held).is_ok_and(|it| it > bytes_max) {
                        return Ok(Err(other(LACKS_MEMORY.into())));
                    }
                    reader.limit_strings(bytes_max);
                }
                let event = match reader.poll_batch(&mut batch, size) {
                    // A message per slot would cost more than growing a small table.
                    Ok(Some(Event::SlotInfo { keys: ..64, .. })) => continue,
                    // Valkey's form of that hint is unused. Ending the batch for it would cost a
                    // durable shard one log entry per slot.
                    Ok(Some(Event::Aux { name, .. })) if name == b"slot-info" => continue,
                    Ok(Some(event)) => event,
                    Ok(None) => break,
                    Err(e) if request.memory.is_some() && e.is_too_long() => {
                        return Ok(Err(other(format!("{LACKS_MEMORY}: {}", e.reason))));
                    }
                    Err(e) => {
                        self.hand_over(&mut batch)?;
                        return Ok(Err(failure(&e)));
                    }
                };
                self.hand_over(&mut batch)?;
                balance = holdfast_heap::thread_balance();
                match event {
                    Event::Batch => {
                        self.progress.store(reader.offset(), Ordering::Relaxed);
                        if request.key_delay_us != 0 {
                            delay(request.key_delay_us);
                        }
                    }
                    Event::Version { .. } => self.send(Loaded::Accepted)?,
                    Event::EmptyKey(key) => self.send(Loaded::EmptyKey(key))?,
                    Event::Definition(kind, text) => self.send(Loaded::Definition(kind, text))?,
                    Event::SlotImport { job, ranges } => {
                        self.send(Loaded::SlotImport(job, ranges))?;
                    }
                    Event::Aux { name, value } => self.send(Loaded::Aux(name, value))?,
                    Event::SelectDb(number) => {
                        let refusal = |it: Databases| it.refusal(number.into());
                        if let Some(line) = request.databases.and_then(refusal) {
                            return Ok(Err(other(line)));
                        }
                        db = number;
                    }
                    Event::ResizeDb { keys, .. } => self.expect(db, None, keys)?,
                    Event::SlotInfo { slot, keys, .. } => {
                        if let Ok(slot) = u16::try_from(slot) {
                            self.expect(db, Some(slot), keys)?;
                        }
                    }
                    Event::End => {
                        self.progress.store(reader.offset(), Ordering::Relaxed);
                        return Ok(Ok(()));
                    }
                    _ => {}
                }
            }
        }
    }

    /// Forwards a key count hint. The hint is untrusted, so it is capped by the file's size.
    fn expect(&self, db: u32, slot: Option<u16>, keys: u64) -> Result<(), Gone> {
        let keys = usize::try_from(keys.min(self.total / KEY_BYTES_MIN)).unwrap_or(0);
        self.send(Loaded::Expect { db, slot, keys })
    }
}

/// Sleeps after a batch, for `key-load-delay`. A positive setting is microseconds per key. A
/// negative one is the number of keys per microsecond.
fn delay(setting: i64) {
    let us = u64::try_from(setting).unwrap_or(1);
    std::thread::sleep(Duration::from_micros(us));
}

impl RdbIn for FileIn {
    fn poll(&mut self) -> Option<Loaded> {
        match self.from.try_recv() {
            Ok(loaded) => Some(loaded),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => Some(gone()),
        }
    }

    fn wait(&mut self) -> Loaded {
        self.from.recv().unwrap_or_else(|_| gone())
    }

    fn give_back(&mut self, batch: LoadBatch) {
        // If the queue is full, the batch is dropped.
        let _ = self.back.try_send(batch);
    }

    fn progress(&self) -> (u64, u64) {
        (self.read.load(Ordering::Relaxed), self.total)
    }
}

fn gone() -> Loaded {
    Loaded::Failed(other("the reader thread has exited".into()))
}
