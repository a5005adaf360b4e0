//! `FT.SUG*`: autocomplete dictionaries. They are ordinary keys and are independent of indexes.

mod complete;
mod list;

use crate::rows::SEARCH;
use holdfast_aggregate::{Args, shown};
use holdfast_engine::rows::{Row, key_at};
use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine, EventClass};

pub(crate) use list::Suggestions;

const TEXT_CHARS_MAX: usize = 255;
const PREFIX_CHARS_MAX: usize = 99;
const PREFIX_BYTES_MAX: usize = 199;

/// Counts characters. An invalid sequence counts as one.
fn chars(text: &[u8]) -> usize {
    let chunks = text.utf8_chunks();
    chunks
        .map(|it| it.valid().chars().count() + it.invalid().len().min(1))
        .sum()
}

fn sugadd(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, text) = (call.arg(1), call.arg(2));
    let (mut increments, mut payload) = (false, &[][..]);
    let mut args = Args::new(&call.argv[4..]);
    while let Some(word) = args.rest().first() {
        if args.take("INCR") {
            increments = true;
        } else if args.take("PAYLOAD") {
            let invalid =
                |it: holdfast_aggregate::ArgError| format!("Invalid payload: {}", it.text());
            payload = args.word().map_err(|it| CmdError::text(invalid(it)))?;
        } else {
            let word = shown(word);
            return Err(CmdError::text(format!("Unknown argument `{word}`")));
        }
    }
    let list = engine.look::<Suggestions>(call, key)?;
    let invalid = CmdError::Static("ERR invalid score");
    let given = call.float(call.arg(3)).ok_or(invalid.clone())? as f32;
    if chars(text) > TEXT_CHARS_MAX {
        return Err(CmdError::Static("ERR suggestion is too long"));
    }
    // Like RediSearch, ignore a zero score or an empty string.
    if given == 0.0 || text.is_empty() {
        call.reply_len(list.map_or(0, Suggestions::len));
        return DONE;
    }
    let old = list.filter(|_| increments).and_then(|it| it.get(text));
    let score = old.map_or(0.0, |it| it.score) + given;
    if score.is_nan() {
        return Err(invalid);
    }
    let list = engine.write_or_create(call, key, Suggestions::default)?;
    list.put(text, score, payload);
    call.reply_len(list.len());
    call.notify(EventClass::MODULE, "ft.sugadd", key);
    call.modified(key, 1);
    DONE
}

fn sugdel(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, text) = (call.arg(1), call.arg(2));
    let list = engine.write::<Suggestions>(call, key)?;
    let removed = list.is_some_and(|it| it.remove(text));
    if removed {
        call.notify(EventClass::MODULE, "ft.sugdel", key);
        call.modified(key, 1);
    }
    call.reply_int(removed.into());
    DONE
}

fn suglen(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let list = engine.read::<Suggestions>(call, call.arg(1))?;
    call.reply_len(list.map_or(0, Suggestions::len));
    DONE
}

#[derive(Default)]
struct GetOptions {
    count: Option<usize>,
    fuzzy: bool,
    trim: bool,
    scores: bool,
    payloads: bool,
}

fn get_options(mut args: Args<'_>) -> Result<GetOptions, String> {
    let mut options = GetOptions::default();
    while let Some(word) = args.rest().first() {
        if args.take("MAX") {
            options.count = Some(
                args.positive()
                    .map_err(|it| format!("MAX: {}", it.text()))?,
            );
        } else if args.take("FUZZY") {
            options.fuzzy = true;
        } else if args.take("TRIM") {
            options.trim = true;
        } else if args.take("WITHSCORES") {
            options.scores = true;
        } else if args.take("WITHPAYLOADS") {
            options.payloads = true;
        } else if !args.take("OPTIMIZE") {
            return Err(format!("Unrecognized argument: {}", shown(word)));
        }
    }
    Ok(options)
}

fn sugget(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let prefix = call.arg(2);
    if prefix.len() > PREFIX_BYTES_MAX || chars(prefix) > PREFIX_CHARS_MAX {
        return Err(CmdError::Static("Invalid query length"));
    }
    let options = get_options(Args::new(&call.argv[3..])).map_err(CmdError::text)?;
    let Some(list) = engine.read::<Suggestions>(call, call.arg(1))? else {
        call.reply_null();
        return DONE;
    };
    const RESULT_BYTES: usize = 64;
    let count = options.count.unwrap_or(5);
    call.check_room(count.min(list.len()) * RESULT_BYTES)?;
    let mut found = complete::complete(list, prefix, options.fuzzy, count);
    if let Some(&(best, _)) = found.first().filter(|it| options.trim && it.0 > 0.0) {
        found.retain(|it| it.0 >= best / 10.0);
    }
    let parts = 1 + usize::from(options.scores) + usize::from(options.payloads);
    call.reply_array(found.len() * parts);
    for (score, entry) in found {
        call.reply_bulk(&entry.text);
        if options.scores {
            call.reply_double(score.into());
        }
        match &*entry.payload {
            _ if !options.payloads => {}
            [] => call.reply_null(),
            payload => call.reply_bulk(payload),
        }
    }
    DONE
}

pub(crate) const COMMANDS: &[Command] = &SEARCH.commands([
    Row::write("ft.sugadd", -4, sugadd)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update")])
        .args("key:key string score:double [INCR] [PAYLOAD=payload]")
        .docs("1.0.0", "O(log(N))")
        .summary("Adds a suggestion to a dictionary."),
    Row::write("ft.sugdel", 3, sugdel)
        .keys(&[key_at(1, "RW delete")])
        .args("key:key string")
        .docs("1.0.0", "O(log(N))")
        .summary("Deletes a suggestion from a dictionary."),
    Row::read("ft.sugget", -3, sugget)
        .keys(&[key_at(1, "RO access")])
        .args("key:key prefix [FUZZY] [WITHSCORES] [WITHPAYLOADS] [TRIM] [MAX=max:int]")
        .docs(
            "1.0.0",
            "O(log(N)+M) where M is the number of suggestions with the prefix",
        )
        .summary("Returns the best suggestions for a prefix."),
    Row::read("ft.suglen", 2, suglen)
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Returns the number of suggestions in a dictionary."),
]);
