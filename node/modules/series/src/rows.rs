//! The command table of the `TS.*` commands.

use holdfast_engine::boxed::{Module, TypeRow};
use holdfast_engine::spec::{Begin, Find};
use holdfast_engine::{
    Command, CommandFn, CommandSpec, Flags, Group, Key, KeySpec, register_module,
};

use crate::commands::{
    add, alter, create, createrule, decrby, del, deleterule, get, incrby, madd, refreshcluster,
};
use crate::queries::{info, mget, mrange, mrevrange, queryindex, range, revrange};
use crate::series::Series;

const GROW: Flags = Flags::WRITE.and(Flags::DENYOOM);

const READ: &[KeySpec] = &[KeySpec::range(Key::RO.and(Key::ACCESS), 1, 0, 1)];
const DESCRIBED: &[KeySpec] = &[KeySpec::range(Key::RO, 1, 0, 1)];
const CHANGED: &[KeySpec] = &[KeySpec::range(Key::RW.and(Key::UPDATE), 1, 0, 1)];
const ADDED_TO: &[KeySpec] = &[KeySpec::range(Key::RW.and(Key::INSERT), 1, 0, 1)];
const ALL_ADDED_TO: &[KeySpec] = &[KeySpec::range(Key::RW.and(Key::INSERT), 1, -1, 3)];
const TAKEN_FROM: &[KeySpec] = &[KeySpec::range(Key::RW.and(Key::DELETE), 1, 0, 1)];
const TIED: &[KeySpec] = &[KeySpec::range(Key::RW.and(Key::UPDATE), 1, 1, 1)];
/// Keys that are found through label filters.
const FOUND: &[KeySpec] = &[KeySpec::new(
    Key::RO.and(Key::ACCESS),
    Begin::Unknown,
    Find::Unknown,
)];

