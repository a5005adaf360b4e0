//! Integration tests of the engine, with all module types linked in.

mod accesses;
mod bits_against_valkey;
mod changes;
mod cluster_scan;
mod defrag;
mod determinism;
mod eviction;
mod expiry;
mod fuzz_commands;
mod keys;
mod loading;
mod memory_room;
mod newer_servers;
mod notices;
mod redis8_against_valkey;
mod repair;
mod shared_cursors;
mod shared_strings;
mod snapshots;
mod strings_against_valkey;
mod strings_and_keys;
mod tasks;
mod tiering;
mod types_against_valkey;
mod types_effects;
