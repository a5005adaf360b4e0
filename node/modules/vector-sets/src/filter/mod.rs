//! `FILTER` expressions, such as `.year >= 1980 and .genre in ["action", "drama"]`, and whether attributes match them.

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

/// Pushes a value on a stack, or replaces those on its top with a result.
#[derive(Debug)]
enum Step {
    Literal(Value<'static>),
    List(List),
    /// The index of its name.
    Field(usize),
    Not,
    Binary(Operator),
}

/// An expression, with operators behind their operands.
#[derive(Debug, Default)]
pub struct Filter {
    steps: Vec<Step>,
    /// The fields that it reads, each once.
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

/// A filter with the memory that it needs for each element.
pub struct Matcher<'a> {
    filter: &'a Filter,
    fields: Vec<Option<Value<'a>>>,
    stack: Vec<Value<'a>>,
}

impl<'a> Matcher<'a> {
    /// Attributes that lack any field of the expression never match, and neither do empty ones.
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
