//! Executes what arrives over the links between nodes. See [`crate::forwarding`].

use super::dispatch::{drop_forwarded_client, on_unblock, retry_unblocks};
use super::forwarded_clients::{self, on_room};
use super::frames::{self, Invalid, Kind};
use super::gather::on_request;
use super::late_logins::review_login;
use super::links::{OWN_ENDS, known_primary};
use super::messages::{FromLinks, Links};
use super::preludes::{on_prelude, open_transaction};
use super::proxy::denials;
use super::proxy::turn::{on_feed_message, serve_feed_links};
use super::proxy::wire::{self, Type};
use super::receipts::{advance_recovery, on_recover};
use super::scripts::on_script;
use super::suspects::answer_held_pings;
use super::watches::on_rewatch;
use crate::connection::batch::{READS_MAX, Read};
use crate::connection::forwarded_client::{LinkId, Session};
use crate::connection::{ConnId, Connection, Multi, OwnedArgv};
use crate::executor::Executor;
use crate::pubsub::remote::Published;
use crate::table::Entry;
use holdfast_engine::Flags;
use holdfast_ids::{NodeId, SlotSet};
use holdfast_resp::{Parse, RequestParser, UNCHECKED_BYTES};
use smallvec::SmallVec;

/// Frames up to this size are received however short memory is. That covers commands, replies and
/// one session's receipts.
const UNCHECKED_FRAME_BYTES: usize = 5 << 20;

impl Executor {
    /// Sets the channel to the link driver.
    pub fn set_links(&mut self, links: Links) {
        self.forwarding.links = Some(links);
    }
}

/// Processes the commands and replies that this node has forwarded to itself. Called before the
/// pending writes are put into a log entry.
pub(crate) fn process_loopback(ex: &mut Executor) {
    for (link, bytes) in std::mem::take(&mut ex.forwarding.own) {
        on_link_bytes(ex, link, bytes.into());
    }
}

/// Sends the replies for forwarded clients and the commands of local clients. Called at the end
/// of a turn.
pub(crate) fn send_over_links(ex: &mut Executor) {
    let revoked = (ex.forwarding).review_proxy_logins(&ex.core, &ex.access);
    retry_unblocks(ex);
    advance_recovery(ex);
    answer_held_pings(ex);
    let monitor_lines = ex.core.observer.take_monitor_lines();
    serve_feed_links(ex, &monitor_lines);
    if ex.core.settings.mode.is_durable_server() {
        share_state(ex, &monitor_lines);
        ex.forwarding.advance_sentinel_grace(&mut ex.core);
    }
    (ex.core.observer).record_monitor_lines(ex.forwarding.is_monitored());
    let take_dirty = |ex: &mut Executor| match ex.forwarding.forwarded_clients() {
        0 => Vec::new(),
        _ => (ex.core.dirty).take_some(&mut ex.core.conns, Connection::is_forwarded_client),
    };
    // Replies that have waited for a link go before those of this turn.
    let fresh = take_dirty(ex);
    let has_woken = ex.forwarding.wake_held_up(&mut ex.core);
    let woken = if has_woken {
        take_dirty(ex)
    } else {
        Vec::new()
    };
    for id in woken.into_iter().chain(fresh) {
        if ex.forwarding.send_forwarded_client(&mut ex.core, id) {
            drop_forwarded_client(ex, id);
        }
    }
    maintain_links(ex);
    ex.forwarding.confirm_owed(&mut ex.core);
    // Ask for keyspace events before forwarding commands, since those commands may cause
    // events.
    let asks = ex.core.forwards_commands() && ex.pubsub.may_match_events();
    ex.forwarding.ask_for_events(asks);
    super::claims::continue_scans(ex);
    (ex.forwarding).send_listed(&mut ex.core, &ex.scripts.cache, &ex.access, &ex.migrate);
    (ex.forwarding).answer_read_requests(&ex.core, ex.scripts.is_paused());
    if ex.forwarding.replica_reads.is_active() {
        ex.forwarding.request_read_index(&mut ex.core);
    }
    ex.forwarding.send();
    for link in revoked {
        tracing::info!("Closing a link of a proxy whose password or permissions have changed");
        ex.forwarding.hang_up(link);
        on_link_lost(ex, link, false);
    }
}

