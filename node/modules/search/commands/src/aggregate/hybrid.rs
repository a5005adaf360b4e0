//! `FT.HYBRID`: runs a text query and a vector query, fuses their rankings, and feeds the result
//! into an aggregation pipeline.

use std::collections::BTreeMap;

use holdfast_aggregate::{Args, Computed, Output, Plan, Result, Steps, Value, shown};
use holdfast_engine::derived::Clock;
use holdfast_engine::task::Scope;
use holdfast_engine::{Call, Engine};
use holdfast_index::{DocId, Kind, Metric, Order, Schema, Scorer};

use super::hits::{Attributes, Hits};
use super::parts::{Loads, Rows, read_schema, write_schema};
use super::reply_row;
use crate::query::options::{Deadline, Options, Wanted, scorer};
use crate::query::reader::Format;
use crate::query::reply::reply_warning;
use crate::query::reply_bytes_max;
use crate::shards::wire::{Reader, Writer};
use crate::state::State;
use crate::view::View;

/// Indices into [`Scores`].
const TEXT: usize = 0;
const VECTOR: usize = 1;
const FUSED: usize = 2;

/// Default for `K`. The next constant is the default for `WINDOW`.
const NEIGHBOURS: usize = 10;
const WINDOW: usize = 20;

type Scores = [Option<f64>; 3];

#[derive(Default)]
struct Request<'a> {
    text: &'a [u8],
    field: &'a [u8],
    /// Either `$` followed by a parameter name, or the vector itself.
    vector: &'a [u8],
    filter: Option<&'a [u8]>,
    neighbours: Option<usize>,
    ef_runtime: Option<usize>,
    radius: Option<f64>,
    epsilon: Option<f64>,
    fusion: Fusion,
    /// The number of top hits of each query to include in the fusion.
    window: Option<usize>,
    /// The score names given with `YIELD_SCORE_AS`.
    names: [Option<&'a [u8]>; 3],
    options: Options<'a>,
    steps: Steps<'a>,
}

#[derive(Clone, Copy)]
enum Fusion {
    /// Reciprocal rank fusion: the sum of `1 / (constant + rank)`.
    Ranks { constant: f64 },
    /// A weighted sum of the scores.
    Linear { weights: [f64; 2] },
}

impl Default for Fusion {
    fn default() -> Self {
        Fusion::Ranks { constant: 60.0 }
    }
}

fn word<'a>(args: &mut Args<'a>, option: &str) -> Result<&'a [u8]> {
    args.word().map_err(|it| it.of(option))
}

fn float(args: &mut Args<'_>, option: &str) -> Result<f64> {
    args.float().map_err(|it| it.of(option))
}

fn positive(args: &mut Args<'_>, option: &str) -> Result<Option<usize>> {
    args.positive().map(Some).map_err(|it| it.of(option))
}

