//! Copies the live records of sparse, small or damaged segments to a new one.
//!
//! Keys get their new locations only after that segment is durable, and only if they still have the
//! old ones. A job can therefore be abandoned at any time. Its writer yields to the log, which also
//! paces its reads.

mod plan;

use std::collections::{BTreeMap, VecDeque};
use std::io;

use bytes::Bytes;
use holdfast_engine::Engine;
use holdfast_engine::tier::{Handle, ReadError, Record};
use holdfast_raft_log::batch_sizes::varied;
use holdfast_raft_log::disk::is_unreadable;

use crate::env::{Env, Task};
use crate::scan::{Scanned, Scanner};
use crate::segment::{LONG_BYTES, SegmentFile, attachment_of, file_of};
use crate::space::Space;
use crate::writer::Writer;
use plan::Candidate;

const PLAN_INTERVAL_MS: u64 = 250;
const RETRY_MS: u64 = 1000;
/// How long a segment is left alone if it is still in use after it was cleaned. Its remaining
/// records are damaged, or belong to flushed keys that a snapshot still needs.
const LEFTOVER_MS: u64 = 300_000;
const CHUNK_BYTES_MAX: u64 = 1 << 20;
const RECORDS_PER_STEP: usize = 768;
/// An urgent job takes this many steps at once, to keep up with the many writes in between.
const URGENT_STEPS: usize = 4;
/// The unit in which a chunk with a bad sector is read again.
const BLOCK_BYTES: usize = 4096;

#[derive(Default)]
pub(crate) struct Cleaner {
    job: Option<Job>,
    plan_at_ms: u64,
    skipped_until_ms: BTreeMap<u128, u64>,
    is_failing: bool,
}

impl Cleaner {
    pub fn is_running(&self) -> bool {
        self.job.is_some()
    }

    /// Returns whether another step should follow at once.
    pub fn step(&mut self, env: &Env, engine: &mut Engine, space: &Space) -> bool {
        let mut has_ended = false;
        if let Some(job) = &mut self.job {
            match job.advance(env, engine) {
                Ok(Progress::More) => return true,
                Ok(Progress::Waiting) => return false,
                Ok(Progress::Done) => {
                    let leftovers = job
                        .victims
                        .iter()
                        .filter(|id| engine.segment(**id).is_some());
                    self.skipped_until_ms
                        .extend(leftovers.map(|id| (*id, env.now_ms + LEFTOVER_MS)));
                    (self.plan_at_ms, self.is_failing) = (env.now_ms, false);
                }
                Err(error) => {
                    if !std::mem::replace(&mut self.is_failing, true) {
                        tracing::warn!(
                            "Cannot clean the segments of cold values, retrying: {error}"
                        );
                    }
                    self.plan_at_ms = env.now_ms + RETRY_MS;
                }
            }
            (self.job, has_ended) = (None, true);
        }
        if env.now_ms >= self.plan_at_ms && space.is_probed {
            self.plan_at_ms = env.now_ms + PLAN_INTERVAL_MS;
            self.job = self.plan(env, engine, space);
        }
        has_ended || self.is_running()
    }

    fn plan(&mut self, env: &Env, engine: &Engine, space: &Space) -> Option<Job> {
        self.skipped_until_ms.retain(|_, until| env.now_ms < *until);
        let candidates = engine.segments().filter_map(|it| {
            let file = attachment_of(&it.handle)?;
            let (id, len) = (file.meta().id, file.meta().len);
            let (live_bytes, is_damaged) = (it.live_bytes, file.is_damaged());
            let candidate = Candidate {
                id,
                len,
                live_bytes,
                is_damaged,
            };
            (!self.skipped_until_ms.contains_key(&id)).then_some(candidate)
        });
        let mut free_bytes = space.free_bytes(env);
        if env.dir.snapshot_only_bytes() == 0 {
            // Other files may have taken the reserve, and only cleaning can restore it.
            free_bytes = free_bytes.max(env.segment_bytes);
        }
        let (victims, is_urgent) =
            plan::choose(candidates.collect(), env.segment_bytes, free_bytes);
        let victims = Vec::from_iter(victims.iter().map(|it| it.id));
        (!victims.is_empty()).then(|| Job {
            victims,
            is_urgent,
            ..Job::default()
        })
    }
}

enum Progress {
    More,
    Waiting,
    Done,
}

/// A record that was copied.
struct Move {
    /// An index into [`Job::victims`].
    victim: u32,
    from: u32,
    to: u32,
    len: u32,
    key_len: u32,
}

#[derive(Default)]
struct Job {
    victims: Vec<u128>,
    is_urgent: bool,
    /// The index of the victim that `reading` reads, or will read next.
    read_victim: usize,
    reading: Task<(Scanner, Vec<Scanned>)>,
    /// The previous chunk, and the index of its victim.
    records: VecDeque<Scanned>,
    victim: usize,
    writer: Option<Writer>,
    target: Option<Handle>,
    /// The moves of each step with their concatenated keys. One list would be slow to grow.
    moves: Vec<(Vec<Move>, Vec<u8>)>,
}

impl Job {
    fn advance(&mut self, env: &Env, engine: &mut Engine) -> io::Result<Progress> {
        let steps = if self.is_urgent { URGENT_STEPS } else { 1 };
        for _ in 0..steps {
            match self.step(env, engine)? {
                Progress::More => {}
                progress => return Ok(progress),
            }
        }
        Ok(Progress::More)
    }

