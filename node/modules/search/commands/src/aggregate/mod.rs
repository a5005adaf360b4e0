//! `FT.AGGREGATE`, `FT.CURSOR` and `FT.HYBRID`. The pipeline itself is in `holdfast_aggregate`.

mod cursors;
mod hits;
pub(crate) mod hybrid;
pub(crate) mod parts;

use holdfast_aggregate::{Args, Computed, Output, Plan, Result, Row, Steps, Value};
use holdfast_engine::policy::Repeat;
use holdfast_engine::task::Scope;
use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine, rows};
use holdfast_index::{Order, Query, Schema};

use crate::query::distance_names;
use crate::query::options::{Deadline, Options, Wanted};
use crate::query::profile::Profile;
use crate::query::reader::Format;
use crate::query::reply::{Frame, label, reply_value};
use crate::rows::{Class, READS_DOCUMENTS, Role, SEARCH};
use crate::settings::Settings;
use crate::sliced;
use crate::view::{View, with_cursors};
use cursors::Pages;
pub(crate) use cursors::{CURSORS_OF_INDEX_MAX, Cursor, Cursors};
use hits::{Attributes, Hits};

/// Default number of rows per cursor page, used without `COUNT`.
const PAGE_ROWS: usize = 1000;

#[derive(Default)]
pub(crate) struct Request<'a> {
    text: &'a [u8],
    pub options: Options<'a>,
    steps: Steps<'a>,
    adds_scores: bool,
    /// The `COUNT` and `MAXIDLE` values of `WITHCURSOR`, if given.
    cursor: Option<(usize, u64)>,
}

impl<'a> Request<'a> {
    /// Parses the arguments of `FT.AGGREGATE`, starting at the query string.
    pub fn parse(words: &'a [&'a [u8]]) -> Result<Request<'a>> {
        let mut args = Args::new(words);
        let mut request = Request {
            text: args.word().map_err(|_| "No query string provided")?,
            ..Request::default()
        };
        while !args.is_done() {
            if args.take("ADDSCORES") {
                request.adds_scores = true;
            } else if args.take("WITHCURSOR") {
                request.cursor = Some(cursor_args(&mut args)?);
            } else if !request.steps.parse(&mut args)? && !request.options.parse(&mut args)? {
                let mut others = ["RETURN", "SUMMARIZE", "HIGHLIGHT"].into_iter();
                return Err(match others.find(|it| args.take(it)) {
                    Some(option) => format!("{option} is not supported on FT.AGGREGATE"),
                    None => args.unknown("<main>"),
                });
            }
        }
        Ok(request)
    }

    fn check_profile(&self, profile: &Profile) -> Result<()> {
        match self.cursor.is_some() && profile.is_on() {
            true => Err("FT.PROFILE does not support cursor".into()),
            false => Ok(()),
        }
    }

    /// Plans the pipeline. The computed values are the distances, followed by the score.
    fn plan(&self, schema: &Schema, distances: &[Vec<u8>]) -> Result<Plan> {
        let score = self.adds_scores.then_some(&b"__score"[..]);
        let names = distances.iter().map(Vec::as_slice).chain(score);
        let names: Vec<Computed<'_>> = names.map(Computed::Shown).collect();
        Plan::new(&self.steps, &Attributes(schema), &names)
    }
}

fn cursor_args(args: &mut Args<'_>) -> Result<(usize, u64)> {
    let (mut rows, mut idle_ms) = (PAGE_ROWS, u64::MAX);
    loop {
        if args.take("COUNT") {
            rows = args.positive().map_err(|it| it.of("COUNT"))?;
        } else if args.take("MAXIDLE") {
            idle_ms = args.positive().map_err(|it| it.of("MAXIDLE"))? as u64;
        } else {
            return Ok((rows, idle_ms));
        }
    }
}

fn aggregate(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let result = sliced::run(engine, call, |view, call| {
        let request = Request::parse(&call.argv[2..])?;
        run(view, call, &request, &mut Profile::default())
    });
    // A syntax error takes precedence over a missing or incomplete index.
    result.map_err(|error| Request::parse(&call.argv[2..]).map_or_else(CmdError::text, |_| error))
}

pub(crate) fn run(
    view: &mut View<'_>,
    call: &mut Call<'_>,
    request: &Request<'_>,
    profile: &mut Profile,
) -> Result<()> {
    request.check_profile(profile)?;
    let format = request.options.format(view, call.proto)?;
    let output = with_hits(view, request, format, profile, |hits, plan, _, deadline| {
        hits.run(plan, deadline, call.rng)
    })?;
    let keeper = CursorContext {
        scope: view.scope,
        settings: view.settings,
        index: view.name,
        user: view.user,
    };
    view.cursor = keeper.reply(call, request, output, format, profile)?;
    Ok(())
}

