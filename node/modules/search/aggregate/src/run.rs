//! Pipeline execution. Each row passes through the stages until one of them drops or buffers it.

use crate::Result;
use crate::expression::Expression;
use crate::plan::{Columns, Plan, Source, Stage};
use crate::value::{Text, Value};

/// Access to the documents that a query matched, identified by the numbers passed to [`Run::add`].
pub trait Documents {
    fn load(&mut self, document: usize, source: &Source) -> Result<Option<Value>>;

    /// Returns all fields of the document, for `LOAD *`.
    fn load_all(&mut self, document: usize) -> Result<Vec<(Text, Value)>>;

    /// Returns a random number in `0..bound`.
    fn random(&mut self, bound: usize) -> usize;

    /// Checks for a timeout. Called for each row; an error aborts the run.
    fn check_time(&mut self) -> Result<()> {
        Ok(())
    }

    /// Called for each small step of work that cannot be aborted, such as a comparison in a sort.
    /// The caller may pause the run here.
    fn tick(&self) {}
}

/// Tracks a pipeline's memory usage against a limit.
#[derive(Debug)]
pub struct Budget {
    bytes_max: usize,
    used: usize,
    room: Option<fn() -> u64>,
}

impl Budget {
    /// Memory up to this size is always available.
    const BYTES_MIN: usize = 1 << 20;

    pub fn new(bytes_max: usize) -> Self {
        Budget {
            bytes_max,
            used: 0,
            room: None,
        }
    }

    /// Also limits the query to a share of what the process can still allocate, which concurrent
    /// queries reduce.
    pub fn within(self, room: Option<fn() -> u64>) -> Self {
        Budget { room, ..self }
    }

    pub fn spend(&mut self, bytes: usize) -> Result<()> {
        self.check(bytes)?;
        self.used += bytes;
        Ok(())
    }

    pub fn refund(&mut self, bytes: usize) {
        self.used -= bytes;
    }

    /// Evaluates an expression, whose temporary values may be as large as the whole budget.
    fn evaluate(&self, expression: &Expression, inputs: &[usize], row: &Row) -> Result<Value> {
        let property = |at: usize| row.cell(inputs[at]).cloned();
        expression.evaluate_within(&property, self.bytes_max.max(Self::BYTES_MIN))
    }

    fn check(&self, bytes: usize) -> Result<()> {
        let total = self.used.saturating_add(bytes);
        if total > Self::BYTES_MIN && self.room.is_some_and(|room| room() / 4 < total as u64) {
            return Err("OOM The query needs more memory than the node has left".into());
        }
        match bytes > self.bytes_max - self.used {
            true => Err(format!(
                "The query needs more than {} bytes of memory",
                self.bytes_max
            )),
            false => Ok(()),
        }
    }
}

#[derive(Debug, Default)]
pub struct Row {
    /// The source document. Meaningless after `GROUPBY`.
    pub document: usize,
    /// The number of documents read (or groups found) at the time this row reached the output.
    pub counted: usize,
    cells: Vec<Option<Value>>,
    /// Fields loaded by `LOAD *` that had no column at that stage.
    others: Vec<(Text, Value)>,
}

impl Row {
    pub(crate) fn of(values: impl Iterator<Item = Value>) -> Row {
        Row {
            cells: values.map(Some).collect(),
            ..Row::default()
        }
    }

    pub(crate) fn cell(&self, column: usize) -> Option<&Value> {
        self.cells.get(column)?.as_ref()
    }

    fn set(&mut self, column: usize, value: Value) {
        if self.cells.len() <= column {
            self.cells.resize(column + 1, None);
        }
        self.cells[column] = Some(value);
    }

    fn spare_bytes(&self) -> usize {
        (self.cells.capacity() - self.cells.len()) * size_of::<Option<Value>>()
            + (self.others.capacity() - self.others.len()) * size_of::<(Text, Value)>()
    }

    pub fn memory(&self) -> usize {
        let cell = |it: &Option<Value>| it.as_ref().map_or(size_of::<Value>(), Value::memory);
        let other = |(name, value): &(Text, Value)| 32 + name.len() + value.memory();
        let cells: usize = self.cells.iter().map(cell).sum();
        size_of::<Row>() + cells + self.others.iter().map(other).sum::<usize>()
    }
}

/// The result of a pipeline.
#[derive(Debug)]
pub struct Output {
    pub rows: std::collections::VecDeque<Row>,
    /// Memory allocated for the rows, the columns and the stages, in bytes.
    pub memory: usize,
    /// The final value of the counter described at [`Row::counted`].
    pub counted: usize,
    /// Each stage's name and the number of rows it emitted.
    pub stages: Vec<(&'static str, usize)>,
    columns: Columns,
}

impl Output {
    pub fn take_row(&mut self) -> Option<Row> {
        let row = self.rows.pop_front()?;
        self.memory -= row.memory() + row.spare_bytes();
        Some(row)
    }

    /// Returns the names and values of `row` that appear in a reply.
    pub fn fields<'a>(
        &'a self,
        row: &'a Row,
    ) -> impl Iterator<Item = (&'a [u8], &'a Value)> + Clone {
        let cells = self.columns.iter().zip(&row.cells);
        let cells = cells.filter(|((_, column), _)| !column.hidden);
        let cells = cells.filter_map(|((name, _), cell)| Some((&name[..], cell.as_ref()?)));
        let others = row.others.iter().map(|(name, value)| (&name[..], value));
        cells.chain(others.filter(|(name, _)| !self.columns.contains_key(*name)))
    }
}

#[derive(Debug)]
pub struct Run {
    stages: Vec<Stage>,
    counts_only: bool,
    /// The stages before this index need no more rows, because a `LIMIT` has been reached.
    satisfied: usize,
    /// Index of the first stage that buffers rows (grouping or sorting).
    first_buffering: usize,
    budget: Budget,
    output: Output,
}

