//! A proxy's side of the feed links: what it knows of each node, and the commands that wait until
//! the nodes have answered a sync request.

use super::order::Order;
use super::owners::{self, Claim};
use super::renames::{self, Renames, Tables};
use super::replicas::Replicas;
use super::sites::{AMBIGUOUS, SiteRole, Sites};
use super::users;
use super::vouchers;
use super::wire::{self, Decision, Lead, Progress, Type, Wishes};
use crate::connection::forwarded_client::LinkId;
use crate::connection::{ConnId, State, Wait};
use crate::core::Core;
use crate::core::routing::{Endpoint, Routing};
use crate::forwarding::frames::{self, Invalid};
use crate::forwarding::links::{Forwarding, dial};
use crate::forwarding::messages::FIRST_PEER_LINK;
use crate::forwarding::subscribers::{KINDS, encode_count};
use crate::pubsub::{Channels, Kind, Skips};
use holdfast_acl::{UserId, Users};
use holdfast_ids::{NodeId, SLOTS, ShardId, ShardRole, SlotSet};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Interval at which links are redialled and timeouts are checked.
pub(super) const TICK_MS: u64 = 100;
/// Interval between sync requests while no command needs one.
const HEARTBEAT_MS: u64 = 500;
/// A node counts as unresponsive if a sync request has been unanswered for this long.
const SILENCE_MS: u64 = 1000;

/// A node of the server or cluster, as the proxy's control task has discovered it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownNode {
    pub id: NodeId,
    pub shard: ShardId,
    /// 1 if the node was found through `--standby`, and otherwise 0.
    pub site: usize,
    pub host: String,
    /// The port for clients.
    pub port: u16,
}

/// The state of one feed link. Only the progress outlasts the link.
#[derive(Debug, Default)]
struct Feed {
    link: Option<LinkId>,
    /// The last `Attach` message, if one was sent.
    wishes: Option<Wishes>,
    /// The node's latest report on this link and, until there is one, on an earlier link.
    progress: Option<Progress>,
    former_progress: Option<Progress>,
    /// The numbers of the last sync request and of the last reply.
    asked: u64,
    answered: u64,
    /// Since when a reply has been outstanding without any message from the node.
    silent_since_ms: Option<u64>,
    /// The node's report, and its position in the order of arrival.
    lead: Option<(Lead, u64)>,
    role: Option<SiteRole>,
    is_stalled: bool,
    settings: NodeSettings,
    /// The vouchers that the node has renewed, by user name.
    renewed: BTreeMap<Box<[u8]>, Vec<u8>>,
}

impl Feed {
    fn is_standby(&self) -> bool {
        self.lead.is_some() && self.role.is_some_and(|it| !it.is_source)
    }

    fn responds(&self, now_ms: u64) -> bool {
        self.answered > 0 && (self.silent_since_ms).is_none_or(|at| now_ms < at + SILENCE_MS)
    }
}

/// The users and directives of a primary, in wire format.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeSettings {
    pub users: users::Lines,
    /// Whether `users` lacks the passwords, because the proxy is [restricted](super::logins).
    pub is_restricted: bool,
    pub directives: String,
    pub renames: Renames,
    pub databases: u16,
    pub is_cluster: bool,
}

/// What a parked command waits for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The first contact with a primary.
    Start,
    /// The primary's current users.
    Users,
    /// The primary's verdict on these encoded [credentials](wire::credentials).
    Login(Vec<u8>),
    /// A known primary for every slot.
    AllShards,
    /// That the nodes report changed keys.
    Tracking,
    /// That the primaries of all slots have reported their moves so far.
    Moves,
}

#[derive(Debug)]
struct Waiter {
    need: Need,
    /// The sync request whose replies end the wait.
    sync: u64,
    since_ms: u64,
    /// Whether the need was met, once the wait is over.
    is_met: Option<bool>,
    /// For a login, the link over which it was sent, and the answer.
    asked: Option<LinkId>,
    decision: Option<Decision>,
}

impl Waiter {
    /// Appends the request for a login's verdict, unless it has been sent over this link.
    fn put_login(&mut self, out: &mut Vec<u8>, link: Option<LinkId>) {
        if let (Need::Login(credentials), None) = (&self.need, &self.decision)
            && std::mem::replace(&mut self.asked, link) != link
        {
            wire::put_with(out, Type::Login, |out| {
                out.extend_from_slice(&self.sync.to_le_bytes());
                out.extend_from_slice(credentials);
            });
        }
    }
}

