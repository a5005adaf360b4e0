//! Fan-out of module commands, such as queries, that involve all shards of a cluster.
//!
//! The node that receives the command runs a [`FanOut`], which decides what requests to send to
//! other nodes and merges their responses into the reply. Each target node executes its [`Part`]
//! like any other command. The executor transports requests and responses without interpreting
//! them.

use holdfast_ids::{NodeId, SlotSet};

use crate::call::{Call, CmdResult};
use crate::engine::Engine;
use crate::spec::{Command, CommandSpec};

/// The hooks that a module with fan-out commands registers in [`SPREAD`].
pub struct Spread {
    /// Returns whether a command of the module must be fanned out to all shards.
    pub concerns_all: fn(&CommandSpec, &[&[u8]]) -> bool,
    /// Starts the fan-out of a command.
    pub begin: fn(&'static Command, &[&[u8]]) -> Box<dyn FanOut>,
    /// Returns the command to execute instead when a command arrives as a [`Part`], or `None` if it
    /// cannot be a part.
    pub part: fn(&CommandSpec) -> Option<&'static Command>,
    /// Returns, for each database with definitions, a fan-out that distributes them to all shards.
    /// These run without a client when shards are added or removed, and are retried after an error.
    pub share: fn(&Engine) -> Vec<InDatabase>,
    /// Called before a shard is flushed. Returns [definitions](crate::catalog::Kind::Search) that
    /// record the flush, so that other shards learn of it. Each is loaded after the flush, unless a
    /// definition with its name still exists.
    pub after_flush: fn(&Engine) -> Vec<Vec<u8>>,
    /// Returns each database's definitions, to be sent along with migrating slots. The target needs
    /// them because it may become the only shard that owns slots.
    pub offer: fn(&Engine) -> Vec<Offer>,
    /// Returns the command that the target shard executes with an offer as its argument. The
    /// parameter is whether the target already owns slots.
    pub take: fn(bool) -> &'static Command,
}

pub type Offer = (u16, Vec<u8>);

pub type InDatabase = (u16, Box<dyn FanOut>);

/// The fan-out hooks. At most one module registers them.
#[linkme::distributed_slice]
pub static SPREAD: [Spread];

/// The [`CommandSpec::module_data`] of a read that needs each shard's keys, but no definitions.
/// The module that registers [`SPREAD`] fans it out.
pub struct Gather {
    /// Writes a shard's result, for the keys that [`Engine::serves`] accepts.
    pub part: fn(&Command, &mut Engine, &mut Call<'_>) -> CmdResult,
    /// Writes the client's reply, given the shards' results.
    pub merge: fn(&Command, &mut Call<'_>, &[&[u8]]) -> CmdResult,
}

impl Gather {
    pub fn of(spec: &CommandSpec) -> Option<&'static Gather> {
        spec.module_data?.downcast_ref()
    }
}

/// A node's error for a command that it cannot execute as a [`Part`].
pub const INVALID_PART: &str = "ERR This is not a valid part of a command for all shards";

/// This node's view of a shard.
#[derive(Clone, Debug)]
pub struct Shard {
    pub primary: NodeId,
    /// The replicas that are not known to have failed.
    pub replicas: Vec<NodeId>,
    /// The primary's address, for error messages.
    pub address: String,
    pub slots: SlotSet,
}

/// A request to execute a command on a node, which may be the local node.
#[derive(Clone, Debug)]
pub struct Question {
    pub to: NodeId,
    pub argv: Vec<Vec<u8>>,
    /// Passed to the target as [`Part::note`]. Must not be empty.
    pub note: Vec<u8>,
    /// Whether this is a cluster-internal request, which is exempt from the client's ACL rules.
    pub is_internal: bool,
}

/// The response state of a [`Question`].
#[derive(Clone, Debug)]
pub enum Answer {
    Awaited,
    /// A complete reply has arrived.
    Given(Vec<u8>),
    /// No reply will arrive, for the given reason. The command may have been executed.
    Lost(&'static str),
}

/// The inputs to one step of a [`FanOut`].
pub struct Progress<'a> {
    pub me: NodeId,
    /// The shards that own slots, ordered by first slot, followed by those that own none.
    pub shards: &'a [Shard],
    /// The responses to the most recent requests, in request order.
    pub answers: &'a mut [Answer],
    /// Whether the client has sent `READONLY`.
    pub reads_replicas: bool,
    /// The current monotonic time.
    pub now_ms: u64,
    /// How long a client waits for a shard that has no primary.
    pub time_limit_ms: u64,
}

/// The next action requested by a [`FanOut`].
#[derive(Debug)]
pub enum Next {
    /// Send these requests and abandon any earlier ones.
    Ask(Vec<Question>),
    /// Wait for a response, or until this monotonic time.
    Wait(u64),
    /// The reply has been written.
    Done,
}

/// A fan-out command in progress on the node that received it from the client.
pub trait FanOut: Send {
    /// Makes as much progress as possible. Never modifies data; only the parts do.
    fn advance(&mut self, engine: &mut Engine, call: &mut Call<'_>, at: Progress<'_>) -> Next;

    /// Returns whether any part may have modified data. If so, the command continues even if its
    /// client disconnects.
    fn has_written(&self) -> bool;
}

/// The part of a fan-out command that a node executes for its shard.
#[derive(Clone)]
pub struct Part {
    pub command: &'static Command,
    /// Opaque instructions from the requesting node. Empty for a client's write in a single-shard
    /// cluster.
    pub note: Vec<u8>,
    /// The slots that this node serves, or `None` while it is not serving.
    pub serving: Option<Serving>,
}

impl std::fmt::Debug for Part {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a part of {}", self.command.spec.name)
    }
}

/// The slots that a node is currently responsible for.
#[derive(Clone, Debug, Default)]
pub struct Serving {
    pub is_primary: bool,
    pub owned: SlotSet,
    /// Owned slots that are being migrated key by key, each with a node of the target shard.
    pub leaving: Vec<(u16, NodeId)>,
    /// Slots of other shards that are being imported key by key.
    pub coming: SlotSet,
}

impl Engine {
    /// Returns whether a database has keys outside `slots`, including hidden keys.
    pub fn has_keys_beside(&self, db: u16, slots: &SlotSet) -> bool {
        let Some(db) = self.dbs.get(usize::from(db)) else {
            return false;
        };
        let mut others = SlotSet::full();
        others.subtract(slots);
        let mut next = None;
        others.ranges().any(|(first, last)| {
            if next.is_none_or(|slot| slot < usize::from(first)) {
                next = Some(db.next_slot(first.into()).unwrap_or(usize::MAX));
            }
            next <= Some(last.into())
        })
    }

    /// Returns the slots whose keys are hidden from clients.
    pub fn hidden_slots(&self) -> Option<&SlotSet> {
        self.hidden.as_ref()
    }
}
