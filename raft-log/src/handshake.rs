//! The first words on a connection between members: each side proves that it belongs to the shard
//! before the other believes anything that it says.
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
//! The password's hash is enough for the proof. Others may have seen that, in a file of users say. So a joining node shows
//! the password itself, once the member has proven that it knows the hash.
//!
//! Whoever only asks for the shard's present history is told its line ([`Secret::line`]), sealed.
//!
//! `key` is an X25519 key made for this connection. Both sides derive a *session* from what the keys have
//! in common, from what they know (the shard's secret; a joining node: the password) and from all bytes
//! so far. A proof is an HMAC under it. So a proof cannot be used again, and a listener learns
//! nothing of secret or password. The caller proves first: an attacker who calls gets nothing that a
//! password could be tried on.
//!
//! An attacker whom a joining node calls does: it knows the session but for the password, and can try as many
//! as it likes on the proof. A protocol without that hole would not help: where slots move, nodes send each
//! other the same password by `AUTH`, as in Valkey. TLS keeps attackers out of both (`tls-cluster`,
//! `tls-replication`).
//!
//! An attacker can pass the words of two members on. For that it need not be on the way between
//! them: the cluster bus believes whoever says that a node has moved. So what follows the
//! handshake is sealed with keys that come from the session ([`crate::channel`]). This also
//! holds inside TLS, where any client certificate is enough to relay a connection. The attacker can
//! cut the two off from each other, and no more.
//!
//! # Earlier versions
//!
//! A member's connection needs no `user`, and earlier versions ignore the field. The caller puts
//! [`OFFER`] there, and a receiver that understands it proves itself with [`RECEIVER_ROTATES`]. The
//! proofs cover both, so a relay can remove neither. Keys are rotated only then. Some versions that
//! make no offer do not encrypt inside TLS when they call. That is accepted: only a member can
//! choose it.
//!
//! A relay can make a caller retry without encryption, as described next. The retry still has the
//! offer, and a receiver that understands the offer refuses it.
//!
//! The oldest versions do not seal, and know no purpose that has the bit [`SEALS`]. While a member may be of such
//! a version, whoever calls does without the bit if it is not understood. A minute after the
//! shard's log says that all members know the level [`SEALED`](crate::channel::SEALED), nobody
//! takes a connection without it any more, and those that are left end. Until then the last member
//! of such a version hears that it was removed, if it was. A node that joins has no log yet, but
//! the members have.
//!
//! A member of a version before the level [`PASSWORDS`] knows no [`Purpose::Join`], and is asked by
//! [`Purpose::Enroll`]. Once the shard has no such member, nobody is answered to that any more.
//!
//! Everything has a fixed, small size. The receiver allocates nothing for an attacker but the connection.

use std::io;
use std::net::IpAddr;

use holdfast_ids::{MemberId, ShardId};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::hmac;
use ring::rand::SystemRandom;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::channel::{AllSeal, Channel, KeyPolicy, Unsealed};
use crate::links::{Admission, Carried, Credentials, PasswordHash, Speech, password_hash};
use crate::secret::{FORMER_MAX, Secret, Secrets};

/// What a connection begins with that is for a shard's members. The cluster bus's messages begin otherwise.
pub const MAGIC: [u8; 4] = *b"HfS1";

/// A member that knows this format level ([`crate::types::Member::level`]) has joining nodes show the
/// password itself.
pub const PASSWORDS: u32 = 6;

/// The first message without magic and user.
const HELLO: usize = 74;
/// Where its parts begin.
const SHARD_AT: usize = 1;
const TO_AT: usize = 21;
const KEY_AT: usize = 41;
/// What is added to sealed bytes. It proves that they are whole.
const TAG: usize = 16;

/// Added to a purpose: the caller seals what follows. If nothing follows, it says that it could.
const SEALS: u8 = 16;

/// In place of a user: the caller rotates keys, and encrypts whenever the receiver can.
const OFFER: &str = "rotate-keys";

/// What the caller wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// To speak as a member.
    Member = 1,
    /// To learn the shard's secret for the hash of a password, as nodes of earlier versions do.
    Enroll = 2,
    /// To send entries as a member, in frames ([`crate::frames`]).
    Entries = 3,
    /// To send heartbeats, likewise.
    Heartbeats = 4,
    /// To learn which history the shard goes on with, for whoever knows a former secret at least.
    Line = 5,
    /// To learn the shard's secrets for a password, as a node that may join.
    Join = 6,
    /// To pass clients' commands on.
    Clients = 7,
}

impl Purpose {
    fn of(byte: u8) -> Option<Purpose> {
        let all = [
            Purpose::Member,
            Purpose::Enroll,
            Purpose::Entries,
            Purpose::Heartbeats,
            Purpose::Line,
            Purpose::Join,
            Purpose::Clients,
        ];
        all.into_iter().find(|purpose| *purpose as u8 == byte)
    }
}

