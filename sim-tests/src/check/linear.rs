//! The Wing and Gong linearizability checker with Lowe's memoization, for a single object.
//!
//! The search walks the history's calls and returns in time order and tries to linearize each
//! pending operation at every possible point. Each configuration (the set of linearized operations
//! plus the object's state) is visited once. An unanswered operation has no return event, so it may
//! remain unlinearized, meaning that it never took effect. The following rules keep each unanswered
//! operation from doubling the search space:
//!
//! - Unanswered reads are dropped, as are unanswered writes whose values were never observed,
//!   provided that no reply could depend on them.
//! - Identical unanswered operations (such as lost `INCR`s) are linearized in call order, since the
//!   earliest can go wherever a later one could. Writes of values that no reply shows count as
//!   identical.
//! - Unanswered operations are tried last. A configuration is skipped if the search has already
//!   reached the same state and answered operations using a subset of its unanswered ones.
//! - An append-only list must be consistent with its longest read at every step.

use super::model::{Key, Op, Operation, Ret, State, Val};
use std::collections::{BTreeMap, BTreeSet, HashMap};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Some order of the operations is consistent with all replies.
    Linearizable,
    /// No order is consistent with all replies.
    Violation {
        /// The ID of the operation at which the longest partial linearization failed.
        stuck: u64,
        /// The operation IDs of the longest partial linearization, in order.
        explained: Vec<u64>,
    },
    /// The search exhausted its budget of configurations.
    GaveUp,
}

const NONE: usize = usize::MAX;

/// One bit for each operation.
type Bits = Vec<u64>;

/// The configurations that the search has reached.
struct Visited {
    answered: Bits,
    /// For each set of answered operations and resulting state, the full operation sets that
    /// reached it.
    paths: HashMap<(Bits, State), Vec<Bits>>,
    count: usize,
}

impl Visited {
    fn new(ops: &[Operation]) -> Visited {
        let mut answered = vec![0; ops.len().div_ceil(64)];
        for (i, o) in ops.iter().enumerate() {
            answered[i / 64] |= u64::from(o.ret_us.is_some()) << (i % 64);
        }
        Visited {
            answered,
            paths: HashMap::new(),
            count: 0,
        }
    }

    /// Records a search configuration: the operations linearized so far (`done`) and the resulting
    /// state. Returns `false` if there is no need to explore it.
    ///
    /// That is the case if an earlier configuration reached the same state with the same answered
    /// operations, and used only a subset of the unanswered ones. Unanswered operations are
    /// optional, so any continuation from here was also possible from there.
    fn insert(&mut self, done: &Bits, state: &State) -> bool {
        let answered = done.iter().zip(&self.answered).map(|(a, b)| a & b);
        let paths = self
            .paths
            .entry((answered.collect(), state.clone()))
            .or_default();
        let is_subset = |a: &Bits, b: &Bits| a.iter().zip(b).all(|(a, b)| a & !b == 0);
        if paths.iter().any(|path| is_subset(path, done)) {
            return false;
        }
        paths.retain(|path| !is_subset(done, path));
        paths.push(done.clone());
        self.count += 1;
        true
    }
}

