//! The planner: resolves the names in a pipeline's steps to columns and inserts the implicit loads.

use std::hash::RandomState;

use indexmap::IndexMap;

use crate::Result;
use crate::args::shown;
use crate::expression::{Expression, MATCHED_TERMS};
use crate::group::Grouping;
use crate::reduce::Reducer;
use crate::sort::Sorting;
use crate::steps::{Arrange, Reduce, Step, Steps};
use crate::value::Text;

/// Maximum number of columns in a row.
const COLUMNS_MAX: usize = 8192;
/// Number of rows that `SORTBY` keeps if neither `MAX` nor `LIMIT` is given.
const SORTED_ROWS: usize = 10;

/// An attribute of the index.
#[derive(Clone, Copy, Debug)]
pub struct Attribute {
    pub id: usize,
    /// Whether steps may use it without a `LOAD`.
    pub sortable: bool,
}

/// The planner's view of an index schema.
pub trait Schema {
    fn attribute(&self, name: &[u8]) -> Option<Attribute>;
}

/// The name of a per-document value computed by the query, such as a distance or the score.
#[derive(Clone, Copy, Debug)]
pub enum Computed<'a> {
    Shown(&'a [u8]),
    /// Available to steps, but included in replies only after an explicit `LOAD`.
    OnDemand(&'a [u8]),
}

/// Where the value of a column comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The document's value for the attribute with this id.
    Attribute(usize),
    /// The attribute's sort key, which may be lowercased.
    Sortable(usize),
    /// A hash field, a JSON path or `__key`.
    Path(Text),
    /// A value computed by the query, identified by its index in the names passed to [`Plan::new`].
    Computed(usize),
    /// The list of query terms that occur in the document.
    MatchedTerms,
}

#[derive(Debug, Default)]
pub(crate) struct Column {
    /// Whether the column is used only by steps and omitted from replies.
    pub hidden: bool,
    /// Whether the column already has its final value, so that a `LOAD` need not fetch it.
    complete: bool,
    /// Whether the value is computed. `LOAD *` does not overwrite such columns.
    pub computed: bool,
}

pub(crate) type Columns = IndexMap<Text, Column, RandomState>;

#[derive(Debug)]
pub(crate) enum Stage {
    Load(Vec<(usize, Source)>),
    /// `LOAD *`. Maps a field name to the column that receives the field, or to `None` if the field
    /// is to be skipped.
    LoadAll(IndexMap<Text, Option<usize>, RandomState>),
    /// `APPLY`: the expression, the columns of its properties, and the output column.
    Apply(Expression, Vec<usize>, usize),
    Filter(Expression, Vec<usize>),
    Group(Grouping),
    Sort(Sorting),
    Page {
        skip: usize,
        take: usize,
    },
}

/// A pipeline that is ready to run.
#[derive(Debug, Default)]
pub struct Plan {
    pub(crate) stages: Vec<Stage>,
    /// The output columns of the last stage.
    pub(crate) columns: Columns,
    /// Whether only the row count is requested.
    pub(crate) counts_only: bool,
}

struct Planner<'a> {
    plan: Plan,
    /// The index schema, or `None` after the first `GROUPBY`, when rows no longer correspond to
    /// documents.
    schema: Option<&'a dyn Schema>,
    /// Index of the stage of the most recent `LOAD *`.
    loaded_all: Option<usize>,
    /// The number of values computed by the query. They occupy the first columns.
    computed: usize,
}