/// The state of an executor that is a proxy.
#[derive(Debug, Default)]
pub(crate) struct Proxy {
    /// A random number by which the nodes match this proxy's links.
    pub id: u64,
    pub(super) tables: Tables,
    nodes: BTreeMap<NodeId, (KnownNode, Feed)>,
    dialled: u64,
    arrivals: u64,
    /// The number of the latest sync request.
    sync: u64,
    pub next_tick_ms: u64,
    next_heartbeat_ms: u64,
    /// Whether a node's report has changed or was lost since the routing table was built.
    has_news: bool,
    /// Whether a primary has repeated its report, because its users or directives have changed.
    has_new_settings: bool,
    /// The current primaries, by their first slot.
    primaries: BTreeMap<u16, NodeId>,
    /// Whether `primaries` have claimed all slots.
    covers_slots: bool,
    /// The primary that supplies the users and executes keyless commands, with its first slot.
    home: Option<(u16, NodeId)>,
    /// When a primary was last known to respond, or else when the proxy started.
    last_contact_ms: u64,
    /// The settings in effect. `None` until the first contact with a primary.
    settings: Option<NodeSettings>,
    /// The users that have changed since the clients' logins were reviewed. `None` stands for all.
    pub unreviewed: Option<BTreeSet<Vec<u8>>>,
    waiters: BTreeMap<ConnId, Waiter>,
    /// The verdicts that have arrived in this turn, by the `sync` of their waiters.
    decisions: BTreeMap<u64, Decision>,
    /// The proofs of the clients' logins.
    pub vouchers: BTreeMap<UserId, Vec<u8>>,
    /// The users whose latest login was verified by the LDAP directory.
    pub directory_users: BTreeSet<UserId>,
    order: Order,
    /// Set if reads may go to replicas.
    pub replicas: Option<Replicas>,
    /// Whether a node has published messages while its feed link was down.
    pub has_missed_messages: bool,
    /// The slots that each shard has last reported, and the number of changes to them.
    shard_slots: BTreeMap<ShardId, SlotSet>,
    pub moves: u64,
    /// The value of `moves` when the routing table was built.
    pub routed_moves: u64,
    pub sites: Sites,
    /// During a shutdown, when to stop waiting for replies.
    pub exit_at_ms: Option<u64>,
}

impl Proxy {
    pub fn new(id: u64, now_ms: u64) -> Proxy {
        Proxy {
            id,
            last_contact_ms: now_ms,
            ..Proxy::default()
        }
    }

    /// Whether the users and the routing table are known.
    pub fn has_started(&self) -> bool {
        self.settings.is_some()
    }

    /// Whether a primary responds, or did so recently that commands still wait for the next one.
    pub fn is_ready(&self, core: &Core) -> bool {
        self.has_started() && !is_late(core, self.last_contact_ms)
    }

    /// Whether every slot has a primary that responds.
    pub fn reaches_all(&self, now_ms: u64) -> bool {
        self.covers_slots && self.responsive_primaries(now_ms).count() == self.primaries.len()
    }

    /// The slot by which keyless commands are routed in a cluster.
    pub fn home_slot(&self) -> u16 {
        self.home.map_or(0, |(slot, _)| slot)
    }

    /// The feed link of the primary that supplies the users.
    pub fn home_link(&self) -> Option<LinkId> {
        self.nodes.get(&self.home?.1)?.1.link
    }

    /// Whether a script or a pause stalls the clients of every primary.
    pub fn is_stalled(&self) -> bool {
        let is_stalled = |node: &NodeId| self.nodes.get(node).is_some_and(|it| it.1.is_stalled);
        self.home.is_some() && self.primaries.values().all(is_stalled)
    }

    /// Returns one slot of each shard, or `None` if a shard has no known primary. With `may_omit`,
    /// one known primary is enough.
    pub fn shard_slots(&self, may_omit: bool) -> Option<Vec<u16>> {
        let is_enough = self.covers_slots || may_omit && !self.primaries.is_empty();
        is_enough.then(|| self.primaries.keys().copied().collect())
    }

    pub fn shard_of(&self, node: &NodeId) -> Option<ShardId> {
        Some(self.nodes.get(node)?.0.shard)
    }

