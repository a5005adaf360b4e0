//! The login of the other site's links.
//!
//! It does not depend on ACL users, so no change of a password can break a link. It does not
//! authenticate the connection for other commands, and ends when the key is replaced or removed.

use super::report::replica;
use crate::connection::ConnId;
use crate::core::Core;
use crate::table::Entry;

pub(super) fn log_in(core: &mut Core, id: ConnId, secret: &[u8; 32]) -> Result<(), &'static str> {
    let pairing = replica(core)?.pairing();
    let key = (pairing.and_then(|it| it.keys().copied().find(|it| it.accepts(secret))))
        .ok_or("WRONGPASS This shard is not paired with that key")?;
    core.conns[id].auth.log_in_as_link(key.id);
    Ok(())
}

/// Returns whether a command needs no user's permission, because it is a link's or its login.
#[cold]
pub(crate) fn is_link_command(core: &Core, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
    let Some(operation) = argv.get(2) else {
        return false;
    };
    match entry.full_name.as_str() {
        "holdfast|standby" => operation.eq_ignore_ascii_case(b"login") || core.is_standby_link(id),
        "holdfast|log" => core.is_standby_link(id),
        _ => false,
    }
}
