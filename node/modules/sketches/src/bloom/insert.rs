//! Commands that create Bloom filters and add items to them.

use std::str::FromStr;

use holdfast_engine::{Call, CmdError, CmdResult, DONE, Engine, EventClass};
use holdfast_resp::Proto;

use super::{FIXED_SEED, Filter, Form, Refusal, Valkey};
use crate::rows::{as_redis, check_chunks, check_new, is_applied, reply_flag};

/// The parameters for creating the filter if it does not exist.
struct Plan {
    capacity: u64,
    error: f64,
    tightening: f64,
    /// The capacity ratio between consecutive layers, or 0 for a non-scaling filter.
    growth: u32,
    seed: Option<[u8; 32]>,
    may_create: bool,
}

impl Plan {
    fn new(engine: &Engine, call: &Call<'_>) -> Plan {
        // Ignore local settings for replicated commands. Holdfast's effects specify all parameters,
        // and RedisBloom omits those that have its built-in defaults.
        let defaults = match is_applied(call) {
            true => Default::default(),
            false => engine.config().bloom,
        };
        Plan {
            capacity: defaults.capacity,
            error: defaults.error,
            tightening: defaults.tightening,
            growth: defaults.expansion,
            seed: None,
            may_create: true,
        }
    }

    fn make(&self, engine: &Engine, call: &mut Call<'_>) -> Result<Filter, CmdError> {
        let filter = match self.seed {
            None if as_redis(engine) || is_applied(call) => {
                let growth = Some(self.growth).filter(|growth| *growth > 0);
                Filter::redis(self.capacity, self.error, growth)
            }
            // valkey-bloom cannot load such a filter.
            _ if self.error <= f64::MIN_POSITIVE && !is_applied(call) => Err(Refusal::NoError),
            seed => {
                let with = Valkey {
                    seed: seed.unwrap_or_else(|| new_seed(engine, call)),
                    error: self.error,
                    tightening: self.tightening,
                    expansion: self.growth,
                };
                Filter::valkey(with, self.capacity, bytes_max(engine, call))
            }
        };
        filter.map_err(|refusal| CmdError::Static(text_of(engine, refusal)))
    }

    /// Builds the command that creates an identical filter on any node and adds `items`.
    fn effect(&self, form: &Form, key: &[u8], items: &[&[u8]]) -> Vec<Vec<u8>> {
        let (capacity, error) = (self.capacity.to_string(), self.error.to_string());
        // RedisBloom's `BF.INSERT` requires at least one item.
        let is_reserve = items.is_empty() && matches!(form, Form::Redis { .. });
        let mut words: Vec<Vec<u8>> = match is_reserve {
            true => vec![
                "BF.RESERVE".into(),
                key.into(),
                error.as_str().into(),
                capacity.as_str().into(),
            ],
            false => vec!["BF.INSERT".into(), key.into()],
        };
        let mut say = |word: &str, value: &[u8]| {
            words.push(word.into());
            words.push(value.into());
        };
        if !is_reserve {
            say("CAPACITY", capacity.as_bytes());
            say("ERROR", error.as_bytes());
        }
        if let Form::Valkey(with) = form {
            say("TIGHTENING", with.tightening.to_string().as_bytes());
            say("SEED", &with.seed);
        }
        match self.growth {
            0 => words.push("NONSCALING".into()),
            growth => say("EXPANSION", growth.to_string().as_bytes()),
        }
        if !items.is_empty() {
            words.push("ITEMS".into());
            words.extend(items.iter().map(|item| item.to_vec()));
        }
        words
    }
}

fn new_seed(engine: &Engine, call: &mut Call<'_>) -> [u8; 32] {
    if !engine.config().bloom.random_seed {
        return FIXED_SEED;
    }
    let mut seed = [0; 32];
    for bytes in seed.as_chunks_mut::<8>().0 {
        *bytes = call.rng.next_u64().to_le_bytes();
    }
    seed
}

/// Returns the memory limit for a valkey-bloom filter. Replicated commands are exempt.
fn bytes_max(engine: &Engine, call: &Call<'_>) -> usize {
    match is_applied(call) {
        true => usize::MAX,
        false => engine.config().bloom.bytes_max,
    }
}

