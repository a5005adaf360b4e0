//! Evaluates `FILTER` expressions, such as `.year >= 1980 and .genre in ["action", "drama"]`,
//! against an element's attributes.

mod json;
mod parse;
mod value;

use value::{List, Value};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Operator {
    Or,
    And,
    Equal,
    Unequal,
    Less,
    AtMost,
    Greater,
    AtLeast,
    In,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Power,
}

impl Operator {
    fn apply(self, a: &Value<'_>, b: &Value<'_>) -> Value<'static> {
        match self {
            Operator::Or => (a.is_true() || b.is_true()).into(),
            Operator::And => (a.is_true() && b.is_true()).into(),
            Operator::Equal => a.equals(b).into(),
            Operator::Unequal => (!a.equals(b)).into(),
            Operator::Less => (a.number() < b.number()).into(),
            Operator::AtMost => (a.number() <= b.number()).into(),
            Operator::Greater => (a.number() > b.number()).into(),
            Operator::AtLeast => (a.number() >= b.number()).into(),
            Operator::In => b.contains(a).into(),
            Operator::Add => Value::Number(a.number() + b.number()),
            Operator::Subtract => Value::Number(a.number() - b.number()),
            Operator::Multiply => Value::Number(a.number() * b.number()),
            Operator::Divide => Value::Number(a.number() / b.number()),
            Operator::Remainder => Value::Number(a.number() % b.number()),
            Operator::Power => Value::Number(a.number().powf(b.number())),
        }
    }
}

/// A stack machine instruction, which pushes a value or replaces the topmost operands with a
/// result.
#[derive(Debug)]
enum Step {
    Literal(Value<'static>),
    List(List),
    /// Pushes a field, identified by its index in `names`.
    Field(usize),
    Not,
    Binary(Operator),
}

/// A compiled expression in postfix order.
#[derive(Debug, Default)]
pub struct Filter {
    steps: Vec<Step>,
    /// The distinct field names that the expression reads.
    names: Vec<Vec<u8>>,
}

impl Filter {
    pub fn matcher(&self) -> Matcher<'_> {
        Matcher {
            filter: self,
            fields: Vec::new(),
            stack: Vec::new(),
        }
    }
}

/// Evaluates a filter, reusing its buffers across elements.
pub struct Matcher<'a> {
    filter: &'a Filter,
    fields: Vec<Option<Value<'a>>>,
    stack: Vec<Value<'a>>,
}

impl<'a> Matcher<'a> {
    /// Returns whether `attributes` match. They never match if they are empty or lack a field that
    /// the expression uses.
    pub fn accepts(&mut self, attributes: &'a [u8]) -> bool {
        !attributes.is_empty() && self.evaluate(attributes).is_some_and(|it| it.is_true())
    }

    fn evaluate(&mut self, attributes: &'a [u8]) -> Option<Value<'a>> {
        json::read_fields(attributes, &self.filter.names, &mut self.fields)?;
        let stack = &mut self.stack;
        stack.clear();
        for step in &self.filter.steps {
            let value = match step {
                Step::Literal(value) => value.borrowed(),
                Step::List(list) => Value::List(list),
                Step::Field(index) => self.fields[*index].clone()?,
                Step::Not => (!stack.pop()?.is_true()).into(),
                Step::Binary(operator) => {
                    let (b, a) = (stack.pop()?, stack.pop()?);
                    operator.apply(&a, &b)
                }
            };
            stack.push(value);
        }
        stack.pop()
    }
}
