//! The configuration of the S3 client.

#[cfg(test)]
mod tests;

use crate::http::{Connector, trusted_certificates};
use crate::{Error, S3Options};
use object_store::RetryConfig;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use std::sync::Arc;
#[cfg(test)]
use tests::variables;

pub type Client = Arc<PrefixStore<AmazonS3>>;

/// Creates clients for one prefix of a bucket, without sending a request.
pub struct Clients {
    builder: AmazonS3Builder,
    prefix: Path,
}

impl Clients {
    pub fn new(bucket: &str, prefix: Path, options: &S3Options) -> Result<Clients, Error> {
        let builder = configure(options)?.with_bucket_name(bucket);
        Ok(Clients { builder, prefix })
    }

    /// Returns a client that deletes one object per request.
    pub fn basic(&self) -> Result<Client, Error> {
        self.build(|it| it.with_disable_bulk_delete(true))
    }

    /// Like [`Clients::basic`], with a checksum header in each upload.
    pub fn with_checksums(&self) -> Result<Client, Error> {
        self.build(|it| {
            it.with_disable_bulk_delete(true)
                .with_checksum_algorithm(Checksum::SHA256)
        })
    }

    pub fn with_bulk_delete(&self) -> Result<Client, Error> {
        self.build(|it| it)
    }

    fn build(&self, change: fn(AmazonS3Builder) -> AmazonS3Builder) -> Result<Client, Error> {
        let client = change(self.builder.clone()).build().map_err(|error| {
            let cause = crate::store::root_cause(&error);
            Error::Invalid(format!("cannot create the S3 client: {cause}"))
        })?;
        Ok(Arc::new(PrefixStore::new(client, self.prefix.clone())))
    }
}

#[cfg(not(test))]
fn variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
}

/// Applies the `AWS_` variables. Empty ones count as unset, because templates often produce them.
fn environment() -> AmazonS3Builder {
    let mut builder = AmazonS3Builder::new();
    for (name, value) in variables() {
        if name.starts_with("AWS_")
            && !value.is_empty()
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            builder = builder.with_config(key, value);
        }
    }
    builder
}

fn configure(options: &S3Options) -> Result<AmazonS3Builder, Error> {
    // This fails only if the process already has a provider.
    #[expect(deprecated, reason = "the program's only cryptography library is ring")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = environment();
    let get = |key| builder.get_config_value(&key);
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
    let mut needs_tls = true;
    if let Some(endpoint) = options.endpoint.clone().or(from_environment) {
        let url = reqwest::Url::parse(&endpoint).ok();
        let Some(url) = url.filter(|url| ["http", "https"].contains(&url.scheme())) else {
            let reason = format!("the S3 endpoint '{endpoint}' is not an http:// or https:// URL");
            return Err(Error::Invalid(reason));
        };
        builder = builder.with_config(Key::S3Endpoint, url.as_str().trim_end_matches('/'));
        if url.scheme() == "http" {
            builder = builder.with_allow_http(true);
            needs_tls = !has_keys;
        }
    }
    let trusted = match needs_tls {
        true => trusted_certificates().map_err(Error::Invalid)?,
        false => Vec::new(),
    };
    // The store repeats whole operations, so that a write is preceded by its check each time.
    let retry = RetryConfig {
        max_retries: 0,
        ..RetryConfig::default()
    };
    Ok(builder
        .with_retry(retry)
        .with_http_connector(Connector::new(&trusted)))
}
