//! The per-turn work of a [proxy](crate::forwarding::proxy), and of a node that proxies use.

use crate::connection::forwarded_client::LinkId;
use crate::connection::output::FREE;
use crate::connection::{Close, ConnId, Connection};
use crate::core::routing::Routing;
use crate::core::{Core, RunState};
use crate::executor::Executor;
use crate::forwarding::frames::{self, Invalid};
use crate::forwarding::late_logins::{on_review, request_reviews};
use crate::forwarding::links::Forwarding;
use crate::forwarding::proxy::denials;
use crate::forwarding::proxy::feeds::{NodeSettings, Proxy, TICK_MS};
use crate::forwarding::proxy::replicas::Replicas;
use crate::forwarding::proxy::users;
use crate::forwarding::proxy::wire::{self, MIRRORED, Type};
use crate::pubsub::remote::Published;
use crate::scripts::Epochs;
use crate::{acl, health};
use holdfast_acl::UserId;
use holdfast_config::{NodeMode, Settings};
use holdfast_ids::{NodeId, ShardRole};
use std::sync::Arc;

/// How long a shutdown waits for outstanding replies. Some service managers kill a process after 10
/// seconds.
const DRAIN_MS: u64 = 8000;

impl Executor {
    /// Turns a new standalone executor into a proxy. `splits_commands` allows `MGET` and similar
    /// commands to span the shards of a cluster. With `replica_reads`, reads may go to replicas, and
    /// prefer the nodes of that zone unless it is empty.
    pub fn become_proxy(&mut self, splits_commands: bool, replica_reads: Option<String>) {
        let me = NodeId::parse(self.core.random_id().as_bytes()).expect("40 hexadecimal digits");
        let mut routing = Routing::empty(me);
        routing.role = ShardRole::Witness;
        self.core.shard.routing = Some(Arc::new(routing));
        let settings = &mut self.core.settings;
        (settings.is_proxy, settings.splits_commands) = (true, splits_commands);
        // No command is executed until the primary's settings have replaced these.
        (settings.mode, settings.protected_mode) = (NodeMode::DurableServer, false);
        self.forwarding.is_on = true;
        let mut proxy = Proxy::new(frames::number(&me.0), self.core.now.mono_ms());
        proxy.replicas = replica_reads.map(Replicas::new);
        self.forwarding.peers.proxy = Some(Box::new(proxy));
    }

    /// Returns whether this is a proxy that is shutting down. It then marks its clients as dirty at
    /// every tick.
    #[inline]
    pub fn is_draining(&self) -> bool {
        let proxy = self.forwarding.peers.proxy.as_ref();
        proxy.is_some_and(|it| it.exit_at_ms.is_some())
    }
}

/// Handles a message that a proxy has received from a node.
pub(crate) fn on_feed_message(
    ex: &mut Executor,
    link: LinkId,
    payload: &[u8],
) -> Result<(), Invalid> {
    let (Some(proxy), Some((of, mut body))) = (ex.forwarding.proxy_mut(), wire::open(payload))
    else {
        return Ok(());
    };
    let site = proxy.sites.active;
    proxy.on_message(link, of, body)?;
    if proxy.sites.active != site {
        ex.scripts.cache.rebase(Epochs::MOVED);
        ex.forwarding.review_script_links();
        return Ok(());
    }
    if proxy.is_inactive_feed(link) {
        // A standby's events repeat those of its source.
        return Ok(());
    }
    let core = &mut ex.core;
    match of {
        Type::Published => {
            let it = Published::decode(body)?;
            (ex.pubsub).deliver_except(core, &it, FREE, proxy.newer_than_message(link));
        }
        Type::Dropped => {
            let it = Published::decode(body)?;
            (ex.pubsub).close_receivers(core, &it, proxy.newer_than_message(link));
        }
        Type::Changed => ex.caching.invalidate_remote(core, body, None),
        Type::ChangedBy => {
            let by = frames::take_client(&mut body)?;
            ex.caching.invalidate_remote(core, body, Some(by));
        }
        Type::OwnChange => {
            let by = frames::take_client(&mut body)?;
            ex.caching.invalidate_own(core, body, by);
        }
        Type::AllChanged if body.is_empty() => ex.caching.invalidate_all(core, FREE),
        Type::AllChanged => ex.caching.invalidate_unseen(core),
        Type::Monitored => core.show_monitor_line(body.to_vec()),
        Type::Review => on_review(&mut ex.core, &mut ex.access, body)?,
        _ => {}
    }
    Ok(())
}

