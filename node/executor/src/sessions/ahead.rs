//! Commands that are parsed before the first of them is executed, so that the memory of their keys
//! can be fetched at once.

use crate::connection::ConnId;
use crate::connection::batch::Batch;
use crate::connection::large_argument::LargeArgument;
use crate::table::{Entry, Table};
use holdfast_engine::{Engine, Prefetch};
use holdfast_resp::{Limits, Parse, ProtocolError, RequestParser};
use smallvec::SmallVec;
use std::ops::Range;

/// What has been read of so many connections should be given to the executor at a time, if so many have sent something.
pub const READS_MAX: usize = 64;

/// Commands of a connection that are parsed before the first of them is executed, at most.
pub(crate) const AHEAD_MAX: usize = 16;

/// Arguments in them, beyond which no further command is parsed.
pub(crate) const AHEAD_ARGS_MAX: usize = 48;

/// Commands that have been parsed are executed in groups, of some connections each: with so many, those of no further one are added.
pub(crate) const GROUP_MAX: usize = AHEAD_MAX;

/// The same of arguments.
pub(crate) const GROUP_ARGS_MAX: usize = AHEAD_ARGS_MAX;

pub(crate) const GROUP_READS_MAX: usize = AHEAD_MAX;

/// Groups that are looked at between the parsing of one and its execution, and itself.
pub(crate) const STEPS: usize = 3;

/// The group that many steps ago, if there is, or was, one.
pub(crate) fn before(step: usize, ago: usize, count: usize) -> Option<usize> {
    step.checked_sub(ago).filter(|n| *n < count)
}

/// What has been read of a connection, as a part of a buffer.
#[derive(Debug, Clone, Copy)]
pub struct Read {
    pub conn: ConnId,
    pub from: usize,
    pub to: usize,
}

/// Commands, mostly of one connection, that have been parsed and are about to be executed.
#[derive(Default)]
pub(crate) struct Ahead<'a> {
    /// The arguments of all, one after the other.
    pub(crate) argv: SmallVec<[&'a [u8]; GROUP_ARGS_MAX + AHEAD_ARGS_MAX]>,
    pub(crate) commands: SmallVec<[Parsed; GROUP_MAX + AHEAD_MAX]>,
    /// So many commands are kept while those behind them are replaced.
    pub(crate) kept: usize,
}

/// The first commands of what was read of a connection.
pub(crate) struct Begun {
    pub(crate) read: Read,
    /// Which of those that have been parsed ahead. `None` if it was not looked at.
    pub(crate) parsed: Option<Share>,
}

/// Commands of some connections on their way to be executed.
#[derive(Default)]
pub(crate) struct Group<'a> {
    pub(crate) ahead: Ahead<'a>,
    pub(crate) begun: SmallVec<[Begun; GROUP_READS_MAX]>,
    pub(crate) keys: Prefetch,
}

/// One connection's part of an [`Ahead`].
pub(crate) struct Share {
    pub(crate) commands: Range<usize>,
    /// What the parser said to what follows the last of them, if it is known yet.
    pub(crate) end: Option<Result<Parse, ProtocolError>>,
}

pub(crate) struct Parsed {
    pub(crate) entry: Option<&'static Entry>,
    /// Where its arguments end.
    pub(crate) argv_end: usize,
    /// Where it ends in the bytes.
    pub(crate) end: usize,
}

impl<'a> Ahead<'a> {
    /// Parses commands from `at` on, beside those that are there. `large` are arguments of the first that lie elsewhere.
    pub(crate) fn parse(
        &mut self,
        parser: &mut RequestParser,
        (data, mut at): (&'a [u8], usize),
        mut large: &'a [LargeArgument],
        limits: &Limits,
        table: &'static Table,
    ) -> Share {
        let begin = self.commands.len();
        // What a client may send changes when it authenticates.
        let max = begin + if limits.authenticated { AHEAD_MAX } else { 1 };
        let args_max = self.argv.len() + AHEAD_ARGS_MAX;
        let mut end = None;
        while self.commands.len() < max && self.argv.len() < args_max {
            let rest = &data[at..];
            match parser.parse(rest, limits) {
                Ok(Parse::Command { consumed }) if !parser.is_inline() => {
                    let begin = self.argv.len();
                    self.argv
                        .extend((0..parser.argc()).map(|i| parser.span(rest, i)));
                    for LargeArgument { place, bytes, .. } in std::mem::take(&mut large) {
                        self.argv[begin + place] = bytes;
                    }
                    at += consumed;
                    self.commands.push(Parsed {
                        entry: table.find(&self.argv[begin..]),
                        argv_end: self.argv.len(),
                        end: at,
                    });
                }
                other => {
                    end = Some(other);
                    break;
                }
            }
        }
        Share {
            commands: begin..self.commands.len(),
            end,
        }
    }

    /// Keeps what has been parsed so far.
    pub(crate) fn keep(&mut self) {
        self.kept = self.commands.len();
    }

    /// Makes room for others behind what is kept.
    pub(crate) fn drop_rest(&mut self) {
        self.commands.truncate(self.kept);
        let argv_end = self.commands.last().map_or(0, |c| c.argv_end);
        self.argv.truncate(argv_end);
    }

    /// Whether those of another connection may be added.
    pub(crate) fn has_room(&self) -> bool {
        self.commands.len() < GROUP_MAX && self.argv.len() < GROUP_ARGS_MAX
    }

    /// A command: its row, its arguments, and where it ends.
    #[inline(always)]
    pub(crate) fn command(&self, i: usize) -> (Option<&'static Entry>, &[&'a [u8]], usize) {
        let begin = i.checked_sub(1).map_or(0, |i| self.commands[i].argv_end);
        let Parsed {
            entry,
            argv_end,
            end,
        } = self.commands[i];
        (entry, &self.argv[begin..argv_end], end)
    }
}

/// Keys that commands name.
pub(crate) struct Keys<'a>(pub SmallVec<[&'a [u8]; Engine::PREFETCH_MAX]>);

impl<'a> Keys<'a> {
    pub(crate) fn new() -> Self {
        Keys(SmallVec::new())
    }

    /// Adds those of a command, as far as there is room.
    pub(crate) fn add(&mut self, entry: Option<&'static Entry>, argv: &[&'a [u8]]) {
        let Some(entry) = entry else {
            return;
        };
        if let Some(at) = entry.only_key {
            return self.push(argv.get(usize::from(at)));
        }
        // Keys that fit no rule are refused by the command itself.
        let _ = entry
            .spec
            .each_key(argv, &mut |i, _| self.push(argv.get(i)));
    }

    /// [`Keys::add`] for a command of a batch.
    pub(crate) fn add_of(&mut self, batch: &'a Batch, i: usize) {
        match batch.commands[i].entry {
            Some(Entry {
                only_key: Some(at), ..
            }) => self.push(batch.argv(i).nth(usize::from(*at)).as_ref()),
            entry => {
                let argv: SmallVec<[&[u8]; 16]> = batch.argv(i).collect();
                self.add(entry, &argv);
            }
        }
    }

    pub(crate) fn push(&mut self, key: Option<&&'a [u8]>) {
        if self.0.len() < Engine::PREFETCH_MAX {
            self.0.extend(key.copied());
        }
    }
}
