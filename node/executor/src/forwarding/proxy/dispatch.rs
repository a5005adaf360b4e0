//! The stages of the command path that only a [proxy](crate::forwarding::proxy) has.

use crate::acl::login::credentials;
use crate::connection::directory::Verdict;
use crate::connection::forward_queue::Target;
use crate::connection::{ConnId, Wait};
use crate::executor::Executor;
use crate::forwarding::dispatch::forward_command;
use crate::forwarding::proxy::feeds::Need;
use crate::forwarding::proxy::merge::add_tracking;
use crate::forwarding::proxy::wire;
use crate::forwarding::relay::wait_for_answers;
use crate::table::Entry;
use crate::texts::NO_PRIMARY;
use holdfast_acl::PasswordHash;

const UNDECIDED: &str = "ERR The primary cannot verify this login at present, try again later";

/// Returns what a connection command needs from the nodes before it may succeed.
fn need_of(entry: &Entry, argv: &[&[u8]]) -> Option<Need> {
    Some(match &entry.full_name[..] {
        "auth" => Need::Users,
        "hello" if argv.iter().any(|it| it.eq_ignore_ascii_case(b"auth")) => Need::Users,
        "client|tracking" => Need::Tracking,
        _ => return None,
    })
}

impl Executor {
    /// Returns the text of `INFO proxy`, which describes the proxy itself.
    pub fn proxy_info(&self) -> String {
        let mut text = format!("# Proxy\r\nproxy_version:{}\r\n", crate::VERSION);
        let proxy = self.forwarding.proxy().into_iter();
        let waiting = self.core.conns.iter().filter(|c| c.awaits_primary());
        let own = [
            (
                "connected_clients",
                self.core.conns.len() - self.overload.detached(),
            ),
            ("waiting_clients", waiting.count()),
            (
                "dropped_log_lines",
                self.core.host.dropped_log_lines() as usize,
            ),
            (
                "dropped_pipelines",
                self.core.stats.dropped_pipelines as usize,
            ),
            ("used_memory", self.core.host.used_memory() as usize),
        ];
        let now_ms = self.core.now.mono_ms();
        let standby = proxy.clone().filter(|it| it.sites.has_standby);
        let standby = standby.map(|it| ("standby_ok", usize::from(it.reaches_standby(now_ms))));
        for (name, value) in proxy
            .flat_map(|it| it.figures(&self.core))
            .chain(own)
            .chain(standby)
        {
            text += &format!("proxy_{name}:{value}\r\n");
        }
        text
    }
}

/// Parks or rejects a command until the users are known. Returns whether it may continue.
#[inline(never)]
pub(crate) fn has_proxy_started(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> bool {
    ex.forwarding.proxy().is_some_and(|it| it.has_started())
        || is_met(ex, Need::Start, id, entry, argv)
}

/// Returns whether `need` is met. If not, the command has been parked or rejected.
pub(super) fn is_met(
    ex: &mut Executor,
    need: Need,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> bool {
    let (Some(proxy), Some(c)) = (ex.forwarding.proxy_mut(), ex.core.conns.get_mut(id)) else {
        return false;
    };
    if c.awaits_primary() {
        wait_for_answers(&mut ex.core, id, argv);
        return false;
    }
    match proxy.wait(id, need, ex.core.now.mono_ms()) {
        Some(true) => return true,
        Some(false) => ex.reject(id, entry, NO_PRIMARY),
        None => ex.core.park(id, Wait::Feed, argv),
    }
    false
}

/// Has the primary verify a login, and then adds the password to the local copy of the user or
/// removes it, so that the command has the same result here. Returns `false` if the command has
/// been parked or rejected.
fn has_verdict(
    ex: &mut Executor,
    (name, password): (&[u8], &[u8]),
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> bool {
    let mut encoded = Vec::new();
    wire::put_credentials(&mut encoded, name, password);
    let decision = ex.forwarding.proxy().and_then(|it| it.decision(id));
    if !is_met(ex, Need::Login(encoded), id, entry, argv) {
        return false;
    }
    let Some(decision) = decision.filter(|it| *it != Err(Verdict::Unavailable)) else {
        ex.reject(id, entry, UNDECIDED);
        return false;
    };
    let Some((user, rules)) = ex.access.users.find(name) else {
        return true;
    };
    let hash = PasswordHash::of(password);
    if !rules.needs_no_password() && rules.passwords().contains(&hash) != decision.is_ok() {
        let sign = if decision.is_ok() { '#' } else { '!' };
        let rule = format!("{sign}{}", hash.to_hex());
        let changed = (ex.access.users).set(ex.core.table, name, &[rule.as_bytes()]);
        debug_assert!(changed.is_ok());
    }
    if let (Ok((voucher, is_by_directory)), Some(proxy)) = (decision, ex.forwarding.proxy_mut()) {
        match is_by_directory {
            true => proxy.directory_users.insert(user),
            false => proxy.directory_users.remove(&user),
        };
        ex.forwarding.keep_voucher(user, voucher);
    }
    true
}

/// Returns whether the proxy has what a command needs from the nodes. If not, the command has been
/// parked or rejected.
pub(crate) fn has_prerequisites(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> bool {
    let is_restricted = ex.forwarding.proxy().is_some_and(|it| it.is_restricted());
    match credentials(entry, argv).filter(|_| is_restricted) {
        Some(login) => has_verdict(ex, login, id, entry, argv),
        None => need_of(entry, argv).is_none_or(|it| is_met(ex, it, id, entry, argv)),
    }
}

/// Forwards `INFO` to a durable server, which does not know what the proxy's clients track.
pub(crate) fn forward_info(ex: &mut Executor, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) {
    let counts = ex.caching.figures();
    let merge = move |replies: &[Vec<u8>], proto, out: &mut Vec<u8>| {
        let reply = add_tracking(&replies[0], counts, proto);
        out.extend_from_slice(reply.as_ref().unwrap_or(&replies[0]));
    };
    forward_command(ex, id, entry, argv, None);
    if let Some(queue) = ex.core.conns[id].forward_queue_mut() {
        queue.divert_last(Target::Part(Some(Box::new(merge))));
    }
}
