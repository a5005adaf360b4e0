//! Adapts a query's hits to serve as the input of an aggregation pipeline.

use std::collections::BTreeMap;

use holdfast_aggregate::{
    Attribute, Budget, Documents, Output, Plan, Result, Run, Schema, Source, Text, Value,
    parse_number,
};
use holdfast_engine::Rng;
use holdfast_index::{DocId, Highlighter, Kind};

use crate::query::options::Deadline;
use crate::query::reader::{self, Cell, Format, Selector};
use crate::query::reply_bytes_max;
use crate::view::View;

pub(super) struct Attributes<'a>(pub &'a holdfast_index::Schema);

impl Schema for Attributes<'_> {
    fn attribute(&self, name: &[u8]) -> Option<Attribute> {
        let id = self.0.field(name)?;
        let sortable = self.0.fields[id].sortable;
        Some(Attribute { id, sortable })
    }
}

pub(super) struct Hits<'a> {
    pub view: &'a View<'a>,
    pub docs: &'a [DocId],
    /// Returns a computed value, given an index into `docs` and an index into the plan's computed
    /// values.
    pub computed: &'a dyn Fn(usize, usize) -> Option<Value>,
    /// Present if the plan needs the matched terms.
    pub highlighter: Option<Highlighter>,
    pub format: Format,
}

impl Hits<'_> {
    pub fn loader<'a>(&'a self, deadline: Deadline<'a>, rng: &'a mut Rng) -> impl Documents {
        Loader {
            hits: self,
            selectors: BTreeMap::new(),
            deadline,
            rng,
        }
    }

    pub fn run(&self, plan: Plan, deadline: Deadline, rng: &mut Rng) -> Result<Output> {
        let budget = Budget::new(reply_bytes_max(self.view)).within(self.view.memory.0);
        let mut run = Run::new(plan, budget);
        let mut loader = self.loader(deadline, rng);
        for at in 0..self.docs.len() {
            if !run.wants_more() {
                break;
            }
            run.add(at, &mut loader)?;
        }
        run.finish(&mut loader)
    }
}

struct Loader<'a> {
    hits: &'a Hits<'a>,
    /// Selectors cached by name or path, so that each JSON path is parsed only once.
    selectors: BTreeMap<Vec<u8>, Selector>,
    deadline: Deadline<'a>,
    rng: &'a mut Rng,
}

impl<'a> Loader<'a> {
    fn key(&self, at: usize) -> &'a [u8] {
        self.hits.view.index.key(self.hits.docs[at])
    }

    fn read(&mut self, at: usize, name: &[u8]) -> Result<Option<Value>> {
        if !self.selectors.contains_key(name) {
            let selector = Selector::new(self.hits.view.index.schema(), name);
            self.selectors.insert(name.to_vec(), selector);
        }
        let (key, documents) = (self.key(at), self.hits.view.keys.documents());
        let Some(source) = documents.get(key) else {
            return Ok(None);
        };
        let cell =
            self.selectors[name].read(key, source, self.hits.format, self.hits.view.room())?;
        Ok(cell.map(Cell::into_value))
    }

    fn sortable(&mut self, at: usize, field: usize) -> Result<Option<Value>> {
        let index = self.hits.view.index;
        let sorted_by = reader::sortable(index, self.hits.docs[at], field);
        let (schema, format) = (index.schema(), self.hits.format);
        let has_many = schema.on == holdfast_index::Source::Json && format != Format::First;
        if sorted_by.as_ref().is_some_and(|it| !reader::is_rounded(it)) && !has_many {
            return Ok(sorted_by.map(Value::unrounded));
        }
        Ok(
            match (sorted_by, self.read(at, &schema.fields[field].name)?) {
                (Some(first), Some(Value::Dual(both))) => {
                    Some(Value::Dual((first, both.1.clone()).into()))
                }
                (first, read) => first.or(read),
            },
        )
    }

    /// Returns the distinct words of the document that the query matches, lowercased.
    fn matched_terms(&mut self, at: usize) -> Result<Option<Value>> {
        const TERMS_MAX: usize = 100;
        let Some(highlighter) = &self.hits.highlighter else {
            return Ok(None);
        };
        let mut terms = Vec::new();
        let language = self.hits.view.index.schema().language;
        let fields = self.hits.view.index.schema().fields.iter().enumerate();
        for (number, field) in fields.filter(|it| matches!(it.1.kind, Kind::Text { .. })) {
            let value = self.read(at, &field.name)?;
            let text = value.as_ref().and_then(Value::as_text).unwrap_or_default();
            for range in highlighter.matches(number, text) {
                let word = Value::text(&language.lower(&text[range]));
                if terms.len() < TERMS_MAX && !terms.contains(&word) {
                    terms.push(word);
                }
            }
        }
        Ok(Some(Value::List(terms.into())))
    }
}

impl Documents for Loader<'_> {
    fn load(&mut self, at: usize, source: &Source) -> Result<Option<Value>> {
        let fields = &self.hits.view.index.schema().fields;
        match source {
            Source::Attribute(field) => self.read(at, &fields[*field].name),
            Source::Sortable(field) => self.sortable(at, *field),
            Source::Path(path) => self.read(at, path),
            Source::Computed(which) => Ok((self.hits.computed)(at, *which)),
            Source::MatchedTerms => self.matched_terms(at),
        }
    }

    /// Numeric fields keep their original text in replies, but act as numbers in expressions.
    fn load_all(&mut self, at: usize) -> Result<Vec<(Text, Value)>> {
        let documents = self.hits.view.keys.documents();
        let Some(source) = documents.get(self.key(at)) else {
            return Ok(Vec::new());
        };
        let schema = self.hits.view.index.schema();
        let is_numeric = |name: &[u8]| {
            schema
                .field(name)
                .is_some_and(|it| schema.fields[it].kind == Kind::Numeric)
        };
        let mut all = Vec::new();
        for (name, cell) in reader::read_all(source, self.hits.format, self.hits.view.room())? {
            let mut value = cell.into_value();
            if let Some(number) = value
                .as_text()
                .filter(|_| is_numeric(&name))
                .and_then(parse_number)
            {
                value = Value::Dual((Value::Number(number), value).into());
            }
            if !reader::is_reserved(schema, &name) {
                all.push((Text::from(&*name), value));
            }
        }
        Ok(all)
    }

    fn random(&mut self, bound: usize) -> usize {
        self.rng.index(bound)
    }

    fn check_time(&mut self) -> Result<()> {
        self.deadline.check()
    }

    fn tick(&self) {
        self.hits.view.scope.tick();
    }
}