fn text_of(engine: &Engine, refusal: Refusal) -> &'static str {
    match (refusal, as_redis(engine)) {
        (Refusal::Full, _) => "ERR non scaling filter is full",
        (Refusal::TooLarge, true) => "ERR Insufficient memory to create filter",
        (_, true) => "ERR problem inserting into filter",
        (Refusal::TooLarge, false) => "ERR operation exceeds bloom object memory limit",
        (Refusal::NoError, false) => "ERR false positive degrades to 0 on scale out",
        (Refusal::Capacity, false) => "ERR bad capacity",
        (Refusal::Layers, false) => "ERR bloom object reached max number of filters",
    }
}

fn propagate(call: &mut Call<'_>, words: &[Vec<u8>]) {
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    call.rewrite(&words);
}

/// Fails unless there is memory to add `items` items to a filter.
fn check_room(call: &Call<'_>, filter: &Filter, items: usize) -> Result<(), CmdError> {
    let last = filter.layers.last().expect("a filter has a layer");
    let grows = last.items.saturating_add(items as u64) > last.capacity;
    let growth = filter.growth().filter(|_| grows).unwrap_or(0) as usize;
    let added = (last.bytes.len() + items).saturating_mul(2 * growth);
    check_chunks(call, filter, items * (last.hashes as usize + 1), added)
}

/// Adds items to a filter, creating it if needed. The reply is an array if `several` is set.
fn insert(
    engine: &mut Engine,
    call: &mut Call<'_>,
    plan: &Plan,
    items: &[&[u8]],
    several: bool,
) -> CmdResult {
    let key = call.arg(1);
    let says_flags = as_redis(engine) && call.proto == Proto::Resp3;
    let bytes_max = bytes_max(engine, call);
    let mut made = None;
    let filter = match engine.write::<Filter>(call, key)? {
        Some(filter) => check_room(call, filter, items.len()).map(|()| filter)?,
        None if !plan.may_create => return Err(CmdError::Static("ERR not found")),
        None => {
            let filter = plan.make(engine, call)?;
            check_room(call, &filter, items.len())?;
            made = Some(filter.form.clone());
            check_new(call, &filter)?;
            engine.write_or_create(call, key, || filter)?
        }
    };
    let mut answers = Vec::with_capacity(if several { items.len() } else { 0 });
    let (mut added, mut refusal) = (0, None);
    for item in items {
        match filter.add(item, bytes_max) {
            Ok(is_new) => {
                added += u64::from(is_new);
                if several {
                    answers.push(is_new);
                }
            }
            Err(why) => {
                refusal = Some(why);
                break;
            }
        }
    }
    let error = refusal.map(|refusal| text_of(engine, refusal));
    let answer = |call: &mut Call<'_>, is_new: bool| match says_flags {
        true => reply_flag(call, is_new),
        false => call.reply_int(is_new.into()),
    };
    if several {
        call.reply_array(answers.len() + usize::from(error.is_some()));
        answers.iter().for_each(|is_new| answer(call, *is_new));
        if let Some(error) = error {
            call.reply.error(error.as_bytes());
        }
    } else if let Some(error) = error {
        return Err(CmdError::Static(error));
    } else {
        answer(call, added > 0);
    }
    if added == 0 && made.is_none() {
        return DONE;
    }
    // Do not propagate items that were rejected here, because a replica might accept them.
    let tried = if error.is_some() {
        &items[..answers.len()]
    } else {
        items
    };
    if let Some(form) = &made {
        propagate(call, &plan.effect(form, key, tried));
    } else if error.is_some() || call.argv.len() != items.len() + 2 {
        call.rewrite(&[&[&b"BF.MADD"[..], key][..], tried].concat());
    }
    if added > 0 {
        call.notify(EventClass::GENERIC, "bloom.add", key);
    }
    if made.is_some() {
        call.notify(EventClass::GENERIC, "bloom.reserve", key);
    }
    call.modified(key, added.max(1));
    DONE
}

pub fn add(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let plan = Plan::new(engine, call);
    insert(engine, call, &plan, &call.argv[2..], false)
}

pub fn add_several(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let plan = Plan::new(engine, call);
    insert(engine, call, &plan, &call.argv[2..], true)
}

/// Error messages for unparsable or out-of-range numeric arguments.
struct Texts {
    error: &'static str,
    error_range: &'static str,
    capacity: &'static str,
    capacity_zero: &'static str,
    capacity_negative: &'static str,
    expansion: &'static str,
    expansion_zero: &'static str,
}

