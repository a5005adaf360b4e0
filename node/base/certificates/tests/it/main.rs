//! Tests of which certificates are trusted. Most are built directly because rcgen cannot create
//! them.

use holdfast_certificates::ring_provider;
use holdfast_certificates::{Authorities, HostNames, Peers, Usage, identity};
use rcgen::{KeyPair, PublicKeyData, SigningKey};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, ClientConnection, Error, ServerConfig, ServerConnection, SupportedProtocolVersion,
};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use x509_cert::Version;
use x509_cert::der::asn1::{
    AnyRef, BitString, GeneralizedTime, ObjectIdentifier, OctetString, UtcTime,
};
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::{DateTime, Encode, Tag, TagNumber};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, KeyUsages};
use x509_cert::name::Name;
use x509_cert::spki::AlgorithmIdentifierOwned;

const DAY: u64 = 24 * 3600;
const NOW: u64 = 20_000 * DAY;

/// A generated certificate and its key.
struct Made {
    der: CertificateDer<'static>,
    name: String,
    key: KeyPair,
}

/// The properties of a test certificate, other than its name and signer.
struct Form {
    version: Version,
    days: std::ops::Range<u64>,
    /// Whether the dates have four-digit years, which RFC 5280 reserves for those from 2050.
    has_long_dates: bool,
    extensions: Vec<Extension>,
}

/// A currently valid version 1 certificate.
fn v1() -> Form {
    Form {
        version: Version::V1,
        days: 19_990..20_010,
        has_long_dates: false,
        extensions: Vec::new(),
    }
}

/// A currently valid version 3 certificate.
fn v3(extensions: Vec<Extension>) -> Form {
    Form {
        version: Version::V3,
        extensions,
        ..v1()
    }
}

fn on(days: std::ops::Range<u64>, form: Form) -> Form {
    Form { days, ..form }
}

fn extension<T: AssociatedOid + Encode>(value: &T) -> Extension {
    Extension {
        extn_id: T::OID,
        critical: true,
        extn_value: OctetString::new(value.to_der().expect("DER")).expect("short"),
    }
}

fn ca(path_len_constraint: Option<u8>) -> Extension {
    extension(&BasicConstraints {
        ca: true,
        path_len_constraint,
    })
}

fn no_ca() -> Extension {
    extension(&BasicConstraints {
        ca: false,
        path_len_constraint: None,
    })
}

/// Creates a certificate, which is self-signed if `signer` is `None`.
fn make(name: &str, form: Form, signer: Option<&Made>) -> Made {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let (issuer, signing) = signer.map_or((name, &key), |by| (&by.name, &by.key));
    let time = |day: u64| {
        let time = DateTime::from_unix_duration(Duration::from_secs(day * DAY)).expect("a time");
        match form.has_long_dates {
            true => der(&GeneralizedTime::from_date_time(time)),
            false => der(&UtcTime::from_date_time(time).expect("a time")),
        }
    };
    let named = |name: &str| Name::from_str(&format!("CN={name}")).expect("a name");
    let ecdsa_with_sha256 = AlgorithmIdentifierOwned {
        oid: ObjectIdentifier::new_unwrap("1.2.840.10045.4.3.2"),
        parameters: None,
    };
    let mut fields = Vec::new();
    if form.version != Version::V1 {
        fields.push(explicit(0, &form.version));
    }
    fields.extend([
        der(&7u8),
        der(&ecdsa_with_sha256),
        der(&named(issuer)),
        sequence(&[time(form.days.start), time(form.days.end)]),
        der(&named(name)),
        key.subject_public_key_info(),
    ]);
    if !form.extensions.is_empty() {
        fields.push(explicit(3, &form.extensions));
    }
    let body = sequence(&fields);
    let signature = BitString::from_bytes(&signing.sign(&body).expect("signed")).expect("bits");
    Made {
        der: sequence(&[body, der(&ecdsa_with_sha256), der(&signature)]).into(),
        name: name.to_owned(),
        key,
    }
}

fn der(value: &impl Encode) -> Vec<u8> {
    value.to_der().expect("DER")
}

fn sequence(fields: &[Vec<u8>]) -> Vec<u8> {
    der(&AnyRef::new(Tag::Sequence, &fields.concat()).expect("short"))
}

fn explicit(number: u32, value: &impl Encode) -> Vec<u8> {
    let tag = TagNumber(number).context_specific(true);
    der(&AnyRef::new(tag, &der(value)).expect("short"))
}

fn trusting(authorities: &[&Made]) -> Authorities {
    let all: Vec<_> = authorities.iter().map(|made| made.der.clone()).collect();
    let trusted = Authorities::new(&all, &ring_provider());
    assert_eq!(trusted.count(), all.len());
    trusted
}

/// Verifies `chain` as a server's certificate chain.
fn verify(trusted: &Authorities, chain: &[&Made]) -> Result<(), Error> {
    verify_as(Usage::Server, trusted, chain)
}

