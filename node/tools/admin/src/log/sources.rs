//! Reads the logs of all shards, from an archive or from their nodes.

use super::search::{Cursor, Search};
use super::skipped::Break;
use crate::common::age::{now_ms, span};
use crate::common::command_line::parse_place;
use crate::common::log_client::{self, LogClient, LogError};
use crate::common::observer::{Observer, explain_silence};
use crate::common::screen::counted;
use crate::common::{archive, damage};
use holdfast_archive::{Archive, Chain, Kind, Location, format_time};
use holdfast_client::Target;
use holdfast_feed::{FeedError, LogInfo, Read, Start};
use holdfast_ids::ShardId;
use holdfast_planner::cluster::Shard;
use std::time::Duration;

/// How often a read is repeated after a temporary error, or after the log was compacted.
const RETRIES_MAX: u32 = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The number of latest gaps that are listed.
const GAPS_SHOWN_MAX: usize = 5;

pub const HISTORY_HINT: &str = "The nodes may still have that history. Unless you already \
    have, run 'holdfast backup DIR --from HOST:PORT --history' now, and search DIR";

type Extent = Vec<String>;

pub enum Source {
    Archive(Location),
    Nodes {
        seed: String,
        observer: Box<Observer>,
    },
}

impl Source {
    /// Passes all records to `search`, and returns sentences that describe what they cover.
    ///
    /// # Errors
    /// Any shard's log cannot be read. Undoing a write on only some shards would lose data.
    pub fn read(&mut self, search: &mut Search) -> Result<Extent, String> {
        match self {
            Source::Archive(location) => read_archive(location, search),
            Source::Nodes { seed, observer } => read_nodes(seed, observer, search),
        }
    }
}

fn read_archive(location: &Location, search: &mut Search) -> Result<Extent, String> {
    let wanted_ms = now_ms().min(search.query.until_ms);
    // Shards are archived separately, so a search right after a flush could find only a part of it.
    let mut archive = archive::open_after(location, wanted_ms)?;
    let (since_ms, until_ms) = (search.query.since_ms.unwrap_or(0), search.query.until_ms);
    let found = archive.find_jumps(since_ms..=until_ms);
    found.map_err(|e| e.to_string())?;
    let catalog = archive.catalog();
    let latest = catalog.latest();
    let end_ms = latest
        .map_err(|e| format!("{e}.\n{HISTORY_HINT}"))?
        .until_ms;
    let backups = Vec::from_iter(catalog.backups.iter().filter(|it| it.kind != Kind::Plain));
    let no_log = || format!("{location} has no log, because its server is not durable");
    let range = backups.last().ok_or_else(no_log)?.range();
    let mut extent = vec![match backups.len() {
        1 => format!("{location}, which covers {range}"),
        count => format!("{count} backups in {location}. The last covers {range}"),
    }];
    let is_behind = end_ms < wanted_ms && backups.iter().any(|it| it.kind == Kind::Continuous);
    if is_behind {
        extent.push(format!(
            "Warning: the archive lacks the last {}. Its archiver has stopped or is behind",
            span(now_ms().saturating_sub(end_ms).div_ceil(1000))
        ));
    }
    search.covered_ms = Some(backups.iter().map(|it| it.from_ms..=it.until_ms).collect());
    search.server_until_ms = match catalog.is_cluster {
        true => catalog.server.map(|it| it.until_ms),
        false => Some(u64::MAX),
    };
    let mut gaps = catalog.log_gaps();
    gaps.retain(|it| it.end >= since_ms && it.start < until_ms);
    let hidden = gaps.len().saturating_sub(GAPS_SHOWN_MAX);
    extent.extend(gaps[hidden..].iter().map(|gap| {
        let [from, until] = [gap.start, gap.end].map(format_time);
        format!("Warning: writes in the gap from {from} to {until} may be missing")
    }));
    if hidden > 0 {
        let gaps = counted(hidden as u64, "earlier gap");
        extent.push(format!("The archive also has {gaps}"));
    }
    for (shard, jump) in catalog.jumps() {
        let jump = jump.describe();
        extent.push(format!("Warning: the clock of shard {shard} {jump}"));
    }
    for chain in &catalog.chains {
        let overlaps = chain.end.time_ms >= since_ms && chain.snapshots[0].mark.time_ms <= until_ms;
        if overlaps || has_jumps(chain) {
            read_chain(&archive, chain, search, &mut extent)?;
        }
    }
    let has_log = |id, time_ms| catalog.reaches_move(id, time_ms);
    warn_of_absent_shard(search, has_log, &mut extent);
    if !gaps.is_empty() {
        extent.push(HISTORY_HINT.into());
    } else if search.rows.is_empty() || is_behind {
        let command = "holdfast backup DIR --from HOST:PORT --history";
        extent.push(format!("For writes that it lacks, use '{command}'"));
    }
    Ok(extent)
}

