//! `FT.AGGREGATE` in a cluster. Each shard sends the values that the pipeline loads from its
//! matches, and the pipeline runs on the coordinating node. If the pipeline sorts documents, each
//! shard sends only its top documents.

use holdfast_aggregate::{Budget, Documents, Output, Plan, Result, Run, Source, Text, Value};
use holdfast_engine::derived::MemoryGauge;
use holdfast_engine::task::Scope;
use holdfast_engine::{Call, Rng};
use holdfast_index::Schema;

use super::hits::Hits;
use super::{Cursor, CursorContext, Request, with_hits};
use crate::definitions::{body_of, schema_in};
use crate::query::options::{Deadline, Options};
use crate::query::profile::Profile;
use crate::query::reader::Format;
use crate::query::{QUERY_BYTES_MAX, reply_bytes_max};
use crate::settings::Settings;
use crate::shards::wire::{Reader, UNREADABLE, Writer};
use crate::view::View;

pub(crate) fn options<'a>(words: &'a [&'a [u8]]) -> Option<Options<'a>> {
    Request::parse(words).ok().map(|it| it.options)
}

/// The values that a plan loads from each document.
pub(super) struct Loads {
    sources: Vec<Source>,
    all: bool,
}

impl Loads {
    pub fn of(plan: &Plan) -> Loads {
        Loads {
            sources: plan.sources(),
            all: plan.loads_all(),
        }
    }

    /// Serializes a document's row. Fails if `out` would exceed `bytes_max` bytes.
    pub fn write(
        &self,
        documents: &mut dyn Documents,
        at: usize,
        out: &mut Writer,
        bytes_max: usize,
    ) -> Result<()> {
        documents.check_time()?;
        let (mut row, room) = (Writer::default(), bytes_max.saturating_sub(out.0.len()));
        let check = |row: &Writer| match row.0.len() > room {
            true => Err(format!(
                "The query needs more than {bytes_max} bytes of memory"
            )),
            false => Ok(()),
        };
        for source in &self.sources {
            row.option(documents.load(at, source)?.as_ref(), Writer::value);
            check(&row)?;
        }
        if self.all {
            row.fields(&documents.load_all(at)?);
        }
        out.bytes(&row.0);
        check(&row)
    }
}

/// Serialized rows from the shards, used as the input of a pipeline.
pub(super) struct Rows<'a> {
    pub rows: Vec<&'a [u8]>,
    /// Values computed on the coordinating node. If `None`, computed values are read from the rows.
    pub computed: Option<&'a dyn Fn(usize, usize) -> Option<Value>>,
    pub deadline: Deadline<'a>,
    pub memory: MemoryGauge,
}

impl Rows<'_> {
    pub fn run(&self, plan: Plan, reply_bytes_max: usize, rng: &mut Rng) -> Result<Output> {
        let mut loader = Loader {
            rows: self,
            loads: Loads::of(&plan),
            current: None,
            values: Vec::new(),
            all: Vec::new(),
            next: 0,
            rng,
        };
        let bytes_max = reply_bytes_max.min(QUERY_BYTES_MAX);
        let mut run = Run::new(plan, Budget::new(bytes_max).within(self.memory.0));
        for at in 0..self.rows.len() {
            if !run.wants_more() {
                break;
            }
            run.add(at, &mut loader)?;
        }
        run.finish(&mut loader)
    }
}

struct Loader<'a> {
    rows: &'a Rows<'a>,
    loads: Loads,
    /// The most recently decoded row. `values` and `all` hold its contents.
    current: Option<usize>,
    values: Vec<Option<Value>>,
    all: Vec<(Text, Value)>,
    /// Index of the source that is expected to be loaded next, where the lookup starts.
    next: usize,
    rng: &'a mut Rng,
}

impl Loader<'_> {
    fn open(&mut self, at: usize) -> Result<()> {
        if self.current.replace(at) == Some(at) {
            return Ok(());
        }
        let from = &mut Reader::new(self.rows.rows[at]);
        self.values.clear();
        self.all.clear();
        for _ in &self.loads.sources {
            self.values.push(from.option(Reader::value)?);
        }
        if self.loads.all {
            self.all = from.fields()?;
        }
        Ok(())
    }
}

impl Documents for Loader<'_> {
    fn load(&mut self, at: usize, source: &Source) -> Result<Option<Value>> {
        if let (Source::Computed(which), Some(computed)) = (source, self.rows.computed) {
            return Ok(computed(at, *which));
        }
        self.open(at)?;
        let sources = &self.loads.sources;
        let mut order = (self.next..sources.len()).chain(0..self.next);
        let found = order.find(|it| sources[*it] == *source).ok_or(UNREADABLE)?;
        self.next = found + 1;
        Ok(self.values.get(found).cloned().flatten())
    }

    fn load_all(&mut self, at: usize) -> Result<Vec<(Text, Value)>> {
        self.open(at).map(|()| self.all.clone())
    }

    fn random(&mut self, bound: usize) -> usize {
        self.rng.index(bound)
    }

    fn check_time(&mut self) -> Result<()> {
        self.rows.deadline.check()
    }

    fn tick(&self) {
        self.rows.deadline.scope.tick();
    }
}

pub(super) fn write_schema(schema: &Schema, out: &mut Writer) {
    out.bytes(&body_of(schema));
}

pub(super) fn read_schema(body: &[u8]) -> Result<Schema> {
    Ok(schema_in(body).ok_or(UNREADABLE)?)
}

