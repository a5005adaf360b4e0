//! `FT.SEARCH`, `FT.EXPLAIN`, `FT.PROFILE` and `FT.SPELLCHECK`, and the query code shared with
//! `FT.AGGREGATE`.

mod markup;
pub(crate) mod options;
pub(crate) mod parts;
pub(crate) mod profile;
pub(crate) mod reader;
pub(crate) mod reply;
mod request;
mod search;
pub(crate) mod spellcheck;
mod trees;

use holdfast_aggregate::{Args, Result, shown};
use holdfast_engine::rows::Row;
use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine};
use holdfast_index::{Query, Schema};

use crate::aggregate;
use crate::rows::{Class, READS_DOCUMENTS, Role, SEARCH};
use crate::sliced;
use crate::view::{View, with_index};
use profile::Profile;
use request::Request;

/// Memory limit for one query, applied separately to its rows and to its reply.
pub(crate) const QUERY_BYTES_MAX: usize = 1 << 30;

/// Returns the size up to which a query's rows, and its reply, may grow. Both are in buffers that
/// double, and the reply is copied to the client's output.
pub(crate) fn bytes_allowed(engine: &Engine, call: &Call<'_>) -> usize {
    engine.config().reply_bytes_max.min(call.room() / 6)
}

/// Like [`bytes_allowed`], but shrinks if other queries take memory meanwhile.
pub(crate) fn reply_bytes_max(view: &View<'_>) -> usize {
    view.reply_bytes_max
        .min(QUERY_BYTES_MAX)
        .min(view.room() / 4)
}

/// Fails unless `bytes` fit into `room`, which comes from [`View::room`].
pub(crate) fn check_room(bytes: usize, room: usize) -> Result<()> {
    match bytes <= room {
        true => Ok(()),
        false => Err(holdfast_json::Fault::NoMemory.text().to_string()),
    }
}

/// Runs a command on the index named by its first argument.
fn on_index(
    engine: &mut Engine,
    call: &mut Call<'_>,
    run: impl FnOnce(&mut View<'_>, &mut Call<'_>) -> Result<()>,
) -> CmdResult {
    with_index(engine, call, call.arg(1), |view, call| {
        run(view, call).map_err(CmdError::text)?;
        DONE
    })
}

/// Returns the names of the distances that a query yields. Fails if one would shadow an attribute.
pub(crate) fn distance_names<'a>(schema: &Schema, query: &'a Query) -> Result<&'a [Vec<u8>]> {
    let names = query.distance_names();
    match names.iter().find(|it| schema.field(it).is_some()) {
        Some(name) => Err(format!(
            "Property `{}` already exists in schema",
            shown(name)
        )),
        None => Ok(names),
    }
}

fn search(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let result = sliced::run(engine, call, |view, call| {
        let request = Request::parse(&call.argv[2..])?;
        search::search(view, call, &request, &mut Profile::default())
    });
    // A syntax error takes precedence over a missing or incomplete index.
    result.map_err(|error| Request::parse(&call.argv[2..]).map_or_else(CmdError::text, |_| error))
}

/// Parses the leading arguments of `FT.PROFILE`. Returns `true` for `SEARCH` or `false` for
/// `AGGREGATE`, and the arguments starting at the query string.
pub(crate) fn profiled<'a>(
    words: &'a [&'a [u8]],
) -> std::result::Result<(bool, &'a [&'a [u8]]), CmdError> {
    let mut args = Args::new(words);
    let searches = args.take("SEARCH");
    if !searches && !args.take("AGGREGATE") {
        return Err(CmdError::Static("No `SEARCH` or `AGGREGATE` provided"));
    }
    args.take("LIMITED");
    if !args.take("QUERY") {
        return Err(CmdError::Static("The QUERY keyword is expected"));
    }
    Ok((searches, args.rest()))
}

fn profile(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (searches, words) = profiled(&call.argv[2..])?;
    let clock = engine.finding.clock;
    let query_at = call.argv.len() - words.len();
    sliced::run(engine, call, move |view, call| {
        let words = &call.argv[query_at..];
        let profile = &mut Profile::since(clock, clock.now_ns());
        profile.is_limited = call.arg_is(3, "LIMITED");
        match searches {
            true => search::search(view, call, &Request::parse(words)?, profile),
            false => aggregate::run(view, call, &aggregate::Request::parse(words)?, profile),
        }
    })
}

