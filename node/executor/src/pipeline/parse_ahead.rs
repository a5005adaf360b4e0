//! Parses batches of commands before executing them, so that their keys can be prefetched together.

use crate::connection::batch::Batch;
use crate::connection::batch::Read;
use crate::connection::large_argument::LargeArgument;
use crate::table::{Entry, Table};
use holdfast_engine::{Engine, Prefetch};
use holdfast_resp::{Limits, Parse, ProtocolError, RequestParser};
use smallvec::SmallVec;
use std::ops::Range;

/// Maximum number of commands parsed ahead per connection.
pub(crate) const AHEAD_MAX: usize = 16;

/// No further command of a connection is parsed ahead once this many arguments have been parsed.
pub(crate) const AHEAD_ARGS_MAX: usize = 48;

/// Parsed commands are executed in groups that span several connections. No further connection is
/// added once a group has this many commands.
pub(crate) const GROUP_MAX: usize = AHEAD_MAX;

/// No further connection is added once a group has this many arguments.
pub(crate) const GROUP_ARGS_MAX: usize = AHEAD_ARGS_MAX;

pub(crate) const GROUP_READS_MAX: usize = AHEAD_MAX;

/// Depth of the pipeline: the number of groups in progress between parsing and execution.
pub(crate) const STEPS: usize = 3;

/// Returns the index of the group that was parsed `ago` steps before `step`, if it is one of the
/// `count` groups.
pub(crate) fn before(step: usize, ago: usize, count: usize) -> Option<usize> {
    step.checked_sub(ago).filter(|n| *n < count)
}

/// Parsed commands awaiting execution, usually from a single connection.
#[derive(Default)]
pub(crate) struct Ahead<'a> {
    /// The arguments of all commands, concatenated.
    pub(crate) argv: SmallVec<&'a [u8], { GROUP_ARGS_MAX + AHEAD_ARGS_MAX }>,
    pub(crate) commands: SmallVec<Parsed, { GROUP_MAX + AHEAD_MAX }>,
    /// Number of leading commands that [`Ahead::drop_rest`] retains.
    pub(crate) kept: usize,
}

/// One connection's input and the commands parsed ahead from it.
pub(crate) struct Begun {
    pub(crate) read: Read,
    /// This connection's range of the parsed commands, or `None` if its input was not parsed ahead.
    pub(crate) parsed: Option<Share>,
}

/// Parsed commands from several connections, awaiting execution.
#[derive(Default)]
pub(crate) struct Group<'a> {
    pub(crate) ahead: Ahead<'a>,
    pub(crate) begun: SmallVec<Begun, GROUP_READS_MAX>,
    pub(crate) keys: Option<Prefetch>,
}

/// One connection's part of an [`Ahead`].
pub(crate) struct Share {
    pub(crate) commands: Range<usize>,
    /// The parser's result for the input after the last command, if parsing got that far.
    pub(crate) end: Option<Result<Parse, ProtocolError>>,
}

pub(crate) struct Parsed {
    pub(crate) entry: Option<&'static Entry>,
    /// The command's arguments in [`Ahead::argv`].
    pub(crate) argv: Range<usize>,
    /// End of the command in the input bytes.
    pub(crate) end: usize,
}

