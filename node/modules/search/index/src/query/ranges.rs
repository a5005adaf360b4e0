//! Parses field predicates: numeric comparisons, intervals, geo circles and shapes.

use super::lexer::{Comparison, Kind};
use super::parser::Parser;
use super::{Form, Interval, Limit, ShapeQuery};
use crate::fields::geo::Circle;
use crate::geometry::{Geometry, Relation};
use crate::words::{number, shown};
use crate::{Coordinates, Error};

/// Maximum total number of points in the shapes of a query.
const POINTS_MAX: usize = 100_000;

/// A numeric operand. If it came from a parameter, `param` holds that parameter's name and value.
struct Operand<'a> {
    /// `None` if the value is not a number.
    limit: Option<Limit>,
    param: (&'a [u8], &'a [u8]),
}

impl Operand<'_> {
    fn limit(&self, side: &str) -> Result<Limit, Error> {
        let limit = self
            .limit
            .filter(|limit| self.param.0.is_empty() || limit.suits(side));
        limit.ok_or_else(|| Limit::bad(side, self.param.1))
    }

    fn number(&self) -> Result<f64, Error> {
        let limit = self.limit.filter(|_| !self.param.1.starts_with(b"("));
        limit
            .map(|limit| limit.value)
            .ok_or_else(|| not_numeric(self.param))
    }
}

pub(super) fn not_numeric((name, value): (&[u8], &[u8])) -> Error {
    Error(format!(
        "Invalid numeric value ({}) for parameter `{}`",
        shown(value),
        shown(name)
    ))
}

pub(super) fn circle(
    field: Vec<u8>,
    [longitude, latitude, radius]: [f64; 3],
    unit: &[u8],
) -> Result<Form, Error> {
    let unit = Circle::unit(unit).ok_or_else(|| Error::new("Invalid GeoFilter unit"))?;
    if longitude.abs() > 180.0 || latitude.abs() > 90.0 {
        return Err(Error::new("Invalid GeoFilter lat/lon"));
    } else if radius <= 0.0 {
        return Err(Error::new("Invalid GeoFilter radius"));
    }
    Ok(Form::Circle(
        field,
        Box::new(Circle {
            longitude,
            latitude,
            radius,
            unit,
        }),
    ))
}

impl<'a> Parser<'a> {
    fn number_operand(&mut self) -> Result<Operand<'a>, Error> {
        let (mut is_exclusive, mut sign) = (self.take(Kind::Mark(b'(')), 1.0);
        loop {
            if self.take(Kind::Mark(b'-')) {
                sign = -sign;
            } else if !self.is_modern && self.take(Kind::Mark(b'(')) {
                is_exclusive = true;
            } else {
                break;
            }
        }
        let (limit, param) = if self.is_modern && self.peek(0) == Kind::Param {
            let name = self.expect(Kind::Param)?;
            let value = self.param(name)?;
            (Limit::parse(value), (name, value))
        } else {
            let value = number(self.expect(Kind::Number)?);
            (
                value.map(|value| Limit {
                    value,
                    is_exclusive,
                }),
                Default::default(),
            )
        };
        let signed = |own: Limit| Limit {
            value: own.value * sign,
            is_exclusive: own.is_exclusive || is_exclusive,
        };
        Ok(Operand {
            limit: limit.map(signed),
            param,
        })
    }

    pub(super) fn number(&mut self) -> Result<f64, Error> {
        if self.peek(0) == Kind::Mark(b'(') {
            return Err(self.unexpected());
        }
        self.number_operand()?.number()
    }

    /// Parses the operand of a comparison operator such as `>=`.
    pub(super) fn comparison(
        &mut self,
        field: Vec<u8>,
        comparison: Comparison,
    ) -> Result<Form, Error> {
        let is_exclusive = matches!(comparison, Comparison::Less | Comparison::Greater);
        let limit = Limit {
            value: self.number()?,
            is_exclusive,
        };
        let end = |value| Limit {
            value,
            is_exclusive: false,
        };
        let range = |low, high| Form::Range(field, Interval(low, high));
        Ok(match comparison {
            Comparison::Equal => range(limit, limit),
            Comparison::Unequal => Form::Not(Box::new(range(limit, limit).into())),
            Comparison::Less | Comparison::AtMost => range(end(f64::NEG_INFINITY), limit),
            Comparison::Greater | Comparison::AtLeast => range(limit, end(f64::INFINITY)),
        })
    }

    /// Parses the rest of a predicate after `@field:[`.
    pub(super) fn range(&mut self, field: Vec<u8>) -> Result<Form, Error> {
        let form = if self.is_modern && self.peek(0) == Kind::Word {
            match Relation::parse(self.token().text) {
                Some(relation) => self.shape(field, relation)?,
                None if [self.peek(1), self.peek(2)] == [Kind::Param, Kind::Mark(b']')] => {
                    return Err(self.unexpected());
                }
                None => Form::Near(Box::new(self.within(field)?)),
            }
        } else {
            self.numbers(field)?
        };
        self.expect(Kind::Mark(b']'))?;
        Ok(form)
    }

    /// Parses a shape predicate such as `WITHIN $shape`.
    fn shape(&mut self, field: Vec<u8>, relation: Relation) -> Result<Form, Error> {
        self.expect(Kind::Word)?;
        let name = self.expect(Kind::Param)?;
        let text = self.param(name)?;
        let kind = self
            .schema
            .field(&field)
            .map(|at| &self.schema.fields[at].kind);
        let coordinates = match kind {
            Some(crate::Kind::Shape(coordinates)) => *coordinates,
            _ => Coordinates::Flat,
        };
        let shape = Geometry::parse(text, coordinates)
            .map_err(|why| Error(format!("Error querying geoshape index: {why}")))?;
        self.points += shape.points();
        if self.points > POINTS_MAX {
            return Err(Error(format!(
                "The shapes of a query can have at most {POINTS_MAX} points"
            )));
        }
        Ok(Form::Shape(Box::new(ShapeQuery {
            field,
            relation,
            shape,
            text: text.to_vec(),
        })))
    }

    fn numbers(&mut self, field: Vec<u8>) -> Result<Form, Error> {
        let is_inclusive = self.peek(0) != Kind::Mark(b'(');
        let first = self.number_operand()?;
        if self.is_modern && is_inclusive && self.peek(0) == Kind::Mark(b']') {
            let only = Limit {
                value: first.number()?,
                is_exclusive: false,
            };
            return Ok(Form::Range(field, Interval(only, only)));
        }
        let second = self.number_operand()?;
        if self.peek(0) == Kind::Mark(b']') {
            return Ok(Form::Range(
                field,
                Interval(first.limit("lower")?, second.limit("upper")?),
            ));
        }
        let radius = self.number()?;
        let unit = self.value()?;
        if self.peek(0) != Kind::Mark(b']') {
            return Err(self.unexpected());
        }
        circle(field, [first.number()?, second.number()?, radius], &unit)
    }
}