    fn nodes_at(&self, site: usize) -> impl Iterator<Item = &(KnownNode, Feed)> {
        self.nodes.values().filter(move |it| it.0.site == site)
    }

    pub fn is_inactive_node(&self, node: &NodeId) -> bool {
        self.nodes
            .get(node)
            .is_some_and(|it| it.0.site != self.sites.active)
    }

    pub fn is_inactive_feed(&self, link: LinkId) -> bool {
        self.sites.has_standby
            && self
                .nodes_at(1 - self.sites.active)
                .any(|it| it.1.link == Some(link))
    }

    /// Whether a shard belongs to the site that a forced promotion has replaced.
    pub fn is_superseded(&self, shard: ShardId) -> bool {
        self.sites.is_forced
            && self
                .nodes_at(1 - self.sites.active)
                .any(|it| it.0.shard == shard)
    }

    /// Returns the primary of a shard at either site.
    pub fn primary_of_shard(&self, shard: ShardId) -> Option<NodeId> {
        let members = self.nodes.values().filter(|it| it.0.shard == shard);
        let claims = members.filter_map(|(node, feed)| Some((feed.lead.as_ref()?.0.term, node.id)));
        claims.max().map(|it| it.1)
    }

    /// Whether the link to a node must stay open after a switchover, for its last replies and
    /// receipts.
    pub fn may_recover_at(&self, node: &NodeId) -> bool {
        let leads = |it| !self.is_superseded(it) && self.primary_of_shard(it) == Some(*node);
        self.sites.has_standby && self.shard_of(node).is_some_and(leads)
    }

    /// Whether the other site is paired with the active one, accepts new connections, and has a
    /// responding primary for every slot.
    pub fn reaches_standby(&self, now_ms: u64) -> bool {
        let (site, mut slots) = (1 - self.sites.active, SlotSet::new());
        let paired = self
            .nodes_at(site)
            .filter(|it| it.1.is_standby() && it.1.responds(now_ms));
        paired
            .flat_map(|it| &it.1.lead)
            .for_each(|it| slots.extend(&it.0.slots));
        self.sites.are_paired()
            && self.sites.all[site].connects
            && slots.len() == usize::from(SLOTS)
    }

    /// Whether a node runs a version that sends no `MONITOR` lines.
    pub fn has_old_nodes(&self) -> bool {
        (self.feeds()).any(|it| it.answered > 0 && it.progress.is_none())
    }