    fn step(&mut self, env: &Env, engine: &mut Engine) -> io::Result<Progress> {
        if let Some(writer) = &mut self.writer {
            match writer.poll(env).transpose()? {
                Some(()) => {
                    env.counters.cleaned_bytes.add(writer.bytes());
                    self.writer = None;
                }
                None if writer.is_closed() || !writer.has_room() => return Ok(Progress::Waiting),
                None => {}
            }
        }
        if !self.records.is_empty() {
            self.copy(env, engine);
        } else if !self.reading.is_idle() {
            let Some((scanner, records)) = self.reading.poll(env).transpose()? else {
                return Ok(Progress::Waiting);
            };
            (self.records, self.victim) = (records.into(), self.read_victim);
            self.read(env, engine, Some(scanner));
        } else if self.read_victim < self.victims.len() {
            self.read(env, engine, None);
        } else if let Some(writer) = &mut self.writer {
            writer.close();
        } else {
            return Ok(self.relocate(engine));
        }
        Ok(Progress::More)
    }

    /// Starts to read the current victim's next chunk, or moves on to the next victim.
    fn read(&mut self, env: &Env, engine: &Engine, scanner: Option<Scanner>) {
        let id = self.victims[self.read_victim];
        let has_more = scanner.as_ref().is_none_or(|it| it.wanted().is_some());
        let Some(used) = engine.segment(id).filter(|_| has_more) else {
            self.read_victim += 1;
            return;
        };
        let len = u32::try_from(used.handle.info().len).unwrap_or(u32::MAX);
        let chunk_bytes = CHUNK_BYTES_MAX.min(env.segment_bytes / 4) as usize;
        let scanner = scanner.unwrap_or_else(|| Scanner::new(id, len, chunk_bytes));
        self.reading = Task::start(env, scan(used.handle.clone(), scanner));
    }

    fn copy(&mut self, env: &Env, engine: &Engine) {
        let (mut moves, mut keys) = (Vec::new(), Vec::new());
        let count = self.records.len().min(varied(RECORDS_PER_STEP, 2));
        for Scanned {
            offset,
            key,
            mut payload,
        } in self.records.drain(..count)
        {
            if !engine.is_live_record(&key, self.victims[self.victim], offset) {
                continue;
            }
            let writer = self.writer.get_or_insert_with(|| Writer::new(env));
            writer.set_urgent(self.is_urgent);
            let tail = match payload.len() {
                ..LONG_BYTES => Bytes::new(),
                _ => std::mem::take(&mut payload),
            };
            let record = writer.append(&key, |out| out.extend_from_slice(&payload), tail);
            keys.extend_from_slice(&key);
            moves.push(Move {
                victim: self.victim as u32,
                from: offset,
                to: record.offset,
                len: record.len,
                key_len: key.len() as u32,
            });
            self.target = Some(record.segment);
        }
        if !moves.is_empty() {
            self.moves.push((moves, keys));
        }
    }

    fn relocate(&mut self, engine: &mut Engine) -> Progress {
        let (Some((moves, keys)), Some(segment)) = (self.moves.pop(), self.target.clone()) else {
            return Progress::Done;
        };
        let mut to = Record {
            segment,
            offset: 0,
            len: 0,
        };
        let mut keys = &keys[..];
        for it in moves {
            let (key, rest) = keys.split_at(it.key_len as usize);
            (keys, to.offset, to.len) = (rest, it.to, it.len);
            engine.relocate_record(key, self.victims[it.victim as usize], it.from, &to);
        }
        Progress::More
    }
}

/// Reads the next chunk, and returns its intact records.
async fn scan(segment: Handle, mut scanner: Scanner) -> io::Result<(Scanner, Vec<Scanned>)> {
    let file = file_of(&segment).map_err(|error| io::Error::other(error.to_string()))?;
    let (offset, len) = scanner.wanted().unwrap_or_default();
    let chunk = match file.read(offset, len).await {
        Ok(chunk) => chunk,
        Err(error) => match file.on_error(&error) {
            ReadError::Unavailable(_) => return Err(error),
            ReadError::Damaged(_) if is_unreadable(&error) => salvage(file, offset, len).await?,
            ReadError::Damaged(_) => Bytes::new(),
        },
    };
    let was_damaged = scanner.is_damaged();
    let records = scanner.feed(&chunk);
    if scanner.is_damaged() && !was_damaged {
        file.on_damage("corrupt record");
    }
    Ok((scanner, records))
}

/// Reads a range block by block, with zeros in place of unreadable blocks.
async fn salvage(file: &SegmentFile, offset: u32, len: usize) -> io::Result<Bytes> {
    let (mut chunk, mut done) = (vec![0; len], 0);
    while done < len {
        let at = offset as usize + done;
        let block = (BLOCK_BYTES - at % BLOCK_BYTES).min(len - done);
        match file.read(at as u32, block).await {
            Ok(bytes) => chunk[done..done + bytes.len()].copy_from_slice(&bytes),
            Err(error) if is_unreadable(&error) => {}
            Err(error) => return Err(error),
        }
        done += block;
    }
    Ok(chunk.into())
}
