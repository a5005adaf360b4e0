//! Handles the executor's messages to the control thread: commands, configuration changes and
//! replication requests.

use super::Control;
use crate::cluster::AsyncShard;
use crate::durable::feed::{serve_command, serve_read};
use crate::migration::Migrations;
use crate::migration::held::{self, HeldContext};
use crate::migration::jobs::Migration;
use crate::peers::directory::Directory;
use crate::reply::{encode, error, is_command, refuse, reply};
use crate::requests::{forget, leave};
use crate::{migration, proxy, replica_link};
use bytes::Bytes;
use holdfast_executor::mailbox::{ClientInfo, DeferredToken, ToControl};
use holdfast_raft_log::spawn;
use std::sync::Arc;

impl Control {
    pub(super) fn on_message(&mut self, message: ToControl) {
        let executor = self.env.executor.clone();
        let shard = || self.shards.member.as_ref().map(|it| it.shard.clone());
        match (message, &mut self.host) {
            (
                ToControl::Command {
                    token,
                    argv,
                    client,
                },
                _,
            ) => self.on_command(token, argv, client),
            (ToControl::Together(all), _) => all.into_iter().for_each(|it| self.on_message(it)),
            (ToControl::Config(changed), _) => {
                for (name, value) in &changed {
                    // The executor has already validated the value.
                    let _ = self.env.config.force(name, value);
                }
                self.on_config();
            }
            (ToControl::Follow(link), _) => {
                if let Some(before) = self.following.take() {
                    before.abort();
                }
                let (tls, files) = (
                    self.env.settings.credentials.tls.clone(),
                    self.files.clone(),
                );
                let follow = |link| replica_link::follow(executor, tls, files, link);
                self.following = link.map(|link| spawn(follow(link)));
                if self.shards.member.is_some() {
                    // Refresh the shard's state, since `CLUSTER FAILOVER` checks whether the shard
                    // follows a primary.
                    self.shards.committed.ask();
                }
            }
            (ToControl::Logins(logins), _) => {
                if let Some(links) = self.env.links() {
                    links.on_logins(logins);
                }
            }
            (ToControl::HandOver, _) => self
                .handover
                .begin_shutdown(self.shards.own_group().cloned(), self.env.settings.cluster),
            (ToControl::Report(to), _) => self.reporter().report(to),
            (ToControl::Log(token, request, pools, is_mirror), _) => {
                spawn(serve_command(
                    executor,
                    shard(),
                    pools,
                    token,
                    *request,
                    is_mirror,
                ));
            }
            (ToControl::Standby(token, (address, is_tls)), _) => {
                let tls = self.env.settings.credentials.tls.clone();
                spawn(async move {
                    let result = crate::standby::probe(&tls, &address, is_tls).await;
                    reply(&executor, token, encode(result.map_err(error)));
                });
            }
            (ToControl::ReadLog(read), _) => {
                spawn(serve_read(executor, shard(), *read));
            }
            (
                ToControl::Publish {
                    channel,
                    message,
                    sharded,
                    except,
                    ..
                },
                Some(host),
            ) => {
                let bus = &mut host.node.bus;
                bus.publish_except(&except, sharded, &channel, &message);
            }
            (ToControl::ResetStats, Some(host)) => host.node.bus.reset_stats(),
            (ToControl::OfPrimary(argv), Some(host)) => host.on_command_of_primary(&argv),
            (
                ToControl::OpenSlots {
                    migrating,
                    importing,
                },
                Some(host),
            ) => host.on_open_slots_of_primary(&migrating, &importing),
            // The loop itself handles a shutdown, and the remaining messages need a bus.
            (ToControl::Shutdown, _) | (_, None) => {}
        }
    }

    fn on_command(&mut self, token: DeferredToken, argv: Vec<Bytes>, client: ClientInfo) {
        if let Some(request) = forget::asked(&argv) {
            return self.request_handler().on_forget_request(token, request);
        }
        if let Some(shard) = leave::asked(&argv) {
            return self.request_handler().leave_shard(token, shard);
        }
        let is = |words| is_command(&argv, words);
        match &argv[..] {
            [_, _, host, port] if is(&["holdfast", "tlscheck"]) => {
                self.check_tls(token, host, port)
            }
            [_, _] if is(&["holdfast", "nodes"]) => {
                let bus = self.host.as_ref().map(|host| &host.node.bus);
                proxy::list_nodes(&self.env.executor, bus, token);
            }
            [_, _] if is(&["holdfast", "finalize"]) => self.upgrade.request(token),
            [_, _] if is(&["holdfast", "resync"]) => {
                self.handover.on_resync(self.shards.member.as_ref(), token);
            }
            _ if is(&["migrate"]) => self.start_migrate(token, argv, client.db),
            _ if is(&["failover"]) => self
                .handover
                .on_failover(self.shards.own_group().cloned(), token),
            _ => self.on_cluster_command(token, argv, client),
        }
    }

