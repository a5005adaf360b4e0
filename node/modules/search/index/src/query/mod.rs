//! The query language: parses query text into an expression tree.

mod lexer;
mod parser;
mod pieces;
mod ranges;
mod tags;
mod vector;
mod words;

use std::ops::RangeInclusive;

pub(crate) use vector::{Effort, Goal, VectorQuery};

use crate::fields::geo::Circle;
use crate::fields::numbers::key;
use crate::geometry::{Geometry, Relation};
use crate::pattern::Shape;
use crate::schema::Mask;
use crate::words::{number, shown};
use crate::{Error, Schema};

/// Options for parsing a query.
#[derive(Clone, Copy, Debug)]
pub struct Syntax<'a> {
    /// The query dialect, 1 to 4. Defaults to 1.
    pub dialect: u8,
    /// The name-value pairs of `PARAMS`, sorted by name.
    pub params: &'a [(&'a [u8], &'a [u8])],
    pub no_stopwords: bool,
}

impl Default for Syntax<'_> {
    fn default() -> Self {
        Syntax {
            dialect: 1,
            params: &[],
            no_stopwords: false,
        }
    }
}

/// A parsed query with its parameters substituted.
#[derive(Clone, Debug)]
pub struct Query {
    /// The expression that documents must match. `None` only for a KNN query without a filter.
    pub(crate) filter: Option<Expr>,
    pub(crate) nearest: Option<VectorQuery>,
    distance_names: Vec<Vec<u8>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Expr {
    pub(crate) form: Form,
    /// The text fields in which to search for the expression's words.
    pub(crate) fields: Mask,
    pub(crate) weight: f64,
    pub(crate) slop: Option<u32>,
    pub(crate) in_order: bool,
    /// Whether words also match phonetically.
    pub(crate) is_phonetic: Option<bool>,
    /// The term of which this word is a piece. Each piece also matches the term's synonyms.
    pub(crate) whole: Option<std::sync::Arc<[u8]>>,
}

/// The type and operands of an expression. Words are lowercased, while tags keep their case. Fields
/// are referenced by name; an unknown field matches nothing.
#[derive(Clone, Debug)]
pub(crate) enum Form {
    Nothing,
    All,
    Word { word: Vec<u8>, is_verbatim: bool },
    Pattern(Shape, Vec<u8>),
    Phrase(Vec<Expr>),
    And(Vec<Expr>),
    Or(Vec<Expr>),
    Not(Box<Expr>),
    Optional(Box<Expr>),
    Tags(Vec<u8>, Vec<Tag>),
    Range(Vec<u8>, Interval),
    Circle(Vec<u8>, Box<Circle>),
    Shape(Box<ShapeQuery>),
    Missing(Vec<u8>),
    Near(Box<VectorQuery>),
}

#[derive(Clone, Debug)]
pub(crate) struct ShapeQuery {
    pub(crate) field: Vec<u8>,
    pub(crate) relation: Relation,
    pub(crate) shape: Geometry,
    /// The shape's original WKT text.
    pub(crate) text: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Tag {
    /// Matches the tag formed by joining these words with single spaces.
    Words(Vec<Vec<u8>>),
    Pattern(Shape, Vec<u8>),
}

/// One end of an interval.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    pub(crate) value: f64,
    pub(crate) is_exclusive: bool,
}

impl Limit {
    /// Parses a number with an optional `(` prefix, which makes the bound exclusive.
    fn parse(text: &[u8]) -> Option<Limit> {
        let rest = text.strip_prefix(b"(");
        Some(Limit {
            value: number(rest.unwrap_or(text))?,
            is_exclusive: rest.is_some(),
        })
    }

    /// Returns whether this is a valid bound for `side`: a lower bound cannot be `+inf`, and an
    /// upper bound cannot be `-inf`.
    fn suits(&self, side: &str) -> bool {
        self.value.is_finite() || (self.value < 0.0) == (side == "lower")
    }

