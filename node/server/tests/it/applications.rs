//! Runs unmodified job queues and their workers against a durable server whose primary is killed
//! repeatedly. `tests/clients/applications.py` starts them and checks the results.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::clients::{python_with, script};
use crate::exactly_once::LONG_TIMEOUT;
use crate::harness::cluster::{TIME_LIMIT, free_port};
use crate::harness::{Cluster, NodeRef};
use crate::proxy::Proxy;
use crate::tools;

/// With `option redis-check`, a node counts as up while it responds to `PING`.
const HAPROXY: &str = "defaults
  mode tcp
  timeout connect 30s
  timeout check 30s
  timeout client 1m
  timeout server 1m
listen server
  option redis-check
  option redispatch
  default-server check on-marked-down shutdown-sessions
";

/// A child process, terminated on drop.
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        // Use SIGTERM, because SIGKILL would orphan its children.
        if let Ok(None) = self.0.try_wait() {
            let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
            let _ = self.0.wait();
        }
    }
}

fn haproxy(cluster: &Cluster, nodes: &[NodeRef], port: u16) -> Process {
    let file = cluster.dir().join("haproxy.cfg");
    let servers = nodes.iter().map(|node| {
        let port = cluster.port(*node);
        format!("  server m{port} 127.0.0.1:{port}\n")
    });
    let bind = format!("  bind 127.0.0.1:{port}\n");
    let config = [HAPROXY.to_owned(), bind].into_iter().chain(servers);
    std::fs::write(&file, config.collect::<String>()).expect("a configuration file");
    let mut command = Command::new("haproxy");
    command.arg("-q").arg("-f").arg(file).stdin(Stdio::null());
    Process(command.spawn().expect("haproxy starts"))
}

/// The running applications, each named by library and connection method, such as
/// `celery:sentinel`.
struct Applications {
    process: Process,
    said: BufReader<ChildStdout>,
}

impl Applications {
    fn start(python: &Path, dir: &Path, ways: &[(&str, String)], names: &[&str]) -> Applications {
        let mut command = Command::new(python);
        command.arg(script("applications.py"));
        command.arg("--tools").arg(tools::tools_dir());
        command.arg("--dir").arg(dir.join("applications"));
        command.arg("--nodes").arg(dir);
        for (way, ports) in ways {
            command.arg("--way").arg(format!("{way}={ports}"));
        }
        command.args(names);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Process(command.spawn().expect("python starts"));
        let said = BufReader::new(process.0.stdout.take().expect("a pipe"));
        let mut applications = Applications { process, said };
        applications.wait_for("READY");
        applications
    }

    #[track_caller]
    fn wait_for(&mut self, word: &str) {
        let mut line = String::new();
        self.said.read_line(&mut line).expect("a line");
        assert_eq!(line.trim(), word);
    }

    /// Sends a command to `applications.py` and waits for its result.
    #[track_caller]
    fn run(&mut self, command: &str) {
        let input = self.process.0.stdin.as_mut().expect("a pipe");
        writeln!(input, "{command}").expect("it reads");
        self.wait_for("OK");
    }

    /// Waits until all jobs are done. Panics if a job was lost or a worker exited, except as
    /// allowed by `docs/compatibility.md`.
    fn finish(mut self) {
        drop(self.process.0.stdin.take());
        let report = std::io::read_to_string(&mut self.said).expect("a report");
        let status = self.process.0.wait().expect("waitpid");
        assert!(status.success(), "{report}");
        println!("{report}");
    }
}

/// Hard-links a stopped node's files, to preserve its log from compaction for diagnosing lost jobs.
fn keep_log(node: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a folder");
    for entry in std::fs::read_dir(node).expect("the node's folder") {
        let from = entry.expect("a file").path();
        let to = to.join(from.file_name().expect("a name"));
        match from.is_dir() {
            true => keep_log(&from, &to),
            false => std::fs::hard_link(from, to).expect("a second name"),
        }
    }
}

