//! Splits the effects of a log record into commands, and finds their keys.

use crate::Error;
use holdfast_engine::{CommandSpec, Engine};
use holdfast_resp::{Limits, Parse, RequestParser, parse_i64};

/// One command in a record.
#[derive(Clone, Copy)]
pub struct Effect<'a> {
    pub db: u16,
    /// The command's name and arguments. Never empty.
    pub argv: &'a [&'a [u8]],
    /// The command in RESP.
    pub bytes: &'a [u8],
    /// See [`Position::place`](holdfast_feed::Position::place).
    pub place: u32,
}

impl<'a> Effect<'a> {
    pub fn is(&self, name: impl AsRef<[u8]>) -> bool {
        self.argv[0].eq_ignore_ascii_case(name.as_ref())
    }

    pub fn is_flush(&self) -> bool {
        self.is("flushall") || self.is("flushdb")
    }

    /// Returns the specification of a data command.
    pub fn spec(&self) -> Option<&'static CommandSpec> {
        Engine::command(self.argv[0]).map(|command| &command.resolve(self.argv).spec)
    }

    /// Returns the key and the payload of a `RESTORE`.
    pub(crate) fn restored(&self) -> Option<(&'a [u8], &'a [u8])> {
        match self.argv {
            [_, key, _, payload, ..] if self.is("restore") || self.is("restore-asking") => {
                Some((key, payload))
            }
            _ => None,
        }
    }
}

/// Calls `each` with every command in a record's effects, except `SELECT`.
///
/// # Errors
/// The effects are malformed, or `each` fails.
pub fn each_effect(
    effects: &[u8],
    mut each: impl FnMut(Effect<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let limits = Limits {
        bulk_bytes_max: usize::MAX >> 1,
        authenticated: true,
    };
    let (mut parser, mut argv) = (RequestParser::new(), Vec::new());
    let (mut db, mut offset, mut place) = (0, 0, 0);
    while offset < effects.len() {
        let malformed = || Error::Data(format!("effects are malformed at byte {offset}"));
        let rest = &effects[offset..];
        let (b'*', Ok(Parse::Command { consumed })) = (rest[0], parser.parse(rest, &limits)) else {
            return Err(malformed());
        };
        argv.clear();
        argv.extend((0..parser.argc()).map(|at| parser.span(rest, at)));
        let effect = Effect {
            db,
            argv: &argv,
            bytes: &rest[..consumed],
            place,
        };
        if effect.is("select") {
            let number = argv.get(1).and_then(|it| parse_i64(it)?.try_into().ok());
            db = number.ok_or_else(malformed)?;
        } else {
            each(effect)?;
        }
        offset += consumed;
        place += 1;
    }
    Ok(())
}
