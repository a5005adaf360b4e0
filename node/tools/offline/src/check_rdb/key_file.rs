//! Reads the key file of a tiered node, together with its segments, as a standard RDB file.

use super::READ_BYTES;
use bytes::Bytes;
use holdfast_engine::tier::SegmentInfo;
use holdfast_raft_log::Attachments;
use holdfast_raft_log::disk::sync_names;
use holdfast_rdb::walk::{Found, Walker};
use holdfast_store::flatten::{KeyFile, Source};
use std::fs::{self, File};
use std::io::{self, BufWriter, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

fn in_file(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

struct Segment(PathBuf);

impl Source for Segment {
    fn read(&self, offset: u32, len: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; len];
        let read = File::open(&self.0).and_then(|it| it.read_exact_at(&mut bytes, offset.into()));
        read.map_err(|error| in_file(&self.0, &error))?;
        Ok(bytes.into())
    }
}

struct Flattened {
    input: File,
    file: KeyFile,
    ready: Bytes,
    /// The number of unreadable keys, which are listed on standard error.
    omitted: u64,
}

impl Flattened {
    fn open(path: &Path) -> io::Result<Flattened> {
        let (input, dir) = (
            File::open(path)?,
            Attachments::dir_of_snapshot(&path.canonicalize()?),
        );
        let open = move |segment: SegmentInfo| -> io::Result<Arc<dyn Source>> {
            Ok(Arc::new(Segment(
                dir.join(Attachments::file_name(segment.id)),
            )))
        };
        let mut file = KeyFile::new(input.metadata()?.len(), Box::new(open));
        file.omitted = Some(Vec::new());
        Ok(Flattened {
            file,
            input,
            ready: Bytes::new(),
            omitted: 0,
        })
    }
}

impl Read for Flattened {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.ready.is_empty() && !self.file.is_finished() {
            match self.file.poll()? {
                Some(bytes) => self.ready = bytes.into(),
                None => self.file.feed(&next_chunk(&self.input)?)?,
            }
            for it in self.file.omitted.iter_mut().flat_map(std::mem::take) {
                eprintln!("{it}");
                self.omitted += 1;
            }
        }
        let len = buf.len().min(self.ready.len());
        buf[..len].copy_from_slice(&self.ready.split_to(len));
        Ok(len)
    }
}

/// Fails before the end of the file if any value was unreadable.
struct Complete(Flattened);

impl Read for Complete {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let len = self.0.read(buf)?;
        match self.0.omitted {
            count @ 1.. if self.0.file.is_finished() => Err(io::Error::other(format!(
                "{count} keys are unreadable. Save the others with --export"
            ))),
            _ => Ok(len),
        }
    }
}

fn next_chunk(file: &File) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(READ_BYTES);
    file.take(READ_BYTES as u64).read_to_end(&mut chunk)?;
    Ok(chunk)
}

fn has_segments(path: &Path) -> io::Result<bool> {
    let (file, mut walker) = (File::open(path)?, Walker::default());
    loop {
        let chunk = next_chunk(&file)?;
        walker.feed(&chunk);
        match walker.advance(&mut Vec::new()) {
            Ok(None) if !chunk.is_empty() => {}
            found => return Ok(matches!(found, Ok(Some(Found::Segment(_))))),
        }
    }
}

/// Opens an RDB file or a key file.
pub(super) fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    match path.extension().is_some_and(|it| it == "snapshot") && has_segments(path)? {
        true => Ok(Box::new(Complete(Flattened::open(path)?))),
        false => Ok(Box::new(File::open(path)?)),
    }
}

/// Writes a snapshot with its cold values to the new file `to`, which is removed after a failure.
/// Returns the number of unreadable keys that it lacks.
pub(super) fn export(path: &Path, to: &Path) -> io::Result<u64> {
    let mut from = Flattened::open(path).map_err(|error| in_file(path, &error))?;
    let to = std::path::absolute(to)?;
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&to);
    let mut out = BufWriter::with_capacity(READ_BYTES, file.map_err(|error| in_file(&to, &error))?);
    if let Err(error) = io::copy(&mut from, &mut out).and_then(|_| out.into_inner()?.sync_all()) {
        // The first error is the one to report.
        let _ = fs::remove_file(&to);
        return Err(error);
    }
    sync_names(to.parent().unwrap_or(&to)).map(|()| from.omitted)
}
