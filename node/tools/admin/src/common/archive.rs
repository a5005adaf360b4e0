//! Finds and opens the archive that a command line names.

use super::age::now_ms;
use super::command_line::environment;
use holdfast_archive::{Archive, Key, Location, S3Options};
use holdfast_args::{Arg, ArgMatches, flag, option, value};
use std::io::Write;
use std::time::{Duration, Instant};

/// How long a reader waits for a running archiver, and the lag beyond which it does not wait.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const CATCH_UP_LAG_MS_MAX: u64 = 60_000;
const CATCH_UP_PAUSE: Duration = Duration::from_millis(200);

/// A commit time that is further ahead of this machine's clock shows that one of them is wrong.
pub const AHEAD_MS_MAX: u64 = 5000;

/// The options for encrypted archives, and for those in S3.
pub fn args() -> [Arg; 3] {
    let key = option(
        "encryption-key",
        "FILE",
        "An identity from age-keygen, which encrypts and decrypts the archive \
         [env: HOLDFAST_ENCRYPTION_KEY_FILE]",
    );
    let [endpoint, credentials] = [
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
    .map(|arg| arg.help_heading("S3"));
    [key, endpoint, credentials]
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
    with_key(matches, Location::parse(text, options)?)
}

/// Adds the key from [`args`] or the environment, if there is one.
///
/// # Errors
/// Returns a message for the user.
pub fn with_key(matches: &ArgMatches, location: Location) -> Result<Location, String> {
    let variable = || environment("HOLDFAST_ENCRYPTION_KEY_FILE");
    let Some(path) = value::<String>(matches, "encryption-key").or_else(variable) else {
        return Ok(location);
    };
    // A script with an unset variable must not create an unencrypted archive.
    if path.is_empty() {
        return Err("--encryption-key or HOLDFAST_ENCRYPTION_KEY_FILE is empty".into());
    }
    let key = Key::read(path.as_ref()).map_err(|error| format!("--encryption-key: {error}"))?;
    Ok(Location::Encrypted(Box::new(location), key))
}

fn note(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Opens an archive, with a warning if its catalog had to be recovered.
///
/// # Errors
/// Returns a message for the user.
pub fn open(location: &Location) -> Result<Archive, String> {
    let archive = Archive::open(location).map_err(|e| e.to_string())?;
    if let Some(fault) = archive.fault() {
        note(&format!("Warning: {fault}."));
    }
    Ok(archive)
}

/// Opens an archive. If its archiver is running, first waits briefly for it to pass `time_ms`.
///
/// # Errors
/// Returns a message for the user.
pub fn open_after(location: &Location, time_ms: u64) -> Result<Archive, String> {
    let started = Instant::now();
    let behind_ms = now_ms().saturating_sub(CATCH_UP_LAG_MS_MAX)..=time_ms.min(now_ms());
    let mut archive = open(location)?;
    let mut pause = Duration::ZERO;
    loop {
        let backup = archive.catalog().open_backup();
        let is_behind = backup.is_some_and(|it| behind_ms.contains(&it.until_ms));
        if !is_behind || archive.is_closed() || archive.fault().is_some() {
            return Ok(archive);
        }
        if pause.is_zero() && !archive.pause().is_zero() {
            pause = archive.pause();
            let seconds = (CATCH_UP_TIMEOUT + pause).as_secs();
            note(&format!("Waiting up to {seconds} s for the idle archiver."));
        }
        if started.elapsed() >= CATCH_UP_TIMEOUT + pause {
            return Ok(archive);
        }
        std::thread::sleep(CATCH_UP_PAUSE);
        archive = open(location)?;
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