impl<'a> Request<'a> {
    fn parse(words: &'a [&'a [u8]]) -> Result<Request<'a>> {
        let (mut args, mut request) = (Args::new(words), Request::default());
        (request.options.scorer, request.options.dialect) = (Some(Scorer::Bm25Std), Some(2));
        if !args.take("SEARCH") {
            return Err("SEARCH argument is required".into());
        }
        request.text = word(&mut args, "SEARCH")?;
        while !args.take("VSIM") {
            if args.take("SCORER") {
                request.options.scorer = Some(scorer(&mut args)?);
            } else if args.is_done() {
                return Err("VSIM argument is required".into());
            } else if !request.parse_name(&mut args, TEXT)? {
                return Err(args.unknown("SEARCH"));
            }
        }
        request.parse_similarity(&mut args)?;
        request.parse_rest(&mut args)?;
        Ok(request)
    }

    fn parse_name(&mut self, args: &mut Args<'a>, score: usize) -> Result<bool> {
        let is_next = args.take("YIELD_SCORE_AS");
        if is_next {
            self.names[score] = Some(word(args, "YIELD_SCORE_AS")?);
        }
        Ok(is_next)
    }

    fn parse_similarity(&mut self, args: &mut Args<'a>) -> Result<()> {
        let field = word(args, "VSIM")?.strip_prefix(b"@");
        self.field = field.ok_or("Missing @ prefix for vector field name")?;
        self.vector = word(args, "VSIM")?;
        if let Some(method) = ["KNN", "RANGE"].into_iter().find(|it| args.take(it)) {
            let list = &mut Args::new(args.list().map_err(|it| it.of(method))?);
            while !list.is_done() {
                match method {
                    "KNN" if list.take("K") => self.neighbours = positive(list, "K")?,
                    "KNN" if list.take("EF_RUNTIME") => {
                        self.ef_runtime = positive(list, "EF_RUNTIME")?
                    }
                    "RANGE" if list.take("RADIUS") => self.radius = Some(float(list, "RADIUS")?),
                    "RANGE" if list.take("EPSILON") => self.epsilon = Some(float(list, "EPSILON")?),
                    _ if self.parse_name(list, VECTOR)? => {}
                    _ => return Err(list.unknown(method)),
                }
            }
            if self.neighbours.is_none() && self.radius.is_none() {
                let missing = if method == "KNN" { "K" } else { "RADIUS" };
                return Err(format!("Missing required argument {missing}"));
            }
        }
        self.parse_name(args, VECTOR)?;
        if args.take("FILTER") {
            self.filter = Some(word(args, "FILTER")?);
        }
        self.parse_name(args, VECTOR).map(drop)
    }

    fn parse_fusion(&mut self, args: &mut Args<'a>) -> Result<()> {
        if args.take("LINEAR") {
            self.fusion = Fusion::Linear {
                weights: [0.3, 0.7],
            };
        } else if !args.take("RRF") {
            return Err("COMBINE takes RRF or LINEAR".into());
        }
        let has_list = { *args }.integer().is_ok();
        let list = if has_list { args.list() } else { Ok(&[][..]) };
        let list = &mut Args::new(list.map_err(|it| it.of("COMBINE"))?);
        while !list.is_done() {
            if self.parse_name(list, FUSED)? {
                continue;
            }
            match &mut self.fusion {
                _ if list.take("WINDOW") => self.window = positive(list, "WINDOW")?,
                Fusion::Ranks { constant } if list.take("CONSTANT") => {
                    *constant = float(list, "CONSTANT")?
                }
                Fusion::Linear { weights } if list.take("ALPHA") => {
                    weights[TEXT] = float(list, "ALPHA")?
                }
                Fusion::Linear { weights } if list.take("BETA") => {
                    weights[VECTOR] = float(list, "BETA")?
                }
                _ => return Err(list.unknown("COMBINE")),
            }
        }
        self.parse_name(args, FUSED).map(drop)
    }

    fn parse_rest(&mut self, args: &mut Args<'a>) -> Result<()> {
        let (mut loads, mut limits) = (false, false);
        while !args.is_done() {
            loads |= { *args }.take("LOAD") || { *args }.take("GROUPBY");
            limits |= { *args }.take("LIMIT");
            if args.take("COMBINE") {
                self.parse_fusion(args)?;
            } else if !args.take("NOSORT")
                && !self.steps.parse(args)?
                && !self.options.parse(args)?
            {
                return Err(args.unknown("FT.HYBRID"));
            }
        }
        if !loads {
            (self.steps).parse(&mut Args::new(&[b"LOAD", b"2", b"__key", b"__score"]))?;
        }
        if !limits && self.steps.largest_limit() == 0 {
            self.steps.parse(&mut Args::new(&[b"LIMIT", b"0", b"10"]))?;
        }
        Ok(())
    }

    /// Translates the `VSIM` clause into a query string that takes the vector from the parameter
    /// [`VECTOR_PARAM`].
    fn vector_query(&self, is_graph: bool) -> Vec<u8> {
        let mut field = vec![b'@'];
        for byte in self.field {
            field.extend(
                (byte.is_ascii() && !byte.is_ascii_alphanumeric() && *byte != b'_')
                    .then_some(b'\\'),
            );
            field.push(*byte);
        }
        let filter = self.filter.filter(|it| *it != b"*");
        let filter = filter.map(|it| [b"(", it, b")"].concat());
        let Some(radius) = self.radius else {
            let head = format!("=>[KNN {} ", self.neighbours.unwrap_or(NEIGHBOURS));
            let ef = self
                .ef_runtime
                .filter(|_| is_graph)
                .map_or(String::new(), |it| format!(" EF_RUNTIME {it}"));
            let tail = format!(" ${VECTOR_PARAM}{ef} AS {DISTANCE}]");
            return [
                filter.as_deref().unwrap_or(b"*"),
                head.as_bytes(),
                &field,
                tail.as_bytes(),
            ]
            .concat();
        };
        let epsilon = self
            .epsilon
            .filter(|_| is_graph)
            .map_or(String::new(), |it| format!("; $EPSILON: {it}"));
        let range = format!(
            ":[VECTOR_RANGE {radius} ${VECTOR_PARAM}]=>{{$YIELD_DISTANCE_AS: {DISTANCE}{epsilon}}} "
        );
        [&field, range.as_bytes(), &filter.unwrap_or_default()].concat()
    }

    /// Runs both queries and returns the top documents of each, with their scores.
    fn rankings(&self, view: &mut View<'_>, deadline: Deadline) -> Result<[Vec<(DocId, f64)>; 2]> {
        let schema = view.index.schema();
        let (metric, algorithm) = match schema.field(self.field).map(|it| &schema.fields[it].kind) {
            Some(Kind::Vector(vector)) => (vector.metric, vector.algorithm),
            _ => return Err(format!("Expected a VECTOR field `{}`", shown(self.field))),
        };
        let mut options = self.options.clone();
        let vector = match self.vector.strip_prefix(b"$") {
            Some(name) => options.params.iter().find(|it| it.0 == name).map(|it| it.1),
            None => None,
        };
        options.params.retain(|it| it.0 != VECTOR_PARAM.as_bytes());
        options
            .params
            .push((VECTOR_PARAM.as_bytes(), vector.unwrap_or(self.vector)));
        options.params.sort_unstable_by_key(|it| it.0);
        let mut wanted = Wanted {
            limit: self.window.unwrap_or(WINDOW),
            order: Order::Score,
            scores: true,
        };
        let query = options.query(view, self.text)?;
        let by_text = options.find(view, &query, wanted, deadline)?;
        let query = options.query(
            view,
            &self.vector_query(algorithm == holdfast_index::Algorithm::Hnsw),
        )?;
        let at = query
            .distance_names()
            .iter()
            .position(|it| it == DISTANCE.as_bytes());
        let at = at.ok_or("Invalid FILTER for VSIM")?;
        (wanted.order, wanted.scores) = (
            Order::Distance {
                at,
                ascending: true,
            },
            false,
        );
        let by_vector = options.find(view, &query, wanted, deadline)?;
        let hits = by_text.hits.len() + by_vector.hits.len();
        crate::query::check_room(FUSED_BYTES * hits, view.room())?;
        let similarity = |doc: DocId| match (by_vector.distance(doc, at)?, metric) {
            (distance, Metric::L2) => Some((doc, 1.0 / (1.0 + distance))),
            (distance, _) => Some((doc, 1.0 - distance / 2.0)),
        };
        Ok([
            by_text.hits.iter().map(|it| (it.doc, it.score)).collect(),
            by_vector
                .hits
                .iter()
                .filter_map(|it| similarity(it.doc))
                .collect(),
        ])
    }
}

