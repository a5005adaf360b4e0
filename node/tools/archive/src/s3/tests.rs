//! These tests create no client, so they cannot reach a source of credentials.

use super::*;
use std::cell::Cell;

const KEYS: &str = "aws_access_key_id=key aws_secret_access_key=secret";

thread_local! {
    static VARIABLES: Cell<&'static str> = const { Cell::new(KEYS) };
}

/// Unit tests must not use the machine's credentials.
pub(super) fn variables() -> impl Iterator<Item = (String, String)> {
    let pairs = VARIABLES
        .get()
        .split(' ')
        .filter_map(|it| it.split_once('='));
    pairs.map(|(name, value)| (name.to_uppercase(), value.to_owned()))
}

/// Returns why the configuration is rejected, or an empty string.
fn rejection(variables: &'static str, instance_credentials: bool) -> String {
    VARIABLES.set(variables);
    let result = configure(&S3Options {
        endpoint: None,
        instance_credentials,
    });
    VARIABLES.set(KEYS);
    result.err().map(|it| it.to_string()).unwrap_or_default()
}

#[test]
fn the_role_of_the_machine_is_used_only_on_request() {
    for (variables, is_complete) in [
        ("", false),
        (KEYS, true),
        ("aws_access_key_id=key", false),
        ("aws_access_key_id= aws_secret_access_key=secret", false),
        ("aws_role_arn=role", false),
        ("aws_role_arn=role aws_web_identity_token_file=file", true),
        ("aws_container_credentials_relative_uri=uri", true),
        ("aws_container_credentials_full_uri=uri", false),
        (
            "aws_container_credentials_full_uri=uri aws_container_authorization_token_file=file",
            true,
        ),
    ] {
        let has_credentials = |flag| !rejection(variables, flag).contains("no S3 credentials");
        assert_eq!(
            [false, true].map(has_credentials),
            [is_complete, true],
            "{variables}"
        );
    }
}

#[test]
fn an_empty_variable_counts_as_unset() {
    VARIABLES.set("aws_use_dualstack_endpoint= aws_region=");
    let builder = environment();
    VARIABLES.set(KEYS);
    for key in [Key::UseDualstackEndpoint, Key::Region] {
        let default = AmazonS3Builder::new().get_config_value(&key);
        assert_eq!(builder.get_config_value(&key), default);
    }
}

#[test]
fn an_invalid_variable_is_named() {
    for (variables, expected) in [
        ("aws_access_key_id=key\n", "AWS_ACCESS_KEY_ID contains"),
        ("aws_session_token=token\n", "AWS_SESSION_TOKEN contains"),
        ("aws_region=région", "AWS_REGION contains"),
        ("aws_endpoint=host:9000", "'host:9000' is not an http://"),
    ] {
        let found = rejection(variables, true);
        assert!(found.contains(expected), "{variables}: {found}");
    }
}