impl Plan {
    pub fn new(steps: &Steps<'_>, schema: &dyn Schema, computed: &[Computed<'_>]) -> Result<Plan> {
        let mut planner = Planner {
            plan: Plan::default(),
            schema: Some(schema),
            loaded_all: None,
            computed: computed.len(),
        };
        for (at, it) in computed.iter().enumerate() {
            let (Computed::Shown(name) | Computed::OnDemand(name)) = it;
            let column = planner.new_column(name)?;
            planner.plan.columns[column].hidden = matches!(it, Computed::OnDemand(_));
            planner.load(column, Source::Computed(at));
        }
        steps.0.iter().try_for_each(|it| planner.step(it))?;
        Ok(planner.plan)
    }

    /// Returns whether the plan loads [`Source::MatchedTerms`].
    pub fn needs_terms(&self) -> bool {
        self.stages.iter().any(|stage| match stage {
            Stage::Load(loads) => loads.iter().any(|it| it.1 == Source::MatchedTerms),
            _ => false,
        })
    }

    /// Returns how many input documents can affect the output, or `usize::MAX` if all can.
    pub fn documents_wanted(&self) -> usize {
        let keeps_all =
            |it: &&Stage| matches!(it, Stage::Load(_) | Stage::LoadAll(_) | Stage::Apply(..));
        match self.stages.iter().find(|it| !keeps_all(it)) {
            Some(Stage::Page { skip, take }) => skip.saturating_add(*take),
            _ => usize::MAX,
        }
    }
}