/// Serves the feed links at the end of a turn, before commands and replies are sent.
pub(crate) fn serve_feed_links(ex: &mut Executor, monitor_lines: &[Vec<u8>]) {
    if ex.core.settings.is_proxy {
        proxy_turn(ex);
    } else if !ex.forwarding.peers.proxies.is_empty() {
        let serves = ex.core.leads()
            && !health::leads_provisionally(&ex.core)
            && !ex.core.has_quorum_stopped(false);
        let is_stalled = ex.scripts.is_paused() || ex.core.pause().is_some_and(|it| it.all);
        let sources = (&ex.access, &mut ex.caching);
        (ex.forwarding).feed_proxies(&mut ex.core, sources, (serves, is_stalled), monitor_lines);
    }
}

fn proxy_turn(ex: &mut Executor) {
    let now_ms = ex.core.now.mono_ms();
    let Some(proxy) = ex.forwarding.proxy_mut() else {
        return;
    };
    let (is_tick, is_first) = (now_ms >= proxy.next_tick_ms, !proxy.has_started());
    if is_tick {
        proxy.next_tick_ms = now_ms + TICK_MS;
    }
    let (stale_ms, former_home) = (proxy.stale_ms(now_ms), proxy.home_link());
    let has_moved = proxy.has_news();
    let has_changed = proxy.update_routing(&mut ex.core);
    let settings = proxy.update_home(now_ms);
    proxy.resume_waiters(&mut ex.core);
    proxy.replicas.iter_mut().for_each(Replicas::end_turn);
    if std::mem::take(&mut proxy.has_missed_messages) {
        close_subscribers(&mut ex.core);
    }
    let (exit_at_ms, home) = (proxy.exit_at_ms, proxy.home_link());
    if is_tick || has_changed {
        let outage = proxy.outage(now_ms);
        if has_moved || outage.is_some() {
            // Changes of keys may have gone unreported.
            ex.caching.invalidate_unseen(&mut ex.core);
        }
        ex.core.shard.health.forming = outage;
        health::explain_outage(ex);
    }
    let has_new_users = settings.is_some();
    if let Some((applied, settings)) = settings {
        let was_open = ex.access.needs_no_login();
        ex.forwarding.mirror_directives(&mut ex.core, &settings);
        // Rules name commands, so renaming them can change any user. A restricted proxy has also
        // added the passwords that the nodes accepted, which a full one would trust.
        let applied = applied
            .filter(|it| {
                it.renames == settings.renames && it.is_restricted == settings.is_restricted
            })
            .map(|it| it.users);
        users::mirror(
            &mut ex.core,
            &mut ex.access,
            applied.as_ref(),
            &settings.users,
        );
        if is_first {
            admit_early_clients(ex);
            tracing::info!("Ready to forward commands");
        } else if was_open
            && !ex.access.needs_no_login()
            && let Some(stale_ms) = stale_ms
        {
            ex.forwarding.close_recent_clients(&mut ex.core, stale_ms);
        }
    }
    if ex.forwarding.renew_vouchers(&ex.access.users) || has_new_users {
        review_client_logins(ex);
    }
    // A primary repeats its report when its users change.
    if has_changed || home != former_home {
        let names = ex
            .forwarding
            .proxy_mut()
            .and_then(|it| it.unreviewed.replace(Default::default()));
        if let Some(link) = home {
            request_reviews(ex, link, names.filter(|_| home == former_home));
        }
    }
    if let Some(port) = home.and_then(|it| ex.forwarding.ports.get_mut(&it))
        && port.has_room()
    {
        denials::report(&mut ex.access.log, &mut port.out);
    }
    if is_tick {
        ex.forwarding.dial_feeds();
        exit_at_ms
            .into_iter()
            .for_each(|at| drain(&mut ex.core, &mut ex.forwarding, at));
    }
    let tracks_keys = ex.caching.is_active();
    (ex.forwarding).write_feeds(&mut ex.core, &mut ex.pubsub, tracks_keys);
}

/// Disconnects all subscribers, which is their only way to learn that messages may be missing.
fn close_subscribers(core: &mut Core) {
    let subscribers = core.conns.iter().filter(|c| c.is_subscriber());
    let subscribers: Vec<ConnId> = subscribers.map(|c| c.conn).collect();
    if !subscribers.is_empty() {
        tracing::warn!(
            "Disconnecting {} subscriber(s): a node published messages while its link was down",
            subscribers.len()
        );
    }
    (subscribers.into_iter()).for_each(|id| core.close_client(id, Close::Now));
}

