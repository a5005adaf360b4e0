//! Tests of introspection: statistics, client lists and error messages.

use super::Test;
use crate::connection::ConnId;
use crate::core::routing::Routing;
use crate::mailbox::ToExecutor;
use crate::persistence::rdb::aux_fields::StreamStart;
use crate::replication::primary;
use crate::replication::replica::Stage;
use holdfast_ids::NodeId;
use holdfast_resp::reply::Reply;
use holdfast_resp::{reply, write};
use std::sync::Arc;

/// Returns one field of the default `INFO` output.
fn figure(t: &mut Test, client: ConnId, name: &str) -> String {
    t.send(client, "INFO\n");
    let info = t.read(client);
    let mut figures = info.lines().filter_map(|line| line.split_once(':'));
    let found = figures.find(|(known, _)| *known == name);
    found.map_or_else(String::new, |(_, value)| value.to_owned())
}

fn start() -> StreamStart {
    StreamStart {
        id: "s".repeat(40),
        offset: 100,
    }
}

/// `INFO` reports for how long `maxmemory` has been exceeded, which monitoring uses to alert on
/// memory shortage.
#[test]
fn info_says_for_how_long_memory_is_full() {
    let mut t = Test::new(false);
    let client = t.connect();
    t.send(client, "SET k v\nCONFIG SET maxmemory 1\nPING\n");
    t.read(client);
    t.pass(50);
    let times = |t: &mut Test| {
        let names = ["current", "total"];
        names.map(|name| figure(t, client, &format!("{name}_eviction_exceeded_time")))
    };
    assert_eq!(times(&mut t), ["50", "50"]);
    t.send(client, "CONFIG SET maxmemory 1gb\nPING\n");
    t.read(client);
    t.pass(50);
    assert_eq!(times(&mut t), ["0", "50"]);
}

/// Flushed keys are freed without waiting for a timer, because their memory counts as used until
/// then.
#[test]
fn flushed_keys_are_freed_without_a_look_at_the_clock() {
    for flush in ["FLUSHALL", "FLUSHDB"] {
        let mut t = Test::new(false);
        let client = t.connect();
        t.send(client, "MSET a 1 b 2\n");
        t.send(client, &format!("{flush}\n"));
        let left = figure(&mut t, client, "lazyfree_pending_objects");
        assert_eq!(left, "0", "{flush}");
    }
}

/// Checks the server's reply to each line.
fn answers(t: &mut Test, lines: &[(&str, &str)]) {
    let client = t.connect();
    for (line, answer) in lines {
        t.send(client, &format!("{line}\n"));
        assert_eq!(t.read(client), format!("{answer}\n"), "{line}");
    }
}

/// The server lists a module and its commands. Clients query the module list, and ACL rules refer
/// to module commands and categories.
#[test]
fn a_module_and_its_commands_are_known() {
    use {holdfast_example_type as _, holdfast_modules as _};
    let mut t = Test::new(false);
    let client = t.connect();
    let mut ask = |line: &str| {
        t.send(client, &format!("{line}\n"));
        let told = t.read(client);
        let words = told.lines().filter(|word| !word.starts_with(['*', '$']));
        words.collect::<Vec<_>>().join(" ")
    };
    // JSON clients look for either `json` or `ReJSON`.
    let modules = [
        ("lua", 1),
        ("bf", 20802),
        ("json", 10010),
        ("ReJSON", 20803),
        ("search", 21005),
        ("timeseries", 11202),
        ("trail", 1),
        ("vectorset", 1),
    ];
    let listed = modules.map(|(name, ver)| format!("name {name} ver :{ver} path {name} args"));
    assert_eq!(ask("MODULE LIST"), listed.join(" "));
    let info = ask("INFO modules");
    for (name, ver) in modules {
        let line = format!("module:name={name},ver={ver},api=1,");
        assert!(info.contains(&line), "{info}");
    }
    let figures = "# json_core_metrics json_total_memory_bytes:";
    assert!(info.contains(figures), "{info}");
    assert!(ask("INFO json_core_metrics").starts_with(figures));
    assert!(!ask("INFO").contains(figures));
    let commands = "trail.add trail.incrby trail.label trail.trim trail.range";
    for line in [
        "ACL CAT Trail",
        "COMMAND LIST FILTERBY ACLCAT trail",
        "COMMAND LIST FILTERBY MODULE trail",
    ] {
        assert_eq!(ask(line), commands, "{line}");
    }
    assert_eq!(ask("COMMAND LIST FILTERBY MODULE train"), "");
    let info = ask("COMMAND INFO trail.trim");
    let told = "trail.trim :3 +write +module :1 :1 :1 +@write +@slow +@trail";
    assert!(info.starts_with(told), "{info}");
    assert_eq!(ask("ACL SETUSER u on nopass ~* +@trail"), "+OK");
    assert_eq!(ask("ACL DRYRUN u trail.add t 1 1"), "+OK");
    assert!(ask("ACL DRYRUN u get t").contains("no permissions"));
}

