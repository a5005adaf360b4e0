//! Tree-shaped replies: `EXPLAINSCORE` explanations and the iterator profile of `FT.PROFILE`.

use holdfast_aggregate::Result;
use holdfast_engine::Call;
use holdfast_index::{Part, Query, Reason, Search};
use holdfast_resp::Proto;

use super::options::Options;
use crate::view::View;

pub(super) fn reply_reason(call: &mut Call<'_>, reason: &Reason) {
    if reason.parts.is_empty() {
        return call.reply_bulk(reason.text.as_bytes());
    }
    call.reply_array(2);
    call.reply_bulk(reason.text.as_bytes());
    call.reply_array(reason.parts.len());
    reason.parts.iter().for_each(|it| reply_reason(call, it));
}

/// The iterator profile of a query: the match count and time of each subexpression.
pub(crate) struct Iterators {
    root: Part,
    shows_times: bool,
}

impl Iterators {
    pub fn of(
        view: &mut View<'_>,
        options: &Options<'_>,
        query: &Query,
        is_limited: bool,
    ) -> Result<Iterators> {
        let (clock, deadline, keys) = (view.scope.clock(), options.deadline(view), view.keys);
        let clock = || (clock.now_ns() / 1000) as f64;
        let shows = |key: &[u8]| keys.shows(key);
        let has_passed = || deadline.check().is_err();
        let search = Search {
            accept: keys.hides_any().then_some(&shows),
            hashes: Some(keys),
            timed_out: Some(&has_passed),
            ..options.matching(view)
        };
        let root = (view.index).parts(query, &search, view.scratch, (&clock, is_limited));
        Ok(Iterators {
            root: root.map_err(|it| it.0)?,
            shows_times: view.settings.profiles_times,
        })
    }

    pub fn reply(&self, call: &mut Call<'_>) {
        self.reply_part(call, &self.root);
    }

    fn reply_part(&self, call: &mut Call<'_>, part: &Part) {
        let is_term = matches!(part.kind, "TEXT" | "TAG");
        let is_unary = matches!(part.kind, "NOT" | "OPTIONAL" | "VECTOR");
        let optional = [
            part.text.is_some(),
            self.shows_times,
            is_term,
            part.operands > 0,
        ];
        let pairs = 2 + optional.into_iter().filter(|it| *it).count();
        // In RESP2 the operands follow their label directly, without a nested array.
        match call.proto {
            Proto::Resp2 => call.reply_array(2 * pairs + part.parts.len().saturating_sub(1)),
            Proto::Resp3 => call.reply_map(pairs),
        }
        call.reply_simple("Type");
        call.reply_simple(part.kind);
        if let Some(text) = &part.text {
            call.reply_simple(if is_term { "Term" } else { "Query type" });
            call.reply_simple(text);
        }
        if self.shows_times {
            call.reply_simple("Time");
            call.reply_double(part.time / 1000.0);
        }
        for name in ["Counter", "Size"]
            .into_iter()
            .take(1 + usize::from(is_term))
        {
            call.reply_simple(name);
            call.reply_len(part.matches);
        }
        if part.operands == 0 {
            return;
        }
        call.reply_simple(if is_unary {
            "Child iterator"
        } else {
            "Child iterators"
        });
        if part.parts.is_empty() {
            let (kind, count) = (part.kind.to_ascii_lowercase(), part.operands);
            return call.reply_simple(&format!("The number of iterators in the {kind} is {count}"));
        }
        if call.proto == Proto::Resp3 && !is_unary {
            call.reply_array(part.parts.len());
        }
        part.parts.iter().for_each(|it| self.reply_part(call, it));
    }
}
