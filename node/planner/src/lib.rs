//! Describes a cluster or durable server as one system, and plans changes to it.
//!
//! ```text
//! NodeReport ──► Observation ──► Cluster ──► next_step(shape, cluster) ──► Step
//!     ▲                                                                     │
//!     └────────────── the driver sends the step's commands ◄────────────────┘
//! ```
//!
//! The crate performs no I/O and reads no clock. Its drivers are the `holdfast` commands, the status
//! page and the simulator. The planner keeps no state between steps, so a driver can be killed at
//! any point, and need not know whether its last command took effect.

#![forbid(unsafe_code)]

pub mod announced;
pub mod cluster;
mod compatibility;
mod condition;
pub mod differences;
pub mod edit;
pub mod lock;
pub mod observation;
pub mod plan;
pub mod primaries;
pub mod reachability;
pub mod redundancy;
mod remnants;
pub mod report;
pub mod shape;
pub mod shared_view;
pub mod status;
pub mod step;

#[cfg(test)]
mod fixtures;

pub use cluster::Cluster;
pub use condition::Reported;
pub use holdfast_health::Condition;
pub use observation::{Observation, Probe};
pub use plan::{Next, next_step};
pub use report::NodeReport;
pub use shape::Shape;
pub use status::Status;
pub use step::Step;
