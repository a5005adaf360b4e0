//! Parses the steps of a pipeline from the command's arguments, without resolving names.

use crate::Result;
use crate::args::{Args, shown};

/// Maximum number of steps. Together with [`NAMES_MAX`], it bounds row width and value nesting.
const STEPS_MAX: usize = 256;
/// Maximum number of properties or reducers in one step.
const NAMES_MAX: usize = 4096;
const SORT_KEYS_MAX: usize = 8;

#[derive(Debug, Default)]
pub struct Steps<'a>(pub(crate) Vec<Step<'a>>);

#[derive(Debug)]
pub(crate) enum Step<'a> {
    /// `LOAD`: pairs of path and output name.
    Load(Vec<(&'a [u8], &'a [u8])>),
    LoadAll,
    /// `APPLY`: the expression and its output name.
    Apply(&'a [u8], &'a [u8]),
    Filter(&'a [u8]),
    Group(Vec<&'a [u8]>, Vec<Reduce<'a>>),
    Arrange(Arrange<'a>),
}

#[derive(Debug)]
pub(crate) struct Reduce<'a> {
    pub function: &'a [u8],
    pub args: &'a [&'a [u8]],
    pub name: Vec<u8>,
}

/// `SORTBY` and `LIMIT`. All such clauses between two `GROUPBY` steps merge into one step, at the
/// position of the first clause.
#[derive(Debug, Default)]
pub(crate) struct Arrange<'a> {
    /// The sort properties, each with a flag for descending order.
    pub keys: Vec<(&'a [u8], bool)>,
    pub offset: usize,
    pub limit: Option<usize>,
}

impl Arrange<'_> {
    /// Sets the limit; `None` selects the default. The last limit wins, except that a limit of zero
    /// is never overridden.
    fn set_limit(&mut self, limit: Option<usize>) {
        if self.limit != Some(0) {
            self.limit = limit;
        }
    }
}

/// Parses the offset and count that follow `LIMIT`.
pub fn limit_args(args: &mut Args<'_>) -> Result<(usize, usize)> {
    if args.rest().len() < 2 {
        return Err("LIMIT requires two arguments".into());
    }
    let numbers = args.count().ok().zip(args.count().ok());
    Ok(numbers.ok_or("LIMIT needs two numeric arguments")?)
}

pub(crate) fn without_at(name: &[u8]) -> &[u8] {
    name.strip_prefix(b"@").unwrap_or(name)
}

impl<'a> Steps<'a> {
    /// Parses the next step. Returns `false` if the next argument does not start a step.
    pub fn parse(&mut self, args: &mut Args<'a>) -> Result<bool> {
        if args.take("LIMIT") {
            let (offset, limit) = limit_args(args)?;
            let arrange = self.arrange();
            arrange.offset = offset;
            arrange.set_limit(Some(limit));
        } else if args.take("SORTBY") {
            sort_by(args, self.arrange())?;
        } else if args.take("LOAD") {
            self.0.push(load(args)?);
        } else if args.take("GROUPBY") {
            self.0.push(group_by(args)?);
        } else if args.take("APPLY") {
            let expression = args.word().map_err(|it| it.of("APPLY/FILTER"))?;
            let name = match args.take("AS") {
                true => args.word().map_err(|_| "AS needs argument")?,
                false => expression,
            };
            self.0.push(Step::Apply(expression, name));
        } else if args.take("FILTER") {
            let expression = args.word().map_err(|it| it.of("APPLY/FILTER"))?;
            self.0.push(Step::Filter(expression));
        } else {
            return Ok(false);
        }
        match self.0.len() > STEPS_MAX {
            true => Err(format!("Cannot have more than {STEPS_MAX} steps")),
            false => Ok(true),
        }
    }

    /// Returns the largest row count requested by any `LIMIT` or `MAX`.
    pub fn largest_limit(&self) -> usize {
        let limits = self.0.iter().filter_map(|step| match step {
            Step::Arrange(arrange) => arrange.limit,
            _ => None,
        });
        limits.max().unwrap_or(0)
    }

    pub fn groups(&self) -> bool {
        self.0.iter().any(|it| matches!(it, Step::Group(..)))
    }

