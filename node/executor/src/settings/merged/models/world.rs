//! The model's state and steps: each node's map, and the history of changes that it should reflect.

use super::{Merging, Rule};
use crate::settings::map::HORIZON;
use crate::settings::merged::stamps::LEAP;
use crate::settings::merged::tests::change_of;
use crate::settings::{Entry, Map, Rules, Subject, user_key};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// A set of the kinds of access below.
pub type Access = u8;
const EXISTS: Access = 1;
const ON: Access = 2;
const NOPASS: Access = 4;
const PASSWORDS: Access = 8 | 16 | 32;

/// The command that changes a directive instead of the user.
pub const CONFIG_SET: &str = "config-set";
const DIRECTIVE: &[u8] = b"maxmemory";
/// Each node's clock is this far ahead of the previous node's.
const SKEW_MS: u64 = 86_400_000;

/// Returns the access that the password `a`, `b` or `c` gives.
fn password(name: &str) -> Access {
    8 << (name.as_bytes()[0] - b'a')
}

fn access_of(user: Option<&[u8]>) -> Access {
    user.map(Rules::parse).map_or(0, |it| {
        let flags = EXISTS | (ON * u8::from(it.is_on)) | (NOPASS * u8::from(it.is_open));
        it.passwords
            .iter()
            .fold(flags, |all, it| all | password(it))
    })
}

/// Returns what a command grants, and what it revokes even if its node does not see that access.
fn orders(user: &str, command: &str) -> (Access, Access) {
    let (mut grants, mut revokes) = (0, 0);
    for word in command.split(' ') {
        match (word, word.split_at(1)) {
            ("on", _) => grants |= ON,
            ("nopass", _) => grants |= NOPASS,
            (_, (">", name)) => grants |= password(name),
            ("delete", _) => revokes |= EXISTS | ON | NOPASS | PASSWORDS,
            ("off", _) => revokes |= ON,
            // `nopass` would accept the removed password.
            (_, ("<", name)) => revokes |= NOPASS | password(name),
            // Of two concurrent replacements of all passwords, one remains. For `default`, a
            // `resetpass` also counts as a replacement if a later command adds the password.
            ("resetpass", _) if word == command && user != "default" => {
                revokes |= NOPASS | PASSWORDS
            }
            ("resetpass", _) => revokes |= NOPASS,
            _ => {}
        }
    }
    (grants, revokes)
}

/// A set of changes, one per bit. Each node has 8 bits.
pub type Changes = u32;

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub struct Change {
    pub id: Changes,
    /// The changes that its node had received.
    pub past: Changes,
    /// Its version, if it has created the user.
    pub created: Option<u64>,
    pub grants: Access,
    pub revokes: Access,
    /// The access that the command should leave.
    pub access: Access,
    /// The value that the directive should have afterwards.
    pub directive: u8,
}

#[derive(Debug, PartialEq)]
pub struct Node {
    digest: u64,
    pub known: Changes,
    pub map: Map,
    pub access: Access,
    pub directive: u8,
    /// Whether revocations are subtracted from the winning entry.
    pub is_reduced: bool,
}

