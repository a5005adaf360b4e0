//! Loads certificates and private keys from files.

use super::context::ConfigError;
use holdfast_certificates::Authorities;
use holdfast_config::plain_text;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fs;
use std::path::{Path, PathBuf};

/// Maximum size of a certificate or key file.
const FILE_BYTES_MAX: u64 = 16 << 20;

fn read(path: &Path, what: &str) -> Result<Vec<u8>, ConfigError> {
    let failed = |e: &dyn std::fmt::Display| {
        ConfigError(format!("Failed to load {what}: {}: {e}", path.display()))
    };
    let size = fs::metadata(path).map_err(|e| failed(&e))?.len();
    if size > FILE_BYTES_MAX {
        return Err(failed(&"the file is too large"));
    }
    let file = fs::read(path).map_err(|e| failed(&e))?;
    let text = plain_text(&file).map_err(|e| failed(&e))?;
    let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    Ok(lines.collect::<Vec<_>>().join(&b'\n'))
}

/// Describes a parser error without quoting the file, which may hold a key.
fn describe(error: &pem::Error) -> String {
    match error {
        pem::Error::MissingSectionEnd { .. } | pem::Error::IllegalSectionStart { .. } => {
            "a PEM block lacks a valid BEGIN or END line".into()
        }
        _ => error.to_string(),
    }
}

/// Reads the certificates in a PEM file, in order.
pub(super) fn certificates(
    path: &Path,
    what: &str,
) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    let bytes = read(path, what)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    let failed = |e: String| ConfigError(format!("Failed to load {what}: {}: {e}", path.display()));
    let found = found.map_err(|e| failed(describe(&e)))?;
    if found.is_empty() {
        return Err(failed("it contains no certificate".into()));
    }
    Ok(found)
}

/// Reads a private key, decrypting it with `password` if it is encrypted PKCS #8.
pub(super) fn key(path: &Path, password: &str) -> Result<PrivateKeyDer<'static>, ConfigError> {
    let failed = |e: String| {
        ConfigError(format!(
            "Failed to load private key: {}: {e}",
            path.display()
        ))
    };
    let bytes = read(path, "private key")?;
    let text = String::from_utf8_lossy(&bytes);
    if text.contains("-----BEGIN ENCRYPTED PRIVATE KEY-----") {
        if password.is_empty() {
            return Err(failed("it is encrypted, and no password is given".into()));
        }
        return decrypt(&text, password).map_err(failed);
    }
    if text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(failed(
            "keys encrypted in OpenSSL's legacy format are not supported: convert the key with \
             'openssl pkcs8 -topk8'"
                .into(),
        ));
    }
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|e| failed(describe(&e)))
}

fn decrypt(text: &str, password: &str) -> Result<PrivateKeyDer<'static>, String> {
    use pkcs8::der::Decode;
    use pkcs8::der::pem::decode_vec;
    use pkcs8::pkcs5::Error::{DecryptFailed, EncryptFailed};
    const END: &str = "-----END ENCRYPTED PRIVATE KEY-----";
    let start = text.find("-----BEGIN ENCRYPTED").unwrap_or(0);
    let end = text.find(END).map_or(text.len(), |at| at + END.len());
    // Pass only the PEM block to the decoder, without any surrounding text.
    let (_, der) = decode_vec(text[start..end].trim().as_bytes()).map_err(|e| e.to_string())?;
    let sealed = pkcs8::EncryptedPrivateKeyInfo::from_der(&der).map_err(|e| e.to_string())?;
    let opened = sealed.decrypt(password.as_bytes()).map_err(|e| match e {
        // A wrong password yields random bytes, whose padding or else whose encoding is invalid.
        pkcs8::Error::EncryptedPrivateKey(EncryptFailed | DecryptFailed)
        | pkcs8::Error::Asn1(_) => "the password is wrong, or the key is damaged".into(),
        _ => format!("it cannot be decrypted: {e}"),
    })?;
    PrivateKeyDer::try_from(opened.as_bytes().to_vec()).map_err(|e| e.to_string())
}

