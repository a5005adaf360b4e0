//! The handshake on a connection between members. Each side proves that it belongs to the shard
//! before the other trusts any of its messages.
//!
//! ```text
//! caller    MAGIC 4 | purpose 1 | shard 20 | to 20 | key 32 | user length 1 | user
//! receiver  status 1 | key 32
//! caller    proof 32
//! receiver  status 1 | proof 32
//!
//! to join, encrypted:
//! caller    password length 2 | password
//! receiver  status 1 | number of secrets 1 | secrets 32 each
//! ```
//!
//! The password's hash is sufficient for the proof, but hashes can leak, for example from an ACL
//! file. A joining node therefore also sends the password itself, after the member has proven that
//! it knows the hash.
//!
//! A caller that only queries the shard's current lineage receives its id ([`Secret::line`]) in
//! encrypted form.
//!
//! `key` is an ephemeral X25519 public key. Both sides derive a *session* key from the X25519
//! shared secret, the pre-shared secret (the shard's secret, or the password for a joining node)
//! and the transcript so far. A proof is an HMAC under the session key. Proofs therefore cannot be
//! replayed, and an eavesdropper learns nothing about the secret or password. The caller proves
//! itself first, so an attacker who connects obtains nothing for an offline password attack.
//!
//! An attacker that a joining node connects to can run such an attack, because it knows every input
//! of the session except the password. A long password prevents that, as does `tls-cluster`.
//!
//! An attacker can relay the handshake between two members. It does not need to be on the network
//! path, because an open cluster bus trusts any claim that a node has moved. All traffic after the
//! handshake is therefore encrypted with keys derived from the session ([`crate::channel`]). This
//! also applies inside TLS, where any client certificate is enough to relay a connection. A relay
//! can do no more than disconnect the two members.
//!
//! # Compatibility with older versions
//!
//! Member connections do not need `user`, and older versions ignore the field. The caller sends
//! [`OFFER`] in it, and a receiver that understands the offer proves itself with
//! [`RECEIVER_ROTATES`]. The proofs cover both, so a relay can strip neither. Keys are rotated only
//! if the offer is accepted. Some versions that make no offer do not encrypt inside TLS as callers.
//! This is allowed, because only an authenticated member can choose it.
//!
//! Some versions retry without encryption if a call is not understood, which a relay can provoke.
//! Without TLS, the retry is rejected. Inside TLS, so is that of a connection between members,
//! because it still contains the offer.
//!
//! All messages have a small, bounded size. An unauthenticated caller costs the receiver nothing
//! beyond the connection.

use std::io;
use std::net::IpAddr;

use holdfast_ids::{MemberId, ShardId};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::hmac;
use ring::rand::SystemRandom;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::channel::{Channel, KeyPolicy};
use crate::links::{
    Admission, ConnectionKind, Credentials, PasswordHash, Transport, password_hash,
};
use crate::secret::{FORMER_MAX, Secret, Secrets};

/// The first bytes of a connection between shard members, which distinguish it from cluster bus
/// traffic.
pub const MAGIC: [u8; 4] = *b"HfS1";

/// Length of the first message, excluding the magic and the user name.
pub const HELLO: usize = 74;
/// Field offsets within the first message.
pub const SHARD_AT: usize = 1;
pub const TO_AT: usize = 21;
pub const KEY_AT: usize = 41;
/// Length of the AEAD authentication tag.
const TAG: usize = 16;

/// Flag in the purpose byte: the caller encrypts all traffic after the handshake. For purposes
/// without such traffic, the flag only signals support for encryption.
const ENCRYPTS: u8 = 16;

/// Sent in the user field to signal that the caller rotates keys, and encrypts whenever the
/// receiver supports it.
const OFFER: &str = "rotate-keys";