const fn row(
    (name, arity): (&'static str, i16),
    (flags, keys): (Flags, &'static [KeySpec]),
    args: &'static str,
    (complexity, summary): (&'static str, &'static str),
    run: CommandFn,
) -> Command {
    let spec = CommandSpec {
        name,
        arity,
        flags,
        module_category: Some("timeseries"),
        keys,
        group: Group::Module,
        since: "1.0.0",
        complexity,
        summary,
        args,
        ..CommandSpec::EMPTY
    };
    Command::new(spec, run)
}

macro_rules! settings {
    () => {
        "[RETENTION=retention-period:int] [ENCODING=(COMPRESSED | UNCOMPRESSED)<encoding>] [CHUNK_SIZE=size:int] \
         [DUPLICATE_POLICY=(BLOCK | FIRST | LAST | MIN | MAX | SUM)<policy>] "
    };
}

macro_rules! ignore_and_labels {
    () => {
        "[IGNORE={max-time-diff:int max-val-diff:double}<ignore>] [LABELS={label value}<labels>...]"
    };
}

macro_rules! range {
    () => {
        "(\"-\"<first> | from:int)<from-timestamp> (\"+\"<last> | to:int)<to-timestamp> [LATEST] \
         [FILTER_BY_TS=timestamp:int...] [FILTER_BY_VALUE={min:double max:double}<values>] "
    };
}

macro_rules! buckets {
    () => {
        "[COUNT=count:int] [{[ALIGN=align] AGGREGATION={aggregator bucket-duration:int}<buckets> \
         [BUCKETTIMESTAMP=bt] [EMPTY]}<aggregation>]"
    };
}

macro_rules! shown {
    () => {
        "[(WITHLABELS | SELECTED_LABELS=selected-label...)<shown-labels>] "
    };
}

const MRANGE: &str = concat!(
    range!(),
    shown!(),
    buckets!(),
    " FILTER=filter... [{GROUPBY=label REDUCE=reducer}<groups>]"
);

const COMMANDS: &[Command] = &[
    row(
        ("ts.add", -4),
        (GROW, ADDED_TO),
        concat!(
            "key:key (\"*\"<now> | timestamp:int)<time> value:double ",
            settings!(),
            "[ON_DUPLICATE=(BLOCK | FIRST | LAST | MIN | MAX | SUM)<policy-ovr>] ",
            ignore_and_labels!()
        ),
        (
            "O(M) when M is the amount of compaction rules or O(1) with no compaction",
            "Adds a sample to a time series, which is made if there is none.",
        ),
        add,
    ),
    row(
        ("ts.alter", -2),
        (GROW, CHANGED),
        concat!("key:key ", settings!(), ignore_and_labels!()),
        (
            "O(N) where N is the number of labels requested to update",
            "Changes the settings and labels of a time series.",
        ),
        alter,
    ),
    row(
        ("ts.create", -2),
        (GROW, ADDED_TO),
        concat!("key:key ", settings!(), ignore_and_labels!()),
        ("O(1)", "Creates an empty time series."),
        create,
    ),
    row(
        ("ts.createrule", -6),
        (GROW, TIED),
        "source-key:key dest-key:key AGGREGATION={aggregator bucket-duration:int}<buckets> [align-timestamp:int]",
        (
            "O(1)",
            "Has each bucket of a time series put into another one.",
        ),
        createrule,
    ),
    row(
        ("ts.decrby", -3),
        (GROW, ADDED_TO),
        concat!(
            "key:key subtrahend:double [TIMESTAMP=timestamp] ",
            settings!(),
            ignore_and_labels!()
        ),
        (
            "O(M) when M is the amount of compaction rules or O(1) with no compaction",
            "Decrements the value of the last sample.",
        ),
        decrby,
    ),
    row(
        ("ts.del", 4),
        (Flags::WRITE, TAKEN_FROM),
        "key:key from-timestamp to-timestamp",
        (
            "O(N) where N is the number of data points that will be removed",
            "Deletes the samples between two times.",
        ),
        del,
    ),
    row(
        ("ts.deleterule", 3),
        (Flags::WRITE, TIED),
        "source-key:key dest-key:key",
        ("O(1)", "Deletes a compaction rule."),
        deleterule,
    ),
    row(
        ("ts.get", -2),
        (Flags::READONLY, READ),
        "key:key [LATEST]",
        ("O(1)", "Returns the last sample of a time series."),
        get,
    ),
    row(
        ("ts.incrby", -3),
        (GROW, ADDED_TO),
        concat!(
            "key:key addend:double [TIMESTAMP=timestamp] ",
            settings!(),
            ignore_and_labels!()
        ),
        (
            "O(M) when M is the amount of compaction rules or O(1) with no compaction",
            "Increments the value of the last sample.",
        ),
        incrby,
    ),
    row(
        ("ts.info", -2),
        (Flags::READONLY, DESCRIBED),
        "key:key [DEBUG]",
        (
            "O(1)",
            "Returns the settings of a time series, and what it has.",
        ),
        info,
    ),
    row(
        ("ts.madd", -4),
        (GROW, ALL_ADDED_TO),
        "{key:key timestamp value:double}<sample>...",
        (
            "O(N*M) when N is the amount of series updated and M is the amount of compaction rules or O(N) with no compaction",
            "Adds samples to time series.",
        ),
        madd,
    ),
    row(
        ("ts.mget", -3),
        (Flags::READONLY, FOUND),
        concat!("[LATEST] ", shown!(), "FILTER=filter..."),
        (
            "O(n) where n is the number of time-series that match the filters",
            "Returns the last samples of all time series with some labels.",
        ),
        mget,
    ),
    row(
        ("ts.mrange", -4),
        (Flags::READONLY, FOUND),
        MRANGE,
        (
            "O(n/m+k) where n = Number of data points, m = Chunk size (data points per chunk), k = Number of data points that are in the requested ranges",
            "Returns samples of all time series with some labels.",
        ),
        mrange,
    ),
    row(
        ("ts.mrevrange", -4),
        (Flags::READONLY, FOUND),
        MRANGE,
        (
            "O(n/m+k) where n = Number of data points, m = Chunk size (data points per chunk), k = Number of data points that are in the requested ranges",
            "Returns samples of all time series with some labels, the last one first.",
        ),
        mrevrange,
    ),
    row(
        ("ts.queryindex", -2),
        (Flags::READONLY, FOUND),
        "filter...",
        (
            "O(n) where n is the number of time-series that match the filters",
            "Returns the keys of all time series with some labels.",
        ),
        queryindex,
    ),
    row(
        ("ts.range", -4),
        (Flags::READONLY, READ),
        concat!("key:key ", range!(), buckets!()),
        (
            "O(n/m+k) where n = Number of data points, m = Chunk size (data points per chunk), k = Number of data points that are in the requested range",
            "Returns samples of a time series.",
        ),
        range,
    ),
    row(
        ("ts.revrange", -4),
        (Flags::READONLY, READ),
        concat!("key:key ", range!(), buckets!()),
        (
            "O(n/m+k) where n = Number of data points, m = Chunk size (data points per chunk), k = Number of data points that are in the requested range",
            "Returns samples of a time series, the last one first.",
        ),
        revrange,
    ),
    row(
        ("timeseries.refreshcluster", 1),
        (Flags::READONLY, &[]),
        "",
        (
            "O(1)",
            "Does nothing, because Holdfast detects cluster topology changes automatically.",
        ),
        refreshcluster,
    ),
];

register_module!(Module {
    names: &[("timeseries", 11202)],
    info: None,
    types: &[TypeRow::of::<Series>()],
    commands: &[COMMANDS],
});
