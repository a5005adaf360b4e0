//! The change stream.
