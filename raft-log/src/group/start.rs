//! Group startup: opens the group's files and starts the Raft node.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use tokio::sync::{Notify, mpsc, oneshot};

use super::contact::LeaderContact;
use super::handle::Tuning;
use super::leases::Leases;
use super::lineages::Ended;
use super::votes::{Candidacy, LaggingPeers};
use super::witness_compaction::Compaction;
use super::{Core, Group, Raft, SharedState, rand_u64};
use crate::app::DynApp;
use crate::clock::{Clock, promised_now};
use crate::disk::Disk;
use crate::drive;
use crate::error::StartError;
use crate::greet::Introductions;
use crate::incarnations::{self, Incarnations, Mark};
use crate::log::{Limits, LogStore, Owner};
use crate::members::{Changes, MemberRecords};
use crate::net::{Context, Factory, Kept, Needed};
use crate::promises::Promises;
use crate::raft::LeaderId;
use crate::rebuild::{self, Excluded};
use crate::repair::{self, Damage, Repair};
use crate::rt;
use crate::scrub;
use crate::secret::{self, Secret, SecretCell, Secrets};
use crate::server::RaftServer;
use crate::sm::{Applied, StateMachine};
use crate::snapshots::Snapshots;
use crate::types::{GroupConfig, Leadership, Role};
use crate::watch;

/// Capacity of the queue of commits waiting for the `App`.
const APPLY_QUEUE: u64 = 1 << 20;

fn config(config: &GroupConfig) -> Result<Config, StartError> {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    if config.lease_margin * 2 > config.election_max {
        return Err(StartError::Config(
            "the lease margin is over half the election timeout".into(),
        ));
    }
    let raft = Config {
        cluster_name: config.shard.to_string(),
        heartbeat_interval: ms(config.heartbeat),
        election_timeout_min: ms(config.election_min),
        election_timeout_max: ms(config.election_max),
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        // Elections are enabled later, once this node may stand. They are never enabled on a
        // witness.
        enable_elect: false,
        // `drive` triggers the heartbeats.
        enable_tick: false,
        // The `drive` module detects quorum loss instead, and allows for CPU starvation.
        quorum_loss_probe_interval: None,
        removed_leader_step_down: StepDownPolicy::Never,
        broadcast_submitted_on_append: Some(true),
        snapshot_policy: SnapshotPolicy::Never,
        // `drive` compacts the log, based on its size in bytes.
        max_in_snapshot_log_to_keep: u64::MAX / 2,
        // Do not panic the leader if a follower's log becomes shorter. That happens when a member
        // restarts from a stale copy of its directory, which a separate check detects and stops.
        allow_log_reversion: Some(true),
        max_payload_entries: 4096,
        replication_lag_threshold: 4096,
        install_snapshot_timeout: 600_000,
        // When this queue is full, openraft blocks and neither responds nor votes. The `App` can be
        // busy for minutes while it loads a snapshot.
        state_machine_channel_size: Some(APPLY_QUEUE),
        backoff: Some("20ms 40ms 80ms ...200ms".into()),
        ..Config::default()
    };
    raft.validate()
        .map_err(|e| StartError::Config(e.to_string()))
}

/// Makes the `App` load the state on disk.
async fn load(raft: &Raft) -> Result<(), StartError> {
    let loaded = raft
        .with_state_machine(|machine| Box::pin(async move { machine.load().await }))
        .await;
    let loaded = loaded.map_err(|e| StartError::Raft(e.to_string()))?;
    loaded.map_err(StartError::Disk)
}

/// Loads the state of a group that is already running. Stops the group if that fails or the caller
/// is cancelled, since no handle to it would exist.
async fn load_while_voting(core: &Arc<Core>) -> Result<(), StartError> {
    let (succeed, succeeded) = oneshot::channel();
    let running = core.clone();
    let guard = rt::spawn(async move {
        if succeeded.await.is_err() {
            running.stop().await;
        }
    });
    if let Err(error) = load(&core.raft).await {
        // If the group has failed, that is what interrupted the load.
        let failure = core.log.watch_failed().get();
        drop(succeed);
        let _ = guard.await;
        return Err(failure.map_or(error, StartError::Raft));
    }
    let _ = succeed.send(());
    Ok(())
}