/// The memory that fusing takes per hit.
const FUSED_BYTES: usize = 256;
const VECTOR_PARAM: &str = "hybrid_vector_";
const DISTANCE: &str = "hybrid_distance_";

/// Fuses the two rankings into one, sorted by descending fused score.
fn fuse<D: Ord>(
    rankings: [Vec<(D, f64)>; 2],
    fusion: Fusion,
    scope: &Scope<'_>,
) -> Vec<(D, Scores)> {
    let mut all: BTreeMap<D, Scores> = BTreeMap::new();
    for (side, ranking) in rankings.into_iter().enumerate() {
        for (rank, (doc, score)) in (1_u32..).zip(ranking) {
            scope.tick();
            let scores = all.entry(doc).or_default();
            scores[side] = Some(score);
            *scores[FUSED].get_or_insert(0.0) += match fusion {
                Fusion::Ranks { constant } => 1.0 / (constant + f64::from(rank)),
                Fusion::Linear { weights } => weights[side] * score,
            };
        }
    }
    let mut all: Vec<_> = all.into_iter().inspect(|_| scope.tick()).collect();
    let fused = |it: &(D, Scores)| it.1[FUSED].unwrap_or_default();
    all.sort_by(|a, b| {
        scope.tick();
        fused(b).total_cmp(&fused(a))
    });
    all
}

impl Request<'_> {
    /// Plans the pipeline. Its first computed value is the document's key, and the others are
    /// scores. Also returns the index in [`Scores`] of each of those scores.
    fn plan(&self, schema: &Schema) -> Result<(Plan, Vec<usize>)> {
        let mut names = vec![Computed::OnDemand(b"__key"), Computed::OnDemand(b"__score")];
        let mut scores = vec![FUSED];
        for (score, name) in self.names.iter().enumerate() {
            names.extend(name.map(Computed::Shown));
            scores.extend(name.map(|_| score));
        }
        Ok((Plan::new(&self.steps, &Attributes(schema), &names)?, scores))
    }

    /// Writes the reply. `fused` is the number of documents that entered the pipeline.
    fn reply(
        &self,
        call: &mut Call<'_>,
        mut output: Output,
        fused: usize,
        report: Report,
        scope: &Scope<'_>,
    ) {
        call.reply_map(4);
        call.reply_simple("total_results");
        call.reply_len(match self.steps.groups() {
            true => output.counted,
            false => fused,
        });
        call.reply_simple("results");
        call.reply_array(output.rows.len());
        while let Some(row) = output.take_row() {
            scope.tick();
            reply_row(call, &output, &row, Format::First);
        }
        call.reply_simple("warnings");
        reply_warning(call, report.warning.as_deref());
        call.reply_simple("execution_time");
        call.reply_double(report.clock.ms_since(report.began_ns));
    }
}