/// The type of connection that the caller requests. The value 2 is reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// gRPC calls from a member.
    Member = 1,
    /// Log entries from a member, in frames ([`crate::frames`]).
    Entries = 3,
    /// Heartbeats from a member, in frames.
    Heartbeats = 4,
    /// Queries the id of the shard's current history, which changes when an operator rebuilds the
    /// shard. The caller must know the current or a former secret.
    Line = 5,
    /// Requests the shard's secrets for a joining node, which presents a password.
    Join = 6,
    /// Forwarded client commands.
    Clients = 7,
    /// Users and settings. Always encrypted.
    Settings = 8,
    /// Like `Clients`, for a follower's reads. It is accepted even if commands are not.
    Reads = 9,
}

impl Purpose {
    fn of(byte: u8) -> Option<Purpose> {
        let all = [
            Purpose::Member,
            Purpose::Entries,
            Purpose::Heartbeats,
            Purpose::Line,
            Purpose::Join,
            Purpose::Clients,
            Purpose::Settings,
            Purpose::Reads,
        ];
        all.into_iter().find(|purpose| *purpose as u8 == byte)
    }
}

/// The type of an authenticated connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proven {
    /// gRPC calls from a member of this shard.
    Member(ShardId),
    /// Log entries, in frames.
    Entries(ShardId),
    /// Heartbeats, in frames.
    Heartbeats(ShardId),
    /// Forwarded client commands.
    Clients(ShardId),
    /// Users and settings.
    Settings(ShardId),
    /// The handshake itself answered the caller's request for the shard's secrets or history id. No
    /// further traffic follows.
    Answered,
}

/// The reason why a handshake was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The receiver is not a member of the shard.
    #[error("the remote node is not a member of this shard")]
    NotThisShard,
    /// The receiver is a member of the shard, but not the one that the caller addressed.
    #[error("a different member is running at that address")]
    AnotherMember,
    /// The caller's user or password was not accepted.
    #[error(
        "the remote node rejected the password: check this node's 'requirepass', or 'primaryauth' \
         and 'primaryuser' if they are set. On the remote node, a node's user needs '+psync', and \
         a proxy's '+holdfast|nodes'"
    )]
    WrongPassword,
    /// The caller does not know the shard's secret.
    #[error("the remote member does not know this node's shard secret")]
    WrongSecret,
    /// The receiver is in protected mode, and the caller's user has no password.
    #[error(
        "protected mode is enabled on the remote node, and the user that this node logs in as \
         needs no password: set a password for that user there ('requirepass' for the default \
         user) and set 'primaryauth' here, or disable 'protected-mode' there"
    )]
    Protected,
    /// The caller has a password but the receiver requires none, so the receiver could be an
    /// impostor.
    #[error(
        "this node has a 'primaryauth', but the user that it logs in as needs no password: set a \
         password for that user on the remote node ('requirepass' for the default user), or \
         remove 'primaryauth' here"
    )]
    NoPassword,
    /// The receiver's version does not support the request.
    #[error("the remote node uses a different protocol version")]
    Unknown,
}

const OK: u8 = 0;
/// Status that means `OK` and that no password is required.
const OPEN: u8 = 100;

impl Refusal {
    const ALL: [Refusal; 5] = [
        Refusal::NotThisShard,
        Refusal::AnotherMember,
        Refusal::WrongPassword,
        Refusal::WrongSecret,
        Refusal::Protected,
    ];

    fn status(self) -> u8 {
        let at = Refusal::ALL.iter().position(|r| *r == self);
        at.map_or(u8::MAX, |at| at as u8 + 1)
    }

    fn check(status: u8) -> Result<(), Refusal> {
        match status {
            OK | OPEN => Ok(()),
            status => Err(Refusal::ALL
                .get(usize::from(status) - 1)
                .copied()
                .unwrap_or(Refusal::Unknown)),
        }
    }
}

