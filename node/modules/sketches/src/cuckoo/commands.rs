//! The `CF.*` commands.

use holdfast_engine::rows::{ModuleCategory, Row, key_at};
use holdfast_engine::{Call, CmdError, CmdResult, Command, CuckooConfig, DONE, Engine, EventClass};
use holdfast_resp::Proto;

use super::value::HEAD;
use super::{CLIENT_LAYERS_MAX, Cuckoo, ITERATIONS_MAX, Place};
use crate::rows::{check_chunks, check_new, int, is_applied, reply_flag};
use crate::scan;

const NOT_FOUND: CmdError = CmdError::Static("ERR not found");
const EXISTS: CmdError = CmdError::Static("ERR item exists");
const NO_MEMORY: CmdError = CmdError::Static("ERR Insufficient memory to create filter");

/// Returns the default parameters for a new filter.
fn defaults(engine: &Engine, call: &Call<'_>) -> CuckooConfig {
    let with = engine.config().cuckoo;
    match is_applied(call) {
        // Ignore local settings for replicated commands. Holdfast's effects specify all parameters,
        // and RedisBloom omits those that have its built-in defaults.
        true => CuckooConfig {
            // Items that another node accepted must fit here too.
            layers_max: usize::from(u16::MAX),
            ..CuckooConfig::default()
        },
        false => CuckooConfig {
            iterations: with.iterations.min(ITERATIONS_MAX),
            layers_max: with.layers_max.min(CLIENT_LAYERS_MAX),
            ..with
        },
    }
}

fn make(with: CuckooConfig) -> Result<Cuckoo, CmdError> {
    Cuckoo::new(
        with.capacity,
        with.bucket_size,
        with.iterations,
        with.expansion,
    )
    .ok_or(NO_MEMORY)
}

/// Propagates the `CF.RESERVE` that creates an identical filter on any node.
fn propagate_new(call: &mut Call<'_>, with: CuckooConfig) {
    let [bucket_size, iterations, expansion] =
        [with.bucket_size, with.iterations, with.expansion].map(|number| number.to_string());
    call.rewrite(&[
        b"CF.RESERVE",
        call.arg(1),
        with.capacity.to_string().as_bytes(),
        b"BUCKETSIZE",
        bucket_size.as_bytes(),
        b"MAXITERATIONS",
        iterations.as_bytes(),
        b"EXPANSION",
        expansion.as_bytes(),
    ]);
}

