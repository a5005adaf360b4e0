//! Groups on loopback, on tokio.
#![cfg(not(madsim))]

#[path = "../common/mod.rs"]
mod common;
mod damage;
mod elections;
mod leases;
mod proposals;
mod rebuild;
mod snapshots;
mod starts;
mod upgrades;
