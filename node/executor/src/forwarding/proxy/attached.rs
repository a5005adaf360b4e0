//! A node's side of the feed links: what it knows of each proxy, and what it sends there.

use super::logins::{ProxyLogin, UnnamedLogin};
use super::reach::Reach;
use super::renames;
use super::sites::SiteRole;
use super::users;
use super::wire::{self, Lead, MIRRORED, Progress, Type, Wishes};
use crate::acl::Access;
use crate::caching::{Caching, ChangedKeys};
use crate::connection::forwarded_client::LinkId;
use crate::core::Core;
use crate::forwarding::frames::{self, Invalid};
use crate::forwarding::links::{Forwarding, Port};
use crate::forwarding::peers::MONITOR_BYTES_MAX;
use crate::forwarding::subscribers::{Count, Counts};
use crate::pubsub::remote::Published;
use holdfast_acl::Cursor;
use holdfast_engine::EventClass;
use std::collections::BTreeMap;

/// A message that would take a feed link's backlog beyond this is dropped, and the proxy
/// disconnects its subscribers.
const MESSAGE_BYTES_MAX: u64 = 64 << 20;
/// A feed link whose backlog exceeds that by this much is closed. The proxy then reconnects,
/// invalidates its clients' caches, and disconnects all subscribers.
const EXCESS_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Default)]
struct Attached {
    counts: Counts,
    /// The counts that take effect at the end of the turn, together with the answer to their sync
    /// request. The proxy gives a new subscriber only the messages that follow that answer.
    updates: Vec<Count>,
    wishes: Wishes,
    /// The size of the largest message so far. It is added to the limits, so that no single message
    /// displaces those of other channels.
    largest_bytes: u64,
    is_overrun: bool,
    is_stalled: bool,
    /// Whether the link was opened without `tls-cluster`.
    is_plain: bool,
    /// What was last reported. `None` until the first sync request, which follows the counts.
    progress: Option<Progress>,
    /// The number of a sync request that has not been answered yet.
    sync: Option<u64>,
    /// Whether the proxy has received the state in [`Proxies`].
    is_current: bool,
    /// How far the proxy has received the users.
    users: Cursor,
    /// Set if the proxy is restricted.
    reach: Option<Reach>,
}

impl Attached {
    fn message_bytes_max(&self, port: &Port) -> u64 {
        port.fitting(MESSAGE_BYTES_MAX) + self.largest_bytes
    }

    fn keeps_up(&mut self, port: &Port) -> bool {
        self.is_overrun |=
            port.backlog() > self.message_bytes_max(port) + port.fitting(EXCESS_BYTES_MAX);
        !self.is_overrun
    }

    fn monitors(&self) -> bool {
        self.wishes.monitors && self.reach.as_ref().is_none_or(|it| it.may_monitor)
    }

    fn put_changed(&self, out: &mut Vec<u8>, changed: &ChangedKeys) {
        let may_track_keys = self.reach.as_ref().is_none_or(|it| it.may_track_keys);
        if changed.is_flushed {
            return wire::put(out, Type::AllChanged, &[]);
        }
        if changed.is_incomplete || !may_track_keys && !changed.keys.is_empty() {
            return wire::put(out, Type::AllChanged, &[1]);
        }
        for (key, by) in &changed.keys {
            match by.filter(|it| it.0.proxy == self.wishes.proxy) {
                Some((by, _)) => wire::put_change(out, Type::ChangedBy, by.client, key),
                None => wire::put(out, Type::Changed, key),
            }
        }
    }
}

/// The proxies that are attached to this node, and the state that was last sent to them.
#[derive(Debug, Default)]
pub(crate) struct Proxies {
    links: BTreeMap<LinkId, Attached>,
    lead: Option<Lead>,
    role: Option<SiteRole>,
    /// The ID of the pairing's key, from which the vouchers for the other site derive.
    key_id: Option<u64>,
    users_version: u64,
    /// The version of the users against which the proxies' logins were last checked.
    pub(super) reviewed_version: u64,
    /// The links of the proxies that do not name their user.
    pub(super) unnamed: BTreeMap<LinkId, UnnamedLogin>,
    directives: String,
    zone: String,
    /// Whether this node serves reads as a replica.
    serves_reads: bool,
    /// Whether any directive may have changed since `directives` was built.
    pub has_new_config: bool,
    /// Whether a subscription may match keyspace events. `None` if it must be determined again.
    wants_events: Option<bool>,
    /// The number of messages that were published on this node, to any subscribers.
    published: u64,
}

