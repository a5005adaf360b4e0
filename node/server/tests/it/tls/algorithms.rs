//! Key types, signature algorithms and extensions that Valkey accepts through OpenSSL.

use crate::harness::cluster::tail;
use crate::harness::{Cluster, NodeRef};
use crate::tools;
use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const P384: &str = "ec -pkeyopt ec_paramgen_curve:P-384";
const P521: &str = "ec -pkeyopt ec_paramgen_curve:P-521";
const RSA: &str = "rsa:2048";
const RSA_PSS: &str = "rsa-pss -pkeyopt rsa_keygen_bits:2048";
const PSS_PADDING: &str = "-sha384 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:max";

/// A node whose certificate its clients also use as their client certificate.
struct Setup {
    cluster: Cluster,
    node: NodeRef,
}

impl Setup {
    /// Takes the CA's key type, the certificate's key type, the signing options and the
    /// certificate's extensions. Returns `None` if `openssl` is not installed.
    fn new(authority: &str, key: &str, signing: &str, extensions: &str) -> Option<Setup> {
        if tools::find("openssl").is_none() {
            tools::skipped("a test of certificates", "there is no openssl");
            return None;
        }
        let mut cluster = Cluster::new();
        let dir = cluster.dir().display().to_string();
        let node = cluster.add_node(&[
            "cluster-enabled no",
            "loglevel debug",
            "tls-port {tls-port}",
            &format!("tls-cert-file \"{dir}/own.crt\""),
            &format!("tls-key-file \"{dir}/own.key\""),
            &format!("tls-ca-cert-file \"{dir}/ca.crt\""),
        ]);
        let setup = Setup { cluster, node };
        setup.write(
            "extensions",
            &format!("basicConstraints=CA:FALSE\n{extensions}\n"),
        );
        setup.make_authority("ca", authority);
        setup.openssl(&format!(
            "req -newkey {key} -nodes -keyout own.key -out own.csr -subj /CN=own"
        ));
        setup.sign("own", "ca", signing);
        Some(setup)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.cluster.dir().join(name), text).expect("written");
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("openssl");
        command
            .args(line.split_whitespace())
            .current_dir(self.cluster.dir());
        command
    }

    fn openssl(&self, line: &str) {
        let (success, output) = tools::run(&mut self.command(line), Duration::from_secs(120));
        assert!(success, "{line}: {output}");
    }

    fn make_authority(&self, name: &str, key: &str) {
        self.openssl(&format!(
            "req -x509 -newkey {key} -nodes -keyout {name}.key -out {name}.crt -subj /CN=authority"
        ));
    }

    /// Writes `{name}.crt`, a certificate for `own.key`.
    fn sign(&self, name: &str, authority: &str, signing: &str) {
        self.openssl(&format!(
            "x509 -req -in own.csr -CA {authority}.crt -CAkey {authority}.key -set_serial 2 \
             -extfile extensions -out {name}.crt {signing}"
        ));
    }

    /// Returns whether an OpenSSL client that presents `{name}.crt` verifies the server and gets a
    /// reply.
    fn serves(&self, name: &str, version: &str) -> bool {
        self.write("input", "PING\r\nQUIT\r\n");
        let port = self.cluster.tls_port(self.node);
        let mut client = self.command(&format!(
            "s_client -quiet -connect 127.0.0.1:{port} {version} -verify_return_error \
             -CAfile ca.crt -cert {name}.crt -key own.key"
        ));
        client.stdin(File::open(self.cluster.dir().join("input")).expect("written"));
        client
            .output()
            .expect("openssl runs")
            .stdout
            .starts_with(b"+PONG")
    }

    fn wait_for_log(&mut self, text: &str) {
        let node = self.node;
        (self.cluster).wait(text, |cluster| cluster.log(node).contains(text));
    }
}

#[test]
fn certificates_that_openssl_accepts_are_accepted_unless_forged() {
    let policies = "certificatePolicies=critical,1.2.3.4";
    let restricted = format!(
        "{RSA_PSS} -pkeyopt rsa_pss_keygen_md:sha256 -pkeyopt rsa_pss_keygen_mgf1_md:sha256"
    );
    for (authority, key, signing, extensions) in [
        (P256, P521, "-sha512", ""),
        (P384, P256, "-sha512", ""),
        (P521, P384, "-sha512", policies),
        (P521, P256, "-sha224", ""),
        (P521, "rsa:2304", "-sha256", ""),
        (RSA, P256, PSS_PADDING, ""),
        (RSA, P256, "-sha224", ""),
        (restricted.as_str(), RSA_PSS, "-sha256", ""),
    ] {
        let Some(mut setup) = Setup::new(authority, key, signing, extensions) else {
            return;
        };
        let kind = format!("{key}, signed by {authority} with {signing}");
        setup.cluster.start(setup.node);
        // rustls has no TLS 1.2 cipher suite for RSA-PSS keys.
        let versions = if key == RSA_PSS { 1 } else { 2 };
        for version in &["-tls1_3", "-tls1_2"][..versions] {
            let is_served = setup.serves("own", version);
            let log = setup.cluster.log(setup.node);
            assert!(is_served, "{kind}, {version}:\n{}", tail(&log));
        }
        setup.make_authority("impostor", authority);
        setup.sign("forged", "impostor", signing);
        assert!(!setup.serves("forged", "-tls1_3"), "{kind}");
        setup.wait_for_log("BadSignature");
    }
}

#[test]
fn an_unsupported_key_is_named_at_startup() {
    let brainpool = "ec -pkeyopt ec_paramgen_curve:brainpoolP256r1";
    for (authority, key, name) in [
        (P256, "ed448", "Ed448"),
        (P256, "rsa:1024", "RSA with 1024 bits"),
        (brainpool, P256, "brainpoolP256r1"),
    ] {
        let Some(mut setup) = Setup::new(authority, key, "", "") else {
            return;
        };
        setup.cluster.spawn(setup.node);
        assert!(!setup.cluster.wait_end(setup.node).success());
        setup.wait_for_log(name);
    }
}

#[test]
fn a_refused_client_certificate_is_logged_with_the_cause() {
    let Some(mut setup) = Setup::new(RSA, P256, "", "") else {
        return;
    };
    setup.cluster.start(setup.node);
    setup.sign("sha3", "ca", "-sha3-256");
    assert!(!setup.serves("sha3", "-tls1_3"));
    setup.wait_for_log("signature algorithm RSA-SHA3-256");
    setup.write("extensions", "1.2.3.4=critical,ASN1:NULL\n");
    setup.sign("unknown", "ca", "");
    assert!(!setup.serves("unknown", "-tls1_3"));
    setup.wait_for_log("UnsupportedCriticalExtension");
}