/// Kills the primary while jobs are being enqueued. With `holds_job`, each worker is in the middle
/// of a job at every kill and finishes it during the failover. Otherwise the timing is arbitrary.
fn through_kills(python: &Path, names: &[&str], kills: usize, holds_job: bool) {
    let mut cluster = Cluster::new()
        .common("sentinel-port {sentinel-port}")
        .common(LONG_TIMEOUT)
        .common("databases 32");
    let nodes = cluster.add_durable_server();
    let [data, _, witness] = nodes.map(|node| cluster.port(node).to_string());
    let proxy = free_port();
    let uses_proxy = names.iter().any(|name| name.ends_with(":haproxy"));
    let _proxy = uses_proxy.then(|| haproxy(&cluster, &nodes, proxy));
    let ways = [
        ("node", data),
        ("witness", witness),
        ("haproxy", proxy.to_string()),
        (
            "sentinel",
            nodes
                .map(|n| cluster.sentinel_port(n).to_string())
                .join(","),
        ),
    ];
    let mut applications = Applications::start(python, cluster.dir(), &ways, names);
    for kill in 0..kills {
        let primary = cluster.primary();
        if holds_job {
            applications.run("hold");
        } else {
            std::thread::sleep(Duration::from_secs(1));
        }
        cluster.kill(primary);
        if holds_job {
            applications.run("release");
        }
        let kept = cluster.dir().join("killed").join(kill.to_string());
        keep_log(cluster.node_dir(primary), &kept);
        cluster.primary();
        std::thread::sleep(Duration::from_millis(500));
        cluster.start(primary);
        cluster.wait_complete(3);
        cluster.wait_settled([nodes[0], nodes[1]], nodes[2]);
        if holds_job || kill + 1 == kills {
            applications.run("progress");
        }
    }
    applications.finish();
}

/// Runs one application through two kills. `module` is the Python or Node.js library that it needs.
fn run_application(name: &str, module: &str) {
    let has_proxy = !name.ends_with(":haproxy") || tools::find("haproxy").is_some();
    let has_module = module != "bullmq" || tools::tools_dir().join("node_modules/bullmq").is_dir();
    let python = match module {
        "bullmq" => python_with("sys"),
        module => python_with(module),
    };
    match python {
        Ok(python) if has_proxy && has_module => through_kills(&python, &[name], 2, true),
        Ok(_) => tools::skipped(name, "haproxy or the library is missing (see .ci/tools)"),
        Err(why) => tools::skipped(name, &why),
    }
}

#[test]
fn celery_finds_the_primary_by_sentinels() {
    run_application("celery:sentinel", "celery");
}

#[test]
fn rq_is_behind_a_load_balancer() {
    run_application("rq:haproxy", "rq");
}

#[test]
fn bullmq_has_one_address() {
    run_application("bullmq:witness", "bullmq");
}

/// Without retry settings, no library refuses, loses or repeats a job, and no worker exits.
#[test]
fn job_queues_behind_a_proxy_do_not_notice_fifty_kills() {
    let has_all = ["node_modules/bullmq", "arq"].map(|it| tools::tools_dir().join(it).is_dir());
    let python = match python_with("celery, rq, dramatiq, huey") {
        Ok(python) if has_all == [true; 2] => python,
        _ => return tools::skipped("job queues", "a library is missing (see .ci/tools)"),
    };
    let mut cluster = Cluster::in_dir(&std::env::temp_dir()).common(LONG_TIMEOUT);
    let nodes = cluster.add_durable_server();
    let proxy = Proxy::start(&cluster, nodes[0], "");
    let names = [
        "celery:proxy",
        "rq:proxy",
        "arq:proxy",
        "dramatiq:proxy",
        "huey:proxy",
        "bullmq:proxy",
    ];
    let ways = [("proxy", proxy.port.to_string())];
    let mut applications = Applications::start(&python, cluster.dir(), &ways, &names);
    for kill in 1..=50 {
        let primary = cluster.primary();
        let others: Vec<NodeRef> = nodes.into_iter().filter(|it| *it != primary).collect();
        let victim = if kill % 10 == 0 {
            others[kill / 10 % 2]
        } else {
            primary
        };
        if kill % 2 == 1 {
            // Delay commits, so that the primary dies with writes that it has replicated but not
            // acknowledged.
            others.iter().for_each(|it| cluster.pause(*it, true));
            std::thread::sleep(Duration::from_millis(100));
        }
        cluster.kill(victim);
        others
            .iter()
            .filter(|it| **it != victim)
            .for_each(|it| cluster.pause(*it, false));
        cluster.primary();
        cluster.start(victim);
        cluster.wait_complete(3);
        if kill % 5 == 0 {
            applications.run("progress");
        }
    }
    applications.finish();
}