impl Proxies {
    pub fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    pub fn has_plain_link(&self) -> bool {
        self.links.values().any(|it| it.is_plain)
    }

    /// The subscriber counts of each proxy.
    pub fn counts(&self) -> impl Iterator<Item = &Counts> {
        self.links.values().map(|it| &it.counts)
    }

    /// Whether this node must send keyspace events to a proxy.
    pub fn want_events(&self) -> bool {
        self.lead.is_some() && self.wants_events != Some(false)
    }

    pub fn want_monitor(&self) -> bool {
        self.links.values().any(Attached::monitors)
    }

    fn progress(&self, core: &Core) -> Progress {
        // Events are not generated while no proxy is attached, so count the writes instead.
        let has_events = core.leads() && core.settings.events.meets(EventClass::DESTINATIONS);
        let written = has_events.then(|| core.shard.journal.position().0);
        Progress {
            started_ms: core.started().unix_ms(),
            term: core.shard.leadership.term().unwrap_or(0),
            published: self.published + written.unwrap_or(0),
        }
    }

    pub(super) fn detach(&mut self, link: LinkId) {
        self.links.remove(&link);
        self.wants_events = None;
    }

    /// Records whether this node is a primary that can serve. Returns whether the report changed.
    fn update_lead(&mut self, core: &Core, serves: bool) -> bool {
        let slots = core.shard.served.owned().filter(|_| serves);
        let current = core.shard.leadership.term().zip(slots);
        let role = current.and_then(|_| SiteRole::of(core));
        let has_same_role = std::mem::replace(&mut self.role, role) == role;
        let key_id = role.and(core.pairing()).map(|it| it.terms.key.id);
        let has_same_key = std::mem::replace(&mut self.key_id, key_id) == key_id;
        if has_same_role
            && has_same_key
            && current == self.lead.as_ref().map(|it| (it.term, &it.slots))
        {
            return false;
        }
        self.lead = current.map(|(term, slots)| Lead {
            term,
            databases: core.settings.databases,
            is_cluster: core.settings.mode.is_cluster(),
            slots: slots.clone(),
        });
        true
    }

    /// Returns whether the users or the mirrored directives have changed since the last call.
    fn update_settings(&mut self, core: &Core, access: &Access) -> bool {
        let mut has_changed = self.users_version != access.version();
        self.users_version = access.version();
        if std::mem::take(&mut self.has_new_config)
            || (self.links.values()).any(|it| it.sync.is_some() || !it.is_current)
        {
            let lines = MIRRORED.map(|name| format!("{name} {}", core.config.get(name)));
            let directives = lines.join("\n");
            let zone = core.config.get("availability-zone");
            has_changed |= directives != self.directives || zone != self.zone;
            (self.directives, self.zone) = (directives, zone.into());
        }
        has_changed
    }
}

impl Forwarding {
    /// Whether a proxy has opened an incoming link.
    pub(crate) fn is_from_proxy(&self, link: LinkId) -> bool {
        self.ports.get(&link).is_some_and(|it| it.login.is_some())
            || self.peers.proxies.unnamed.contains_key(&link)
    }

