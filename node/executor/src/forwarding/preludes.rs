//! The executing node's side of a [session's state](crate::connection::forward_queue::state).
//!
//! A forwarded client may be blocked or parked when further frames arrive. A prelude therefore names
//! its command, and is applied only when that starts.

use super::frames::{self, Invalid, Kind};
use super::links::Forwarding;
use crate::connection::forward_queue::state::{Prelude, Report};
use crate::connection::forward_queue::{COMMAND_BYTES_MAX, COMMANDS_MAX};
use crate::connection::forwarded_client::{PendingPrelude, Session};
use crate::connection::{ConnId, Multi};
use crate::core::Core;
use crate::executor::Executor;
use bytes::{Buf, BufMut};

/// Appends the `Prelude` frame for the session's command `number`.
pub(super) fn put_prelude(out: &mut Vec<u8>, session: Session, number: u64, prelude: Prelude) {
    frames::put(out, Kind::Prelude, session, |out| {
        out.put_u64_le(number);
        out.put_u16_le(prelude.db.unwrap_or(0));
        out.extend([prelude.db.is_some(), prelude.unwatches].map(u8::from));
    });
}

/// Handles a `Prelude` frame.
pub(super) fn on_prelude(core: &mut Core, id: ConnId, mut rest: &[u8]) -> Result<(), Invalid> {
    let (number, db) = (rest.try_get_u64_le()?, rest.try_get_u16_le()?);
    let [selects, unwatches] = frames::take(&mut rest)?.map(|it| it != 0);
    let Some(client) = core.conns.forwarded_client(id) else {
        return Ok(());
    };
    // A forwarder stops reading from a client at half of these limits.
    if client.preludes.len() > 2 * COMMANDS_MAX || client.prelude_bytes > 2 * COMMAND_BYTES_MAX {
        return Err(Invalid);
    }
    let db = selects.then_some(db);
    client.prelude_bytes += size_of::<PendingPrelude>();
    client.preludes.push_back(PendingPrelude {
        number,
        prelude: Prelude { db, unwatches },
        multi: None,
    });
    Ok(())
}

/// Opens a forwarded transaction, at once or with the prelude that has announced it.
pub(super) fn open_transaction(core: &mut Core, id: ConnId, mut multi: Box<Multi>) {
    let Some(c) = core.conns.get_mut(id) else {
        return;
    };
    if let Some(client) = c.forwarded_client_mut()
        && let Some(last) = client.preludes.back_mut()
    {
        client.prelude_bytes += multi.bytes;
        last.multi = Some(multi);
    } else {
        multi.db = c.db;
        c.transaction.begin(multi);
    }
}

/// Applies the prelude of the command that a forwarded client is starting.
pub(crate) fn apply_prelude(ex: &mut Executor, id: ConnId) -> Option<()> {
    let client = ex.core.conns.forwarded_client(id)?;
    let PendingPrelude { prelude, multi, .. } = client.preludes.pop_front()?;
    client.prelude_bytes -= size_of::<PendingPrelude>() + multi.as_ref().map_or(0, |it| it.bytes);
    if client.preludes.is_empty() {
        client.preludes.shrink_to_fit();
    }
    if prelude.unwatches {
        ex.watchers.unwatch(&mut ex.core, id);
    }
    let c = &mut ex.core.conns[id];
    if let Some(db) = prelude.db {
        // The two nodes may have different `databases` settings.
        ex.core.engine.make_database(db);
        c.db = db;
    }
    if let Some(mut multi) = multi {
        multi.db = c.db;
        c.transaction.begin(multi);
    }
    Some(())
}

/// Decodes a `State` frame into the command's number and its report.
pub(super) fn decode_report(mut rest: &[u8]) -> Result<(u64, Report), Invalid> {
    let (number, db) = (rest.try_get_u64_le()?, rest.try_get_u16_le()?);
    let is_watching = rest.try_get_u8()? != 0;
    Ok((number, Report::State { db, is_watching }))
}

impl Forwarding {
    /// Makes the open links behave like those with a node of release 1.0.
    #[cfg(test)]
    pub(crate) fn disable_preludes(&mut self) {
        for (_, port) in &mut self.ports {
            port.has_preludes = false;
        }
    }

    /// Reports the state that a forwarded client's current command has changed, ahead of the reply.
    pub(crate) fn report_state(&mut self, core: &Core, id: ConnId) -> Option<()> {
        let c = core.conns.get(id)?;
        let client = c.forwarded_client()?;
        let port = self
            .ports
            .get_mut(&client.link)
            .filter(|it| it.has_preludes)?;
        let is_watching = !c.transaction.watched().is_empty() || c.transaction.is_watch_broken();
        frames::put(&mut port.out, Kind::State, client.session, |out| {
            out.put_u64_le(client.begun - 1);
            out.put_u16_le(c.db);
            out.push(is_watching.into());
        });
        Some(())
    }
}