    fn arrange(&mut self) -> &mut Arrange<'a> {
        let is_barrier = |it: &Step<'_>| matches!(it, Step::Arrange(_) | Step::Group(..));
        let last = self.0.iter().rposition(is_barrier);
        let at = last.filter(|it| matches!(self.0[*it], Step::Arrange(_)));
        let at = at.unwrap_or_else(|| {
            self.0.push(Step::Arrange(Arrange::default()));
            self.0.len() - 1
        });
        match &mut self.0[at] {
            Step::Arrange(arrange) => arrange,
            _ => unreachable!("found or added above"),
        }
    }
}

fn sort_by<'a>(args: &mut Args<'a>, arrange: &mut Arrange<'a>) -> Result<()> {
    if !arrange.keys.is_empty() {
        return Err(
            "Multiple SORTBY steps are not allowed. Sort multiple fields in a single step".into(),
        );
    }
    for word in args.list().map_err(|it| it.of("SORTBY"))? {
        let descending = word.eq_ignore_ascii_case(b"DESC");
        match (word.strip_prefix(b"@"), arrange.keys.last_mut()) {
            (Some(name), _) => arrange.keys.push((name, false)),
            (None, Some(key)) if descending || word.eq_ignore_ascii_case(b"ASC") => {
                key.1 = descending;
            }
            _ => {
                let word = shown(word);
                return Err(format!("MISSING ASC or DESC after sort field ({word})"));
            }
        }
        if arrange.keys.len() > SORT_KEYS_MAX {
            return Err(format!("Cannot sort by more than {SORT_KEYS_MAX} fields"));
        }
    }
    if args.take("MAX") {
        let max = args.count().map_err(|it| it.of("MAX"))?;
        arrange.set_limit((max > 0).then_some(max));
    }
    Ok(())
}

fn names<'a>(args: &mut Args<'a>, step: &str) -> Result<&'a [&'a [u8]]> {
    let list = args.list().map_err(|it| it.of(step))?;
    match list.len() > NAMES_MAX {
        true => Err(format!("{step} takes at most {NAMES_MAX} arguments")),
        false => Ok(list),
    }
}

fn load<'a>(args: &mut Args<'a>) -> Result<Step<'a>> {
    if args.take("*") {
        return Ok(Step::LoadAll);
    }
    let mut list = Args::new(names(args, "LOAD")?);
    let mut paths = Vec::new();
    while let Ok(path) = list.word().map(without_at) {
        let mut name = path;
        if list.take("AS") {
            if list.take("AS") {
                return Err("Alias for LOAD cannot be `AS`".into());
            }
            name =
                (list.word()).map_err(|_| "LOAD path AS name - must be accompanied with NAME")?;
        }
        paths.push((path, name));
    }
    Ok(Step::Load(paths))
}

fn group_by<'a>(args: &mut Args<'a>) -> Result<Step<'a>> {
    let property = |word: &&'a [u8]| {
        word.strip_prefix(b"@").ok_or_else(|| {
            let word = shown(word);
            format!("Bad arguments for GROUPBY: Unknown property `{word}`. Did you mean `@{word}`?")
        })
    };
    let keys: Result<_> = names(args, "GROUPBY")?.iter().map(property).collect();
    let (keys, mut reducers) = (keys?, Vec::new());
    while args.take("REDUCE") {
        if reducers.len() == NAMES_MAX {
            return Err(format!("GROUPBY takes at most {NAMES_MAX} reducers"));
        }
        let function = args.word().map_err(|it| it.of("REDUCE"))?;
        let list = names(args, &shown(function))?;
        let name = match args.take("AS") {
            true => args.word().map_err(|it| it.of("AS"))?.to_vec(),
            false => {
                let words: Vec<&[u8]> = list.iter().map(|it| without_at(it)).collect();
                let parts = [b"__generated_alias", function, &words.join(&b',')];
                parts.concat().to_ascii_lowercase()
            }
        };
        reducers.push(Reduce {
            function,
            args: list,
            name,
        });
    }
    Ok(Step::Group(keys, reducers))
}