/// Sends the other nodes of a durable server what they need to appear as one server: cached
/// scripts, subscriber counts, `INFO keyspace` and `MONITOR` lines.
fn share_state(ex: &mut Executor, monitor_lines: &[Vec<u8>]) {
    ex.forwarding.share_scripts(&ex.core, &mut ex.scripts.cache);
    ex.forwarding.maintain_peers(&ex.core);
    ex.forwarding.finish_gathers(&mut ex.core);
    let is_due = ex.cron.is_done() && ex.core.leads();
    let keyspace = is_due.then(|| ex.forwarding.keyspace_lines(&ex.core));
    let channels = &mut ex.pubsub;
    (ex.forwarding).feed_watchers(&ex.core, channels, keyspace.as_deref(), monitor_lines);
}

/// Dials the primary of a durable server in advance, and closes links that are no longer
/// needed.
fn maintain_links(ex: &mut Executor) {
    let primary = known_primary(&ex.core);
    ex.forwarding.reach_primary(primary, ex.core.now.mono_ms());
    // A primary keeps the loopback link, and with it its ticket.
    if !ex.core.leads() && ex.forwarding.listed.is_empty() && !ex.forwarding.has_sessions(None) {
        close_link(ex, None);
    }
    for (to, is_late) in ex.forwarding.replaced_uplinks(&ex.core, primary) {
        if is_late || !ex.forwarding.has_sessions(to) {
            close_link(ex, to);
        }
    }
}

/// Closes the links to silent nodes, and fails the commands whose time is up. Called
/// periodically.
pub(crate) fn expire_forwarded(ex: &mut Executor) {
    for node in ex.forwarding.silent_nodes(&ex.core) {
        tracing::warn!("Closing the link to {node}, which does not respond");
        close_link(ex, Some(node));
    }
    ex.forwarding.expire_unsent(&mut ex.core, &ex.migrate);
}

fn close_link(ex: &mut Executor, to: Option<NodeId>) {
    let silent_since_ms = ex.forwarding.silent_since_ms(to);
    if !ex.forwarding.remove_uplink(&mut ex.core, to) {
        return;
    }
    for end in OWN_ENDS.into_iter().filter(|_| to.is_none()) {
        drop_forwarded_clients(ex, end);
    }
    end_sessions(ex, to, silent_since_ms);
}

fn end_sessions(ex: &mut Executor, to: Option<NodeId>, silent_since_ms: Option<u64>) {
    if ex.forwarding.has_primary_sessions(&ex.core, to) {
        // Clients with `CLIENT DURABILITY async` may have cached writes that are never committed.
        ex.caching.invalidate_tracked(SlotSet::full());
        if ex.core.settings.is_proxy {
            // The reports of the clients' own changes were on this link.
            ex.caching.invalidate_unseen(&mut ex.core);
        }
    }
    (ex.forwarding).end_sessions(&mut ex.core, to, silent_since_ms);
}

pub(crate) fn on_forwarding(ex: &mut Executor, news: FromLinks) {
    if let FromLinks::Open { link } | FromLinks::Bytes { link, .. } = news {
        (ex.forwarding).on_sign_of_life(link, ex.core.now.mono_ms());
    }
    match news {
        FromLinks::Open { link } => {
            let settings = &ex.core.settings;
            let takes_clients = !settings.mode.is_cluster() || settings.forwards_commands;
            ex.forwarding.open(link, takes_clients);
        }
        FromLinks::Bytes { link, bytes } => on_link_bytes(ex, link, bytes),
        FromLinks::Lost { link } => on_link_lost(ex, link, false),
        FromLinks::Refused { link } => {
            on_link_lost(ex, link, true);
            ex.forwarding.expire_unsent(&mut ex.core, &ex.migrate);
        }
    }
}

fn on_link_lost(ex: &mut Executor, link: LinkId, has_refused: bool) {
    let now_ms = ex.core.now.mono_ms();
    let to = ex.forwarding.end_of(link);
    let silent_since_ms = to.and_then(|to| ex.forwarding.silent_since_ms(to));
    ex.forwarding.on_probe_lost(link);
    ex.forwarding.distrust_feed(link);
    ex.forwarding.lose_asking(link, has_refused, now_ms);
    ex.forwarding.lose_link(&mut ex.core, link, has_refused);
    drop_forwarded_clients(ex, link);
    if let Some(to) = to {
        end_sessions(ex, to, silent_since_ms);
    }
}

