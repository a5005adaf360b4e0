//! The scratch file of a replay. Filling the page cache takes about a third of the time of reading
//! a log, so consecutive writes are passed to another thread.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

const BUFFER_BYTES: usize = 2 << 20;

/// A failed write fails all later reads, so that no thread of the replay reads the gap.
pub struct ScratchFile {
    file: Arc<File>,
    offset: u64,
    /// The unwritten bytes that end at `offset`.
    buffer: Vec<u8>,
    /// The write of the previous buffer, which returns that buffer.
    pending: Option<JoinHandle<io::Result<Vec<u8>>>>,
    failure: Option<ErrorKind>,
}

impl ScratchFile {
    pub fn new(file: File) -> ScratchFile {
        ScratchFile {
            file: Arc::new(file),
            offset: 0,
            buffer: Vec::new(),
            pending: None,
            failure: None,
        }
    }

    /// Waits for the pending write, and returns an empty buffer.
    fn wait(&mut self) -> io::Result<Vec<u8>> {
        match self.pending.take() {
            Some(write) => {
                let result = write.join().expect("no thread has panicked");
                result.inspect_err(|error| self.failure = Some(error.kind()))
            }
            None => self.failure.map_or(Ok(Vec::new()), |kind| Err(kind.into())),
        }
    }
}

fn drain(buffer: &mut Vec<u8>, file: &File, end: u64) -> io::Result<()> {
    file.write_all_at(buffer, end - buffer.len() as u64)?;
    buffer.clear();
    Ok(())
}

impl Write for ScratchFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() + bytes.len() > BUFFER_BYTES {
            let empty = self.wait()?;
            let mut full = std::mem::replace(&mut self.buffer, empty);
            let (file, end) = (Arc::clone(&self.file), self.offset);
            let write = move || drain(&mut full, &file, end).map(|()| full);
            self.pending = Some(thread::Builder::new().spawn(write)?);
        }
        self.buffer.extend_from_slice(bytes);
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.wait()?;
        drain(&mut self.buffer, &self.file, self.offset)
    }
}

impl Read for ScratchFile {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.flush()?;
        let len = self.file.read_at(bytes, self.offset)?;
        self.offset += len as u64;
        Ok(len)
    }
}

impl Seek for ScratchFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Start(offset) = to else {
            return Err(ErrorKind::Unsupported.into());
        };
        if offset != self.offset {
            self.flush()?;
            self.offset = offset;
        }
        Ok(offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_sees_the_latest_writes() {
        let mut file = ScratchFile::new(tempfile::tempfile().unwrap());
        let mut model = io::Cursor::new(Vec::new());
        let len = BUFFER_BYTES / 2;
        for (byte, block) in (0..).zip([0, 1, 2, 3, 4, 3, 6, 0, 1, 2]) {
            for target in [&mut file as &mut dyn holdfast_replay::Scratch, &mut model] {
                target.seek(SeekFrom::Start(block * len as u64)).unwrap();
                target.write_all(&vec![byte; len]).unwrap();
            }
        }
        let mut found = Vec::new();
        file.rewind().unwrap();
        file.read_to_end(&mut found).unwrap();
        assert!(found == model.into_inner());
    }

    #[test]
    fn a_failed_background_write_fails_all_later_reads() {
        let path = tempfile::NamedTempFile::new().unwrap();
        let mut file = ScratchFile::new(File::open(&path).unwrap());
        file.write_all(&vec![0; BUFFER_BYTES]).unwrap();
        file.write_all(b"x").unwrap();
        file.buffer.clear();
        for _ in 0..2 {
            assert!(file.read(&mut [0]).is_err());
        }
    }
}