fn verify_as(usage: Usage, trusted: &Authorities, chain: &[&Made]) -> Result<(), Error> {
    let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW));
    let sent: Vec<_> = chain.iter().map(|made| made.der.clone()).collect();
    trusted.verify(&sent[0], &sent[1..], now, usage)
}

#[track_caller]
fn refused(why: &str, result: Result<(), Error>) {
    let text = format!("{:?}", result.expect_err("it is trusted"));
    assert!(text.contains(why), "{text}");
}

#[test]
fn v1_certificate_is_trusted_if_valid_and_signed_by_ca() {
    let authority = make("authority", v3(vec![ca(None)]), None);
    let trusted = trusting(&[&authority]);
    let node = make("node", v1(), Some(&authority));
    for usage in [Usage::Server, Usage::Client] {
        assert_eq!(verify_as(usage, &trusted, &[&node]), Ok(()));
    }

    let old = make("node", on(19_000..19_999, v1()), Some(&authority));
    refused("Expired", verify(&trusted, &[&old]));
    let early = make("node", on(20_001..20_100, v1()), Some(&authority));
    refused("NotValidYet", verify(&trusted, &[&early]));
    let namesake = make("authority", v3(vec![ca(None)]), None);
    let foreign = make("node", v1(), Some(&namesake));
    refused("BadSignature", verify(&trusted, &[&foreign]));
    let outsider = make("stranger", v3(vec![ca(None)]), None);
    let foreign = make("node", v1(), Some(&outsider));
    refused("UnknownIssuer", verify(&trusted, &[&foreign, &outsider]));
    let own = make("node", v1(), None);
    refused("UnknownIssuer", verify(&trusted, &[&own]));
    // A version 1 certificate must not have extensions.
    let extended = Form {
        version: Version::V1,
        ..v3(vec![no_ca()])
    };
    let odd = make("node", extended, Some(&authority));
    refused("UnsupportedCertVersion", verify(&trusted, &[&odd]));
}

#[test]
fn signature_covers_the_dates_as_they_were_encoded() {
    let authority = make("authority", v3(vec![ca(None)]), None);
    let form = Form {
        has_long_dates: true,
        ..v1()
    };
    let node = make("node", form, Some(&authority));
    assert_eq!(verify(&trusting(&[&authority]), &[&node]), Ok(()));
}

#[test]
fn a_certificate_of_version_1_signs_no_others() {
    let authority = make("authority", v3(vec![ca(None)]), None);
    let trusted = trusting(&[&authority]);
    let node = make("node", v1(), Some(&authority));
    for form in [v1(), v3(vec![no_ca()]), v3(vec![ca(None)])] {
        let forged = make("forged", form, Some(&node));
        refused("", verify(&trusted, &[&forged, &node]));
        // The version 1 certificate must not sign others even if it is mistakenly configured as a
        // CA.
        refused("", verify(&trusting(&[&authority, &node]), &[&forged]));
    }
    // As in OpenSSL, a self-signed version 1 certificate can be a CA.
    let old = make("old authority", v1(), None);
    for form in [v1(), v3(vec![no_ca()])] {
        let node = make("node", form, Some(&old));
        assert_eq!(verify(&trusting(&[&old]), &[&node]), Ok(()));
    }
}

#[test]
fn intermediates_are_checked() {
    let authority = make("authority", v3(vec![ca(Some(1))]), None);
    let trusted = trusting(&[&authority]);
    let through = |form: Form| {
        let between = make("between", form, Some(&authority));
        let node = make("node", v1(), Some(&between));
        verify(&trusted, &[&node, &between])
    };
    assert_eq!(through(v3(vec![ca(None)])), Ok(()));
    refused("", through(v3(vec![no_ca()])));
    refused("", through(v3(Vec::new())));
    refused("", through(on(19_000..19_999, v3(vec![ca(None)]))));
    let signs_nothing = extension(&KeyUsage(KeyUsages::DigitalSignature.into()));
    refused("", through(v3(vec![ca(None), signs_nothing])));

    let first = make("first", v3(vec![ca(None)]), Some(&authority));
    let second = make("second", v3(vec![ca(None)]), Some(&first));
    let deep = make("node", v1(), Some(&second));
    let chain = [&deep, &second, &first];
    refused("PathLenConstraintViolated", verify(&trusted, &chain));
    let without_limit = make("authority", v3(vec![ca(None)]), None);
    let first = make("first", v3(vec![ca(None)]), Some(&without_limit));
    let second = make("second", v3(vec![ca(None)]), Some(&first));
    let deep = make("node", v1(), Some(&second));
    // The order of the intermediates does not matter.
    for chain in [[&deep, &second, &first], [&deep, &first, &second]] {
        assert_eq!(verify(&trusting(&[&without_limit]), &chain), Ok(()));
    }
}

