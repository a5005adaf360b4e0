//! Specifications of the consumer group commands. They are separate from their handlers only to
//! keep the files short.

use crate::spec::{Acl, CommandSpec, Flags, Group, Key, KeySpec};

pub(super) const XACK: CommandSpec = CommandSpec {
    name: "xack",
    arity: -4,
    flags: Flags::WRITE.and(Flags::FAST),
    categories: Acl::STREAM,
    keys: &[KeySpec::range(Key::RW.and(Key::UPDATE), 1, 0, 1)],
    group: Group::Stream,
    since: "5.0.0",
    complexity: "O(1)",
    summary: "Acknowledges that entries were processed.",
    args: "key:key group id...",
    ..CommandSpec::EMPTY
};

pub(super) const XACKDEL: CommandSpec = CommandSpec {
    name: "xackdel",
    arity: -6,
    flags: Flags::WRITE.and(Flags::FAST),
    categories: Acl::STREAM,
    keys: &[KeySpec::range(
        Key::RW.and(Key::UPDATE).and(Key::DELETE),
        1,
        0,
        1,
    )],
    group: Group::Stream,
    since: "8.2.0",
    complexity: "O(N)",
    summary: "Acknowledges and deletes entries.",
    args: "key:key group [(KEEPREF | DELREF | ACKED)<condition>] IDS={numids:int id...}<ids>",
    ..CommandSpec::EMPTY
};

pub(super) const XAUTOCLAIM: CommandSpec = CommandSpec {
    name: "xautoclaim",
    arity: -6,
    flags: Flags::WRITE.and(Flags::FAST),
    categories: Acl::STREAM,
    keys: &[KeySpec::range(Key::RW.and(Key::DELETE), 1, 0, 1)],
    group: Group::Stream,
    since: "6.2.0",
    complexity: "O(1)",
    summary: "Claims pending entries that have been idle for a minimum time.",
    args: "key:key group consumer min-idle-time start [COUNT=count:int] [JUSTID]",
    tips: &["nondeterministic_output"],
    ..CommandSpec::EMPTY
};

pub(super) const XCLAIM: CommandSpec = CommandSpec {
    name: "xclaim",
    arity: -6,
    flags: Flags::WRITE.and(Flags::FAST),
    categories: Acl::STREAM,
    keys: &[KeySpec::range(Key::RW.and(Key::UPDATE), 1, 0, 1)],
    group: Group::Stream,
    since: "5.0.0",
    complexity: "O(log(N))",
    summary: "Claims given pending entries from other consumers.",
    args: "key:key group consumer min-idle-time id... [IDLE=ms:int] [TIME=unix-time-milliseconds:time] [RETRYCOUNT=count:int] [FORCE] [JUSTID] [LASTID=lastid]",
    tips: &["nondeterministic_output"],
    ..CommandSpec::EMPTY
};

pub(super) const XGROUP: CommandSpec = CommandSpec {
    name: "xgroup",
    arity: -2,
    group: Group::Stream,
    since: "5.0.0",
    summary: "Manages the consumer groups of a stream.",
    ..CommandSpec::EMPTY
};

pub(super) const XGROUP_CREATE: CommandSpec = CommandSpec {
    name: "create",
    arity: -5,
    flags: Flags::WRITE.and(Flags::DENYOOM),
    categories: Acl::STREAM,
    keys: &[KeySpec::range(Key::RW.and(Key::INSERT), 2, 0, 1)],
    group: Group::Stream,
    since: "5.0.0",
    complexity: "O(1)",
    summary: "Creates a consumer group.",
    args: "key:key group (id | \"$\"<new-id>)<id-selector> [MKSTREAM] [ENTRIESREAD=entriesread:int~entries-read]",
    ..CommandSpec::EMPTY
};

pub(super) const XGROUP_CREATECONSUMER: CommandSpec = CommandSpec {
    name: "createconsumer",
    arity: 5,
    flags: Flags::WRITE.and(Flags::DENYOOM),
    categories: Acl::STREAM,
    keys: &[KeySpec::range(Key::RW.and(Key::INSERT), 2, 0, 1)],
    group: Group::Stream,
    since: "6.2.0",
    complexity: "O(1)",
    summary: "Adds a consumer to a group.",
    args: "key:key group consumer",
    ..CommandSpec::EMPTY
};

pub(super) const XGROUP_DELCONSUMER: CommandSpec = CommandSpec {
    name: "delconsumer",
    arity: 5,
    flags: Flags::WRITE,
    categories: Acl::STREAM,
    keys: &[KeySpec::range(Key::RW.and(Key::DELETE), 2, 0, 1)],
    group: Group::Stream,
    since: "5.0.0",
    complexity: "O(1)",
    summary: "Removes a consumer from a group.",
    args: "key:key group consumer",
    ..CommandSpec::EMPTY
};

pub(super) const XGROUP_DESTROY: CommandSpec = CommandSpec {
    name: "destroy",
    arity: 4,
    flags: Flags::WRITE,
    categories: Acl::STREAM,
    keys: &[KeySpec::range(Key::RW.and(Key::DELETE), 2, 0, 1)],
    group: Group::Stream,
    since: "5.0.0",
    complexity: "O(N)",
    summary: "Deletes a consumer group.",
    args: "key:key group",
    ..CommandSpec::EMPTY
};

pub(super) const XGROUP_HELP: CommandSpec = CommandSpec {
    name: "help",
    arity: 2,
    flags: Flags::LOADING.and(Flags::STALE),
    categories: Acl::STREAM,
    group: Group::Stream,
    since: "5.0.0",
    complexity: "O(1)",
    summary: "Lists the subcommands.",
    ..CommandSpec::EMPTY
};

pub(super) const XGROUP_SETID: CommandSpec = CommandSpec {
    name: "setid",
    arity: -5,
    flags: Flags::WRITE,
    categories: Acl::STREAM,
    keys: &[KeySpec::range(Key::RW.and(Key::UPDATE), 2, 0, 1)],
    group: Group::Stream,
    since: "5.0.0",
    complexity: "O(1)",
    summary: "Sets the last delivered ID of a consumer group.",
    args: "key:key group (id | \"$\"<new-id>)<id-selector> [ENTRIESREAD=entriesread:int~entries-read]",
    ..CommandSpec::EMPTY
};

pub(super) const XNACK: CommandSpec = CommandSpec {
    name: "xnack",
    arity: -7,
    flags: Flags::WRITE.and(Flags::FAST),
    categories: Acl::STREAM,
    keys: &[KeySpec::range(Key::RW.and(Key::UPDATE), 1, 0, 1)],
    group: Group::Stream,
    since: "8.8.0",
    complexity: "O(N)",
    summary: "Releases pending entries, so that other consumers can claim them at once.",
    args: "key:key group (SILENT | FAIL | FATAL)<mode> IDS={numids:int id...}<ids> [RETRYCOUNT=count:int] [FORCE]",
    ..CommandSpec::EMPTY
};

pub(super) const XPENDING: CommandSpec = CommandSpec {
    name: "xpending",
    arity: -3,
    flags: Flags::READONLY,
    categories: Acl::STREAM,
    keys: &[KeySpec::range(Key::RO.and(Key::ACCESS), 1, 0, 1)],
    group: Group::Stream,
    since: "5.0.0",
    complexity: "O(N)",
    summary: "Lists the entries that consumers have not acknowledged.",
    args: "key:key group [{[IDLE=min-idle-time:int@6.2.0] start end count:int [consumer]}<filters>]",
    tips: &["nondeterministic_output"],
    ..CommandSpec::EMPTY
};