    /// Executes `HOLDFAST TLSCHECK` in the background.
    fn check_tls(&self, token: DeferredToken, host: &[u8], port: &[u8]) {
        let Ok(port) = String::from_utf8_lossy(port).parse() else {
            return reply(&self.env.executor, token, b"-ERR Invalid port\r\n".to_vec());
        };
        let host = String::from_utf8_lossy(host).into_owned();
        let (executor, tls) = (
            self.env.executor.clone(),
            self.env.settings.credentials.tls.clone(),
        );
        spawn(async move {
            let text = match tls.check(&host, port).await {
                Ok(()) => "+OK\r\n".into(),
                Err(error) => format!("-ERR {error}\r\n"),
            };
            reply(&executor, token, text.into_bytes());
        });
    }

    /// Runs `MIGRATE` in a task, which sends the reply.
    fn start_migrate(&mut self, token: DeferredToken, argv: Vec<Bytes>, db: u16) {
        let executor = self.env.executor.clone();
        let sockets = self.sockets.clone();
        let asking = self.env.settings.cluster;
        let targets = self.request_handler().targets_of_command(&argv);
        spawn(async move {
            if let Some(targets) = targets
                && let Err(why) = targets.check().await
            {
                return refuse(&executor, token, &why);
            }
            migration::command::run(executor, sockets, token, argv, db, asking).await;
        });
    }

    /// Dispatches a cluster command to the component that handles it.
    fn on_cluster_command(&mut self, token: DeferredToken, argv: Vec<Bytes>, client: ClientInfo) {
        // Refresh the member list before the command runs. A client that was just told that a node
        // has joined expects to see that node listed.
        self.show_members();
        let mut targets = None;
        if Migration::is_ours(&argv) {
            if let Err(why) = self.request_handler().check_establish(&argv) {
                return refuse(&self.env.executor, token, &why);
            }
            targets = self.request_handler().targets_of_command(&argv);
        }
        let Some(host) = &mut self.host else {
            let why = "This instance has cluster support disabled";
            return refuse(&self.env.executor, token, why);
        };
        let Migrations {
            durable,
            plain,
            directory,
            ..
        } = &self.migrations;
        match self.env.settings.quorum {
            _ if Migration::is_ours(&argv) => match (durable, plain) {
                (Some(migration), _) => {
                    directory.set(Directory::of(&host.node.bus, host.node.now()));
                    let Some(targets) = targets else {
                        return migration.command(token, argv, client.proto);
                    };
                    let (migration, executor) = (migration.clone(), self.env.executor.clone());
                    spawn(async move {
                        match targets.check().await {
                            Ok(()) => migration.command(token, argv, client.proto),
                            Err(why) => refuse(&executor, token, &why),
                        }
                    });
                }
                (None, Some(plain)) => {
                    let directory = Directory::of(&host.node.bus, host.node.now());
                    plain.command(token, argv, client.proto, directory);
                }
                (None, None) => refuse(&self.env.executor, token, "A witness holds no slots"),
            },
            true if held::is_ours(&argv) && !self.env.settings.witness => {
                let now = host.node.now();
                let bus = &mut host.node.bus;
                let taken = match held::takes_slots(&argv) {
                    true => bus.draw_slot_epoch(),
                    false => 0,
                };
                let cx = HeldContext {
                    executor: self.env.executor.clone(),
                    waiters: self.shards.news.waiters.clone(),
                    directory: Arc::new(Directory::of(bus, now)),
                    others: bus.other_nodes(now),
                    awaited: bus.awaited(now),
                    disk: self.env.disk.clone(),
                    dir: self.env.config.dir(),
                    taken,
                };
                let executor = self.env.executor.clone();
                spawn(async move {
                    let bytes = held::run(cx, argv, client.proto).await;
                    reply(&executor, token, bytes);
                });
            }
            true => host.on_command(token, argv, client, &mut self.shards),
            false => {
                if let Some(plain) = plain
                    && is_command(&argv, &["debug", "slotmigration"])
                {
                    let directory = Directory::of(&host.node.bus, host.node.now());
                    plain.command(token, argv, client.proto, directory);
                } else {
                    host.on_command(token, argv, client, &mut AsyncShard);
                }
            }
        }
    }

    /// Propagates a configuration change to the features.
    fn on_config(&mut self) {
        let config = &self.env.config;
        if let Some(forming) = &mut self.forming {
            forming.on_list(config.get("durable-nodes"));
        }
        self.shards.tune_groups(config);
        let Some(host) = &mut self.host else { return };
        host.on_config(config);
        if let Some(links) = self.env.links() {
            links.on_config(config);
        }
        if let Some(forwarding) = &self.forwarding {
            forwarding.on_config(config);
        }
        let timeout_ms = host.node.bus.config().node_timeout_ms;
        self.watchdog.limit.set(timeout_ms);
        self.env.settings.on_config(config);
        self.migrations.configure(&self.env.settings);
        if let Some(shared) = &self.standby_credentials {
            let new = &self.env.settings.credentials;
            shared.send_if_modified(|it| std::mem::replace(it, new.clone()) != *new);
        }
    }
}
