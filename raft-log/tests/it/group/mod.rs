//! Integration tests of groups that run on tokio over loopback.

mod damage;
mod elections;
mod leases;
mod proposals;
mod rebuild;
mod snapshots;
mod starts;
mod upgrades;
