//! Tests the server's log output.

use std::io::{Read, Write};
use std::net::TcpStream;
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
