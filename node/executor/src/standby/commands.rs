//! `HOLDFAST STANDBY`. [`Request`] documents its forms.

use super::changes::{Waiter, submit};
use super::report::{replica, report};
use super::{login, peer};
use crate::connection::ConnId;
use crate::core::control::ToControl;
use crate::executor::Executor;
use holdfast_resp::write;
use holdfast_standby::{Refusal, Request, Wire};

pub(crate) fn standby(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let request = Request::parse(&argv[2..]).map_err(|error| format!("ERR {error}"));
    if let Err(error) = request.and_then(|it| execute(ex, id, it)) {
        ex.core.reply_error(id, &error);
    }
}

fn check_permission(ex: &Executor, id: ConnId, request: &Request) -> Result<(), &'static str> {
    let user = ex.access.users.get(ex.core.conns[id].auth.user());
    let may_sync = user.is_some_and(|it| ex.access.shared_logins().of(it.name()).is_some());
    match (request, ex.core.is_standby_link(id)) {
        (Request::Login(_), _)
        | (Request::Status | Request::Hello(_) | Request::Settings, true) => Ok(()),
        (Request::Locate(_), true) => Ok(()),
        (_, true) => Err(crate::texts::NOT_FOR_LINK),
        (Request::Hello(_) | Request::Settings, false) => {
            Err("NOPERM Only a standby link may send this command")
        }
        (_, false) if may_sync => Ok(()),
        (_, false) => {
            Err("NOPERM A standby receives all keys, so this user also needs permission for PSYNC")
        }
    }
}

fn execute(ex: &mut Executor, id: ConnId, request: Request) -> Result<(), String> {
    check_permission(ex, id, &request)?;
    replica(&ex.core)?;
    match request {
        Request::Status => {
            let report = report(ex, Some(ex.core.conns[id].info.reach()))?;
            write::bulk(ex.core.out(id), &report.encode());
        }
        Request::Hello(report) => {
            peer::on_report(ex, *report);
            return execute(ex, id, Request::Status);
        }
        Request::Change(_) if ex.standby.changes.is_full() => return Err(Refusal::Busy.to_string()),
        Request::Change(change) => {
            let token = ex.core.await_answer(id);
            submit(ex, *change, Waiter::Client(token));
        }
        Request::Probe { address, is_tls } => {
            let token = ex.core.await_answer(id);
            ex.core
                .control
                .send(ToControl::Standby(token, (address, is_tls)));
        }
        Request::Login(secret) => {
            login::log_in(&mut ex.core, id, &secret)?;
            write::ok(ex.core.out(id));
        }
        Request::Locate(shard) => super::discovery::locate(&mut ex.core, id, shard),
        Request::Settings => {
            let text = crate::settings::followed_text(ex)
                .ok_or("TRYAGAIN The settings are being changed")?;
            write::bulk(ex.core.out(id), text.as_bytes());
        }
    }
    Ok(())
}