    fn bad(side: &str, text: &[u8]) -> Error {
        Error(format!(
            "Bad {side} range: {}",
            shown(text.strip_prefix(b"(").unwrap_or(text))
        ))
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Interval(pub(crate) Limit, pub(crate) Limit);

impl Interval {
    pub(crate) fn keys(self) -> RangeInclusive<u64> {
        let Interval(low, high) = self;
        key(low.value) + u64::from(low.is_exclusive)
            ..=key(high.value) - u64::from(high.is_exclusive)
    }
}

impl From<Form> for Expr {
    fn from(form: Form) -> Expr {
        Expr {
            form,
            fields: Mask::MAX,
            weight: 1.0,
            slop: None,
            in_order: false,
            is_phonetic: None,
            whole: None,
        }
    }
}

impl Expr {
    pub(crate) fn children(&self) -> &[Expr] {
        match &self.form {
            Form::Phrase(children) | Form::And(children) | Form::Or(children) => children,
            Form::Not(child) | Form::Optional(child) => std::slice::from_ref(child),
            _ => &[],
        }
    }

    /// Visits this expression and its descendants in pre-order.
    fn visit_mut(&mut self, visit: &mut impl FnMut(&mut Expr)) {
        visit(self);
        match &mut self.form {
            Form::Phrase(children) | Form::And(children) | Form::Or(children) => {
                children.iter_mut().for_each(|child| child.visit_mut(visit));
            }
            Form::Not(child) | Form::Optional(child) => child.visit_mut(visit),
            _ => {}
        }
    }

    /// Returns whether the expression has no field restriction or attributes, so that further
    /// operands can be merged into it.
    fn is_plain(&self) -> bool {
        self.fields == Mask::MAX && self.weight == 1.0 && self.slop.is_none() && !self.in_order
    }
}

impl Query {
    /// Returns an upper estimate of the memory that parsing `text` takes.
    pub fn parse_bytes(text: &[u8], params: &[(&[u8], &[u8])]) -> usize {
        const TOKEN_BYTES: usize = 128;
        const COPIES: usize = 3;
        let longest = params.iter().map(|it| it.1.len()).max().unwrap_or(0);
        let substituted = memchr::memchr_iter(b'$', text).count() * longest;
        COPIES * (text.len() + substituted.min(parser::SUBSTITUTED_BYTES_MAX))
            + TOKEN_BYTES * text.len().min(lexer::TOKENS_MAX)
    }

    pub fn parse(schema: &Schema, text: &[u8], syntax: &Syntax<'_>) -> Result<Query, Error> {
        let (mut filter, mut nearest) = parser::parse(schema, text, syntax)?;
        let mut names = Vec::new();
        let mut register = |vector: &mut VectorQuery| {
            vector.slot = vector.distance_name.as_ref().map(|_| names.len());
            names.extend(vector.distance_name.clone());
        };
        nearest.iter_mut().for_each(&mut register);
        if let Some(filter) = &mut filter {
            filter.resolve_phonetic(schema)?;
            filter.visit_mut(&mut |expr| {
                if let Form::Near(vector) = &mut expr.form {
                    register(vector);
                }
            });
        }
        for (at, name) in names.iter().enumerate() {
            if schema.field(name).is_some() {
                return Err(Error(format!(
                    "Property `{}` already exists in schema",
                    shown(name)
                )));
            } else if names[..at].contains(name) {
                return Err(Error(format!(
                    "Property `{}` specified more than once",
                    shown(name)
                )));
            }
        }
        let mut query = Query {
            filter,
            nearest,
            distance_names: names,
        };
        query.split_words(schema.language)?;
        Ok(query)
    }

    /// Returns a query that evaluates only `filter`, a subexpression of this query.
    pub(crate) fn with_filter(&self, filter: Expr) -> Query {
        Query {
            filter: Some(filter),
            nearest: None,
            distance_names: self.distance_names.clone(),
        }
    }

    /// Applies the command option `FILTER field min max`.
    pub fn filter_numeric(&mut self, field: &[u8], min: &[u8], max: &[u8]) -> Result<(), Error> {
        let read = |side, text| {
            Limit::parse(text)
                .filter(|limit| limit.suits(side))
                .ok_or_else(|| Limit::bad(side, text))
        };
        let (low, high) = (read("lower", min)?, read("upper", max)?);
        self.require(Form::Range(field.to_vec(), Interval(low, high)).into());
        Ok(())
    }

    /// Applies the command option `GEOFILTER field longitude latitude radius unit`.
    pub fn filter_geo(
        &mut self,
        _: &Schema,
        field: &[u8],
        circle: [&[u8]; 4],
    ) -> Result<(), Error> {
        let read = |at: usize, what: &str| {
            let bad = || {
                Error(format!(
                    "Bad arguments for <{what}>: Could not convert argument to expected type"
                ))
            };
            number(circle[at]).ok_or_else(bad)
        };
        let numbers = [read(0, "lon")?, read(1, "lat")?, read(2, "radius")?];
        if Circle::unit(circle[3]).is_none() {
            return Err(Error(format!("Unknown distance unit {}", shown(circle[3]))));
        }
        self.require(ranges::circle(field.to_vec(), numbers, circle[3])?.into());
        Ok(())
    }

    fn require(&mut self, condition: Expr) {
        match &mut self.filter {
            Some(Expr {
                form: Form::And(children),
                ..
            }) => children.insert(0, condition),
            Some(other) => {
                let own = std::mem::replace(other, Form::Nothing.into());
                other.form = Form::And(vec![condition, own]);
            }
            None => self.filter = Some(condition),
        }
    }

    /// Returns the property names of the distances that the query yields, such as `__v_score`. The
    /// KNN distance comes first.
    pub fn distance_names(&self) -> &[Vec<u8>] {
        &self.distance_names
    }

    /// Returns K if this is a KNN query.
    pub fn knn(&self) -> Option<usize> {
        match self.nearest.as_ref()?.goal {
            Goal::Nearest(count) => Some(count),
            Goal::Within(_) => None,
        }
    }
}
