//! Parsing and evaluation of the expression language used by `APPLY`, `FILTER` and index filters.

mod functions;
mod parse;
mod strings;
mod time;

use crate::Result;
use crate::args::shown;
use crate::value::Value;
use functions::Function;

/// The hidden property that supplies the terms to `matched_terms()`. The NUL byte prevents
/// expressions from naming it.
pub(crate) const MATCHED_TERMS: &[u8] = b"\0terms";

/// Limit on the bytes that functions may read and write in one evaluation. Without it, nested
/// `format` calls could grow a string exponentially.
const WORK_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Debug)]
pub struct Expression {
    root: Node,
    properties: Vec<Vec<u8>>,
}

#[derive(Clone, Debug)]
enum Node {
    Literal(Value),
    /// An index into [`Expression::properties`].
    Property(usize),
    Not(Box<Node>),
    /// Operators applied from left to right. Stored as a list so that a long sum does not produce a
    /// deep tree.
    Chain(Box<Node>, Vec<(Operator, Node)>),
    Call(&'static Function, Vec<Node>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    Or,
    And,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Power,
}

impl Expression {
    pub fn parse(text: &[u8]) -> Result<Expression> {
        parse::expression(text)
    }

    /// Returns the distinct `@name` properties that the expression references.
    pub fn properties(&self) -> &[Vec<u8>] {
        &self.properties
    }

    /// Evaluates the expression. `property` maps an index into [`properties`](Self::properties) to
    /// its value. A missing value is an error, except as the argument of `exists`.
    pub fn evaluate(&self, property: &dyn Fn(usize) -> Option<Value>) -> Result<Value> {
        self.evaluate_within(property, usize::MAX)
    }

    /// The error of an evaluation that exceeds the caller's limit.
    pub const NO_MEMORY: &str = "The expression needs too much memory";

    /// Like [`evaluate`](Self::evaluate), but handles at most `bytes_max` of text.
    pub fn evaluate_within(
        &self,
        property: &dyn Fn(usize) -> Option<Value>,
        bytes_max: usize,
    ) -> Result<Value> {
        let mut evaluation = Evaluation {
            names: &self.properties,
            property,
            work: match bytes_max < WORK_BYTES_MAX {
                true => Work(bytes_max, Self::NO_MEMORY),
                false => Work(WORK_BYTES_MAX, "Expression handles too much text"),
            },
        };
        evaluation.of(&self.root)
    }
}

/// The remaining part of the [`WORK_BYTES_MAX`] budget, and the error for exceeding it.
struct Work(usize, &'static str);

impl Work {
    fn spend(&mut self, bytes: usize) -> Result<()> {
        let left = self.0.checked_sub(bytes);
        self.0 = left.ok_or(self.1)?;
        Ok(())
    }
}

struct Evaluation<'a> {
    names: &'a [Vec<u8>],
    property: &'a dyn Fn(usize) -> Option<Value>,
    work: Work,
}

impl Evaluation<'_> {
    fn of(&mut self, node: &Node) -> Result<Value> {
        match node {
            Node::Literal(value) => Ok(value.clone()),
            Node::Property(at) => (self.property)(*at).ok_or_else(|| {
                let name = shown(&self.names[*at]);
                format!("{name}: has no value, consider using EXISTS if applicable")
            }),
            Node::Not(operand) => Ok(Value::truth(!self.of(operand)?.is_true())),
            Node::Chain(first, rest) => {
                let mut left = self.of(first)?;
                for (operator, right) in rest {
                    left = match operator {
                        Operator::Or if left.is_true() => Value::truth(true),
                        Operator::And if !left.is_true() => Value::truth(false),
                        _ => operator.apply(&left, &self.of(right)?)?,
                    };
                }
                Ok(left)
            }
            Node::Call(function, args) => self.call(function, args),
        }
    }

    fn call(&mut self, function: &Function, args: &[Node]) -> Result<Value> {
        match (function.name, args) {
            ("exists", [Node::Property(at)]) => Ok(Value::truth((self.property)(*at).is_some())),
            ("case", [condition, then, otherwise]) => match self.of(condition)?.is_true() {
                true => self.of(then),
                false => self.of(otherwise),
            },
            _ => {
                let values: Result<Vec<Value>> = args.iter().map(|it| self.of(it)).collect();
                function.call(&values?, &mut self.work)
            }
        }
    }
}

impl Operator {
    fn apply(self, left: &Value, right: &Value) -> Result<Value> {
        let equal = || left.compare(right).is_ok_and(|it| it.is_eq());
        let compute = |operation: fn(f64, f64) -> f64| match (left.to_number(), right.to_number()) {
            (Some(left), Some(right)) => Ok(Value::Number(operation(left, right))),
            _ => Err("Could not convert value to a number".into()),
        };
        Ok(Value::truth(match self {
            Operator::Or => left.is_true() || right.is_true(),
            Operator::And => left.is_true() && right.is_true(),
            Operator::Equal => equal(),
            Operator::NotEqual => !equal(),
            Operator::Less => left.compare(right)?.is_lt(),
            Operator::LessOrEqual => left.compare(right)?.is_le(),
            Operator::Greater => left.compare(right)?.is_gt(),
            Operator::GreaterOrEqual => left.compare(right)?.is_ge(),
            Operator::Add => return compute(|a, b| a + b),
            Operator::Subtract => return compute(|a, b| a - b),
            Operator::Multiply => return compute(|a, b| a * b),
            Operator::Divide => return compute(|a, b| if b == 0.0 { f64::NAN } else { a / b }),
            Operator::Remainder => return compute(remainder),
            Operator::Power => return compute(f64::powf),
        }))
    }
}

/// Returns the remainder after truncating both operands to integers.
fn remainder(dividend: f64, divisor: f64) -> f64 {
    match divisor.trunc() {
        0.0 => f64::NAN,
        divisor => dividend.trunc() % divisor,
    }
}