/// If so, times cannot limit the part of the chain that a search reads.
fn has_jumps(chain: &Chain) -> bool {
    !chain.timeline.is_steady()
}

/// Searches one chain. Warns of the faults that it skips, each up to the next snapshot.
fn read_chain(
    archive: &Archive,
    chain: &Chain,
    search: &mut Search,
    extent: &mut Extent,
) -> Result<(), String> {
    let (oldest, query) = (&chain.snapshots[0], &search.query);
    let nearest = chain.snapshot_at(query.since_ms.unwrap_or(0).saturating_sub(1));
    let (mut next, until_ms) = match has_jumps(chain) {
        true => (Some(oldest), u64::MAX),
        false => (nearest.or(Some(oldest)), query.until_ms),
    };
    while let Some(start) = next.take() {
        let mut cursor = Cursor::new(chain.shard, &start.mark.slots, Some(oldest.mark.position));
        let mut period_ms = start.mark.time_ms..chain.end.time_ms;
        for record in damage::records(archive, chain, start) {
            let fault = match record {
                Ok(record) if record.time_ms > Some(until_ms) => break,
                Ok(record) => {
                    search.add(&mut cursor, &record)?;
                    continue;
                }
                Err(fault) => fault,
            };
            let (error, position) = (&fault.error, fault.position);
            if !fault.is_damage() {
                return Err(error.to_string());
            } else if !search.query.skips_damage {
                return Err(format!("{error}.\n--damaged skips what cannot be read"));
            }
            (next, period_ms.end) = (fault.resumes, fault.time_ms);
            let until_ms = next.map_or(chain.end.time_ms, |it| it.mark.time_ms);
            let [from, until] = [fault.time_ms, until_ms + 1].map(format_time);
            extent.push(format!(
                "Warning: {error}.\nThat shard's writes from {from} to {until} may not be listed.\n\
                 Its last intact position is {position}"
            ));
            search.skipped.breaks.push(Break {
                position,
                from_ms: fault.time_ms,
                until_ms,
            });
        }
        search.skipped.intact.push((chain.shard, period_ms));
    }
    Ok(())
}

