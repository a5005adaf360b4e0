//! Server addresses and connections.

use crate::Failure;

pub use holdfast_client::{Address, Connection as Link, Stream, Target};

/// Raises the process's open file limit to at least `wanted`.
///
/// # Errors
/// Fails if the limit cannot be raised. The message states the hard limit.
pub fn allow_descriptors(wanted: u64) -> Result<(), Failure> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|now| now >= wanted) {
        return Ok(());
    }
    let maximum = limit.maximum;
    let raised = |current, maximum| setrlimit(Resource::Nofile, Rlimit { current, maximum });
    if maximum.is_none_or(|most| most >= wanted) && raised(Some(wanted), maximum).is_ok() {
        return Ok(());
    }
    // A privileged process may also raise the hard limit.
    if raised(Some(wanted), Some(wanted)).is_ok() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{wanted} open files are needed but only {} are allowed: raise the limit (ulimit -Hn)",
        maximum.unwrap_or(wanted)
    )))
}
