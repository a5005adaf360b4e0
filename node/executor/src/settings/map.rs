//! The replicated map of users and directives.
//!
//! An entry is one line of text, quoted as in a configuration file:
//!
//! ```text
//! "key" version has-grace "command digests" ["value" [age]]
//! ```
//!
//! The age in milliseconds is not part of the entry. Releases without revocations ignore it.

use super::Tree;
use holdfast_config::{quote, split_bytes};
use holdfast_ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The size beyond which commands may not add to the map. A new node receives it whole.
pub const MAP_BYTES_MAX: usize = 4 << 20;
/// The length of the tag that ends the key of a revocation.
pub(crate) const TAG_DIGITS: usize = 16;
/// The key under which the map records which deletions it has forgotten.
pub(crate) const HORIZON: &[u8] = b"forgotten deletions";
/// The key of the map's [`Order`](super::Order).
pub(crate) const ORDER: &[u8] = b"order";
/// The key of the list of [local users](super::local_users).
pub(crate) const LOCAL_USERS: &[u8] = b"local users";
/// Logical versions start above any Unix time in milliseconds.
pub(crate) const FIRST_VERSION: u64 = 1 << 50;

/// What a key of the map names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject<'a> {
    /// The value is the user's rules, with password hashes.
    User(&'a [u8]),
    /// Something that this user has lost. See [`super::revocations`].
    Revocation(&'a [u8]),
    /// [`HORIZON`], [`ORDER`] or [`LOCAL_USERS`].
    Header,
    /// The value is the hash of the node's key. The whole map key is the name of its login.
    Node,
    /// A directive, or a kind of entry from a later version.
    Directive,
}

impl Subject<'_> {
    pub fn of(key: &[u8]) -> Subject<'_> {
        if let Some(name) = key.strip_prefix(b"user ") {
            Subject::User(name)
        } else if let Some(rest) = key.strip_prefix(b"revoked ") {
            Subject::Revocation(&rest[..rest.len().saturating_sub(TAG_DIGITS + 1)])
        } else if key.starts_with(b"node ") {
            Subject::Node
        } else if key == HORIZON || key == ORDER || key == LOCAL_USERS {
            Subject::Header
        } else {
            Subject::Directive
        }
    }
}

pub fn user_key(name: &[u8]) -> Vec<u8> {
    [b"user ", name].concat()
}

/// Returns the names of the users that these keys concern.
pub(super) fn users_of(keys: &[Vec<u8>]) -> BTreeSet<&[u8]> {
    let names = keys.iter().filter_map(|key| match Subject::of(key) {
        Subject::User(name) | Subject::Revocation(name) => Some(name),
        Subject::Header | Subject::Node | Subject::Directive => None,
    });
    names.collect()
}

/// Returns the name under which a node logs in with its key. No ACL user has a space in its name.
pub fn node_login(node: NodeId) -> String {
    format!("node {node}")
}

/// The latest change of one key. The derived order decides between concurrent changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entry {
    /// The revision of the change. In a merged map, it is a logical clock for users, and otherwise
    /// at least the Unix time in milliseconds.
    pub version: u64,
    /// `None` records a deletion.
    pub value: Option<Vec<u8>>,
    /// Whether the passwords that this entry replaces stay valid briefly on other nodes.
    pub has_grace: bool,
    /// Digests of the latest `ACL SETUSER` commands, which identify a repetition at another node.
    /// [`super::merged`] and [`super::edits`] keep further numbers here, because it is the
    /// one list that every release preserves.
    pub commands: Vec<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Map(pub(crate) Tree<Arc<Entry>>);

/// Another node's map.
#[derive(Debug, Default)]
pub struct Received {
    pub map: Map,
    /// How many milliseconds ago each revocation was made, as far as the sender knows.
    pub ages: BTreeMap<Vec<u8>, u64>,
}

impl Entry {
    pub(crate) fn unversioned(value: Option<Vec<u8>>) -> Entry {
        Entry {
            value,
            ..Entry::default()
        }
    }
}

