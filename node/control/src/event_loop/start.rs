//! Creates the parts of [`Control`], and starts them in dependency order.

use super::{Control, Parts};
use crate::bus::NodeLinks;
use crate::bus::guard::{Guard, GuardParts};
use crate::cluster::ClusterHost;
use crate::error::ControlError;
use crate::forming::Forming;
use crate::forwarding::{Addresses, Forwarding};
use crate::leadership::handover::Handover;
use crate::leadership::watchdog::Watchdog;
use crate::leadership::zone::ZonePreference;
use crate::membership::Shards;
use crate::membership::member::Context;
use crate::migration::Migrations;
use crate::migration::sockets::Sockets;
use crate::report::Reports;
use crate::requests::Requests;
use crate::sentinel::Sentinel;
use crate::settings::{Env, Settings};
use crate::shared_settings::Replicator;
use crate::startup::{self, PendingMember};
use crate::upgrade::Upgrade;
use holdfast_executor::config::Config;
use holdfast_executor::requests::ShareFinalized;
use holdfast_ids::NodeId;
use holdfast_raft_log::RaftServer;
use holdfast_shard::finalized::Finalized;
use std::io;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Capacity of the control loop's queues for group events and task completions.
const EVENTS_MAX: usize = 256;

/// Creates the Raft server. Connections from shard members arrive on the bus port.
#[cfg(not(madsim))]
fn raft_server(_config: &Config, links: NodeLinks) -> RaftServer {
    RaftServer::new(Arc::new(links))
}

/// Creates the Raft server, which has its own port in the simulator.
#[cfg(madsim)]
fn raft_server(config: &Config, links: NodeLinks) -> RaftServer {
    let ip = config.get("bind").parse();
    let ip = ip.unwrap_or(std::net::IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED));
    let port = config.cluster_port() + crate::bus::node_links::SIMULATED_OFFSET;
    RaftServer::simulated((ip, port).into(), Arc::new(links))
}

impl Control {
    /// Starts everything but the group of a data node, which is left to [`Control::load`].
    pub(super) async fn start(
        parts: Parts,
    ) -> Result<(Control, Option<PendingMember>), ControlError> {
        let mut settings = Settings::of(&parts.config).map_err(ControlError::Config)?;
        settings.credentials.tls = parts.tls.clone();
        let (events, receiver) = mpsc::channel(EVENTS_MAX);
        let limit_ms = u64::try_from(parts.config.int("cluster-node-timeout")).unwrap_or(0);
        let is_watched = settings.has_bus && !settings.witness;
        let env = Env {
            finalized: Finalized::new(!settings.quorum),
            config: parts.config,
            settings,
            executor: parts.executor,
            disk: parts.disk,
        };
        let mut control = Control {
            host: None,
            shards: Shards::new(&env, receiver),
            requests: Requests::new(EVENTS_MAX),
            migrations: Migrations::default(),
            sockets: Arc::new(Sockets::new(parts.tls.clone())),
            handover: Handover::new(env.executor.clone()),
            zone: ZonePreference::default(),
            watchdog: Watchdog::start(&env.executor, limit_ms, is_watched),
            forming: None,
            forwarding: None,
            sentinel: None,
            replicator: None,
            settings_catch_up: None,
            standby_credentials: None,
            upgrade: Upgrade::new(),
            reports: Reports::new(parts.files.clone()),
            #[cfg(not(madsim))]
            link_checks: None,
            following: None,
            files: parts.files,
            env,
        };
        let Env {
            config,
            settings,
            executor,
            disk,
            finalized,
        } = &control.env;
        let files = startup::read_files(disk, settings).await?;
        let name = if settings.has_bus {
            let (id, tls) = (files.named.filter(|_| settings.quorum), parts.tls.clone());
            let host = ClusterHost::start(config, disk.clone(), executor.clone(), id, tls).await?;
            if settings.quorum {
                let last_known = host.last_known();
                executor.send(last_known).await?;
            }
            control.host.insert(host).node.bus.my_id()
        } else {
            files.named.unwrap_or_else(|| NodeId(rand::random()))
        };
        if settings.quorum {
            let is_empty = files.named.is_none();
            control.upgrade.restore(&control.env, is_empty).await?;
            let shared = ShareFinalized(finalized.clone());
            executor.begin_now(shared).await.map(drop)?;
        } else {
            if let Some(host) = &control.host {
                control.migrations.start_plain(&control.env, host);
            }
            if !settings.cluster {
                return Ok((control, None));
            }
        }
        let links = NodeLinks::new(parts.tls, config);
        let server = raft_server(config, links.clone());
        control.env.settings.credentials.links = Some(links.clone());
        if let Some(host) = &control.host {
            links.on_view(&host.node.bus);
            let (to, taken) = (control.env.executor.clone(), server.clone());
            let nodes = Addresses::Bus(links.clone());
            #[cfg(not(madsim))]
            let forwarding = parts
                .links
                .map(|it| Forwarding::start(to, taken, nodes, it));
            #[cfg(madsim)]
            let forwarding = Some(Forwarding::start(to, taken, nodes));
            control.forwarding = forwarding;
            control.start_services(&server, &links).await?;
        }
        let (env, node) = (&control.env, control.host.as_mut().map(|it| &mut it.node));
        let reports = &control.reports;
        reports.report_starting(env, node.as_deref(), name).await?;
        (parts.on_listening)();
        if !env.settings.quorum {
            // A non-durable node only uses the links for commands that span all shards.
            return Ok((control, None));
        }
        let shards = &mut control.shards;
        let context = Context {
            name,
            executor: env.executor.clone(),
            disk: env.disk.clone(),
            raft_dir: env.settings.raft_dir.clone(),
            server,
            now_ms: parts.now_ms,
            tune: env.settings.tune.clone(),
            events,
            news: shards.news.clone(),
            is_formed: control.forming.as_ref().map(Forming::is_formed),
            finalized: env.finalized.clone(),
        };
        let pending = startup::start_groups(shards, context, &env.settings, node, files).await?;
        Ok((control, pending))
    }

