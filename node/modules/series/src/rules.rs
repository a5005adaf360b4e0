//! Maintains compaction rules across keys: validates that both sides still refer to each other, and
//! applies a source's changes to its destinations.
//!
//! A source stores its rules, and a destination stores its source's name. If either key is deleted
//! or replaced by another series, the rule becomes stale. No notification is needed, because every
//! use of a rule checks both sides.

use std::sync::Arc;

use holdfast_engine::call::LOGGED_COPIES;
use holdfast_engine::{Call, CmdError, DataType, Engine, EventClass, ValueRef, key_slot};

use crate::chunk::Sample;
use crate::rule::{Change, Changes, Rule};
use crate::series::Series;
use crate::text;

fn peek<'a>(engine: &'a Engine, call: &Call<'_>, key: &[u8]) -> Option<&'a Series> {
    engine.peek::<Series>(call, key).ok().flatten()
}

/// Returns whether a rule may link two keys. In a cluster they must share a slot, because another
/// slot may be on another node or migrating. Cross-slot rules loaded from a standalone server are
/// treated as stale.
pub fn can_link(engine: &Engine, key: &[u8], other: &[u8]) -> bool {
    !engine.config().cluster || key_slot(key) == key_slot(other)
}

/// Returns the key names that `value` stores if it is a series: its own, its source's and its
/// destinations'. A write to the series may access these keys without naming them.
pub fn linked_keys(value: ValueRef<'_>) -> impl Iterator<Item = &[u8]> {
    Series::from_ref(value).into_iter().flat_map(|series| {
        let destinations = series.rules.iter().map(|rule| &*rule.to);
        destinations
            .chain(series.source.as_deref())
            .chain([&*series.name])
    })
}

/// Returns the rules of a series that are not stale.
pub fn alive<'a>(engine: &Engine, call: &Call<'_>, series: &'a Series) -> Vec<&'a Rule> {
    let fills = |rule: &&Rule| {
        let to = peek(engine, call, &rule.to);
        to.is_some_and(|to| to.source.as_deref() == Some(&series.name))
            && can_link(engine, &series.name, &rule.to)
    };
    series.rules.iter().filter(fills).collect()
}

/// Returns the source series that compacts into this one, and its rule.
pub fn source<'a>(
    engine: &'a Engine,
    call: &Call<'_>,
    series: &Series,
) -> Option<(&'a Series, &'a Rule)> {
    let source = series.source.as_deref();
    let source = source.filter(|source| can_link(engine, &series.name, source));
    let source = peek(engine, call, source?)?;
    let rule = source.rules.iter().find(|rule| *rule.to == *series.name)?;
    Some((source, rule))
}

/// Deletes any expired keys that this key's rules link to. Replicas ignore expiry times when
/// applying commands, and must see the same keys.
pub fn settle(engine: &mut Engine, call: &mut Call<'_>, key: &[u8]) {
    let mut others = Vec::new();
    if let Ok(Some(series)) = engine.look::<Series>(call, key) {
        others.extend(series.source.clone());
        others.extend(series.rules.iter().map(|rule| rule.to.clone()));
    }
    for other in others {
        if can_link(engine, key, &other) {
            engine.exists(call, &other);
        }
    }
}

/// Returns the open bucket of a destination series, computed by its source's rule.
pub fn latest(engine: &Engine, call: &Call<'_>, series: &Series) -> Option<Sample> {
    let (source, rule) = source(engine, call, series)?;
    source.last()?;
    let (time, value) = (rule.start?, rule.fold.value()?);
    Some(Sample { time, value })
}

/// Fails unless there is memory to report and log `changes` changes to each destination of a series.
/// `reported` sums their size over a command, because the buffers that hold them double.
pub fn check_room(
    call: &Call<'_>,
    series: &Series,
    changes: usize,
    reported: &mut usize,
) -> Result<(), CmdError> {
    const EFFECT_BYTES: usize = 96;
    let rules = series.rules.iter();
    let bytes: usize = rules
        .map(|rule| changes * (rule.to.len() + EFFECT_BYTES))
        .sum();
    if bytes > 0 {
        // The name is also copied into two lists of touched keys, and into an event.
        call.check_room(2 * (LOGGED_COPIES * bytes + *reported))?;
        *reported += bytes;
    }
    Ok(())
}

