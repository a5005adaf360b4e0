//! `FT.SEARCH`. The index selects the top hits; only the documents on the requested page are read,
//! directly into the reply.

use std::borrow::Cow;

use holdfast_aggregate::{Result, Top, Value, compare_cells, format_general, shown};
use holdfast_engine::Call;
use holdfast_index::{Found, Hit, Index, Kind, Order, Query, Reason};

use super::markup::Markup;
use super::options::{Deadline, Wanted};
use super::profile::Profile;
use super::reader::{self, Cell, Format, Selector};
use super::reply::{label, reply_value};
use super::request::Request;
use super::trees::reply_reason;
use super::{check_room, distance_names, reply_bytes_max};
use crate::source::Source;
use crate::view::View;

/// The source of a per-hit value.
enum Column {
    /// A vector distance, identified by its index among the query's distances.
    Distance(usize),
    /// A field whose value is stored in the index.
    Sortable(usize),
    Read(Selector),
}

/// Describes how to sort the hits and what to return for each.
pub(super) struct Page<'a> {
    request: &'a Request<'a>,
    index: &'a Index,
    format: Format,
    sort: Option<Column>,
    /// The leading fields of each hit. Without `RETURN`, the whole document follows them.
    columns: Vec<(&'a [u8], Column)>,
    payload: Option<Column>,
    markup: Option<Markup<'a>>,
}

pub(super) fn check_limits(view: &View<'_>, request: &Request<'_>) -> Result<()> {
    let results_max = view.settings.max_search_results as usize;
    for (name, value) in [("LIMIT", request.count), ("OFFSET", request.offset)] {
        if value > results_max {
            return Err(format!("{name} exceeds maximum of {results_max}"));
        }
    }
    Ok(())
}

pub(super) fn search(
    view: &mut View<'_>,
    call: &mut Call<'_>,
    request: &Request<'_>,
    profile: &mut Profile,
) -> Result<()> {
    check_limits(view, request)?;
    let deadline = request.options.deadline(view);
    let query = request.query(view)?;
    profile.parsed(&query);
    let page = Page::new(
        view,
        request,
        &query,
        request.options.format(view, call.proto)?,
    )?;
    profile.planned();
    let found = page.find(view, &query, request.end(), deadline)?;
    profile.searched(found.total);
    profile.inspect(view, &request.options, &query)?;
    let hits = found.hits.get(request.offset..).unwrap_or_default();
    profile.step("Sorter", found.hits.len());
    let frame = request.frame(found.total, hits.len(), page.format);
    let start = call.reply.len();
    frame.open(call, profile);
    let reasons = request.options.reasons(view, &query, hits)?;
    for (at, hit) in hits.iter().enumerate() {
        deadline.check()?;
        let end_max = start + reply_bytes_max(view).min(view.output_bytes_max);
        frame.open_result(call);
        page.reply_hit(view, call, &found, (hit, reasons.get(at)), end_max)?;
        frame.close_result(call);
    }
    if !request.no_content {
        profile.step("Loader", hits.len());
    }
    frame.close(call, profile);
    Ok(())
}

impl<'a> Page<'a> {
    pub fn new(
        view: &View<'a>,
        request: &'a Request<'a>,
        query: &'a Query,
        format: Format,
    ) -> Result<Self> {
        let schema = view.index.schema();
        let distances = distance_names(schema, query)?;
        let distance = |name: &[u8]| {
            distances
                .iter()
                .position(|it| it == name)
                .map(Column::Distance)
        };
        let read = |path: &[u8]| {
            distance(path).unwrap_or_else(|| Column::Read(Selector::new(schema, path)))
        };
        let sort_column = |name: &[u8]| match schema.field(name).map(|it| (it, &schema.fields[it]))
        {
            Some((at, field)) if field.sortable || field.kind == Kind::Numeric => {
                Ok(Column::Sortable(at))
            }
            Some(_) => Ok(read(name)),
            None => distance(name)
                .ok_or_else(|| format!("Property `{}` not loaded nor in schema", shown(name))),
        };
        let sort_name = request.sort.map(|it| it.0).filter(|_| request.count > 0);
        let mut columns = Vec::new();
        match &request.returned {
            _ if request.no_content => {}
            Some(returned) => {
                columns.extend(returned.iter().map(|(path, name)| (*name, read(path))))
            }
            None => {
                columns.extend(distances.iter().map(|name| (&name[..], read(name))));
                if let Some(name) = sort_name.filter(|it| distance(it).is_none()) {
                    let column = if format == Format::First {
                        sort_column(name)?
                    } else {
                        read(name)
                    };
                    columns.push((name, column));
                }
            }
        }
        columns.retain(|it| !reader::is_reserved(schema, it.0));
        // Order the fields as RediSearch does: distances, the sort key, then highlighted or
        // summarized fields.
        let marked = request.marked();
        columns.sort_by_cached_key(|(name, column)| match column {
            Column::Distance(at) => (0, *at),
            _ if sort_name == Some(name) => (1, 0),
            _ => (
                2,
                marked
                    .iter()
                    .position(|it| it == name)
                    .unwrap_or(usize::MAX),
            ),
        });
        let payload = schema.payload_field.as_ref().filter(|_| request.payloads);
        Ok(Page {
            request,
            index: view.index,
            format,
            sort: sort_name.map(sort_column).transpose()?,
            columns,
            payload: payload.map(|it| Column::Read(Selector::new(schema, it))),
            markup: Markup::new(view, request, query)?,
        })
    }

