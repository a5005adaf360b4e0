//! The `REDUCE` functions. All except `HLL_SUM` are exact, including `COUNT_DISTINCTISH` and
//! `QUANTILE`.

use std::hash::RandomState;

use indexmap::IndexSet;

use crate::Result;
use crate::args::{Args, shown};
use crate::hll::Sketch;
use crate::run::{Budget, Documents, Row};
use crate::sort::compare_cells;
use crate::steps::{Reduce, without_at};
use crate::value::Value;

const SAMPLE_MAX: usize = 1000;

#[derive(Debug)]
pub(crate) struct Reducer {
    function: Function,
    /// The input column. Unused for `COUNT`.
    column: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Function {
    Count,
    Sum,
    Average,
    Min,
    Max,
    Deviation,
    Quantile(f64),
    CountDistinct,
    Sketch,
    SketchSum,
    List,
    /// `FIRST_VALUE`, with the optional `BY` column and whether its order is descending.
    First(Option<(usize, bool)>),
    Sample(usize),
}

/// A reducer's accumulator for one group.
#[derive(Debug)]
pub(crate) enum State {
    Count(usize),
    /// The running sum, minimum or maximum.
    Folded {
        count: usize,
        value: f64,
    },
    /// State of Welford's algorithm: `squares` is the sum of squared deviations from the mean.
    Spread {
        count: usize,
        mean: f64,
        squares: f64,
    },
    Numbers(Vec<f64>),
    Distinct(Box<IndexSet<Value, RandomState>>),
    Sketch(Option<Box<Sketch>>),
    /// The best value so far and its sort key.
    First(Option<Box<(Value, Option<Value>)>>),
    Sample {
        seen: usize,
        kept: Vec<Value>,
    },
}

impl State {
    /// Returns the bytes allocated by the accumulator's containers, including unused capacity.
    pub fn room(&self) -> usize {
        // `IndexSet` stores a hash with each value, plus a table of indices.
        const ENTRY_BYTES: usize = size_of::<Value>() + 3 * size_of::<usize>();
        match self {
            State::Numbers(all) => all.capacity() * size_of::<f64>(),
            State::Distinct(set) => size_of_val(&**set) + set.capacity() * ENTRY_BYTES,
            State::Sketch(Some(_)) => size_of::<Sketch>(),
            State::Sample { kept, .. } => kept.capacity() * size_of::<Value>(),
            _ => 0,
        }
    }
}

impl Reducer {
    /// Parses a `REDUCE` clause. `input` resolves a property name to its column.
    pub fn new(reduce: &Reduce<'_>, input: &mut dyn FnMut(&[u8]) -> Result<usize>) -> Result<Self> {
        let name = shown(reduce.function);
        let mut function = match name.to_ascii_uppercase().as_str() {
            "COUNT" if reduce.args.is_empty() => {
                let (function, column) = (Function::Count, 0);
                return Ok(Reducer { function, column });
            }
            "COUNT" => return Err("Count accepts 0 values only".into()),
            "SUM" => Function::Sum,
            "AVG" => Function::Average,
            "MIN" => Function::Min,
            "MAX" => Function::Max,
            "STDDEV" => Function::Deviation,
            "QUANTILE" => Function::Quantile(0.0),
            "COUNT_DISTINCT" | "COUNT_DISTINCTISH" => Function::CountDistinct,
            "HLL" => Function::Sketch,
            "HLL_SUM" => Function::SketchSum,
            "TOLIST" => Function::List,
            "FIRST_VALUE" => Function::First(None),
            "RANDOM_SAMPLE" => Function::Sample(0),
            _ => return Err(format!("No such reducer: {name}")),
        };
        let mut args = Args::new(reduce.args);
        let mut property = |args: &mut Args<'_>| match args.word() {
            Ok(word) => input(without_at(word)),
            Err(_) => Err(format!("Missing arguments for {name}")),
        };
        let column = property(&mut args)?;
        match &mut function {
            Function::Quantile(fraction) => *fraction = quantile_args(&mut args, &name)?,
            Function::First(order) if args.take("BY") => {
                let by = property(&mut args)?;
                *order = Some((by, !args.take("ASC") && args.take("DESC")));
            }
            Function::Sample(size) => {
                *size = args.count().map_err(|it| it.of("<sample size>"))?;
                if *size > SAMPLE_MAX {
                    return Err("Sample size too large".into());
                }
            }
            _ => {}
        }
        match args.is_done() {
            true => Ok(Reducer { function, column }),
            false => Err(args.unknown(&name)),
        }
    }

    pub fn start(&self) -> State {
        match self.function {
            Function::Count => State::Count(0),
            Function::Sum | Function::Average | Function::Min | Function::Max => State::Folded {
                count: 0,
                value: 0.0,
            },
            Function::Deviation => State::Spread {
                count: 0,
                mean: 0.0,
                squares: 0.0,
            },
            Function::Quantile(_) => State::Numbers(Vec::new()),
            Function::CountDistinct | Function::List => State::Distinct(Box::default()),
            Function::Sketch | Function::SketchSum => State::Sketch(None),
            Function::First(_) => State::First(None),
            Function::Sample(_) => State::Sample {
                seen: 0,
                kept: Vec::new(),
            },
        }
    }

