//! Produces standard RDB from a scan or a key file that refers to cold values.
//!
//! Keys arrive in hash order, so reading each value at once would take one random read per key.
//! References are instead collected per segment, which is then read in order of offsets. All reads
//! block, so this code must not run on the executor or the control thread.

mod backlog;
mod key_file;
#[cfg(all(test, not(madsim)))]
mod tests;
mod unreadable;

pub use key_file::{KeyFile, Opener};
pub use unreadable::Unreadable;

use backlog::{Backlog, Reference, Span};
use bytes::Bytes;
use holdfast_engine::TypeLimits;
use holdfast_engine::tier::{Handle, ReadError};
use holdfast_rdb::{Draft, RdbVersion, RdbWriter};
use std::io;
use std::sync::Arc;

/// The number of omitted keys that a file lists in auxiliary fields.
const LISTED_MAX: u64 = 10_000;

/// A segment from which values are exported.
pub trait Source: Send + Sync {
    /// Returns fewer than `len` bytes only at the end of the file. `TimedOut` is not retried.
    fn read(&self, offset: u32, len: usize) -> io::Result<Bytes>;

    /// Reports a record that has failed its checksum.
    fn on_damage(&self) {}
}

impl Source for Handle {
    fn read(&self, offset: u32, len: usize) -> io::Result<Bytes> {
        crate::read_range(self, offset, len).map_err(|error| match error {
            ReadError::Damaged(why) => io::Error::other(why),
            ReadError::Unavailable(why) => io::Error::new(io::ErrorKind::TimedOut, why),
        })
    }

    fn on_damage(&self) {
        if let Some(file) = crate::attachment_of(self) {
            file.mark_damaged();
        }
    }
}

/// How a [`Flattener`] writes cold values. It must match the rest of the file.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    pub version: RdbVersion,
    pub compress: bool,
    pub limits: TypeLimits,
    /// The size of the data in memory, of which references may take a small share.
    pub memory_bytes: u64,
    /// Whether unreadable values are left out, as a last resort.
    pub salvages: bool,
    /// Whether errors must not contain keys.
    pub hides_keys: bool,
}

/// Replaces the references in the drafts of a scan with their values.
pub struct Flattener {
    options: Options,
    backlog: Backlog,
    omitted: u64,
}

impl Flattener {
    pub fn new(options: Options) -> Flattener {
        Flattener {
            options,
            backlog: Backlog::new(options.memory_bytes),
            omitted: 0,
        }
    }

    /// Returns the memory that the collected references take.
    pub fn memory_bytes(&self) -> usize {
        self.backlog.bytes()
    }

    /// Passes the next draft to `out`, together with the cold values that are due.
    ///
    /// # Errors
    /// Fails if `out` does, or if a value cannot be read. The file must then be discarded.
    pub fn write(
        &mut self,
        mut draft: Draft,
        mut out: impl FnMut(Draft) -> io::Result<()>,
    ) -> io::Result<()> {
        if let Some(gap) = draft.take_gap() {
            out(gap.before)?;
            let keeps_keys = self.options.salvages || !self.options.hides_keys;
            for it in gap.cold {
                let reference = Reference {
                    key: if keeps_keys { it.key } else { Box::default() },
                    offset: it.cold.offset,
                    len: it.cold.len,
                    db: it.db,
                    expire_at_ms: it.expire_at_ms,
                    access: it.access,
                };
                let segment = it.cold.segment;
                self.backlog
                    .push(segment.id(), || Arc::new(segment), reference);
            }
            loop {
                let mut writer = RdbWriter::fragment(self.options.version, self.options.compress);
                writer.set_stream_limits(&self.options.limits);
                let span = self.backlog.take_span(gap.is_last);
                if let Some(span) = &span {
                    self.write_span(span, &mut writer)?;
                }
                // Without a span, this keeps a replica from timing out while references collect.
                writer.select_db(gap.db.unwrap_or(0));
                while writer.ready_bytes() > 0 {
                    out(writer.take_draft())?;
                }
                if span.is_none() {
                    break;
                }
            }
            if gap.is_last && self.omitted > 0 {
                let count = self.omitted;
                tracing::error!(
                    "The saved file is INCOMPLETE: it lacks {count} unreadable keys. \
                     'holdfast check-rdb' lists up to {LISTED_MAX} of them"
                );
            }
        }
        out(draft)
    }

    fn write_span(&mut self, span: &Span, writer: &mut RdbWriter) -> io::Result<()> {
        let all = span.write(writer);
        if !self.options.salvages {
            return unreadable::check(&all);
        }
        for it in all {
            self.omitted += 1;
            if self.omitted <= LISTED_MAX {
                writer.aux("omitted", it.to_string().as_bytes());
            }
        }
        Ok(())
    }
}