#[test]
fn a_replica_counts_what_its_primary_sends() {
    let mut t = Test::new(false);
    let client = t.connect();
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    let link = t.ex.upstream.last_link();
    let file = crate::replication::begin_sync(&mut t.ex, link, None, &start());
    file.expect("the link is wanted").add(1000);
    let received = |t: &mut Test| figure(t, client, "total_net_repl_input_bytes");
    assert_eq!(received(&mut t), "1000");
    t.ex.replicas.adopt_stream(&mut t.ex.core, start());
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    let mut stream = Vec::new();
    write::command(&mut stream, &["SET", "k", "v"]);
    assert!(crate::replication::apply_stream(&mut t.ex, link, &stream).is_some());
    assert_eq!(received(&mut t), (1000 + stream.len()).to_string());
    t.send(client, "CONFIG RESETSTAT\n");
    t.read(client);
    assert_eq!(received(&mut t), "0");
}

#[test]
fn a_primary_counts_what_its_replicas_are_sent() {
    let mut t = Test::new(false);
    let (replica, client) = (t.connect(), t.connect());
    t.ex.replicas.adopt_stream(&mut t.ex.core, start());
    t.ex.replicas.handshake(replica).stage = primary::Stage::Online;
    t.send(client, "SET k v\n");
    t.read(client);
    let sent = t.ex.core.conns[replica].out.pending_bytes();
    assert!(sent > 0);
    let counted = figure(&mut t, client, "total_net_repl_output_bytes");
    assert_eq!(counted, sent.to_string());
}

#[test]
fn a_node_of_a_cluster_has_two_connections_for_each_other_one() {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    let client = t.connect();
    let mut routing = Routing::empty(NodeId([1; 20]));
    routing.nodes = 3;
    t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
    assert_eq!(figure(&mut t, client, "cluster_connections"), "4");
}

#[test]
fn info_says_how_long_keys_have_to_live() {
    let mut t = Test::new(false);
    let client = t.connect();
    t.send(client, "SET a v\nSET b v PX 1000\nSET c v PX 3000\n");
    t.read(client);
    let keys = "keys=3,expires=2,avg_ttl=2000,keys_with_volatile_items=0";
    assert_eq!(figure(&mut t, client, "db0"), keys);
}

#[test]
fn a_replica_shows_its_primary_among_the_clients() {
    let mut t = Test::new(false);
    let client = t.connect();
    let list = |t: &mut Test, filter: &str| {
        t.send(client, &format!("CLIENT LIST {filter}\n"));
        t.read(client)
    };
    crate::replication::replica_of(&mut t.ex, "10.0.0.1".into(), 6379);
    let link = t.ex.upstream.last_link();
    assert!(crate::replication::plan_link(&mut t.ex, link).is_some());
    assert_eq!(list(&mut t, "TYPE primary"), "$0\n\n");
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    let line = list(&mut t, "TYPE primary");
    for part in [" addr=10.0.0.1:6379 ", " flags=M ", " user=(superuser) "] {
        assert!(line.contains(part), "{line}");
    }
    assert!(!list(&mut t, "USER default").contains("flags=M"));
    let id = line.split(['=', ' ']).nth(1).expect("its number");
    t.send(client, &format!("CLIENT KILL ID {id}\n"));
    assert_eq!(t.read(client), ":1\n");
    assert!(!t.ex.is_linked());
}

