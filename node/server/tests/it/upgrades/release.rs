//! Runs the programs of this release and of the previous one.
//!
//! `HOLDFAST_PREVIOUS` names the previous release's `holdfast-server`, as `.ci/rollback` sets it.
//! Without it, the current program imitates `dcdc155c`.

use crate::harness::cluster::{TIME_LIMIT, server_program};
use crate::harness::{Cluster, NodeRef};
use crate::tools;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Release {
    /// A release whose upgrade must be finalized. A later previous release imitates it.
    Level9,
    Previous,
    Current,
}

fn previous_program() -> Option<PathBuf> {
    std::env::var_os("HOLDFAST_PREVIOUS").map(PathBuf::from)
}

/// Returns whether `HOLDFAST_PREVIOUS` names a release before 1.0.
pub fn has_level_9() -> bool {
    static VERSION: LazyLock<String> =
        LazyLock::new(|| tools::run(&mut Release::Previous.command("--version"), TIME_LIMIT).1);
    VERSION.contains("0.1.0")
}

/// Returns whether `HOLDFAST_PREVIOUS` names release 1.0.
pub fn has_level_10() -> bool {
    previous_program().is_some() && !has_level_9()
}

fn node_file(cluster: &Cluster, node: NodeRef, extension: &str) -> PathBuf {
    cluster.node_dir(node).with_extension(extension)
}

impl Release {
    fn command(self, args: &str) -> Command {
        let previous = previous_program().filter(|_| self != Release::Current);
        let mut command = Command::new(previous.unwrap_or_else(server_program));
        command.env_clear().args(args.split_whitespace());
        command
    }

    /// Runs a subcommand, which must succeed.
    #[track_caller]
    pub fn run(self, args: &str) {
        let (success, output) = tools::run(&mut self.command(args), TIME_LIMIT * 2);
        assert!(success, "{self:?}: {args}: {output}");
    }

    /// Starts the program with `args` as the process of `node`.
    pub fn spawn_with(self, cluster: &mut Cluster, node: NodeRef, args: &str) {
        let path = node_file(cluster, node, "log");
        let log = || File::options().create(true).append(true).open(&path);
        let mut command = self.command(args);
        command.stdin(Stdio::null());
        command.stdout(log().unwrap()).stderr(log().unwrap());
        cluster.spawn_by(node, command);
    }

    /// Like [`Cluster::spawn`], but keeps the configuration file, which may have been rewritten.
    pub fn spawn(self, cluster: &mut Cluster, node: NodeRef) {
        let config = node_file(cluster, node, "conf");
        if !config.exists() {
            // This writes the file.
            cluster.command(node);
        }
        fs::create_dir_all(cluster.node_dir(node)).unwrap();
        let imitation = match self {
            _ if has_level_9() => "",
            Release::Previous if has_level_10() => "",
            Release::Level9 | Release::Previous => "--debug-format-level 9",
            Release::Current => "--debug-format-level 0",
        };
        self.spawn_with(cluster, node, &format!("{} {imitation}", config.display()));
    }

    /// Starts `nodes` together, and waits until they answer.
    pub fn start(self, cluster: &mut Cluster, nodes: &[NodeRef]) {
        nodes.iter().for_each(|it| self.spawn(cluster, *it));
        nodes.iter().for_each(|it| cluster.wait_answers(*it));
    }

    pub fn restart(self, cluster: &mut Cluster, node: NodeRef) {
        println!("restarting {} as {self:?}", cluster.port(node));
        assert!(cluster.stop(node).success());
        self.start(cluster, &[node]);
    }
}
