//! `FT.HYBRID`: runs a text query and a vector query, fuses their rankings, and passes the result through a pipeline.

use std::collections::BTreeMap;
use std::time::Instant;

use holdfast_aggregate::{Args, Computed, Plan, Result, Steps, Value, shown};
use holdfast_engine::Call;
use holdfast_index::{DocId, Kind, Metric, Order, Scorer};

use super::hits::{Attributes, Hits};
use super::reply_row;
use crate::query::options::{Deadline, Options, Wanted, scorer};
use crate::query::reader::Format;
use crate::view::View;

/// Positions of a document's scores.
const TEXT: usize = 0;
const VECTOR: usize = 1;
const FUSED: usize = 2;

type Scores = [Option<f64>; 3];

#[derive(Default)]
struct Request<'a> {
    text: &'a [u8],
    field: &'a [u8],
    /// A parameter's name after `$`, or the vector itself.
    vector: &'a [u8],
    filter: Option<&'a [u8]>,
    neighbours: Option<usize>,
    ef_runtime: Option<usize>,
    radius: Option<f64>,
    epsilon: Option<f64>,
    fusion: Fusion,
    /// The best hits of each query that take part.
    window: Option<usize>,
    /// Those of `YIELD_SCORE_AS`.
    names: [Option<&'a [u8]>; 3],
    options: Options<'a>,
    steps: Steps<'a>,
}

#[derive(Clone, Copy)]
enum Fusion {
    /// The sum of `1 / (constant + rank)`.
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
        (request.options.scorer, request.options.dialect) = (Scorer::Bm25Std, Some(2));
        if !args.take("SEARCH") {
            return Err("SEARCH argument is required".into());
        }
        request.text = word(&mut args, "SEARCH")?;
        while !args.take("VSIM") {
            if args.take("SCORER") {
                request.options.scorer = scorer(&mut args)?;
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
        if !limits {
            self.steps.parse(&mut Args::new(&[b"LIMIT", b"0", b"10"]))?;
        }
        Ok(())
    }

    /// The vector's side in the query language. The vector is the parameter [`VECTOR_PARAM`].
    fn vector_query(&self) -> Vec<u8> {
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
            let head = format!("=>[KNN {} ", self.neighbours.unwrap_or(10));
            let ef = self
                .ef_runtime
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
            .map_or(String::new(), |it| format!("; $EPSILON: {it}"));
        let range = format!(
            ":[VECTOR_RANGE {radius} ${VECTOR_PARAM}]=>{{$YIELD_DISTANCE_AS: {DISTANCE}{epsilon}}} "
        );
        [&field, range.as_bytes(), &filter.unwrap_or_default()].concat()
    }

    /// The best documents of both queries, with their scores.
    fn rankings(&self, view: &mut View<'_>, deadline: Deadline) -> Result<[Vec<(DocId, f64)>; 2]> {
        let schema = view.index.schema();
        let metric = match schema.field(self.field).map(|it| &schema.fields[it].kind) {
            Some(Kind::Vector(vector)) => vector.metric,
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
        let mut wanted = Wanted {
            limit: self.window.unwrap_or(20),
            order: Order::Score,
            scores: true,
        };
        let query = options.query(view, self.text)?;
        let by_text = options.find(view, &query, wanted, deadline)?;
        let query = options.query(view, &self.vector_query())?;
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

const VECTOR_PARAM: &str = "hybrid_vector_";
const DISTANCE: &str = "hybrid_distance_";

/// The best first.
fn fuse(rankings: [Vec<(DocId, f64)>; 2], fusion: Fusion) -> Vec<(DocId, Scores)> {
    let mut all: BTreeMap<DocId, Scores> = BTreeMap::new();
    for (side, ranking) in rankings.into_iter().enumerate() {
        for (rank, (doc, score)) in (1_u32..).zip(ranking) {
            let scores = all.entry(doc).or_default();
            scores[side] = Some(score);
            *scores[FUSED].get_or_insert(0.0) += match fusion {
                Fusion::Ranks { constant } => 1.0 / (constant + f64::from(rank)),
                Fusion::Linear { weights } => weights[side] * score,
            };
        }
    }
    let mut all: Vec<_> = all.into_iter().collect();
    let fused = |it: &(DocId, Scores)| it.1[FUSED].unwrap_or_default();
    all.sort_by(|a, b| fused(b).total_cmp(&fused(a)));
    all
}

pub(super) fn hybrid(view: &mut View<'_>, call: &mut Call<'_>) -> Result<()> {
    let began = Instant::now();
    let request = Request::parse(&call.argv[2..])?;
    let deadline = request.options.deadline(view);
    // Each computed value with the position of its score. The key has none.
    let mut computed = vec![(Computed::OnDemand(b"__score"), FUSED)];
    let named = request.names.iter().enumerate();
    computed.extend(named.filter_map(|(score, name)| Some((Computed::Shown((*name)?), score))));
    let mut names = vec![Computed::OnDemand(b"__key")];
    names.extend(computed.iter().map(|it| it.0));
    let plan = Plan::new(&request.steps, &Attributes(view.index.schema()), &names)?;
    let fused = fuse(request.rankings(view, deadline)?, request.fusion);
    let value = |at: usize, which: usize| match which.checked_sub(1) {
        Some(which) => fused[at].1[computed[which].1].map(Value::Number),
        None => Some(Value::text(view.index.key(fused[at].0))),
    };
    let hits = Hits {
        view,
        docs: &fused.iter().map(|it| it.0).collect::<Vec<_>>(),
        computed: &value,
        highlighter: None,
        format: Format::First,
    };
    let output = hits.run(plan, deadline, call.rng)?;
    call.reply_map(4);
    call.reply_simple("total_results");
    call.reply_len(if request.steps.groups() {
        output.counted
    } else {
        fused.len()
    });
    call.reply_simple("results");
    call.reply_array(output.rows.len());
    (output.rows.iter()).for_each(|row| reply_row(call, &output, row, Format::First));
    call.reply_simple("warnings");
    call.reply_array(0);
    call.reply_simple("execution_time");
    call.reply_double(began.elapsed().as_micros() as f64 / 1000.0);
    Ok(())
}
