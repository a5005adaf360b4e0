//! The options of the commands that use an archive.

use holdfast_archive::{Location, S3Options};
use holdfast_args::{Arg, ArgMatches, flag, option, value};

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
