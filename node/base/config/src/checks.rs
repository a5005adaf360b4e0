//! Validation of individual directives, beyond what their [`Kind`](crate::Kind) checks.

use super::title::expand;
use holdfast_engine::boxed;
use std::net::{Ipv4Addr, Ipv6Addr};

const HOST_BYTES_MAX: usize = 256;
const IP_BYTES_MAX: usize = 46;
const HASH_SEED_BYTES_MAX: usize = 256;
const OOM_SCORES: usize = 3;

/// Validates a directive's value, which must be in canonical form.
///
/// # Errors
/// Returns the reason, in Valkey's wording.
pub(super) fn check(name: &str, value: &str) -> Result<(), String> {
    match name {
        "bf-error-rate" => share(value, "argument must be between 0 and 1 exclusive"),
        "bf.bloom-fp-rate" => share(value, "ERR (0 < error rate range < 1)"),
        "bf.bloom-tightening-ratio" => share(value, "ERR (0 < tightening ratio range < 1)"),
        "cluster-config-file" => named(name, value),
        "dbfilename" | "appendfilename" => {
            named(name, value).and_then(|()| local(name, value, "filename"))
        }
        "appenddirname" => named(name, value).and_then(|()| local(name, value, "dirname")),
        "cluster-announce-hostname" => hostname(value),
        "moving-endpoint" if !value.is_empty() => match value.split_once(':') {
            // Some client libraries cannot parse an IPv6 address here.
            Some((host, port)) if !host.is_empty() && port.parse().is_ok_and(|it: u16| it > 0) => {
                hostname(host)
            }
            _ => Err("expected HOST:PORT, with a host name or an IPv4 address".into()),
        },
        "cluster-announce-human-nodename" => plain(
            value,
            "Announced human node name contained invalid character",
        ),
        "cluster-announce-ip" if value.len() >= IP_BYTES_MAX => {
            Err("cluster-announce-ip is too long".into())
        }
        "cluster-announce-ip" => plain(value, "cluster-announce-ip contains invalid character"),
        "cluster-announce-client-ipv4" => require(
            value.is_empty() || value.parse::<Ipv4Addr>().is_ok(),
            "Invalid IPv4 address",
        ),
        "cluster-announce-client-ipv6" => require(
            value.is_empty() || value.parse::<Ipv6Addr>().is_ok(),
            "Invalid IPv6 address",
        ),
        "hash-seed" => require(
            value.len() <= HASH_SEED_BYTES_MAX,
            "hash-seed must be less than or equal to 256 characters",
        ),
        "oom-score-adj-values" => oom_scores(value),
        // Ignoring these would load other data, or admit other peers.
        "preload-file" | "tls-expected-peer-name" => {
            require(value.is_empty(), "Holdfast does not support this directive")
        }
        "proc-title-template" => require(
            is_title_template(value),
            "template format is invalid or contains unknown variables",
        ),
        "reported-redis-version" => require(
            is_version(value),
            "argument must be three numbers from 0 to 255, such as 8.8.0",
        ),
        "shutdown-on-sigint" | "shutdown-on-sigterm" => {
            let has = |word| value.split(' ').any(|w| w == word);
            require(
                !(has("save") && has("nosave")),
                "shutdown options SAVE and NOSAVE can't be used simultaneously",
            )
        }
        "witness-nodes" => super::machine::check_witness_nodes(value),
        _ => match boxed::CHECKS.iter().find(|(known, _)| *known == name) {
            Some((_, check)) => check(value),
            None => Ok(()),
        },
    }
}

fn require(holds: bool, otherwise: &str) -> Result<(), String> {
    holds.then_some(()).ok_or_else(|| otherwise.to_string())
}

/// Requires a number strictly between 0 and 1.
fn share(value: &str, otherwise: &str) -> Result<(), String> {
    let number: f64 = value.parse().map_err(|_| "Invalid floating-point value")?;
    require(number > 0.0 && number < 1.0, otherwise)
}

fn is_version(value: &str) -> bool {
    let is_number = |part: &str| part.parse::<u8>().is_ok_and(|n| n.to_string() == part);
    value.split('.').count() == 3 && value.split('.').all(is_number)
}