impl Map {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.0.get(key).map(|entry| &**entry)
    }

    pub fn keys(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.0.iter().map(|it| it.0)
    }

    /// Returns the value of a key, unless it is absent or deleted.
    pub fn value(&self, key: &[u8]) -> Option<&Vec<u8>> {
        self.get(key)?.value.as_ref()
    }

    /// Returns the value that is in effect, which only in a merged map can differ from the entry's.
    pub(crate) fn effective(&self, key: &[u8]) -> Option<Vec<u8>> {
        match self.is_ordered() {
            true => self.value(key).cloned(),
            false => super::merged::value(self, key),
        }
    }

    /// Returns the login and the key hash of each registered node.
    pub fn node_keys(&self) -> impl Iterator<Item = (&Vec<u8>, &Vec<u8>)> {
        let nodes = self.0.range(b"node ".into()..b"node!".into());
        nodes.filter_map(|(key, entry)| Some((key, entry.value.as_ref()?)))
    }

    /// Returns the version at which the map last forgot deletions.
    pub(crate) fn floor(&self) -> u64 {
        self.get(HORIZON).map_or(FIRST_VERSION, |it| it.version)
    }

    /// Returns the version up to which it has forgotten them, which is the previous floor.
    pub(super) fn horizon(&self) -> Option<u64> {
        std::str::from_utf8(self.value(HORIZON)?).ok()?.parse().ok()
    }

    /// Returns whether `other` may have forgotten deletions that this map has never had.
    pub(crate) fn is_far_behind(&self, other: &Map) -> bool {
        other.horizon() > Some(self.floor())
    }

    /// Records a change. It supersedes the current entry even if this node's clock is behind.
    pub fn put(&mut self, key: Vec<u8>, mut entry: Entry) {
        let next = self
            .get(&key)
            .map_or(0, |old| old.version.saturating_add(1));
        entry.version = entry.version.max(next);
        self.0.insert(key, Arc::new(entry));
    }

    /// Takes the greater entry for each key, which is commutative, associative and idempotent.
    pub fn merge(&mut self, other: Map) {
        for key in self.differences(&other) {
            if let Some(entry) = other.0.get(&key).filter(|it| self.0.get(&key) < Some(it)) {
                self.0.insert(key, entry.clone());
            }
        }
    }

    /// Returns the keys whose entries differ from those in `other`, or that only one map has.
    pub fn differences(&self, other: &Map) -> Vec<Vec<u8>> {
        self.0.differences(&other.0)
    }

    pub fn remove(&mut self, key: &[u8]) {
        self.0.remove(key);
    }

    pub fn retain(&mut self, keeps: impl Fn(&[u8]) -> bool) {
        for key in self.clone().keys().filter(|key| !keeps(key)) {
            self.remove(key);
        }
    }

    /// Returns a copy in which each key starts with `prefix`.
    pub(crate) fn with_prefix(&self, prefix: &[u8]) -> Map {
        let entries = self.0.iter();
        Map(entries
            .map(|(key, it)| ([prefix, key].concat(), it.clone()))
            .collect())
    }

    /// Removes the entries whose keys start with `prefix`, and returns them without it.
    pub(crate) fn take_prefixed(&mut self, prefix: &[u8]) -> Map {
        let all = self.0.clone();
        self.retain(|key| !key.starts_with(prefix));
        let taken = all.iter().filter(|it| it.0.starts_with(prefix));
        Map(taken
            .map(|(key, it)| (key[prefix.len()..].to_vec(), it.clone()))
            .collect())
    }

    pub fn encode(&self) -> String {
        self.encode_with(|_| None)
    }

    /// Encodes the map with the age of each key that has one.
    pub(crate) fn encode_with(&self, age_ms: impl Fn(&[u8]) -> Option<u64>) -> String {
        self.encode_keys(self.keys(), age_ms)
    }

    /// Like [`Map::encode_with`], for those of `keys` that the map has.
    pub(super) fn encode_keys<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a Vec<u8>>,
        age_ms: impl Fn(&[u8]) -> Option<u64>,
    ) -> String {
        let mut text = String::new();
        for (key, entry) in keys
            .into_iter()
            .filter_map(|key| Some((key, self.get(key)?)))
        {
            let commands: Vec<String> = entry.commands.iter().map(u32::to_string).collect();
            let (age_ms, key, commands) = (age_ms(key), quote(key), quote(commands.join(" ")));
            let grace = u8::from(entry.has_grace);
            text += &format!("{key} {} {grace} {commands}", entry.version);
            if let Some(value) = &entry.value {
                text += &format!(" {}", quote(value));
                if let Some(age_ms) = age_ms {
                    text += &format!(" {age_ms}");
                }
            }
            text.push('\n');
        }
        text
    }

    /// Encodes the entries that are not in `base`, an empty line, and the entries of `base` whose
    /// keys are gone.
    pub(super) fn encode_since(&self, base: &Map, age_ms: impl Fn(&[u8]) -> Option<u64>) -> String {
        let keys = self.differences(base);
        let gone = keys.iter().filter(|key| self.get(key).is_none());
        format!(
            "{}\n{}",
            self.encode_keys(&keys, age_ms),
            base.encode_keys(gone, |_| None)
        )
    }

    /// The inverse of [`Map::encode_since`] this map. Returns `None` if the text is malformed.
    pub(super) fn patched(&self, text: &str) -> Option<Received> {
        let (mut map, mut lines) = (self.clone(), text.lines());
        let changed = Received::decode(lines.by_ref().take_while(|it| !it.is_empty()))?;
        map.0.overlay(&changed.map.0);
        Map::decode(lines)?.keys().for_each(|key| map.remove(key));
        Some(Received { map, ..changed })
    }

    /// Returns `None` if a line is malformed.
    pub fn decode<'a>(lines: impl Iterator<Item = &'a str>) -> Option<Map> {
        Some(Received::decode(lines)?.map)
    }
}