    /// Handles a message from a proxy.
    pub(crate) fn on_proxy_message(
        &mut self,
        (core, access): (&Core, &Access),
        link: LinkId,
        payload: &[u8],
    ) -> Result<(), Invalid> {
        let port = self.ports.get_mut(&link);
        let (Some((of, body)), Some(port)) = (wire::open(payload), port) else {
            return Ok(());
        };
        // On a node without a log, the login for a link does not permit acting as other users.
        if !core.settings.mode.is_durable() {
            return Err(Invalid);
        }
        let proxies = &mut self.peers.proxies;
        match (of, proxies.links.get_mut(&link)) {
            (Type::Greeting, _) => {
                // This node may have taken over the address of another.
                let routing = core.shard.routing.as_deref();
                let rest = routing.and_then(|it| body.strip_prefix(&it.me.0));
                let rest = rest.filter(|_| port.login.is_none()).ok_or(Invalid)?;
                if link.is_restricted() || !rest.is_empty() {
                    let login = ProxyLogin::new((core, access), link, wire::credentials(rest)?);
                    let Some(login) = login else {
                        self.hang_up(link);
                        return Err(Invalid);
                    };
                    port.login = Some(Box::new(login));
                }
                port.takes_clients = true;
                if port.login.is_none() {
                    let login = UnnamedLogin::new(core, access);
                    proxies.unnamed.retain(|it, _| self.ports.contains_key(it));
                    proxies.unnamed.entry(link).or_insert(login);
                }
            }
            _ if link.is_restricted() && port.login.is_none() => return Err(Invalid),
            (Type::FollowsSource, _) => port.follows_source = true,
            (Type::Attach, _) => {
                let proxy = proxies.links.entry(link).or_insert_with(|| Attached {
                    reach: link.is_restricted().then(Reach::default),
                    is_plain: !core.config.yes("tls-cluster"),
                    ..Attached::default()
                });
                proxy.wishes = Wishes::decode(body);
            }
            (Type::Subscribers, Some(proxy)) => {
                proxy.counts.check_room(core)?;
                match &mut proxy.reach {
                    Some(reach) => reach.updates.push(body.into()),
                    None => proxy.updates.extend(Counts::decode(body)?),
                }
            }
            (Type::Login, Some(Attached { reach: Some(_), .. })) => {
                let login = port.login.as_mut().ok_or(Invalid)?;
                login.on_login(core, access, body)?;
            }
            (Type::Voucher, _) => {
                (port.login.as_mut().ok_or(Invalid)?).on_voucher(core, access, body)
            }
            (Type::Sync, Some(proxy)) => proxy.sync = Some(frames::number(body)),
            _ => {}
        }
        Ok(())
    }

    /// Sends a message to the proxies that have subscribers for it. If it `is_dropped`, or does not
    /// fit into a link, reports that instead.
    pub(crate) fn publish_to_proxies(&mut self, it: &Published, is_dropped: bool) {
        self.peers.proxies.published += 1;
        let bytes = (it.channel.len() + it.message.len()) as u64;
        for (link, proxy) in &mut self.peers.proxies.links {
            if proxy.counts.receivers(it.channel, it.sharded) > 0
                && let Some(port) = self.ports.get_mut(link)
                && proxy.keeps_up(port)
            {
                proxy.largest_bytes = proxy.largest_bytes.max(bytes);
                let fits = port.backlog() + bytes <= proxy.message_bytes_max(port);
                let (of, message) = match fits && !is_dropped {
                    true => (Type::Published, it.message),
                    false => (Type::Dropped, &[][..]),
                };
                let sent = Published { message, ..*it };
                wire::put_with(&mut port.out, of, |out| sent.encode(out));
            }
        }
    }

