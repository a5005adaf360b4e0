//! Integration tests of the cluster bus.

mod cluster;
mod failover;
mod owned;
mod wire;
mod world;
