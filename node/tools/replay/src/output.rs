//! The receivers of a replay's result.

use holdfast_engine::catalog::Kind;
use holdfast_engine::{Engine, ValueRef};
use holdfast_rdb::{KeyChunk, RdbVersion, RdbWriter};
use std::io::{self, Write};

/// How much of an RDB file is buffered before it is written.
const WRITE_BYTES: usize = 256 << 10;

#[derive(Clone, Copy)]
pub struct Key<'a> {
    pub db: u16,
    pub name: &'a [u8],
    /// Unix time in milliseconds, which may have passed.
    pub expire_at_ms: Option<u64>,
    pub value: ValueRef<'a>,
}

/// Receives all definitions, and then each key once, in no particular order.
pub trait Output {
    fn definition(&mut self, kind: Kind, text: &[u8]) -> io::Result<()>;

    fn key(&mut self, key: Key<'_>) -> io::Result<()>;
}

/// Collects the result in memory. The engine's codec must be `DumpCodec`.
impl Output for Engine {
    fn definition(&mut self, kind: Kind, text: &[u8]) -> io::Result<()> {
        let stored = self.catalog.put(kind, text);
        stored.map_err(|_| io::Error::other("a definition has no name"))
    }

    fn key(&mut self, key: Key<'_>) -> io::Result<()> {
        if self.stored(key.db, key.name).is_some() {
            let name = key.name.escape_ascii();
            return Err(io::Error::other(format!("the key '{name}' occurs twice")));
        }
        let mut chunk = KeyChunk::default();
        chunk.push(key.name, key.expire_at_ms, key.value);
        let loaded = self.load_chunk(key.db, chunk.as_bytes(), 0, |_, _| Ok(()), None);
        loaded.map(drop).map_err(io::Error::other)
    }
}

/// Writes the result as an RDB file.
pub struct RdbOutput<'a> {
    writer: RdbWriter,
    file: &'a mut dyn Write,
}

impl<'a> RdbOutput<'a> {
    /// Starts a file with these auxiliary fields.
    pub fn new(file: &'a mut dyn Write, fields: &[(&str, String)]) -> RdbOutput<'a> {
        let mut writer = RdbWriter::new(RdbVersion::V80);
        for (name, value) in fields {
            writer.aux(name, value.as_bytes());
        }
        RdbOutput { writer, file }
    }

    /// Completes the file with its checksum.
    pub fn finish(mut self) -> io::Result<()> {
        self.writer.finish();
        self.file.write_all(&self.writer.take())
    }

    fn drain(&mut self) -> io::Result<()> {
        while self.writer.ready_bytes() >= WRITE_BYTES {
            self.file.write_all(&self.writer.take_part())?;
        }
        Ok(())
    }
}

impl Output for RdbOutput<'_> {
    fn definition(&mut self, kind: Kind, text: &[u8]) -> io::Result<()> {
        self.writer.definition(kind, text);
        self.drain()
    }

    fn key(&mut self, key: Key<'_>) -> io::Result<()> {
        let mut next = Some(0);
        while let Some(from) = next {
            let Key {
                db,
                name,
                expire_at_ms,
                value,
            } = key;
            next = self
                .writer
                .key_piece(db.into(), name, expire_at_ms, value, from);
            self.drain()?;
        }
        Ok(())
    }
}