/// Starts openraft. Returns whether the `App` still has to load its state.
///
/// Only a data node whose vote other members may need loads later. In particular, a learner must
/// not be promoted before it has its data.
async fn start_raft(
    config: &GroupConfig,
    raft_config: Arc<Config>,
    context: &Arc<Context>,
    mut machine: StateMachine,
) -> Result<(Raft, bool), StartError> {
    let loads_later = config.role == Role::Data && machine.defer_restore().await?;
    let (factory, log) = (Factory(context.clone()), context.log.clone());
    let raft = Raft::new(config.me, raft_config, factory, log, machine).await;
    let raft = raft.map_err(|e| StartError::Raft(e.to_string()))?;
    if !loads_later && let Err(error) = load(&raft).await {
        // openraft would not stop on its own.
        if let Err(e) = raft.shutdown().await {
            tracing::warn!("raft did not shut down: {e}");
        }
        return Err(error);
    }
    Ok((raft, loads_later))
}

/// Reads the secrets with which the shard's members authenticate each other. `has_history` is
/// `true` if this node already has a log, intact or damaged.
async fn read_secrets(
    disk: &dyn Disk,
    config: &GroupConfig,
    has_history: bool,
    incarnations: &Incarnations,
) -> Result<SecretCell, StartError> {
    let mut known = Secrets::read(disk, &config.dir).await?;
    if known.is_none() && has_history {
        if incarnations.own.count == 1 {
            // The shard was created by a version without secrets, so its secret is derived from the
            // shard id. Persist it, so that a missing secret file can later be recognized as lost.
            let old = Secrets::first(Secret::of_old_shard(config.shard));
            old.write(disk, &config.dir).await?;
            known = Some(old);
        } else {
            tracing::warn!(
                shard = %config.shard,
                "the file with the shard's secret is gone: requesting the secret from the other \
                 members"
            );
        }
    }
    Ok(known.map(SecretCell::from).unwrap_or_default())
}

/// Returns the callback that subtracts each applied proposal from the leader's backlog.
fn backlog_counter(shared: Arc<Mutex<SharedState>>) -> impl Fn(LeaderId, u64, u64) + Send + Sync {
    move |leader: LeaderId, index: u64, len: u64| {
        if let Some(seat) = &SharedState::lock(&shared).seat
            && seat.leader == leader
            && index > seat.id.first_index
        {
            seat.backlog.fetch_sub(len, Ordering::Relaxed);
        }
    }
}

/// Returns the vote term and the end of the log that this node has on disk at startup. If the log
/// is damaged, returns what the node had before the damage.
fn mark_at_start(log: &LogStore, snapshots: &Snapshots, damage: Option<&Damage>) -> Mark {
    let covered = snapshots.current().map_or(0, |stored| stored.index() + 1);
    let started = Mark {
        end: log.durable().end.max(covered),
        ..log.durable()
    };
    started.max(damage.map(Damage::mark).unwrap_or_default())
}

impl Group {
    pub(super) async fn begin(
        config: GroupConfig,
        disk: Arc<dyn Disk>,
        mut app: Box<dyn DynApp>,
        server: &RaftServer,
    ) -> Result<Group, StartError> {
        if server.has(&config.shard) {
            return Err(StartError::InUse {
                dir: config.dir.clone(),
            });
        }
        incarnations::check_directory(&*disk, &config.dir).await?;
        let raft_config = Arc::new(self::config(&config)?);
        let owner = Owner {
            dir: config.dir.clone(),
            shard: config.shard,
            node: config.me,
            role: config.role,
            must_exist: config.must_exist,
        };
        let limits = Limits {
            segment_bytes: config.segment_bytes,
            cache_bytes: config.cache_bytes,
        };
        let opened = repair::open(&disk, &owner, limits).await?;
        let counters = server.scrub_counters();
        // Also count damage that an earlier process found and whose repair is still unfinished.
        if opened.was_salvaged || opened.damage.is_some() && counters.damaged_files() == 0 {
            counters.count_damage();
        }
        scrub::mend_small_files(&*disk, &config.dir, true, counters).await;
        let kept = opened.log.clone();
        let attachments = opened.snapshots.attachments().clone();
        app.use_attachments(attachments.clone());
        let begun = Group::begin_with(config, raft_config, disk, app, server, opened).await;
        if begun.is_err() {
            attachments.close().await;
            // Release the directory lock, so that the caller can retry or remove the directory.
            kept.close().await;
        }
        begun
    }