#[test]
fn configured_self_signed_certificate_is_accepted() {
    for form in [v1(), v3(vec![ca(None)]), v3(vec![no_ca()])] {
        let shared = make("site", form, None);
        let trusted = trusting(&[&shared]);
        for usage in [Usage::Server, Usage::Client] {
            assert_eq!(verify_as(usage, &trusted, &[&shared]), Ok(()));
        }
        let other = make("site", v3(vec![ca(None)]), None);
        refused("", verify(&trusted, &[&other]));
    }
    let old = make("site", on(19_000..19_999, v3(vec![ca(None)])), None);
    refused("Expired", verify(&trusting(&[&old]), &[&old]));
    // Declared key usages are enforced even for a configured certificate.
    let signs = extension(&KeyUsage(KeyUsages::KeyCertSign.into()));
    let authority = make("authority", v3(vec![ca(None), signs]), None);
    refused("", verify(&trusting(&[&authority]), &[&authority]));
    let client = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2");
    let client = extension(&ExtendedKeyUsage(vec![client]));
    let client = make("client", v3(vec![ca(None), client]), None);
    let trusted = trusting(&[&client]);
    assert_eq!(verify_as(Usage::Client, &trusted, &[&client]), Ok(()));
    refused("RequiredEkuNotFound", verify(&trusted, &[&client]));
}

/// A leaf certificate with the CA flag is accepted if a trusted authority signed it.
/// `openssl req -x509 -CA …` creates such certificates.
#[test]
fn leaf_with_ca_flag_is_verified_by_signature() {
    let authority = make("authority", v3(vec![ca(None)]), None);
    let node = make("node", v3(vec![ca(None)]), Some(&authority));
    assert_eq!(verify(&trusting(&[&authority]), &[&node]), Ok(()));
    let outsider = make("authority", v3(vec![ca(None)]), None);
    refused("BadSignature", verify(&trusting(&[&outsider]), &[&node]));
}

#[test]
fn only_valid_cas_can_sign() {
    for leaf in [v1, || v3(vec![no_ca()])] {
        let old = make("authority", on(19_000..19_999, v3(vec![ca(None)])), None);
        let node = make("node", leaf(), Some(&old));
        refused("Expired", verify(&trusting(&[&old]), &[&node]));
        // A node's self-signed non-CA certificate may be trusted on every node, but must not sign
        // others.
        let other = make("other", v3(vec![no_ca()]), None);
        let forged = make("node", leaf(), Some(&other));
        refused(
            "EndEntityUsedAsCa",
            verify(&trusting(&[&other]), &[&forged]),
        );
    }
}

type Side = (Arc<SingleCertAndKey>, Arc<Authorities>);

/// Performs an in-memory handshake with mutual authentication.
fn handshake(
    version: &'static SupportedProtocolVersion,
    (client_shows, client_trusts): Side,
    (server_shows, server_trusts): Side,
) -> Result<(), Error> {
    let provider = Arc::new(ring_provider());
    let client = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[version])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Peers::servers(
            client_trusts,
            HostNames::ComparedIfAny,
        )))
        .with_client_cert_resolver(client_shows);
    let server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])?
        .with_client_cert_verifier(Arc::new(Peers::clients(server_trusts, true)))
        .with_cert_resolver(server_shows);
    let name = ServerName::try_from("localhost").expect("a name");
    let mut client = ClientConnection::new(Arc::new(client), name)?;
    let mut server = ServerConnection::new(Arc::new(server))?;
    for _ in 0..8 {
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).expect("written");
        server.read_tls(&mut &bytes[..]).expect("read");
        server.process_new_packets()?;
        bytes.clear();
        server.write_tls(&mut bytes).expect("written");
        client.read_tls(&mut &bytes[..]).expect("read");
        client.process_new_packets()?;
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    Ok(())
}

/// A certificate is public, so presenting it without the private key must fail.
#[test]
fn both_sides_must_have_the_keys_of_their_certificates() {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let today = now.expect("a clock").as_secs() / DAY;
    let days = today - 1..today + 1;
    let authority = make("authority", on(days.clone(), v3(vec![ca(None)])), None);
    let node = make("node", on(days, v1()), Some(&authority));
    let provider = ring_provider();
    let trusted = Arc::new(trusting(&[&authority]));
    let key = |of: &Made| PrivateKeyDer::try_from(of.key.serialize_der()).expect("a key");
    let chain = || vec![node.der.clone()];
    let right = identity(chain(), key(&node), &provider).expect("they belong together");
    let mixed = identity(chain(), key(&authority), &provider);
    assert_eq!(
        mixed.expect_err("another key").to_string(),
        "the private key does not belong to the certificate"
    );
    let stolen = provider.key_provider.load_private_key(key(&authority));
    let stolen = CertifiedKey::new(chain(), stolen.expect("a key"));
    let stolen = Arc::new(SingleCertAndKey::from(stolen));
    for version in [&TLS12, &TLS13] {
        let side = |shown: &Arc<SingleCertAndKey>| (shown.clone(), trusted.clone());
        assert_eq!(handshake(version, side(&right), side(&right)), Ok(()));
        for (client, server) in [(&stolen, &right), (&right, &stolen)] {
            let result = handshake(version, side(client), side(server));
            refused("BadSignature", result);
        }
    }
}