fn on_link_bytes(ex: &mut Executor, link: LinkId, mut bytes: Vec<u8>) {
    let Some(port) = ex.forwarding.ports.get_mut(&link) else {
        return;
    };
    if port.skipped > 0 {
        port.skipped -= bytes.drain(..port.skipped.min(bytes.len())).len();
    }
    if !port.input.is_empty() {
        port.input.extend_from_slice(&bytes);
        bytes = std::mem::take(&mut port.input);
    }
    let mut charge = std::mem::take(&mut port.input_charge);
    charge.set(&ex.forwarding.buffers, bytes.capacity());
    let read = match link {
        LinkId::Dialled(_) => on_answers(ex, link, &bytes),
        LinkId::Accepted(_) => on_requests_of(ex, link, &bytes),
    };
    match read.and_then(|at| bound_partial_frame(ex, link, &bytes, at)) {
        Ok(read) => {
            if let Some(port) = ex.forwarding.ports.get_mut(&link)
                && read < bytes.len()
            {
                bytes.drain(..read);
                (port.input, port.input_charge) = (bytes, charge);
            }
        }
        Err(Invalid) => {
            // The link is already closed if a proxy's login was rejected.
            if ex.forwarding.has_port(link) {
                tracing::warn!("Cannot process a command forwarding message from another node");
            }
            ex.forwarding.hang_up(link);
            on_link_lost(ex, link, false);
        }
    }
}

/// Handles the frames received on a dialled link. Returns the number of bytes consumed.
fn on_answers(ex: &mut Executor, link: LinkId, bytes: &[u8]) -> Result<usize, Invalid> {
    let mut at = 0;
    while let Some(frame) = frames::next(bytes, at)? {
        at = frame.rest.end;
        let mut rest = &bytes[frame.rest.clone()];
        match frame.kind {
            Some(Kind::Proxy) => on_feed_message(ex, link, rest)?,
            Some(Kind::ReadIndex) => {
                (ex.forwarding.replica_reads).on_answer(&ex.core, frame.session, rest)?;
            }
            Some(Kind::Event) => {
                let channel = frames::take_sized(&mut rest)?;
                (ex.pubsub).deliver_published(&mut ex.core, channel, rest, false);
            }
            Some(Kind::WantPreludes) => {
                if let Some(port) = ex.forwarding.ports.get_mut(&link) {
                    port.has_preludes = true;
                }
            }
            Some(Kind::ScriptEpochs | Kind::FlushScripts)
                if ex.forwarding.has_foreign_scripts(link) => {}
            Some(Kind::ShareScripts) => ex.forwarding.on_share_scripts(link),
            Some(Kind::Script) => on_script(
                &ex.core,
                &mut ex.scripts,
                link,
                ex.forwarding.script_epoch(link),
                rest,
            )?,
            Some(Kind::ScriptEpochs) => {
                (ex.forwarding).on_script_epochs(&mut ex.scripts.cache, link, rest)?
            }
            Some(Kind::FlushScripts) => drop(ex.scripts.forget_scripts()),
            _ if link.is_for_watching() => {
                (ex.forwarding.peers).on_frame(&mut ex.core, link, &frame, rest)?;
            }
            _ if link.is_for_asking() => {
                ex.forwarding
                    .on_subrequest_answer(link, &frame, rest, &ex.core.host)
            }
            _ => ex
                .forwarding
                .on_answer(&mut ex.core, &mut ex.scripts.cache, link, &frame, rest),
        }
    }
    Ok(at)
}

