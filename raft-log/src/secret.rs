//! What the members of a shard know and nobody else does: 32 random bytes, kept beside the log.
//!
//! A shard that is rebuilt draws a new one. Whoever still has a former one was given up then, also if the survivor has
//! never heard of it. The file goes on with the former ones. With them a member proves to those who were given up that
//! the shard goes on without them. An attacker cannot.
//!
//! A node that joins is told the former ones with the present one. Earlier builds tell only which lines have ended
//! (`Secret::line`). These are noted in another file, since earlier builds read nothing but secrets in this one.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::OnceLock;

use bytes::Bytes;
use holdfast_ids::ShardId;

use crate::disk::Disk;
use crate::error::StartError;
use crate::sealed;

/// Has a shard's secrets, beside its log.
pub const SECRET_FILE: &str = "secret";
const FILE_MAX: u64 = 1024;
const TITLE: &str = "holdfast-secret 1";
/// So many of a shard's former secrets are kept.
pub const FORMER_MAX: usize = 8;
/// Has the lines that have ended.
pub const ENDED: &str = "ended";
const ENDED_MAX: u64 = 4096;
const ENDED_TITLE: &str = "holdfast-ended 1";
/// One of so many is the next secret of a shard that is rebuilt.
#[cfg(not(madsim))]
const DRAWN: usize = 1000;

#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub [u8; 32]);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

impl Secret {
    /// What shards formed before there were secrets go by. It keeps out attackers who do not know the
    /// shard's name, and no others.
    pub fn of_old_shard(shard: ShardId) -> Secret {
        let mut bytes = [0; 32];
        bytes[..20].copy_from_slice(&shard.0);
        Secret(bytes)
    }

    #[cfg(not(madsim))]
    pub fn draw() -> Secret {
        Secret(random())
    }

    /// The simulator's connections prove nothing.
    #[cfg(madsim)]
    pub fn draw() -> Secret {
        Secret([0; 32])
    }

    /// The next one of a shard that is rebuilt. Its line is less than this one's, so that whoever
    /// still goes by this one gives way on the cluster bus. And it is the greatest of many, since
    /// the shard may be rebuilt again.
    #[cfg(not(madsim))]
    pub fn successor(&self) -> Secret {
        let line = self.line();
        let drawn = (0..DRAWN).map(|_| Secret::draw());
        let lesser = drawn.filter(|next| next.line() < line);
        lesser.max_by_key(Secret::line).unwrap_or_else(Secret::draw)
    }

    #[cfg(madsim)]
    pub fn successor(&self) -> Secret {
        Secret::draw()
    }

    /// A number that nobody can tell the secret from, for comparing it in the open: 56 bits, and not 0.
    #[cfg(not(madsim))]
    pub fn line(&self) -> u64 {
        let digest = self.derive("holdfast line");
        let mut line = [0; 8];
        line[..7].copy_from_slice(&digest[..7]);
        u64::from_le_bytes(line).max(1)
    }

    /// Another secret that follows from this one, and does not tell it.
    #[cfg(not(madsim))]
    fn derive(&self, purpose: &str) -> [u8; 32] {
        let text = [purpose.as_bytes(), &self.0].concat();
        let digest = ring::digest::digest(&ring::digest::SHA256, &text);
        let mut derived = [0; 32];
        derived.copy_from_slice(digest.as_ref());
        derived
    }

    #[cfg(madsim)]
    fn derive(&self, _purpose: &str) -> [u8; 32] {
        self.0
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secrets {
    /// What its members prove to each other that they know.
    pub present: Secret,
    /// What it was before each rebuild, the last one first. No more than [`FORMER_MAX`].
    pub former: Vec<Secret>,
}

impl Secrets {
    /// Of a shard that was never rebuilt.
    pub fn first(present: Secret) -> Secrets {
        Secrets {
            present,
            former: Vec::new(),
        }
    }

    /// The present one, and then the others.
    pub fn iter(&self) -> impl Iterator<Item = &Secret> {
        [&self.present].into_iter().chain(&self.former)
    }

    /// Those of the shard once it is rebuilt.
    pub fn after_rebuild(self) -> Secrets {
        let present = self.present.successor();
        let former = self.iter().take(FORMER_MAX).cloned().collect();
        Secrets { present, former }
    }

    /// Reads the secrets beside a log, if there are any.
    ///
    /// # Errors
    /// The disk's, and a damaged file.
    pub async fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Secrets>, StartError> {
        let path = dir.join(SECRET_FILE);
        if disk.stat(&path).await?.is_none() {
            return Ok(None);
        }
        let text = sealed::read(disk, &path, FILE_MAX).await?;
        parse(&text).map(Some).map_err(|what| StartError::Corrupt {
            file: path,
            offset: 0,
            what: what.into(),
        })
    }

    /// Writes them beside a log.
    ///
    /// # Errors
    /// The disk's.
    pub async fn write(&self, disk: &dyn Disk, dir: &Path) -> std::io::Result<()> {
        sealed::replace(disk, &dir.join(SECRET_FILE), Bytes::from(text_of(self))).await
    }
}

fn text_of(secrets: &Secrets) -> String {
    let mut lines = String::new();
    for secret in secrets.iter() {
        lines.extend(secret.0.iter().map(|byte| format!("{byte:02x}")));
        lines.push('\n');
    }
    sealed::seal(TITLE, &lines)
}

fn parse(text: &[u8]) -> Result<Secrets, &'static str> {
    let mut secrets = sealed::open(TITLE, text)?.map(parse_one);
    Ok(Secrets {
        present: secrets.next().unwrap_or(Err("no secret"))?,
        former: secrets.collect::<Result<_, _>>()?,
    })
}

fn parse_one(digits: &str) -> Result<Secret, &'static str> {
    let mut secret = [0; 32];
    if digits.len() != 64 || !digits.is_ascii() {
        return Err("not 64 hexadecimal digits");
    }
    for (at, byte) in secret.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&digits[at * 2..at * 2 + 2], 16)
            .map_err(|_| "not 64 hexadecimal digits")?;
    }
    Ok(Secret(secret))
}

