/// What a node is to its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardRole {
    /// It takes the shard's writes.
    Primary,
    /// It has the primary's data, or is about to get them.
    Replica,
    /// It votes, and has no data. On the bus it is a primary without slots, in a shard of its own.
    Witness,
    /// It was removed from the shard while it was away. Its data are old.
    Removed,
}