    /// Continues startup after the log has been opened.
    async fn begin_with(
        config: GroupConfig,
        raft_config: Arc<Config>,
        disk: Arc<dyn Disk>,
        app: Box<dyn DynApp>,
        server: &RaftServer,
        opened: repair::Opened,
    ) -> Result<Group, StartError> {
        let repair::Opened {
            log,
            fresh,
            snapshots,
            damage,
            ..
        } = opened;
        let last_leader = log.last().map(|id| id.leader_id);
        rebuild::settle(&*disk, &config.dir, last_leader).await?;
        let excluded = Excluded::read(&*disk, &config.dir).await?;
        let started = mark_at_start(&log, &snapshots, damage.as_ref());
        let incarnations =
            Incarnations::begin(disk.clone(), &config.dir, rand_u64(), started).await?;
        let promises = Promises::begin(disk.clone(), &config.dir, config.election_max).await?;
        let has_history = log.last().is_some() || damage.is_some();
        let secrets = read_secrets(&*disk, &config, has_history, &incarnations).await?;
        let ended = secret::read_ended(&*disk, &config.dir).await?;
        let applied = Applied::new();
        let clock = Clock::here();
        let context = Arc::new(Context {
            links: server.links(),
            secrets,
            needed: Needed::default(),
            kept: Kept::default(),
            redial: Mutex::default(),
            incarnations,
            metrics: OnceLock::new(),
            shard: config.shard,
            me: config.me,
            disk,
            log: log.clone(),
            election_max: config.election_max,
            witness_delay: config.witness_delay,
            all_data_matched: AtomicU64::new(0),
            awaits_round: AtomicBool::new(false),
            unfollowed: AtomicBool::new(false),
            read_index: crate::net::ReadIndex::default(),
            acks: crate::acks::Acks::default(),
            health: crate::health::Monitor::default(),
            clock,
        });
        let shared: Arc<Mutex<SharedState>> = Arc::default();
        let on_applied = Box::new(backlog_counter(shared.clone()));
        let call_handler = app.call_handler();
        let (key_source, retention_source) = (app.key_source(), app.retention_source());
        let machine = StateMachine::new(
            app,
            config.me,
            config.role,
            applied.clone(),
            snapshots.clone(),
            log.clone(),
            on_applied,
        );
        if let Some(covered) = snapshots.current().and_then(|s| s.meta.last_log_id) {
            log.purge_to_snapshot(covered).await?;
        }
        let (raft, loads_later) = start_raft(&config, raft_config, &context, machine).await?;
        applied.is_restoring.store(loads_later, Ordering::Relaxed);
        // Cannot fail: this is the only place that sets it.
        let _ = context.metrics.set(raft.metrics());
        let (leadership, _) = watch::channel(Leadership::Follower {
            leader: None,
            term: 0,
        });
        let (pump, proposals) = mpsc::unbounded_channel();
        let mute_until = (!fresh).then(|| promised_now() + promises.longest());
        let core = Arc::new(Core {
            raft,
            log,
            applied,
            snapshots,
            key_source,
            call_handler,
            retention_source,
            context,
            leadership,
            shared,
            pump,
            wake: Arc::new(Notify::new()),
            clock,
            leases: Leases::new(&config),
            candidacy: Candidacy::new(&config, mute_until),
            changes: Changes::default(),
            lagging: LaggingPeers::default(),
            compaction: Compaction::default(),
            stopping: AtomicBool::new(false),
            stopped: watch::channel(false).0,
            promises,
            server: server.clone(),
            excluded,
            introductions: Introductions::default(),
            member_clocks: Default::default(),
            records: MemberRecords::default(),
            ended: Mutex::new(Ended::from_disk(ended)),
            level: AtomicU32::new(0),
            tuning: Tuning::new(&config),
            repair: Repair::new(damage),
            removed: watch::channel(false).0,
            contact: LeaderContact::default(),
            complained: Mutex::default(),
            config,
        });
        drive::spawn(&core, proposals);
        server.register(core.clone());
        if loads_later {
            load_while_voting(&core).await?;
            core.applied.is_restoring.store(false, Ordering::Relaxed);
        }
        drive::spawn_after_load(&core);
        Ok(Group::from_core(core))
    }
}