/// Explains a query. Accepts the arguments of either `FT.SEARCH` or `FT.AGGREGATE`.
fn explanation(view: &View<'_>, words: &[&[u8]]) -> Result<Vec<u8>> {
    let (query, options) = match Request::parse(words) {
        Ok(request) => (request.query(view)?, request.options),
        Err(error) => {
            let options = aggregate::Request::parse(words).map_err(|_| error)?.options;
            (options.query(view, words[0])?, options)
        }
    };
    (view.index.explain(&query, &options.matching(view))).map_err(|it| it.0)
}

fn explain(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    on_index(engine, call, |view, call| {
        call.reply_bulk(&explanation(view, &call.argv[2..])?);
        Ok(())
    })
}

fn explaincli(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    on_index(engine, call, |view, call| {
        let text = explanation(view, &call.argv[2..])?;
        let text = String::from_utf8_lossy(&text).replace('\r', "\\r");
        call.reply_array(text.split('\n').count());
        text.split('\n').for_each(|line| call.reply_simple(line));
        Ok(())
    })
}

fn spellcheck(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    sliced::run_with(engine, call, |engine, call| {
        spellcheck::start(engine, call, |_, call, all| spellcheck::reply(call, all))
    })
}

pub(crate) const COMMANDS: &[Command] = &SEARCH.commands([
    Row::read("ft.search", -3, search)
        .module_data(&Role::FanOut(Class::Search))
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args(
            "index query [NOCONTENT] [VERBATIM] [NOSTOPWORDS] [WITHSCORES] [EXPLAINSCORE] \
             [WITHPAYLOADS] [WITHSORTKEYS] [FILTER={field min:double max:double}<range>...+] \
             [GEOFILTER={field longitude:double latitude:double radius:double unit}<circle>] \
             [INKEYS={numkeys:int name...}<keys>] [INFIELDS={numfields:int field...}<fields>] \
             [RETURN={numargs:int path...}<returned>] [{SUMMARIZE \
             [FIELDS={numfields:int field...}<fields>] [FRAGS=fragments:int] [LEN=words:int] \
             [SEPARATOR=separator]}<summary>] [{HIGHLIGHT [FIELDS={numfields:int \
             field...}<fields>] [TAGS={open close}<tags>]}<highlighting>] [SLOP=slop:int] \
             [INORDER] [LANGUAGE=language] [SCORER=scorer] \
             [SORTBY={field [(ASC | DESC)<order>]}<sorting>] [LIMIT={offset:int count:int}<page>] \
             [TIMEOUT=milliseconds:int] [PARAMS={numargs:int {name value}<param>...}<params>] \
             [DIALECT=dialect:int]",
        )
        .docs("1.0.0", "O(N) where N is the number of matches")
        .summary("Returns the documents that match a query."),
    Row::read("ft.profile", -5, profile)
        .module_data(&Role::FanOut(Class::Profile))
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args("index (SEARCH | AGGREGATE)<command> [LIMITED] QUERY=query [argument...]")
        .docs("1.0.0", "O(N) where N is the number of matches")
        .summary("Runs a query and returns profiling information."),
    Row::read("ft.explain", -3, explain)
        .module_data(&Role::FanOut(Class::Definitions))
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args("index query [DIALECT=dialect:int]")
        .docs("1.0.0", "O(1)")
        .summary("Returns the execution plan of a query."),
    Row::read("ft.explaincli", -3, explaincli)
        .module_data(&Role::FanOut(Class::Definitions))
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args("index query [DIALECT=dialect:int]")
        .docs("1.0.0", "O(1)")
        .summary("Returns the execution plan of a query as an array of lines."),
    Row::read("ft.spellcheck", -3, spellcheck)
        .module_data(&Role::FanOut(Class::Spellcheck))
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args(
            "index query [DISTANCE=distance:int] [TERMS={(INCLUDE | EXCLUDE)<use> \
             dictionary}<terms>...+] [DIALECT=dialect:int]",
        )
        .docs(
            "1.0.0",
            "O(N) where N is the number of terms in the index and the dictionaries",
        )
        .summary("Suggests corrections for query words that occur in no document."),
]);
