//! Reads and verifies an archive. A reader takes no lock, and sees the archive as of its opening.

use crate::key::Decrypting;
use crate::manifest::Manifest;
use crate::patience::ReaderPatience;
use crate::store::{Download, Store};
use crate::{Catalog, Chain, Error, Key, Location, Object, Snapshot, names, recovery, segment};
use bytes::{Buf, Bytes};
use holdfast_feed::{Position, Record};
use std::collections::VecDeque;
use std::io::{self, Read};
use std::ops::Range;
use std::time::Duration;
use xxhash_rust::xxh3::Xxh3;

/// The size of each request for a snapshot.
const RANGE_BYTES: u64 = 8 << 20;
/// Limits for the segments that one iterator downloads ahead, to hide the storage's latency.
const PREFETCH_BYTES_MAX: u64 = 32 << 20;
const PREFETCH_SEGMENTS_MAX: u64 = 32;

/// A number of objects and their total size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub objects: u64,
    pub bytes: u64,
}

impl Tally {
    pub(crate) fn add(&mut self, bytes: u64) {
        self.objects += 1;
        self.bytes += bytes;
    }
}

/// An archive that is open for reading.
pub struct Archive {
    objects: Objects,
    location: Location,
    is_closed: bool,
    pause: Duration,
    fault: Option<String>,
    is_complete: bool,
    pub(crate) catalog: Catalog,
}

/// Reads the snapshots and segments of one archive.
pub(crate) struct Objects {
    pub store: Store,
    pub archive: u64,
    pub key: Option<Key>,
}

impl Archive {
    /// Reads the catalog, or rebuilds it in memory. The archive waits for up to ten minutes
    /// whenever its bucket is unavailable, and says so on standard error.
    ///
    /// # Errors
    /// There is no archive, its catalog cannot be rebuilt, or the location lacks its key.
    pub fn open(location: &Location) -> Result<Archive, Error> {
        let absent = || Error::Invalid(format!("there is no archive at {location}"));
        if !location.is_archive() {
            return Err(absent());
        }
        let store = Store::open(location, Box::<ReaderPatience>::default())?;
        let (manifest, mut catalog, fault, is_complete) = loop {
            let found = recovery::current(&store, location)?.ok_or_else(absent)?;
            let manifest = found.manifest;
            let resolved = manifest.resolve(&store);
            // The writer may have replaced the base since the manifest was read.
            if !matches!(resolved, Ok((_, None)))
                && Manifest::read(&store, names::MANIFEST)?.0.base != manifest.base
            {
                continue;
            }
            let (catalog, fault) = resolved.map_err(recovery::explain_loss)?;
            let fault = fault.map(recovery::describe_spare);
            break (manifest, catalog, found.fault.or(fault), found.is_complete);
        };
        // A writer that orders backups by time may have left the newest state out of them.
        catalog.extend_backup();
        catalog.drop_unused_chains(|_| false);
        catalog.limit_server_time();
        Ok(Archive {
            objects: Objects {
                store,
                archive: manifest.archive,
                key: manifest.key(location)?,
            },
            location: location.clone(),
            is_closed: manifest.is_closed,
            pause: Duration::from_millis(manifest.pause_ms),
            fault,
            is_complete,
            catalog,
        })
    }

    /// Describes the damage to the manifest or the catalog that [`Archive::open`] has bypassed.
    pub fn fault(&self) -> Option<&str> {
        self.fault.as_deref()
    }

