//! Groups on loopback, on tokio.

mod damage;
mod elections;
mod leases;
mod proposals;
mod rebuild;
mod snapshots;
mod starts;
mod upgrades;
