//! End-to-end tests that run real nodes, clients and tools as users do.
//!
//! If a tool is missing, a test prints `SKIPPED` with the reason and passes, unless `CI` is set.
//! `.ci/tools` installs all tools.

use holdfast_testkit::harness;

mod accesses;
mod append_only;
mod applications;
mod bad_input;
mod bench;
mod bus_interop;
mod cli;
mod clients;
mod config;
mod damage;
mod data_tools;
mod differences;
mod disk;
mod durable_server;
mod durable_shard;
mod elections;
mod files;
mod following;
mod forwarding;
mod health;
mod hostile_clients;
mod introspection;
mod io_threads;
mod large_values;
mod large_writes;
mod load_memory;
mod local_cluster;
mod logs;
mod lost_shards;
mod make_cluster;
mod members;
mod metrics;
mod migration;
mod move_in;
mod offered;
mod one_server;
mod operate;
mod operations;
mod persistence;
mod plain_migration;
mod rebuild;
mod reference;
mod released;
mod replacement;
mod replication;
mod restore;
mod rollback;
mod scripts;
mod search;
mod search_applications;
mod search_cluster;
mod sentinel;
mod sentinel_port;
mod shared_settings;
mod slow_primary;
mod succession;
mod synced;
mod tls;
mod tools;
mod upgrades;
mod users;
