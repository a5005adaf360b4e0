//! Records the requests and replies of clients.

use crate::check::model::{Op, Operation, Ret};
use crate::history::History;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

/// The outcome of one attempt at an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done(Ret),
    /// Rejected without taking effect (redirected or not ready). The operation may be retried on
    /// another node.
    Refused,
    /// No reply, or an ambiguous one. The operation may take effect at any later time, or never.
    Unknown,
}

/// A shared handle to the history and operations of a run.
#[derive(Clone, Default)]
pub struct Recorder(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    history: History,
    operations: Vec<Operation>,
    problems: Vec<String>,
    acked: u64,
    is_disrupted: bool,
    counters: BTreeMap<&'static str, u64>,
}

impl Recorder {
    pub fn new() -> Recorder {
        Recorder::default()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Records a simulator event that is not an operation.
    pub fn note(&self, at_us: u64, what: std::fmt::Arguments<'_>) {
        // Also log it immediately (`RUST_LOG=history=info`), since a run that hangs never prints
        // its history.
        tracing::info!(target: "history", "{:>9} {what}", at_us / 1000);
        self.lock().history.event(at_us, "-", what);
    }

    /// Records an event of the actor `who` that is not a checked operation.
    pub fn note_of(&self, at_us: u64, who: &str, what: std::fmt::Arguments<'_>) {
        self.lock().history.event(at_us, who, what);
    }

    /// Records a violation, which fails the run.
    pub fn problem(&self, at_us: u64, what: String) {
        let mut inner = self.lock();
        inner
            .history
            .event(at_us, "-", format_args!("PROBLEM {what}"));
        if inner.problems.len() < 20 {
            inner.problems.push(what);
        }
    }

    /// Records the start of an operation and returns its ID.
    pub fn call(&self, at_us: u64, client: usize, object: u32, op: &Op) -> u64 {
        let mut inner = self.lock();
        let id = inner.operations.len() as u64;
        inner.history.event(
            at_us,
            &format!("c{client}"),
            format_args!("call {id} o{object} {op:?}"),
        );
        inner.operations.push(Operation {
            id,
            object,
            call_us: at_us,
            ret_us: None,
            op: op.clone(),
            ret: None,
        });
        id
    }

    /// Records the end of an operation. `Refused` means that no node ever executed it.
    pub fn done(&self, at_us: u64, client: usize, id: u64, outcome: &Outcome) {
        let mut inner = self.lock();
        let who = format!("c{client}");
        match outcome {
            Outcome::Done(ret) => {
                match ret {
                    Ret::List(l) => inner.history.event(
                        at_us,
                        &who,
                        format_args!("ok   {id} {} elements, last {:?}", l.len(), l.last()),
                    ),
                    ret => inner
                        .history
                        .event(at_us, &who, format_args!("ok   {id} {ret:?}")),
                }
                inner.acked += 1;
                let o = &mut inner.operations[id as usize];
                (o.ret_us, o.ret) = (Some(at_us), Some(ret.clone()));
            }
            Outcome::Unknown => inner.history.event(at_us, &who, format_args!("lost {id}")),
            Outcome::Refused => inner.history.event(at_us, &who, format_args!("none {id}")),
        }
        if *outcome == Outcome::Refused {
            // Keep the ID, but turn the operation into an unanswered read, which imposes no
            // constraint.
            inner.operations[id as usize].op = Op::Get(0);
        }
    }

    /// Counts an acknowledged write that a different checker tracks.
    pub fn answered(&self) {
        self.lock().acked += 1;
    }

    /// Records that an operator starts to split the cluster, and to reassign slots by force.
    pub fn begin_disruption(&self) {
        self.lock().is_disrupted = true;
    }

    /// Returns whether the rules on who may serve a slot have ended for that reason.
    pub fn is_disrupted(&self) -> bool {
        self.lock().is_disrupted
    }

    /// Adds to a counter of the run's summary.
    pub fn count(&self, name: &'static str, n: u64) {
        *self.lock().counters.entry(name).or_default() += n;
    }

    /// Returns the counters, each as ` name=value`.
    pub fn counters(&self) -> String {
        let inner = self.lock();
        let words = inner
            .counters
            .iter()
            .map(|(name, n)| format!(" {name}={n}"));
        words.collect()
    }

    /// Returns the number of answered operations.
    pub fn acked(&self) -> u64 {
        self.lock().acked
    }

    /// Returns the operations recorded so far.
    pub fn operations(&self) -> Vec<Operation> {
        self.lock().operations.clone()
    }

    /// Returns the violations recorded so far.
    pub fn problems(&self) -> Vec<String> {
        self.lock().problems.clone()
    }

    pub fn text(&self) -> String {
        self.lock().history.text().to_string()
    }

    /// Returns the history's digest and line count.
    pub fn digest(&self) -> (u64, u64) {
        let inner = self.lock();
        (inner.history.digest(), inner.history.lines())
    }

    /// Checks all operations with the oracles and the linearizability search. Returns the
    /// violations, and a line for each object on which the search gave up. A run passes only if
    /// both are empty.
    pub fn judge(&self) -> (Vec<String>, Vec<String>) {
        self.check_within(SEARCH_BUDGET)
    }

    fn check_within(&self, budget: usize) -> (Vec<String>, Vec<String>) {
        use crate::check::{linear, oracle};
        let operations = self.operations();
        let mut problems = self.problems();
        if let Err(broken) = oracle::check_all(&operations) {
            problems.push(format!("oracle: {broken}"));
        }
        let mut undecided = Vec::new();
        for (object, verdict) in linear::check_all(&operations, budget) {
            match verdict {
                linear::Verdict::GaveUp => undecided.push(format!(
                    "object {object}: the linearizability search gave up after {budget} configurations"
                )),
                _ => problems.push(linear::explain(&operations, object, &verdict)),
            }
        }
        (problems, undecided)
    }
}

/// Maximum number of configurations that the search visits per object, which takes a few CPU
/// seconds at worst.
const SEARCH_BUDGET: usize = 400_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exhausted_search_is_reported() {
        let record = Recorder::new();
        for n in 0..3 {
            let id = record.call(10 * n, 0, 7, &Op::Set(0, n));
            record.done(10 * n + 1, 0, id, &Outcome::Done(Ret::Ok));
        }
        assert_eq!(record.judge(), (vec![], vec![]));
        let line = "object 7: the linearizability search gave up after 2 configurations";
        assert_eq!(record.check_within(2), (vec![], vec![line.to_owned()]));
    }
}
