//! Options shared by all query commands, and parsing and running a query with them.

use holdfast_aggregate::{ArgError, Args, Result, shown};
use holdfast_engine::task::Scope;
use holdfast_index::{Found, Hit, Language, Order, Query, Reason, Scorer, Search, Source, Syntax};
use holdfast_resp::Proto;

use super::reader::{Cell, Format, Selector};
use crate::settings::Settings;
use crate::view::View;

#[derive(Clone, Default)]
pub(crate) struct Options<'a> {
    pub dialect: Option<u8>,
    pub params: Vec<(&'a [u8], &'a [u8])>,
    pub scorer: Option<Scorer>,
    /// `SCORER HAMMING`, which compares the payloads of documents with that of the query.
    compares_payloads: bool,
    payload: &'a [u8],
    pub explains_scores: bool,
    no_stopwords: bool,
    verbatim: bool,
    in_order: bool,
    slop: Option<u32>,
    language: Option<Language>,
    in_fields: Option<&'a [&'a [u8]]>,
    in_keys: Option<&'a [&'a [u8]]>,
    /// The `TIMEOUT` value. Zero disables the timeout.
    pub timeout_ms: Option<u64>,
    /// Whether `SOMESHARDS` was given, which allows partial results in a cluster.
    pub some_shards: bool,
    /// Whether `FORMAT EXPAND` was given.
    expands: bool,
}

/// How many hits to return, in which order, and whether to score them.
#[derive(Clone, Copy)]
pub(crate) struct Wanted {
    pub limit: usize,
    pub order: Order,
    pub scores: bool,
}

pub(crate) fn dialect(args: &mut Args<'_>) -> Result<u8> {
    match args.count() {
        Ok(dialect @ 1..=4) => Ok(dialect as u8),
        Err(ArgError::Missing) => Err("Need an argument for DIALECT".into()),
        _ => Err("DIALECT requires a non negative integer >=1 and <= 4".into()),
    }
}

pub(crate) fn scorer(args: &mut Args<'_>) -> Result<Scorer> {
    let name = args.word().map_err(|it| it.of("SCORER"))?;
    Scorer::parse(name).ok_or_else(|| format!("No such scorer {}", shown(name)))
}

impl<'a> Options<'a> {
    /// Parses the next option. Returns `false` if the next argument is not a shared option.
    pub fn parse(&mut self, args: &mut Args<'a>) -> Result<bool> {
        if args.take("DIALECT") {
            self.dialect = Some(dialect(args)?);
        } else if args.take("PARAMS") {
            self.parse_params(args)?;
        } else if args.take("SCORER") {
            self.compares_payloads = args.take("HAMMING");
            if !self.compares_payloads {
                self.scorer = Some(scorer(args)?);
            }
        } else if args.take("VERBATIM") {
            self.verbatim = true;
        } else if args.take("NOSTOPWORDS") {
            self.no_stopwords = true;
        } else if args.take("INORDER") {
            self.in_order = true;
        } else if args.take("SLOP") {
            let slop = args.float().map_err(|it| it.of("SLOP"))?;
            self.slop = (slop >= 0.0).then_some(slop as u32);
        } else if args.take("LANGUAGE") {
            let name = args.word().map_err(|it| it.of("LANGUAGE"))?;
            self.language = Some(Language::parse(name).ok_or("No such language")?);
        } else if args.take("INFIELDS") {
            let fields = args.list().map_err(|it| it.of("INFIELDS"))?;
            self.in_fields = Some(fields).filter(|it| !it.is_empty());
        } else if args.take("INKEYS") {
            self.in_keys = Some(args.list().map_err(|it| it.of("INKEYS"))?);
        } else if args.take("TIMEOUT") {
            let given = args.count().map_err(|_| match args.is_done() {
                true => "Need argument for TIMEOUT",
                false => "TIMEOUT requires a non negative integer",
            })?;
            self.timeout_ms = Some(given as u64);
        } else if args.take("SOMESHARDS") {
            self.some_shards = true;
        } else if args.take("ALLSHARDS") {
            self.some_shards = false;
        } else if args.take("CONSISTENT") || args.take("INCONSISTENT") {
            // Ignore both options: shards with differing definitions are always synchronized first.
        } else if args.take("FORMAT") {
            self.expands = args.take("EXPAND");
            if !self.expands && !args.take("STRING") {
                let format = args.word().map_err(|_| "Need an argument for FORMAT")?;
                return Err(format!("FORMAT {} is not supported", shown(format)));
            }
        } else if args.take("EXPANDER") {
            args.word().map_err(|it| it.of("EXPANDER"))?;
        } else if args.take("PAYLOAD") {
            self.payload = args.word().map_err(|it| it.of("PAYLOAD"))?;
        } else {
            // Both are ignored, because matches are always counted.
            return Ok(args.take("WITHCOUNT") || args.take("WITHOUTCOUNT"));
        }
        Ok(true)
    }

