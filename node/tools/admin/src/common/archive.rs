//! Finds and opens the archive that a command line names.

use super::age::now_ms;
use holdfast_archive::{Archive, Location, S3Options};
use holdfast_args::{Arg, ArgMatches, flag, option, value};
use std::time::{Duration, Instant};

/// How long a reader waits for a running archiver, and the lag beyond which it does not wait.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const CATCH_UP_LAG_MS_MAX: u64 = 60_000;
const CATCH_UP_PAUSE: Duration = Duration::from_millis(200);

/// A commit time that is further ahead of this machine's clock shows that one of them is wrong.
pub const AHEAD_MS_MAX: u64 = 5000;

/// The options for archives in S3.
pub fn args() -> [Arg; 2] {
    [
        option(
            "s3-endpoint",
            "URL",
            "The URL of an S3-compatible service [env: AWS_ENDPOINT_URL]",
        ),
        flag(
            "s3-instance-credentials",
            "Without AWS_ACCESS_KEY_ID, get credentials from the instance metadata service",
        ),
    ]
    .map(|arg| arg.help_heading("S3"))
}

/// Parses a directory or `s3://bucket/prefix`, with the options from [`args`].
///
/// # Errors
/// Returns a message for the user.
pub fn location(matches: &ArgMatches, text: &str) -> Result<Location, String> {
    let options = S3Options {
        endpoint: value(matches, "s3-endpoint"),
        instance_credentials: matches.get_flag("s3-instance-credentials"),
    };
    Location::parse(text, options)
}

/// Opens an archive. If its archiver is running, first waits briefly for it to pass `time_ms`.
///
/// # Errors
/// Returns a message for the user.
pub fn open_after(location: &Location, time_ms: u64) -> Result<Archive, String> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    let behind_ms = now_ms().saturating_sub(CATCH_UP_LAG_MS_MAX)..=time_ms.min(now_ms());
    loop {
        let archive = Archive::open(location).map_err(|e| e.to_string())?;
        let open = archive.catalog().open_backup();
        let is_behind = open.is_some_and(|it| behind_ms.contains(&it.until_ms));
        if !is_behind || archive.is_closed() || Instant::now() >= deadline {
            return Ok(archive);
        }
        std::thread::sleep(CATCH_UP_PAUSE);
    }
}

/// Returns a warning if the directory has other files, which may be a newer backup by another tool.
pub fn foreign_files(location: &Location) -> Option<String> {
    let name = location.foreign_entry()?;
    Some(format!(
        "{location} has files that are not part of the archive, such as {name:?}. A restore of \
         this directory ignores them"
    ))
}