fn read_nodes(seed: &str, observer: &mut Observer, search: &mut Search) -> Result<Extent, String> {
    let cluster = observer.observe(&[seed.to_owned()]);
    if cluster.nodes.is_empty() {
        return Err(explain_silence(&cluster, seed));
    }
    let is_needed = |it: &&Shard| cluster.is_server() || !it.slots.is_empty();
    if !cluster.shards.iter().any(|it| is_needed(&it)) {
        return Err(format!(
            "{seed} knows no shard with slots. Name a member of the cluster"
        ));
    }
    let mut shards = Vec::from_iter(&cluster.shards);
    shards.retain(|it| is_needed(it) || it.is_durable && it.primary.is_some());
    if shards.iter().any(|it| !it.is_durable) {
        return Err(format!(
            "{seed} has no log to search: that needs 'durability quorum' on all shards"
        ));
    }
    search.server_until_ms = cluster.is_server().then_some(u64::MAX);
    let mut from_ms = None;
    for shard @ Shard { id, .. } in &shards {
        let absent = || format!("shard {id} has no reachable primary. Try again once it has one");
        let primary = log_client::primary(&cluster, shard, observer.login()).ok_or_else(absent)?;
        let node = |id| cluster.nodes.get(id).filter(|it| it.answers());
        let nodes = shard.data_members().filter_map(|it| node(&it.id));
        let places = nodes.flat_map(|it| parse_place(&it.name));
        let members = Vec::from_iter(places.map(|it| primary.at(it.into())));
        let first_ms = read_shard(&primary, &members, search);
        from_ms = from_ms.max(first_ms.map_err(|e| format!("shard {id}: {e}"))?);
    }
    let mut extent = vec![format!(
        "the log of {}",
        counted(shards.len() as u64, "shard")
    )];
    extent[0].extend(from_ms.map(|it| format!(", back to at least {}", format_time(it))));
    let has_log = |id: ShardId, _| shards.iter().any(|it| it.id == id.to_string());
    if let Some(time_ms) = warn_of_absent_shard(search, has_log, &mut extent) {
        let since = time_ms..=u64::MAX;
        search.covered_ms = Some(vec![since]);
    }
    Ok(extent)
}

/// Adds a warning if slots came from a shard without a log. Returns the last time that happened.
fn warn_of_absent_shard(
    search: &Search,
    has_log: impl Fn(ShardId, u64) -> bool,
    extent: &mut Extent,
) -> Option<u64> {
    let hand_offs = search.hand_offs_ms.iter();
    let absent = hand_offs.filter(|(shard, time_ms)| !has_log(**shard, **time_ms));
    let (shard, &time_ms) = absent.max_by_key(|it| it.1)?;
    extent.push(format!(
        "Warning: shard {shard} had slots until {}, but its log is missing.\nIts last writes, \
         including any flush, are neither listed nor undone",
        format_time(time_ms)
    ));
    Some(time_ms)
}

/// Reads the primary's log, and that of a member with more history. Returns the earliest time.
fn read_shard(
    primary: &Target,
    members: &[Target],
    search: &mut Search,
) -> Result<Option<u64>, String> {
    let mut client = LogClient::connect(primary).map_err(|e| e.to_string())?;
    let mut info = client.info().map_err(|e| e.to_string())?;
    let mut older_ms = None;
    if let Some((member, older)) = log_client::older_member(&info, members) {
        older_ms = read_node(member, &older, search)?;
        info.oldest_snapshot = older.oldest_snapshot;
    }
    let first_ms = read_node(client, &info, search)?;
    Ok(first_ms.into_iter().chain(older_ms).min())
}

/// Reads up to the last entry in `info`. Returns the first record's time.
fn read_node(
    mut client: LogClient,
    info: &LogInfo,
    search: &mut Search,
) -> Result<Option<u64>, String> {
    let (mut start, mut cursor, mut first_ms, mut retries) = (Start::First, None, None, 0);
    loop {
        let batch = match client.read(Read::new(start)) {
            Ok(batch) => batch,
            Err(LogError::Feed(error @ (FeedError::TooOld(_) | FeedError::TryAgain(_))))
                if retries < RETRIES_MAX =>
            {
                if let FeedError::TooOld(_) = error {
                    (start, cursor, first_ms) = (Start::First, None, None);
                }
                retries += 1;
                std::thread::sleep(RETRY_PAUSE);
                continue;
            }
            Err(error) => return Err(error.to_string()),
        };
        let cursor = cursor.get_or_insert_with(|| {
            Cursor::new(info.last.shard, &batch.slots, info.oldest_snapshot)
        });
        for record in &batch.with_clock_times().records {
            first_ms = first_ms.or(record.time_ms);
            search.add(cursor, record)?;
        }
        if !batch.has_more || batch.next.index >= info.last.index {
            return Ok(first_ms);
        }
        start = Start::At(batch.next);
    }
}