/// A handshake error.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// One of the two sides rejected the handshake.
    #[error("{0}")]
    Refused(#[from] Refusal),
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl From<ring::error::Unspecified> for Failure {
    fn from(_: ring::error::Unspecified) -> Self {
        Failure::Io(io::Error::other("invalid handshake key"))
    }
}

/// The X25519 shared secret.
type Shared = [u8; 32];

pub fn shared(own: EphemeralPrivateKey, theirs: &[u8]) -> Result<Shared, Failure> {
    let theirs = UnparsedPublicKey::new(&X25519, theirs);
    Ok(agree_ephemeral(own, &theirs, |common| {
        let mut shared = [0; 32];
        shared.copy_from_slice(common);
        shared
    })?)
}

/// The session state that both sides derive from the key exchange.
pub struct Session {
    key: hmac::Key,
    pub policy: KeyPolicy,
}

impl Session {
    pub fn new(known: &[u8; 32], shared: &Shared, transcript: &[&[u8]]) -> Session {
        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, known));
        context.update(shared);
        for part in transcript {
            context.update(part);
        }
        Session {
            key: hmac::Key::new(hmac::HMAC_SHA256, context.sign().as_ref()),
            policy: KeyPolicy::Reconnect,
        }
    }

    pub fn proof(&self, of: &[u8]) -> [u8; 32] {
        let mut proof = [0; 32];
        proof.copy_from_slice(hmac::sign(&self.key, of).as_ref());
        proof
    }

    pub fn proves(&self, of: &[u8], proof: &[u8]) -> bool {
        hmac::verify(&self.key, of, proof).is_ok()
    }

    fn sealer(&self) -> Result<LessSafeKey, Failure> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.proof(b"secret"))?;
        Ok(LessSafeKey::new(key))
    }

    /// Encrypts the receiver's response. Must be called at most once per session, because the nonce
    /// is fixed.
    fn hide(&self, answer: &[u8]) -> Result<Vec<u8>, Failure> {
        let mut sealed = answer.to_vec();
        self.sealer()?
            .seal_in_place_append_tag(nonce(), Aad::empty(), &mut sealed)?;
        Ok(sealed)
    }

    /// Reads and decrypts the receiver's response of `N` bytes.
    async fn reveal<const N: usize>(&self, stream: &mut Transport) -> Result<[u8; N], Failure> {
        let mut sealed = vec![0; N + TAG];
        stream.read_exact(&mut sealed).await?;
        let opened = self
            .sealer()?
            .open_in_place(nonce(), Aad::empty(), &mut sealed)?;
        let answer = opened.first_chunk();
        Ok(*answer.ok_or_else(|| io::Error::other("unexpected reply length"))?)
    }

    /// Wraps `stream` to encrypt all further traffic.
    pub fn seal(
        &self,
        stream: Transport,
        reads: &[u8],
        writes: &[u8],
    ) -> Result<Transport, Failure> {
        let channel = Channel::new(stream, &self.proof(reads), &self.proof(writes), self.policy)?;
        Ok(Transport::Other(Box::new(channel)))
    }
}

pub const CALLER: &[u8] = b"caller";
pub const RECEIVER: &[u8] = b"receiver";
/// The label that the receiver uses in its proof instead of [`RECEIVER`], to accept the caller's
/// offer of key rotation ([`OFFER`]).
const RECEIVER_ROTATES: &[u8] = b"receiver that rotates keys";
/// Labels for deriving the record keys, one per sending side.
pub const BY_CALLER: &[u8] = b"records of the caller";
pub const BY_RECEIVER: &[u8] = b"records of the receiver";
/// The pre-shared value used when there is no password.
const NO_PASSWORD: PasswordHash = [0; 32];

/// Returns a fixed nonce, which is safe because its key is used only once.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

struct Call<'a> {
    purpose: Purpose,
    /// Always [`ENCRYPTS`], except in tests that emulate an older version.
    flags: u8,
    shard: ShardId,
    to: MemberId,
    user: &'a str,
    known: &'a [u8; 32],
}