impl Planner<'_> {
    fn step(&mut self, step: &Step<'_>) -> Result<()> {
        let stage = match step {
            Step::Load(paths) => return paths.iter().try_for_each(|it| self.load_path(it.0, it.1)),
            Step::LoadAll => {
                self.documents()?;
                self.loaded_all = Some(self.plan.stages.len());
                let columns = self.plan.columns.iter().enumerate();
                let target = |at, column: &Column| (!column.computed).then_some(at);
                let targets = columns.map(|(at, (name, it))| (name.clone(), target(at, it)));
                Stage::LoadAll(targets.collect())
            }
            Step::Apply(text, name) => {
                let (expression, inputs) = self.expression(text)?;
                Stage::Apply(expression, inputs, self.computed_column(name)?)
            }
            Step::Filter(text) => {
                let (expression, inputs) = self.expression(text)?;
                Stage::Filter(expression, inputs)
            }
            Step::Group(keys, reducers) => Stage::Group(self.grouping(keys, reducers)?),
            Step::Arrange(arrange) => return self.arrange(arrange),
        };
        self.plan.stages.push(stage);
        Ok(())
    }

    fn documents(&self) -> Result<&dyn Schema> {
        Ok((self.schema).ok_or("LOAD cannot be applied after projectors or reducers")?)
    }

    /// Adds a column, or replaces the existing column with the same name.
    fn put(&mut self, name: &[u8], column: Column) -> Result<usize> {
        if self.plan.columns.len() == COLUMNS_MAX {
            return Err(format!("Cannot have more than {COLUMNS_MAX} properties"));
        }
        Ok(self.plan.columns.insert_full(name.into(), column).0)
    }

    fn computed_column(&mut self, name: &[u8]) -> Result<usize> {
        let column = Column {
            hidden: false,
            complete: true,
            computed: true,
        };
        self.put(name, column)
    }

    fn new_column(&mut self, name: &[u8]) -> Result<usize> {
        if self.plan.columns.contains_key(name) {
            let name = shown(name);
            return Err(format!("Property `{name}` specified more than once"));
        }
        self.computed_column(name)
    }

    fn load(&mut self, column: usize, source: Source) {
        match self.plan.stages.last_mut() {
            Some(Stage::Load(loads)) => loads.push((column, source)),
            _ => self.plan.stages.push(Stage::Load(vec![(column, source)])),
        }
    }

    fn load_path(&mut self, path: &[u8], name: &[u8]) -> Result<()> {
        let computed = self
            .plan
            .columns
            .get_index_of(path)
            .filter(|it| *it < self.computed);
        let source = match (self.documents()?.attribute(path), computed) {
            (Some(attribute), _) => Source::Attribute(attribute.id),
            (None, Some(at)) => Source::Computed(at),
            (None, None) => Source::Path(path.into()),
        };
        if let Some(column) = self.plan.columns.get_mut(name).filter(|it| it.complete) {
            column.hidden = false;
            return Ok(());
        }
        let column = Column {
            complete: true,
            ..Column::default()
        };
        let column = self.put(name, column)?;
        self.load(column, source);
        Ok(())
    }

    /// Resolves a step's input property to a column, adding a load if needed. Sortable attributes
    /// are always available; other attributes only if `may_load` is set or after `LOAD *`.
    fn input(&mut self, name: &[u8], may_load: bool, hidden: bool) -> Result<Option<usize>> {
        if let Some(column) = self.plan.columns.get_index_of(name) {
            return Ok(Some(column));
        }
        let source = match self.schema.map(|it| it.attribute(name)) {
            Some(_) if name == MATCHED_TERMS => Source::MatchedTerms,
            Some(Some(it)) if self.loaded_all.is_some() => Source::Attribute(it.id),
            Some(Some(it)) if it.sortable => Source::Sortable(it.id),
            Some(Some(it)) if may_load => Source::Attribute(it.id),
            _ => return Ok(None),
        };
        let column = Column {
            hidden: hidden || source == Source::MatchedTerms,
            complete: matches!(source, Source::Attribute(_)),
            computed: false,
        };
        let column = self.put(name, column)?;
        match self.loaded_all {
            // Load the attribute before `LOAD *`, so that a document field with the same name
            // overrides it in the reply.
            Some(at) => {
                if let Stage::LoadAll(targets) = &mut self.plan.stages[at] {
                    targets.insert(name.into(), Some(column));
                }
                self.plan
                    .stages
                    .insert(at, Stage::Load(vec![(column, source)]));
                self.loaded_all = Some(at + 1);
            }
            None => self.load(column, source),
        }
        Ok(Some(column))
    }

    fn expression(&mut self, text: &[u8]) -> Result<(Expression, Vec<usize>)> {
        let expression = Expression::parse(text)?;
        let mut inputs = Vec::new();
        for name in expression.properties() {
            let unknown = || match &name[..] {
                MATCHED_TERMS => "matched_terms cannot be applied after GROUPBY".into(),
                name => format!("Property `{}` not loaded nor in pipeline", shown(name)),
            };
            inputs.push(self.input(name, false, false)?.ok_or_else(unknown)?);
        }
        Ok((expression, inputs))
    }

    fn grouping(&mut self, keys: &[&[u8]], reduces: &[Reduce<'_>]) -> Result<Grouping> {
        let mut columns = Vec::new();
        for name in keys {
            let unknown = || format!("No such property `{}`", shown(name));
            columns.push(self.input(name, true, false)?.ok_or_else(unknown)?);
        }
        let mut input = |name: &[u8]| {
            self.input(name, true, true)?.ok_or_else(|| {
                let name = shown(name);
                format!("Property `{name}` not present in document or pipeline")
            })
        };
        let reducers = reduces.iter().map(|it| Reducer::new(it, &mut input));
        let reducers = reducers.collect::<Result<_>>()?;
        self.schema = None;
        self.plan.columns.clear();
        for name in (keys.iter().copied()).chain(reduces.iter().map(|it| &it.name[..])) {
            self.new_column(name)?;
        }
        Ok(Grouping::new(columns, reducers))
    }

    fn arrange(&mut self, arrange: &Arrange<'_>) -> Result<()> {
        if arrange.limit == Some(0) {
            self.plan.counts_only = true;
            return Ok(());
        }
        let mut keys = Vec::new();
        for (name, descending) in &arrange.keys {
            let unknown = || format!("Property `{}` not loaded nor in schema", shown(name));
            let column = self.input(name, true, false)?.ok_or_else(unknown)?;
            keys.push((column, *descending));
        }
        let (skip, take) = (arrange.offset, arrange.limit.unwrap_or(SORTED_ROWS));
        if !keys.is_empty() {
            let sorting = Sorting::new(keys, skip.saturating_add(take));
            self.plan.stages.push(Stage::Sort(sorting));
        }
        self.plan.stages.push(Stage::Page { skip, take });
        Ok(())
    }
}