/// The context needed to reply with rows, or to keep them in a cursor for an index and a user.
struct CursorContext<'a> {
    scope: &'a Scope<'a>,
    settings: &'a Settings,
    index: &'a [u8],
    user: &'a [u8],
}

impl CursorContext<'_> {
    /// Writes the reply or, with `WITHCURSOR`, returns the cursor to pass to [`open_cursor`].
    fn reply(
        self,
        call: &mut Call<'_>,
        request: &Request<'_>,
        output: Output,
        format: Format,
        profile: &mut Profile,
    ) -> Result<Option<Cursor>> {
        (output.stages.iter()).for_each(|(name, rows)| profile.step(name, *rows));
        let mut pages = Pages {
            output,
            format,
            page_rows: request.cursor.map_or(usize::MAX, |it| it.0),
            counted: 0,
        };
        let Some((_, idle_ms)) = request.cursor else {
            let rows_max = self.settings.max_aggregate_results as usize;
            if pages.output.rows.len() > rows_max {
                return Err(format!(
                    "The number of results exceeds maximum of {rows_max}"
                ));
            }
            reply_page(call, &mut pages, profile, || self.scope.tick());
            return Ok(None);
        };
        Ok(Some(Cursor {
            db: call.db,
            index: self.index.to_vec(),
            user: self.user.to_vec(),
            idle_ms_max: idle_ms.min(self.settings.cursor_max_idle_ms),
            pages,
        }))
    }
}

/// Registers a new cursor and writes its first page.
pub(crate) fn open_cursor(
    call: &mut Call<'_>,
    cursors: &mut Cursors,
    cursor: Cursor,
    profile: &Profile,
) -> Result<()> {
    cursors.expire(call.now_ms);
    let id = cursors.reserve(&cursor, call.reply.memory().room(), call.rng)?;
    reply_cursor(call, cursors, id, cursor, profile);
    Ok(())
}

