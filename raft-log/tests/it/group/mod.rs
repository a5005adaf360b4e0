//! Integration tests of groups that run on tokio over loopback.

mod attachments;
mod damage;
mod disk_load;
mod elections;
mod health;
mod leases;
mod proposals;
mod rebuild;
mod retention;
mod snapshots;
mod starts;
mod upgrades;
