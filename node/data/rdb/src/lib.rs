//! Incremental reading and writing of the RDB format, and `DUMP` payloads.
//!
//! - [`RdbWriter`] writes a file key by key into a buffer that the caller drains.
//! - [`RdbReader`] accepts input in chunks of any size and yields [`Event`]s. It reads versions 1
//!   to 15 (`REDIS`), 80 and 81 (`VALKEY`), with all encodings of strings, lists, sets, sorted sets,
//!   hashes and streams. Unreadable input yields an [`RdbError`] with an offset and a reason. No
//!   input causes a panic or a disproportionate allocation.
//! - [`DumpCodec`] encodes and decodes the payloads of `DUMP` and `RESTORE`.
//! - [`AuxReader`] translates the search definitions of other servers' modules.
//! - [`RdbSink`] writes an engine snapshot as RDB.
//! - [`KeyChunk`] encodes keys without file framing, for transfer to another node.
//! - [`record`] encodes the values in tiering segments.
//!
//! This crate performs no file I/O.

#![forbid(unsafe_code)]

mod decode;
mod draft;
mod dump;
mod encode;
mod field_expiry;
mod format;
mod gap;
mod key_file;
mod keys;
mod long;
mod module;
mod module_aux;
mod preamble;
mod reader;
pub mod record;
mod sink;
mod skip;
mod spool;
mod stream;
mod template;
pub mod walk;
mod writer;
mod ziplist;

pub use draft::{Draft, Packer};
pub use dump::DumpCodec;
pub use format::{Checksum, RdbVersion, crc64, is_known_version};
pub use gap::{ColdExport, Gap};
pub use key_file::OpenSegment;
pub use keys::KeyChunk;
pub use module_aux::{AUX_FORMATS, AuxFormat, AuxReader, Translated};
pub use reader::{
    BatchSize, Event, Fault, RdbError, RdbReader, ReadOptions, STRING_BYTES_MAX, Unsupported,
};
pub use sink::{ColdMode, RdbSink};
pub use writer::RdbWriter;
