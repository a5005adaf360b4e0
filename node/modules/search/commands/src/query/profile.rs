//! `FT.PROFILE` measurements: the duration of each query phase, and the number of rows each step
//! emits.

use holdfast_aggregate::Result;
use holdfast_engine::Call;
use holdfast_engine::derived::Clock;
use holdfast_index::Query;
use holdfast_resp::Proto;

use super::options::Options;
use super::reply::label;
use super::trees::Iterators;
use crate::view::View;

/// The profile of one query. The default value disables profiling and never reads the clock.
#[derive(Default)]
pub(crate) struct Profile {
    /// The clock, the command's start time, and the end time of the latest phase, in nanoseconds.
    clock: Option<(Clock, u64, u64)>,
    /// A warning about incomplete results. RESP3 replies include it even without profiling.
    pub warning: Option<String>,
    parsing_ms: f64,
    planning_ms: f64,
    searching_ms: f64,
    matches: usize,
    is_knn: bool,
    pub is_limited: bool,
    iterators: Option<Iterators>,
    steps: Vec<(&'static str, usize)>,
}

impl Profile {
    pub fn since(clock: Clock, began_ns: u64) -> Profile {
        Profile {
            clock: Some((clock, began_ns, began_ns)),
            ..Profile::default()
        }
    }

    pub fn is_on(&self) -> bool {
        self.clock.is_some()
    }

    fn end_phase(&mut self) -> f64 {
        let Some((clock, _, last_ns)) = &mut self.clock else {
            return 0.0;
        };
        let began_ns = std::mem::replace(last_ns, clock.now_ns());
        clock.ms_since(began_ns)
    }

    pub fn parsed(&mut self, query: &Query) {
        self.is_knn = query.knn().is_some();
        self.parsing_ms = self.end_phase();
    }

    /// Ends the search phase of a distributed query, which includes parsing and planning on the
    /// shards.
    pub fn gathered(&mut self, is_knn: bool, matches: usize) {
        self.is_knn = is_knn;
        self.searched(matches);
    }

    pub fn planned(&mut self) {
        self.planning_ms = self.end_phase();
    }

    pub fn searched(&mut self, matches: usize) {
        (self.searching_ms, self.matches) = (self.end_phase(), matches);
        self.step("Index", matches);
    }

    /// Profiles each subexpression by running it separately. This time is excluded from the total.
    pub fn inspect(
        &mut self,
        view: &mut View<'_>,
        options: &Options<'_>,
        query: &Query,
    ) -> Result<()> {
        if let Some((clock, began_ns, last_ns)) = &mut self.clock {
            self.iterators = Some(Iterators::of(view, options, query, self.is_limited)?);
            *began_ns += clock.now_ns().saturating_sub(*last_ns);
        }
        Ok(())
    }

    pub fn step(&mut self, name: &'static str, rows: usize) {
        if self.is_on() {
            self.steps.push((name, rows));
        }
    }

    /// Writes the profile section, which follows the results in the reply.
    pub fn reply(&self, call: &mut Call<'_>) {
        let Some((clock, began_ns, _)) = self.clock else {
            return;
        };
        label(call, "profile");
        match call.proto {
            Proto::Resp2 => call.reply_array(6),
            Proto::Resp3 => call.reply_map(6),
        }
        for (name, ms) in [
            ("Total profile time", clock.ms_since(began_ns)),
            ("Parsing time", self.parsing_ms),
            ("Pipeline creation time", self.planning_ms),
        ] {
            entry(call, name, 1);
            call.reply_double(ms);
        }
        entry(call, "Warning", 0);
        label(call, "None");
        list(call, "Iterators profile", 1);
        let kind = if self.is_knn { "VECTOR" } else { "QUERY" };
        match &self.iterators {
            Some(iterators) => iterators.reply(call),
            None => counter(call, kind, Some(self.searching_ms), self.matches),
        }
        list(call, "Result processors profile", self.steps.len());
        for (name, rows) in &self.steps {
            counter(call, name, None, *rows);
        }
    }
}

/// Starts a named entry. In RESP2, an entry is an array of the name and `values` values.
fn entry(call: &mut Call<'_>, name: &str, values: usize) {
    if call.proto == Proto::Resp2 {
        call.reply_array(1 + values);
    }
    call.reply_simple(name);
}

fn list(call: &mut Call<'_>, name: &str, len: usize) {
    entry(call, name, len);
    if call.proto == Proto::Resp3 {
        call.reply_array(len);
    }
}

fn counter(call: &mut Call<'_>, name: &str, ms: Option<f64>, rows: usize) {
    call.reply_map(2 + usize::from(ms.is_some()));
    call.reply_simple("Type");
    call.reply_simple(name);
    if let Some(ms) = ms {
        call.reply_simple("Time");
        call.reply_double(ms);
    }
    call.reply_simple("Counter");
    call.reply_len(rows);
}
