//! Encrypts and decrypts objects in the [age format](https://age-encryption.org/v1).

use age::{DecryptError, Decryptor, Encryptor, Identity, Recipient, pq, x25519};
use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::iter::once;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use age::stream::{StreamReader as Decrypting, StreamWriter as Encrypting};

const FILE_BYTES_MAX: u64 = 1 << 20;
/// The length of an X25519 recipient. A post-quantum one has 2 kB, and is named by its start.
const NAME_BYTES_MAX: usize = 62;

/// The identities in a file from `age-keygen`. The first one encrypts.
#[derive(Clone)]
pub struct Key {
    path: PathBuf,
    /// Never empty.
    pairs: Vec<Arc<Pair>>,
}

struct Pair {
    name: String,
    recipient: Box<dyn Recipient + Send + Sync>,
    identity: Box<dyn Identity + Send + Sync>,
}

impl Pair {
    fn new(
        recipient: impl Recipient + ToString + Send + Sync + 'static,
        identity: impl Identity + Send + Sync + 'static,
    ) -> Arc<Pair> {
        Arc::new(Pair {
            name: recipient.to_string().chars().take(NAME_BYTES_MAX).collect(),
            recipient: Box::new(recipient),
            identity: Box::new(identity),
        })
    }

    fn parse(line: &str) -> Option<Arc<Pair>> {
        if let Ok(identity) = line.parse::<x25519::Identity>() {
            return Some(Pair::new(identity.to_public(), identity));
        }
        let identity = line.parse::<pq::Identity>().ok()?;
        Some(Pair::new(identity.to_public(), identity))
    }
}

impl Key {
    /// # Errors
    /// Returns a message for the user, which quotes nothing from the file.
    pub fn read(path: &Path) -> Result<Key, String> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(
                |error| match path.to_string_lossy().contains("AGE-SECRET") {
                    true => "give the name of the key's file, not the key".into(),
                    false => format!("cannot read {}: {error}", path.display()),
                },
            )?;
        // Keys are ASCII, so this also removes a byte order mark and decodes UTF-16.
        bytes.retain(|byte| (1..128).contains(byte));
        let text = String::from_utf8_lossy(&bytes);
        let pairs = Vec::from_iter(text.lines().map(str::trim).filter_map(Pair::parse));
        if pairs.is_empty() {
            return Err(format!(
                "{} has no valid line that starts with AGE-SECRET-KEY. Create a key with \
                 'age-keygen -o FILE'",
                path.display()
            ));
        }
        let path = path.into();
        Ok(Key { path, pairs })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the public key.
    pub(crate) fn recipient(&self) -> String {
        self.pairs[0].name.clone()
    }

    /// Returns the identity with this public key.
    pub(crate) fn select(&self, recipient: &str) -> Option<Key> {
        let pair = self.pairs.iter().find(|it| it.name == recipient)?;
        Some(Key {
            path: self.path.clone(),
            pairs: vec![Arc::clone(pair)],
        })
    }

    pub(crate) fn encrypt<W: Write>(&self, output: W) -> io::Result<Encrypting<W>> {
        let encryptor = Encryptor::with_recipients(once(&*self.pairs[0].recipient as _));
        encryptor.map_err(io::Error::other)?.wrap_output(output)
    }

    pub(crate) fn decrypt<R: Read>(&self, input: R) -> io::Result<Decrypting<R>> {
        let identity = once(&*self.pairs[0].identity as _);
        let result = Decryptor::new(input).and_then(|it| it.decrypt(identity));
        result.map_err(|error| match error {
            DecryptError::Io(error) => error,
            _ => io::ErrorKind::InvalidData.into(),
        })
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.recipient())
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        self.recipient() == other.recipient()
    }
}

impl Eq for Key {}
