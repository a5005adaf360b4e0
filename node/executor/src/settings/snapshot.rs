//! Immutable copies of a node's settings, which the control thread saves and sends, whole or as
//! their differences from an earlier copy.

use super::LONG_AGO;
use super::Tree;
use super::map::{Entry, Map, Received};
use super::state::State;
use crate::core::host::Now;
use holdfast_acl::PasswordHash;
use holdfast_engine::sha1::sha1;
use std::sync::OnceLock;
use std::time::Instant;

/// Starts the digest of an [`Edition`]. Release 1.0 uses the SHA-1 of the whole map instead.
const DIGEST_TAG: &[u8] = b"parts1";
/// If the wall clock is set by more than this, the saved times of revocations are written again.
const CLOCK_STEP_MS: u64 = 100;

pub type Digest = [u8; 20];

/// A map with its digest, which is a tag and the XOR of the hashes of all entries.
#[derive(Clone)]
pub struct Edition {
    map: Map,
    pub digest: Digest,
    /// The number of entries that have changed on the way from the empty map.
    pub changes: u64,
}

fn hash_of(key: &[u8], entry: &Entry) -> PasswordHash {
    let Entry {
        version,
        value,
        has_grace,
        commands,
    } = entry;
    let numbers = [*version, key.len() as u64, commands.len() as u64].map(u64::to_be_bytes);
    let commands = Vec::from_iter(commands.iter().map(|it| it.to_be_bytes()));
    let flags = [u8::from(*has_grace), u8::from(value.is_some())];
    let value = value.as_deref().unwrap_or_default();
    PasswordHash::of(
        &[
            numbers.as_flattened(),
            &flags,
            key,
            commands.as_flattened(),
            value,
        ]
        .concat(),
    )
}

impl Default for Edition {
    fn default() -> Edition {
        let mut digest = Digest::default();
        digest[..DIGEST_TAG.len()].copy_from_slice(DIGEST_TAG);
        Edition {
            map: Map::default(),
            digest,
            changes: 0,
        }
    }
}

impl Edition {
    /// Returns whether a digest is that of an edition, so that its sender understands differences.
    pub fn is_digest(digest: &Digest) -> bool {
        digest.starts_with(DIGEST_TAG)
    }

    fn next(&self, map: Map) -> Edition {
        let (keys, mut digest) = (map.differences(&self.map), self.digest);
        for side in [&self.map, &map] {
            for hash in keys
                .iter()
                .filter_map(|key| Some(hash_of(key, side.get(key)?)))
            {
                let pairs = digest[DIGEST_TAG.len()..].iter_mut().zip(hash.as_bytes());
                pairs.for_each(|(sum, byte)| *sum ^= byte);
            }
        }
        let changes = self.changes + keys.len() as u64;
        Edition {
            map,
            digest,
            changes,
        }
    }

    /// Rebuilds another node's map from [`Snapshot::message_since`] this edition. Returns `None` if
    /// the text is malformed.
    pub fn patch(&self, text: &str) -> Option<(Edition, Received)> {
        let received = self.map.patched(text)?;
        Some((self.next(received.map.clone()), received))
    }
}

#[derive(Default)]
pub struct Snapshot {
    /// Increases with each change. 0 until the saved state has been restored.
    pub generation: u64,
    pub state: State,
    pub edition: Edition,
    /// See [`super::SharedSettings::revoked_at`].
    pub(super) revoked_at: Tree<i64>,
    /// When the snapshot was taken, on the executor's clocks and on that of the control thread.
    now: Now,
    taken: Option<Instant>,
    whole_digest: OnceLock<Digest>,
}

impl Snapshot {
    /// Returns the snapshot that follows this one.
    pub fn next(&self, state: State, revoked_at: Tree<i64>, now: Now) -> Snapshot {
        Snapshot {
            generation: self.generation + 1,
            edition: self.edition.next(state.map.clone()),
            state,
            revoked_at,
            now,
            taken: Some(Instant::now()),
            whole_digest: OnceLock::new(),
        }
    }

    /// Returns the age that a revocation had when the snapshot was taken.
    fn age_ms(&self, key: &[u8]) -> Option<u64> {
        match self.revoked_at.get(key) {
            Some(&LONG_AGO) => None,
            Some(at_ms) => Some((self.now.mono_ms() as i64).abs_diff(*at_ms)),
            None => self
                .now
                .unix_ms()
                .checked_sub(*self.state.revoked_unix_ms.get(key)?),
        }
    }

    fn age_ms_at(&self, key: &[u8], now: Instant) -> Option<u64> {
        let since_ms = now.saturating_duration_since(self.taken?).as_millis() as u64;
        Some(self.age_ms(key)?.saturating_add(since_ms))
    }

    fn unix_ms(&self, key: &[u8]) -> Option<u64> {
        let saved_ms = self.state.revoked_unix_ms.get(key).copied();
        saved_ms.or_else(|| self.now.unix_ms().checked_sub(self.age_ms(key)?))
    }

    /// Encodes the map for another node, with the ages of its revocations at `now`.
    pub fn message(&self, now: Instant) -> String {
        self.state.map.encode_with(|key| self.age_ms_at(key, now))
    }

    /// Like [`Snapshot::message`], for the differences from `base`.
    pub fn message_since(&self, base: &Edition, now: Instant) -> String {
        self.state
            .map
            .encode_since(&base.map, |key| self.age_ms_at(key, now))
    }

    /// Returns the digest that release 1.0 uses.
    pub fn whole_digest(&self) -> Digest {
        *self
            .whole_digest
            .get_or_init(|| sha1(self.state.map.encode().as_bytes()))
    }

    /// Returns whether another node's digest, of either kind, is that of this map.
    pub fn matches(&self, digest: &Digest) -> bool {
        match Edition::is_digest(digest) {
            true => *digest == self.edition.digest,
            false => *digest == self.whole_digest(),
        }
    }

    /// The inverse of [`State::decode`].
    pub fn state_text(&self) -> String {
        let map = self.state.map.encode_with(|key| self.unix_ms(key));
        format!("{}\n{map}", self.state.encode_own())
    }

    /// Returns the lines to append to the text of `saved`, unless it has to be replaced. The map
    /// comes last in that text, and every release takes the last line for each key.
    pub fn state_text_since(&self, saved: &Snapshot) -> Option<String> {
        let (map, keys) = (
            &self.state.map,
            self.state.map.differences(&saved.state.map),
        );
        let offset_ms = |now: Now| now.unix_ms() as i64 - now.mono_ms() as i64;
        // A line without a time would inherit that of the line that it replaces.
        let can_append = |key: &Vec<u8>| {
            map.get(key).is_some() && (self.unix_ms(key).is_some() || saved.unix_ms(key).is_none())
        };
        let rest = State {
            map: saved.state.map.clone(),
            revoked_unix_ms: saved.state.revoked_unix_ms.clone(),
            ..self.state.clone()
        };
        let is_enough = rest == saved.state
            && keys.iter().all(can_append)
            && offset_ms(self.now).abs_diff(offset_ms(saved.now)) <= CLOCK_STEP_MS;
        is_enough.then(|| map.encode_keys(&keys, |key| self.unix_ms(key)))
    }
}
