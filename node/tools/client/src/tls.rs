//! A TLS client for non-blocking sockets.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use holdfast_certificates::{Authorities, HostNames, Peers};
use holdfast_config::plain_text;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use rustls::{ClientConfig, ClientConnection};

/// How much of a certificate or key file is read.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The TLS options from the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// The file of trusted CA certificates, instead of the system's.
    pub ca: Option<std::path::PathBuf>,
    /// The client certificate and private key, for servers that require one.
    pub own: Option<(std::path::PathBuf, std::path::PathBuf)>,
    /// The name that the server's certificate must contain. If unset, the host name is checked. With
    /// `ca`, a certificate without any names is then accepted too.
    pub name: Option<String>,
    /// Whether to skip certificate verification.
    pub insecure: bool,
}

/// A file's inode, size, and change time in seconds and nanoseconds.
type FileVersion = (u64, u64, i64, i64);

impl TlsOptions {
    /// Returns `None` if a file is missing or cannot be read twice, like a pipe.
    fn file_versions(&self) -> Option<Vec<FileVersion>> {
        let own = self.own.iter().flat_map(|(chain, key)| [chain, key]);
        let versions = self.ca.iter().chain(own).map(|path| {
            let file = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
            Some((file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
        });
        versions.collect()
    }

    fn verifier(&self, provider: &CryptoProvider) -> Result<Peers, String> {
        let all = match &self.ca {
            Some(file) => certificates(file)?,
            None => rustls_native_certs::load_native_certs().certs,
        };
        let trusted = Authorities::new(&all, provider);
        if trusted.count() == 0 {
            return Err(match &self.ca {
                Some(file) => format!("{}: contains no usable certificate", file.display()),
                None => "the system has no CA certificates: pass --cacert FILE".into(),
            });
        }
        // A public CA signs for anyone, so only the name identifies the server.
        let hosts = match (&self.ca, &self.name) {
            (Some(_), None) => HostNames::ComparedIfAny,
            _ => HostNames::Required,
        };
        Ok(Peers::servers(Arc::new(trusted), hosts))
    }

    /// Adds the option that would resolve a failed handshake, if there is one.
    fn explain(&self, error: io::Error) -> io::Error {
        let advice = match error.get_ref().and_then(|it| it.downcast_ref()) {
            Some(Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                ..
            })) => "--sni sets the expected name",
            Some(Error::InvalidCertificate(_)) if self.ca.is_none() => {
                "--cacert names a private CA"
            }
            _ => return error,
        };
        io::Error::new(error.kind(), format!("{error}; {advice}"))
    }
}

/// The TLS client configuration. A new connection reloads the files if they have changed.
#[derive(Clone, Debug)]
pub struct Tls {
    options: Arc<TlsOptions>,
    loaded: Arc<Mutex<Loaded>>,
}

#[derive(Debug)]
struct Loaded {
    versions: Option<Vec<FileVersion>>,
    config: Arc<ClientConfig>,
}

impl Tls {
    /// Builds the configuration, loading the certificate and key files.
    ///
    /// # Errors
    /// Returns a message for the user if a file is missing or invalid.
    pub fn new(options: &TlsOptions) -> Result<Tls, String> {
        let versions = options.file_versions();
        let config = Tls::load(options)?;
        Ok(Tls {
            options: Arc::new(options.clone()),
            loaded: Arc::new(Mutex::new(Loaded { versions, config })),
        })
    }

    /// Returns the latest valid configuration. The files can be invalid during a renewal.
    fn config(&self) -> Arc<ClientConfig> {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let versions = self.options.file_versions();
        if versions.is_some()
            && versions != loaded.versions
            && let Ok(config) = Tls::load(&self.options)
        {
            *loaded = Loaded { versions, config };
        }
        Arc::clone(&loaded.config)
    }

    fn load(options: &TlsOptions) -> Result<Arc<ClientConfig>, String> {
        let provider = Arc::new(holdfast_certificates::provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?;
        let verifier: Arc<dyn ServerCertVerifier> = match options.insecure {
            true => Arc::new(AnyCertificate(provider.clone())),
            false => Arc::new(options.verifier(&provider)?),
        };
        let builder = builder
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let config = match &options.own {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = certificates(certificate)?;
                let own = holdfast_certificates::identity(chain, private_key(key)?, &provider)
                    .map_err(|e| format!("{}: {e}", certificate.display()))?;
                builder.with_client_cert_resolver(own)
            }
        };
        Ok(Arc::new(config))
    }

    /// Performs the handshake on a socket that is still in blocking mode.
    pub(crate) fn connect(&self, host: &str, stream: TcpStream) -> io::Result<TlsStream> {
        let name = self.options.name.as_deref().unwrap_or(host).to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let connection = ClientConnection::new(self.config(), name).map_err(io::Error::other)?;
        let mut tls = TlsStream {
            connection,
            socket: Socket {
                stream,
                blocks: true,
                drained: false,
            },
        };
        while tls.connection.is_handshaking() {
            let result = tls.connection.complete_io(&mut tls.socket);
            result.map_err(|error| self.options.explain(error))?;
        }
        Ok(tls)
    }
}

fn read_pem<T, E: Display>(
    file: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, E>,
) -> Result<T, String> {
    let failed = |error: &dyn Display| format!("{}: {error}", file.display());
    let mut bytes = Vec::new();
    let read = File::open(file).and_then(|it| it.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|error| failed(&error))?;
    let text = plain_text(&bytes).map_err(|error| failed(&error))?;
    parse(&text).map_err(|error| failed(&error))
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = read_pem(file, |text| {
        CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>()
    })?;
    match all.is_empty() {
        true => Err(format!("{}: contains no certificate", file.display())),
        false => Ok(all),
    }
}

fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, String> {
    read_pem(file, |text| {
        PrivateKeyDer::from_pem_slice(text).map_err(|error| {
            let text = String::from_utf8_lossy(text);
            let markers = ["BEGIN ENCRYPTED PRIVATE KEY", "Proc-Type: 4,ENCRYPTED"];
            match error {
                _ if markers.iter().any(|marker| text.contains(marker)) => {
                    "the key is encrypted: decrypt it with 'openssl pkey'"
                }
                pem::Error::NoItemsFound => "contains no private key",
                // The parser's errors can quote the key.
                _ => "is not a valid PEM file",
            }
        })
    })
}

/// A TLS client connection.
#[derive(Debug)]
pub struct TlsStream {
    connection: ClientConnection,
    socket: Socket,
}

/// A socket that records short reads. After one, no more data is available until the next readiness
/// event.
#[derive(Debug)]
struct Socket {
    stream: TcpStream,
    blocks: bool,
    drained: bool,
}

impl Read for Socket {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(buf)?;
        self.drained = !self.blocks && read < buf.len();
        Ok(read)
    }
}

impl Write for Socket {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.stream.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl TlsStream {
    /// Returns the underlying socket.
    pub fn socket(&self) -> &TcpStream {
        &self.socket.stream
    }

    /// Puts the stream into non-blocking mode.
    ///
    /// # Errors
    /// Returns any error from the operating system.
    pub fn set_nonblocking(&mut self) -> io::Result<()> {
        self.socket.blocks = false;
        self.socket.stream.set_nonblocking(true)
    }

    /// Returns `true` if buffered TLS data has not been written to the socket yet.
    pub fn wants_write(&self) -> bool {
        self.connection.wants_write()
    }

    fn push(&mut self) -> io::Result<()> {
        while self.connection.wants_write() {
            match self.connection.write_tls(&mut self.socket) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}

impl AsFd for TlsStream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.stream.as_fd()
    }
}

impl Read for TlsStream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.connection.reader().read(buf) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                other => return other,
            }
            if std::mem::take(&mut self.socket.drained) {
                return Err(ErrorKind::WouldBlock.into());
            }
            if self.connection.read_tls(&mut self.socket)? == 0 {
                return Ok(0);
            }
            self.connection
                .process_new_packets()
                .map_err(io::Error::other)?;
            // Flush any TLS response, such as a key update. If that would block, it is sent with
            // the next command.
            match self.push() {
                Err(e) if e.kind() != ErrorKind::WouldBlock => return Err(e),
                _ => {}
            }
        }
    }
}

impl Write for TlsStream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        // Flush pending records before accepting more data, so that memory stays bounded.
        self.push()?;
        let taken = self.connection.writer().write(buf)?;
        match self.push() {
            Err(e) if e.kind() != ErrorKind::WouldBlock => Err(e),
            _ => Ok(taken),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.push()
    }
}

/// A verifier that accepts any certificate. For benchmarking only.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        holdfast_certificates::verify_tls12(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        holdfast_certificates::verify_tls13(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_can_be_saved_on_windows() {
        let ca = include_str!("../../../server/tests/it/tls/redis/ca.crt");
        let path = std::env::temp_dir().join(format!("holdfast-bom-{}", std::process::id()));
        std::fs::write(&path, format!("\u{feff}{}", ca.replace('\n', " \r\n"))).unwrap();
        let found = certificates(&path);
        std::fs::remove_file(&path).unwrap();
        let expected = CertificateDer::from_pem_slice(ca.as_bytes()).unwrap();
        assert_eq!(found, Ok(vec![expected]));
    }

    #[test]
    fn an_unusable_key_is_explained_and_not_quoted() {
        let path = std::env::temp_dir().join(format!("holdfast-key-{}", std::process::id()));
        let block =
            |label, body| format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
        let legacy = "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nAAAA";
        let encrypted = "the key is encrypted: decrypt it with 'openssl pkey'";
        for (text, expected) in [
            (block("ENCRYPTED PRIVATE KEY", "AAAA"), encrypted),
            (block("RSA PRIVATE KEY", legacy), encrypted),
            (block("CERTIFICATE", "AAAA"), "contains no private key"),
            (
                block("PRIVATE KEY", "AAAA").replace('\n', " ") + "x",
                "is not a valid PEM file",
            ),
        ] {
            std::fs::write(&path, text).unwrap();
            let found = private_key(&path);
            std::fs::remove_file(&path).unwrap();
            assert_eq!(found, Err(format!("{}: {expected}", path.display())));
        }
    }

    #[test]
    fn changed_files_are_reloaded_once_they_are_valid() {
        let ca = include_str!("../../../server/tests/it/tls/redis/ca.crt");
        let path = std::env::temp_dir().join(format!("holdfast-ca-{}", std::process::id()));
        std::fs::write(&path, ca).unwrap();
        let options = TlsOptions {
            ca: Some(path.clone()),
            ..TlsOptions::default()
        };
        let tls = Tls::new(&options).unwrap();
        let first = tls.config();
        std::fs::write(&path, &ca[..100]).unwrap();
        assert!(Arc::ptr_eq(&first, &tls.config()));
        std::fs::write(&path, ca.repeat(2)).unwrap();
        let second = tls.config();
        assert!(!Arc::ptr_eq(&first, &second));
        assert!(Arc::ptr_eq(&second, &tls.config()));
        std::fs::remove_file(&path).unwrap();
        assert!(Arc::ptr_eq(&second, &tls.config()));
    }
}
