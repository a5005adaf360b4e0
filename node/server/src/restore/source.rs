//! The files, and what is in them.

use holdfast_engine::catalog::Kind;
use holdfast_engine::{AccessNote, Value};
use holdfast_rdb::{Event, RdbReader, ReadOptions};
use std::fs::{self, File};
use std::io::{ErrorKind, Read, Seek};
use std::path::{Path, PathBuf};

/// Bytes read at a time.
const READ_BYTES: usize = 256 << 10;

/// A file that stays open, so that both passes read the same one.
#[derive(Debug)]
pub struct Source {
    pub path: PathBuf,
    file: File,
}

/// The files that the command line names. A folder stands for its `*.rdb` files.
///
/// # Errors
/// A sentence for the user: one cannot be read, or a folder has none.
pub fn open(paths: &[PathBuf]) -> Result<Vec<Source>, String> {
    let mut sources = Vec::new();
    for path in paths {
        let failed = |e| format!("{}: {e}", path.display());
        if !path.is_dir() {
            sources.push(Source::open(path)?);
            continue;
        }
        let mut files = Vec::new();
        for entry in fs::read_dir(path).map_err(failed)? {
            let file = entry.map_err(failed)?.path();
            if file.extension().is_some_and(|it| it == "rdb") {
                files.push(file);
            }
        }
        if files.is_empty() {
            return Err(format!("{} has no *.rdb file", path.display()));
        }
        files.sort();
        for file in files {
            sources.push(Source::open(&file)?);
        }
    }
    Ok(sources)
}

/// What a file holds.
#[derive(Debug)]
pub enum Item {
    /// The code of a function library, or a definition for search.
    Definition(Kind, Vec<u8>),
    /// Data of this module, which nobody else can read.
    Module(String),
    /// Slots that were on their way to the file's node, first and last. The node that they came
    /// from had all of their keys.
    Arriving(Vec<(u16, u16)>),
    Key(Key),
}

#[derive(Debug)]
pub struct Key {
    pub db: u32,
    pub name: Vec<u8>,
    /// Unix time in milliseconds.
    pub expire_at_ms: Option<u64>,
    pub access: Option<AccessNote>,
    pub value: Value,
}

impl Source {
    fn open(path: &Path) -> Result<Source, String> {
        let failed = |e| format!("{}: {e}", path.display());
        let file = File::open(path).map_err(failed)?;
        // It is read twice.
        if !file.metadata().map_err(failed)?.is_file() {
            return Err(format!("{} is no regular file", path.display()));
        }
        Ok(Source {
            path: path.to_owned(),
            file,
        })
    }

    pub fn bytes(&self) -> u64 {
        self.file.metadata().map_or(0, |it| it.len())
    }

    /// Reads the file from its beginning.
    pub fn items(&mut self) -> Items<'_> {
        Items {
            source: self,
            reader: None,
            chunk: vec![0; READ_BYTES],
        }
    }
}

/// A file's content in its order.
pub struct Items<'a> {
    source: &'a mut Source,
    reader: Option<RdbReader>,
    chunk: Vec<u8>,
}

impl Items<'_> {
    /// How much of the file is read.
    pub fn offset(&self) -> u64 {
        self.reader.as_ref().map_or(0, RdbReader::offset)
    }

    /// The next item; `None` behind the last one, when the checksum was right.
    ///
    /// # Errors
    /// A sentence for the user that names the file, and the place where it is damaged.
    pub fn next(&mut self) -> Result<Option<Item>, String> {
        let path = &self.source.path;
        let reader = match &mut self.reader {
            Some(reader) => reader,
            None => {
                let rewound = self.source.file.rewind();
                rewound.map_err(|e| format!("{}: {e}", path.display()))?;
                self.reader.insert(RdbReader::with_options(ReadOptions {
                    relaxed: true,
                    skip_modules: true,
                    ..ReadOptions::default()
                }))
            }
        };
        let damaged = |e: holdfast_rdb::RdbError| {
            let (path, at) = (path.display(), e.offset);
            format!("{path} cannot be read from offset {at} on: {}", e.reason)
        };
        loop {
            match reader.poll().map_err(damaged)? {
                Some(Event::End) => return Ok(None),
                Some(Event::Definition(kind, text)) => {
                    return Ok(Some(Item::Definition(kind, text)));
                }
                Some(Event::Module(name)) => return Ok(Some(Item::Module(name))),
                Some(Event::SlotImport { ranges, .. }) => return Ok(Some(Item::Arriving(ranges))),
                Some(Event::Key {
                    db,
                    key,
                    expire_at_ms,
                    idle_s,
                    frequency,
                    value,
                }) => {
                    let frequency = frequency.map(AccessNote::Frequency);
                    return Ok(Some(Item::Key(Key {
                        db,
                        name: key,
                        expire_at_ms,
                        access: frequency.or(idle_s.map(AccessNote::IdleSeconds)),
                        value,
                    })));
                }
                Some(_) => continue,
                None => {}
            }
            match self.source.file.read(&mut self.chunk) {
                Ok(0) => {
                    reader.end_of_input().map_err(damaged)?;
                    return Ok(None);
                }
                Ok(bytes) => reader.feed(&self.chunk[..bytes]),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(format!("{}: {e}", path.display())),
            }
        }
    }
}