    /// Starts the features of a node that has a bus.
    async fn start_services(
        &mut self,
        server: &RaftServer,
        links: &NodeLinks,
    ) -> Result<(), ControlError> {
        let Env {
            config,
            settings,
            executor,
            disk,
            ..
        } = &self.env;
        if let Some(forwarding) = &self.forwarding {
            forwarding.on_config(config);
        }
        #[cfg(not(madsim))]
        {
            self.link_checks = Some(crate::link_checks::LinkChecks::new(server.clone()));
        }
        if !settings.cluster {
            self.forming = Forming::new(config.get("durable-nodes"));
            if let Some(forming) = &mut self.forming {
                forming.has_rescued_keys = disk.stat(&config.rescue_file()).await?.is_some();
                forming
                    .restore_conflict(disk.clone(), &settings.raft_dir)
                    .await?;
            }
            self.sentinel = Sentinel::start(config, &settings.credentials.tls, executor).await?;
        }
        if settings.quorum {
            self.replicator = Some(Replicator::restore(&self.env, server, links).await?);
            self.sockets.set_links(links.clone());
        }
        Ok(self.serve_cluster_port(server, links).await?)
    }

    /// Starts serving the connections on the cluster port that need authentication.
    async fn serve_cluster_port(
        &mut self,
        server: &RaftServer,
        links: &NodeLinks,
    ) -> io::Result<()> {
        let (env, Some(host)) = (&self.env, &mut self.host) else {
            return Ok(());
        };
        // Plain nodes behave like Valkey, and simulated connections are not authenticated.
        if env.settings.quorum && !cfg!(madsim) {
            let parts = GuardParts {
                links: links.clone(),
                server: server.clone(),
                executor: env.executor.clone(),
                finalized: env.finalized.clone(),
            };
            let (disk, dir) = (env.disk.clone(), env.settings.raft_dir.clone());
            let guard = Guard::start(parts, &host.node.bus, disk, dir).await?;
            links.set_guard(guard.clone());
            if let Some(sentinel) = &self.sentinel {
                sentinel.set_guard(guard);
            }
        }
        host.node.serve_nodes(server.clone(), links.guard());
        Ok(())
    }
}
