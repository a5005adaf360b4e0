//! The replicated map of users and directives. For each key, the entry with the highest version
//! wins, so nodes that have merged the same entries in any order have the same map.
//!
//! An entry is one line of text, quoted as in a configuration file:
//!
//! ```text
//! "key" version has-grace "command digests" ["value"]
//! ```

use holdfast_config::{quote, split_bytes};
use holdfast_ids::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The size beyond which commands may not add to the map. It is always saved and sent whole.
pub const MAP_BYTES_MAX: usize = 4 << 20;
/// How many deletions are remembered. A node that misses more can bring a deleted user back.
const TOMBSTONES_MAX: usize = 10_000;

/// What a key of the map names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject<'a> {
    /// The value is the user's rules, with password hashes.
    User(&'a [u8]),
    /// The value is the hash of the node's key. The whole map key is the name of its login.
    Node,
    /// A directive, or a kind of entry from a later version.
    Directive,
}

impl Subject<'_> {
    pub fn of(key: &[u8]) -> Subject<'_> {
        match key.strip_prefix(b"user ") {
            Some(name) => Subject::User(name),
            None if key.starts_with(b"node ") => Subject::Node,
            None => Subject::Directive,
        }
    }
}

pub fn user_key(name: &[u8]) -> Vec<u8> {
    [b"user ", name].concat()
}

/// Returns the name under which a node logs in with its key. No ACL user has a space in its name.
pub fn node_login(node: NodeId) -> String {
    format!("node {node}")
}

/// The latest change of one key. The derived order decides between concurrent changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The Unix time in milliseconds, raised if necessary to exceed the previous version.
    pub version: u64,
    /// `None` records a deletion.
    pub value: Option<Vec<u8>>,
    /// Whether the passwords that this entry replaces stay valid briefly on other nodes.
    pub has_grace: bool,
    /// Digests of the latest `ACL SETUSER` commands, which identify a repetition at another node.
    pub commands: Vec<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Map(BTreeMap<Vec<u8>, Arc<Entry>>);

impl Map {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.0.get(key).map(|entry| &**entry)
    }

    pub fn keys(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.0.keys()
    }

    /// Returns the value of a key, unless it is absent or deleted.
    pub fn value(&self, key: &[u8]) -> Option<&Vec<u8>> {
        self.get(key)?.value.as_ref()
    }

    /// Returns the login and the key hash of each registered node.
    pub fn node_keys(&self) -> impl Iterator<Item = (&Vec<u8>, &Vec<u8>)> {
        let from = self.0.range(b"node ".to_vec()..);
        let nodes = from.take_while(|(key, _)| Subject::of(key) == Subject::Node);
        nodes.filter_map(|(key, entry)| Some((key, entry.value.as_ref()?)))
    }

    /// Returns the size of the keys that are not deleted, and of their values.
    pub fn bytes(&self) -> usize {
        let sizes = self
            .keys()
            .filter_map(|key| Some(key.len() + self.value(key)?.len()));
        sizes.sum()
    }

    /// Records a change. It supersedes the current entry even if this node's clock is behind.
    pub fn put(&mut self, key: Vec<u8>, mut entry: Entry) {
        let next = self
            .get(&key)
            .map_or(0, |old| old.version.saturating_add(1));
        entry.version = entry.version.max(next);
        self.0.insert(key, Arc::new(entry));
    }

    /// Takes the entries of `other` that are newer, and returns their keys.
    pub fn merge(&mut self, other: Map) -> Vec<Vec<u8>> {
        let mut changed = Vec::new();
        for (key, entry) in other.0 {
            if self.0.get(&key).is_none_or(|own| *own < entry) {
                self.0.insert(key.clone(), entry);
                changed.push(key);
            }
        }
        changed
    }

    pub fn retain(&mut self, keeps: impl Fn(&[u8]) -> bool) {
        self.0.retain(|key, _| keeps(key));
    }

    /// Returns a copy in which each key starts with `prefix`.
    pub(super) fn with_prefix(&self, prefix: &[u8]) -> Map {
        let entries = self.0.iter();
        Map(entries
            .map(|(key, it)| ([prefix, key].concat(), it.clone()))
            .collect())
    }

    /// Removes the entries whose keys start with `prefix`, and returns them without it.
    pub(super) fn take_prefixed(&mut self, prefix: &[u8]) -> Map {
        let taken = self.0.extract_if(.., |key, _| key.starts_with(prefix));
        Map(taken
            .map(|(key, it)| (key[prefix.len()..].to_vec(), it))
            .collect())
    }

    /// Forgets the oldest deletions beyond the limit.
    pub fn trim(&mut self) {
        let deleted = self.0.values().filter(|entry| entry.value.is_none());
        let mut versions: Vec<u64> = deleted.map(|entry| entry.version).collect();
        if let Some(excess) = versions.len().checked_sub(TOMBSTONES_MAX) {
            let oldest = *versions.select_nth_unstable(excess).1;
            self.0
                .retain(|_, it| it.value.is_some() || it.version >= oldest);
        }
    }

    pub fn encode(&self) -> String {
        let mut text = String::new();
        for (key, entry) in &self.0 {
            let commands: Vec<String> = entry.commands.iter().map(u32::to_string).collect();
            let (key, commands) = (quote(key), quote(commands.join(" ")));
            let grace = u8::from(entry.has_grace);
            text += &format!("{key} {} {grace} {commands}", entry.version);
            if let Some(value) = &entry.value {
                text += &format!(" {}", quote(value));
            }
            text.push('\n');
        }
        text
    }

    /// Returns `None` if a line is malformed.
    pub fn decode<'a>(lines: impl Iterator<Item = &'a str>) -> Option<Map> {
        let entry = |line: &str| {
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
            Some((key, Arc::new(entry)))
        };
        lines.map(entry).collect::<Option<_>>().map(Map)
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
        assert_eq!(a.merge(b.clone()), [b"new", b"tie"]);
        assert_eq!(b.merge(before), [b"gone"]);
        assert_eq!(a, b);
        assert_eq!(a.value(b"gone"), None);
    }

    #[test]
    fn a_later_change_wins_despite_a_slow_clock() {
        let mut fast = map("key 1000 0 '' old");
        let mut slow = fast.clone();
        slow.put(b"key".into(), Entry::default());
        assert_eq!(fast.merge(slow), [b"key"]);
    }

    #[test]
    fn only_the_oldest_deletions_are_forgotten() {
        let mut all = map("live 0 0 '' on");
        for version in 0..=TOMBSTONES_MAX as u64 {
            all.put(
                version.to_string().into(),
                Entry {
                    version,
                    ..Entry::default()
                },
            );
        }
        all.trim();
        assert!(all.get(b"0").is_none() && all.get(b"1").is_some() && all.get(b"live").is_some());
    }
}
