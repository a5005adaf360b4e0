//! The configuration of the S3 client.

use crate::{Error, S3Options};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::{ClientConfigKey, RetryConfig};
use std::time::Duration;

/// The client retries a request only briefly, so that callers can report an outage.
const RETRIES_MAX: usize = 4;
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a client without sending a request.
pub fn s3_client(bucket: &str, options: &S3Options) -> Result<AmazonS3, Error> {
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
