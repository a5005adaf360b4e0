//! `FT.SPELLCHECK`: argument parsing and reply formatting.

use holdfast_aggregate::{Args, Result, shown};
use holdfast_engine::{Call, CmdError, Engine};
use holdfast_index::Misspelled;
use holdfast_resp::Proto;

use super::options::{Options, dialect};
use crate::definitions::{Definitions, Name};
use crate::sliced;
use crate::view::{View, with_index};

/// The arguments after the query. A paused query cannot read dictionaries, so they are copied.
struct Request {
    dialect: Option<u8>,
    distance: usize,
    included: Result<Vec<Vec<u8>>>,
    excluded: Result<Vec<Vec<u8>>>,
}

/// Starts the command like [`sliced::start`]. It requires access to all indexed keys, because
/// suggestions can come from any document.
pub(crate) fn start(
    engine: &mut Engine,
    call: &mut Call<'_>,
    write: fn(&View<'_>, &mut Call<'_>, &[Misspelled]),
) -> std::result::Result<Vec<u8>, CmdError> {
    if engine.restricts_keys() {
        with_index(engine, call, call.arg(1), |view, _| view.require_all_keys())?;
    }
    let request = parse(engine, call);
    sliced::start(engine, call, move |view, call| {
        let all = misspelled(view, call, request?)?;
        write(view, call, &all);
        Ok(())
    })
}

fn parse(engine: &Engine, call: &Call<'_>) -> Result<Request> {
    let mut args = Args::new(&call.argv[3..]);
    let (mut chosen_dialect, mut distance) = (None, 1);
    let (mut included, mut excluded) = (Vec::new(), Vec::new());
    while !args.is_done() {
        if args.take("DIALECT") {
            chosen_dialect = Some(dialect(&mut args)?);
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
    Ok(Request {
        dialect: chosen_dialect,
        distance,
        included: words(engine, call, included),
        excluded: words(engine, call, excluded),
    })
}

fn misspelled(view: &View<'_>, call: &Call<'_>, request: Request) -> Result<Vec<Misspelled>> {
    let mut options = Options::default();
    options.dialect = request.dialect;
    let deadline = options.deadline(view);
    let query = options.query(view, call.arg(2))?;
    let (lists, distance) = ([request.included?, request.excluded?], request.distance);
    let [included, excluded] = lists
        .each_ref()
        .map(|it| Vec::from_iter(it.iter().map(Vec::as_slice)));
    let has_passed = || deadline.check().is_err();
    let found = (view.index).spellcheck(
        &query,
        distance,
        &included,
        &excluded,
        view.room(),
        &has_passed,
    );
    found.map_err(|it| it.0)
}

/// Returns the words of all the named dictionaries.
fn words(engine: &Engine, call: &Call<'_>, mut names: Vec<&[u8]>) -> Result<Vec<Vec<u8>>> {
    /// The memory per word of this list, and of the set that the check builds from it.
    const WORD_BYTES: usize = 192;
    names.sort_unstable();
    names.dedup();
    let (mut words, mut bytes, room) = (Vec::new(), 0, call.room() / 2);
    for name in names {
        let before = words.len();
        let listed = Definitions::of(engine, call.db).list(&Name::words(name));
        for (word, _) in listed {
            bytes += 2 * word.len() + WORD_BYTES;
            super::check_room(bytes, room)?;
            words.push(word.to_vec());
        }
        if words.len() == before {
            return Err(format!("Dict does not exist: {}", shown(name)));
        }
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
