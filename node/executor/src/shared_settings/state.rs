//! What a node persists about replicated settings.
//!
//! ```text
//! the node's key
//! the values in its configuration files, as a map
//! an empty line
//! the replicated map
//! ```

use super::map::{Entry, Map, user_key};
use holdfast_acl::Users;
use holdfast_config::{Config, DIRECTIVES, is_replicated};
use holdfast_engine::sha1::sha1;
use std::sync::OnceLock;

#[derive(Clone, Default, PartialEq, Eq)]
pub struct State {
    /// A random password with which this node logs in to the others. They know only its hash.
    pub node_key: String,
    /// The values in the configuration files when this node last read or wrote them. A value that
    /// differs at startup has been edited.
    pub files: Map,
    pub map: Map,
}

impl State {
    /// Returns `None` if the text is malformed.
    pub fn decode<'a>(mut lines: impl Iterator<Item = &'a str>) -> Option<State> {
        Some(State {
            node_key: lines.next()?.to_owned(),
            files: Map::decode(lines.by_ref().take_while(|line| !line.is_empty()))?,
            map: Map::decode(lines)?,
        })
    }
}

/// Returns all users, and the replicated directives that are not at their default. A default that
/// changes between releases therefore does not look like an edit.
pub(crate) fn values_of(config: &Config, users: &Users) -> Map {
    let directives = DIRECTIVES
        .iter()
        .filter(|it| is_replicated(it.name) && config.get(it.name) != it.default);
    let directives = directives.map(|it| (it.name.into(), config.get(it.name).into()));
    let users = users.iter().map(|it| (user_key(it.name()), it.describe()));
    let mut values = Map::default();
    for (key, value) in directives.chain(users) {
        let value = Some(value);
        values.put(
            key,
            Entry {
                value,
                ..Entry::default()
            },
        );
    }
    values
}

/// An immutable copy of the state, which the control thread encodes on first use.
#[derive(Default)]
pub struct Snapshot {
    /// Increases with each change. 0 until the saved state has been restored.
    pub generation: u64,
    pub state: State,
    encoded: OnceLock<(String, [u8; 20])>,
}

impl Snapshot {
    pub(super) fn new(generation: u64, state: State) -> Snapshot {
        Snapshot {
            generation,
            state,
            encoded: OnceLock::new(),
        }
    }

    fn encoded(&self) -> &(String, [u8; 20]) {
        self.encoded.get_or_init(|| {
            let text = self.state.map.encode();
            let digest = sha1(text.as_bytes());
            (text, digest)
        })
    }

    pub fn map_text(&self) -> &str {
        &self.encoded().0
    }

    pub fn map_digest(&self) -> [u8; 20] {
        self.encoded().1
    }

    /// The inverse of [`State::decode`].
    pub fn state_text(&self) -> String {
        let (key, files) = (&self.state.node_key, self.state.files.encode());
        format!("{key}\n{files}\n{}", self.map_text())
    }
}