    /// Returns whether the hits are sorted by ascending KNN distance.
    pub fn is_nearest_first(&self) -> bool {
        let is_ascending = self.request.sort.is_some_and(|it| !it.1);
        matches!(self.sort, Some(Column::Distance(0))) && is_ascending
    }

    /// Returns a hit's `SORTBY` value.
    pub fn sort_value(&self, view: &View<'_>, found: &Found, hit: &Hit) -> Result<Option<Value>> {
        let key = self.index.key(hit.doc);
        Ok(match &self.sort {
            None => None,
            Some(Column::Distance(at)) => found.distance(hit.doc, *at).map(Value::Number),
            Some(Column::Sortable(field)) => reader::sortable(self.index, hit.doc, *field),
            Some(Column::Read(selector)) => {
                let documents = view.keys.documents();
                let source = documents.get(key);
                let read = source.map(|it| selector.read(key, it, self.format, view.room()));
                read.transpose()?.flatten().map(Cell::into_value)
            }
        })
    }

    /// Runs the query and returns the first `end` hits in order.
    pub fn find(
        &self,
        view: &mut View<'_>,
        query: &Query,
        end: usize,
        deadline: Deadline,
    ) -> Result<Found> {
        let request = self.request;
        let descending = request.sort.is_some_and(|it| it.1);
        let ascending = !descending;
        let (limit, order) = match self.sort {
            // Sort KNN hits by distance by default, as valkey-search does. Its clients rely on
            // this.
            None if query.knn().is_some() && !request.scores => {
                (end, Order::Distance { at: 0, ascending })
            }
            None => (end, Order::Score),
            Some(Column::Distance(at)) => (end, Order::Distance { at, ascending }),
            Some(Column::Sortable(field)) => (end, Order::Field { field, ascending }),
            Some(Column::Read(_)) => (usize::MAX, Order::Written),
        };
        let wanted = Wanted {
            limit,
            order,
            scores: request.scores,
        };
        let mut found = request.options.find(view, query, wanted, deadline)?;
        if !matches!(self.sort, Some(Column::Read(_))) {
            return Ok(found);
        }
        let order = |a: &(Option<Value>, usize), b: &(Option<Value>, usize)| {
            view.scope.tick();
            let tie = if descending {
                b.1.cmp(&a.1)
            } else {
                a.1.cmp(&b.1)
            };
            compare_cells(a.0.as_ref(), b.0.as_ref(), descending).then(tie)
        };
        let size = |it: &(Option<Value>, usize)| {
            3 * size_of_val(it) + it.0.as_ref().map_or(0, Value::memory)
        };
        let (mut top, mut kept_bytes) = (Top::new(end), 0);
        for (at, hit) in found.hits.iter().enumerate() {
            deadline.check()?;
            let entry = (self.sort_value(view, &found, hit)?, at);
            kept_bytes += size(&entry);
            check_room(kept_bytes, view.room())?;
            top.offer(entry, order, |it| kept_bytes -= size(&it));
        }
        let sorted = top.take(order, drop).into_iter();
        found.hits = sorted
            .inspect(|_| view.scope.tick())
            .map(|it| found.hits[it.1])
            .collect();
        Ok(found)
    }

