//! `HOLDFAST LOG`. The control thread serves it, and [`Request`] documents its forms.

use crate::connection::ConnId;
use crate::core::control::ToControl;
use crate::executor::Executor;
use holdfast_feed::Request;
use holdfast_standby::READER;

pub(crate) fn log(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let (journal, logins) = (&ex.core.shard.journal, ex.access.shared_logins());
    let user = ex.access.users.get(ex.core.conns[id].auth.user());
    let is_link = ex.core.is_standby_link(id);
    let request = Request::parse(&argv[2..]);
    let refusal = if !is_link && user.is_none_or(|user| logins.of(user.name()).is_none()) {
        Some("NOPERM The log reveals all keys, so this user also needs permission for PSYNC")
    } else if !ex.core.settings.mode.is_durable() || ex.core.config.yes("witness") {
        Some("NOLOG Only a data node with 'durability quorum' has a log to read")
    } else if matches!(request, Ok(Request::Release { .. })) {
        // A reader that is refused gives up its pin, which would otherwise hold files for minutes.
        None
    } else if ex.core.is_standby_incomplete() {
        Some(crate::texts::STANDBY_LOADING)
    } else {
        journal.refusal(false)
    };
    match (refusal, request) {
        (Some(error), _) => ex.core.reply_error(id, error),
        (None, Err(error)) => ex.core.reply_error(id, &error.to_string()),
        (None, Ok(Request::Ack { name, .. } | Request::Forget { name }))
            if (name == READER) != is_link =>
        {
            let error = match is_link {
                true => crate::texts::NOT_FOR_LINK,
                false => "ERR This name is reserved for a standby",
            };
            ex.core.reply_error(id, error);
        }
        (None, Ok(request)) => {
            ex.log_memory.release_sent();
            let pools = ex.log_memory.archive.clone();
            let is_mirror = ex.core.pairing().is_some_and(|it| it.role.is_mirror());
            let token = ex.core.await_answer(id);
            ex.core
                .control
                .send(ToControl::Log(token, Box::new(request), pools, is_mirror));
        }
    }
}
