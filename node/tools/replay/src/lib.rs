//! Computes a shard's data at a log position from a snapshot and the following changes.
