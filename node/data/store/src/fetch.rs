//! Reads cold values in parallel, with one disk read each.
//!
//! The disk's thread verifies a record, and decodes a short string. The engine's thread decodes
//! other values if that is cheaper than handing them to another thread.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex};
use std::task::Waker;

use bytes::Bytes;
use holdfast_engine::tier::{ColdKey, ColdRef, Handle, ReadError};
use holdfast_engine::{Engine, Type, TypeLimits, Value};
use holdfast_raft_log::batch_sizes::varied;
use holdfast_raft_log::disk::DirectRead;
use holdfast_rdb::record::is_cheap;
use tokio::sync::oneshot;

use crate::env::{Env, Task, lock};
use crate::segment::file_of;

/// Larger records use a lane of their own, so that they never delay small ones.
const SMALL_BYTES_MAX: u32 = 32 << 10;
/// A lane starts no read while this many reads or bytes are in flight or being decoded.
const READS_MAX: usize = 256;
const BYTES_MAX: u64 = 8 << 20;
/// The decoding tasks of a lane, and the payload bytes after which a task takes no more.
const DECODERS_MAX: usize = 2;
const DECODER_BYTES: usize = 64 << 10;

type Decoded = Result<Value, ReadError>;
type Arrival = (Request, Result<Content, ReadError>);

enum Content {
    Value(Value),
    Payload(Bytes),
}

/// The end of a fetch. Even without an error, the key may be cold, because its record has moved.
#[derive(Debug)]
pub struct Fetched {
    pub key: ColdKey,
    pub error: Option<ReadError>,
}

pub(crate) enum Purpose {
    /// Caches the value in the engine.
    Install,
    /// Also removes its location.
    Recall,
    Reply(oneshot::Sender<Decoded>),
}

struct Request {
    key: ColdKey,
    purpose: Purpose,
}

struct Inbox {
    arrivals: Mutex<Vec<Arrival>>,
    waker: Waker,
}

impl Inbox {
    fn push(&self, arrival: Arrival) -> Option<Waker> {
        let mut arrivals = lock(&self.arrivals);
        arrivals.push(arrival);
        (arrivals.len() == 1).then(|| self.waker.clone())
    }
}

#[derive(Default)]
struct Lane {
    queue: VecDeque<Request>,
    reads: usize,
    bytes: u64,
    undecoded: VecDeque<(Request, Bytes)>,
    decoders: Vec<(Vec<Request>, Task<Vec<Decoded>>)>,
}

fn decode(segment: &Handle, payload: Bytes, limits: &TypeLimits) -> Decoded {
    file_of(segment)?.decode(payload, limits)
}

impl Lane {
    fn start_decoders(&mut self, env: &Env, limits: TypeLimits) {
        while !self.undecoded.is_empty() && self.decoders.len() < DECODERS_MAX {
            let (mut requests, mut payloads, mut bytes) = (Vec::new(), Vec::new(), 0);
            while bytes < DECODER_BYTES
                && let Some((request, payload)) = self.undecoded.pop_front()
            {
                bytes += payload.len();
                payloads.push((request.key.cold.segment.clone(), payload));
                requests.push(request);
            }
            let task = Task::start(env, async move {
                let values = payloads
                    .into_iter()
                    .map(|(segment, it)| decode(&segment, it, &limits));
                Ok(Vec::from_iter(values))
            });
            self.decoders.push((requests, task));
        }
    }

    fn poll_decoders(&mut self, env: &Env, out: &mut Vec<(Request, Decoded)>) {
        self.decoders.retain_mut(|(requests, task)| {
            match task.poll(env) {
                None => return true,
                Some(Ok(values)) => out.extend(requests.drain(..).zip(values)),
                Some(Err(error)) => {
                    let error = ReadError::Unavailable(error.to_string());
                    out.extend(requests.drain(..).map(|it| (it, Err(error.clone()))));
                }
            }
            false
        });
    }
}

pub(crate) struct Fetcher {
    lanes: [Lane; 2],
    /// The places of the pending requests with [`Purpose::Install`].
    installs: BTreeSet<(u32, u128)>,
    pub recalls: usize,
    pub pending: usize,
    pub pending_bytes: u64,
    inbox: Arc<Inbox>,
    /// Empty buffers, kept for their capacity.
    arrivals: Vec<Arrival>,
    batch: Vec<DirectRead>,
}

fn place(cold: &ColdRef) -> (u32, u128) {
    (cold.offset, cold.segment.id())
}

impl Fetcher {
    pub fn new(waker: Waker) -> Fetcher {
        Fetcher {
            lanes: Default::default(),
            installs: BTreeSet::new(),
            recalls: 0,
            pending: 0,
            pending_bytes: 0,
            inbox: Arc::new(Inbox {
                arrivals: Mutex::default(),
                waker,
            }),
            arrivals: Vec::new(),
            batch: Vec::new(),
        }
    }

