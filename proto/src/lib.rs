//! Message types for inter-node communication other than the cluster bus. They are generated from
//! the `.proto` files in `proto/`, whose comments are the specification.
//!
//! After changing those files, run `cargo test -p holdfast-proto` to regenerate `src/generated`.
//! The generated code is committed because the protobuf compiler takes longer to build than most of
//! Holdfast.
//!
//! This crate never interprets payloads and depends on no other Holdfast crate.

/// The payload of entries in a shard's replicated log.
#[allow(clippy::all, reason = "prost and tonic write it")]
pub mod journal {
    include!("generated/holdfast.journal.v1.rs");
}

/// RPCs between the members of a shard's Raft group.
#[allow(clippy::all, reason = "prost and tonic write it")]
pub mod raft {
    #[cfg(not(madsim))]
    include!("generated/holdfast.raft.v1.rs");
    #[cfg(madsim)]
    include!("generated/sim/holdfast.raft.v1.rs");
}

pub use prost::Message;
