//! The simulated disk, which replaces the operating system's file system in the simulator.

mod core;
mod sim;

pub use self::core::{
    Copy, CrashReport, DiskCore, DiskStats, Faults, INJECTED_ERROR, Inode, SECTOR,
};
pub use self::sim::SimDisk;

#[cfg(test)]
mod tests;
