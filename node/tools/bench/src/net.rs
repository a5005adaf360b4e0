//! Where the server is, and connections to it.

use crate::Failure;

pub use holdfast_client::{Address, Connection as Link, Stream, Target};

/// Lets this process have at least this many descriptors open, if the system does.
///
/// # Errors
/// It does not; the text says how many can be had.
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
    // The superuser may go beyond.
    if raised(Some(wanted), Some(wanted)).is_ok() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{wanted} open files are needed and {} allowed: raise the limit (ulimit -Hn)",
        maximum.unwrap_or(wanted)
    )))
}
