//! Moves the logins and commands that a proxy has rejected to the `ACL LOG` of a primary. The
//! proxy's own log holds them while it reaches none.
//!
//! ```text
//! count (2 bytes) | reason | context | object | user | the client's description
//! ```
//!
//! The four fields in the middle start with their length (4 bytes).

use super::wire::{self, Type};
use crate::acl::Access;
use crate::core::Core;
use crate::forwarding::frames::{Invalid, put_sized, take_sized};
use bytes::{Buf, BufMut};
use holdfast_acl::{Context, Denied, Event, Log, Why};

/// Limit on each field, so that rejected clients cannot congest the feed link or the primary.
const FIELD_BYTES_MAX: usize = 1024;
/// Limit on the repetitions that one message adds to the log.
const COUNT_MAX: u16 = 1000;

const REASONS: [Why; 5] = [
    Why::Password,
    Why::Command(Denied::Command),
    Why::Command(Denied::Key),
    Why::Command(Denied::Channel),
    Why::Command(Denied::Database),
];

fn shorten(field: &[u8]) -> &[u8] {
    field.get(..FIELD_BYTES_MAX).unwrap_or(field)
}

/// Empties a proxy's log into a feed link, oldest entry first.
pub(super) fn report(log: &mut Log, out: &mut Vec<u8>) {
    for entry in log.entries().collect::<Vec<_>>().into_iter().rev() {
        let it = &entry.event;
        let (why, context) = (it.why.name().as_bytes(), it.context.name().as_bytes());
        wire::put_with(out, Type::Denial, |out| {
            out.put_u16_le(entry.count.try_into().unwrap_or(u16::MAX));
            for field in [why, context, &it.object[..], &it.user[..]] {
                put_sized(out, shorten(field));
            }
            out.extend_from_slice(shorten(it.client.as_bytes()));
        });
    }
    log.clear();
}

/// Records a denial that a proxy has reported. A reason of a later version is skipped.
pub(crate) fn record(core: &mut Core, access: &mut Access, mut body: &[u8]) -> Result<(), Invalid> {
    let count = body.try_get_u16_le()?.min(COUNT_MAX);
    let (why, context) = (take_sized(&mut body)?, take_sized(&mut body)?);
    let Some(why) = REASONS.into_iter().find(|it| it.name().as_bytes() == why) else {
        return Ok(());
    };
    let event = Event {
        why,
        context: match context == Context::Multi.name().as_bytes() {
            true => Context::Multi,
            false => Context::TopLevel,
        },
        object: shorten(take_sized(&mut body)?).into(),
        user: shorten(take_sized(&mut body)?).into(),
        client: String::from_utf8_lossy(shorten(body)).into(),
    };
    (0..count).for_each(|_| access.record_denial(core, event.clone()));
    Ok(())
}