/// What a connection is for whose caller has proven itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proven {
    /// A member of this shard speaks, by gRPC.
    Member(ShardId),
    /// It sends entries, in frames.
    Entries(ShardId),
    /// It sends heartbeats, in frames.
    Heartbeats(ShardId),
    /// It passes clients' commands on.
    Clients(ShardId),
    /// A node has learnt the shard's secrets or its line, and asks for nothing else.
    Answered,
}

/// Why the receiver ends the conversation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It has no part in the shard.
    #[error("the node there is no member of this shard")]
    NotThisShard,
    /// It is in the shard under another identity.
    #[error("another member lives there")]
    AnotherMember,
    /// The caller does not know what it must.
    #[error(
        "the node there does not take the password: check 'primaryauth' and 'primaryuser'. That user \
         needs '+psync' there"
    )]
    WrongPassword,
    /// The caller does not know the shard's secret.
    #[error("the member there does not know this node's shard secret")]
    WrongSecret,
    /// Protected mode is on there, and the caller's user needs no password.
    #[error(
        "protected mode is on at the node there, and the user that this node logs in as needs no \
         password: give that user one there ('requirepass' for the default user) and set \
         'primaryauth' here, or turn 'protected-mode' off there"
    )]
    Protected,
    /// It asks for no password, and the caller has one: it may be somebody else.
    #[error(
        "this node has a 'primaryauth', but the user that it logs in as needs no password: give that \
         user one there ('requirepass' for the default user), or take 'primaryauth' away here"
    )]
    NoPassword,
    /// It speaks another version.
    #[error("the node there speaks another version")]
    Unknown,
}

const OK: u8 = 0;
/// As `OK`, and no password is needed.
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

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The other side refuses, or this one did.
    #[error("{0}")]
    Refused(#[from] Refusal),
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl From<ring::error::Unspecified> for Failure {
    fn from(_: ring::error::Unspecified) -> Self {
        Failure::Io(io::Error::other("a key of the handshake is unusable"))
    }
}

/// What the two keys have in common.
type Shared = [u8; 32];

fn shared(own: EphemeralPrivateKey, theirs: &[u8]) -> Result<Shared, Failure> {
    let theirs = UnparsedPublicKey::new(&X25519, theirs);
    Ok(agree_ephemeral(own, &theirs, |common| {
        let mut shared = [0; 32];
        shared.copy_from_slice(common);
        shared
    })?)
}

/// What both sides have in common after the keys have been exchanged.
struct Session {
    key: hmac::Key,
    policy: KeyPolicy,
}

impl Session {
    fn new(known: &[u8; 32], shared: &Shared, transcript: &[&[u8]]) -> Session {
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

    fn proof(&self, of: &[u8]) -> [u8; 32] {
        let mut proof = [0; 32];
        proof.copy_from_slice(hmac::sign(&self.key, of).as_ref());
        proof
    }

    fn proves(&self, of: &[u8], proof: &[u8]) -> bool {
        hmac::verify(&self.key, of, proof).is_ok()
    }

    fn sealer(&self) -> Result<LessSafeKey, Failure> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.proof(b"secret"))?;
        Ok(LessSafeKey::new(key))
    }

    /// The receiver's answer, for the caller's eyes only. There is one a session.
    fn hide(&self, answer: &[u8]) -> Result<Vec<u8>, Failure> {
        let mut sealed = answer.to_vec();
        self.sealer()?
            .seal_in_place_append_tag(nonce(), Aad::empty(), &mut sealed)?;
        Ok(sealed)
    }

    /// Reads that answer, of `N` bytes.
    async fn reveal<const N: usize>(&self, stream: &mut Carried) -> Result<[u8; N], Failure> {
        let mut sealed = vec![0; N + TAG];
        stream.read_exact(&mut sealed).await?;
        let opened = self
            .sealer()?
            .open_in_place(nonce(), Aad::empty(), &mut sealed)?;
        let answer = opened.first_chunk();
        Ok(*answer.ok_or_else(|| io::Error::other("an answer of another length"))?)
    }

    /// Seals what follows on the connection.
    fn seal(&self, stream: Carried, reads: &[u8], writes: &[u8]) -> Result<Carried, Failure> {
        let channel = Channel::new(stream, &self.proof(reads), &self.proof(writes), self.policy)?;
        Ok(Carried::Other(Box::new(channel)))
    }
}

const CALLER: &[u8] = b"caller";
const RECEIVER: &[u8] = b"receiver";
/// Replaces [`RECEIVER`] to accept an [`OFFER`].
const RECEIVER_ROTATES: &[u8] = b"receiver that rotates keys";
/// What the keys for records are made of, by who writes with them.
const BY_CALLER: &[u8] = b"records of the caller";
const BY_RECEIVER: &[u8] = b"records of the receiver";
/// What a node without a password knows.
const NO_PASSWORD: PasswordHash = [0; 32];