    fn parse_params(&mut self, args: &mut Args<'a>) -> Result<()> {
        let list = args.list().map_err(|it| it.of("PARAMS"))?;
        if !self.params.is_empty() {
            return Err(
                "Multiple PARAMS are not allowed. Parameters can be defined only once".into(),
            );
        }
        if list.is_empty() || !list.len().is_multiple_of(2) {
            return Err("Parameters must be specified in PARAM VALUE pairs".into());
        }
        self.params = list
            .as_chunks::<2>()
            .0
            .iter()
            .map(|it| (it[0], it[1]))
            .collect();
        self.params.sort_unstable_by_key(|it| it.0);
        match self.params.windows(2).find(|it| it[0].0 == it[1].0) {
            Some(twice) => Err(format!("Duplicate parameter `{}`", shown(twice[0].0))),
            None => Ok(()),
        }
    }

    fn dialect_in(&self, view: &View<'_>) -> u8 {
        self.dialect
            .unwrap_or(view.settings.default_dialect.max(1) as u8)
    }

    pub fn format(&self, view: &View<'_>, proto: Proto) -> Result<Format> {
        let error = match self.expands {
            false if self.dialect_in(view) < 3 => return Ok(Format::First),
            false => return Ok(Format::All),
            _ if self.dialect.is_some_and(|it| it < 3) => "requires dialect 3 or greater",
            _ if proto == Proto::Resp2 => "is only supported with RESP3",
            _ if view.index.schema().on != Source::Json => "is only supported with JSON",
            _ => return Ok(Format::Expanded),
        };
        Err(format!("EXPAND format {error}"))
    }