/// Kills the primary while a script of `tests/clients/apps` uses a proxy. The script prints a line
/// after each round of its work, ends with its input, and fails on any error or wrong count.
fn through_proxy(interpreter: &str, probe: [&str; 2], file: &str, packages: &str) {
    let loads = |it: &PathBuf| tools::run(Command::new(it).args(probe), TIME_LIMIT).0;
    let Some(interpreter) = tools::find(interpreter).filter(loads) else {
        return tools::skipped(file, &format!("{packages} are missing (see .ci/tools)"));
    };
    let mut cluster = Cluster::new().common(LONG_TIMEOUT);
    let [seed, ..] = cluster.add_durable_server();
    let proxy = Proxy::start(&cluster, seed, "--failover-timeout 600");
    let mut command = Command::new(interpreter);
    command.arg(script(file)).arg(proxy.port.to_string());
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut process = Process(command.spawn().expect("the interpreter starts"));
    let said = BufReader::new(process.0.stdout.take().expect("a pipe"));
    let rounds = Arc::new(AtomicUsize::new(0));
    let counted = rounds.clone();
    let reader = std::thread::spawn(move || {
        for _ in said.lines().map_while(Result::ok) {
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    let advance = |cluster: &mut Cluster| {
        let goal = rounds.load(Ordering::Relaxed) + 10;
        cluster.wait(file, |_| {
            assert!(!reader.is_finished(), "{file} has ended");
            rounds.load(Ordering::Relaxed) >= goal
        });
    };
    advance(&mut cluster);
    let primary = cluster.primary();
    cluster.kill(primary);
    advance(&mut cluster);
    drop(process.0.stdin.take());
    cluster.wait("the end", |_| reader.is_finished());
    assert!(process.0.wait().expect("waitpid").success());
}

#[test]
fn php_sessions_behind_a_proxy_do_not_notice_a_kill() {
    let probe = ["--ri", "redis"];
    through_proxy("php", probe, "apps/sessions.php", "php-cli and php-redis");
}

#[test]
fn sidekiq_behind_a_proxy_does_not_notice_a_kill() {
    let probe = ["-e", "require 'sidekiq'"];
    through_proxy(
        "ruby",
        probe,
        "apps/sidekiq_app.rb",
        "ruby and ruby-sidekiq",
    );
}

/// Every library must keep working through twenty kills, over every connection method. A job may be
/// lost only if a worker loses its connection while fetching it.
#[test]
#[ignore = "takes five minutes"]
fn all_applications_through_twenty_kills() {
    let python = python_with("celery, rq, dramatiq, huey, django").expect("see .ci/tools");
    let libraries = [
        "celery", "rq", "arq", "dramatiq", "huey", "bullmq", "django",
    ];
    let names: Vec<String> = ["node", "witness", "haproxy", "sentinel"]
        .iter()
        .flat_map(|way| libraries.map(|library| format!("{library}:{way}")))
        .filter(|name| name != "django:sentinel")
        .collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    through_kills(&python, &names, 20, false);
}