/// The sealing key is used once.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

struct Call<'a> {
    purpose: Purpose,
    seals: bool,
    shard: ShardId,
    to: MemberId,
    user: &'a str,
    known: &'a [u8; 32],
}

async fn call(stream: &mut Carried, call: Call<'_>) -> Result<Session, Failure> {
    let own = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new())?;
    let user = call.user.as_bytes();
    let mut hello = [0; HELLO];
    hello[0] = call.purpose as u8 | if call.seals { SEALS } else { 0 };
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
    // Whoever answers that no proof is needed knows nothing, and could be anybody. Only a node that joins, and has no
    // password either, can do with that.
    if status == OPEN && call.known != &NO_PASSWORD {
        return Err(match call.purpose {
            Purpose::Enroll | Purpose::Join => Refusal::NoPassword,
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

/// Shows the member at the other end that this node belongs to the shard, and has it show the same.
/// `to` is the member that is meant; the default identity means any. Returns the connection as it
/// is to be used: sealed, if this node `seals`.
///
/// # Errors
/// See [`Failure`]. [`Refusal::Unknown`] also if the member is of a version that does not seal.
pub async fn connect(
    mut stream: Carried,
    shard: ShardId,
    to: MemberId,
    secret: &Secret,
    speech: Speech,
    seals: bool,
) -> Result<Carried, Failure> {
    let known = &secret.0;
    let member = Call {
        purpose: match speech {
            Speech::Calls => Purpose::Member,
            Speech::Entries => Purpose::Entries,
            Speech::Heartbeats => Purpose::Heartbeats,
            Speech::Clients => Purpose::Clients,
        },
        seals,
        shard,
        to,
        user: OFFER,
        known,
    };
    let session = call(&mut stream, member).await?;
    match seals {
        true => session.seal(stream, BY_RECEIVER, BY_CALLER),
        false => Ok(stream),
    }
}

/// What a joining node proves to know, and is to be shown by the member.
fn known_of(credentials: &Credentials) -> PasswordHash {
    match credentials.password.as_bytes() {
        b"" => NO_PASSWORD,
        password => password_hash(password),
    }
}

/// Learns the shard's secrets from any member, as a node that may join.
///
/// # Errors
/// As [`connect`]. [`Refusal::Unknown`]: the member is of an earlier version, which knows [`enroll`].
pub async fn join(
    mut stream: Carried,
    shard: ShardId,
    credentials: &Credentials,
    seals: bool,
) -> Result<Secrets, Failure> {
    let joining = Call {
        purpose: Purpose::Join,
        seals,
        shard,
        to: MemberId::default(),
        user: &credentials.user,
        known: &known_of(credentials),
    };
    let session = call(&mut stream, joining).await?;
    if seals {
        stream = session.seal(stream, BY_RECEIVER, BY_CALLER)?;
    }
    let password = credentials.password.as_bytes();
    let len = u16::try_from(password.len())
        .map_err(|_| io::Error::other("'primaryauth' is longer than 65535 bytes"))?;
    let shown = [&len.to_le_bytes()[..], password].concat();
    stream.write_all(&shown).await?;
    stream.flush().await?;
    Refusal::check(stream.read_u8().await?)?;
    let count = usize::from(stream.read_u8().await?);
    if count > FORMER_MAX + 1 {
        return Err(io::Error::other("more secrets than a shard has").into());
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

/// The member's part of [`join`], after the proofs. `hash`: of the password that the node is to
/// show, if any.
async fn admit(
    stream: &mut Carried,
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
    let count = 1 + secrets.former.len() as u8; // FORMER_MAX at most.
    let mut answer = vec![OK, count];
    answer.extend(secrets.iter().flat_map(|secret| secret.0));
    stream.write_all(&answer).await?;
    stream.flush().await?;
    Ok(())
}

/// Learns the shard's secret from a member of an earlier version.
///
/// # Errors
/// As [`connect`].
pub async fn enroll(
    stream: &mut Carried,
    shard: ShardId,
    credentials: &Credentials,
    seals: bool,
) -> Result<Secret, Failure> {
    let joining = Call {
        purpose: Purpose::Enroll,
        seals,
        shard,
        to: MemberId::default(),
        user: &credentials.user,
        known: &known_of(credentials),
    };
    let session = call(stream, joining).await?;
    Ok(Secret(session.reveal(stream).await?))
}

/// Asks a node which line the shard goes on with there. The answer is proof: the node knows `secret`,
/// which this node's shard has or has had.
///
/// # Errors
/// As [`connect`].
pub async fn ask_line(
    stream: &mut Carried,
    shard: ShardId,
    secret: &Secret,
    seals: bool,
) -> Result<u64, Failure> {
    let asking = Call {
        purpose: Purpose::Line,
        seals,
        shard,
        to: MemberId::default(),
        user: "",
        known: &secret.0,
    };
    let session = call(stream, asking).await?;
    Ok(u64::from_le_bytes(session.reveal(stream).await?))
}

/// What the receiver knows of a shard that it is in.
pub struct Known {
    /// This node's identity there.
    pub me: MemberId,
    pub secrets: Secrets,
    /// Whether this node understands an [`OFFER`]. Not while it imitates a version that does not
    /// encrypt.
    pub takes_offers: bool,
    /// Whether its members seal their connections.
    pub all_seal: AllSeal,
    /// Whether all of them know [`Purpose::Join`].
    pub all_admit: bool,
    /// Whether this node takes [`Purpose::Clients`].
    pub takes_clients: bool,
}

/// Takes a connection whose first bytes were [`MAGIC`], and returns it as it is to be used. Who
/// knows only a former secret has proven to be of no shard: whatever it calls is refused, and it
/// learns that it is no member any more. That holds for any version.
///
/// # Errors
/// See [`Failure`]. The caller was told why it is refused.
pub async fn accept(
    mut stream: Carried,
    from: IpAddr,
    known: impl Fn(&ShardId) -> Option<Known>,
    admission: impl Fn(&str, IpAddr) -> Admission,
) -> Result<(Proven, Carried), Failure> {
    let mut hello = [0; HELLO];
    stream.read_exact(&mut hello).await?;
    let mut user = vec![0; usize::from(hello[HELLO - 1])];
    stream.read_exact(&mut user).await?;
    // Slices of the right length; the defaults name nobody.
    let shard = ShardId::from_slice(&hello[SHARD_AT..TO_AT]).unwrap_or_default();
    let Some(purpose) = Purpose::of(hello[0] & !SEALS) else {
        return refuse(&mut stream, Refusal::Unknown).await;
    };
    let seals = hello[0] & SEALS != 0;
    let joins = matches!(purpose, Purpose::Enroll | Purpose::Join);
    let to = MemberId::from_slice(&hello[TO_AT..KEY_AT]).unwrap_or_default();
    let Some(Known {
        me,
        secrets,
        takes_offers,
        all_seal,
        all_admit,
        takes_clients,
    }) = known(&shard)
    else {
        return refuse(&mut stream, Refusal::NotThisShard).await;
    };
    if to != MemberId::default() && to != me {
        return refuse(&mut stream, Refusal::AnotherMember).await;
    }
    let is_plain = !seals && matches!(stream, Carried::Tcp(_));
    let is_known = match purpose {
        Purpose::Enroll => !all_admit,
        Purpose::Join => !is_plain,
        Purpose::Clients => takes_clients,
        _ => true,
    };
    if !is_known {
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
    let is_unsealed = is_plain && !given_up;
    let is_offered = takes_offers && !joins && user == OFFER.as_bytes();
    let is_downgraded = is_offered && !seals;
    if is_downgraded || is_unsealed && all_seal() {
        return refuse(&mut stream, Refusal::Unknown).await;
    }
    let mut role = RECEIVER;
    if is_offered {
        (role, session.policy) = (RECEIVER_ROTATES, KeyPolicy::Rotate);
    }
    let mut answer = [&[OK][..], &session.proof(role)].concat();
    match purpose {
        Purpose::Enroll => answer.extend(session.hide(&secrets.present.0)?),
        Purpose::Line => answer.extend(session.hide(&secrets.present.line().to_le_bytes())?),
        Purpose::Member
        | Purpose::Entries
        | Purpose::Heartbeats
        | Purpose::Clients
        | Purpose::Join => {}
    }
    stream.write_all(&answer).await?;
    stream.flush().await?;
    if seals {
        stream = session.seal(stream, BY_CALLER, BY_RECEIVER)?;
    } else if is_unsealed {
        stream = Unsealed::carried(stream, all_seal);
    }
    let shard = if given_up { ShardId::default() } else { shard };
    let proven = match purpose {
        Purpose::Member => Proven::Member(shard),
        Purpose::Entries => Proven::Entries(shard),
        Purpose::Heartbeats => Proven::Heartbeats(shard),
        Purpose::Clients => Proven::Clients(shard),
        Purpose::Enroll | Purpose::Line => Proven::Answered,
        Purpose::Join => {
            let hash = keys.get(at).filter(|_| status == OK);
            admit(&mut stream, hash, &secrets).await?;
            Proven::Answered
        }
    };
    Ok((proven, stream))
}

async fn refuse<T>(stream: &mut Carried, why: Refusal) -> Result<T, Failure> {
    stream.write_u8(why.status()).await?;
    stream.flush().await?;
    Err(why.into())
}

#[cfg(test)]
mod tests;
