//! Where an archive is stored, and the configuration of the S3 client.

use crate::{Error, names};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::{ClientConfigKey, RetryConfig};
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// The client retries a request only briefly, so that callers can report an outage.
const RETRIES_MAX: usize = 4;
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// S3 settings in addition to the `AWS_*` environment variables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct S3Options {
    /// The URL of an S3-compatible service. Overrides `AWS_ENDPOINT_URL`.
    pub endpoint: Option<String>,
    /// Whether credentials may be requested from the instance metadata service.
    pub instance_credentials: bool,
}

/// The root of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    Directory(PathBuf),
    S3 {
        bucket: String,
        /// Has no leading or trailing slash, and may be empty.
        prefix: String,
        options: S3Options,
    },
}

impl Location {
    /// Parses a path or `s3://bucket/prefix`.
    ///
    /// # Errors
    /// Returns a message for the user.
    pub fn parse(text: &str, options: S3Options) -> Result<Location, String> {
        let invalid = || format!("'{text}' is neither a directory nor s3://BUCKET/PREFIX");
        let Some(rest) = text.strip_prefix("s3://") else {
            return match text.is_empty() || text.contains("://") || text.starts_with("s3:") {
                true => Err(invalid()),
                false => Ok(Location::Directory(text.into())),
            };
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = object_store::path::Path::parse(prefix).map_err(|_| invalid())?;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if bucket.is_empty() || !bucket.chars().all(is_allowed) {
            return Err(invalid());
        }
        Ok(Location::S3 {
            bucket: bucket.into(),
            prefix: prefix.into(),
            options,
        })
    }

    /// Returns `false` for a path that holds no archive, such as a directory of RDB files. An
    /// archive that has lost its manifest still counts.
    pub fn is_archive(&self) -> bool {
        let parts = [names::MANIFEST, names::CATALOGS];
        match self {
            Location::Directory(root) => parts.iter().any(|part| root.join(part).exists()),
            Location::S3 { .. } => true,
        }
    }

    /// Returns a name in the directory that does not belong to an archive, if there is one.
    pub fn foreign_entry(&self) -> Option<String> {
        let Location::Directory(path) = self else {
            return None;
        };
        let is_expected = |name: &str| {
            // The store writes a file under its name followed by `#` and a number.
            let name = name.split_once('#').map_or(name, |it| it.0);
            name.starts_with('.')
                || [
                    names::MANIFEST,
                    names::CATALOGS,
                    names::SHARDS,
                    names::LOCK,
                    "lost+found",
                ]
                .contains(&name)
        };
        let entries = path.read_dir().ok()?.flatten();
        let names = entries.map(|it| it.file_name().to_string_lossy().into_owned());
        names.filter(|name| !is_expected(name)).min()
    }

    /// Returns the full path or URL of an object.
    pub fn describe(&self, name: &str) -> String {
        format!("{}/{name}", self.to_string().trim_end_matches('/'))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Directory(root) => root.display().fmt(f),
            Location::S3 { bucket, prefix, .. } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// Creates a client without sending a request.
pub(crate) fn s3_client(bucket: &str, options: &S3Options) -> Result<AmazonS3, Error> {
    // This fails only if the process already has a provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = AmazonS3Builder::from_env();
    let get = |key| builder.get_config_value(&key).filter(|it| !it.is_empty());
    let has = |keys: &[Key]| keys.iter().all(|key| get(*key).is_some());
    let has_keys = has(&[Key::AccessKeyId, Key::SecretAccessKey]);
    let has_role = has(&[Key::WebIdentityTokenFile, Key::RoleArn])
        || has(&[Key::ContainerCredentialsRelativeUri])
        || has(&[
            Key::ContainerCredentialsFullUri,
            Key::ContainerAuthorizationTokenFile,
        ]);
    if !has_keys && !has_role && !options.instance_credentials {
        return Err(Error::Invalid(
            "no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or pass \
             --s3-instance-credentials to use the role of this machine"
                .into(),
        ));
    }
    // The client panics if these are not valid in an HTTP header.
    for key in [Key::AccessKeyId, Key::Token, Key::Region] {
        if get(key).is_some_and(|it| !it.bytes().all(|byte| byte.is_ascii_graphic())) {
            let name = key.as_ref().to_uppercase();
            let reason = format!("{name} contains a newline or another invalid character");
            return Err(Error::Invalid(reason));
        }
    }
    let from_environment = get(Key::S3Endpoint).or_else(|| get(Key::Endpoint));
    if let Some(endpoint) = options.endpoint.clone().or(from_environment) {
        let url = reqwest::Url::parse(&endpoint).ok();
        let Some(url) = url.filter(|url| ["http", "https"].contains(&url.scheme())) else {
            let reason = format!("the S3 endpoint '{endpoint}' is not an http:// or https:// URL");
            return Err(Error::Invalid(reason));
        };
        builder = builder.with_config(Key::S3Endpoint, url.as_str().trim_end_matches('/'));
        if url.scheme() == "http" {
            builder = builder.with_allow_http(true);
        }
        if url.scheme() == "http" && has_keys {
            // Nothing uses TLS, so the machine does not need to have CA certificates.
            let key = Key::Client(ClientConfigKey::NoSystemCertificates);
            builder = builder.with_config(key, "true");
        }
    }
    let retry = RetryConfig {
        max_retries: RETRIES_MAX,
        retry_timeout: RETRY_TIMEOUT,
        ..RetryConfig::default()
    };
    let client = builder.with_bucket_name(bucket).with_retry(retry).build();
    client.map_err(|error| {
        let cause = crate::store::root_cause(&error);
        Error::Invalid(format!("cannot create the S3 client: {cause}"))
    })
}
