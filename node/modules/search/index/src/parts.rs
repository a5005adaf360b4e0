//! Builds the query profile for `FT.PROFILE`. Each subexpression is executed separately to measure
//! its match count and cost.

use crate::pattern::Shape;
use crate::query::{Expr, Form, Tag};
use crate::run::Run;
use crate::words::shown;
use crate::{Error, Index, Query, Scratch, Search};

/// Maximum number of nodes in a profile. Further operands are counted but not profiled.
const PARTS_MAX: usize = 256;

/// A node of the query profile: an operator or an operand.
#[derive(Clone, Debug, Default)]
pub struct Part {
    /// The node type, such as `INTERSECT` or `TEXT`.
    pub kind: &'static str,
    /// The word or tag, or for a union, a description of what it expands.
    pub text: Option<String>,
    pub matches: usize,
    pub time: f64,
    pub operands: usize,
    /// The profiles of the operands. Empty if they were omitted.
    pub parts: Vec<Part>,
}

struct Profiler<'a> {
    index: &'a Index,
    query: &'a Query,
    search: Search<'a>,
    scratch: &'a mut Scratch,
    clock: &'a dyn Fn() -> f64,
    is_limited: bool,
    left: usize,
}

impl Index {
    /// Profiles a query. If `is_limited` is set, the terms that a pattern expands to are counted
    /// but not profiled. Times are differences between `clock` readings.
    pub fn parts(
        &self,
        query: &Query,
        search: &Search<'_>,
        scratch: &mut Scratch,
        (clock, is_limited): (&dyn Fn() -> f64, bool),
    ) -> Result<Part, Error> {
        let mut profiler = Profiler {
            index: self,
            query,
            search: Search {
                limit: 0,
                ..*search
            },
            scratch,
            clock,
            is_limited,
            left: PARTS_MAX,
        };
        let filter = query
            .filter
            .as_ref()
            .map(|it| profiler.part(it, search.verbatim));
        match (filter.transpose()?, &query.nearest) {
            (Some(filter), None) => Ok(filter),
            (filter, _) => Ok(Part {
                kind: "VECTOR",
                operands: filter.iter().count(),
                parts: filter.into_iter().collect(),
                ..profiler.measure(query, search.verbatim)?
            }),
        }
    }
}

fn word(word: &[u8], like: &Expr) -> Expr {
    Expr {
        fields: like.fields,
        ..Expr::from(Form::Word {
            word: word.to_vec(),
            is_verbatim: true,
        })
    }
}

fn pattern_text(shape: Shape, text: &[u8]) -> String {
    let name = match shape {
        Shape::Prefix | Shape::Suffix | Shape::Infix => "PREFIX",
        Shape::Wildcard => "WILDCARD",
        Shape::Fuzzy(_) => "FUZZY",
    };
    format!("{name} - {}", shown(text))
}

impl Profiler<'_> {
    fn measure(&mut self, query: &Query, verbatim: bool) -> Result<Part, Error> {
        let search = Search {
            verbatim,
            ..self.search
        };
        let began = (self.clock)();
        Ok(Part {
            matches: self.index.search(query, &search, self.scratch)?.total,
            time: (self.clock)() - began,
            ..Part::default()
        })
    }

    fn part(&mut self, expr: &Expr, verbatim: bool) -> Result<Part, Error> {
        let mut part = self.measure(&self.query.with_filter(expr.clone()), verbatim)?;
        let text = |text: &[u8]| Some(shown(text).into_owned());
        (part.kind, part.text) = match &expr.form {
            Form::Word { word, .. } if part.matches > 0 => ("TEXT", text(word)),
            Form::Word { .. } | Form::Nothing => ("EMPTY", None),
            Form::All => ("WILDCARD", None),
            Form::Pattern(shape, text) => ("UNION", Some(pattern_text(*shape, text))),
            Form::Phrase(_) | Form::And(_) => ("INTERSECT", None),
            Form::Or(_) => ("UNION", text(b"UNION")),
            Form::Not(_) => ("NOT", None),
            Form::Optional(_) => ("OPTIONAL", None),
            Form::Tags(_, tags) => match &tags[..] {
                [Tag::Words(words)] => ("TAG", text(&words.join(&b' '))),
                [Tag::Pattern(shape, text)] => ("TAG", Some(pattern_text(*shape, text))),
                _ => ("UNION", text(b"TAG")),
            },
            Form::Range(..) => ("NUMERIC", None),
            Form::Circle(..) => ("GEO", None),
            Form::Shape(_) => ("GEOSHAPE", None),
            Form::Missing(_) => ("MISSING", None),
            Form::Near(_) => ("VECTOR", None),
        };
        let made: Vec<Expr> = match &expr.form {
            // Do not list the expanded terms: they may come from documents that the caller must not
            // see.
            Form::Pattern(..) if self.search.accept.is_some() => Vec::new(),
            Form::Pattern(shape, text) => {
                let (index, mut scratch) = (self.index, Scratch::default());
                let words = &index.text.words;
                let ids =
                    Run::new(index, &self.search, &mut scratch).expand(words, *shape, text)?;
                if self.is_limited || ids.len() > self.left {
                    part.operands = ids.len();
                    return Ok(part);
                }
                ids.iter().map(|id| word(words.name(*id), expr)).collect()
            }
            Form::Tags(field, tags) if tags.len() > 1 => {
                if self.is_limited || tags.len() > self.left {
                    part.operands = tags.len();
                    return Ok(part);
                }
                let single = |tag: &Tag| Form::Tags(field.clone(), vec![tag.clone()]).into();
                tags.iter().map(single).collect()
            }
            _ => Vec::new(),
        };
        part.operands = made.len() + expr.children().len();
        if part.operands <= self.left {
            self.left -= part.operands;
            let verbatim = verbatim || matches!(expr.form, Form::Not(_) | Form::Optional(_));
            for operand in made.iter().chain(expr.children()) {
                part.parts.push(self.part(operand, verbatim)?);
            }
        }
        Ok(part)
    }
}