/// Checks the history of one object, visiting at most `budget` configurations.
pub fn check(operations: &[Operation], budget: usize) -> Verdict {
    let ops = relevant(operations);
    let n = ops.len();
    let known = ops.iter().filter(|o| o.ret_us.is_some()).count();
    // Sort events by time. On ties, calls precede returns, which can only allow more orders.
    let mut events: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * n);
    for (i, o) in ops.iter().enumerate() {
        events.push((o.call_us, false, i));
        if let Some(ret) = o.ret_us {
            events.push((ret, true, i));
        }
    }
    events.sort();
    // A doubly linked list of the events with a sentinel head. Operations are unlinked when they
    // are linearized and relinked on backtracking.
    let m = events.len();
    let head = m;
    let mut next: Vec<usize> = (1..=m).map(|i| if i == m { NONE } else { i }).collect();
    next.push(if m == 0 { NONE } else { 0 });
    let mut prev: Vec<usize> = (0..m).map(|i| if i == 0 { head } else { i - 1 }).collect();
    prev.push(NONE);
    let (mut call_at, mut ret_at) = (vec![NONE; n], vec![NONE; n]);
    for (e, (_, is_ret, i)) in events.iter().enumerate() {
        if *is_ret {
            ret_at[*i] = e
        } else {
            call_at[*i] = e
        }
    }
    let twin = earlier_twins(&ops);
    let longest = longest_reads(&ops);

    let mut state = State::default();
    let mut done = vec![0u64; n.div_ceil(64)];
    let mut visited = Visited::new(&ops);
    let mut stack: Vec<(usize, State)> = Vec::new();
    let mut left = known;
    let mut best: (Vec<usize>, usize) = (Vec::new(), NONE);
    let mut entry = next[head];
    // For each configuration, try the answered pending calls first and the unanswered ones second.
    let mut tries_answered = true;
    while left > 0 {
        let (_, is_ret, i) = events[entry];
        if !is_ret {
            let blocked = twin[i].is_some_and(|t: usize| done[t / 64] >> (t % 64) & 1 == 0);
            if !blocked && ops[i].ret_us.is_some() == tries_answered {
                let mut after = state.clone();
                let ret = after.run(&ops[i].op);
                if ops[i].ret.as_ref().is_none_or(|r| *r == ret) && agrees(&after, &longest) {
                    done[i / 64] |= 1 << (i % 64);
                    if visited.insert(&done, &after) {
                        if visited.count > budget {
                            return Verdict::GaveUp;
                        }
                        stack.push((i, std::mem::replace(&mut state, after)));
                        for e in [call_at[i], ret_at[i]] {
                            if e != NONE {
                                next[prev[e]] = next[e];
                                if next[e] != NONE {
                                    prev[next[e]] = prev[e];
                                }
                            }
                        }
                        left -= usize::from(ops[i].ret_us.is_some());
                        (entry, tries_answered) = (next[head], true);
                        continue;
                    }
                    done[i / 64] &= !(1 << (i % 64));
                }
            }
            entry = next[entry];
            continue;
        }
        if tries_answered {
            (entry, tries_answered) = (next[head], false);
            continue;
        }
        // Reached the return of an operation that is not linearized: dead end, so backtrack.
        if best.1 == NONE || stack.len() > best.0.len() {
            best = (stack.iter().map(|(i, _)| *i).collect(), i);
        }
        let Some((i, before)) = stack.pop() else {
            return Verdict::Violation {
                stuck: ops[best.1].id,
                explained: best.0.iter().map(|i| ops[*i].id).collect(),
            };
        };
        state = before;
        done[i / 64] &= !(1 << (i % 64));
        for e in [ret_at[i], call_at[i]] {
            if e != NONE {
                next[prev[e]] = e;
                if next[e] != NONE {
                    prev[next[e]] = e;
                }
            }
        }
        left += usize::from(ops[i].ret_us.is_some());
        (entry, tries_answered) = (next[call_at[i]], ops[i].ret_us.is_some());
    }
    Verdict::Linearizable
}

/// Returns the longest `LRANGE` reply for each key, or an empty map unless all writes are appends.
fn longest_reads(ops: &[Operation]) -> BTreeMap<Key, &[u64]> {
    let mut longest = BTreeMap::<Key, &[u64]>::new();
    for o in ops {
        match (&o.op, &o.ret) {
            (Op::LRange(key), Some(Ret::List(list))) => {
                let known = longest.entry(*key).or_default();
                if list.len() > known.len() {
                    *known = list;
                }
            }
            (Op::RPush(..), _) => {}
            (op, _) if op.is_read() => {}
            _ => return BTreeMap::new(),
        }
    }
    longest
}

/// Returns whether each list in `state` agrees with the longest `LRANGE` reply for its key, at all
/// positions that both have. If not, the search can stop early, since appending could never produce
/// that reply.
fn agrees(state: &State, longest: &BTreeMap<Key, &[u64]>) -> bool {
    state
        .entries()
        .all(|(key, value)| match (value, longest.get(&key)) {
            (Val::List(list), Some(read)) => list.iter().zip(*read).all(|(a, b)| a == b),
            _ => true,
        })
}

/// For each operation, returns the index of its closest identical predecessor, considering only
/// operations that got no reply. The search linearizes such duplicates in call order, to avoid
/// trying all their permutations.
fn earlier_twins(ops: &[Operation]) -> Vec<Option<usize>> {
    (0..ops.len())
        .map(|i| {
            let o = &ops[i];
            if o.ret_us.is_some() {
                return None;
            }
            let earlier = |t: &usize| {
                let t = &ops[*t];
                t.ret_us.is_none() && t.op == o.op && (t.call_us, t.id) < (o.call_us, o.id)
            };
            (0..ops.len())
                .filter(earlier)
                .max_by_key(|t| (ops[*t].call_us, ops[*t].id))
        })
        .collect()
}

