//! Stateright models of what this crate adds to Raft.
//!
//! Each model runs this crate's decision code on top of one abstract Raft ([`raft`]). openraft and
//! the tasks that call the decision code do not run, so a model cannot show that a task applies a
//! rule. That is left to the simulator.
//!
//! A model has several scenarios, each of which is explored exhaustively. For every rule, a test
//! bypasses that rule in one of the same scenarios and requires a counterexample.
//! `HOLDFAST_MODEL_BOUNDS=large` selects larger bounds.

#![cfg(not(madsim))]

/// Defines a test for each row: without the rule, the property must fail within the bounds.
macro_rules! removed_rules {
    ($model:ident: $($test:ident: $rule:ident, $bounds:expr, $property:expr;)*) => {$(
        #[test]
        fn $test() {
            super::refute($model::new($bounds, Some(Rule::$rule)), $property);
        }
    )*};
}

mod floors;
mod incarnations;
mod leases;
mod raft;
mod real;
mod replacement;
mod witness;

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Mutex;

use stateright::{Checker, Expectation, HasDiscoveries, Model};

use crate::rt::lock;

/// Returns `bounds`, changed by `enlarge` if large bounds are requested.
fn sized<B>(mut bounds: B, enlarge: fn(&mut B)) -> B {
    if std::env::var("HOLDFAST_MODEL_BOUNDS").is_ok_and(|it| it == "large") {
        enlarge(&mut bounds);
    }
    bounds
}

/// Explores every state. All `always` properties must hold, and the `sometimes` properties named
/// in `reached` must each have an example.
fn verify<M>(name: &str, bounds: impl Debug, model: M, reached: &[&'static str])
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + PartialEq + Hash + Send + Sync,
    M::Action: Clone + PartialEq + Debug,
{
    // With no limit on depth, states or time, only a counterexample ends the search early.
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.spawn_bfs().join();
    let mut found = checker.discoveries();
    for property in checker.model().properties() {
        if property.expectation == Expectation::Always
            && let Some(path) = found.remove(property.name)
        {
            panic!("'{}' fails after {:?}", property.name, path.into_actions());
        }
    }
    assert!(checker.is_done(), "the search is incomplete");
    let states = checker.unique_state_count();
    println!("model {name}: {states} states, {bounds:?}");
    for property in reached {
        assert!(found.contains_key(property), "no example of '{property}'");
    }
}

/// Requires and prints a counterexample to `property`, or an example if it is a `sometimes` one.
fn refute<M>(model: M, property: &'static str)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + PartialEq + Hash + Send + Sync,
    M::Action: Clone + PartialEq + Debug,
{
    let wanted = HasDiscoveries::AnyOf([property].into());
    let checker = model.checker().finish_when(wanted).spawn_bfs().join();
    let path = checker.discovery(property).expect("a counterexample");
    println!("trace for '{property}': {:?}", path.into_actions());
}

/// Spends one unit of a bound, or returns `None` if none is left.
fn spend(left: &mut u8) -> Option<()> {
    *left = left.checked_sub(1)?;
    Some(())
}

/// Returns `None`, which disables the action, unless `condition` holds.
fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(future)
}

/// Caches the results of real code, which receives the same few inputs in many states.
struct Memo<K, V>(Mutex<HashMap<K, V>>);

impl<K: Hash + Eq, V: Copy> Memo<K, V> {
    fn new() -> Self {
        Memo(Mutex::default())
    }

    /// `compute` must depend on no part of the model's state other than `key`.
    fn get(&self, key: K, compute: impl FnOnce() -> V) -> V {
        *lock(&self.0).entry(key).or_insert_with(compute)
    }
}
