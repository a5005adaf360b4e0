//! `FT.SPELLCHECK`: argument parsing and reply formatting.

use holdfast_aggregate::{Args, Result, shown};
use holdfast_engine::Call;
use holdfast_index::Misspelled;
use holdfast_resp::Proto;

use super::options::{Options, dialect};
use crate::view::View;

pub(super) fn misspelled(view: &View<'_>, call: &Call<'_>) -> Result<Vec<Misspelled>> {
    let mut args = Args::new(&call.argv[3..]);
    let (mut options, mut distance) = (Options::default(), 1);
    let (mut included, mut excluded) = (Vec::new(), Vec::new());
    while !args.is_done() {
        if args.take("DIALECT") {
            options.dialect = Some(dialect(&mut args)?);
        } else if args.take("DISTANCE") {
            if args.is_done() {
                return Err("DISTANCE arg is given but no DISTANCE comes after".into());
            }
            let given = args.count().ok().filter(|it| (1..=4).contains(it));
            distance = given
                .ok_or("bad distance given, distance must be a natural number between 1 to 4")?;
        } else if args.take("TERMS") {
            let names = match args.rest() {
                [] | [_] => return Err("TERM arg is given but no TERM params comes after".into()),
                _ if args.take("INCLUDE") => &mut included,
                _ if args.take("EXCLUDE") => &mut excluded,
                _ => return Err("bad format, exlude/include operation was not given".into()),
            };
            names.extend(args.word().ok());
        } else {
            return Err(args.unknown("FT.SPELLCHECK"));
        }
    }
    let deadline = options.deadline(view);
    let query = options.query(view, call.arg(2))?;
    let (included, excluded) = (words(view, included)?, words(view, excluded)?);
    let has_passed = || deadline.check().is_err();
    let found = (view.index).spellcheck(&query, distance, &included, &excluded, &has_passed);
    found.map_err(|it| it.0)
}

/// Returns the words of all the named dictionaries.
fn words<'a>(view: &View<'a>, mut names: Vec<&[u8]>) -> Result<Vec<&'a [u8]>> {
    names.sort_unstable();
    names.dedup();
    let mut words = Vec::new();
    for name in names {
        let unknown = || format!("Dict does not exist: {}", shown(name));
        words.extend(view.dictionary(name).ok_or_else(unknown)?);
    }
    Ok(words)
}

pub(super) fn reply(call: &mut Call<'_>, all: &[Misspelled]) {
    if call.proto == Proto::Resp2 {
        call.reply_array(all.len());
    } else {
        call.reply_map(1);
        call.reply_simple("results");
        call.reply_map(all.len());
    }
    for misspelled in all {
        if call.proto == Proto::Resp2 {
            call.reply_array(3);
            call.reply_simple("TERM");
        }
        call.reply_bulk(&misspelled.word);
        call.reply_array(misspelled.suggestions.len());
        for (score, word) in &misspelled.suggestions {
            call.reply_map(1);
            if call.proto == Proto::Resp2 {
                call.reply_double(*score);
                call.reply_bulk(word);
            } else {
                call.reply_bulk(word);
                call.reply_double(*score);
            }
        }
    }
}
