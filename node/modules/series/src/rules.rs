//! Rules between keys: whether both sides still know of each other, and what a change of one does to the other.
//!
//! A series has its rules, and the one that a rule fills names its source. If one of both keys is gone, or has become another
//! series, the rule is dead. Nothing has to be told of that: whoever looks at a rule looks at both sides.

use holdfast_engine::{Call, Engine, EventClass, key_slot};

use crate::chunk::Sample;
use crate::rule::{Change, Changes, Rule};
use crate::series::Series;
use crate::text;

fn peek<'a>(engine: &'a Engine, call: &Call<'_>, key: &[u8]) -> Option<&'a Series> {
    engine.peek::<Series>(call, key).ok().flatten()
}

/// Whether a rule may tie two keys. In a cluster another slot can be on another node, or on the way there. Data of servers
/// without slots has such rules all the same: they are dead.
pub fn can_tie(engine: &Engine, key: &[u8], other: &[u8]) -> bool {
    !engine.config().cluster || key_slot(key) == key_slot(other)
}

/// The rules of a series that still fill another one.
pub fn alive<'a>(engine: &Engine, call: &Call<'_>, series: &'a Series) -> Vec<&'a Rule> {
    let fills = |rule: &&Rule| {
        let to = peek(engine, call, &rule.to);
        to.is_some_and(|to| to.source.as_deref() == Some(&series.name))
            && can_tie(engine, &series.name, &rule.to)
    };
    series.rules.iter().filter(fills).collect()
}

/// The series that fills this one, and its rule for that.
pub fn source<'a>(
    engine: &'a Engine,
    call: &Call<'_>,
    series: &Series,
) -> Option<(&'a Series, &'a Rule)> {
    let source = series.source.as_deref();
    let source = source.filter(|source| can_tie(engine, &series.name, source));
    let source = peek(engine, call, source?)?;
    let rule = source.rules.iter().find(|rule| rule.to == series.name)?;
    Some((source, rule))
}

/// Deletes the keys that rules of this one name if their time has passed. Copies do not look at the time, and must find the same.
pub fn settle(engine: &mut Engine, call: &mut Call<'_>, key: &[u8]) {
    let mut others = Vec::new();
    if let Ok(Some(series)) = engine.look::<Series>(call, key) {
        others.extend(series.source.clone());
        others.extend(series.rules.iter().map(|rule| rule.to.clone()));
    }
    for other in others {
        if can_tie(engine, key, &other) {
            engine.exists(call, &other);
        }
    }
}

/// The bucket of a series that is not complete yet.
pub fn latest(engine: &Engine, call: &Call<'_>, series: &Series) -> Option<Sample> {
    let (source, rule) = source(engine, call, series)?;
    source.last()?;
    let (time, value) = (rule.start?, rule.fold.value()?);
    Some(Sample { time, value })
}

/// Changes, with the keys that they are for.
pub fn named(series: &Series, changes: Changes) -> Vec<(Box<[u8]>, Change)> {
    let rule = |at: usize| series.rules.get(at).map(|rule| rule.to.clone());
    let changes = changes.into_iter();
    changes
        .filter_map(|(at, change)| Some((rule(at)?, change)))
        .collect()
}

/// Carries out what the rules of `key` have to change. Copies do it as well when they apply what has happened to `key`; they
/// are told the results all the same.
pub fn carry_out(
    engine: &mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
    changes: &[(Box<[u8]>, Change)],
) {
    for (to, change) in changes {
        if !can_tie(engine, key, to) {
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
                series.put(*sample);
                let (time, value) = (text::time(sample.time), text::value(sample.value));
                call.notify(EventClass::MODULE, "ts.add:dest", to);
                call.rewrite(&[b"TS.ADD", to, &time, &value, b"ON_DUPLICATE", b"LAST"]);
            }
            Change::Remove { from, to: last } => {
                if series.remove(*from, *last) == 0 {
                    continue;
                }
                let (from, last) = (text::time(*from), text::time(*last));
                call.rewrite(&[b"TS.DEL", to, &from, &last]);
            }
        }
        call.modified(to, 1);
    }
}

/// A series has become the value of this key. If it had another name, the others are told the new one.
pub fn renamed(engine: &mut Engine, call: &mut Call<'_>, key: &[u8]) {
    let Ok(Some(series)) = engine.write::<Series>(call, key) else {
        return;
    };
    if *series.name == *key {
        return;
    }
    let old = std::mem::replace(&mut series.name, key.into());
    if !can_tie(engine, key, &old) || engine.exists(call, &old) {
        // It is a copy, and the rules are those of the other.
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
    to.retain(|to| can_tie(engine, key, to));
    if let Some(source) = source.filter(|source| can_tie(engine, key, source))
        && let Ok(Some(source)) = engine.write::<Series>(call, &source)
    {
        // A rule for what the key had before is dead, and must not fill this.
        source.rules.retain(|rule| *rule.to != *key);
        let rules = source.rules.iter_mut().filter(|rule| rule.to == old);
        rules.for_each(|rule| rule.to = key.into());
    }
    for to in to {
        let Ok(Some(filled)) = engine.write::<Series>(call, &to) else {
            continue;
        };
        if filled.source.as_ref() == Some(&old) {
            filled.source = Some(key.into());
        } else if filled.source.as_deref() == Some(key) {
            // It was filled by what the key had before.
            filled.source = None;
        }
    }
}
