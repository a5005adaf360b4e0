//! The function table of the expression language, and the math and geo functions.

use chrono::Datelike;

use super::{Work, strings, time};
use crate::Result;
use crate::number::parse_number;
use crate::value::Value;

#[derive(Debug)]
pub(super) struct Function {
    pub name: &'static str,
    /// The minimum and maximum number of arguments.
    arity: (usize, usize),
    body: Body,
}

#[derive(Debug)]
enum Body {
    /// A numeric function. Evaluates to NaN if the argument is not a number.
    Math(fn(f64) -> f64),
    /// A function of a Unix time in seconds. Evaluates to null if the argument is not a valid time.
    Date(fn(time::Time) -> i64),
    Any(fn(&mut Call<'_>) -> Result<Value>),
}

/// A function call whose argument count has already been validated.
pub(super) struct Call<'a> {
    name: &'static str,
    pub args: &'a [Value],
    pub work: &'a mut Work,
}

impl<'a> Call<'a> {
    pub fn text(&mut self, at: usize) -> Result<&'a [u8]> {
        let text = self.args[at].as_text();
        let text = text.ok_or_else(|| self.wrong_type(at, "string"))?;
        self.work.spend(text.len())?;
        Ok(text)
    }

    pub fn text_or(&mut self, at: usize, default: &'static str) -> Result<&'a [u8]> {
        match at < self.args.len() {
            true => self.text(at),
            false => Ok(default.as_bytes()),
        }
    }

    pub fn number(&self, at: usize) -> Result<f64> {
        match self.args[at].first() {
            Value::Number(number) => Ok(*number),
            _ => Err(self.wrong_type(at, "number")),
        }
    }

    /// Formats a type error, using RediSearch's numeric type codes.
    fn wrong_type(&self, at: usize, wanted: &str) -> String {
        let name = self.name;
        let found = match self.args[at].first() {
            Value::Number(_) => 1,
            Value::Text(_) => 3,
            Value::Null => 4,
            _ => 6,
        };
        format!("Invalid type ({found}) for argument {at} in function '{name}'. Expected {wanted}")
    }
}

impl Function {
    pub fn check_arity(&self, args: usize) -> Result<()> {
        let name = self.name;
        match &self.body {
            _ if (self.arity.0..=self.arity.1).contains(&args) => Ok(()),
            body if matches!(body, Body::Math(_)) || name == "split" => {
                Err(format!("Invalid number of arguments for {name}"))
            }
            _ => Err(format!("Invalid arguments for function '{name}'")),
        }
    }

