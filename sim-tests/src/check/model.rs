//! A sequential model of the keys in one slot, which is the specification that histories are
//! checked against.

use std::sync::Arc;

/// The index of a key within its object. An object's keys share a slot, and no operation spans
/// objects.
pub type Key = u8;

/// One command, or a transaction of several.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    /// `GET`.
    Get(Key),
    /// `SET` to a value; every value is written at most once in a history.
    Set(Key, u64),
    /// `DEL`.
    Del(Key),
    /// `INCR`.
    Incr(Key),
    /// `RPUSH` of one value; every value is pushed at most once in a history.
    RPush(Key, u64),
    /// `LRANGE key 0 -1`.
    LRange(Key),
    /// The given operations, wrapped in `MULTI` and `EXEC`.
    Txn(Vec<Op>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Ret {
    /// `+OK`.
    Ok,
    /// Null: no such key.
    Nil,
    Int(i64),
    /// A value written by `SET`.
    Value(u64),
    /// All elements of a list.
    List(Vec<u64>),
    Many(Vec<Ret>),
}

/// A client operation with its invocation and completion times.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The operation's ID in the history.
    pub id: u64,
    /// The object (a group of keys in one slot) that the operation accesses.
    pub object: u32,
    /// When the request was sent, in µs.
    pub call_us: u64,
    /// When the reply arrived. `None` if there was no reply, in which case the operation may take
    /// effect at any time after the call, or never.
    pub ret_us: Option<u64>,
    pub op: Op,
    /// The reply. `None` if and only if `ret_us` is `None`.
    pub ret: Option<Ret>,
}

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Val {
    /// A value written by `SET`.
    Set(u64),
    Count(i64),
    List(Arc<Vec<u64>>),
}

/// The state of an object: its keys and values, sorted by key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State(Vec<(Key, Val)>);

impl State {
    fn get(&self, key: Key) -> Option<&Val> {
        self.0.iter().find(|(k, _)| *k == key).map(|(_, v)| v)
    }

    /// Iterates over all keys and their values.
    pub fn entries(&self) -> impl Iterator<Item = (Key, &Val)> {
        self.0.iter().map(|(k, v)| (*k, v))
    }

    /// Sets a key, replacing any existing value.
    pub fn insert(&mut self, key: Key, val: Val) {
        self.put(key, Some(val));
    }

    fn put(&mut self, key: Key, val: Option<Val>) {
        self.0.retain(|(k, _)| *k != key);
        if let Some(val) = val {
            let at = self.0.partition_point(|(k, _)| *k < key);
            self.0.insert(at, (key, val));
        }
    }

    /// Executes `op` and returns its reply.
    pub fn run(&mut self, op: &Op) -> Ret {
        match op {
            Op::Get(k) => match self.get(*k) {
                None => Ret::Nil,
                Some(Val::Set(v)) => Ret::Value(*v),
                Some(Val::Count(n)) => Ret::Int(*n),
                Some(Val::List(_)) => Ret::Nil,
            },
            Op::Set(k, v) => {
                self.put(*k, Some(Val::Set(*v)));
                Ret::Ok
            }
            Op::Del(k) => {
                let was = self.get(*k).is_some();
                self.put(*k, None);
                Ret::Int(i64::from(was))
            }
            Op::Incr(k) => {
                let n = match self.get(*k) {
                    Some(Val::Count(n)) => n + 1,
                    _ => 1,
                };
                self.put(*k, Some(Val::Count(n)));
                Ret::Int(n)
            }
            Op::RPush(k, v) => {
                let mut list = match self.get(*k) {
                    Some(Val::List(l)) => l.as_ref().clone(),
                    _ => Vec::new(),
                };
                list.push(*v);
                let len = list.len() as i64;
                self.put(*k, Some(Val::List(Arc::new(list))));
                Ret::Int(len)
            }
            Op::LRange(k) => match self.get(*k) {
                Some(Val::List(l)) => Ret::List(l.as_ref().clone()),
                _ => Ret::List(Vec::new()),
            },
            Op::Txn(ops) => Ret::Many(ops.iter().map(|op| self.run(op)).collect()),
        }
    }
}

impl Op {
    /// Returns whether the operation is read-only.
    pub fn is_read(&self) -> bool {
        match self {
            Op::Get(_) | Op::LRange(_) => true,
            Op::Set(..) | Op::Del(_) | Op::Incr(_) | Op::RPush(..) => false,
            Op::Txn(ops) => ops.iter().all(Op::is_read),
        }
    }

    /// Calls `f` with this operation or, for a transaction, with each operation in it.
    pub fn each(&self, f: &mut impl FnMut(&Op)) {
        match self {
            Op::Txn(ops) => ops.iter().for_each(|op| op.each(f)),
            single => f(single),
        }
    }
}

impl Ret {
    /// Calls `f` for every written value that appears in this reply.
    pub fn each_value(&self, f: &mut impl FnMut(u64)) {
        match self {
            Ret::Value(v) => f(*v),
            Ret::List(l) => l.iter().for_each(|v| f(*v)),
            Ret::Many(m) => m.iter().for_each(|r| r.each_value(f)),
            Ret::Ok | Ret::Nil | Ret::Int(_) => {}
        }
    }
}