async fn call(stream: &mut Transport, call: Call<'_>) -> Result<Session, Failure> {
    let own = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new())?;
    let user = call.user.as_bytes();
    let mut hello = [0; HELLO];
    hello[0] = call.purpose as u8 | call.flags;
    hello[SHARD_AT..TO_AT].copy_from_slice(&call.shard.0);
    hello[TO_AT..KEY_AT].copy_from_slice(&call.to.0);
    hello[KEY_AT..HELLO - 1].copy_from_slice(own.compute_public_key()?.as_ref());
    hello[HELLO - 1] = u8::try_from(user.len())
        .map_err(|_| io::Error::other("'primaryuser' is longer than 255 bytes"))?;
    stream
        .write_all(&[&MAGIC[..], &hello, user].concat())
        .await?;
    stream.flush().await?;
    let status = stream.read_u8().await?;
    Refusal::check(status)?;
    // A receiver that requires no password proves nothing and could be anyone. Only a joining node
    // that has no password either may accept that.
    if status == OPEN && call.known != &NO_PASSWORD {
        return Err(match call.purpose {
            Purpose::Join => Refusal::NoPassword,
            _ => Refusal::WrongSecret,
        }
        .into());
    }
    let mut theirs = [0; 32];
    stream.read_exact(&mut theirs).await?;
    let mut session = Session::new(call.known, &shared(own, &theirs)?, &[&hello, user, &theirs]);
    stream.write_all(&session.proof(CALLER)).await?;
    stream.flush().await?;
    Refusal::check(stream.read_u8().await?)?;
    let mut proof = [0; 32];
    stream.read_exact(&mut proof).await?;
    if session.proves(RECEIVER_ROTATES, &proof) {
        session.policy = KeyPolicy::Rotate;
    } else if !session.proves(RECEIVER, &proof) {
        return Err(Refusal::WrongSecret.into());
    }
    Ok(session)
}

/// Performs the caller's side of the mutual authentication with a member. `to` is the intended
/// member, or the default id for any member. Returns the encrypted connection.
///
/// # Errors
/// See [`Failure`]. [`Refusal::Unknown`] means that the member does not accept this `kind`.
pub async fn connect(
    mut stream: Transport,
    shard: ShardId,
    to: MemberId,
    secret: &Secret,
    kind: ConnectionKind,
) -> Result<Transport, Failure> {
    let known = &secret.0;
    let member = Call {
        purpose: match kind {
            ConnectionKind::Calls => Purpose::Member,
            ConnectionKind::Entries => Purpose::Entries,
            ConnectionKind::Heartbeats => Purpose::Heartbeats,
            ConnectionKind::Clients => Purpose::Clients,
            ConnectionKind::Settings => Purpose::Settings,
            ConnectionKind::Reads => Purpose::Reads,
        },
        flags: ENCRYPTS,
        shard,
        to,
        user: OFFER,
        known,
    };
    let session = call(&mut stream, member).await?;
    session.seal(stream, BY_RECEIVER, BY_CALLER)
}

/// Returns the password hash that the joining node and the member must both prove they know.
fn known_of(credentials: &Credentials) -> PasswordHash {
    match credentials.password.as_bytes() {
        b"" => NO_PASSWORD,
        password => password_hash(password),
    }
}

/// Fetches the shard's secrets from any member, as a joining node.
///
/// # Errors
/// Same as [`connect`].
pub async fn join(
    mut stream: Transport,
    shard: ShardId,
    credentials: &Credentials,
) -> Result<Secrets, Failure> {
    let joining = Call {
        purpose: Purpose::Join,
        flags: ENCRYPTS,
        shard,
        to: MemberId::default(),
        user: &credentials.user,
        known: &known_of(credentials),
    };
    let session = call(&mut stream, joining).await?;
    stream = session.seal(stream, BY_RECEIVER, BY_CALLER)?;
    let password = credentials.password.as_bytes();
    let len = u16::try_from(password.len())
        .map_err(|_| io::Error::other("'primaryauth' is longer than 65535 bytes"))?;
    let shown = [&len.to_le_bytes()[..], password].concat();
    stream.write_all(&shown).await?;
    stream.flush().await?;
    Refusal::check(stream.read_u8().await?)?;
    let count = usize::from(stream.read_u8().await?);
    if count > FORMER_MAX + 1 {
        return Err(io::Error::other("too many shard secrets").into());
    }
    let mut secrets = Vec::with_capacity(count);
    for _ in 0..count {
        let mut secret = [0; 32];
        stream.read_exact(&mut secret).await?;
        secrets.push(Secret(secret));
    }
    let mut secrets = secrets.into_iter();
    let present = secrets.next();
    Ok(Secrets {
        present: present.ok_or_else(|| io::Error::other("no secret"))?,
        former: secrets.collect(),
    })
}

