//! `VSIM`: finds the elements most similar to a vector.

use holdfast_engine::{Call, CmdError, CmdResult, DONE, Engine};
use holdfast_resp::Proto;

use crate::args::{self, INVALID_VECTOR, reply_attributes};
use crate::code::Code;
use crate::filter::Filter;
use crate::projection::Projection;
use crate::search::{SetSearch, VISITS_PER_RESULT};
use crate::set::VectorSet;

/// The options of `VSIM`.
#[derive(Default)]
pub struct Options {
    with_scores: bool,
    with_attributes: bool,
    pub is_exact: bool,
    pub count: usize,
    /// `EPSILON`: the maximum amount by which a result's score may be below 1.
    epsilon: f64,
    pub width: usize,
    pub filter: Option<Filter>,
    pub filter_effort: Option<usize>,
}

impl Options {
    fn parse(call: &Call<'_>, mut at: usize) -> Result<Options, CmdError> {
        let mut it = Options {
            count: 10,
            epsilon: 1.0,
            width: 100,
            ..Options::default()
        };
        let positive = |at, error| args::number(call, at, 1..=usize::MAX, CmdError::Static(error));
        while at < call.argv.len() {
            let has_value = |option| call.arg_is(at, option) && at + 1 < call.argv.len();
            if call.arg_is(at, "WITHSCORES") {
                it.with_scores = true;
            } else if call.arg_is(at, "WITHATTRIBS") {
                it.with_attributes = true;
            } else if call.arg_is(at, "TRUTH") {
                it.is_exact = true;
            } else if has_value("COUNT") {
                at += 1;
                it.count = positive(at, "ERR invalid COUNT")?;
            } else if has_value("EPSILON") {
                at += 1;
                let epsilon = call.float(call.arg(at)).filter(|it| *it > 0.0);
                it.epsilon = epsilon.ok_or(CmdError::Static("ERR invalid EPSILON"))?;
            } else if has_value("EF") {
                at += 1;
                it.width = args::effort(call, at)?;
            } else if has_value("FILTER-EF") {
                at += 1;
                it.filter_effort = Some(positive(at, "ERR invalid FILTER-EF")?);
            } else if has_value("FILTER") {
                at += 1;
                it.filter = Some(Filter::parse(call.arg(at))?);
            } else if !call.arg_is(at, "NOTHREAD") {
                return Err(CmdError::Static("ERR syntax error in VSIM command"));
            }
            at += 1;
        }
        Ok(it)
    }
}

/// Parses the query vector. Returns it with the index of the next argument.
fn target(call: &Call<'_>, set: &VectorSet) -> Result<(Code<'static>, usize), CmdError> {
    let (mut vector, next) = if call.arg_is(2, "ELE") {
        let element = set.get(call.arg(3));
        let element = element.ok_or(CmdError::Static("ERR element not found in set"))?;
        (set.coding.decode(&set.code(element)), 4)
    } else {
        args::vector(call, 2)?
    };
    let is_input = |it: &Projection| !call.arg_is(2, "ELE") && vector.len() == it.input_dims;
    // A vector with the stored dimension is assumed to be projected already, unless that is also
    // the projection's input dimension.
    if vector.len() != set.coding.dims || set.projection.as_ref().is_some_and(is_input) {
        vector = match &set.projection {
            Some(projection) => args::project(projection, &vector)?,
            None => return Err(args::other_dims(vector.len(), set.coding.dims)),
        };
    }
    Ok((set.coding.encode(&vector).ok_or(INVALID_VECTOR)?, next))
}

/// Estimates the working memory of a search.
fn search_bytes(options: &Options, set: &VectorSet) -> usize {
    const RESULT_BYTES: usize = 64;
    const VISIT_BYTES: usize = 24;
    let results = options.count.max(options.width).min(set.len()) * RESULT_BYTES;
    if options.filter.is_none() {
        return results;
    }
    // Rejected nodes remain candidates, and strings with escapes are copied twice.
    let visits = options
        .filter_effort
        .unwrap_or(options.count.saturating_mul(VISITS_PER_RESULT));
    results + visits.min(set.len()) * VISIT_BYTES + 2 * set.attributes_len_max()
}

pub fn vsim(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let earlier = engine.take_resumed::<SetSearch>();
    // A command that pauses counts as one access.
    let set = match earlier.is_some() && engine.peek_value(call, call.arg(1))?.is_some() {
        true => engine.peek::<VectorSet>(call, call.arg(1))?,
        false => engine.read::<VectorSet>(call, call.arg(1))?,
    };
    let Some(set) = set else {
        call.reply_array(0);
        return DONE;
    };
    let (code, next) = target(call, set)?;
    let options = Options::parse(call, next)?;
    call.check_room(search_bytes(&options, set))?;
    let search = SetSearch::new(call, set.coding, code, options);
    let Some((found, options)) = search.run(engine, earlier) else {
        return DONE;
    };
    let set = engine.peek::<VectorSet>(call, call.arg(1))?;
    let set = set.expect("a search does not modify keys");
    let found: Vec<(u32, f64)> = found
        .into_iter()
        .map(|(place, distance)| (place, set.coding.score(distance)))
        .take_while(|(_, score)| 1.0 - score <= options.epsilon)
        .collect();

    let facts = usize::from(options.with_scores) + usize::from(options.with_attributes);
    let is_map = facts > 0 && call.proto == Proto::Resp3;
    match is_map {
        true => call.reply_map(found.len()),
        false => call.reply_array(found.len() * (1 + facts)),
    }
    for (place, score) in found {
        let element = set.at(place);
        call.reply_bulk(&element.name);
        if is_map && facts > 1 {
            call.reply_array(facts);
        }
        if options.with_scores {
            call.reply_double(score);
        }
        if options.with_attributes {
            reply_attributes(call, &element.attributes);
        }
    }
    DONE
}
