//! Tests the server's log output.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Cluster, NodeRef};

fn signal(cluster: &Cluster, node: NodeRef, signal: Signal) {
    let pid = i32::try_from(cluster.pid(node)).ok();
    let pid = pid.and_then(Pid::from_raw).expect("a process");
    kill_process(pid, signal).expect("a signal");
}

/// The log must name the signal that killed the process, because it may be the only evidence of a
/// crash that an operator gets.
#[test]
fn the_log_names_the_signal_that_has_ended_the_process() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["log-format json"]);
    for fatal in [Signal::ABORT, Signal::SEGV, Signal::BUS] {
        cluster.start(node);
        signal(&cluster, node, fatal);
        let mut status = None;
        cluster.wait("the process to end", |cluster| {
            status = cluster.ended(node);
            status.is_some()
        });
        let number = fatal.as_raw();
        assert_eq!(status.and_then(|status| status.signal()), Some(number));
        let log = cluster.log(node);
        let line = format!("crashed by signal: {number}, si_code: 0\"}}\n");
        assert!(log.contains(&line), "{log}");
        cluster.kill(node);
    }
}

/// The server must survive SIGALRM, which terminates a process by default. Valkey uses the signal
/// to print stack traces.
#[test]
fn server_survives_sigalrm() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&[]);
    cluster.start(node);
    signal(&cluster, node, Signal::ALARM);
    cluster.wait("a line in the log", |cluster| {
        cluster.log(node).contains("Received SIGALRM")
    });
    assert_eq!(cluster.client(node).ask("PING"), "PONG");
}

#[test]
fn log_redacts_client_data_if_configured() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["loglevel verbose"]);
    cluster.start(node);
    let mut client = cluster.client(node);
    for (hides, shown) in [("yes", "*redacted*"), ("no", "*2..$3..GET..$secret..")] {
        client.ok(&format!("CONFIG SET hide-user-data-from-log {hides}"));
        let mut stream = TcpStream::connect(("127.0.0.1", cluster.port(node))).expect("connected");
        let sent = stream.write_all(b"*2\r\n$3\r\nGET\r\n$secret\r\n");
        sent.expect("sent");
        let mut reply = String::new();
        stream.read_to_string(&mut reply).expect("an error");
        assert_eq!(reply, "-ERR Protocol error: invalid bulk length\r\n");
        let log = cluster.log(node);
        assert!(log.contains(&format!("Query buffer: {shown}\n")), "{log}");
        assert_eq!(log.contains("secret"), hides == "no", "{log}");
    }
}

/// A pipe can be enlarged for the last lines. A socket cannot, so the exit has to give up.
#[test]
fn a_stalled_reader_costs_log_lines_but_blocks_neither_commands_nor_the_exit() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["enable-debug-command yes"]);
    let mut run = |log: OwnedFd, last: &str| {
        let mut command = cluster.command(node);
        command.stdout(log.try_clone().unwrap()).stderr(log);
        cluster.spawn_by(node, command);
        cluster.wait_answers(node);
        let mut client = cluster.client(node);
        (0..100).for_each(|_| client.ok(&format!("DEBUG LOG {}", "x".repeat(20_000))));
        assert_ne!(client.info("stats", "dropped_log_lines").unwrap(), "0");
        assert!(client.try_run(last).is_err());
        cluster.wait_end(node)
    };
    for (last, line) in [
        ("SHUTDOWN NOSAVE", "bye bye"),
        ("DEBUG SEGFAULT", "crashed by signal"),
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        run(writer.into(), last);
        let log = std::io::read_to_string(reader).unwrap();
        assert!(log.contains("# Dropped ") && log.lines().last().unwrap().contains(line));
    }
    let (_reader, writer) = std::os::unix::net::UnixStream::pair().unwrap();
    assert!(run(writer.into(), "SHUTDOWN NOSAVE").success());
}