    /// Accumulates `row` into `state`. `random(n)` must return a number in `0..n`.
    pub fn add(
        &self,
        state: &mut State,
        row: &Row,
        budget: &mut Budget,
        random: &mut dyn FnMut(usize) -> usize,
    ) -> Result<()> {
        let cell = row.cell(self.column);
        let items = cell.map_or(&[][..], Value::items);
        let numbers = items.iter().filter_map(Value::to_number);
        let room = state.room();
        match state {
            State::Count(count) => *count += 1,
            State::Folded { count, value } => numbers.for_each(|number| {
                *count += 1;
                *value = match self.function {
                    Function::Min if *count > 1 => value.min(number),
                    Function::Max if *count > 1 => value.max(number),
                    _ => *value + number,
                };
            }),
            State::Spread {
                count,
                mean,
                squares,
            } => numbers.for_each(|number| {
                let before = number - *mean;
                *count += 1;
                *mean += before / *count as f64;
                *squares += before * (number - *mean);
            }),
            State::Numbers(all) => all.extend(numbers),
            State::Distinct(set) => {
                let values = match self.function {
                    Function::List => items,
                    _ => (cell.filter(|it| !it.is_null())).map_or(&[][..], std::slice::from_ref),
                };
                for value in values {
                    if set.insert(value.clone()) {
                        budget.spend(value.memory())?;
                    }
                }
            }
            State::Sketch(sketch) => {
                let sketch = sketch.get_or_insert_default();
                match cell.filter(|it| !it.is_null()) {
                    Some(value) if self.function == Function::Sketch => sketch.add(value),
                    Some(value) => sketch.merge(value.as_text().unwrap_or_default())?,
                    None => {}
                }
            }
            State::First(best) => self.keep_first(best, row, budget)?,
            State::Sample { seen, kept } => {
                if let (Function::Sample(size), Some(value)) = (self.function, cell) {
                    *seen += 1;
                    if kept.len() < size {
                        budget.spend(value.memory())?;
                        kept.push(value.clone());
                    } else if let Some(replaced) = kept.get_mut(random(*seen)) {
                        budget.refund(replaced.memory());
                        budget.spend(value.memory())?;
                        *replaced = value.clone();
                    }
                }
            }
        }
        budget.spend(state.room().saturating_sub(room))
    }

    fn keep_first(
        &self,
        best: &mut Option<Box<(Value, Option<Value>)>>,
        row: &Row,
        budget: &mut Budget,
    ) -> Result<()> {
        let cell = row.cell(self.column);
        let key = match self.function {
            Function::First(Some((by, descending))) => {
                let key = row.cell(by).filter(|it| !it.is_null());
                let order = |best: &(_, Option<_>)| compare_cells(key, best.1.as_ref(), descending);
                if cell.is_none() || best.as_deref().is_some_and(|it| order(it).is_ge()) {
                    return Ok(());
                }
                key
            }
            _ if best.is_some() => return Ok(()),
            _ => None,
        };
        let memory =
            |it: &(Value, Option<_>)| it.0.memory() + it.1.as_ref().map_or(0, Value::memory);
        let new = (cell.cloned().unwrap_or(Value::Null), key.cloned());
        budget.refund(best.as_deref().map_or(0, memory));
        budget.spend(memory(&new))?;
        *best = Some(Box::new(new));
        Ok(())
    }

    /// Returns the reducer's result. Numeric statistics over no values are zero.
    pub fn finish(&self, state: State, documents: &dyn Documents) -> Value {
        Value::Number(match (state, self.function) {
            (State::Count(count), _) => count as f64,
            (State::Folded { count, value }, Function::Average) => value / count.max(1) as f64,
            (State::Folded { value, .. }, _) => value,
            (State::Spread { count: 0 | 1, .. }, _) => 0.0,
            (State::Spread { count, squares, .. }, _) => (squares / (count - 1) as f64).sqrt(),
            (State::Numbers(mut all), Function::Quantile(fraction)) if !all.is_empty() => {
                let rank = (fraction * all.len() as f64).ceil() as usize;
                let at = rank.clamp(1, all.len()) - 1;
                let order = |a: &f64, b: &f64| {
                    documents.tick();
                    a.total_cmp(b)
                };
                *all.select_nth_unstable_by(at, order).1
            }
            (State::Numbers(_), _) => 0.0,
            (State::Distinct(set), Function::List) => {
                return Value::List(set.into_iter().inspect(|_| documents.tick()).collect());
            }
            (State::Distinct(set), _) => {
                set.into_iter().inspect(|_| documents.tick()).count() as f64
            }
            (State::Sketch(sketch), Function::Sketch) => {
                return Value::text(&sketch.unwrap_or_default().to_bytes());
            }
            (State::Sketch(sketch), _) => sketch.map_or(0.0, |it| it.estimate()),
            (State::First(best), _) => return best.map_or(Value::Null, |it| it.0),
            (State::Sample { kept, .. }, _) => return Value::List(kept.into()),
        })
    }
}

/// Parses the arguments of `QUANTILE` and returns the fraction. The optional resolution is
/// validated but ignored, because the quantile is exact.
fn quantile_args(args: &mut Args<'_>, name: &str) -> Result<f64> {
    let fraction = args.float().map_err(|it| it.of(name))?;
    if !(0.0..=1.0).contains(&fraction) {
        return Err("Percentage must be between 0.0 and 1.0".into());
    }
    if !args.is_done() {
        let resolution = args.count().map_err(|it| it.of("<resolution>"))?;
        if !(1..=SAMPLE_MAX).contains(&resolution) {
            return Err("Invalid resolution".into());
        }
    }
    Ok(fraction)
}