/// Pairs each change with the key of its destination.
pub fn named(series: &Series, changes: Changes) -> Vec<(Arc<[u8]>, Change)> {
    let rule = |at: usize| series.rules.get(at).map(|rule| rule.to.clone());
    let changes = changes.into_iter();
    changes
        .filter_map(|(at, change)| Some((rule(at)?, change)))
        .collect()
}

/// Applies the changes from the rules of `key` to their destinations. Replicas compute the same
/// changes when they apply the write to `key`, but the results are propagated explicitly as well.
/// Those effects must therefore change nothing on a node that has the rule.
pub fn carry_out(
    engine: &mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
    changes: &[(Arc<[u8]>, Change)],
) {
    let mut applied = Vec::new();
    for (to, change) in changes {
        if !can_link(engine, key, to) {
            continue;
        }
        let Ok(Some(series)) = engine.write::<Series>(call, to) else {
            continue;
        };
        if series.source.as_deref() != Some(key) {
            continue;
        }
        match change {
            Change::Put(sample) => {
                if sample.time < series.oldest() {
                    continue;
                }
                // The effect cannot express the sign of a NaN.
                let value = if sample.value.is_nan() {
                    f64::NAN
                } else {
                    sample.value
                };
                series.put(Sample { value, ..*sample });
                call.notify(EventClass::MODULE, "ts.add:dest", to);
            }
            Change::Remove { from, to: last } => {
                if series.remove(*from, *last) == 0 {
                    continue;
                }
            }
        }
        call.modified(to, 1);
        applied.push((to, change));
    }
    for (at, &(to, change)) in applied.iter().enumerate() {
        match change {
            Change::Put(sample) => {
                // A later change of the same rule may have removed the sample. Adding it a second
                // time would start or split a chunk.
                let is_last = applied.get(at + 1).is_none_or(|next| next.0 != to);
                if is_last || peek(engine, call, to).is_some_and(|it| it.at(sample.time).is_some())
                {
                    let (time, value) = (text::time(sample.time), text::value(sample.value));
                    call.rewrite(&[b"TS.ADD", to, &time, &value, b"ON_DUPLICATE", b"LAST"]);
                }
            }
            Change::Remove { from, to: last } => {
                call.rewrite(&[b"TS.DEL", to, &text::time(*from), &text::time(*last)]);
            }
        }
    }
}

/// Called when a series is stored under `key`. If it was renamed, updates the linked series with
/// the new name.
pub fn renamed(engine: &mut Engine, call: &mut Call<'_>, key: &[u8]) {
    let Ok(Some(series)) = engine.write::<Series>(call, key) else {
        return;
    };
    if *series.name == *key {
        return;
    }
    let old = std::mem::replace(&mut series.name, key.into());
    if !can_link(engine, key, &old) || engine.exists(call, &old) {
        // The series is a copy or has changed slots, so it does not inherit the rules.
        if let Ok(Some(series)) = engine.write::<Series>(call, key) {
            series.source = None;
            series.rules.clear();
        }
        return;
    }
    let Ok(Some(series)) = engine.look::<Series>(call, key) else {
        return;
    };
    let source = series.source.clone();
    let mut to: Vec<_> = series.rules.iter().map(|rule| rule.to.clone()).collect();
    to.retain(|to| can_link(engine, key, to));
    if let Some(source) = source.filter(|source| can_link(engine, key, source))
        && let Ok(Some(source)) = engine.write::<Series>(call, &source)
    {
        // A rule that targeted the key's previous value is stale, and must not write to this
        // series.
        source.rules.retain(|rule| *rule.to != *key);
        let rules = source.rules.iter_mut().filter(|rule| *rule.to == *old);
        rules.for_each(|rule| rule.to = key.into());
    }
    for to in to {
        let Ok(Some(filled)) = engine.write::<Series>(call, &to) else {
            continue;
        };
        if filled.source.as_deref() == Some(&*old) {
            filled.source = Some(key.into());
        } else if filled.source.as_deref() == Some(key) {
            // This destination belonged to the key's previous value.
            filled.source = None;
        }
    }
}