/// The timing and warning that a reply reports in addition to the results.
pub(crate) struct Report {
    pub clock: Clock,
    pub began_ns: u64,
    pub warning: Option<String>,
}

/// Returns computed value number `which` of a document. `positions` is the score mapping returned
/// by `Request::plan`.
fn computed(key: &[u8], scores: &Scores, positions: &[usize], which: usize) -> Option<Value> {
    match which.checked_sub(1) {
        Some(which) => scores[positions[which]].map(Value::Number),
        None => Some(Value::text(key)),
    }
}

pub(super) fn hybrid(view: &mut View<'_>, call: &mut Call<'_>) -> Result<()> {
    let clock = view.scope.clock();
    let report = Report {
        clock,
        began_ns: clock.now_ns(),
        warning: None,
    };
    let request = Request::parse(&call.argv[2..])?;
    let deadline = request.options.deadline(view);
    let (plan, positions) = request.plan(view.index.schema())?;
    let fused = fuse(
        request.rankings(view, deadline)?,
        request.fusion,
        view.scope,
    );
    let value =
        |at: usize, which| computed(view.index.key(fused[at].0), &fused[at].1, &positions, which);
    let hits = Hits {
        view,
        docs: &fused.iter().map(|it| it.0).collect::<Vec<_>>(),
        computed: &value,
        highlighter: None,
        format: Format::First,
    };
    let output = hits.run(plan, deadline, call.rng)?;
    request.reply(call, output, fused.len(), report, view.scope);
    Ok(())
}

pub(crate) fn options<'a>(words: &'a [&'a [u8]]) -> Option<Options<'a>> {
    Request::parse(words).ok().map(|it| it.options)
}

/// Executes `FT.HYBRID` on one shard: serializes both rankings, with the key, score and row of each
/// document.
pub(crate) fn write_rankings(
    view: &mut View<'_>,
    call: &mut Call<'_>,
    words: &[&[u8]],
    out: &mut Writer,
) -> Result<()> {
    let request = Request::parse(words)?;
    let deadline = request.options.deadline(view);
    let loads = Loads::of(&request.plan(view.index.schema())?.0);
    write_schema(view.index.schema(), out);
    for ranking in request.rankings(view, deadline)? {
        let hits = Hits {
            view,
            docs: &ranking.iter().map(|it| it.0).collect::<Vec<_>>(),
            computed: &|_, _| None,
            highlighter: None,
            format: Format::First,
        };
        let loader = &mut hits.loader(deadline, call.rng);
        out.count(ranking.len());
        for (at, (doc, score)) in ranking.iter().enumerate() {
            out.bytes(view.index.key(*doc));
            out.float(*score);
            loads.write(loader, at, out, reply_bytes_max(view))?;
        }
    }
    Ok(())
}

/// Merges the shards' rankings into two global ones, then fuses them and runs the pipeline as on a
/// single server.
pub(crate) fn merge_rankings(
    engine: &mut Engine,
    call: &mut Call<'_>,
    words: &[&[u8]],
    bodies: &[&[u8]],
    report: Report,
) -> Result<()> {
    let request = Request::parse(words)?;
    let (mut schema, mut rankings, mut rows) = (&[][..], [Vec::new(), Vec::new()], BTreeMap::new());
    let mut room = call.room();
    for body in bodies {
        let from = &mut Reader::new(body);
        schema = from.bytes()?;
        for ranking in &mut rankings {
            for _ in 0..from.count_within(2 * FUSED_BYTES, &mut room)? {
                let (key, score, row) = (from.bytes()?, from.float()?, from.bytes()?);
                ranking.push((key, score));
                rows.insert(key, row);
            }
        }
    }
    for ranking in &mut rankings {
        ranking.sort_by(|a, b| b.1.total_cmp(&a.1));
        ranking.truncate(request.window.unwrap_or(WINDOW));
    }
    if request.radius.is_none() {
        rankings[VECTOR].truncate(request.neighbours.unwrap_or(NEIGHBOURS));
    }
    let (plan, positions) = request.plan(&read_schema(schema)?)?;
    let settings = State::with(engine, |state, _| state.settings.clone());
    let scope = &Scope::at_once(engine);
    let fused = fuse(rankings, request.fusion, scope);
    let value = |at: usize, which| computed(fused[at].0, &fused[at].1, &positions, which);
    let rows = Rows {
        rows: fused.iter().map(|it| rows[it.0]).collect(),
        computed: Some(&value),
        memory: engine.derived_memory(),
        deadline: request.options.deadline_by(&settings, scope),
    };
    let output = rows.run(plan, crate::query::bytes_allowed(engine, call), call.rng)?;
    request.reply(call, output, fused.len(), report, scope);
    Ok(())
}
