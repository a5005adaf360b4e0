//! Parses `KNN` and `VECTOR_RANGE` clauses and validates their options.

use super::lexer::Kind;
use super::parser::{Parser, apply};
use super::ranges::not_numeric;
use super::{Expr, Form};
use crate::words::{number, shown, unescape};
use crate::{Algorithm, Error, VectorOptions};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Goal {
    Nearest(usize),
    Within(f64),
}

#[derive(Clone, Debug)]
pub(crate) struct VectorQuery {
    pub(crate) field: Vec<u8>,
    pub(crate) goal: Goal,
    pub(crate) vector: Vec<u8>,
    /// The name of the parameter that supplied the vector.
    pub(crate) param: Vec<u8>,
    /// The unparsed option names and values.
    pub(crate) options: Vec<(Vec<u8>, Vec<u8>)>,
    pub(crate) distance_name: Option<Vec<u8>>,
    /// The index of `distance_name` among the query's distance names.
    pub(crate) slot: Option<usize>,
}

/// Tuning parameters of a graph search.
#[derive(Clone, Copy)]
pub(crate) struct Effort {
    pub(crate) width: usize,
    pub(crate) epsilon: f64,
    /// Whether to compare all matches of the filter by brute force, as with
    /// `HYBRID_POLICY ADHOC_BF`.
    pub(crate) is_exact: bool,
}

impl VectorQuery {
    fn default_name(&self) -> Vec<u8> {
        [b"__", &self.field[..], b"_score"].concat()
    }

    pub(super) fn name_distance(&mut self, name: Vec<u8>) -> Result<(), Error> {
        if let Some(first) = self
            .distance_name
            .as_ref()
            .filter(|own| **own != self.default_name())
        {
            let (first, second) = (shown(first), shown(&name));
            return Err(Error(format!(
                "Distance field was specified twice for vector query: {first} and {second}"
            )));
        }
        self.distance_name = Some(name);
        Ok(())
    }

    /// Validates the vector and the options against the field, and returns the search parameters.
    pub(crate) fn effort(&self, field: &VectorOptions, has_filter: bool) -> Result<Effort, Error> {
        let bad_query = |why: String| {
            Err(Error(format!(
                "Error parsing vector similarity query: {why}"
            )))
        };
        let (given, expected) = (self.vector.len(), field.size());
        if given != expected {
            return bad_query(format!(
                "query vector blob size ({given}) does not match index's expected size ({expected})."
            ));
        } else if let Goal::Within(radius) = self.goal
            && radius < 0.0
        {
            return bad_query(format!("negative radius ({radius}) given in a range query"));
        }
        let effort = self.read_options(field, has_filter);
        effort.map_err(|why| Error(format!("Error parsing vector similarity parameters: {why}")))
    }

    fn read_options(
        &self,
        field: &VectorOptions,
        has_filter: bool,
    ) -> Result<Effort, &'static str> {
        const BAD_VALUE: &str = "Invalid value was given";
        let (is_graph, is_range) = (
            field.algorithm == Algorithm::Hnsw,
            matches!(self.goal, Goal::Within(_)),
        );
        let (mut width, mut epsilon, mut batch, mut is_exact) = (None, None, None, None);
        for (name, value) in &self.options {
            let count = || {
                shown(value)
                    .parse::<i64>()
                    .ok()
                    .filter(|count| *count > 0)
                    .ok_or(BAD_VALUE)
            };
            let is_repeated = match &name.to_ascii_uppercase()[..] {
                b"EF_RUNTIME" if is_graph && !is_range => {
                    width.replace(count()? as usize).is_some()
                }
                // The options of `SVS-VAMANA` fields, which are HNSW graphs here.
                b"SEARCH_WINDOW_SIZE" if is_graph => width.replace(count()? as usize).is_some(),
                b"SEARCH_BUFFER_CAPACITY" if is_graph => count().map(|_| false)?,
                b"USE_SEARCH_HISTORY" if is_graph => match &value.to_ascii_uppercase()[..] {
                    b"ON" | b"OFF" | b"AUTO" => false,
                    _ => return Err(BAD_VALUE),
                },
                b"EPSILON" if is_graph && !is_range => {
                    return Err("range query attributes were sent for a non-range query");
                }
                b"EPSILON" if is_graph => epsilon
                    .replace(number(value).filter(|own| *own > 0.0).ok_or(BAD_VALUE)?)
                    .is_some(),
                b"BATCH_SIZE" | b"HYBRID_POLICY" if !has_filter => {
                    return Err("hybrid query attributes were sent for a non-hybrid query");
                }
                b"BATCH_SIZE" => batch.replace(count()?).is_some(),
                b"HYBRID_POLICY" => match &value.to_ascii_uppercase()[..] {
                    b"ADHOC_BF" => is_exact.replace(true).is_some(),
                    b"BATCHES" => is_exact.replace(false).is_some(),
                    _ if is_exact.is_some() => true,
                    _ => return Err("invalid hybrid policy was given"),
                },
                _ => return Err("Invalid option"),
            };
            if is_repeated {
                return Err("Parameter was specified twice");
            }
        }
        match (is_exact, batch, width) {
            (Some(true), Some(_), _) => Err("'batch size' is irrelevant for 'ADHOC_BF' policy"),
            (Some(true), _, Some(_)) => Err("'EF_RUNTIME' is irrelevant for 'ADHOC_BF' policy"),
            _ => Ok(Effort {
                width: width.unwrap_or(field.ef_runtime),
                epsilon: epsilon.unwrap_or(field.epsilon),
                is_exact: !is_graph || is_exact == Some(true),
            }),
        }
    }
}

