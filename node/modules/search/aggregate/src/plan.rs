//! Resolves the names in a pipeline's steps to columns, and adds the loads that the steps imply.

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

/// The most columns that rows may have.
const COLUMNS_MAX: usize = 8192;
/// The rows that `SORTBY` keeps without `MAX` or `LIMIT`.
const SORTED_ROWS: usize = 10;

/// An attribute of the index.
#[derive(Clone, Copy, Debug)]
pub struct Attribute {
    pub id: usize,
    /// Whether steps may use it without a `LOAD`.
    pub sortable: bool,
}

/// What a plan needs to know of an index.
pub trait Schema {
    fn attribute(&self, name: &[u8]) -> Option<Attribute>;
}

/// The name of a value that the query has for each document, such as a distance or the score.
#[derive(Clone, Copy, Debug)]
pub enum Computed<'a> {
    Shown(&'a [u8]),
    /// Steps can use it, but replies have it only after a `LOAD`.
    OnDemand(&'a [u8]),
}

/// Where the value of a column comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The document's value for the attribute with this id.
    Attribute(usize),
    /// The same as it is sorted by, which may be in lower case.
    Sortable(usize),
    /// A hash field, a JSON path or `__key`.
    Path(Text),
    /// What the query has computed, by its position in the names given to [`Plan::new`].
    Computed(usize),
    /// The list of the query's terms that the document has.
    MatchedTerms,
}

#[derive(Debug, Default)]
pub(crate) struct Column {
    /// Only steps use it: replies leave it out.
    pub hidden: bool,
    /// A `LOAD` has nothing to add to it.
    complete: bool,
    /// `LOAD *` does not overwrite it.
    pub computed: bool,
}

pub(crate) type Columns = IndexMap<Text, Column, RandomState>;

#[derive(Debug)]
pub(crate) enum Stage {
    Load(Vec<(usize, Source)>),
    /// With the columns that take a field of their name, if the document has it.
    LoadAll(IndexMap<Text, Option<usize>, RandomState>),
    /// With the columns of the expression's properties, and that of its value.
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
    /// Those behind the last stage.
    pub(crate) columns: Columns,
    /// Whether only the number of rows is asked for.
    pub(crate) counts_only: bool,
}

struct Planner<'a> {
    plan: Plan,
    /// Until the first grouping. After it, rows are no documents.
    schema: Option<&'a dyn Schema>,
    /// The stage of the last `LOAD *`.
    loaded_all: Option<usize>,
    /// The number of computed values. They have the first columns.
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

    /// Whether it loads [`Source::MatchedTerms`].
    pub fn needs_terms(&self) -> bool {
        self.stages.iter().any(|stage| match stage {
            Stage::Load(loads) => loads.iter().any(|it| it.1 == Source::MatchedTerms),
            _ => false,
        })
    }

    /// The most documents that can change the output.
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

    /// Adds a column, or changes the one of this name.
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

    /// The column that a step reads. Sortable attributes are always at hand, and others with `may_load` or after `LOAD *`.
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
            // The attribute first, so that a field of its name is shown as `LOAD *` gives it.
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