/// Closes the clients whose login a restricted proxy cannot prove, because its voucher has
/// expired, their user needed no password at the time, or the proxy still had `+psync`.
fn review_client_logins(ex: &mut Executor) {
    let (Some(proxy), users) = (ex.forwarding.proxy_mut(), &ex.access.users) else {
        return;
    };
    proxy.on_users_changed(users);
    let is_unproven = |user| {
        proxy.is_restricted()
            && !proxy.vouchers.contains_key(&user)
            && users.get(user).is_some_and(|it| !it.needs_no_password())
    };
    let clients = ex.core.conns.iter().filter(|c| c.auth.is_authenticated());
    let unproven = clients.filter(|c| is_unproven(c.auth.user()));
    for id in unproven.map(|c| c.conn).collect::<Vec<_>>() {
        ex.core.close_client(id, Close::AfterReplies);
    }
}

fn client_ids(core: &Core) -> Vec<ConnId> {
    core.conns.iter().map(|c| c.conn).collect()
}

/// Applies the checks for new connections to those that arrived before the users were known.
fn admit_early_clients(ex: &mut Executor) {
    let is_protected = ex.core.settings.protected_mode && ex.access.has_no_password();
    for id in client_ids(&ex.core) {
        let login = acl::open_login(ex);
        let c = &mut ex.core.conns[id];
        c.auth = Default::default();
        if is_protected && !c.info.is_local() {
            ex.core.close_client(id, Close::Now);
        } else if ex.access.needs_no_login() {
            c.auth.log_in(UserId::DEFAULT);
            c.auth.login = login;
        }
    }
}

/// Closes each client once its forwarded commands are answered, and then exits. Blocking
/// commands end as if they had timed out, so that no element is popped for a closed connection.
fn drain(core: &mut Core, forwarding: &mut Forwarding, exit_at_ms: u64) {
    let clients = client_ids(core);
    if clients.is_empty() || core.now.mono_ms() >= exit_at_ms {
        let waits = |c: &&Connection| c.awaits_primary() || c.close == Close::AfterReplies;
        let waiting = core.conns.iter().filter(waits).count();
        if waiting > 0 {
            tracing::warn!(
                "Exiting with undelivered replies for {waiting} client(s). \
                 Their commands may have been executed"
            );
        }
        core.run_state = RunState::Done;
    }
    for id in clients {
        forwarding.unblock_all(core, id);
        core.close_client(id, Close::AfterReplies);
    }
}

impl Forwarding {
    fn mirror_directives(&mut self, core: &mut Core, primary: &NodeSettings) {
        if let Some(proxy) = self.proxy_mut() {
            core.table = proxy.tables.get(&primary.renames);
        }
        let lines = primary.directives.lines();
        let pairs = lines.filter_map(|it| it.split_once(' '));
        for (name, value) in pairs.filter(|(name, _)| MIRRORED.contains(name)) {
            if let Err(reason) = core.config.force(name, value) {
                tracing::warn!("Ignoring the primary's value of '{name}': {reason}");
            }
        }
        core.settings = Settings {
            is_proxy: true,
            splits_commands: core.settings.splits_commands,
            forwards_commands: true,
            databases: primary.databases,
            mode: match primary.is_cluster {
                true => NodeMode::DurableCluster,
                false => NodeMode::DurableServer,
            },
            ..Settings::of(&core.config)
        };
        (core.engine).make_database(primary.databases.saturating_sub(1));
        self.is_on = !primary.is_cluster;
        self.primary_shares_scripts &= !primary.is_cluster;
    }

    /// Closes the clients that connected without a password during the last `stale_ms`, when the
    /// nodes may already have required one.
    fn close_recent_clients(&mut self, core: &mut Core, stale_ms: u64) {
        for id in client_ids(core) {
            let c = &core.conns[id];
            let age_ms = c.identity.age_s(core.now.unix_ms()) * 1000;
            if c.auth.user() == UserId::DEFAULT && age_ms <= stale_ms {
                self.forget_client(core, id);
                core.close_client(id, Close::Now);
            }
        }
    }

    /// Starts a proxy's shutdown.
    pub(crate) fn stop_proxy(&mut self, core: &mut Core) {
        let at_ms = core.now.mono_ms() + DRAIN_MS;
        if let Some(proxy) = self.proxy_mut() {
            let at_ms = *proxy.exit_at_ms.get_or_insert(at_ms);
            drain(core, self, at_ms);
        }
    }
}
