//! The command table of the `TS.*` commands.

use holdfast_engine::boxed::{Module, TypeRow};
use holdfast_engine::policy::{AtProxy, Merge};
use holdfast_engine::rows::{ModuleCategory, Row, key_at, key_range, unknown_keys};
use holdfast_engine::{Command, KeySpec, register_module};

use crate::commands::{
    add, alter, create, createrule, decrby, del, deleterule, get, incrby, madd, refreshcluster,
};
use crate::queries::{info, mget, mrange, mrevrange, queryindex, range, revrange};
use crate::series::Series;
use crate::shards;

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
    " [EXCLUDEEMPTY] FILTER=filter... [{GROUPBY=label REDUCE=reducer}<groups>]"
);

/// Keys that are found through label filters.
const FILTERED: &[KeySpec] = &[unknown_keys("RO access")];

const PER_RULE: &str = "O(M) when M is the amount of compaction rules or O(1) with no compaction";
const PER_MATCH: &str = "O(n) where n is the number of time-series that match the filters";
const PER_RANGE: &str = "O(n/m+k) where n = Number of data points, m = Chunk size (data points \
     per chunk), k = Number of data points that are in the requested range";
const PER_RANGES: &str = "O(n/m+k) where n = Number of data points, m = Chunk size (data points \
     per chunk), k = Number of data points that are in the requested ranges";

const COMMANDS: &[Command] = &ModuleCategory("timeseries").commands([
    Row::write("ts.add", -4, add)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args(concat!(
            "key:key (\"*\"<now> | timestamp:int)<time> value:double ",
            settings!(),
            "[ON_DUPLICATE=(BLOCK | FIRST | LAST | MIN | MAX | SUM)<policy-ovr>] ",
            ignore_and_labels!()
        ))
        .docs("1.0.0", PER_RULE)
        .summary("Adds a sample to a time series, which is made if there is none."),
    Row::write("ts.alter", -2, alter)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update")])
        .args(concat!("key:key ", settings!(), ignore_and_labels!()))
        .docs(
            "1.0.0",
            "O(N) where N is the number of labels requested to update",
        )
        .summary("Changes the settings and labels of a time series."),
    Row::write("ts.create", -2, create)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args(concat!("key:key ", settings!(), ignore_and_labels!()))
        .docs("1.0.0", "O(1)")
        .summary("Creates an empty time series."),
    Row::write("ts.createrule", -6, createrule)
        .flags("denyoom follows_links")
        .keys(&[key_range(1, 1, 1, "RW update")])
        .args(
            "source-key:key dest-key:key AGGREGATION={aggregator bucket-duration:int}<buckets> \
             [align-timestamp:int]",
        )
        .docs("1.0.0", "O(1)")
        .summary("Has each bucket of a time series put into another one."),
    Row::write("ts.decrby", -3, decrby)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args(concat!(
            "key:key subtrahend:double [TIMESTAMP=timestamp] ",
            settings!(),
            ignore_and_labels!()
        ))
        .docs("1.0.0", PER_RULE)
        .summary("Decrements the value of the last sample."),
    Row::write("ts.del", 4, del)
        .keys(&[key_at(1, "RW delete")])
        .args("key:key from-timestamp to-timestamp")
        .docs(
            "1.0.0",
            "O(N) where N is the number of data points that will be removed",
        )
        .summary("Deletes the samples between two times."),
    Row::write("ts.deleterule", 3, deleterule)
        .flags("follows_links")
        .keys(&[key_range(1, 1, 1, "RW update")])
        .args("source-key:key dest-key:key")
        .docs("1.0.0", "O(1)")
        .summary("Deletes a compaction rule."),
    Row::read("ts.get", -2, get)
        .keys(&[key_at(1, "RO access")])
        .args("key:key [LATEST]")
        .docs("1.0.0", "O(1)")
        .summary("Returns the last sample of a time series."),
    Row::write("ts.incrby", -3, incrby)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args(concat!(
            "key:key addend:double [TIMESTAMP=timestamp] ",
            settings!(),
            ignore_and_labels!()
        ))
        .docs("1.0.0", PER_RULE)
        .summary("Increments the value of the last sample."),
    Row::read("ts.info", -2, info)
        .keys(&[key_at(1, "RO")])
        .args("key:key [DEBUG]")
        .docs("1.0.0", "O(1)")
        .summary("Returns the settings of a time series, and what it has."),
    Row::write("ts.madd", -4, madd)
        .flags("denyoom independent_keys")
        .keys(&[key_range(1, -1, 3, "RW insert")])
        .args("{key:key timestamp value:double}<sample>...")
        .docs(
            "1.0.0",
            "O(N*M) when N is the amount of series updated and M is the amount of \
             compaction rules or O(N) with no compaction",
        )
        .summary("Adds samples to time series."),
    Row::read("ts.mget", -3, mget)
        .module_data(&shards::SERIES)
        .at_proxy(AtProxy::AllShards(Merge::Concat))
        .keys(FILTERED)
        .args(concat!("[LATEST] ", shown!(), "FILTER=filter..."))
        .docs("1.0.0", PER_MATCH)
        .summary("Returns the last samples of all time series with some labels."),
    Row::read("ts.mrange", -4, mrange)
        .module_data(&shards::RANGES)
        .at_proxy(AtProxy::AllShards(Merge::Concat))
        .keys(FILTERED)
        .args(MRANGE)
        .docs("1.0.0", PER_RANGES)
        .summary("Returns samples of all time series with some labels."),
    Row::read("ts.mrevrange", -4, mrevrange)
        .module_data(&shards::RANGES)
        .at_proxy(AtProxy::AllShards(Merge::Concat))
        .keys(FILTERED)
        .args(MRANGE)
        .docs("1.0.0", PER_RANGES)
        .summary("Returns samples of all time series with some labels, the last one first."),
    Row::read("ts.queryindex", -2, queryindex)
        .module_data(&shards::KEYS)
        .at_proxy(AtProxy::AllShards(Merge::Concat))
        .keys(FILTERED)
        .args("filter...")
        .docs("1.0.0", PER_MATCH)
        .summary("Returns the keys of all time series with some labels."),
    Row::read("ts.range", -4, range)
        .keys(&[key_at(1, "RO access")])
        .args(concat!("key:key ", range!(), buckets!()))
        .docs("1.0.0", PER_RANGE)
        .summary("Returns samples of a time series."),
    Row::read("ts.revrange", -4, revrange)
        .keys(&[key_at(1, "RO access")])
        .args(concat!("key:key ", range!(), buckets!()))
        .docs("1.0.0", PER_RANGE)
        .summary("Returns samples of a time series, the last one first."),
    Row::read("timeseries.refreshcluster", 1, refreshcluster)
        .docs("1.0.0", "O(1)")
        .summary("Does nothing, because Holdfast detects cluster topology changes automatically."),
]);

register_module!(Module {
    names: &[("timeseries", 11202)],
    info: None,
    cache_bytes: None,
    types: &[TypeRow::of::<Series>()],
    commands: &[COMMANDS],
});