impl Parser<'_> {
    /// Parses the parameter that supplies the query vector.
    fn vector(&mut self, field: Vec<u8>, goal: Goal) -> Result<VectorQuery, Error> {
        let param = self.expect(Kind::Param)?;
        let (vector, param) = (self.param(param)?.to_vec(), param.to_vec());
        Ok(VectorQuery {
            field,
            goal,
            vector,
            param,
            options: Vec::new(),
            distance_name: None,
            slot: None,
        })
    }

    /// Parses `VECTOR_RANGE radius $vector`.
    pub(super) fn within(&mut self, field: Vec<u8>) -> Result<VectorQuery, Error> {
        let token = self.token();
        self.expect(Kind::Word)?;
        let radius = self.number()?;
        if !token.text.eq_ignore_ascii_case(b"VECTOR_RANGE") {
            let (offset, text) = (token.offset, shown(token.text));
            return Err(Error(format!(
                "Syntax error: expecting vector similarity range command at offset {offset} near {text}"
            )));
        }
        self.vector(field, Goal::Within(radius))
    }

    fn count(&mut self) -> Result<usize, Error> {
        let text = self.token().text;
        if self.take(Kind::Param) {
            let value = self.param(text)?;
            let count = shown(value)
                .parse::<i64>()
                .ok()
                .and_then(|count| usize::try_from(count).ok());
            return count.ok_or_else(|| not_numeric((text, value)));
        } else if !text.iter().all(u8::is_ascii_digit) {
            return Err(self.unexpected());
        }
        Ok(shown(self.expect(Kind::Number)?)
            .parse()
            .unwrap_or(usize::MAX))
    }

    /// Parses `[KNN count @field $vector options AS name]` and its attributes.
    pub(super) fn nearest(&mut self) -> Result<VectorQuery, Error> {
        self.expect(Kind::Mark(b'['))?;
        let token = self.token();
        self.expect(Kind::Word)?;
        let goal = Goal::Nearest(self.count()?);
        let field = unescape(self.expect(Kind::Field)?);
        if !token.text.eq_ignore_ascii_case(b"KNN") {
            let (offset, text) = (token.offset, shown(token.text));
            return Err(Error(format!(
                "Syntax error: Expecting Vector Similarity command at offset {offset} near {text}"
            )));
        }
        let mut query = self.vector(field, goal)?;
        query.distance_name = Some(query.default_name());
        while self.peek(0) == Kind::Word {
            let (name, value) = (self.expect(Kind::Word)?, self.value()?);
            if name.eq_ignore_ascii_case(b"AS") {
                query.name_distance(value)?;
            } else {
                query.options.push((name.to_vec(), value));
            }
        }
        self.expect(Kind::Mark(b']'))?;
        if !self.take(Kind::Arrow) {
            return Ok(query);
        }
        let mut expr = Expr::from(Form::Near(Box::new(query)));
        for (name, value) in self.attribute_list()? {
            apply(&mut expr, name, value)?;
        }
        match expr.form {
            Form::Near(query) => Ok(*query),
            _ => unreachable!("attributes do not change the form"),
        }
    }
}