    /// Returns `false` if the catalog was rebuilt, and further damage hides the latest writes.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub fn is_encrypted(&self) -> bool {
        self.objects.key.is_some()
    }

    /// Returns how long the writer may take to extend the archive, if it is idle.
    pub fn pause(&self) -> Duration {
        self.pause
    }

    /// See [`Writer::archive_id`](crate::Writer::archive_id).
    pub fn id(&self) -> u64 {
        self.objects.archive
    }

    pub fn location(&self) -> &Location {
        &self.location
    }

    /// Returns whether the last writer has exited normally. If not, it is running or has crashed.
    pub fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Returns the complete backups and their chains.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Hides the backups that include a chain.
    pub fn exclude(&mut self, chain: u64) {
        self.catalog
            .backups
            .retain(|it| !it.chains.contains(&chain));
        self.catalog.drop_unused_chains(|_| false);
    }

    /// Opens a snapshot. Its content is verified only once it has been read to the end.
    ///
    /// # Errors
    /// The object is missing or has the wrong size.
    pub fn snapshot(&self, snapshot: &Snapshot) -> Result<SnapshotReader<'_>, Error> {
        self.object(&snapshot.object)
    }

    pub(crate) fn object(&self, object: &Object) -> Result<SnapshotReader<'_>, Error> {
        self.objects.open(object)
    }

    /// Iterates over the records of a chain after one of its snapshots. Each record is verified
    /// before it is returned, and the first error ends the iteration.
    pub fn records<'a>(&'a self, chain: &'a Chain, after: &Snapshot) -> Records<'a> {
        Records {
            segments: Some(self.objects.segments(chain, after.segment)),
            after: after.mark.position,
            next_segment: after.segment,
            name: String::new(),
            unread: Bytes::new(),
        }
    }

    /// Reads every object, and reports those that are missing or damaged. Counts the intact ones.
    /// Objects that retention deletes meanwhile are skipped.
    ///
    /// # Errors
    /// The storage cannot be read.
    pub fn verify(&self, mut report: impl FnMut(Error)) -> Result<Tally, Error> {
        let mut intact = Tally::default();
        let mut current = self.catalog.clone();
        let mut check = |result, is_listed: &dyn Fn(&Catalog) -> bool| {
            match result {
                Ok(bytes) => intact.add(bytes),
                Err(error @ Error::Damaged { .. }) => report(error),
                Err(error @ Error::Missing(_)) => {
                    if is_listed(&current) {
                        current = Archive::open(self.location())?.catalog;
                    }
                    if is_listed(&current) {
                        report(error);
                    }
                }
                Err(error) => return Err(error),
            }
            Ok(())
        };
        for chain in &self.catalog.chains {
            for snapshot in &chain.snapshots {
                let has = |it: &Chain| it.snapshots.contains(snapshot);
                let result = self.snapshot(snapshot).and_then(SnapshotReader::verify);
                check(result, &|it| it.chain(chain.id).is_some_and(has))?;
            }
            let segments = self.objects.segments(chain, chain.segments().start);
            for (number, segment) in chain.segments().zip(segments) {
                let has = |it: &Chain| it.segments().contains(&number);
                let result = segment.and_then(|(name, records)| {
                    decode(&self.objects.store, &name, records.clone())?;
                    Ok(records.len() as u64)
                });
                check(result, &|it| it.chain(chain.id).is_some_and(has))?;
            }
        }
        for version in &self.catalog.settings {
            let result = self.object(&version.object);
            check(result.and_then(SnapshotReader::verify), &|it| {
                it.settings.contains(version)
            })?;
        }
        Ok(intact)
    }
}

impl Objects {
    fn open(&self, object: &Object) -> Result<SnapshotReader<'_>, Error> {
        let store = &self.store;
        store.check_size(object)?;
        let stored = Stored {
            store,
            object: object.clone(),
            offset: 0,
            hash: Box::default(),
            next: None,
            unread: Bytes::new(),
        };
        let failed = |error| read_error(store, &object.name, error);
        let input = match &self.key {
            Some(key) => Input::Encrypted(Box::new(key.decrypt(stored).map_err(failed)?)),
            None => Input::Plain(stored),
        };
        let name = object.name.clone();
        Ok(SnapshotReader { store, name, input })
    }

    pub fn segments<'a>(&'a self, chain: &'a Chain, first: u64) -> Segments<'a> {
        Segments::new(&self.store, self.archive, self.key.as_ref(), chain, first)
    }

    /// Verifies a snapshot, and the `log` after it if given. Returns early once `is_cancelled`.
    pub fn verify_from(
        &self,
        snapshot: &Snapshot,
        log: Option<&Chain>,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<(), Error> {
        let mut reader = self.open(&snapshot.object)?;
        while !is_cancelled() && reader.skip()? > 0 {}
        let segments = log
            .into_iter()
            .flat_map(|it| self.segments(it, snapshot.segment));
        segments
            .take_while(|_| !is_cancelled())
            .try_for_each(|it| it.map(drop))
    }
}

/// Returns the storage's own error, if decryption has only passed it on.
fn read_error(store: &Store, name: &str, error: io::Error) -> Error {
    let damaged = |_| store.damaged(name, "it cannot be decrypted");
    error.downcast().unwrap_or_else(damaged)
}

/// Decodes the records of a segment.
pub(crate) fn decode(store: &Store, name: &str, mut bytes: Bytes) -> Result<Vec<Record>, Error> {
    let mut records = Vec::new();
    while !bytes.is_empty() {
        records.push(Record::decode(&mut bytes).map_err(|it| store.damaged(name, it))?);
    }
    Ok(records)
}

/// The content of a snapshot. If it is damaged, reading fails before the last bytes.
pub struct SnapshotReader<'a> {
    store: &'a Store,
    name: String,
    input: Input<'a>,
}

enum Input<'a> {
    Plain(Stored<'a>),
    Encrypted(Box<Decrypting<Stored<'a>>>),
}

impl SnapshotReader<'_> {
    /// Verifies and discards some bytes. Returns their number, which is 0 at the end.
    fn skip(&mut self) -> Result<u64, Error> {
        match &mut self.input {
            Input::Plain(stored) => Ok(stored.download()?.len() as u64),
            Input::Encrypted(input) => io::copy(&mut input.take(RANGE_BYTES), &mut io::sink())
                .map_err(|error| read_error(self.store, &self.name, error)),
        }
    }

    /// Reads the rest, and returns its size.
    ///
    /// # Errors
    /// The snapshot is damaged or cannot be read.
    pub fn verify(mut self) -> Result<u64, Error> {
        let mut total = 0;
        while let bytes @ 1.. = self.skip()? {
            total += bytes;
        }
        Ok(total)
    }
}