const VALKEY: Texts = Texts {
    error: "ERR bad error rate",
    error_range: "ERR (0 < error rate range < 1)",
    capacity: "ERR bad capacity",
    capacity_zero: "ERR (capacity should be larger than 0)",
    capacity_negative: "ERR bad capacity",
    expansion: "ERR bad expansion",
    expansion_zero: "ERR bad expansion",
};

/// RedisBloom's messages for `BF.RESERVE`.
const REDIS: Texts = Texts {
    capacity_negative: VALKEY.capacity_zero,
    expansion_zero: "ERR expansion should be greater or equal to 1",
    ..VALKEY
};

const REDIS_INSERT: Texts = Texts {
    error: "Bad error rate",
    error_range: "Bad argument received",
    capacity: "Bad capacity",
    capacity_zero: "Bad argument received",
    capacity_negative: "Bad argument received",
    expansion: "Bad expansion",
    expansion_zero: "Bad argument received",
};

fn parse<T: FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Parses a number strictly between 0 and 1.
fn share(text: &[u8], [none, range]: [&'static str; 2]) -> Result<f64, CmdError> {
    match parse(text) {
        Some(number) if number > 0.0 && number < 1.0 => Ok(number),
        Some(_) => Err(CmdError::Static(range)),
        None => Err(CmdError::Static(none)),
    }
}

impl Texts {
    fn error(&self, text: &[u8]) -> Result<f64, CmdError> {
        share(text, [self.error, self.error_range])
    }

    fn capacity(&self, text: &[u8]) -> Result<u64, CmdError> {
        match parse::<i64>(text) {
            Some(number @ 1..) => Ok(number as u64),
            Some(0) => Err(CmdError::Static(self.capacity_zero)),
            Some(_) => Err(CmdError::Static(self.capacity_negative)),
            None => Err(CmdError::Static(self.capacity)),
        }
    }

    fn expansion(&self, text: &[u8]) -> Result<u32, CmdError> {
        match parse::<i64>(text) {
            Some(..1) => Err(CmdError::Static(self.expansion_zero)),
            number => {
                let number = number.and_then(|number| u32::try_from(number).ok());
                number.ok_or(CmdError::Static(self.expansion))
            }
        }
    }
}

pub fn reserve(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let takes_redis = as_redis(engine) || is_applied(call);
    let texts = if takes_redis { REDIS } else { VALKEY };
    let options = &call.argv[4..];
    if options.len() > if takes_redis { 3 } else { 2 } {
        return Err(CmdError::wrong_arity("bf.reserve"));
    }
    let mut plan = Plan::new(engine, call);
    plan.error = texts.error(call.arg(2))?;
    plan.capacity = texts.capacity(call.arg(3))?;
    let place = |word: &[u8]| options.iter().position(|it| it.eq_ignore_ascii_case(word));
    match (place(b"NONSCALING"), place(b"EXPANSION"), options) {
        (None, None, []) => {}
        (Some(_), None, [_]) => plan.growth = 0,
        (None, Some(0), [_, by]) => plan.growth = texts.expansion(by)?,
        _ if !takes_redis => return Err(CmdError::Static("ERROR")),
        (None, None, _) => {}
        (Some(_), None, _) => plan.growth = 0,
        (scaling, Some(at), _) => {
            let by = options.get(at + 1);
            let by = by.ok_or(CmdError::Static("ERR no expansion"))?;
            if scaling.is_some() {
                return Err(CmdError::Static("Nonscaling filters cannot expand"));
            }
            plan.growth = texts.expansion(by)?;
        }
    }
    let key = call.arg(1);
    if engine.look::<Filter>(call, key)?.is_some() {
        return Err(CmdError::Static("ERR item exists"));
    }
    let filter = plan.make(engine, call)?;
    check_new(call, &filter)?;
    propagate(call, &plan.effect(&filter.form, key, &[]));
    engine.write_or_create(call, key, || filter)?;
    call.notify(EventClass::GENERIC, "bloom.reserve", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    Error,
    Capacity,
    Expansion,
    NonScaling,
    NoCreate,
    Items,
    Tightening,
    Seed,
    ScaleTo,
}

impl Choice {
    /// Maps an argument to a `BF.INSERT` option.
    fn of(word: &[u8], for_redis: bool, for_valkey: bool) -> Option<Choice> {
        let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        let letter = |at: usize| word.get(at).map(u8::to_ascii_lowercase);
        Some(match (letter(0), letter(1), letter(2)) {
            _ if for_valkey && is("TIGHTENING") => Choice::Tightening,
            _ if for_valkey && is("SEED") => Choice::Seed,
            _ if for_valkey && is("VALIDATESCALETO") => Choice::ScaleTo,
            _ if is("ERROR") => Choice::Error,
            _ if is("CAPACITY") => Choice::Capacity,
            _ if is("EXPANSION") => Choice::Expansion,
            _ if is("NONSCALING") => Choice::NonScaling,
            _ if is("NOCREATE") => Choice::NoCreate,
            _ if is("ITEMS") => Choice::Items,
            _ if !for_redis => return None,
            // RedisBloom identifies options by only these letters.
            (Some(b'e'), Some(b'r'), _) => Choice::Error,
            (Some(b'e'), ..) => Choice::Expansion,
            (Some(b'c'), ..) => Choice::Capacity,
            (Some(b'n'), _, Some(b'c')) => Choice::NoCreate,
            (Some(b'n'), ..) => Choice::NonScaling,
            (Some(b'i'), ..) => Choice::Items,
            _ => return None,
        })
    }
}

pub fn insert_with_options(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (is_redis, applies) = (as_redis(engine), is_applied(call));
    let texts = if is_redis { REDIS_INSERT } else { VALKEY };
    let argv = call.argv;
    let mut plan = Plan::new(engine, call);
    let mut scale_to = None;
    let mut items: Option<&[&[u8]]> = None;
    let mut rest = &argv[2..];
    while let [word, behind @ ..] = rest {
        rest = behind;
        let choice = Choice::of(word, is_redis || applies, !is_redis || applies);
        let choice = choice.ok_or(CmdError::Static(match is_redis {
            true => "Unknown argument received",
            false => "ERR unknown argument received",
        }))?;
        let value = match choice {
            Choice::NonScaling => {
                plan.growth = 0;
                continue;
            }
            Choice::NoCreate => {
                plan.may_create = false;
                continue;
            }
            Choice::Items => {
                items = Some(rest);
                break;
            }
            _ => {
                let (value, behind) = rest
                    .split_first()
                    .ok_or_else(|| CmdError::wrong_arity("bf.insert"))?;
                rest = behind;
                value
            }
        };
        match choice {
            Choice::Error => plan.error = texts.error(value)?,
            Choice::Capacity => plan.capacity = texts.capacity(value)?,
            Choice::Expansion => plan.growth = texts.expansion(value)?,
            Choice::Tightening => {
                let texts = [
                    "ERR bad tightening ratio",
                    "ERR (0 < tightening ratio range < 1)",
                ];
                plan.tightening = share(value, texts)?;
            }
            Choice::Seed => {
                let seed = <[u8; 32]>::try_from(*value);
                plan.seed = Some(seed.map_err(|_| CmdError::Static("ERR invalid seed"))?);
            }
            _ => scale_to = Some(texts.capacity(value)?),
        }
    }
    let needs_items = is_redis && !applies;
    if items.map_or(needs_items, <[_]>::is_empty) {
        return Err(CmdError::wrong_arity("bf.insert"));
    }
    if let Some(wanted) = scale_to.filter(|_| !applies) {
        check_scaling(&plan, engine.config().bloom.bytes_max, wanted)?;
    }
    insert(engine, call, &plan, items.unwrap_or_default(), true)
}

/// Implements `VALIDATESCALETO`: checks that the filter can grow to `wanted` items.
fn check_scaling(plan: &Plan, bytes_max: usize, wanted: u64) -> Result<(), CmdError> {
    if plan.growth == 0 {
        return Err(CmdError::Static(
            "ERR cannot use NONSCALING and VALIDATESCALETO options together",
        ));
    }
    let with = Valkey {
        seed: FIXED_SEED,
        error: plan.error,
        tightening: plan.tightening,
        expansion: plan.growth,
    };
    let reached = with.capacity_within(plan.capacity, bytes_max, Some(wanted));
    reached.map(drop).map_err(|refusal| {
        CmdError::Static(match refusal {
            Refusal::NoError => {
                "ERR provided VALIDATESCALETO causes false positive to degrade to 0"
            }
            Refusal::Capacity => "ERR bad capacity",
            _ => "ERR provided VALIDATESCALETO causes bloom object to exceed memory limit",
        })
    })
}