impl Hash for Node {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.digest);
    }
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub struct World {
    pub nodes: Vec<Arc<Node>>,
    pub history: Vec<Change>,
    pub compactions: u8,
    /// Whether a node has warned of a missed revocation, and named the user if it had one.
    pub has_warned: bool,
    /// The creations of the user that a node's horizon passed before they reached that node.
    pub overtaken: Changes,
    /// Whether node 0's versions run ahead, so that even its grants outrank others' revocations.
    pub is_skewed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Execute { node: usize, command: &'static str },
    Send { from: usize, to: usize },
    Compact { node: usize },
}

impl Merging {
    fn follows(&self, rule: Rule) -> bool {
        self.removed != Some(rule)
    }

    fn node(&self, map: Map, known: Changes) -> Arc<Node> {
        let key = user_key(self.bounds.user.as_bytes());
        let user = map.effective(&key);
        Arc::new(Node {
            digest: BuildHasherDefault::<DefaultHasher>::new().hash_one((&map, known)),
            known,
            access: access_of(user.as_deref()),
            directive: map.value(DIRECTIVE).map_or(0, |it| it[0]),
            is_reduced: user.as_ref() != map.value(&key),
            map,
        })
    }

    pub fn start(&self, is_skewed: bool) -> World {
        let mut map = Map::default();
        if let Some(command) = self.bounds.initial {
            map.change_user(self.bounds.user.as_bytes(), change_of(None, command), 0, 0);
        }
        World {
            nodes: vec![self.node(map, 0); self.bounds.nodes],
            history: Vec::new(),
            compactions: 0,
            has_warned: false,
            overtaken: 0,
            is_skewed,
        }
    }

    pub fn merged(&self, own: &Map, other: &Map) -> Map {
        let (mut map, other) = (own.clone(), other.clone());
        match self.removed {
            Some(Rule::HighestWins) => map.0.overlay(&other.0),
            Some(Rule::Horizon) => map.merge(other),
            _ => map.receive(other),
        }
        map
    }

    fn warns(&self, own: &Map, other: &Map, merged: &Map) -> bool {
        let user = self.bounds.user;
        let names = own.missed_users(other, merged, &Map::default());
        let is_absent = || merged.effective(&user_key(user.as_bytes())).is_none();
        self.follows(Rule::Warning) && names.is_some_and(|it| it.contains(user) || is_absent())
    }

    pub fn take(&self, world: &mut World, step: Step) {
        match step {
            Step::Execute { node, command } => self.execute(world, node, command),
            Step::Send { from, to } => {
                let (own, other) = (&world.nodes[to], &world.nodes[from]);
                let (map, known) = (self.merged(&own.map, &other.map), own.known | other.known);
                world.has_warned |= self.warns(&own.map, &other.map, &map);
                let equal = world
                    .nodes
                    .iter()
                    .find(|it| it.known == known && it.map == map);
                world.nodes[to] = equal.cloned().unwrap_or_else(|| self.node(map, known));
            }
            Step::Compact { node } => {
                let mut map = world.nodes[node].map.clone();
                map.compact();
                world.nodes[node] = self.node(map, world.nodes[node].known);
                world.compactions += 1;
            }
        }
        for node in &world.nodes {
            for change in &world.history {
                if change.created.is_some() && change.created <= node.map.horizon() {
                    world.overtaken |= change.id & !node.known;
                }
            }
        }
    }

    fn execute(&self, world: &mut World, at: usize, command: &str) {
        let node = &world.nodes[at];
        let number = at as u8 * 8 + node.known.to_le_bytes()[at].count_ones() as u8;
        let (mut map, mut access, mut directive) = (node.map.clone(), node.access, node.directive);
        if command == CONFIG_SET {
            directive = number + 1;
            self.put_by_clock(&mut map, at, DIRECTIVE.into(), Some(vec![directive]));
        } else {
            access = self.change_user(&mut map, at, command, world.is_skewed && at == 0);
        }
        let (id, (grants, revokes)) = (1 << number, orders(self.bounds.user, command));
        let entry = map.get(&user_key(self.bounds.user.as_bytes()));
        world.history.push(Change {
            id,
            past: node.known,
            created: entry
                .filter(|_| node.access == 0 && access != 0)
                .map(|it| it.version),
            grants: grants | (EXISTS & access & !node.access),
            revokes: (revokes | node.access) & !access,
            access,
            directive,
        });
        world.history.sort_by_key(|it| it.id);
        world.nodes[at] = self.node(map, node.known | id);
    }

    fn put_by_clock(&self, map: &mut Map, node: usize, key: Vec<u8>, value: Option<Vec<u8>>) {
        let entry = Entry {
            version: node as u64 * SKEW_MS,
            ..Entry::unversioned(value)
        };
        match self.follows(Rule::RaiseVersion) {
            true => map.put(key, entry),
            false => map.merge(Map([(key, entry.into())].into_iter().collect())),
        }
    }

    /// Returns the access that the command leaves.
    fn change_user(&self, map: &mut Map, node: usize, command: &str, runs_ahead: bool) -> Access {
        let name = self.bounds.user.as_bytes();
        let (key, mut old) = (user_key(name), map.clone());
        let change = match self.follows(Rule::StartFromEffective) {
            true => change_of(map.effective(&key), command),
            false => change_of(map.value(&key).cloned(), command),
        };
        let access = access_of(change.after.as_deref());
        if runs_ahead {
            // A temporary floor has the effect of many changes that leave the user as it is.
            let version = map.get(&key).map_or(0, |it| it.version).max(map.floor()) + 100 * LEAP;
            map.put(
                HORIZON.into(),
                Entry {
                    version,
                    ..map.get(HORIZON).cloned().unwrap_or_default()
                },
            );
        }
        let random = if self.follows(Rule::DistinctVersions) {
            node
        } else {
            0
        };
        map.change_user(name, change, node as u64, random as u64);
        if self.bounds.has_checkpoints {
            map.add_checkpoint(name, node as u64, 0);
        }
        map.remove(HORIZON);
        if let Some(entry) = old.0.get(HORIZON) {
            map.0.insert(HORIZON.into(), entry.clone());
        }
        if !self.follows(Rule::Revocations) {
            map.retain(|key| !matches!(Subject::of(key), Subject::Revocation(_)));
        }
        if !self.follows(Rule::Stamps) {
            old.remove(&key);
            map.0.overlay(&old.0);
        }
        access
    }
}
