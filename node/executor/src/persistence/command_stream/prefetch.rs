//! Reads the cold values of the commands that follow a waiting one in a stream.

use crate::core::Core;
use holdfast_resp::{Limits, Parse, RequestParser, parse_i64};
use smallvec::SmallVec;

const AHEAD_COMMANDS: usize = 512;
pub(crate) const AHEAD_BYTES: usize = 64 << 10;
const LIMITS: Limits = Limits {
    bulk_bytes_max: AHEAD_BYTES,
    authenticated: true,
};

pub(crate) fn prefetch_stream(core: &mut Core, mut db: u16, mut data: &[u8]) {
    data = &data[..data.len().min(AHEAD_BYTES)];
    let mut parser = RequestParser::new();
    for _ in 0..AHEAD_COMMANDS {
        if data.first() != Some(&b'*') {
            return;
        }
        let Ok(Parse::Command { consumed }) = parser.parse(data, &LIMITS) else {
            return;
        };
        let argv: SmallVec<&[u8], 8> = (0..parser.argc()).map(|i| parser.span(data, i)).collect();
        if let [name, number] = argv[..]
            && name.eq_ignore_ascii_case(b"select")
        {
            db = parse_i64(number)
                .and_then(|it| u16::try_from(it).ok())
                .unwrap_or(db);
        } else if let Some(entry) = core.table.find_logged(&argv) {
            core.prefetch_command(db, entry, &argv);
        }
        data = &data[consumed..];
    }
}