/// Handles the frames received on an accepted link. Commands of forwarded clients are executed
/// in batches, like those from sockets. Returns the number of bytes consumed.
fn on_requests_of(ex: &mut Executor, link: LinkId, bytes: &[u8]) -> Result<usize, Invalid> {
    let mut at = 0;
    let mut reads: Vec<Read> = Vec::new();
    while let Some(frame) = frames::next(bytes, at)? {
        let start = std::mem::replace(&mut at, frame.rest.end);
        let has_login = || (ex.forwarding.ports.get(&link)).is_some_and(|it| it.login.is_some());
        if link.is_restricted() && frame.kind != Some(Kind::Proxy) && !has_login() {
            return Err(Invalid);
        }
        let forwarded_client = ex.forwarding.forwarded_client(link, frame.session);
        if let Some(id) = forwarded_client {
            if frame.kind == Some(Kind::Answered) {
                let answered = frames::number(&bytes[frame.rest]);
                ex.core.on_answered(id, answered);
                continue;
            }
            // The client's ACL user may have been created here after the session began.
            if ex
                .core
                .conns
                .forwarded_client(id)
                .is_some_and(|it| it.has_unknown_user)
            {
                forwarded_clients::admit(ex, id);
            }
        }
        if let (Some(Kind::Commands), Some(conn)) = (frame.kind, forwarded_client) {
            if reads.len() == READS_MAX || reads.iter().any(|read| read.conn == conn) {
                ex.on_reads(&std::mem::take(&mut reads), bytes);
            }
            let (from, to) = (frame.rest.start, frame.rest.end);
            reads.push(Read { conn, from, to });
            continue;
        }
        if !reads.is_empty() {
            ex.on_reads(&std::mem::take(&mut reads), bytes);
        }
        let rest = &bytes[frame.rest];
        match (frame.kind, forwarded_client) {
            (Some(Kind::Open), _) => forwarded_clients::on_open(ex, link, frame.session, rest)?,
            (Some(Kind::Transaction | Kind::Prelude), Some(id)) => {
                at = on_pipeline(ex, (link, frame.session), id, bytes, start)?;
            }
            (Some(Kind::InputOver), Some(id)) => {
                ex.on_input_over(id);
                ex.core.mark_dirty(id);
            }
            (Some(Kind::Unblock), _) => on_unblock(ex, link, frame.session, rest),
            (Some(Kind::Close), id) => {
                ex.core.discard_receipts(link, frame.session, id);
                id.into_iter().for_each(|id| drop_forwarded_client(ex, id));
            }
            (Some(Kind::Rewatch), Some(id)) => on_rewatch(ex, id, rest)?,
            (Some(Kind::WantPreludes), _) => {
                if let Some(port) = ex.forwarding.ports.get_mut(&link) {
                    port.has_preludes = true;
                    frames::put_number(&mut port.out, Kind::WantPreludes, frames::NO_CLIENT, 0);
                }
            }
            (Some(Kind::WantTicket), _) => {
                ex.core.shard.recorder.offers.entry(link).or_default();
            }
            (Some(Kind::Recover), _) => on_recover(ex, link, frame.session, rest)?,
            (Some(Kind::Room), Some(id)) => on_room(&mut ex.core, id, frames::number(rest)),
            (Some(Kind::Proxy), _) => {
                (ex.forwarding).on_proxy_message((&ex.core, &ex.access), link, rest)?;
                match wire::open(rest) {
                    Some((Type::Review, body)) => review_login(ex, link, body)?,
                    Some((Type::Denial, body)) => {
                        denials::record(&mut ex.core, &mut ex.access, body)?
                    }
                    _ => {}
                }
            }
            (Some(Kind::WantEvents), _) if !link.is_restricted() => {
                (ex.forwarding).on_want_events(&mut ex.core, link, frames::number(rest) == 1);
            }
            (Some(Kind::ReadIndex), _) if !link.is_restricted() => {
                (ex.forwarding.read_requests).on_request(&ex.core, (link, frame.session), rest)?;
            }
            (Some(Kind::Script), Some(_)) => {
                on_script(&ex.core, &mut ex.scripts, link, None, rest)?
            }
            // The remaining frame kinds apply only to a durable server. In a cluster, each node
            // has its own scripts, subscribers and clients.
            _ if !ex.core.settings.mode.is_durable_server() => {}
            (Some(Kind::Script), _) => on_script(
                &ex.core,
                &mut ex.scripts,
                link,
                ex.forwarding.script_epoch(link),
                rest,
            )?,
            (Some(Kind::ScriptEpochs), _) => {
                (ex.forwarding).on_script_epochs(&mut ex.scripts.cache, link, rest)?
            }
            // These act in no user's name.
            _ if link.is_restricted() => {}
            (Some(Kind::ShareScripts), _) => ex.forwarding.on_share_scripts(link),
            (Some(Kind::Watch), _) => ex.forwarding.on_watch(link, frames::number(rest) == 1),
            (Some(Kind::Published), _) => {
                let it = Published::decode(rest)?;
                (ex.pubsub).deliver_published(&mut ex.core, it.channel, it.message, it.sharded);
            }
            (Some(Kind::Request), _) => on_request(ex, link, frame.session, rest)?,
            _ => {}
        }
    }
    if !reads.is_empty() {
        ex.on_reads(&reads, bytes);
    }
    Ok(at)
}