/// Reads the CA certificates from `file` and from all files in `dir`.
pub(super) fn authorities(
    file: Option<PathBuf>,
    dir: Option<PathBuf>,
) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    const WHAT: &str = "CA certificate";
    let mut found = Vec::new();
    if let Some(file) = &file {
        found = certificates(file, WHAT)?;
    }
    if let Some(dir) = &dir {
        let failed = |e: std::io::Error| {
            ConfigError(format!(
                "Failed to configure CA certificate(s) file/directory: {}: {e}",
                dir.display()
            ))
        };
        let mut names = Vec::new();
        for entry in fs::read_dir(dir).map_err(failed)? {
            names.push(entry.map_err(failed)?.path());
        }
        names.sort();
        for name in names.into_iter().filter(|name| name.is_file()) {
            // Ignore files that are not certificates. OpenSSL tolerates them too, because it opens
            // only the files that it looks up by name.
            if let Ok(more) = certificates(&name, WHAT) {
                found.extend(more);
            }
        }
    }
    // An OpenSSL CA directory has each certificate twice: as a file and as a hashed symlink.
    found.sort_by(|a, b| a.as_ref().cmp(b.as_ref()));
    found.dedup();
    Ok(found)
}

/// Builds the trust store from the usable certificates. If `needed` is set, at least one must have
/// a supported key type.
pub(super) fn trusted(
    certificates: &[CertificateDer<'static>],
    provider: &CryptoProvider,
    needed: bool,
) -> Result<Authorities, ConfigError> {
    let trusted = Authorities::new(certificates, provider);
    if trusted.count() == 0 {
        return Err(ConfigError(
            "Failed to configure CA certificate(s) file/directory: there is no usable certificate"
                .into(),
        ));
    }
    let unsupported = trusted.unsupported();
    for (name, reason) in &unsupported {
        let text = format!("The CA certificate '{name}' cannot be used: {reason}");
        if needed && unsupported.len() == trusted.count() {
            return Err(ConfigError(text));
        }
        tracing::warn!("{text}");
    }
    let ignored = certificates.len() - trusted.count();
    if ignored > 0 {
        tracing::warn!("{ignored} of the CA certificates cannot be used");
    }
    Ok(trusted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_files_are_read_however_they_were_saved() {
        let made = rcgen::generate_simple_self_signed(["a".to_owned()]).expect("a certificate");
        let text = made.cert.pem() + &made.signing_key.serialize_pem();
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let file = tempfile::NamedTempFile::new().expect("a file");
        for form in [
            windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            windows.into_bytes(),
            text.replace('\n', " \t\n  ").into_bytes(),
        ] {
            fs::write(file.path(), form).expect("written");
            let found = certificates(file.path(), "").expect("certificates");
            assert_eq!(found, [made.cert.der().clone()]);
            let found = key(file.path(), "").expect("a key");
            assert_eq!(found.secret_der(), made.signing_key.serialize_der());
        }
        fs::write(file.path(), text.replace('\n', " ")).expect("written");
        let ConfigError(error) = key(file.path(), "").expect_err("a single line");
        assert!(error.ends_with("valid BEGIN or END line"), "{error}");
    }

    /// Returns a new key, and its PEM block encrypted with the password `secret`.
    fn encrypted_key(salt: &[u8]) -> (Vec<u8>, String) {
        use pkcs8::der::{Decode, pem::LineEnding};
        let plain = rcgen::KeyPair::generate().expect("a key").serialize_der();
        let scheme = pkcs8::pkcs5::pbes2::Parameters::pbkdf2_sha256_aes256cbc;
        let scheme = scheme(10, salt, &[2; 16]).expect("parameters");
        let info = pkcs8::PrivateKeyInfo::from_der(&plain).expect("PKCS #8");
        let sealed = info.encrypt_with_params(scheme, "secret").expect("sealed");
        let text = sealed.to_pem("ENCRYPTED PRIVATE KEY", LineEnding::LF);
        (plain, text.expect("PEM").to_string())
    }

    #[test]
    fn key_with_a_long_salt_is_decrypted() {
        let (plain, text) = encrypted_key(&[1; 64]);
        let opened = decrypt(&text, "secret").expect("opened");
        assert_eq!(opened.secret_der(), plain);
    }

    #[test]
    fn wrong_password_is_named() {
        let (_, text) = encrypted_key(&[1; 16]);
        // One in 256 wrong passwords yields valid padding.
        for password in 0..2000 {
            let error = decrypt(&text, &password.to_string()).expect_err("a wrong password");
            assert_eq!(error, "the password is wrong, or the key is damaged");
        }
    }
}