    pub fn call(&self, args: &[Value], work: &mut Work) -> Result<Value> {
        let name = self.name;
        match self.body {
            Body::Math(of) => Ok(Value::Number(args[0].to_number().map_or(f64::NAN, of))),
            Body::Date(of) => {
                let seconds = args[0].to_number().filter(|it| *it >= 0.0);
                let time = seconds.and_then(time::from_seconds);
                Ok(time.map_or(Value::Null, |it| Value::Number(of(it) as f64)))
            }
            Body::Any(body) => body(&mut Call { name, args, work }),
        }
    }
}

const fn math(name: &'static str, of: fn(f64) -> f64) -> Function {
    let (arity, body) = ((1, 1), Body::Math(of));
    Function { name, arity, body }
}

const fn date(name: &'static str, of: fn(time::Time) -> i64) -> Function {
    let (arity, body) = ((1, 1), Body::Date(of));
    Function { name, arity, body }
}

const fn any(
    name: &'static str,
    arity: (usize, usize),
    body: fn(&mut Call<'_>) -> Result<Value>,
) -> Function {
    let body = Body::Any(body);
    Function { name, arity, body }
}

static FUNCTIONS: &[Function] = &[
    math("abs", f64::abs),
    math("ceil", f64::ceil),
    math("exp", f64::exp),
    math("floor", f64::floor),
    // As in RediSearch, the result for a negative number is `-nan`. C libraries differ in its sign.
    math("log", |it| if it < 0.0 { -f64::NAN } else { it.ln() }),
    math("log2", |it| if it < 0.0 { -f64::NAN } else { it.log2() }),
    math("sqrt", f64::sqrt),
    date("minute", |it| time::start_of(it, 60)),
    date("hour", |it| time::start_of(it, 3600)),
    date("day", |it| time::start_of(it, time::DAY)),
    date("month", time::start_of_month),
    date("year", |it| it.year().into()),
    date("monthofyear", |it| it.month0().into()),
    date("dayofyear", |it| it.ordinal0().into()),
    date("dayofmonth", |it| it.day().into()),
    date("dayofweek", |it| it.weekday().num_days_from_sunday().into()),
    any("timefmt", (1, 2), time::timefmt),
    any("parsetime", (2, 2), time::parsetime),
    any("lower", (1, 1), strings::lower),
    any("upper", (1, 1), strings::upper),
    any("strlen", (1, 1), strings::strlen),
    any("substr", (3, 3), strings::substr),
    any("startswith", (2, 2), strings::startswith),
    any("contains", (2, 2), strings::contains),
    any("split", (1, 3), strings::split),
    any("format", (1, usize::MAX), strings::format),
    any("to_number", (1, 1), strings::to_number),
    any("to_str", (1, 1), |it| Ok(Value::Text(it.args[0].to_text()))),
    any("geodistance", (2, 4), geodistance),
    any("matched_terms", (1, 2), matched_terms),
    // The evaluator special-cases these two: `exists` accepts a missing property, and `case`
    // evaluates only one branch.
    any("exists", (1, 1), |_| Ok(Value::truth(true))),
    any("case", (3, 3), |it| {
        Ok(it.args[if it.args[0].is_true() { 1 } else { 2 }].clone())
    }),
];

pub(super) fn find(name: &[u8]) -> Option<&'static Function> {
    let mut all = FUNCTIONS.iter();
    all.find(|it| name.eq_ignore_ascii_case(it.name.as_bytes()))
}

/// Implements `matched_terms([limit])`. The parser inserts the term list as the first argument.
fn matched_terms(call: &mut Call<'_>) -> Result<Value> {
    const TERMS_MAX: usize = 100;
    let limit = call.args.get(1).and_then(Value::to_number);
    let limit = limit.filter(|it| *it >= 1.0).unwrap_or(f64::INFINITY) as usize;
    Ok(match &call.args[0] {
        Value::List(terms) if !terms.is_empty() => {
            Value::List(terms.iter().take(limit.min(TERMS_MAX)).cloned().collect())
        }
        _ => Value::Null,
    })
}

/// Returns the distance between two points in metres, rounded to centimetres. Each point is given
/// as two numbers or as one string.
fn geodistance(call: &mut Call<'_>) -> Result<Value> {
    const EARTH_RADIUS_M: f64 = 6_372_797.560_856;
    let mut args = call.args.iter();
    let (Some(from), Some(to)) = (place(&mut args), place(&mut args)) else {
        return Ok(Value::Number(f64::NAN));
    };
    let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
    let narrowing = from.1.to_radians().cos() * to.1.to_radians().cos();
    let chord = haversine(to.1 - from.1) + narrowing * haversine(to.0 - from.0);
    let metres = 2.0 * EARTH_RADIUS_M * chord.sqrt().asin();
    Ok(Value::Number((metres * 100.0).round() / 100.0))
}

/// Reads a `(longitude, latitude)` pair from the arguments.
fn place(args: &mut std::slice::Iter<'_, Value>) -> Option<(f64, f64)> {
    let first = args.next()?;
    if let Some(longitude) = first.to_number() {
        return Some((longitude, args.next()?.to_number()?));
    }
    let text = first.as_text()?;
    let cut = text.iter().position(|it| matches!(it, b',' | b' '))?;
    Some((parse_number(&text[..cut])?, parse_number(&text[cut + 1..])?))
}
