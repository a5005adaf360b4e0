//! The Unix facilities that the server and the tools use: locks, limits, priorities and the
//! allocator.

pub mod affinity;
mod cgroup;
pub mod collation;
pub mod errors;
pub mod file_limit;
pub mod locks;
pub mod machine;
pub mod memory;
pub mod memory_pools;
pub mod oom_score;
pub mod proc_title;
pub mod reaper;
pub mod resources;
pub mod runtime_files;
pub mod supervised;
pub mod umask;
