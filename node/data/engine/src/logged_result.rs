//! Logs the result of an expensive command, so that replicas and restarts need not recompute it.
//!
//! A command such as `ZINTERSTORE` may examine a million elements and store ten. Its effect is then
//! preceded by a hint:
//!
//! ```text
//! PING "RESULT" + DUMP payload of the result, or nothing if the result is empty
//! ZINTERSTORE destination 2 a b
//! ```
//!
//! The command itself is still applied, so it emits its usual keyspace event, but it takes its
//! result from the hint. Valkey replicas and older members ignore the `PING` and compute the
//! result.

use crate::call::Call;
use crate::engine::Engine;
use crate::value::{Value, ValueRef};

const PREFIX: &[u8] = b"RESULT";

/// A result is logged only if the command examined at least this many elements.
const EXAMINED_MIN: usize = 1024;
/// A result is logged only if the command examined this many elements per element of the result.
/// Otherwise, transferring and decoding it costs about as much as computing it.
const EXAMINED_PER_ELEMENT: usize = 8;
/// Maximum memory size of a logged result.
const BYTES_MAX: usize = 1 << 20;

/// The result of the next effect, or `None` inside if the result is empty.
#[derive(Debug)]
pub(crate) struct LoggedResult(pub Option<Value>);

/// Which input elements a set operation examines.
#[derive(Clone, Copy)]
pub(crate) enum Examines {
    /// Those of every input, as a union does.
    All,
    /// Those of the smallest input, as an intersection does.
    Smallest,
    /// Those of the first input, as a difference does.
    First,
}

impl Engine {
    /// Logs `result` if that is cheaper than recomputing it from `inputs`. Call this before storing
    /// the result in `destination`.
    pub(crate) fn log_result(
        &mut self,
        call: &mut Call<'_>,
        destination: &[u8],
        (inputs, examines): (&[&[u8]], Examines),
        result: ValueRef<'_>,
    ) {
        if !self.config.logs_results || !call.fx.enabled() {
            return;
        }
        let len_of = |key: &&[u8]| {
            self.peek_value(call, key)
                .ok()
                .flatten()
                .map_or(0, |it| it.elements())
        };
        let mut lens = inputs.iter().map(len_of);
        let examined = match examines {
            Examines::All => lens.sum(),
            Examines::Smallest => lens.min().unwrap_or(0),
            Examines::First => lens.next().unwrap_or(0),
        };
        let len = result.elements();
        if examined < EXAMINED_MIN.max(len * EXAMINED_PER_ELEMENT) || result.memory() > BYTES_MAX {
            return;
        }
        // The hint must immediately precede the command. So delete an expired destination first,
        // and log nothing if the command will have no effect.
        if !self.exists(call, destination) && len == 0 {
            return;
        }
        let mut hint = PREFIX.to_vec();
        if len > 0 {
            hint.append(&mut self.codec.dump(result));
        }
        call.fx.propagate(call.db, &[b"PING", &hint]);
    }

    /// Returns the result in a hint, or `None` if `argv` is not a hint that this version can read.
    pub(crate) fn parse_logged_result(&self, argv: &[&[u8]]) -> Option<Box<LoggedResult>> {
        let [b"PING", hint] = argv else { return None };
        let value = match hint.strip_prefix(PREFIX)? {
            [] => None,
            payload => Some(self.codec.load_applied(payload, &|| usize::MAX).ok()?),
        };
        Some(Box::new(LoggedResult(value)))
    }
}