impl Run {
    pub fn new(plan: Plan, budget: Budget) -> Run {
        let is_holding = |it: &Stage| matches!(it, Stage::Group(_) | Stage::Sort(_));
        /// A column's slot in the map, and the header of its name.
        const COLUMN_BYTES: usize = 56;
        let memory = plan.columns.keys().map(|it| it.len()).sum::<usize>()
            + plan.columns.capacity() * COLUMN_BYTES
            + plan.stages.len() * size_of::<(&str, usize)>();
        Run {
            counts_only: plan.counts_only,
            satisfied: 0,
            first_buffering: (plan.stages.iter().position(is_holding)).unwrap_or(plan.stages.len()),
            budget,
            output: Output {
                rows: Default::default(),
                memory,
                counted: 0,
                stages: plan.stages.iter().map(|it| (name(it), 0)).collect(),
                columns: plan.columns,
            },
            stages: plan.stages,
        }
    }

    /// Returns whether more documents could change the output.
    pub fn wants_more(&self) -> bool {
        self.satisfied == 0 || self.satisfied > self.first_buffering
    }

    pub fn add(&mut self, document: usize, documents: &mut dyn Documents) -> Result<()> {
        self.output.counted += 1;
        let row = Row {
            document,
            ..Row::default()
        };
        let passed = self.pass(row, 0, documents);
        passed.inspect_err(|_| self.discard(documents))
    }

    /// Flushes buffered rows through the remaining stages and returns the output.
    pub fn finish(mut self, documents: &mut dyn Documents) -> Result<Output> {
        let flushed = (0..self.stages.len()).try_for_each(|at| self.flush(at, documents));
        flushed.inspect_err(|_| self.discard(documents))?;
        Ok(self.output)
    }

    /// Passes the rows that stage `at` has buffered to the next stage.
    fn flush(&mut self, at: usize, documents: &mut dyn Documents) -> Result<()> {
        let rows = match &mut self.stages[at] {
            Stage::Sort(sorting) => sorting.finish(&mut self.budget, documents),
            Stage::Group(grouping) => {
                let rows = grouping.finish(documents);
                self.output.counted = rows.len();
                rows
            }
            _ => return Ok(()),
        };
        let mut result = Ok(());
        for row in rows {
            if self.satisfied > at + 1 || result.is_err() {
                // The remaining rows are only freed.
                documents.tick();
                continue;
            }
            self.output.stages[at].1 += 1;
            result = self.pass(row, at + 1, documents);
        }
        result
    }

    /// Frees the rows of a failed run in small steps.
    fn discard(&mut self, documents: &dyn Documents) {
        for stage in &mut self.stages {
            match stage {
                Stage::Sort(sorting) => sorting.discard(documents),
                Stage::Group(grouping) => grouping.discard(documents),
                _ => {}
            }
        }
        self.output.rows.drain(..).for_each(|_| documents.tick());
    }

    fn pass(&mut self, mut row: Row, from: usize, documents: &mut dyn Documents) -> Result<()> {
        documents.check_time()?;
        let budget = &mut self.budget;
        // Bytes added to this row so far. They are not charged to the budget yet, but must fit in
        // it.
        let mut gained = 0;
        for (at, stage) in self.stages.iter_mut().enumerate().skip(from) {
            match stage {
                Stage::Load(loads) => {
                    for (column, source) in loads {
                        if let Some(value) = documents.load(row.document, source)? {
                            gained += value.memory();
                            budget.check(gained)?;
                            row.set(*column, value);
                        }
                    }
                }
                Stage::LoadAll(targets) => {
                    row.others.clear();
                    for (name, value) in documents.load_all(row.document)? {
                        match targets.get(&name) {
                            Some(Some(column)) => row.set(*column, value),
                            Some(None) => {}
                            None => row.others.push((name, value)),
                        }
                    }
                }
                Stage::Apply(expression, inputs, column) => {
                    let value = budget.evaluate(expression, inputs, &row)?;
                    gained += value.memory();
                    budget.check(gained)?;
                    row.set(*column, value);
                }
                Stage::Filter(expression, inputs) => {
                    if !budget.evaluate(expression, inputs, &row)?.is_true() {
                        return Ok(());
                    }
                }
                Stage::Group(grouping) => {
                    return grouping.add(&row, budget, &mut |it| documents.random(it));
                }
                Stage::Sort(sorting) => return sorting.add(row, budget, documents),
                Stage::Page { take: 0, .. } => return Ok(()),
                Stage::Page { skip: 0, take } => {
                    *take -= 1;
                    if *take == 0 {
                        self.satisfied = self.satisfied.max(at + 1);
                    }
                }
                Stage::Page { skip, .. } => {
                    *skip -= 1;
                    return Ok(());
                }
            }
            self.output.stages[at].1 += 1;
        }
        if !self.counts_only {
            let memory = row.memory();
            // A reply repeats the names in each row.
            let names = self.output.fields(&row).map(|it| it.0.len());
            budget.spend(memory + names.sum::<usize>())?;
            self.output.memory += memory + row.spare_bytes();
            row.counted = self.output.counted;
            self.output.rows.push_back(row);
        }
        Ok(())
    }
}

/// Returns the stage's name as reported by `FT.PROFILE`.
fn name(stage: &Stage) -> &'static str {
    match stage {
        Stage::Load(_) | Stage::LoadAll(_) => "Loader",
        Stage::Apply(..) => "Projector",
        Stage::Filter(..) => "Filter",
        Stage::Group(_) => "Grouper",
        Stage::Sort(_) => "Sorter",
        Stage::Page { .. } => "Pager/Limiter",
    }
}