/// Performs the member's side of [`join`] after the proofs. `hash` is the hash of the password that
/// the node must send, if one is required.
async fn admit(
    stream: &mut Transport,
    hash: Option<&PasswordHash>,
    secrets: &Secrets,
) -> Result<(), Failure> {
    let mut len = [0; 2];
    stream.read_exact(&mut len).await?;
    let mut password = vec![0; usize::from(u16::from_le_bytes(len))];
    stream.read_exact(&mut password).await?;
    if hash.is_some_and(|hash| password_hash(&password) != *hash) {
        return refuse(stream, Refusal::WrongPassword).await;
    }
    let count = 1 + secrets.former.len() as u8; // At most FORMER_MAX + 1.
    let mut answer = vec![OK, count];
    answer.extend(secrets.iter().flat_map(|secret| secret.0));
    stream.write_all(&answer).await?;
    stream.flush().await?;
    Ok(())
}

/// Asks another node for its lineage id, which identifies the shard's history and changes when an
/// operator rebuilds the shard. A successful response also proves that the node knows `secret`, a
/// current or former secret of this node's shard.
///
/// # Errors
/// Same as [`connect`].
pub async fn query_lineage(
    stream: &mut Transport,
    shard: ShardId,
    secret: &Secret,
) -> Result<u64, Failure> {
    let asking = Call {
        purpose: Purpose::Line,
        flags: ENCRYPTS,
        shard,
        to: MemberId::default(),
        user: "",
        known: &secret.0,
    };
    let session = call(stream, asking).await?;
    Ok(u64::from_le_bytes(session.reveal(stream).await?))
}

/// Authenticates with the member `to` like [`connect`], without any effect on it. This uses a
/// lineage query, because the end of another kind of connection can start an election.
///
/// # Errors
/// Same as [`connect`].
pub async fn verify(
    mut stream: Transport,
    shard: ShardId,
    to: MemberId,
    secret: &Secret,
) -> Result<(), Failure> {
    let query = Call {
        purpose: Purpose::Line,
        flags: ENCRYPTS,
        shard,
        to,
        user: "",
        known: &secret.0,
    };
    let session = call(&mut stream, query).await?;
    session.reveal::<8>(&mut stream).await.map(drop)
}

/// The receiver's handshake parameters for a shard that it is a member of.
pub struct Known {
    /// This node's member id in the shard.
    pub me: MemberId,
    pub secrets: Secrets,
    /// Whether this node accepts [`Purpose::Clients`].
    pub takes_clients: bool,
}

/// The caller's first message, after [`MAGIC`].
pub struct Hello {
    pub fixed: [u8; HELLO],
    user: Vec<u8>,
}

impl Hello {
    pub async fn read(stream: &mut Transport) -> io::Result<Hello> {
        let mut fixed = [0; HELLO];
        stream.read_exact(&mut fixed).await?;
        let mut user = vec![0; usize::from(fixed[HELLO - 1])];
        stream.read_exact(&mut user).await?;
        Ok(Hello { fixed, user })
    }
}