/// Plans the pipeline, runs the query, and passes the hits and the plan to `then`.
fn with_hits<R>(
    view: &mut View<'_>,
    request: &Request<'_>,
    format: Format,
    profile: &mut Profile,
    then: impl FnOnce(&Hits<'_>, Plan, &Query, Deadline) -> Result<R>,
) -> Result<R> {
    let (options, schema) = (&request.options, view.index.schema());
    let rows_max = view.settings.max_aggregate_results as usize;
    if request.steps.largest_limit() > rows_max {
        return Err(format!("LIMIT exceeds maximum of {rows_max}"));
    }
    let deadline = options.deadline(view);
    let query = options.query(view, request.text)?;
    profile.parsed(&query);
    let distances = distance_names(schema, &query)?;
    let plan = request.plan(schema, distances)?;
    profile.planned();
    let wanted = Wanted {
        limit: plan.documents_wanted(),
        order: match query.knn() {
            Some(_) => Order::Distance {
                at: 0,
                ascending: true,
            },
            None => Order::Written,
        },
        scores: request.adds_scores,
    };
    let found = options.find(view, &query, wanted, deadline)?;
    profile.searched(found.total);
    profile.inspect(view, options, &query)?;
    let computed = |at: usize, which: usize| match which < distances.len() {
        true => found.distance(found.hits[at].doc, which).map(Value::Number),
        false => Some(Value::Number(found.hits[at].score)),
    };
    let highlighter =
        (plan.needs_terms()).then(|| view.index.highlighter(&query, &options.matching(view)));
    let hits = Hits {
        view,
        docs: &found.hits.iter().map(|it| it.doc).collect::<Vec<_>>(),
        computed: &computed,
        highlighter: highlighter.transpose().map_err(|it| it.0)?,
        format,
    };
    then(&hits, plan, &query, deadline)
}

fn reply_row(call: &mut Call<'_>, output: &Output, row: &Row, format: Format) {
    call.reply_map(output.fields(row).count());
    for (name, value) in output.fields(row) {
        call.reply_bulk(name);
        reply_value(call, value, format);
    }
}

/// Writes the next page of rows, calling `tick` for each. Returns whether the page was full.
fn reply_page(call: &mut Call<'_>, pages: &mut Pages, profile: &Profile, tick: impl Fn()) -> bool {
    let output = &mut pages.output;
    // As in RediSearch, the reported total is the number of documents (or groups) that had been
    // read when this page's first row was produced, minus those counted for earlier pages.
    let counted = output.rows.front().map_or(output.counted, |it| it.counted);
    let frame = Frame {
        total: counted.saturating_sub(pages.counted),
        results: output.rows.len().min(pages.page_rows),
        width: 1,
        format: pages.format,
    };
    frame.open(call, profile);
    for _ in 0..frame.results {
        tick();
        let Some(row) = output.take_row() else { break };
        frame.open_result(call);
        label(call, "extra_attributes");
        reply_row(call, output, &row, pages.format);
        frame.close_result(call);
        pages.counted = row.counted;
    }
    frame.close(call, profile);
    frame.results == pages.page_rows
}

/// Writes the next page and the cursor id. The cursor stays open if the page was full.
fn reply_cursor(
    call: &mut Call<'_>,
    cursors: &mut Cursors,
    id: u64,
    mut cursor: Cursor,
    profile: &Profile,
) {
    call.reply_array(2);
    if reply_page(call, &mut cursor.pages, profile, || {}) {
        call.reply_int(id as i64);
        cursors.put(id, cursor, call.now_ms);
    } else {
        call.reply_int(0);
    }
}

fn cursor(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let id = call
        .int_arg(3)
        .map_err(|_| CmdError::Static("Bad cursor ID"))? as u64;
    let mut args = Args::new(&call.argv[4..]);
    let count = args.take("COUNT").then(|| args.count());
    let count = (count.transpose()).map_err(|_| CmdError::Static("Bad value for COUNT"))?;
    if !args.is_done() {
        return Err(CmdError::text(args.unknown("FT.CURSOR")));
    }
    with_cursors(engine, |cursors, user| {
        if call.arg_is(1, "READ") {
            let cursor = cursors.take(id, user, call.now_ms);
            let mut cursor = cursor.ok_or(CmdError::Static("Cursor not found"))?;
            cursor.pages.page_rows = count.filter(|it| *it > 0).unwrap_or(cursor.pages.page_rows);
            reply_cursor(call, cursors, id, cursor, &Profile::default());
        } else if call.arg_is(1, "DEL") {
            let cursor = cursors.take(id, user, call.now_ms);
            cursors.end(cursor.ok_or(CmdError::Static("Cursor does not exist"))?);
            call.reply_ok();
        } else if call.arg_is(1, "GC") {
            call.reply_len(cursors.expire(call.now_ms));
        } else {
            return Err(CmdError::Static("Unknown subcommand"));
        }
        DONE
    })
}

pub(crate) const COMMANDS: &[Command] = &SEARCH.commands([
    rows::Row::read("ft.aggregate", -3, aggregate)
        .module_data(&Role::FanOut(Class::Aggregate))
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args(
            "index query [VERBATIM] [ADDSCORES] [SCORER=scorer] [TIMEOUT=milliseconds:int] \
             [(LOAD={numargs:int path...}<paths> | APPLY={expression AS=name}<computation> | \
             FILTER=expression | GROUPBY={numargs:int property... \
             [REDUCE={function numargs:int argument... [AS=name]}<reducer>...+]}<grouping> | \
             SORTBY={numargs:int property... [MAX=max:int]}<sorting> | \
             LIMIT={offset:int count:int}<page>)<step>...] \
             [{WITHCURSOR [COUNT=count:int] [MAXIDLE=milliseconds:int]}<cursor>] \
             [PARAMS={numargs:int {name value}<param>...}<params>] [DIALECT=dialect:int]",
        )
        .docs("1.0.0", "O(N) where N is the number of matches")
        .summary("Filters, groups, sorts and computes with the documents that match a query."),
    rows::Row::read("ft.cursor", -4, cursor)
        .module_data(&Role::Local)
        .repeat(Repeat::Cursor)
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args("(READ | DEL | GC)<action> index cursor:int [COUNT=count:int]")
        .docs("1.0.0", "O(N) where N is the number of rows returned")
        .summary("Reads the next rows of an aggregation, or ends its cursor."),
    rows::Row::read("ft.hybrid", -7, |e, c| sliced::run(e, c, hybrid::hybrid))
        .module_data(&Role::FanOut(Class::Hybrid))
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args(
            "index SEARCH={query [SCORER=scorer] [YIELD_SCORE_AS=name]}<text> \
             VSIM={field vector [(KNN | RANGE)<method>] [argument...] [FILTER=query] \
             [YIELD_SCORE_AS=name]}<similarity> [COMBINE={(RRF | LINEAR)<method> \
             [argument...]}<fusion>] [NOSORT] [step...] [PARAMS={numargs:int \
             {name value}<param>...}<params>] [TIMEOUT=milliseconds:int]",
        )
        .docs("1.0.0", "O(N) where N is the number of matches")
        .summary("Ranks documents by a text query and by vector similarity together."),
]);