    fn answered_by(&self, node: &NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |(_, feed)| feed.answered)
    }

    /// The latest sync request that a primary and all other responsive nodes have answered.
    fn answered_by_all(&self, now_ms: u64) -> u64 {
        let by_home = self.home.map_or(0, |(_, node)| self.answered_by(&node));
        let feeds = self.nodes_at(self.sites.active).map(|it| &it.1);
        let responsive = feeds.filter(|it| it.responds(now_ms));
        responsive.map(|it| it.answered).fold(by_home, u64::min)
    }

    pub fn on_subscribed(&mut self, kind: Kind, name: &[u8], id: ConnId) {
        self.order.on_subscribed(kind, name, id, self.sync + 1);
    }

    /// Selects the subscriptions that are newer than a message that arrives on `link`.
    pub fn newer_than_message(&self, link: LinkId) -> impl Skips {
        let feed = self.feeds().find(|it| it.link == Some(link));
        let answered = feed.map_or(0, |it| it.answered);
        move |kind: Kind, name: &[u8], id: ConnId| self.order.is_unknown(kind, name, id, answered)
    }

    /// The latest sync request for which no [confirmation](super::order) waits any longer.
    pub fn confirmed(&self, core: &Core) -> u64 {
        match self.is_ready(core) {
            true => self.answered_by_all(core.now.mono_ms()),
            false => self.sync,
        }
    }

    /// If no primary responds, returns for how long the users may have been out of date.
    pub fn stale_ms(&self, now_ms: u64) -> Option<u64> {
        let undetected_ms = HEARTBEAT_MS + SILENCE_MS;
        self.home
            .is_none()
            .then(|| now_ms.saturating_sub(self.last_contact_ms) + undetected_ms)
    }

    fn feeds(&self) -> impl Iterator<Item = &Feed> {
        self.nodes.values().map(|(_, feed)| feed)
    }

    fn responsive_primaries(&self, now_ms: u64) -> impl Iterator<Item = (u16, NodeId)> {
        let all = self.primaries.iter().map(|(slot, node)| (*slot, *node));
        all.filter(move |(_, node)| self.nodes.get(node).is_some_and(|it| it.1.responds(now_ms)))
    }

    pub fn has_link(&self, link: LinkId) -> bool {
        self.feeds().any(|it| it.link == Some(link))
    }

    pub fn on_lost(&mut self, link: LinkId) {
        if let Some((node, feed)) = self.nodes.values_mut().find(|it| it.1.link == Some(link)) {
            self.replicas.iter_mut().for_each(|it| it.forget(node.id));
            let lost = std::mem::take(feed);
            feed.former_progress = lost.progress.or(lost.former_progress);
            self.has_news |= lost.lead.is_some() && node.site == self.sites.active;
        }
    }

    /// Records a message from a node.
    pub fn on_message(&mut self, link: LinkId, of: Type, body: &[u8]) -> Result<(), Invalid> {
        self.arrivals += 1;
        let arrival = self.arrivals;
        let Some((node, feed)) = self.nodes.values_mut().find(|it| it.1.link == Some(link)) else {
            return Ok(());
        };
        feed.silent_since_ms = None;
        let is_active = node.site == self.sites.active;
        match of {
            Type::Stalled => feed.is_stalled = body == [1],
            Type::Sync => feed.answered = frames::number(body),
            Type::Users | Type::Rules => {
                (feed.settings.users, feed.settings.is_restricted) =
                    (users::Lines::default(), of == Type::Rules);
                users::read(&mut feed.settings.users, body);
                self.unreviewed = None;
            }
            Type::ChangedUsers => {
                let names = users::read(&mut feed.settings.users, body);
                if let Some(unreviewed) = &mut self.unreviewed {
                    unreviewed.extend(names);
                }
            }
            Type::Voucher => {
                drop((feed.renewed).insert(vouchers::user_of(body).into(), body.into()))
            }
            Type::Verdict => self.decisions.extend([wire::verdict(body)?]),
            Type::Directives => feed.settings.directives = String::from_utf8_lossy(body).into(),
            Type::Renames => feed.settings.renames = renames::decode(body)?,
            Type::SiteRole => {
                let (role, has_started) = (SiteRole::decode(body)?, self.settings.is_some());
                if role.is_none() {
                    self.sites.on_unpaired(node.site, body == [1]);
                }
                self.has_news |= std::mem::replace(&mut feed.role, role) != role && is_active;
                self.has_news |=
                    role.is_some_and(|it| self.sites.on_role(node.site, it, has_started));
            }
            Type::Lead if body.is_empty() => {
                self.has_news |= feed.lead.take().is_some() && is_active
            }
            Type::Lead => {
                let lead = Lead::decode(body)?;
                feed.settings.databases = lead.databases;
                feed.settings.is_cluster = lead.is_cluster;
                let slots = self.shard_slots.entry(node.shard).or_default();
                let has_moved = std::mem::replace(slots, lead.slots.clone()) != lead.slots;
                self.moves += u64::from(is_active && has_moved);
                self.has_news |= is_active && feed.lead.as_ref().is_none_or(|it| it.0 != lead);
                self.has_new_settings = true;
                feed.lead = Some((lead, arrival));
            }
            Type::Reads => {
                (self.replicas.iter_mut()).for_each(|it| it.on_report(node.shard, node.id, body));
            }
            Type::Progress => {
                let progress = feed.progress.insert(Progress::decode(body)?);
                let former = feed.former_progress.take().filter(|_| is_active);
                self.has_missed_messages |= former.is_some_and(|it| progress.is_ahead_of(&it));
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether the primaries or their slots may have changed since the routing table was built.
    pub fn has_news(&self) -> bool {
        self.has_news
    }

    /// Rebuilds the routing table if a node's report has arrived or was lost. Returns whether so.
    pub fn update_routing(&mut self, core: &mut Core) -> bool {
        self.has_news |= self.sites.decide(core.now.mono_ms());
        let has_new_settings = std::mem::take(&mut self.has_new_settings);
        if !std::mem::take(&mut self.has_news) && !has_new_settings {
            return false;
        }
        self.routed_moves = self.moves;
        let mut claims = owners::current(self.nodes.values().filter_map(|(node, feed)| {
            feed.lead.as_ref().map(|(lead, arrival)| Claim {
                node: node.id,
                shard: node.shard,
                arrival: *arrival,
                lead,
            })
        }));
        claims.retain(|it| {
            let (node, feed) = &self.nodes[&it.node];
            self.sites.is_used(node.site) && !feed.is_standby()
        });
        let mut claimed = SlotSet::new();
        (claims.iter()).for_each(|it| claimed.extend(&it.lead.slots));
        self.covers_slots = claimed.len() == usize::from(SLOTS);
        let former = std::mem::take(&mut self.primaries);
        // Choose the home again, so that changed settings are applied.
        self.home = None;
        let Some(before) = core.shard.routing.clone().filter(|_| !claims.is_empty()) else {
            return true;
        };
        let indexes: BTreeMap<NodeId, usize> = self.nodes.keys().copied().zip(0..).collect();
        let is_used = |id: &NodeId| {
            self.nodes
                .get(id)
                .is_some_and(|it| it.0.site == self.sites.active)
        };
        let owner = |slot| Some(before.owner(slot)?.node).filter(is_used);
        let owned = owners::assign(&claims, owner).map(|(slot, node)| (slot, indexes[&node]));
        let endpoints = self.nodes.values().map(|(it, _)| endpoint_of(it));
        let mut routing = Routing::new(before.me, endpoints.collect(), owned);
        (routing.version, routing.role) = (before.version + 1, ShardRole::Witness);
        routing.state_ok = true;
        for claim in claims {
            let (node, lead) = (claim.node, claim.lead);
            let members = self.nodes.values();
            let members = members.filter(|(it, _)| it.shard == claim.shard && it.id != node);
            (routing.primaries).extend(members.map(|(it, _)| (it.id, node)));
            let is_own = |slot: &u16| routing.owner(*slot).is_some_and(|it| it.node == node);
            (self.primaries).extend(lead.slots.iter().find(is_own).map(|slot| (slot, node)));
            if !lead.slots.is_empty() && !former.values().any(|it| *it == node) {
                let KnownNode { host, port, .. } = &self.nodes[&node].0;
                tracing::info!("Forwarding commands to the primary {host}:{port}");
            }
        }
        core.shard.routing = Some(Arc::new(routing));
        true
    }

    /// Chooses the primary for keyless commands. If its settings must be applied, returns the
    /// previous ones and these.
    pub fn update_home(&mut self, now_ms: u64) -> Option<(Option<NodeSettings>, NodeSettings)> {
        let home = self.responsive_primaries(now_ms).next();
        let before = std::mem::replace(&mut self.home, home);
        let settings = &self.nodes.get(&home?.1)?.1.settings;
        self.last_contact_ms = now_ms;
        if before == home {
            return None;
        }
        // Equal settings are replaced too, because a clone is cheaper to compare.
        let applied = self.settings.replace(settings.clone());
        (applied.as_ref() != Some(settings)).then(|| (applied, settings.clone()))
    }

    /// Starts or continues a client's wait. Returns whether the need was met, or `None` if the
    /// command must be parked.
    pub fn wait(&mut self, id: ConnId, need: Need, now_ms: u64) -> Option<bool> {
        if let Some(waiter) = self.waiters.get(&id).filter(|it| it.need == need) {
            let is_met = waiter.is_met?;
            self.waiters.remove(&id);
            return Some(is_met);
        }
        self.sync += 1;
        let waiter = Waiter {
            need,
            sync: self.sync,
            since_ms: now_ms,
            is_met: None,
            asked: None,
            decision: None,
        };
        self.waiters.insert(id, waiter);
        None
    }

    /// Resumes the clients whose wait is over.
    pub fn resume_waiters(&mut self, core: &mut Core) {
        let mut decisions = std::mem::take(&mut self.decisions);
        if self.waiters.is_empty() {
            return;
        }
        let state = |id: ConnId| core.conns.get(id).map(|c| &c.state);
        (self.waiters).retain(|id, _| matches!(state(*id), Some(State::Parked(_))));
        let by_home = self.home.map_or(0, |(_, node)| self.answered_by(&node));
        let by_all = self.answered_by_all(core.now.mono_ms());
        let by_primaries = self.primaries.values().map(|it| self.answered_by(it)).min();
        for (id, waiter) in &mut self.waiters {
            let is_met = match waiter.need {
                Need::Start | Need::Users => by_home >= waiter.sync,
                Need::Login(_) => {
                    waiter.decision = decisions.remove(&waiter.sync).or(waiter.decision.take());
                    waiter.decision.is_some()
                }
                Need::AllShards => self.covers_slots,
                Need::Moves => self.covers_slots && by_primaries >= Some(waiter.sync),
                Need::Tracking => by_all >= waiter.sync,
            };
            let since_ms = waiter.since_ms.min(self.last_contact_ms);
            if waiter.is_met.is_none() && (is_met || is_late(core, since_ms)) {
                waiter.is_met = Some(is_met);
                core.wake_client(*id, Wait::Feed);
            }
        }
    }

    /// Whether the nodes verify the clients' logins.
    pub fn is_restricted(&self) -> bool {
        self.settings.as_ref().is_some_and(|it| it.is_restricted)
    }

    /// Returns the verdict on the login that a client waits for.
    pub fn decision(&self, id: ConnId) -> Option<Decision> {
        self.waiters.get(&id)?.decision.clone()
    }

    /// Appends the messages that follow the greeting on every link.
    pub fn start_link(&self, out: &mut Vec<u8>) {
        if self.sites.has_standby {
            wire::put(out, Type::FollowsSource, &[]);
        }
        (self.vouchers.values()).for_each(|it| wire::put(out, Type::Voucher, it));
    }

    /// Drops the vouchers of deleted users, and repeats the pending logins, whose verdicts may
    /// concern the former users.
    pub fn on_users_changed(&mut self, users: &Users) {
        let is_restricted = self.is_restricted();
        (self.vouchers).retain(|id, _| is_restricted && users.get(*id).is_some());
        (self.directory_users).retain(|id| is_restricted && users.get(*id).is_some());
        for waiter in self.waiters.values_mut().filter(|it| it.asked.is_some()) {
            self.sync += 1;
            waiter.sync = self.sync;
            (waiter.asked, waiter.decision, waiter.is_met) = (None, None, None);
        }
    }

    /// Returns the fields of `INFO proxy`.
    pub fn figures(&self, core: &Core) -> [(&'static str, usize); 6] {
        let now_ms = core.now.mono_ms();
        let connected = self.feeds().filter(|it| it.responds(now_ms));
        [
            ("ready", self.is_ready(core).into()),
            ("known_nodes", self.nodes.len()),
            ("connected_nodes", connected.count()),
            ("primaries", self.responsive_primaries(now_ms).count()),
            ("all_slots_served", self.reaches_all(now_ms).into()),
            (
                "new_connections_ok",
                self.sites.all[self.sites.active].connects.into(),
            ),
        ]
    }

    /// Explains why commands cannot be forwarded, unless every slot has a primary.
    pub fn outage(&self, now_ms: u64) -> Option<String> {
        if self.reaches_all(now_ms) {
            return None;
        }
        let is_mute = |feed: &Feed| feed.asked > 0 && feed.answered == 0;
        let site = self.sites.active;
        let cause = match self.nodes_at(site).find(|(_, feed)| is_mute(feed)) {
            _ if self.sites.is_ambiguous => AMBIGUOUS,
            _ if self.nodes_at(site).any(|it| it.1.is_standby()) => {
                "a switchover is unfinished, or only the standby responds"
            }
            Some((KnownNode { host, port, .. }, _)) => {
                &format!("{host}:{port} is busy, or runs a version that does not support proxies")
            }
            None => self.sites.all[site]
                .problem
                .as_deref()
                .unwrap_or("none has been elected"),
        };
        Some(format!("The proxy reaches no primary: {cause}"))
    }
}

fn is_late(core: &Core, since_ms: u64) -> bool {
    // Contact is recorded once per turn, and an idle proxy has one turn per tick.
    core.now.mono_ms() > since_ms + core.settings.durability_timeout_ms + TICK_MS
}

fn endpoint_of(node: &KnownNode) -> Endpoint {
    Endpoint {
        node: node.id,
        ip: node.host.clone(),
        host: node.host.clone(),
        host_v6: node.host.clone(),
        port: node.port,
        tls_port: node.port,
    }
}

/// Appends the number of subscribers of a name.
fn put_count(out: &mut Vec<u8>, channels: &Channels, kind: Kind, name: &[u8]) {
    let count = channels.of(kind).get(name).map_or(0, BTreeSet::len);
    wire::put_with(out, Type::Subscribers, |out| {
        encode_count(out, kind, name, count);
    });
}

fn put_all_counts(out: &mut Vec<u8>, channels: &Channels) {
    for kind in KINDS {
        (channels.of(kind).keys()).for_each(|name| put_count(out, channels, kind, name));
    }
}

impl Forwarding {
    /// Whether this is a proxy, or a node that proxies use.
    #[inline]
    pub(crate) fn has_feed_links(&self) -> bool {
        self.peers.proxy.is_some() || !self.peers.proxies.is_empty()
    }

    /// Returns the proxy's state, if this executor is a proxy.
    pub(crate) fn proxy(&self) -> Option<&Proxy> {
        self.peers.proxy.as_deref()
    }

    pub(crate) fn proxy_mut(&mut self) -> Option<&mut Proxy> {
        self.peers.proxy.as_deref_mut()
    }

    /// In a proxy, withholds a client's output until the nodes know what the client has just asked
    /// to receive.
    pub(crate) fn confirm_after_sync(&mut self, id: ConnId) {
        if let Some(proxy) = self.proxy_mut() {
            proxy.order.clients.push(id);
        }
    }

    /// Returns the arrival time from which a client's commands for a node must
    /// [wait](super::order), which is `u64::MAX` if none must.
    #[inline]
    pub(crate) fn unconfirmed_since_ms(&self, core: &Core, id: ConnId, to: Option<NodeId>) -> u64 {
        let since_ms = || {
            let proxy = self.proxy().filter(|it| !it.order.is_settled())?;
            let (_, feed) = proxy.nodes.get(&to?)?;
            let answered = feed.responds(core.now.mono_ms()).then_some(feed.answered)?;
            let publishes = core.conns[id].forward_queue()?.publishes_at_primary;
            proxy.order.unconfirmed_since_ms(answered, publishes)
        };
        since_ms().unwrap_or(u64::MAX)
    }

    /// Replaces one site's nodes, to which a proxy keeps feed links.
    pub(crate) fn set_known_nodes(&mut self, site: usize, nodes: Vec<KnownNode>) {
        let Some(proxy) = self.proxy_mut() else {
            return;
        };
        let former = proxy.nodes.extract_if(.., |_, it| it.0.site == site);
        let mut former: BTreeMap<_, _> = former.collect();
        for node in nodes {
            // A link to a former address may take seconds to fail, so replace it.
            let is_same = |it: &KnownNode| (&it.host, it.port) == (&node.host, node.port);
            let kept = former.get_mut(&node.id).filter(|(it, _)| is_same(it));
            let feed = kept.map(|(_, feed)| std::mem::take(feed));
            (proxy.nodes).insert(node.id, (node, feed.unwrap_or_default()));
        }
        (proxy.shard_slots).retain(|shard, _| proxy.nodes.values().any(|it| it.0.shard == *shard));
        proxy.has_news |= site == proxy.sites.active;
        proxy.next_tick_ms = 0;
        for (node, _) in former.values().filter(|it| it.1.link.is_some()) {
            proxy.replicas.iter_mut().for_each(|it| it.forget(node.id));
        }
        for link in former.into_values().filter_map(|(_, feed)| feed.link) {
            self.hang_up(link);
        }
    }

    /// Closes the feed link of a node to which the forwarding link `failed` could not be opened,
    /// for example because the password has changed. The node must not keep counting as reachable.
    pub(crate) fn distrust_feed(&mut self, failed: LinkId) {
        if let Some(node) = self.dialling(failed)
            && let Some(proxy) = self.proxy_mut()
            && let Some((_, feed)) = proxy.nodes.get(&node)
            && let Some(link) = feed.link.filter(|_| feed.answered > 0)
        {
            proxy.on_lost(link);
            self.hang_up(link);
        }
    }

    /// Stores the proof of a login, and presents it on all links.
    pub(crate) fn keep_voucher(&mut self, user: UserId, voucher: Vec<u8>) {
        if let Some(proxy) = &mut self.peers.proxy
            && proxy.vouchers.get(&user) != Some(&voucher)
        {
            (&mut self.ports)
                .into_iter()
                .for_each(|(_, it)| wire::put(&mut it.out, Type::Voucher, &voucher));
            for (_, feed) in proxy.nodes.values_mut() {
                feed.renewed.remove(vouchers::user_of(&voucher));
            }
            proxy.vouchers.insert(user, voucher);
        }
    }

    /// Adopts the vouchers that were renewed by the primary from which `users` came, and drops those
    /// that it has rejected. Returns whether any was dropped.
    pub(crate) fn renew_vouchers(&mut self, users: &Users) -> bool {
        let home = (self.proxy_mut()).and_then(|it| it.nodes.get_mut(&it.home?.1));
        let renewed = home.map(|(_, feed)| std::mem::take(&mut feed.renewed));
        let mut has_dropped = false;
        for (name, voucher) in renewed.unwrap_or_default() {
            match (users.find(&name), self.proxy_mut()) {
                (Some((user, _)), Some(proxy)) if *voucher == *name => {
                    has_dropped |= proxy.vouchers.remove(&user).is_some();
                }
                (Some((user, _)), _) => self.keep_voucher(user, voucher),
                (None, _) => {}
            }
        }
        has_dropped
    }

    /// Dials the nodes that have no feed link.
    pub(crate) fn dial_feeds(&mut self) {
        let (Some(proxy), Some(_)) = (&mut self.peers.proxy, &self.links) else {
            return;
        };
        for (node, (_, feed)) in proxy.nodes.iter_mut().filter(|it| it.1.1.link.is_none()) {
            let link = FIRST_PEER_LINK + proxy.dialled;
            proxy.dialled += 1;
            feed.link = Some(LinkId::Dialled(link));
            dial(&self.links, link, *node);
        }
    }

    /// Sends changed subscriptions and then any sync request to all nodes. `tracks_keys` says
    /// whether a client has tracking enabled.
    pub(crate) fn write_feeds(
        &mut self,
        core: &mut Core,
        channels: &mut Channels,
        tracks_keys: bool,
    ) {
        let Some(proxy) = self.peers.proxy.as_deref_mut() else {
            return;
        };
        let room = || core.host.memory_room() as usize / self.ports.len().max(1);
        let (now_ms, changed) = (core.now.mono_ms(), channels.take_changed(true, room));
        let syncs = (proxy.confirmed(core), proxy.sync + 1);
        if proxy.order.end_turn(core, &changed, syncs) || now_ms >= proxy.next_heartbeat_ms {
            proxy.next_heartbeat_ms = now_ms + HEARTBEAT_MS;
            proxy.sync += 1;
        }
        let wishes = Wishes {
            tracks_keys: tracks_keys || proxy.waiters.values().any(|it| it.need == Need::Tracking),
            monitors: core.observer.has_own_monitors(),
            proxy: proxy.id,
            takes_changed_users: true,
        };
        let mut counts = Vec::new();
        for (kind, name) in changed {
            put_count(&mut counts, channels, kind, &name);
        }
        let mut overrun = Vec::new();
        let home = proxy.home.filter(|_| proxy.is_restricted()).map(|it| it.1);
        for (node, feed) in proxy.nodes.values_mut() {
            let Some(port) = feed.link.and_then(|link| self.ports.get_mut(&link)) else {
                continue;
            };
            if !port.has_room() {
                overrun.extend(feed.link);
                continue;
            }
            let before = feed.wishes.replace(wishes);
            if before != Some(wishes) {
                wire::put_with(&mut port.out, Type::Attach, |out| wishes.encode(out));
            }
            match before {
                Some(_) => port.out.extend_from_slice(&counts),
                None => put_all_counts(&mut port.out, channels),
            }
            if home == Some(node.id) {
                (proxy.waiters.values_mut()).for_each(|it| it.put_login(&mut port.out, feed.link));
            }
            if std::mem::replace(&mut feed.asked, proxy.sync) < proxy.sync {
                wire::put(&mut port.out, Type::Sync, &proxy.sync.to_le_bytes());
            }
            if feed.answered < feed.asked {
                feed.silent_since_ms.get_or_insert(now_ms);
            }
        }
        for link in overrun {
            self.hang_up(link);
            self.peers.on_lost(link, now_ms);
        }
    }
}
