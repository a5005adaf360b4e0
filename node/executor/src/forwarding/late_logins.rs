//! Checks the clients of proxies and of other nodes for
//! [late logins](crate::settings::late_logins).

use crate::acl::Access;
use crate::connection::auth::Login;
use crate::connection::forwarded_client::LinkId;
use crate::connection::side::Side;
use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::executor::Executor;
use crate::forwarding::frames::Invalid;
use crate::forwarding::proxy::wire;
use crate::settings;
use std::collections::{BTreeMap, BTreeSet};

/// Closes a forwarded client that has logged in late at its own node.
pub(super) fn check_forwarded_login(ex: &mut Executor, id: ConnId) {
    let c = &ex.core.conns[id];
    if let Some((Side::ForwardedClient(client), login)) =
        c.forwarding.as_deref().zip(c.auth.login.as_ref())
        && !client.has_unknown_user
        && (settings::revoked_at_ms(ex, &client.user.0, login, false))
            .is_some_and(|it| login.at_ms > it)
    {
        ex.core.close_client(id, Close::Now);
    }
}

/// In a proxy, asks the primary on `link` about each distinct login of the clients, or only
/// about those of the users with these `names`.
pub(super) fn request_reviews(ex: &mut Executor, link: LinkId, names: Option<BTreeSet<Vec<u8>>>) {
    let id_of = |name: &Vec<u8>| Some(ex.access.users.find(name)?.0);
    let users = names.map(|it| BTreeSet::from_iter(it.iter().filter_map(id_of)));
    let mut logins = BTreeMap::new();
    for c in ex.core.conns.iter() {
        if let Some(login) = &c.auth.login
            && users.as_ref().is_none_or(|it| it.contains(&c.auth.user()))
        {
            let password = login.password.as_ref().map(|it| it.as_bytes());
            logins.insert((c.auth.user(), password, login.was_open), login);
        }
    }
    for ((user, ..), login) in logins {
        if let Some((user, out)) = ex.access.users.get(user).zip(ex.forwarding.out(link)) {
            wire::put_review(out, user.name(), login);
        }
    }
}

/// Answers a proxy's request for a review, if the login has been revoked.
pub(super) fn review_login(ex: &mut Executor, link: LinkId, body: &[u8]) -> Result<(), Invalid> {
    let (login, name) = Login::decode(body).ok_or(Invalid)?;
    if ex.forwarding.may_name(&ex.access, link, name)
        && let Some(revoked_at_ms) = settings::revoked_at_ms(ex, name, &login, true)
        && let Some(out) = ex.forwarding.out(link)
    {
        let at_ms = revoked_at_ms.saturating_sub(settings::now_ms(&ex.core));
        wire::put_review(out, name, &Login { at_ms, ..login });
    }
    Ok(())
}

/// In a proxy, closes the clients that have used a login after its revocation.
pub(super) fn on_review(core: &mut Core, access: &mut Access, body: &[u8]) -> Result<(), Invalid> {
    let (revoked, name) = Login::decode(body).ok_or(Invalid)?;
    let revoked = revoked.shifted(settings::now_ms(core));
    if let Some((user, _)) = access.users.find(name) {
        settings::close_logins(core, user, |it| {
            it.at_ms > revoked.at_ms
                && (&it.password, it.was_open) == (&revoked.password, revoked.was_open)
        });
    }
    Ok(())
}