/// Simplifies a history without changing the verdict. Drops unanswered operations that no reply can
/// depend on. Also replaces all `SET` and `RPUSH` values that appear in no reply with one common
/// value, so that the search can treat those writes as identical.
fn relevant(operations: &[Operation]) -> Vec<Operation> {
    let mut shown = BTreeSet::new();
    let (mut only_sets, mut only_lists) = (true, true);
    let (mut last_range, mut last_push) = (0, 0);
    for o in operations {
        if let Some(ret) = &o.ret {
            ret.each_value(&mut |v| {
                shown.insert(v);
            });
        }
        o.op.each(&mut |op| match op {
            Op::Get(_) | Op::Set(..) => only_lists = false,
            Op::RPush(..) => {
                only_sets = false;
                last_push = last_push.max(o.ret_us.unwrap_or(0));
            }
            Op::LRange(_) => {
                only_sets = false;
                if o.ret_us.is_some() {
                    last_range = last_range.max(o.call_us);
                }
            }
            Op::Del(_) | Op::Incr(_) => (only_sets, only_lists) = (false, false),
            Op::Txn(_) => {}
        });
    }
    let unnoticed = |o: &Operation| {
        if o.op.is_read() {
            return true;
        }
        let mut all_unseen = true;
        o.op.each(&mut |op| match op {
            Op::Set(_, v) | Op::RPush(_, v) => all_unseen &= !shown.contains(v),
            Op::Get(_) | Op::LRange(_) => {}
            Op::Del(_) | Op::Incr(_) | Op::Txn(_) => all_unseen = false,
        });
        // An unanswered write whose value appears in no reply can be dropped in two cases:
        //
        // - The history has only `GET` and `SET`, so a write can affect a reply only through its
        //   value.
        // - It has only list operations, and an `LRANGE` was sent after the last `RPUSH` reply. Had
        //   the write affected the length in any of those replies, that `LRANGE` would show its
        //   value.
        all_unseen && (only_sets || (only_lists && last_range >= last_push))
    };
    let unseen = (0..).find(|v| !shown.contains(v)).expect("a free value");
    operations
        .iter()
        .filter(|o| o.ret_us.is_some() || !unnoticed(o))
        .cloned()
        .map(|mut o| {
            if let Op::Set(_, v) | Op::RPush(_, v) = &mut o.op
                && !shown.contains(v)
            {
                *v = unseen;
            }
            o
        })
        .collect()
}

/// Checks each object of a history separately. Returns the objects that are not linearizable or are
/// undecided.
pub fn check_all(operations: &[Operation], budget: usize) -> Vec<(u32, Verdict)> {
    let mut by_object: BTreeMap<u32, Vec<Operation>> = BTreeMap::new();
    for o in operations {
        by_object.entry(o.object).or_default().push(o.clone());
    }
    by_object
        .into_iter()
        .map(|(object, ops)| (object, check(&ops, budget)))
        .filter(|(_, v)| *v != Verdict::Linearizable)
        .collect()
}

/// Formats a violation for debugging, listing the object's operations around the one that could not
/// be linearized.
pub fn explain(operations: &[Operation], object: u32, verdict: &Verdict) -> String {
    use std::fmt::Write as _;
    let mut out = String::new();
    let Verdict::Violation { stuck, explained } = verdict else {
        return format!("object {object}: {verdict:?}");
    };
    let _ = writeln!(
        out,
        "object {object}: no order explains operation {stuck}; the longest explanation has {} operations",
        explained.len()
    );
    let explained: BTreeSet<u64> = explained.iter().copied().collect();
    let Some(at) = operations.iter().find(|o| o.id == *stuck) else {
        return out;
    };
    let horizon = at.call_us.saturating_sub(3_000_000);
    for o in operations
        .iter()
        .filter(|o| o.object == object && !(o.op.is_read() && o.ret.is_none()))
    {
        if o.ret_us.is_some_and(|r| r < horizon) || o.call_us > at.ret_us.unwrap_or(u64::MAX) {
            continue;
        }
        let mark = if o.id == *stuck {
            '>'
        } else if explained.contains(&o.id) {
            ' '
        } else {
            '?'
        };
        let ret = short(o.ret.as_ref());
        let _ = writeln!(
            out,
            "{mark} #{} [{}, {}] {:?} -> {ret}",
            o.id,
            o.call_us,
            o.ret_us.map_or("never".into(), |r| r.to_string()),
            o.op
        );
    }
    out
}

fn short(ret: Option<&Ret>) -> String {
    match ret {
        None => "no answer".into(),
        Some(Ret::List(l)) if l.len() > 8 => format!(
            "List({} elements, the last {:?})",
            l.len(),
            &l[l.len() - 8..]
        ),
        Some(r) => format!("{r:?}"),
    }
}