/// Checks that the incomplete frame at `at` fits into memory, and skips it or fails otherwise.
/// Returns the number of bytes consumed.
fn bound_partial_frame(
    ex: &mut Executor,
    link: LinkId,
    bytes: &[u8],
    at: usize,
) -> Result<usize, Invalid> {
    let Some(frame) = frames::announced(bytes, at)? else {
        return Ok(at);
    };
    let len = frame.rest.len();
    // The frame is collected in a buffer that doubles, and then copied.
    let growth = (3 * len).saturating_sub(bytes.len() - at);
    let fits = match frame.kind {
        // The limits on a client's input apply, and close the client.
        Some(Kind::Transaction) => {
            let client = ex.forwarding.forwarded_client(link, frame.session);
            client.is_some_and(|id| ex.core.bound_input(id, len, growth))
        }
        _ if len <= UNCHECKED_FRAME_BYTES || growth as u64 <= ex.core.host.memory_margin() => true,
        kind => {
            tracing::warn!("This node lacks the memory for a message of {len} bytes from another");
            match kind {
                Some(Kind::Published | Kind::Event | Kind::Monitored | Kind::Script) => false,
                _ => return Err(Invalid),
            }
        }
    };
    match ex.forwarding.ports.get_mut(&link) {
        Some(port) if !fits => {
            port.skipped = frame.rest.end - bytes.len();
            Ok(bytes.len())
        }
        _ => Ok(at),
    }
}

/// Executes the consecutive commands and transactions of one session as one read, so that they
/// share a commit as they would on a socket. Returns the offset of the next frame.
fn on_pipeline(
    ex: &mut Executor,
    (link, session): (LinkId, Session),
    id: ConnId,
    bytes: &[u8],
    mut at: usize,
) -> Result<usize, Invalid> {
    let mut input = Vec::new();
    while let Some(frame) = frames::next(bytes, at)?.filter(|it| it.session == session) {
        let rest = &bytes[frame.rest.clone()];
        match frame.kind {
            Some(Kind::Prelude) => on_prelude(&mut ex.core, id, rest)?,
            Some(Kind::Transaction) => input.extend(on_transaction(ex, link, id, rest)?),
            Some(Kind::Commands) if input.len() + rest.len() < frames::PIECE_BYTES => {
                input.extend(rest)
            }
            _ => break,
        }
        at = frame.rest.end;
    }
    if !input.is_empty() {
        ex.on_bytes(id, &input);
    }
    Ok(at)
}

/// Takes a transaction that the client's own node has queued. Returns its encoded `EXEC`.
fn on_transaction<'a>(
    ex: &mut Executor,
    link: LinkId,
    id: ConnId,
    rest: &'a [u8],
) -> Result<&'a [u8], Invalid> {
    let mut parser = RequestParser::new();
    let mut queue: Vec<OwnedArgv> = Vec::new();
    let (mut last, mut end, mut stored) = (0, 0, 0);
    while end < rest.len() {
        let Ok(Parse::Command { consumed }) = parser.parse(&rest[end..], &frames::LIMITS) else {
            return Err(Invalid);
        };
        let argv: SmallVec<&[u8], 16> = parser.args(&rest[end..]).collect();
        // After a queued `RESET`, the other commands would run as the default user.
        let changes_user = |it: &Entry| it.spec.flags.has(Flags::NO_AUTH);
        if link.is_restricted() && ex.core.table.find(&argv).is_some_and(changes_user) {
            return Err(Invalid);
        }
        // Short arguments take several times their encoded size. The queue may also double.
        let sizes = argv
            .iter()
            .map(|it| holdfast_heap::block_bytes(it.len()) + 16);
        stored += sizes.sum::<usize>();
        let needed = 2 * queue.len() * size_of::<OwnedArgv>() + 32 * argv.len();
        if stored > UNCHECKED_BYTES && ex.core.host.memory_margin() < needed as u64 {
            ex.core
                .evict_client(id, "its transaction does not fit into the node's memory");
            return Ok(&[]);
        }
        queue.push(argv.into_iter().map(Into::into).collect());
        last = end;
        end += consumed;
    }
    queue.pop();
    // The client's node may run another release, or rename other commands.
    let is_known = |argv: &OwnedArgv| {
        let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
        ex.core.table.find(&argv).is_some_and(|it| {
            (it.subs.is_empty() || argv.len() == 1) && it.spec.arity_ok(argv.len())
        })
    };
    let multi = Multi {
        aborted: !queue.iter().all(is_known),
        queue,
        bytes: last,
        padding_bytes: stored.saturating_sub(last),
        ..Multi::default()
    };
    open_transaction(&mut ex.core, id, Box::new(multi));
    Ok(&rest[last..])
}

/// Closes all forwarded clients of a link.
fn drop_forwarded_clients(ex: &mut Executor, link: LinkId) {
    ex.core.shard.recorder.on_link_closed(link);
    for id in ex.forwarding.forwarded_clients_of(link) {
        drop_forwarded_client(ex, id);
    }
}