    fn lane(&mut self, cold: &ColdRef) -> &mut Lane {
        &mut self.lanes[usize::from(cold.len > SMALL_BYTES_MAX)]
    }

    pub fn is_installing(&self, cold: &ColdRef) -> bool {
        self.installs.contains(&place(cold))
    }

    /// Queues a read. Returns `false` if the same value is being installed already.
    pub fn push(&mut self, key: ColdKey, purpose: Purpose) -> bool {
        if matches!(purpose, Purpose::Install) && !self.installs.insert(place(&key.cold)) {
            return false;
        }
        self.recalls += usize::from(matches!(purpose, Purpose::Recall));
        self.pending += 1;
        self.pending_bytes += u64::from(key.cold.len);
        self.lane(&key.cold)
            .queue
            .push_back(Request { key, purpose });
        true
    }

    pub fn submit(&mut self, env: &Env) {
        for lane in &mut self.lanes {
            while lane.reads < varied(READS_MAX, 2)
                && lane.bytes < BYTES_MAX
                && let Some(request) = lane.queue.pop_front()
            {
                lane.reads += 1;
                lane.bytes += u64::from(request.key.cold.len);
                self.batch.extend(prepare(request, self.inbox.clone()));
            }
        }
        if !self.batch.is_empty() {
            env.dir.disk().read_direct(&mut self.batch);
        }
    }

    pub fn poll(&mut self, env: &Env, engine: &mut Engine, out: &mut Vec<Fetched>) {
        if self.pending == 0 {
            return;
        }
        self.submit(env);
        let limits = engine.limits();
        let mut arrivals = std::mem::take(&mut self.arrivals);
        std::mem::swap(&mut arrivals, &mut *lock(&self.inbox.arrivals));
        for chunk in arrivals.chunks(Engine::PREFETCH_MAX) {
            let keys = chunk.iter().map(|(request, _)| &request.key.key[..]);
            engine.prefetch_entries(&mut engine.prefetch_keys(chunk[0].0.key.db, keys));
        }
        for (request, content) in arrivals.drain(..) {
            match content {
                Ok(Content::Value(value)) => out.extend(self.finish(engine, request, Ok(value))),
                Ok(Content::Payload(payload)) if is_cheap(&payload) => {
                    let value = decode(&request.key.cold.segment, payload, &limits);
                    out.extend(self.finish(engine, request, value));
                }
                Ok(Content::Payload(payload)) => self
                    .lane(&request.key.cold)
                    .undecoded
                    .push_back((request, payload)),
                Err(error) => out.extend(self.finish(engine, request, Err(error))),
            }
        }
        self.arrivals = arrivals;
        let mut decoded = Vec::new();
        for lane in &mut self.lanes {
            lane.start_decoders(env, limits);
            lane.poll_decoders(env, &mut decoded);
            lane.start_decoders(env, limits);
        }
        for (request, value) in decoded {
            out.extend(self.finish(engine, request, value));
        }
        self.submit(env);
    }

    fn finish(&mut self, engine: &mut Engine, request: Request, value: Decoded) -> Option<Fetched> {
        let Request { key, purpose } = request;
        let (lane, bytes) = (self.lane(&key.cold), u64::from(key.cold.len));
        lane.reads -= 1;
        lane.bytes -= bytes;
        self.pending -= 1;
        self.pending_bytes -= bytes;
        let error = match purpose {
            Purpose::Install => {
                self.installs.remove(&place(&key.cold));
                value.map(|value| engine.install(&key, value)).err()
            }
            Purpose::Recall => {
                self.recalls -= 1;
                if self.recalls == 0 {
                    // Draining may be waiting for these reads.
                    self.inbox.waker.wake_by_ref();
                }
                Some(value.map(|value| engine.replace(&key, value)).err()?)
            }
            Purpose::Reply(reply) => {
                let _ = reply.send(value);
                return None;
            }
        };
        Some(Fetched { key, error })
    }
}

fn unpack(
    ColdKey { key, cold, .. }: &ColdKey,
    read: io::Result<Bytes>,
) -> Result<Content, ReadError> {
    let file = file_of(&cold.segment)?;
    let payload = file.verify(key, cold.offset, read)?;
    Ok(match cold.ty() == Type::Str && is_cheap(&payload) {
        // No limit applies to strings.
        true => Content::Value(file.decode(payload, &TypeLimits::default())?),
        false => Content::Payload(payload),
    })
}

/// Returns the read that delivers `request` to `inbox`, or delivers an error at once.
fn prepare(request: Request, inbox: Arc<Inbox>) -> Option<DirectRead> {
    let cold = &request.key.cold;
    match file_of(&cold.segment).map(|file| file.extent(cold.offset, cold.len as usize)) {
        Ok(extent) => Some(DirectRead {
            extent,
            done: Box::new(move |read| {
                let content = unpack(&request.key, read);
                inbox.push((request, content))
            }),
        }),
        Err(error) => {
            inbox.push((request, Err(error)))?.wake();
            None
        }
    }
}