/// Performs the receiver's side of the handshake after the first message, and returns the
/// connection, encrypted if negotiated.
///
/// A caller that knows only a secret from before a rebuild of the shard completes the handshake,
/// but gets access to no shard. All its calls are then rejected, which tells it that it is no
/// longer a member. This works with callers of every supported version.
///
/// # Errors
/// See [`Failure`]. On a refusal, the caller has been sent the reason.
pub async fn accept(
    mut stream: Transport,
    Hello { fixed: hello, user }: Hello,
    from: IpAddr,
    known: impl Fn(&ShardId) -> Option<Known>,
    admission: impl Fn(&str, IpAddr) -> Admission,
) -> Result<(Proven, Transport), Failure> {
    // The slices have the right length, so the default ids are never used.
    let shard = ShardId::from_slice(&hello[SHARD_AT..TO_AT]).unwrap_or_default();
    let Some(purpose) = Purpose::of(hello[0] & !ENCRYPTS) else {
        return refuse(&mut stream, Refusal::Unknown).await;
    };
    let seals = hello[0] & ENCRYPTS != 0;
    let joins = purpose == Purpose::Join;
    let to = MemberId::from_slice(&hello[TO_AT..KEY_AT]).unwrap_or_default();
    let Some(Known {
        me,
        secrets,
        takes_clients,
    }) = known(&shard)
    else {
        return refuse(&mut stream, Refusal::NotThisShard).await;
    };
    if to != MemberId::default() && to != me {
        return refuse(&mut stream, Refusal::AnotherMember).await;
    }
    let is_plain = !seals && matches!(stream, Transport::Tcp(_));
    let is_known = match purpose {
        Purpose::Clients => takes_clients,
        Purpose::Settings | Purpose::Reads => seals,
        _ => true,
    };
    if !is_known || is_plain {
        return refuse(&mut stream, Refusal::Unknown).await;
    }
    let (status, keys, refusal) = if joins {
        match admission(&String::from_utf8_lossy(&user), from) {
            Admission::Open => (OPEN, vec![NO_PASSWORD], Refusal::WrongPassword),
            Admission::Passwords(hashes) => (OK, hashes, Refusal::WrongPassword),
            Admission::Protected => return refuse(&mut stream, Refusal::Protected).await,
            Admission::NotYet => {
                return Err(Failure::Io(io::ErrorKind::NotConnected.into()));
            }
        }
    } else {
        let keys = secrets.iter().map(|secret| secret.0);
        (OK, keys.collect(), Refusal::WrongSecret)
    };
    let own = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new())?;
    let public = own.compute_public_key()?;
    stream
        .write_all(&[&[status], public.as_ref()].concat())
        .await?;
    stream.flush().await?;
    let mut proof = [0; 32];
    stream.read_exact(&mut proof).await?;
    let shared = shared(own, &hello[KEY_AT..HELLO - 1])?;
    let transcript = [&hello[..], &user, public.as_ref()];
    let session = keys
        .iter()
        .map(|key| Session::new(key, &shared, &transcript))
        .enumerate()
        .find(|(_, session)| session.proves(CALLER, &proof));
    let Some((at, mut session)) = session else {
        return refuse(&mut stream, refusal).await;
    };
    let given_up = !joins && at > 0;
    let is_offered = !joins && user == OFFER.as_bytes();
    if is_offered && !seals {
        return refuse(&mut stream, Refusal::Unknown).await;
    }
    let mut role = RECEIVER;
    if is_offered {
        (role, session.policy) = (RECEIVER_ROTATES, KeyPolicy::Rotate);
    }
    let mut answer = [&[OK][..], &session.proof(role)].concat();
    if purpose == Purpose::Line {
        answer.extend(session.hide(&secrets.present.line().to_le_bytes())?);
    }
    stream.write_all(&answer).await?;
    stream.flush().await?;
    if seals {
        stream = session.seal(stream, BY_CALLER, BY_RECEIVER)?;
    }
    let shard = if given_up { ShardId::default() } else { shard };
    let proven = match purpose {
        Purpose::Member => Proven::Member(shard),
        Purpose::Entries => Proven::Entries(shard),
        Purpose::Heartbeats => Proven::Heartbeats(shard),
        Purpose::Clients | Purpose::Reads => Proven::Clients(shard),
        Purpose::Settings => Proven::Settings(shard),
        Purpose::Line => Proven::Answered,
        Purpose::Join => {
            let hash = keys.get(at).filter(|_| status == OK);
            admit(&mut stream, hash, &secrets).await?;
            Proven::Answered
        }
    };
    Ok((proven, stream))
}

async fn refuse<T>(stream: &mut Transport, why: Refusal) -> Result<T, Failure> {
    stream.write_u8(why.status()).await?;
    stream.flush().await?;
    Err(why.into())
}

#[cfg(test)]
mod tests;
