//! The `TDIGEST.*` commands, compatible with RedisBloom.

use holdfast_engine::rows::{ModuleCategory, Row, counted_keys, key_at};
use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine, EventClass};

use super::{COMPRESSION_MAX, Digest, MERGED_MAX};
use crate::rows::{double, int, is_applied};

const NO_KEY: CmdError = CmdError::Static("ERR T-Digest: key does not exist");
const OVERFLOW: CmdError = CmdError::Static("ERR T-Digest: overflow detected");
const WRONG_WORD: CmdError = CmdError::Static("ERR T-Digest: wrong keyword");

fn read<'a>(engine: &'a mut Engine, call: &mut Call<'_>) -> Result<&'a Digest, CmdError> {
    engine.read::<Digest>(call, call.arg(1))?.ok_or(NO_KEY)
}

fn compression(call: &Call<'_>, text: &[u8], too_large: &'static str) -> Result<f64, CmdError> {
    match int(text, "ERR T-Digest: error parsing compression parameter")? {
        ..1 => Err(CmdError::Static(
            "ERR T-Digest: compression parameter needs to be a positive integer",
        )),
        number if number > COMPRESSION_MAX && !is_applied(call) => Err(CmdError::Static(too_large)),
        number => Ok(number as f64),
    }
}

fn create(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    if engine.look::<Digest>(call, key)?.is_some() {
        return Err(CmdError::Static("ERR T-Digest: key already exists"));
    }
    let compression = match &call.argv[2..] {
        [] => 100.0,
        [word, number] if word.eq_ignore_ascii_case(b"COMPRESSION") => {
            compression(call, number, "ERR T-Digest: allocation failed")?
        }
        [_, _] => return Err(WRONG_WORD),
        _ => return Err(CmdError::wrong_arity("tdigest.create")),
    };
    engine.write_or_create(call, key, || Digest::new(compression))?;
    call.notify(EventClass::MODULE, "tdigest.create", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

fn reset(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let digest = engine.write::<Digest>(call, key)?.ok_or(NO_KEY)?;
    *digest = Digest::new(digest.compression);
    call.notify(EventClass::MODULE, "tdigest.reset", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

fn add(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let digest = engine.write::<Digest>(call, key)?.ok_or(NO_KEY)?;
    let number = |text: &&[u8]| {
        let number = double(call, text, "ERR T-Digest: error parsing val parameter")?;
        let infinite = "ERR T-Digest: val parameter needs to be a finite number";
        let number = Some(number).filter(|number| number.is_finite());
        number.ok_or(CmdError::Static(infinite))
    };
    let numbers = call.argv[2..].iter().map(number);
    let numbers: Vec<f64> = numbers.collect::<Result<_, _>>()?;
    call.check_room(3 * size_of_val(&digest.nodes[..]))?;
    digest.add(&numbers).map_err(|_| OVERFLOW)?;
    call.notify(EventClass::MODULE, "tdigest.add", key);
    call.modified(key, numbers.len() as u64);
    call.reply_ok();
    DONE
}

fn merge(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let argv = call.argv;
    let key = argv[1];
    let own = engine.look::<Digest>(call, key)?;
    let own_compression = own.map(|digest| digest.compression);
    let keys_len = match int(argv[2], "ERR T-Digest: error parsing numkeys")? {
        ..1 => Err(CmdError::Static(
            "ERR T-Digest: numkeys needs to be a positive integer",
        )),
        number => Ok(usize::try_from(number).unwrap_or(usize::MAX)),
    }?;
    let wrong_arity = || CmdError::wrong_arity("tdigest.merge");
    let (keys, mut options) = argv[3..]
        .split_at_checked(keys_len)
        .ok_or_else(wrong_arity)?;
    let (mut wanted, mut replaces) = (None, false);
    while let [word, behind @ ..] = options {
        options = behind;
        if word.eq_ignore_ascii_case(b"OVERRIDE") {
            replaces = true;
        } else if word.eq_ignore_ascii_case(b"COMPRESSION") {
            let (number, behind) = options.split_first().ok_or_else(wrong_arity)?;
            options = behind;
            let too_large = "ERR T-Digest: allocation of destination digest failed";
            wanted = Some(compression(call, number, too_large)?);
        } else {
            return Err(WRONG_WORD);
        }
    }
    for key in keys {
        engine.touch_key(call, key);
    }
    let mut sources = Vec::new();
    for key in keys {
        sources.push(engine.peek::<Digest>(call, key)?.ok_or(NO_KEY)?);
    }
    let highest = sources.iter().map(|source| source.compression);
    let highest = highest.fold(0.0, f64::max);
    let own_compression = own_compression.filter(|_| !replaces);
    let mut sum = Digest::new(wanted.or(own_compression).unwrap_or(highest));
    if !replaces && let Some(own) = engine.peek::<Digest>(call, key)? {
        sources.insert(0, own);
    }
    let nodes: usize = sources.iter().map(|source| source.nodes.len()).sum();
    if nodes > MERGED_MAX && !is_applied(call) {
        return Err(CmdError::Static(
            "ERR T-Digest: too many centroids to merge at once",
        ));
    }
    // The centroids are collected in a buffer that doubles, and then sorted.
    call.check_room(
        3 * sources
            .iter()
            .map(|it| size_of_val(&it.nodes[..]))
            .sum::<usize>(),
    )?;
    sum.add_all(&sources).map_err(|_| OVERFLOW)?;
    let compression = sum.compression;
    *engine.write_or_create(call, key, || Digest::new(compression))? = sum;
    call.notify(EventClass::MODULE, "tdigest.merge", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

fn reply_doubles(call: &mut Call<'_>, numbers: impl ExactSizeIterator<Item = f64>) -> CmdResult {
    call.reply_array(numbers.len());
    numbers.for_each(|number| call.reply_double(number));
    DONE
}

fn min(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let digest = read(engine, call)?;
    call.reply_double(if digest.size > 0 {
        digest.min
    } else {
        f64::NAN
    });
    DONE
}

fn max(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let digest = read(engine, call)?;
    call.reply_double(if digest.size > 0 {
        digest.max
    } else {
        f64::NAN
    });
    DONE
}

/// Parses the arguments after the key as numbers.
fn numbers(call: &Call<'_>, error: &'static str) -> Result<Vec<f64>, CmdError> {
    let texts = call.argv[2..].iter();
    texts.map(|text| double(call, text, error)).collect()
}

fn quantile(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let digest = read(engine, call)?;
    let shares = numbers(call, "ERR T-Digest: error parsing quantile")?;
    if shares.iter().any(|share| !(0.0..=1.0).contains(share)) {
        return Err(CmdError::Static(
            "ERR T-Digest: quantile should be in [0,1]",
        ));
    }
    reply_doubles(call, shares.iter().map(|share| digest.quantile(*share)))
}

fn cdf(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let digest = read(engine, call)?;
    let values = numbers(call, "ERR T-Digest: error parsing cdf")?;
    reply_doubles(call, values.iter().map(|value| digest.cdf_at(*value)))
}

/// Rounds to the nearest integer, with halves rounded down.
fn half_down(number: f64) -> f64 {
    let whole = number.trunc();
    whole + f64::from(number - whole > 0.5)
}

fn ranks(engine: &mut Engine, call: &mut Call<'_>, from_top: bool) -> CmdResult {
    let digest = read(engine, call)?;
    let values = numbers(call, "ERR T-Digest: error parsing value")?;
    call.reply_array(values.len());
    let size = digest.size;
    for value in values {
        let below = digest.cdf_at(value) * size as f64;
        call.reply_int(match from_top {
            _ if size == 0 => -2,
            false if value < digest.min => -1,
            false if value > digest.max => size,
            false => half_down(below) as i64,
            true if value < digest.min => size,
            true if value > digest.max => -1,
            true => (size as f64 - below.round()).round() as i64,
        });
    }
    DONE
}

fn rank(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    ranks(engine, call, false)
}

fn rank_from_top(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    ranks(engine, call, true)
}

fn values_at(engine: &mut Engine, call: &mut Call<'_>, from_top: bool) -> CmdResult {
    let digest = read(engine, call)?;
    let rank = |text: &&[u8]| match int(text, "ERR T-Digest: error parsing rank")? {
        ..0 => Err(CmdError::Static(
            "ERR T-Digest: rank needs to be non negative",
        )),
        rank => Ok(rank),
    };
    let ranks: Vec<i64> = call.argv[2..].iter().map(rank).collect::<Result<_, _>>()?;
    let size = digest.size;
    let value = |rank: &i64| match (*rank, from_top) {
        _ if size == 0 => f64::NAN,
        (0, false) => digest.min,
        (0, true) => digest.max,
        (rank, false) if rank >= size => f64::INFINITY,
        (rank, true) if rank >= size => f64::NEG_INFINITY,
        (rank, false) => digest.quantile(rank as f64 / size as f64),
        (rank, true) => digest.quantile((size - rank - 1) as f64 / size as f64),
    };
    reply_doubles(call, ranks.iter().map(value))
}

fn by_rank(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    values_at(engine, call, false)
}

fn by_rank_from_top(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    values_at(engine, call, true)
}

fn trimmed_mean(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let digest = read(engine, call)?;
    let low = "ERR T-Digest: error parsing low_cut_percentile";
    let high = "ERR T-Digest: error parsing high_cut_percentile";
    let (low, high) = (
        double(call, call.arg(2), low)?,
        double(call, call.arg(3), high)?,
    );
    if ![low, high].iter().all(|share| (0.0..=1.0).contains(share)) {
        return Err(CmdError::Static(
            "ERR T-Digest: low_cut_percentile and high_cut_percentile should be in [0,1]",
        ));
    }
    if low >= high {
        return Err(CmdError::Static(
            "ERR T-Digest: low_cut_percentile should be lower than high_cut_percentile",
        ));
    }
    call.reply_double(digest.trimmed_mean(low, high));
    DONE
}

fn info(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let digest = read(engine, call)?;
    let capacity = digest.capacity();
    let facts = [
        ("Compression", digest.compression as i64),
        ("Capacity", capacity as i64),
        ("Merged nodes", digest.nodes.len() as i64),
        ("Unmerged nodes", 0),
        ("Merged weight", digest.size),
        ("Unmerged weight", 0),
        ("Observations", digest.size),
        ("Total compressions", digest.merges as i64),
        // The memory that RedisBloom would use.
        ("Memory usage", 8 + 16 * capacity as i64),
    ];
    call.reply_map(facts.len());
    for (name, fact) in facts {
        call.reply_simple(name);
        call.reply_int(fact);
    }
    DONE
}

const MANY: &str = "O(N), where N is the number of arguments";

pub const COMMANDS: &[Command] = &ModuleCategory("tdigest").commands([
    Row::write("tdigest.add", -3, add)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key value:double...")
        .docs("1.0.0", MANY)
        .summary("Adds samples to a t-digest."),
    Row::read("tdigest.byrank", -3, by_rank)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key rank:int...")
        .docs("1.0.0", MANY)
        .summary("Estimates the samples that have these ranks."),
    Row::read("tdigest.byrevrank", -3, by_rank_from_top)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key rank:int...")
        .docs("1.0.0", MANY)
        .summary("Estimates the samples that have these ranks from the top."),
    Row::read("tdigest.cdf", -3, cdf)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key value:double...")
        .docs("1.0.0", MANY)
        .summary("Estimates the fraction of samples at or below each value."),
    Row::write("tdigest.create", -2, create)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key [COMPRESSION=compression:int]")
        .docs("1.0.0", "O(1)")
        .summary("Creates an empty t-digest."),
    Row::read("tdigest.info", 2, info)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Returns what is known of a t-digest."),
    Row::read("tdigest.max", 2, max)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Returns the highest sample."),
    Row::write("tdigest.merge", -4, merge)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update"), counted_keys(2, 1, "RO access")])
        .args(
            "destination:key numkeys:int source:key#1... [COMPRESSION=compression:int] [OVERRIDE]",
        )
        .docs("1.0.0", "O(N), where N is the number of centroids")
        .summary("Adds all samples of some t-digests to another one."),
    Row::read("tdigest.min", 2, min)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Returns the lowest sample."),
    Row::read("tdigest.quantile", -3, quantile)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key quantile:double...")
        .docs("1.0.0", MANY)
        .summary("Estimates the values below which these shares of the samples lie."),
    Row::read("tdigest.rank", -3, rank)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key value:double...")
        .docs("1.0.0", MANY)
        .summary("Estimates how many samples lie below values."),
    Row::write("tdigest.reset", 2, reset)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Removes all samples from a t-digest."),
    Row::read("tdigest.revrank", -3, rank_from_top)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key value:double...")
        .docs("1.0.0", MANY)
        .summary("Estimates how many samples lie above values."),
    Row::read("tdigest.trimmed_mean", 4, trimmed_mean)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key low_cut_quantile:double high_cut_quantile:double")
        .docs("1.0.0", "O(N), where N is the number of centroids")
        .summary("Estimates the mean of the samples between two quantiles."),
]);