/// Returns the indices of the hits that can affect the output, in ascending order.
fn select(hits: &Hits<'_>, plan: Plan, deadline: Deadline, rng: &mut Rng) -> Result<Vec<usize>> {
    let Some(selection) = plan.into_selection() else {
        return Ok((0..hits.docs.len()).collect());
    };
    let output = hits.run(selection, deadline, rng)?;
    let rows = output.rows.into_iter().inspect(|_| hits.view.scope.tick());
    let mut selected: Vec<usize> = rows.map(|it| it.document).collect();
    selected.sort_unstable();
    Ok(selected)
}

pub(crate) fn write_rows(
    view: &mut View<'_>,
    call: &mut Call<'_>,
    words: &[&[u8]],
    out: &mut Writer,
) -> Result<()> {
    let request = Request::parse(words)?;
    let format = request.options.format(view, call.proto)?;
    let profile = &mut Profile::default();
    with_hits(
        view,
        &request,
        format,
        profile,
        |hits, plan, query, deadline| {
            let (loads, all) = (Loads::of(&plan), hits.docs.len());
            // Send all KNN hits: only the coordinating node can tell which are globally nearest.
            let selected = match query.knn() {
                Some(_) => (0..all).collect(),
                None => select(hits, plan, deadline, call.rng)?,
            };
            out.bytes(hits.view.name);
            write_schema(hits.view.index.schema(), out);
            out.list(query.distance_names(), |out, it| out.bytes(it));
            out.format(format);
            out.option(query.knn(), Writer::count);
            out.count(all - selected.len());
            out.count(selected.len());
            let loader = &mut hits.loader(deadline, call.rng);
            for at in selected {
                if query.knn().is_some() {
                    let distance = (hits.computed)(at, 0).and_then(|it| it.to_number());
                    out.float(distance.unwrap_or_default());
                }
                loads.write(loader, at, out, reply_bytes_max(hits.view))?;
            }
            Ok(())
        },
    )
}

/// One shard's decoded response.
struct Sent<'a> {
    index: &'a [u8],
    schema: &'a [u8],
    distances: Vec<Vec<u8>>,
    format: Format,
    nearest: Option<usize>,
    /// The number of omitted matches, which affect only the reported total.
    left_out: usize,
    /// The serialized rows, each with its distance (0 unless this is a KNN query).
    rows: Vec<(f64, &'a [u8])>,
}

impl<'a> Sent<'a> {
    fn read(body: &'a [u8], on_row: &mut dyn FnMut() -> Result<()>) -> Result<Sent<'a>> {
        let from = &mut Reader::new(body);
        let mut sent = Sent {
            index: from.bytes()?,
            schema: from.bytes()?,
            distances: from.list(|it| it.bytes().map(<[u8]>::to_vec))?,
            format: from.format()?,
            nearest: from.option(Reader::count)?,
            left_out: from.count()?,
            rows: Vec::new(),
        };
        sent.rows = from.list(|it| {
            on_row()?;
            let distance = sent.nearest.map_or(Ok(0.0), |_| it.float())?;
            Ok((distance, it.bytes()?))
        })?;
        Ok(sent)
    }
}

/// The context of [`merge_rows`].
pub(crate) struct Merging<'a> {
    pub scope: &'a Scope<'a>,
    pub settings: &'a Settings,
    pub user: &'a [u8],
    pub reply_bytes_max: usize,
    pub memory: MemoryGauge,
}

/// Runs the pipeline on the shards' rows. The call's arguments start at the query string. Writes
/// the reply or, with `WITHCURSOR`, returns the cursor.
pub(crate) fn merge_rows(
    merging: Merging<'_>,
    call: &mut Call<'_>,
    bodies: &[&[u8]],
    profile: &mut Profile,
) -> Result<Option<Cursor>> {
    let (scope, settings) = (merging.scope, merging.settings);
    let request = Request::parse(call.argv)?;
    request.check_profile(profile)?;
    /// The memory of a row in the lists below, which double. An empty row is sent as one byte.
    const ROW_BYTES: usize = 64;
    let (memory, mut bytes) = (merging.memory, 0);
    let on_row = &mut || {
        scope.tick();
        bytes += ROW_BYTES;
        crate::query::check_room(bytes, memory.room().max(holdfast_resp::UNCHECKED_BYTES))
    };
    let mut all = Sent::read(bodies.first().ok_or(UNREADABLE)?, on_row)?;
    for body in &bodies[1..] {
        let sent = Sent::read(body, on_row)?;
        all.left_out = all.left_out.saturating_add(sent.left_out);
        all.rows.extend(sent.rows);
    }
    if let Some(nearest) = all.nearest {
        all.rows.sort_by(|a, b| a.0.total_cmp(&b.0));
        all.rows.truncate(nearest);
    }
    let plan = request.plan(&read_schema(all.schema)?, &all.distances)?;
    let total = all.rows.len().checked_add(all.left_out).ok_or(UNREADABLE)?;
    profile.gathered(all.nearest.is_some(), total);
    let rows = Rows {
        rows: all
            .rows
            .iter()
            .inspect(|_| scope.tick())
            .map(|it| it.1)
            .collect(),
        computed: None,
        memory,
        deadline: request.options.deadline_by(settings, scope),
    };
    let mut output = rows.run(plan, merging.reply_bytes_max, call.rng)?;
    if !request.steps.groups() {
        output.counted += all.left_out;
        (output.rows.iter_mut()).for_each(|row| row.counted += all.left_out);
    }
    let keeper = CursorContext {
        scope,
        settings,
        index: all.index,
        user: merging.user,
    };
    keeper.reply(call, &request, output, all.format, profile)
}