    /// Sends this turn's changes to the proxies, and answers their sync requests. `serves` says
    /// whether this node is a primary that can execute commands, and `is_stalled` whether a script
    /// or a pause keeps it from doing so.
    pub(crate) fn feed_proxies(
        &mut self,
        core: &mut Core,
        (access, caching): (&Access, &mut Caching),
        (serves, is_stalled): (bool, bool),
        monitor_lines: &[Vec<u8>],
    ) {
        self.detach_lost_proxies();
        let proxies = &mut self.peers.proxies;
        let is_new_lead = proxies.update_lead(core, serves);
        let serves_reads = self.replica_reads.serves(core) && !is_stalled;
        let has_changed = proxies.update_settings(core, access)
            | (std::mem::replace(&mut proxies.serves_reads, serves_reads) != serves_reads)
            | is_new_lead;
        let tracks = serves && proxies.links.values().any(|it| it.wishes.tracks_keys);
        let changed = caching.take_changed_keys(core, tracks);
        for (key, by) in changed.iter().flat_map(|it| &it.keys) {
            if let Some((by, link)) = by
                && let Some(port) = self.ports.get_mut(link)
            {
                wire::put_change(&mut port.out, Type::OwnChange, by.client, key);
            }
        }
        let progress = proxies.progress(core);
        for (link, proxy) in &mut proxies.links {
            let Some(port) = self.ports.get_mut(link) else {
                continue;
            };
            let monitor_bytes_max = port.fitting(MONITOR_BYTES_MAX);
            let (backlog, out, login) = (port.backlog(), &mut port.out, &mut port.login);
            if !std::mem::replace(&mut proxy.is_current, true) || has_changed {
                wire::put_with(out, Type::Reads, |out| {
                    out.push(serves_reads.into());
                    out.extend(proxies.zone.bytes());
                });
                // A proxy acts on `Lead`, so it comes last.
                if proxies.lead.is_some() {
                    if is_new_lead || !proxy.wishes.takes_changed_users {
                        proxy.users = Cursor::default();
                    }
                    let changes = access.users.changes(&mut proxy.users);
                    users::put(out, &access.users, &changes, link.is_restricted());
                    if let Some(login) = login.as_deref_mut().filter(|_| link.is_restricted()) {
                        if is_new_lead && proxies.role.is_some() {
                            login.retry_vouchers(core, access);
                        }
                        login.put_vouchers(core, access, &changes, out);
                    }
                    wire::put(out, Type::Directives, proxies.directives.as_bytes());
                    renames::put(out, core, link.is_restricted());
                }
                if port.follows_source && proxies.lead.is_some() {
                    wire::put_with(out, Type::SiteRole, |out| match proxies.role {
                        Some(role) => role.encode(out),
                        None => out.push(crate::standby::mirror::has_data(core).into()),
                    });
                }
                wire::put_with(out, Type::Lead, |out| {
                    proxies.lead.iter().for_each(|it| it.encode(out));
                });
            }
            proxy.counts.charge_to(&core.budget.buffers);
            for (kind, name, count) in proxy.updates.drain(..) {
                proxy.counts.set(kind, name, count);
                proxies.wants_events = None;
            }
            if let Some((reach, login)) = proxy.reach.as_mut().zip(login.as_deref_mut()) {
                login.put_verdicts(core, access, out);
                if reach.review((core, access), login, &mut proxy.counts) {
                    proxies.wants_events = None;
                }
            }
            if let Some(changed) = changed.as_ref().filter(|_| proxy.wishes.tracks_keys) {
                proxy.put_changed(out, changed);
            }
            if std::mem::replace(&mut proxy.is_stalled, is_stalled) != is_stalled {
                wire::put(out, Type::Stalled, &[is_stalled.into()]);
            }
            if proxy.monitors() && backlog < monitor_bytes_max {
                (monitor_lines.iter()).for_each(|line| wire::put(out, Type::Monitored, line));
            }
            let is_due = proxy.sync.is_some() || proxy.progress.is_some() && !out.is_empty();
            if is_due && proxy.progress.replace(progress) != Some(progress) {
                wire::put_with(out, Type::Progress, |out| progress.encode(out));
            }
            if let Some(number) = proxy.sync.take() {
                wire::put(out, Type::Sync, &number.to_le_bytes());
            }
        }
        if is_new_lead || proxies.wants_events.is_none() {
            let wants_events = proxies.counts().any(Counts::may_match_events);
            proxies.wants_events = Some(wants_events);
            self.note_interest(core);
            core.update_tracking();
        }
    }

    /// Forgets the proxies whose links are closed, and disconnects those that do not keep up.
    fn detach_lost_proxies(&mut self) {
        let mut lost = Vec::new();
        for (link, proxy) in &mut self.peers.proxies.links {
            if self.ports.get(link).is_none_or(|it| !proxy.keeps_up(it)) {
                lost.push(*link);
            }
        }
        for link in lost {
            if self.ports.contains_key(&link) {
                tracing::warn!("Disconnecting a proxy that does not keep up with its messages");
                self.hang_up(link);
            }
            self.peers.proxies.detach(link);
        }
    }
}
