//! The committed changes of a shard, in the form that archives and change streams use.