#[test]
fn hello_lists_the_module_for_scripts() {
    let mut t = Test::new(false);
    let client = t.connect();
    t.send(client, "MODULE LIST\n");
    let modules = t.read(client);
    t.send(client, "HELLO\n");
    let hello = t.read(client);
    let listed = format!("$7\nmodules\n{modules}");
    assert!(hello.ends_with(&listed), "{hello}");
}

/// `RESET` is rejected on a replica's connection, because the replica would mistake the reply for
/// part of the replication stream.
#[test]
fn a_replicas_connection_is_not_reset() {
    let mut t = Test::new(false);
    let replica = t.connect();
    t.ex.replicas.handshake(replica).stage = primary::Stage::Online;
    t.send(replica, "RESET\n");
    let refused = "-ERR can only reset normal client connections\n";
    assert_eq!(t.read(replica), refused);
}

#[test]
fn odd_arguments_get_valkeys_errors() {
    const LATE: &str = "-ERR timeout is out of range";
    let mut t = Test::new(false);
    answers(
        &mut t,
        &[
            ("WAIT 1 9223372036854775807", LATE),
            ("WAITAOF 0 1 9223372036854775807", LATE),
            ("CLIENT PAUSE 9223372036854775807", LATE),
            ("WAITAOF 0 1 -1", "-ERR timeout is negative"),
            (
                "SCRIPT DEBUG SYNC js",
                "-ERR No scripting engine found with name 'js' to enable debug",
            ),
            ("SCRIPT DEBUG NO lua", "+OK"),
        ],
    );
}

#[test]
fn the_slot_of_a_key_is_known_without_a_cluster() {
    answers(&mut Test::new(false), &[("CLUSTER KEYSLOT a", ":15495")]);
}

#[test]
fn help_lists_each_subcommand_with_its_arguments() {
    let mut t = Test::new(false);
    let client = t.connect();
    let mut help = |container: &str| {
        t.send(client, &format!("{container} HELP\n"));
        t.read(client)
    };
    let cluster = help("CLUSTER");
    let slot = "+GETKEYSINSLOT <slot> <count>\n+    Lists keys of a slot.\n";
    assert!(cluster.contains(slot), "{cluster}");
    let count = cluster.lines().count() - 1;
    assert!(cluster.starts_with(&format!("*{count}\n")), "{cluster}");
    let object = help("OBJECT");
    assert!(object.contains("+ENCODING <key>\n"), "{object}");
}

/// Checks that an unknown `CLUSTER` subcommand aborts a transaction, as for all other container
/// commands.
#[test]
fn unknown_cluster_subcommand_aborts_a_transaction() {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    answers(
        &mut t,
        &[
            ("MULTI", "+OK"),
            (
                "CLUSTER FOO",
                "-ERR unknown subcommand 'FOO'. Try CLUSTER HELP.",
            ),
            (
                "EXEC",
                "-EXECABORT Transaction discarded because of previous errors.",
            ),
        ],
    );
}

/// Each command must produce exactly one reply. A client that gets none waits forever, and one that
/// gets two attributes the second to its next command.
#[test]
fn each_command_has_one_reply() {
    let mut wrong = Vec::new();
    for (container, words) in [
        ("ACL", "CAT,CAT read,GENPASS"),
        ("CLIENT", "ID,INFO,LIST"),
        ("COMMAND", "COUNT,LIST,DOCS get"),
        ("FUNCTION", "DUMP"),
        ("LATENCY", "HISTOGRAM,DOCTOR"),
        ("MEMORY", "DOCTOR,PURGE,STATS"),
        (
            "",
            "COMMAND,DBSIZE,HELLO,INFO,INFO all,LASTSAVE,LOLWUT,ROLE,TIME",
        ),
    ] {
        for word in words.split(',') {
            let mut t = Test::new(false);
            let id = t.connect();
            let line = format!("{container} {word}");
            t.send(id, &format!("{}\n", line.trim()));
            let bytes = t.ex.core.conns[id].out.ready().collect::<Vec<_>>().concat();
            match reply::parse(&bytes) {
                Ok(Some((Reply::Error(text), _))) => {
                    wrong.push(format!("{line}: {}", String::from_utf8_lossy(&text)));
                }
                Ok(Some((_, len))) if len == bytes.len() => {}
                other => wrong.push(format!("{line}: {other:?}")),
            }
        }
    }
    assert_eq!(wrong, Vec::<String>::new());
}
