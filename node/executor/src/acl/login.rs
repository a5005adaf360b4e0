//! Parks `AUTH` and `HELLO` while the LDAP directory verifies their password.
//!
//! When the verdict arrives, the command starts again, and so sees the users as they are then.
//! Local passwords are tried first, so that nodes and local users never wait for the directory.

use crate::connection::auth::Login;
use crate::connection::directory::{Inquiry, PASSWORD_BYTES_MAX};
use crate::connection::{ConnId, Wait};
use crate::core::Core;
use crate::executor::Executor;
use crate::table::Entry;
use holdfast_acl::{PasswordHash, User};
use std::ops::ControlFlow::{self, Break, Continue};

/// `EXEC` is atomic, and cannot wait for the directory.
const IN_TRANSACTION: &str = "ERR LDAP authentication is not allowed inside a transaction";

/// Returns the user name and password with which a command logs in.
pub(crate) fn credentials<'a>(entry: &Entry, argv: &[&'a [u8]]) -> Option<(&'a [u8], &'a [u8])> {
    let mut options = match (entry.spec.name, argv) {
        ("auth", [_, password]) => return Some((b"default", password)),
        ("auth", [_, name, password]) => return Some((name, password)),
        ("hello", [_, _, options @ ..]) => options,
        _ => return None,
    };
    let mut found = None;
    loop {
        options = match options {
            [word, name, password, rest @ ..] if word.eq_ignore_ascii_case(b"auth") => {
                found = Some((*name, *password));
                rest
            }
            [word, _, rest @ ..] if word.eq_ignore_ascii_case(b"setname") => rest,
            _ => return found.filter(|_| options.is_empty()),
        };
    }
}

pub(crate) fn replicates_settings(ex: &Executor) -> bool {
    ex.shared_settings.feed.is_some() && ex.core.config.replicates_settings()
}

/// Returns the record of a login that happens now, if revocations can arrive late here.
pub(crate) fn login(ex: &Executor, user: &User, password: Option<&[u8]>) -> Option<Box<Login>> {
    let login = || Login {
        password: password.map(PasswordHash::of),
        was_open: user.needs_no_password(),
        at_ms: ex.core.now.mono_ms() as i64,
    };
    (replicates_settings(ex) || ex.core.settings.is_proxy).then(|| Box::new(login()))
}

/// Returns the login to record for a client that needs none. It counts as the empty password.
pub(crate) fn open_login(ex: &Executor) -> Option<Box<Login>> {
    let user = Some(ex.access.users.default_user());
    login(ex, user.filter(|_| ex.access.needs_no_login())?, Some(b""))
}

/// Parks or rejects a login that needs a verdict from the directory and has none yet.
#[cold]
pub(crate) fn wait_for_directory(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> ControlFlow<()> {
    if let Some(directory) = &ex.access.directory
        && let Some((name, password)) = credentials(entry, argv)
        && password.len() <= PASSWORD_BYTES_MAX
        && let Some(user) = ex.access.directory_user(&ex.core, name)
        && ex.access.authenticate(&ex.core, name, password).is_none()
    {
        let c = &mut ex.core.conns[id];
        if c.transaction.is_open() {
            // The reply reveals that the password is not a local one, so record the attempt.
            let (why, context) = (holdfast_acl::Why::Password, holdfast_acl::Context::Multi);
            ex.access
                .log_refusal(&mut ex.core, id, why, context, name.into(), argv[0].into());
            ex.reject(id, entry, IN_TRANSACTION);
            return Break(());
        }
        c.auth.inquiry.take_if(|it| !it.is_for(user, password));
        let inquiry = c.auth.inquiry.get_or_insert_with(|| {
            Box::new(Inquiry::new(
                user,
                password,
                directory.verify(id, name, password),
            ))
        });
        if inquiry.poll().is_none() {
            ex.core.park(id, Wait::Directory, argv);
            return Break(());
        }
    }
    Continue(())
}

/// Retries a login whose verdict has arrived.
pub(crate) fn resume_login(core: &mut Core, id: ConnId) {
    core.wake_client(id, Wait::Directory);
}