impl<'a> Ahead<'a> {
    /// Parses commands starting at offset `at` and appends them.
    ///
    /// `buffered` is set if `parser` may have seen a part of the first command. It holds that
    /// command's arguments that are stored in separate buffers.
    pub(crate) fn parse(
        &mut self,
        parser: &mut RequestParser,
        (data, mut at): (&'a [u8], usize),
        mut buffered: Option<&'a [LargeArgument]>,
        limits: &Limits,
        table: &'static Table,
    ) -> Share {
        let begin = self.commands.len();
        // Parse only one command before authentication, because authenticating changes the protocol
        // limits.
        let max = if limits.authenticated { AHEAD_MAX } else { 1 };
        let args_max = self.argv.len() + AHEAD_ARGS_MAX;
        let mut end = None;
        for _ in 0..max {
            let (rest, first) = (&data[at..], self.argv.len());
            if first >= args_max {
                break;
            }
            if buffered.is_none()
                && limits.authenticated
                && let Some(after) = split_whole(rest, limits, |arg| self.argv.push(arg))
            {
                at = data.len() - after.len();
            } else {
                self.argv.truncate(first);
                match parser.parse(rest, limits) {
                    Ok(Parse::Command { consumed }) if !parser.is_inline() => at += consumed,
                    other => {
                        end = Some(other);
                        break;
                    }
                }
                self.argv
                    .extend((0..parser.argc()).map(|i| parser.span(rest, i)));
                for LargeArgument { place, bytes, .. } in buffered.take().unwrap_or_default() {
                    self.argv[first + place] = bytes;
                }
            }
            self.commands.push(Parsed {
                entry: table.find(&self.argv[first..]),
                argv: first..self.argv.len(),
                end: at,
            });
        }
        Share {
            commands: begin..self.commands.len(),
            end,
        }
    }

    /// Marks the commands parsed so far to be retained by [`Ahead::drop_rest`].
    pub(crate) fn keep(&mut self) {
        self.kept = self.commands.len();
    }

    /// Discards the commands parsed since the last [`Ahead::keep`].
    pub(crate) fn drop_rest(&mut self) {
        self.commands.truncate(self.kept);
        let argv_end = self.commands.last().map_or(0, |c| c.argv.end);
        self.argv.truncate(argv_end);
    }

    /// Returns whether another connection's commands may be added.
    pub(crate) fn has_room(&self) -> bool {
        self.commands.len() < GROUP_MAX && self.argv.len() < GROUP_ARGS_MAX
    }

    /// Returns the given commands with their arguments.
    #[inline(always)]
    pub(crate) fn get(&self, range: Range<usize>) -> impl Iterator<Item = (&Parsed, &[&'a [u8]])> {
        let argv = &self.argv[..];
        let commands = self.commands[range].iter();
        commands.map(move |command| (command, &argv[command.argv.clone()]))
    }
}

/// Passes the arguments of the command at the start of `input` to `each`, and returns the input
/// after it. Returns `None` unless the command is a complete and valid array. [`RequestParser`]
/// handles all other input, but has to record its position after each argument.
#[inline(always)]
fn split_whole<'a>(
    input: &'a [u8],
    limits: &Limits,
    mut each: impl FnMut(&'a [u8]),
) -> Option<&'a [u8]> {
    let (count, mut rest) = split_length(input, b'*').filter(|(count, _)| *count > 0)?;
    for _ in 0..count {
        let (len, bytes) = split_length(rest, b'$')?;
        let (argument, end) = bytes.split_at_checked(len)?;
        rest = end
            .strip_prefix(b"\r\n")
            .filter(|_| len <= limits.bulk_bytes_max)?;
        each(argument);
    }
    Some(rest)
}

/// Splits off a line that consists of `kind` and a number of at most six digits.
#[inline(always)]
fn split_length(input: &[u8], kind: u8) -> Option<(usize, &[u8])> {
    let digit = |byte: &u8| Some(usize::from(byte.wrapping_sub(b'0'))).filter(|it| *it < 10);
    let (first, mut rest) = input.strip_prefix(&[kind])?.split_first()?;
    let mut len = digit(first)?;
    loop {
        if let Some(after) = rest.strip_prefix(b"\r\n") {
            return Some((len, after));
        }
        // Leading zeros are invalid.
        let (next, after) = rest.split_first().filter(|_| (1..100_000).contains(&len))?;
        (len, rest) = (len * 10 + digit(next)?, after);
    }
}

/// The keys to prefetch for a batch of commands.
pub(crate) struct Keys<'a>(pub SmallVec<&'a [u8], { Engine::PREFETCH_MAX }>);

impl<'a> Keys<'a> {
    pub(crate) fn new() -> Self {
        Keys(SmallVec::new())
    }

    /// Adds a command's keys, up to the capacity.
    #[inline(always)]
    pub(crate) fn add(&mut self, entry: Option<&'static Entry>, argv: &[&'a [u8]]) {
        let Some(entry) = entry else {
            return;
        };
        if let Some(at) = entry.only_key {
            return self.push(argv.get(usize::from(at)));
        }
        // Ignore invalid key arguments, which the command rejects when it is executed.
        let _ = entry
            .spec
            .each_key(argv, &mut |i, _| self.push(argv.get(i)));
    }

    /// Like [`Keys::add`], for command `i` of a batch.
    pub(crate) fn add_of(&mut self, batch: &'a Batch, i: usize) {
        match batch.commands[i].entry {
            Some(Entry {
                only_key: Some(at), ..
            }) => self.push(batch.argv(i).nth(usize::from(*at)).as_ref()),
            entry => {
                let argv: SmallVec<&[u8], 16> = batch.argv(i).collect();
                self.add(entry, &argv);
            }
        }
    }

    #[inline(always)]
    fn push(&mut self, key: Option<&&'a [u8]>) {
        if let Some(key) = key.filter(|_| self.0.len() < Engine::PREFETCH_MAX) {
            self.0.push(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]
        #[test]
        fn whole_commands_are_split_as_the_parser_splits_them(
            lens in prop::collection::vec(prop_oneof![0..12usize, 90..130usize], 0..12),
            damage in prop::option::of((any::<usize>(), 0..3u8, "[-+*$019:/\r\n]")),
            bulk_bytes_max in 100..200usize,
        ) {
            let mut input = format!("*{}\r\n", lens.len());
            input.extend(lens.iter().map(|len| format!("${len}\r\n{}\r\n", "1".repeat(*len))));
            // Prefer the first bytes, most of which belong to headers.
            let place = |at: usize| at % input.len().min([20, usize::MAX][at >> 20 & 1]);
            match damage.map(|(at, how, byte)| (place(at), how, byte)) {
                Some((at, 0, _)) => input.truncate(at),
                Some((at, 1, byte)) => input.insert_str(at, &byte),
                Some((at, _, byte)) => input.replace_range(at..=at, &byte),
                None => input.push_str("*1\r\n"),
            }
            let (input, limits) = (input.as_bytes(), Limits { bulk_bytes_max, authenticated: true });
            let mut parser = RequestParser::new();
            let expected = match parser.parse(input, &limits) {
                Ok(Parse::Command { consumed }) if !parser.is_inline() => {
                    Some((parser.args(input).collect(), &input[consumed..]))
                }
                _ => None,
            };
            let mut argv = Vec::new();
            let rest = split_whole(input, &limits, |argument| argv.push(argument));
            prop_assert_eq!(rest.map(|rest| (argv, rest)), expected);
        }
    }
}