fn named(name: &str, value: &str) -> Result<(), String> {
    require(!value.is_empty(), &format!("{name} can't be empty"))
}

fn local(name: &str, value: &str, what: &str) -> Result<(), String> {
    require(
        !value.contains(['/', '\\']),
        &format!("{name} can't be a path, just a {what}"),
    )
}

fn hostname(value: &str) -> Result<(), String> {
    require(
        value.len() < HOST_BYTES_MAX,
        "Hostnames must be less than 256 characters",
    )?;
    require(
        value
            .bytes()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'.')),
        "Hostnames may only contain alphanumeric characters, hyphens or dots",
    )
}

/// Returns `true` if `value` contains no characters that are special in `nodes.conf`.
pub fn is_plain(value: &str) -> bool {
    let refused = |c: u8| c <= b',' || c == 0x7f || b";<=>?@[]^{|}~\\".contains(&c);
    !value.bytes().any(refused)
}

fn plain(value: &str, otherwise: &str) -> Result<(), String> {
    require(is_plain(value), otherwise)
}

fn oom_scores(value: &str) -> Result<(), String> {
    let words: Vec<&str> = value.split(' ').collect();
    require(words.len() == OOM_SCORES, "wrong number of arguments")?;
    require(
        words
            .iter()
            .all(|w| w.parse::<i64>().is_ok_and(|n| (-2000..=2000).contains(&n))),
        "Invalid oom-score-adj-values, elements must be between -2000 and 2000.",
    )
}

/// Returns `true` if the template uses only known variables and expands to a non-empty string. Like
/// Valkey, this tests it with an empty `{title}`.
fn is_title_template(template: &str) -> bool {
    let value = |variable: &str| match variable {
        // These variables may expand to nothing.
        "title" | "server-mode" | "unixsocket" => Some(String::new()),
        "listen-addr" | "port" | "tls-port" | "config-file" => Some(variable.to_string()),
        _ => None,
    };
    expand(template, value).is_some_and(|title| !title.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_refused_as_valkey_refuses_them() {
        for (name, value, good) in [
            ("cluster-announce-hostname", "a-b.c", true),
            ("cluster-announce-hostname", "a b", false),
            ("cluster-announce-hostname", "", true),
            ("cluster-announce-human-nodename", "a!", false),
            ("cluster-announce-human-nodename", "node-1", true),
            ("cluster-announce-ip", "1.2.3.4", true),
            ("cluster-announce-ip", "fe80::1", true),
            ("cluster-announce-ip", "1.2.3.4 myself", false),
            ("cluster-announce-client-ipv4", "1.2.3.4", true),
            ("cluster-announce-client-ipv4", "::1", false),
            ("cluster-announce-client-ipv6", "::1", true),
            ("bf-error-rate", "0.5", true),
            ("bf-error-rate", "1", false),
            ("bf-error-rate", "nan", false),
            ("reported-redis-version", "8.10.0", true),
            ("reported-redis-version", "8.8", false),
            ("reported-redis-version", "8.8.0\r\n", false),
            ("preload-file", "rdb:/dump.rdb", false),
            ("tls-expected-peer-name", "", true),
            ("dbfilename", "", false),
            ("dbfilename", "a/b", false),
            ("appendonly", "", true),
            ("oom-score-adj-values", "0 200 800", true),
            ("oom-score-adj-values", "0 200", false),
            ("oom-score-adj-values", "0 200 2001", false),
            ("shutdown-on-sigint", "nosave now", true),
            ("shutdown-on-sigint", "save nosave", false),
        ] {
            assert_eq!(check(name, value).is_ok(), good, "{name} {value:?}");
        }
        let long = "a".repeat(HOST_BYTES_MAX);
        assert!(check("cluster-announce-hostname", &long).is_err());
    }

    #[test]
    fn a_title_has_known_variables_and_is_not_empty() {
        for (template, good) in [
            ("{title} {listen-addr} {server-mode}", true),
            ("TEST", true),
            ("{{", true),
            ("{title}", false),
            ("", false),
            ("  ", false),
            ("{nothing}", false),
            ("a {title", false),
            ("a {", false),
        ] {
            assert_eq!(is_title_template(template), good, "{template:?}");
        }
    }
}