    pub fn reply_hit(
        &self,
        view: &View<'_>,
        call: &mut Call<'_>,
        found: &Found,
        (hit, reason): (&Hit, Option<&Reason>),
        end_max: usize,
    ) -> Result<()> {
        let (request, key) = (self.request, self.index.key(hit.doc));
        let reads = !request.no_content || request.payloads || request.sort_keys;
        let documents = view.keys.documents();
        let source = reads.then(|| documents.get(key)).flatten();
        let cell = |column: &Column| match column {
            Column::Distance(at) => Ok(found
                .distance(hit.doc, *at)
                .map(Value::Number)
                .map(Cell::Value)),
            Column::Sortable(field) => {
                Ok(
                    reader::shown_sortable(self.index, hit.doc, *field, source, view.room())
                        .map(Cell::Value),
                )
            }
            Column::Read(selector) => source.map_or(Ok(None), |it| {
                selector.read(key, it, self.format, view.room())
            }),
        };
        let value = |column: &Option<Column>| -> Result<Value> {
            let cell = column.as_ref().map(cell).transpose()?.flatten();
            Ok(cell.map_or(Value::Null, Cell::into_value))
        };
        label(call, "id");
        call.reply_bulk(key);
        if request.scores {
            label(call, "score");
            reason.inspect(|_| call.reply_array(2));
            call.reply_double(hit.score);
            reason.inspect(|it| reply_reason(call, it));
        }
        if request.payloads {
            label(call, "payload");
            reply_value(call, value(&self.payload)?.first(), Format::First);
        }
        if request.sort_keys {
            label(call, "sortkey");
            reply_sort_key(call, &value(&self.sort)?);
        }
        if request.no_content {
            return check_size(call.reply.len(), end_max);
        }
        let (mut fields, mut end) = (Vec::with_capacity(self.columns.len()), call.reply.len());
        for (name, column) in &self.columns {
            if let Some(cell) = cell(column)? {
                end += cell.memory();
                check_size(end, end_max)?;
                fields.push((Cow::Borrowed(*name), cell));
            }
        }
        if let (None, Some(source)) = (&request.returned, source) {
            self.add_document(&mut fields, source, view.room())?;
        }
        self.reply_fields(view, call, &fields, end_max)
    }

    fn reply_fields(
        &self,
        view: &View<'_>,
        call: &mut Call<'_>,
        fields: &[(Cow<'_, [u8]>, Cell<'_>)],
        end_max: usize,
    ) -> Result<()> {
        label(call, "extra_attributes");
        call.reply_map(fields.len());
        for (name, cell) in fields {
            call.reply_bulk(name);
            match (cell, &self.markup) {
                (Cell::Bytes(text), None) => {
                    check_size(call.reply.len() + text.len(), end_max)?;
                    call.reply_bulk(text);
                }
                (Cell::Bytes(text), Some(markup)) => {
                    markup.check_room(name, text, view.room())?;
                    check_size(
                        call.reply
                            .len()
                            .saturating_add(markup.added_max(name, text)),
                        end_max,
                    )?;
                    call.reply_bulk(markup.render(name, text).as_deref().unwrap_or(text));
                }
                (Cell::Value(value), _) => reply_value(call, value, self.format),
            }
            check_size(call.reply.len(), end_max)?;
        }
        Ok(())
    }

    /// Appends the document's fields. A hash field replaces a sort key of the same name, but not a
    /// distance.
    fn add_document<'s>(
        &self,
        fields: &mut Vec<(Cow<'s, [u8]>, Cell<'s>)>,
        source: Source<'s>,
        room: usize,
    ) -> Result<()> {
        let leading = fields.len();
        let is_distance = |name: &[u8]| {
            (self.columns.iter()).any(|it| it.0 == name && matches!(it.1, Column::Distance(_)))
        };
        for (name, cell) in reader::read_all(source, self.format, room)? {
            match fields[..leading].iter_mut().find(|it| it.0 == name) {
                Some(_) if is_distance(&name) => {}
                Some(field) => field.1 = cell,
                None if reader::is_reserved(self.index.schema(), &name) => {}
                None => fields.push((name, cell)),
            }
        }
        Ok(())
    }
}

fn check_size(end: usize, end_max: usize) -> Result<()> {
    match end > end_max {
        true => Err("ERR reply exceeds the output buffer limit".into()),
        false => Ok(()),
    }
}

/// Writes a sort key, prefixing a number with `#` and a string with `$`.
fn reply_sort_key(call: &mut Call<'_>, value: &Value) {
    match value.first() {
        Value::Number(it) => call.reply_bulk(format!("#{}", format_general(*it, 17)).as_bytes()),
        Value::Text(text) => call.reply_bulk(&[b"$", &text[..]].concat()),
        _ => call.reply_null(),
    }
}
