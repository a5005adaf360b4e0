//! Where a command runs, and whether it may be repeated after a failover.
//!
//! Each [row](crate::rows) states these. The engine only stores them; the executor's forwarding and
//! its proxy mode act on them.

/// Which node executes a command that a client sends to a node of a durable server. In a cluster,
/// the command's keys select the shard.
#[derive(Clone, Copy, Debug)]
pub enum Runs {
    /// The node that received it.
    Local,
    /// The primary, because the command needs the data or other state that only the primary has.
    Primary,
    /// The primary that executed the client's last write.
    LastWriter,
    /// All nodes, because the command also concerns the clients of the others.
    AllNodes,
    /// The node that received it, which replicates the change of users or directives to all nodes.
    Replicated,
    /// Like [`Runs::Replicated`] if the function accepts the arguments, and otherwise like
    /// [`Runs::Local`].
    ReplicatedIf(fn(&[&[u8]]) -> bool),
}

/// What a proxy does with a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtProxy {
    /// Executes it, because it concerns the client's connection.
    Local,
    /// Refuses it, because it concerns one particular node, which the client cannot choose.
    Refused,
    /// Forwards it to a primary: that of its keys or, without keys, that of any shard.
    Forward,
    /// Forwards it to a durable server, but refuses it for a cluster: it acts on, or describes,
    /// only the shard that executes it, and has no meaningful combination over shards.
    SingleShard,
    /// Forwards it to the primaries of all shards.
    AllShards(Merge),
    /// Forwards it as one command per slot, if its keys are in several.
    Split(Combine),
}

/// How the shards' replies to a keyless command are combined. Except with `AnySuccess`, an error
/// from any shard becomes the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    /// All shards give the same reply.
    Same,
    Sum,
    /// The smallest number.
    Min,
    Concat,
    /// The newest entries of all command logs.
    CommandLog,
    /// The newest entries of all ACL logs.
    AclLog,
    /// The first reply that is not null.
    AnyValue,
    AnySuccess,
    /// Arrays of flags, each of which is set if it is set on all shards.
    AllFlags,
    Info,
    /// One shard's reply to `SCAN`, for a range of its slots.
    Scan,
}

/// How the replies for the slots of a multi-key command are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Combine {
    /// One value for each key.
    Values,
    Sum,
    Ok,
}

/// Whether a forwarded command may be sent again, if a failover leaves it unknown whether it ran.
#[derive(Clone, Copy, Debug)]
pub enum Repeat {
    /// Yes: a second execution can neither undo another client's change nor skip data.
    Safe,
    /// Only if it did not run. It changes data, so the shard's log shows whether it did.
    Write,
    /// No: it changes data, and also something that the shard's log does not record.
    UnloggedWrite,
    /// Like [`Repeat::Write`] if the flags of the script that it runs allow writes, and otherwise
    /// like [`Repeat::Safe`].
    Script,
    /// No: it changes server state other than data, such as users or settings, so a second
    /// execution could undo another client's change or give a different reply.
    Never,
    /// No: it is a Pub/Sub command, and subscribers could receive a message twice.
    PubSub,
    /// No: it consumes a page of a cursor that the server keeps. A `SCAN` cursor has no such state,
    /// and is valid on all nodes of a shard.
    Cursor,
    /// Only if it did not run: it waits at the end of a stream, which its first execution fixes.
    StreamEnd,
    /// The question does not arise, because the command is never forwarded.
    NotForwarded,
    /// As the function decides from the arguments.
    Depends(fn(&[&[u8]]) -> Repeat),
}

impl Repeat {
    /// Returns the rule for these arguments, which is not [`Repeat::Depends`].
    #[must_use]
    pub fn resolve(self, argv: &[&[u8]]) -> Repeat {
        match self {
            Repeat::Depends(rule) => rule(argv).resolve(argv),
            rule => rule,
        }
    }
}

/// What happens to a command that does not need the primary, if it is part of a transaction that
/// does.
#[derive(Clone, Copy, Debug)]
pub enum InTransaction {
    /// It is forwarded with the transaction.
    Forwarded,
    /// It is forwarded if the nodes act as one standalone server.
    ForwardedInServer,
    /// It is split off, and executed on the client's node after the primary has executed the rest.
    Delayed,
    /// It is delayed if no command for the primary comes after it, because it would affect those.
    /// Otherwise the transaction is refused.
    DelayedIfLast,
    /// The transaction is refused, because a delay would change the result.
    Refused,
    /// As the function decides from the arguments. It must not return a forwarding rule.
    Depends(fn(&[&[u8]]) -> InTransaction),
}