impl Read for SnapshotReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let result = match &mut self.input {
            Input::Plain(stored) => stored.read(buffer),
            Input::Encrypted(input) => input.read(buffer),
        };
        result.map_err(|error| io::Error::other(read_error(self.store, &self.name, error)))
    }
}

/// The stored bytes of a snapshot.
struct Stored<'a> {
    store: &'a Store,
    object: Object,
    /// The number of bytes that have been downloaded.
    offset: u64,
    hash: Box<Xxh3>,
    /// The download of the range at `offset`.
    next: Option<Download>,
    unread: Bytes,
}

impl Stored<'_> {
    /// Downloads the next range, which is empty at the end.
    fn download(&mut self) -> Result<Bytes, Error> {
        let Object { name, bytes, xxh3 } = &self.object;
        let end = (self.offset + RANGE_BYTES).min(*bytes);
        let mut chunk = Bytes::new();
        if self.offset < end {
            chunk = self
                .store
                .get_range(name, self.offset..end, self.next.take())?;
            if chunk.len() as u64 != end - self.offset {
                return Err(self.store.damaged(name, "it is truncated"));
            }
            let next = end..(end + RANGE_BYTES).min(*bytes);
            self.next = (!next.is_empty()).then(|| self.store.prefetch_range(name, next));
            self.hash.update(&chunk);
            self.offset = end;
        }
        if end == *bytes && self.hash.digest() != *xxh3 {
            return Err(self.store.damaged(name, "its checksum is wrong"));
        }
        Ok(chunk)
    }
}

impl Read for Stored<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            self.unread = self.download().map_err(io::Error::other)?;
        }
        let len = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

/// Yields the name and the encoded records of each segment.
pub(crate) struct Segments<'a> {
    store: &'a Store,
    archive: u64,
    key: Option<&'a Key>,
    chain: &'a Chain,
    /// The segments that have not been requested.
    numbers: Range<u64>,
    /// Each download has the allowance with which it started.
    downloads: VecDeque<(String, u64, Download)>,
    /// The memory to reserve for a download, estimated from the previous segment.
    allowance: u64,
}

impl<'a> Segments<'a> {
    pub fn new(
        store: &'a Store,
        archive: u64,
        key: Option<&'a Key>,
        chain: &'a Chain,
        first: u64,
    ) -> Segments<'a> {
        Segments {
            store,
            archive,
            key,
            chain,
            numbers: first..chain.next_segment,
            downloads: VecDeque::new(),
            allowance: PREFETCH_BYTES_MAX / 4,
        }
    }
}

impl Iterator for Segments<'_> {
    type Item = Result<(String, Bytes), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let store = self.store;
        let mut reserved: u64 = self.downloads.iter().map(|it| it.1).sum();
        while reserved + self.allowance <= PREFETCH_BYTES_MAX
            && let Some(number) = self.numbers.next()
        {
            let name = self.chain.segment_name(number);
            let download = store.prefetch(&name, self.allowance);
            self.downloads.push_back((name, self.allowance, download));
            reserved += self.allowance;
        }
        let (name, _, download) = self.downloads.pop_front()?;
        Some(store.finish(&name, download).and_then(|mut bytes| {
            let least = PREFETCH_BYTES_MAX / PREFETCH_SEGMENTS_MAX;
            self.allowance = (bytes.len() as u64 * 3 / 2).clamp(least, PREFETCH_BYTES_MAX);
            if let Some(key) = self.key {
                let mut content = Vec::with_capacity(bytes.len());
                key.decrypt(&bytes[..])
                    .and_then(|mut it| it.read_to_end(&mut content))
                    .map_err(|error| read_error(store, &name, error))?;
                bytes = content.into();
            }
            match segment::verify(self.archive, &name, &bytes) {
                Some(records) => Ok((name, records)),
                None => Err(store.damaged(&name, "its checksum is wrong")),
            }
        }))
    }
}

/// See [`Archive::records`].
pub struct Records<'a> {
    /// `None` after an error.
    segments: Option<Segments<'a>>,
    after: Position,
    next_segment: u64,
    /// The current segment.
    name: String,
    unread: Bytes,
}

impl Records<'_> {
    /// Returns the number of the first segment that the iteration has not reached.
    pub fn next_segment(&self) -> u64 {
        self.next_segment
    }

    fn read(&mut self) -> Result<Option<Record>, Error> {
        let Some(segments) = &mut self.segments else {
            return Ok(None);
        };
        let store = segments.store;
        loop {
            while !self.unread.is_empty() {
                let record = Record::decode(&mut self.unread);
                let record = record.map_err(|error| store.damaged(&self.name, error))?;
                if record.index > self.after.index {
                    return Ok(Some(record));
                }
                if record.index == self.after.index && record.tag != self.after.tag {
                    return Err(store.damaged(&self.name, "it does not continue the snapshot"));
                }
            }
            match segments.next() {
                Some(segment) => {
                    self.next_segment += 1;
                    (self.name, self.unread) = segment?;
                }
                None => return Ok(None),
            }
        }
    }
}

impl Iterator for Records<'_> {
    type Item = Result<Record, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read()
            .inspect_err(|_| self.segments = None)
            .transpose()
    }
}