fn reserve(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if call.argv.len().is_multiple_of(2) {
        return Err(CmdError::wrong_arity("cf.reserve"));
    }
    let capacity = int(call.arg(2), "Bad capacity")?;
    let defaults = defaults(engine, call);
    let option = |word: &str, default: u16, none, range, (least, most)| {
        let mut pairs = call.argv[3..].as_chunks::<2>().0.iter();
        match pairs.find(|pair| pair[0].eq_ignore_ascii_case(word.as_bytes())) {
            None => Ok(default),
            Some(pair) => match int(pair[1], none)? {
                number if (least..=most).contains(&number) => Ok(number as u16),
                _ => Err(CmdError::Static(range)),
            },
        }
    };
    let iterations = option(
        "MAXITERATIONS",
        defaults.iterations,
        "Couldn't parse MAXITERATIONS",
        "MAXITERATIONS: value must be an integer between 1 and 65535, inclusive.",
        (1, 65535),
    )?;
    if iterations > ITERATIONS_MAX && !is_applied(call) {
        return Err(CmdError::Static("MAXITERATIONS: the highest value is 5000"));
    }
    let bucket_size = option(
        "BUCKETSIZE",
        defaults.bucket_size,
        "Couldn't parse BUCKETSIZE",
        "BUCKETSIZE: value must be an integer between 1 and 255, inclusive.",
        (1, 255),
    )?;
    let expansion = option(
        "EXPANSION",
        defaults.expansion,
        "Couldn't parse EXPANSION",
        "EXPANSION: value must be an integer between 0 and 32768, inclusive.",
        (0, 32768),
    )?;
    if i64::from(bucket_size) * 2 > capacity {
        return Err(CmdError::Static(
            "Capacity must be at least (BucketSize * 2)",
        ));
    }
    let key = call.arg(1);
    if engine.look::<Cuckoo>(call, key)?.is_some() {
        return Err(EXISTS);
    }
    let with = CuckooConfig {
        capacity: capacity as u64,
        bucket_size,
        iterations,
        expansion,
        ..defaults
    };
    let filter = make(with)?;
    check_new(call, &filter)?;
    engine.write_or_create(call, key, || filter)?;
    propagate_new(call, with);
    call.notify(EventClass::MODULE, "cf.reserve", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

/// Options for adding items.
#[derive(Clone, Copy)]
struct InsertOptions {
    /// The parameters for creating the filter if it does not exist.
    with: CuckooConfig,
    may_create: bool,
    /// Whether to skip items that already appear to be present.
    unique: bool,
    /// Whether the reply is an array.
    several: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Added {
    Yes,
    Exists,
    NoRoom,
}

/// Fails unless there is memory to add `items` items to a filter, which may gain a layer.
fn check_room(call: &Call<'_>, filter: &Cuckoo, items: usize) -> Result<(), CmdError> {
    let last = filter.layers.last().map_or(0, |it| it.bytes.len());
    check_chunks(
        call,
        filter,
        items,
        (last + items) * usize::from(filter.growth),
    )
}

fn insert(
    engine: &mut Engine,
    call: &mut Call<'_>,
    how: InsertOptions,
    items: &[&[u8]],
) -> CmdResult {
    let key = call.arg(1);
    let layers_max = how.with.layers_max;
    let mut is_made = false;
    let filter = match engine.write::<Cuckoo>(call, key)? {
        None if !how.may_create => return Err(NOT_FOUND),
        // A filter that is about to be created counts as having one layer.
        found if found.as_ref().map_or(1, |it| it.layers.len()) >= layers_max => {
            return Err(CmdError::Static("Maximum expansions reached"));
        }
        Some(filter) => check_room(call, filter, items.len()).map(|()| filter)?,
        None => {
            let filter = make(how.with)?;
            check_room(call, &filter, items.len())?;
            is_made = true;
            check_new(call, &filter)?;
            engine.write_or_create(call, key, || filter)?
        }
    };
    let add = |item: &&[u8]| {
        let place = Place::of(item);
        if how.unique && filter.has(place) {
            Added::Exists
        } else if filter.add(place, layers_max) {
            Added::Yes
        } else {
            Added::NoRoom
        }
    };
    let results: Vec<Added> = items.iter().map(add).collect();
    if !how.several && results == [Added::NoRoom] {
        return Err(CmdError::Static("Filter is full"));
    }
    if how.several {
        call.reply_array(results.len());
    }
    let says_flags = call.proto == Proto::Resp3 && !(how.several && how.unique);
    for result in &results {
        match result {
            _ if says_flags => reply_flag(call, *result == Added::Yes),
            Added::Yes => call.reply_int(1),
            Added::Exists => call.reply_int(0),
            Added::NoRoom => call.reply_int(-1),
        }
    }
    let added = results.iter().filter(|it| **it == Added::Yes).count();
    if added == 0 && !is_made {
        return DONE;
    }
    if is_made {
        propagate_new(call, how.with);
    }
    // Propagate only the items that were added, because a replica might accept those rejected here.
    if is_made || results.contains(&Added::NoRoom) {
        let mut words = vec![&b"CF.INSERT"[..], key, b"ITEMS"];
        let pairs = items.iter().zip(&results);
        words.extend(
            pairs
                .filter(|pair| *pair.1 == Added::Yes)
                .map(|pair| *pair.0),
        );
        call.rewrite(&words);
    }
    call.notify(EventClass::MODULE, "cf.add", key);
    call.modified(key, added.max(1) as u64);
    DONE
}

fn add_one(engine: &mut Engine, call: &mut Call<'_>, unique: bool) -> CmdResult {
    let how = InsertOptions {
        with: defaults(engine, call),
        may_create: true,
        unique,
        several: false,
    };
    insert(engine, call, how, &call.argv[2..])
}

fn add(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    add_one(engine, call, false)
}

fn add_unique(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    add_one(engine, call, true)
}

fn insert_several(engine: &mut Engine, call: &mut Call<'_>, unique: bool) -> CmdResult {
    let wrong_arity = || CmdError::wrong_arity(if unique { "cf.insertnx" } else { "cf.insert" });
    let mut how = InsertOptions {
        with: defaults(engine, call),
        may_create: true,
        unique,
        several: true,
    };
    let mut rest = &call.argv[2..];
    while let [word, behind @ ..] = rest {
        rest = behind;
        // RedisBloom checks only the first letter.
        match word.first().map(u8::to_ascii_lowercase) {
            Some(b'c') => {
                let (capacity, behind) = rest.split_first().ok_or_else(wrong_arity)?;
                rest = behind;
                let capacity = int(capacity, "Bad capacity")?;
                // Skip the check for a replicated command: the originating node may have a smaller
                // bucket size.
                if capacity < 2 * i64::from(how.with.bucket_size) && !is_applied(call) {
                    return Err(CmdError::Static(
                        "Capacity must be at least (BucketSize * 2)",
                    ));
                }
                how.with.capacity = capacity as u64;
            }
            Some(b'n') => how.may_create = false,
            Some(b'i') if !rest.is_empty() => return insert(engine, call, how, rest),
            Some(b'i') => break,
            _ => return Err(CmdError::Static("Unknown argument received")),
        }
    }
    Err(wrong_arity())
}

fn insert_all(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    insert_several(engine, call, false)
}

fn insert_unique(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    insert_several(engine, call, true)
}

/// Looks up a filter for reading. Like RedisBloom, treats a key of another type as an empty filter.
fn read<'a>(engine: &'a mut Engine, call: &mut Call<'_>) -> Option<&'a Cuckoo> {
    engine.read::<Cuckoo>(call, call.arg(1)).ok().flatten()
}

fn exists(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let filter = read(engine, call);
    let there = filter.is_some_and(|filter| filter.has(Place::of(call.arg(2))));
    reply_flag(call, there);
    DONE
}

fn exist_several(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let filter = read(engine, call);
    let items = &call.argv[2..];
    call.reply_array(items.len());
    for item in items {
        let there = filter.is_some_and(|filter| filter.has(Place::of(item)));
        reply_flag(call, there);
    }
    DONE
}

fn count(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let filter = read(engine, call);
    let count = filter.map_or(0, |filter| filter.count(Place::of(call.arg(2))));
    call.reply_int(count as i64);
    DONE
}

fn remove(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let filter = engine.write::<Cuckoo>(call, key).ok().flatten();
    let filter = filter.ok_or(CmdError::Static("Not found"))?;
    if filter.removal_compacts() {
        call.check_room(filter.compaction_bytes())?;
    }
    let found = filter.remove(Place::of(call.arg(2)));
    if found {
        call.notify(EventClass::MODULE, "cf.del", key);
        call.modified(key, 1);
    }
    reply_flag(call, found);
    DONE
}

fn compact(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let filter = engine.write::<Cuckoo>(call, key).ok().flatten();
    let filter = filter.ok_or(CmdError::Static("Cuckoo filter was not found"))?;
    call.check_room(filter.compaction_bytes())?;
    filter.compact(true);
    call.notify(EventClass::MODULE, "cf.compact", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

fn info(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let filter = engine.read::<Cuckoo>(call, call.arg(1))?;
    let filter = filter.ok_or(NOT_FOUND)?;
    let facts = [
        ("Size", filter.size() as u64),
        ("Number of buckets", filter.buckets),
        ("Number of filters", filter.layers.len() as u64),
        ("Number of items inserted", filter.items),
        ("Number of items deleted", filter.deleted),
        ("Bucket size", filter.bucket_size.into()),
        ("Expansion rate", filter.growth.into()),
        ("Max iterations", filter.iterations.into()),
    ];
    call.reply_map(facts.len());
    for (name, fact) in facts {
        call.reply_simple(name);
        call.reply_int(fact as i64);
    }
    DONE
}

fn debug(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let filter = engine.read::<Cuckoo>(call, call.arg(1))?;
    let filter = filter.ok_or(NOT_FOUND)?;
    let text = format!(
        "bktsize:{} buckets:{} items:{} deletes:{} filters:{} max_iterations:{} expansion:{}",
        filter.bucket_size,
        filter.buckets,
        filter.items,
        filter.deleted,
        filter.layers.len(),
        filter.iterations,
        filter.growth,
    );
    call.reply_bulk(text.as_bytes());
    DONE
}

fn scan_dump(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    const INVALID: &str = "Invalid position";
    let at = int(call.arg(2), INVALID)?;
    if at < 0 {
        return Err(CmdError::Static(INVALID));
    }
    let filter = engine.read::<Cuckoo>(call, call.arg(1))?;
    let filter = filter.ok_or(NOT_FOUND)?;
    call.reply_array(2);
    let layers = filter.layers.iter().map(|layer| &layer.bytes);
    match scan::find(layers, at - 1) {
        _ if filter.items == 0 => {
            call.reply_int(0);
            call.reply_null();
        }
        _ if at == 0 => {
            call.reply_int(1);
            call.reply_bulk(&filter.head());
        }
        Some((layer, from)) => scan::reply(call, layer, from, at),
        None => {
            call.reply_int(0);
            call.reply_null();
        }
    }
    DONE
}

fn load_chunk(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    const INVALID: &str = "Invalid position";
    let at = int(call.arg(2), INVALID)?;
    let (key, bytes) = (call.arg(1), call.arg(3));
    let filter = engine.write::<Cuckoo>(call, key)?;
    match (at, filter) {
        (0, _) => return Err(CmdError::Static(INVALID)),
        (1, Some(_)) => return Err(EXISTS),
        (1, None) => {
            let head = <&[u8; HEAD]>::try_from(bytes);
            let head = head.map_err(|_| CmdError::Static("Invalid header"))?;
            let filter = Cuckoo::of_head(head).filter(|filter| {
                let is_quick =
                    filter.iterations <= ITERATIONS_MAX && filter.layers.len() <= CLIENT_LAYERS_MAX;
                is_quick || is_applied(call)
            });
            let filter = filter.ok_or(CmdError::Static("Couldn't create filter!"))?;
            check_new(call, &filter)?;
            engine.write_or_create(call, key, || filter)?;
        }
        (_, None) => return Err(NOT_FOUND),
        (_, Some(filter)) => {
            // The iterator argument gives the end offset of the chunk.
            let from = at.checked_sub(bytes.len() as i64 + 1);
            let layers = filter.layers.iter_mut().map(|layer| &mut layer.bytes);
            let found = from.and_then(|from| scan::find(layers, from));
            let found = found
                .filter(|(layer, from)| !bytes.is_empty() && bytes.len() <= layer.len() - from);
            let (layer, from) = found.ok_or(CmdError::Static("Couldn't load chunk!"))?;
            layer.write(from, bytes);
        }
    }
    call.notify(EventClass::MODULE, "cf.loadchunk", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

const ONE: &str = "O(N), where N is the number of layers";
const MANY: &str = "O(N*M), where N is the number of layers and M the number of items";
const BYTES: &str = "O(N), where N is the number of bytes";

pub const COMMANDS: &[Command] = &ModuleCategory("cuckoo").commands([
    Row::write("cf.add", 3, add)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key item")
        .docs("1.0.0", ONE)
        .summary("Adds an item to a cuckoo filter, which is created if there is none."),
    Row::write("cf.addnx", 3, add_unique)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key item")
        .docs("1.0.0", ONE)
        .summary("Adds an item to a cuckoo filter unless it may be there."),
    Row::write("cf.compact", 2, compact)
        .flags("denyoom")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key")
        .docs("1.0.0", BYTES)
        .summary("Moves items of a cuckoo filter into as few layers as possible."),
    Row::read("cf.count", 3, count)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key item")
        .docs("1.0.0", ONE)
        .summary("Returns how often an item may have been added to a cuckoo filter."),
    Row::read("cf.debug", 2, debug)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Describes a cuckoo filter in one line."),
    Row::write("cf.del", 3, remove)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key item")
        .docs("1.0.0", ONE)
        .summary("Deletes an item from a cuckoo filter once."),
    Row::read("cf.exists", 3, exists)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key item")
        .docs("1.0.0", ONE)
        .summary("Determines whether an item may have been added to a cuckoo filter."),
    Row::read("cf.info", 2, info)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Returns what is known of a cuckoo filter."),
    Row::write("cf.insert", -4, insert_all)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key [CAPACITY=capacity:int] [NOCREATE] ITEMS=item...")
        .docs("1.0.0", MANY)
        .summary("Adds items to a cuckoo filter, which is created if there is none."),
    Row::write("cf.insertnx", -4, insert_unique)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key [CAPACITY=capacity:int] [NOCREATE] ITEMS=item...")
        .docs("1.0.0", MANY)
        .summary("Adds those items to a cuckoo filter that do not seem to be there."),
    Row::write("cf.loadchunk", 4, load_chunk)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key iterator:int data")
        .docs("1.0.0", BYTES)
        .summary("Restores a part of a cuckoo filter that CF.SCANDUMP has returned."),
    Row::read("cf.mexists", -3, exist_several)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key item...")
        .docs("1.0.0", MANY)
        .summary("Determines which items may have been added to a cuckoo filter."),
    Row::write("cf.reserve", -3, reserve)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args(
            "key:key capacity:int [BUCKETSIZE=bucketsize:int] [MAXITERATIONS=maxiterations:int] \
             [EXPANSION=expansion:int]",
        )
        .docs("1.0.0", "O(1)")
        .summary("Creates an empty cuckoo filter."),
    Row::read("cf.scandump", 3, scan_dump)
        .keys(&[key_at(1, "RO access")])
        .args("key:key iterator:int")
        .docs("1.0.0", BYTES)
        .summary("Returns a part of a cuckoo filter, for CF.LOADCHUNK."),
]);