/// For hashing keys: bytes that all members of a shard have in common, and that clients cannot
/// compute. `None`: the log in `dir` has no secret yet, or one that clients can guess.
///
/// # Errors
/// The disk's, and a damaged file.
pub async fn hash_secret(
    disk: &dyn Disk,
    dir: &Path,
    shard: ShardId,
) -> Result<Option<[u8; 32]>, StartError> {
    let present = Secrets::read(disk, dir).await?.map(|known| known.present);
    let secret = present.filter(|secret| *secret != Secret::of_old_shard(shard));
    Ok(secret.map(|secret| secret.derive("holdfast hash")))
}

/// Reads which lines have ended, as other members have told; most have told none.
///
/// # Errors
/// The disk's, and a damaged file.
pub async fn read_ended(disk: &dyn Disk, dir: &Path) -> Result<BTreeSet<u64>, StartError> {
    let path = dir.join(ENDED);
    if disk.stat(&path).await?.is_none() {
        return Ok(BTreeSet::new());
    }
    let text = sealed::read(disk, &path, ENDED_MAX).await?;
    parse_ended(&text).map_err(|what| StartError::Corrupt {
        file: path,
        offset: 0,
        what: what.into(),
    })
}

pub fn text_of_ended(lines: &BTreeSet<u64>) -> String {
    let lines: String = lines.iter().map(|line| format!("{line}\n")).collect();
    sealed::seal(ENDED_TITLE, &lines)
}

fn parse_ended(text: &[u8]) -> Result<BTreeSet<u64>, &'static str> {
    sealed::open(ENDED_TITLE, text)?
        .map(|line| line.parse().map_err(|_| "a line that is no number"))
        .collect()
}

/// Random bytes from the operating system.
#[cfg(not(madsim))]
pub fn random<const N: usize>() -> [u8; N] {
    use ring::rand::SecureRandom;
    let mut bytes = [0; N];
    // It can fail only where the system has no random source at all: nothing safe can run there.
    if ring::rand::SystemRandom::new().fill(&mut bytes).is_err() {
        tracing::error!("the operating system gives no random bytes");
        std::process::abort();
    }
    bytes
}

/// The secrets, once they are known: a node that has yet to join learns them from a member.
pub type SecretCell = OnceLock<Secrets>;

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(not(madsim))]
    #[test]
    fn each_secret_has_a_line_of_its_own() {
        let lines = [1, 2].map(|byte| Secret([byte; 32]).line());
        assert_ne!(lines[0], lines[1]);
        assert!(lines.iter().all(|line| (1..1 << 56).contains(line)));
        assert_eq!(Secret([1; 32]).line(), lines[0]);
    }

    #[test]
    fn text_and_back_and_damage_is_seen() {
        let secret = |by| Secret(std::array::from_fn(|at| at as u8 * by));
        let secrets = Secrets {
            present: secret(7),
            former: vec![secret(3), secret(5)],
        };
        let text = text_of(&secrets).into_bytes();
        assert_eq!(parse(&text), Ok(secrets));
        for at in 0..text.len() - 1 {
            let mut bad = text.clone();
            bad[at] ^= 1;
            assert!(parse(&bad).is_err(), "byte {at}");
        }
    }

    /// As many as are remembered fit into the file.
    #[test]
    fn ended_lines_are_read_as_they_were_written() {
        let lines: BTreeSet<u64> = (0..64).map(|n| (1 << 56) - 1 - n).collect();
        let text = text_of_ended(&lines).into_bytes();
        assert!(text.len() as u64 <= ENDED_MAX);
        assert_eq!(parse_ended(&text), Ok(lines));
        assert!(parse_ended(&text[..text.len() / 2]).is_err());
    }

    /// Its file would be too long for the next start.
    #[test]
    fn a_shard_that_was_rebuilt_often_forgets_its_first_secrets() {
        let present = Secret([99; 32]);
        let former = (0..FORMER_MAX as u8).map(|n| Secret([n; 32])).collect();
        let before = Secrets {
            present: present.clone(),
            former,
        };
        let after = before.after_rebuild();
        assert_eq!(
            (after.former.len(), &after.former[0]),
            (FORMER_MAX, &present)
        );
        assert!(text_of(&after).len() as u64 <= FILE_MAX);
    }

    /// Clients that can compute it make many keys collide.
    #[cfg(not(madsim))]
    #[tokio::test]
    async fn keys_are_hashed_with_what_nobody_can_guess() {
        let (disk, dir) = (crate::disk::MemDisk::new(), Path::new("/group"));
        disk.create_dir_all(dir).await.unwrap();
        let shard = ShardId([7; 20]);
        assert_eq!(hash_secret(&disk, dir, shard).await.unwrap(), None);
        let guessed = Secrets::first(Secret::of_old_shard(shard));
        guessed.write(&disk, dir).await.unwrap();
        assert_eq!(hash_secret(&disk, dir, shard).await.unwrap(), None);
        let drawn = Secrets::first(Secret([5; 32]));
        drawn.write(&disk, dir).await.unwrap();
        let found = hash_secret(&disk, dir, shard).await.unwrap();
        assert!(found.is_some_and(|found| found != drawn.present.0));
    }
}