    pub fn query(&self, view: &View<'_>, text: &[u8]) -> Result<Query> {
        super::check_room(Query::parse_bytes(text, &self.params), view.room())?;
        let syntax = Syntax {
            dialect: self.dialect_in(view),
            params: &self.params,
            no_stopwords: self.no_stopwords,
        };
        let parse = |syntax: Syntax<'_>| {
            let parsed = Query::parse(view.index.schema(), text, &syntax);
            parsed.inspect(|_| view.dialects.set(view.dialects.get() | 1 << syntax.dialect))
        };
        // Dialect 1 has no parameters, but valkey-search clients omit `DIALECT` because their
        // default is 2. If no dialect is configured, retry such a query with dialect 2.
        let is_open = self.dialect.is_none() && view.settings.default_dialect == 0;
        let mut query = match parse(syntax) {
            Err(_) if is_open && !self.params.is_empty() => parse(Syntax {
                dialect: 2,
                ..syntax
            }),
            parsed => parsed,
        }
        .map_err(|it| it.0)?;
        if let Some(language) = self.language {
            query.split_words(language).map_err(|it| it.0)?;
        }
        Ok(query)
    }

    /// Returns the search options that determine which documents match.
    pub fn matching(&self, view: &View<'_>) -> Search<'a> {
        Search {
            scorer: self.scorer.unwrap_or(view.settings.default_scorer),
            verbatim: self.verbatim,
            in_fields: self.in_fields,
            in_keys: self.in_keys,
            slop: self.slop,
            in_order: self.in_order,
            language: self.language,
            room: view.memory.0,
            min_prefix: view.settings.min_prefix as usize,
            max_expansions: view.settings.max_expansions as usize,
            ..Search::default()
        }
    }

    /// Starts the `TIMEOUT` clock and returns the deadline.
    pub fn deadline<'v>(&self, view: &View<'v>) -> Deadline<'v> {
        self.deadline_by(view.settings, view.scope)
    }

    /// Like `deadline`, for callers that have no index view.
    pub fn deadline_by<'s>(&self, settings: &Settings, scope: &'s Scope<'s>) -> Deadline<'s> {
        let timeout_ms = self.timeout_ms.unwrap_or(settings.timeout_ms);
        let (clock, timeout_ns) = (scope.clock(), timeout_ms.saturating_mul(1_000_000));
        let end_ns = (timeout_ms > 0).then(|| clock.now_ns().saturating_add(timeout_ns));
        Deadline { scope, end_ns }
    }

    /// Runs the query and returns the matches that the caller is allowed to see.
    pub fn find(
        &self,
        view: &mut View<'_>,
        query: &Query,
        wanted: Wanted,
        deadline: Deadline,
    ) -> Result<Found> {
        let keys = view.keys;
        // Payloads are not in the index, so ranking by payload requires fetching all hits.
        let ranks = self.compares_payloads && wanted.order == Order::Score && wanted.limit > 0;
        let shows = |key: &[u8]| keys.shows(key);
        let has_passed = || deadline.check().is_err();
        let search = Search {
            limit: if ranks { usize::MAX } else { wanted.limit },
            order: if ranks { Order::Written } else { wanted.order },
            scores: wanted.scores,
            hashes: Some(keys),
            accept: keys.hides_any().then_some(&shows),
            timed_out: Some(&has_passed),
            ..self.matching(view)
        };
        let mut found = (view.index.search(query, &search, view.scratch)).map_err(|it| it.0)?;
        if ranks || self.compares_payloads && wanted.scores {
            self.score_payloads(view, &mut found.hits, deadline)?;
        }
        if ranks {
            found.hits.sort_by(|a, b| {
                view.scope.tick();
                b.score.total_cmp(&a.score)
            });
            found.hits.truncate(wanted.limit);
        }
        Ok(found)
    }

    /// Scores each hit as `1 / (1 + Hamming distance)` between the payloads, or 0 if their lengths
    /// differ.
    fn score_payloads(&self, view: &View<'_>, hits: &mut [Hit], deadline: Deadline) -> Result<()> {
        let schema = view.index.schema();
        let field = schema.payload_field.as_ref();
        let selector = field.map_or(Selector::Nothing, |name| Selector::new(schema, name));
        for hit in hits {
            deadline.check()?;
            let key = view.index.key(hit.doc);
            let documents = view.keys.documents();
            let read = documents
                .get(key)
                .map(|it| selector.read(key, it, Format::First, view.room()));
            hit.score = match read.transpose()?.flatten() {
                Some(Cell::Bytes(own)) if !own.is_empty() && own.len() == self.payload.len() => {
                    let pairs = own.iter().zip(self.payload);
                    1.0 / (1.0
                        + pairs
                            .map(|(a, b)| f64::from((a ^ b).count_ones()))
                            .sum::<f64>())
                }
                _ => 0.0,
            };
        }
        Ok(())
    }

    /// Returns the score explanation of each hit, or an empty list without `EXPLAINSCORE`.
    pub fn reasons(&self, view: &mut View<'_>, query: &Query, hits: &[Hit]) -> Result<Vec<Reason>> {
        if !self.explains_scores {
            return Ok(Vec::new());
        }
        // The explanation of a few terms.
        const REASON_BYTES: usize = 2048;
        super::check_room(hits.len() * REASON_BYTES, view.room())?;
        if self.compares_payloads {
            let reason = |hit: &Hit| Reason {
                text: match hit.score {
                    0.0 => "Payloads provided to scorer vary in length".into(),
                    score => format!("Hamming Distance is {:.0}", 1.0 / score - 1.0),
                },
                parts: Vec::new(),
            };
            return Ok(hits.iter().map(reason).collect());
        }
        let deadline = self.deadline(view);
        let has_passed = || deadline.check().is_err();
        let search = Search {
            hashes: Some(view.keys),
            timed_out: Some(&has_passed),
            ..self.matching(view)
        };
        let docs: Vec<_> = hits.iter().map(|hit| hit.doc).collect();
        (view.index.reasons(query, &search, &docs, view.scratch)).map_err(|it| it.0)
    }
}

/// The time at which a query times out.
#[derive(Clone, Copy)]
pub(crate) struct Deadline<'a> {
    pub scope: &'a Scope<'a>,
    end_ns: Option<u64>,
}

impl Deadline<'_> {
    /// Pauses the query if its slice is over. Fails if it has timed out or is cancelled.
    pub fn check(self) -> Result<()> {
        let has_passed = |end_ns| self.scope.clock().now_ns() > end_ns;
        match !self.scope.poll() || self.end_ns.is_some_and(has_passed) {
            true => Err("Timeout limit was reached".into()),
            false => Ok(()),
        }
    }
}
