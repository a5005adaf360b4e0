//! Commands of modules that concern all shards of a cluster, such as queries.
//!
//! The node that a client has sent one to runs a [`FanOut`], which says what to ask other nodes and
//! makes a reply of their answers. A node that is asked executes its [`Part`] like any command. The
//! executor carries questions and answers, and knows nothing of their contents.

use holdfast_ids::{NodeId, SlotSet};

use crate::call::Call;
use crate::engine::Engine;
use crate::spec::{Command, CommandSpec};

/// What a module with such commands registers in [`SPREAD`].
pub struct Spread {
    /// Whether a command of the module concerns all shards.
    pub concerns_all: fn(&CommandSpec, &[&[u8]]) -> bool,
    /// Begins such a command.
    pub begin: fn(&'static Command, &[&[u8]]) -> Box<dyn FanOut>,
    /// What is executed in place of a command that is a [`Part`], if it can be one.
    pub part: fn(&CommandSpec) -> Option<&'static Command>,
    /// For each database with definitions, what brings them to all shards. It runs without a client
    /// when shards have come or gone, and again after an error.
    pub share: fn(&Engine) -> Vec<InDatabase>,
    /// Before a shard is flushed: [definitions](crate::catalog::Kind::Search) that are to be loaded
    /// afterwards, if their names are gone. They tell other shards of the flush.
    pub after_flush: fn(&Engine) -> Vec<Vec<u8>>,
    /// What goes with slots to another shard, which may become the only one with any: the
    /// definitions of each database that has some.
    pub offer: fn(&Engine) -> Vec<Offer>,
    /// What that shard executes, with an offer as its argument. With whether it has slots already.
    pub take: fn(bool) -> &'static Command,
}

pub type Offer = (u16, Vec<u8>);

pub type InDatabase = (u16, Box<dyn FanOut>);

/// At most one module has such commands.
#[linkme::distributed_slice]
pub static SPREAD: [Spread];

/// A shard as this node knows it.
#[derive(Clone, Debug)]
pub struct Shard {
    pub primary: NodeId,
    /// Those that are not known to have failed.
    pub replicas: Vec<NodeId>,
    /// The primary's, for errors.
    pub address: String,
    pub slots: SlotSet,
}

/// A command for another node, or for this one.
#[derive(Clone, Debug)]
pub struct Question {
    pub to: NodeId,
    pub argv: Vec<Vec<u8>>,
    /// Becomes [`Part::note`]. It is not empty.
    pub note: Vec<u8>,
    /// It is the cluster's own: the rights of the client's user do not apply.
    pub is_internal: bool,
}

/// What has come of a [`Question`].
#[derive(Clone, Debug)]
pub enum Answer {
    Awaited,
    /// A whole reply.
    Given(Vec<u8>),
    /// None will come, for this reason. The command may have been executed.
    Lost(&'static str),
}

/// What a [`FanOut`] works with.
pub struct Progress<'a> {
    pub me: NodeId,
    /// Those with slots by their first slot, then the others.
    pub shards: &'a [Shard],
    /// In the order of the last questions.
    pub answers: &'a mut [Answer],
    /// The client has said `READONLY`.
    pub reads_replicas: bool,
    /// By the monotonic clock.
    pub now_ms: u64,
    /// For so long a client waits for a shard without a primary.
    pub patience_ms: u64,
}

/// What a [`FanOut`] needs next.
#[derive(Debug)]
pub enum Next {
    /// Answers to these questions. Earlier ones are given up.
    Ask(Vec<Question>),
    /// An answer, or this time by the monotonic clock.
    Wait(u64),
    /// Nothing: it has written its reply.
    Done,
}

/// A command under way at the node that its client has sent it to.
pub trait FanOut: Send {
    /// Goes on as far as it can. It changes no data: its parts do.
    fn advance(&mut self, engine: &mut Engine, call: &mut Call<'_>, at: Progress<'_>) -> Next;

    /// Whether a part may have changed something. Then it goes on even if its client is gone.
    fn has_written(&self) -> bool;
}

/// A command that a node executes for its shard.
#[derive(Clone)]
pub struct Part {
    pub command: &'static Command,
    /// What the asking node wants. Empty for a client's write in a cluster of one shard.
    pub note: Vec<u8>,
    /// `None` while this node serves nothing.
    pub serving: Option<Serving>,
}

impl std::fmt::Debug for Part {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a part of {}", self.command.spec.name)
    }
}

/// The slots that a node answers for at this moment.
#[derive(Clone, Debug, Default)]
pub struct Serving {
    pub is_primary: bool,
    pub owned: SlotSet,
    /// Owned slots whose keys are moved one by one, each with a node of the shard that gets them.
    pub leaving: Vec<(u16, NodeId)>,
    /// Slots of other shards whose keys come here one by one.
    pub coming: SlotSet,
}

impl Engine {
    /// Whether a database has keys in other slots than these, hidden ones included.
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

    /// The slots whose keys no client sees.
    pub fn hidden_slots(&self) -> Option<&SlotSet> {
        self.hidden.as_ref()
    }
}