impl Received {
    /// Returns a map whose differences from `base` have just been committed.
    pub(super) fn fresh(map: Map, base: &Map) -> Received {
        let ages = map
            .differences(base)
            .into_iter()
            .map(|key| (key, 0))
            .collect();
        Received { map, ages }
    }

    /// Returns `None` if a line is malformed.
    pub fn decode<'a>(lines: impl Iterator<Item = &'a str>) -> Option<Received> {
        let mut received = Received::default();
        for line in lines {
            let mut words = split_bytes(line.as_bytes())?.into_iter();
            let key = words.next()?;
            let mut text = || String::from_utf8(words.next()?).ok();
            let (version, grace, commands) = (text()?, text()?, text()?);
            let commands = commands.split_whitespace().map(|it| it.parse().ok());
            let entry = Entry {
                version: version.parse().ok()?,
                has_grace: grace == "1",
                commands: commands.collect::<Option<_>>()?,
                value: words.next(),
            };
            let age_ms = words
                .next()
                .and_then(|it| String::from_utf8(it).ok()?.parse().ok());
            if let Some(age_ms) = age_ms {
                received.ages.insert(key.clone(), age_ms);
            }
            received.map.0.insert(key, Arc::new(entry));
        }
        Some(received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(text: &str) -> Map {
        Map::decode(text.lines()).expect("a map")
    }

    #[test]
    fn encoding_is_stable() {
        let text = "\"notify-keyspace-events\" 3 0 \"\" \"\"\n\
                    \"user a\\xff\" 7 1 \"1 2\" \"on ~\\\"\"\n\
                    \"user b\" 9 0 \"\"\n";
        assert_eq!(map(text).encode(), text);
        assert_eq!(map(text).value(b"user a\xff"), Some(&b"on ~\"".to_vec()));
        assert_eq!(Map::decode("key x 0 \"\"".lines()), None);
    }

    #[test]
    fn merging_converges_and_keeps_deletions() {
        let mut a = map("tie 5 0 '' x\ngone 9 0 ''");
        let mut b = map("tie 5 0 '' y\ngone 8 0 '' on\nnew 1 0 '' z");
        let before = a.clone();
        a.merge(b.clone());
        assert_eq!(a.differences(&before), [b"new", b"tie"]);
        assert_eq!(before.differences(&a), [b"new", b"tie"]);
        b.merge(before);
        assert_eq!(a, b);
        assert_eq!(a.value(b"gone"), None);
    }

    #[test]
    fn a_later_change_wins_despite_a_slow_clock() {
        let mut fast = map("key 1000 0 '' old");
        let mut slow = fast.clone();
        slow.put(b"key".into(), Entry::default());
        fast.merge(slow);
        assert_eq!(fast.value(b"key"), None);
    }

    #[test]
    fn ages_travel_outside_the_entries() {
        let sent = map("a 1 0 '' x\nb 1 0 ''");
        let text = sent.encode_with(|_| Some(250));
        assert_eq!(text, "\"a\" 1 0 \"\" \"x\" 250\n\"b\" 1 0 \"\"\n");
        let received = Received::decode(text.lines()).expect("a map");
        assert_eq!(received.map, sent);
        assert_eq!(received.ages, [(b"a".to_vec(), 250)].into());
    }
}
