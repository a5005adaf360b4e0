//! Tests configuration and startup, including that errors name the cause and its location.

use std::io::Write;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};

use crate::harness::client::{Reply, words};
use crate::harness::cluster::{TIME_LIMIT, server_program};
use crate::harness::{Cluster, text};
use crate::shared_settings::check;
use crate::tools;
use holdfast_testkit::valkey::Valkey;

/// Starts the server with a configuration that it must reject, and returns its output.
fn refusal(config: &str) -> String {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let file = dir.path().join("node.conf");
    std::fs::write(&file, config).expect("written");
    let (success, output) = tools::run(
        Command::new(server_program())
            .arg(&file)
            .current_dir(dir.path()),
        TIME_LIMIT,
    );
    assert!(!success, "started with {config:?}:\n{output}");
    assert!(!output.contains("panicked"), "{output}");
    output
}

#[test]
fn the_directives_and_the_stock_file_of_redis_8_are_accepted() {
    let Some(program) = holdfast_testkit::tools::redis8_server() else {
        return;
    };
    let stock = program.with_file_name("../etc/redis.conf");
    let mut config = holdfast_executor::config::from_args(&[stock.to_str().unwrap()]).unwrap();
    assert_eq!(config.warnings(), [""; 0]);
    let mut redis = Valkey::start_redis8(&[]).unwrap();
    let Reply::Array(all) = redis.call(&["CONFIG", "GET", "*"]) else {
        panic!("not an array")
    };
    for pair in all.chunks(2) {
        let name = words(&pair[0]);
        assert_eq!(config.force(&name, &words(&pair[1])), Ok(()), "{name}");
    }
}

#[test]
fn lines_of_redis_8_redis_stack_and_valkey_bundle_take_effect_or_are_logged() {
    let lines = "\
        loadmodule lib/rediscompat.so
        loadmodule lib/redisearch.so NOGC MAXSEARCHRESULTS 77 WORKERS 4
        loadmodule lib/redistimeseries.so
        loadmodule lib/rejson.so
        loadmodule lib/redisbloom.so
        loadmodule lib/redisgears.so v8-plugin-path lib/libredisgears_v8_plugin.so
        loadmodule lib/libjson.so
        loadmodule lib/libsearch.so --use-coordinator --reader-threads 8
        loadmodule lib/libvalkey_bloom.so
        loadmodule lib/libvalkey_ldap.so
        search-on-timeout return
        search.writer-threads 4
        cluster-slot-stats-enabled cpu net
        repl-diskless-load flushdb
        slowlog-log-slower-than 0
        slowlog-entry-max-argc 3
        slowlog-entry-max-string-len 4";
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no", lines]);
    cluster.start(node);
    for (commands, expected) in [
        ("CONFIG GET search-max-search-results", "77"),
        ("CONFIG GET cluster-slot-stats-enabled", "yes"),
        ("CONFIG GET repl-diskless-load", "flush-before-load"),
        (
            "DEL abcde f g; SLOWLOG GET 1",
            "abcd... (1 more bytes) ... (2 more arguments)",
        ),
        ("INFO server", "redis_version:7.2.4"),
        (
            "CONFIG SET reported-redis-version 8.8.0; INFO",
            "redis_version:8.8.0",
        ),
        (
            "CONFIG SET extended-redis-compatibility yes; HELLO",
            "version 8.8.0",
        ),
    ] {
        check(&cluster, &[node], commands, expected);
    }
    for name in [
        "redisgears",
        "WORKERS",
        "search-on-timeout",
        "search.writer-threads",
    ] {
        assert!(cluster.log(node).contains(name), "{name}");
    }
}

#[test]
fn an_unknown_directive_is_named_with_its_line() {
    let text = refusal("port 0\n# a comment\nno-such-thing yes\n");
    assert!(
        text.contains("node.conf") && text.contains('3') && text.contains("no-such-thing"),
        "{text}"
    );
}

#[test]
fn a_bad_value_is_named_with_its_line() {
    let text = refusal("port seventy\n");
    assert!(text.contains("port") && text.contains('1'), "{text}");
    let text = refusal("\ndurability maybe\n");
    assert!(text.contains("durability") && text.contains('2'), "{text}");
}

/// The server must accept `loadmodule` for its built-in modules and reject any other. Configuration
/// files from servers that use these modules contain such lines.
#[test]
fn only_modules_that_the_server_has_may_be_loaded() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&[
        "cluster-enabled no",
        "enable-module-command yes",
        "loadmodule /usr/lib/valkey/libjson.so",
        "loadmodule /opt/redis-stack/lib/rejson.so",
        "loadmodule /usr/lib/valkey/libsearch.so",
        "loadmodule /opt/redis-stack/lib/redisearch.so",
        "loadmodule /opt/redis-stack/lib/redistimeseries.so RETENTION_POLICY 5 DUPLICATE_POLICY last",
        "json.max-path-limit 2",
    ]);
    cluster.start(node);
    let mut client = cluster.client(node);
    client.ok("MODULE LOAD /usr/lib/valkey/json.so");
    let retention = client.run("CONFIG GET ts-retention-policy");
    assert_eq!(words(&retention), "ts-retention-policy 5");
    client.error("MODULE LOAD /usr/lib/valkey/other.so");
    client.ok("JSON.SET d . [[1]]");
    client.error("JSON.SET d . [[[1]]]");
    client.ok("CONFIG SET json.max-path-limit 3 json.max-document-size 1kb");
    client.ok("JSON.SET d . [[[1]]]");
    client.error(&format!("JSON.SET d . [1{}]", ",1".repeat(2000)));
    let text = refusal("port 0\nloadmodule /usr/lib/valkey/other.so\n");
    assert!(text.contains("loads no modules"), "{text}");
}

#[test]
fn redisbloom_arguments_and_directives_configure_filters() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&[
        "cluster-enabled no",
        "loadmodule /opt/redis-stack/lib/redisbloom.so INITIAL_SIZE 7 CF_MAX_EXPANSIONS 3",
        "extended-redis-compatibility yes",
        "cf-initial-size 64",
    ]);
    cluster.start(node);
    let mut client = cluster.client(node);
    for (command, answer) in [
        ("CONFIG GET cf-max-expansions", "cf-max-expansions 3"),
        ("BF.ADD b a", "1"),
        ("BF.INFO b CAPACITY", "7"),
        ("CF.ADD c a", "1"),
        ("CONFIG SET bf-initial-size 9", "OK"),
        ("BF.ADD d a", "1"),
        ("BF.INFO d CAPACITY", "9"),
    ] {
        assert_eq!(words(&client.run(command)), answer, "{command}");
    }
    let made = words(&client.run("CF.DEBUG c"));
    assert!(made.contains("buckets:32 "), "{made}");
}

/// The server must read its configuration from standard input when given `-`, because test suites
/// of client libraries start servers this way.
#[test]
fn the_configuration_may_come_from_the_standard_input() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut child = Command::new(server_program())
        .arg("-")
        .current_dir(dir.path())
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("started");
    let mut input = child.stdin.take().expect("its input");
    input.write_all(b"port 0\n\nnonsense 1\n").expect("taken");
    drop(input);
    let output = child.wait_with_output().expect("it ends");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("at line 3\n>>> 'nonsense 1'"), "{said}");
}

#[test]
fn a_missing_file_is_named() {
    let (success, output) = tools::run(
        Command::new(server_program()).arg("/no/such/file.conf"),
        TIME_LIMIT,
    );
    assert!(
        !success && output.contains("/no/such/file.conf"),
        "{output}"
    );
}

#[test]
fn a_port_in_use_is_named() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("bound").port().to_string();
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (success, output) = tools::run(
        Command::new(server_program())
            .args(["--port", &port, "--bind", "127.0.0.1"])
            .current_dir(dir.path()),
        TIME_LIMIT,
    );
    assert!(!success && output.contains(&port), "{output}");
}

#[test]
fn an_unknown_host_is_named() {
    for bind in ["no-such-host.invalid", "127.0.0.1 -no-such-host.invalid"] {
        let port = crate::harness::cluster::free_port();
        let said = refusal(&format!("port {port}\nbind {bind}\n"));
        for text in [
            format!(
                "Warning: Could not create server TCP listening socket no-such-host.invalid:{port}: "
            ),
            format!("Failed listening on port {port} (tcp), aborting."),
        ] {
            assert!(said.contains(&text), "{bind}: {said}");
        }
        assert!(!said.contains("lookup"), "{said}");
    }
}

#[test]
fn config_without_listeners_is_refused() {
    for text in ["port 0\n", "port 7000\nbind \"\"\n"] {
        let said = refusal(text);
        assert!(
            said.contains("Configured to not listen anywhere, exiting."),
            "{text:?}: {said}"
        );
    }
}

#[test]
fn directives_on_the_command_line_win() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["maxclients 100"]);
    let mut command = cluster.command(node);
    let mut child = command
        .args(["--maxclients", "200"])
        .spawn()
        .expect("started");
    cluster.wait("the node to answer", |cluster| {
        crate::harness::Client::connect(cluster.port(node)).is_ok()
    });
    let reply = cluster.client(node).run("CONFIG GET maxclients");
    child.kill().expect("killed");
    child.wait().expect("waited for");
    assert_eq!(words(&reply), "maxclients 200");
}

/// `HOLDFAST_PROTECTED_MODE` must set only the default of `protected-mode`. The container image
/// uses it to disable protected mode unless that is configured explicitly.
#[test]
fn environment_sets_protected_mode_default() {
    for (lines, value) in [(&[][..], "no"), (&["protected-mode yes"], "yes")] {
        let mut cluster = Cluster::new();
        let node = cluster.add_node(lines);
        let mut command = cluster.command(node);
        command.env("HOLDFAST_PROTECTED_MODE", "no");
        let mut child = command.spawn().expect("started");
        cluster.wait("the node to answer", |cluster| {
            crate::harness::Client::connect(cluster.port(node)).is_ok()
        });
        let reply = cluster.client(node).run("CONFIG GET protected-mode");
        child.kill().expect("killed");
        child.wait().expect("waited for");
        assert_eq!(words(&reply), format!("protected-mode {value}"));
    }
}

#[test]
fn the_example_file_is_accepted() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&[]);
    let port = cluster.port(node);
    let example = tools::workspace().join("deploy/holdfast.conf");
    let mut child = Command::new(server_program())
        .arg(example)
        .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--dir"])
        .arg(dir.path())
        .args(["--logfile", "", "--pidfile", ""])
        .spawn()
        .expect("started");
    cluster.wait("the node to answer", |_| {
        let client = crate::harness::Client::connect(port);
        let answer = client.and_then(|mut client| client.try_run("PING"));
        answer.is_ok_and(|answer| text(&answer).as_deref() == Some("PONG"))
    });
    child.kill().expect("killed");
    child.wait().expect("waited for");
}

/// The systemd unit must retry a failed start indefinitely, because a ten-second storage outage can
/// make all nodes of a shard fail to start.
#[test]
fn systemd_unit_restarts_indefinitely() {
    let file = tools::workspace().join("deploy/holdfast.service");
    let unit = std::fs::read_to_string(file).expect("the unit");
    let (head, rest) = unit.split_once("\n[Service]\n").expect("two sections");
    assert!(head.contains("\nStartLimitIntervalSec=0\n"), "{head}");
    assert!(rest.contains("\nRestart=on-failure\n"), "{rest}");
}

#[test]
fn systemd_template_differs_from_the_unit_only_in_names() {
    let [unit, template] = ["holdfast.service", "holdfast@.service"].map(|name| {
        let text = std::fs::read_to_string(tools::workspace().join("deploy").join(name));
        let text = text
            .expect("the unit")
            .replace("-%i", "")
            .replace("%i", "holdfast");
        let lines = text
            .lines()
            .filter(|it| !it.starts_with('#') && !it.starts_with("Description="));
        Vec::from_iter(lines.map(str::to_owned))
    });
    assert_eq!(unit, template);
}

/// The server binary must run the CLI when invoked as `holdfast`, because the Debian package
/// installs that name as a symlink to it.
#[test]
fn symlink_named_holdfast_runs_the_cli() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let link = dir.path().join("holdfast");
    std::os::unix::fs::symlink(server_program(), &link).expect("a link");
    let usage = |program: &std::path::Path| {
        let output = Command::new(program).arg("--help").output();
        output.expect("started").stdout
    };
    assert_eq!(usage(&link), usage(env!("CARGO_BIN_EXE_holdfast").as_ref()));
    assert_ne!(usage(&link), usage(&server_program()));
}

/// Returns the process title shown by `ps`.
#[cfg(target_os = "linux")]
fn title_of(pid: u32) -> String {
    let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).expect("a running process");
    let title = String::from_utf8(bytes).expect("text");
    title.trim_end_matches('\0').to_string()
}

#[cfg(target_os = "linux")]
#[test]
fn the_title_of_the_process_says_where_it_listens() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no"]);
    // The titles below are longer than the arguments, so they spill into the environment's memory.
    let mut command = cluster.command(node);
    let mut child = command
        .env("LONG", "x".repeat(500))
        .spawn()
        .expect("started");
    let pid = child.id();
    let port = cluster.port(node);
    cluster.wait("the node to answer", |_| {
        crate::harness::Client::connect(port).is_ok_and(|mut it| it.try_run("PING").is_ok())
    });
    let program = server_program().display().to_string();
    assert_eq!(title_of(pid), format!("{program} 127.0.0.1:{port}"));

    let mut client = cluster.client(node);
    let mut set = |template: &str| {
        let args = ["CONFIG", "SET", "proc-title-template", template].map(str::as_bytes);
        match client.try_call(&args).expect("answered") {
            Reply::Error(text) => String::from_utf8_lossy(&text).into_owned(),
            reply => text(&reply).unwrap_or_default(),
        }
    };
    let long = "t".repeat(300);
    let template = format!("{long} {{title}} {{port}} {{tls-port}} {{config-file}}");
    assert_eq!(set(&template), "OK");
    let file = cluster.dir().join(format!("node-{port}.conf"));
    let expect = format!("{long} {program} {port} 0 {}", file.display());
    assert_eq!(title_of(pid), expect);
    assert_eq!(
        set("{nothing}"),
        "ERR CONFIG SET failed (possibly related to argument 'proc-title-template') - \
         template format is invalid or contains unknown variables"
    );
    assert_eq!(title_of(pid), expect);
    assert_eq!(set("{port}"), "OK");
    assert_eq!(title_of(pid), port.to_string());

    let other = crate::harness::cluster::free_port();
    client.ok(&format!("CONFIG SET port {other}"));
    assert_eq!(title_of(pid), other.to_string());
    child.kill().expect("killed");
    child.wait().expect("waited for");
}

#[cfg(target_os = "linux")]
#[test]
fn set_proc_title_no_keeps_the_title() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["set-proc-title no"]);
    cluster.start(node);
    let mut client = cluster.client(node);
    client.ok("CONFIG SET proc-title-template other");
    let title = title_of(cluster.pid(node));
    let file = format!("node-{}.conf", cluster.port(node));
    assert!(title.ends_with(&file), "{title}");
}

/// Returns the process's `oom_score_adj`.
#[cfg(target_os = "linux")]
fn oom_score_of(pid: u32) -> i32 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/oom_score_adj"));
    let text = text.expect("a running process");
    text.trim().parse().expect("a number")
}

#[cfg(target_os = "linux")]
#[test]
fn oom_score_is_higher_for_replicas() {
    let own = oom_score_of(std::process::id());
    let raised = |by: i32| (own + by).min(1000);
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&[
        "cluster-enabled no",
        "oom-score-adj yes",
        "oom-score-adj-values 10 20 30",
    ]);
    cluster.start(node);
    let pid = cluster.pid(node);
    assert_eq!(oom_score_of(pid), raised(10));
    let mut client = cluster.client(node);
    client.ok("REPLICAOF 127.0.0.1 1");
    assert_eq!(oom_score_of(pid), raised(20));
    client.ok("CONFIG SET oom-score-adj no");
    assert_eq!(oom_score_of(pid), own);
}

/// Checks that `maxclients` raises the open file limit. Otherwise many clients, or links to many
/// nodes, would use up the file descriptors that the log needs.
#[cfg(target_os = "linux")]
#[test]
fn maxclients_raises_the_open_file_limit() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["maxclients 100"]);
    let server = cluster.command(node);
    let mut child = Command::new("sh")
        .args(["-c", "ulimit -Sn 400 && exec \"$0\" \"$@\""])
        .arg(server.get_program())
        .args(server.get_args())
        .spawn()
        .expect("started");
    cluster.wait("the node to answer", |cluster| {
        crate::harness::Client::connect(cluster.port(node)).is_ok()
    });
    cluster.client(node).ok("CONFIG SET maxclients 1000");
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", child.id()));
    child.kill().expect("killed");
    child.wait().expect("waited for");
    let limits = limits.expect("a running process");
    let line = limits.lines().find(|l| l.starts_with("Max open files"));
    let files = line.and_then(|l| l.split_ascii_whitespace().nth(3));
    let files = files.and_then(|n| n.parse::<u32>().ok());
    assert!(files > Some(2000), "{limits}");
}

/// Checks that the startup error names a file that the node cannot write, as happens if another
/// user started the node before.
#[test]
fn a_file_that_a_node_may_not_write_is_named() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["durability quorum"]);
    let mut command = cluster.command(node);
    // The test's user may be able to write any file, so put a directory in the file's place.
    std::fs::create_dir(cluster.node_dir(node).join("holdfast.lock")).expect("a folder");
    let (success, output) = tools::run(&mut command, TIME_LIMIT);
    assert!(!success && output.contains("holdfast.lock: "), "{output}");
}

/// Plain nodes may share a directory, but not a `nodes.conf`. Valkey's `create-cluster` script
/// keeps the files of all nodes in one directory.
#[test]
fn plain_nodes_may_share_a_directory_but_not_a_cluster_file() {
    let mut cluster = Cluster::new();
    let first = cluster.add_node(&[]);
    let dir = format!("dir {}", cluster.node_dir(first).display());
    cluster.add_node(&[&dir, "cluster-config-file 2.conf", "dbfilename 2.rdb"]);
    cluster.start_all();
    cluster.meet_all();
    let third = cluster.add_node(&[&dir]);
    let (success, output) = tools::run(&mut cluster.command(third), TIME_LIMIT);
    let named = output.contains("nodes.conf") && output.contains("cluster-config-file");
    assert!(!success && named, "{output}");
}

/// A new node must be able to write its `logfile` in its own directory, which does not exist until
/// the first start creates it. The log reports that, because `dir` may be mistyped.
#[test]
fn a_new_node_keeps_its_log_in_its_own_directory() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["logfile node.log"]);
    let mut command = cluster.command(node);
    cluster.wipe(node);
    let mut child = command.spawn().expect("started");
    let log = cluster.node_dir(node).join("node.log");
    cluster.wait("the warning", |_| {
        std::fs::read_to_string(&log).is_ok_and(|it| it.contains("Created the data directory"))
    });
    child.kill().expect("killed");
    child.wait().expect("waited for");
}

/// A durable node must notify systemd that it is ready only after reading its log, because systemd
/// and rolling restarts wait for that notification.
#[test]
fn a_durable_node_is_ready_once_it_has_read_its_log() {
    let directory = tempfile::tempdir().expect("a temporary folder");
    let path = directory.path().join("notify");
    let manager = UnixDatagram::bind(&path).expect("a socket");
    manager.set_read_timeout(Some(TIME_LIMIT)).expect("a limit");
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["durability quorum", "supervised systemd"]);
    let mut command = cluster.command(node);
    command.env("NOTIFY_SOCKET", &path);
    let mut child = command.spawn().expect("started");
    let mut said = [0; 100];
    let heard = manager.recv(&mut said);
    let conf = cluster.node_dir(node).join("nodes.conf");
    cluster.wait("the node to note its name", |_| conf.exists());
    child.kill().expect("killed");
    child.wait().expect("waited for");
    let said_first = String::from_utf8_lossy(&said[..heard.expect("a word")]).into_owned();
    assert!(said_first.contains("READY=1"), "{said_first}");

    // The node does not start without its log.
    std::fs::remove_dir_all(cluster.node_dir(node).join("raft")).expect("removed");
    let (success, output) = tools::run(&mut command, TIME_LIMIT);
    assert!(!success && output.contains("its log is gone"), "{output}");
    manager.set_nonblocking(true).expect("set");
    assert!(manager.recv(&mut said).is_err(), "it was never ready");
}

/// A witness without a shard, and so without a log, must refuse to start as a data node and suggest
/// `witness yes`. An error about a missing log would lead the operator to empty the directory,
/// turning it into a data node.
#[test]
fn a_witness_of_no_shard_does_not_start_as_a_data_node() {
    let mut cluster = Cluster::new();
    let witness = cluster.add_witness();
    cluster.start(witness);
    let name = cluster.node_dir(witness).join("raft/node");
    cluster.wait("the witness to note its name", |_| name.exists());
    cluster.kill(witness);
    cluster.configure(witness, "witness no");
    for daemonize in ["daemonize no", "daemonize yes"] {
        cluster.configure(witness, daemonize);
        let (success, output) = tools::run(&mut cluster.command(witness), TIME_LIMIT);
        let is_told = output.contains("start it with 'witness yes'");
        assert!(!success && is_told && !output.contains("BUG"), "{output}");
    }
}

/// `--version` of both programs must print the Holdfast version for people, and the compatible
/// Valkey version for client library test tools, which parse it.
#[test]
fn both_programs_say_their_version_and_that_of_valkey() {
    for program in [server_program(), env!("CARGO_BIN_EXE_holdfast").into()] {
        let (success, said) = tools::run(Command::new(program).arg("--version"), TIME_LIMIT);
        assert!(success, "{said}");
        assert!(
            said.contains(&format!("Holdfast/{} ", holdfast_executor::VERSION)),
            "{said}"
        );
        let third = said.split(' ').nth(2).expect("words");
        assert_eq!(
            third,
            format!("v={}", holdfast_executor::COMPATIBLE_VALKEY_VERSION)
        );
    }
}

/// The server must read files that start with a byte order mark, which Notepad adds when it saves a
/// file.
#[test]
fn files_with_a_byte_order_mark_are_read() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&[]);
    cluster.start(node);
    let id = cluster.id(node);
    cluster.stop(node);
    let dir = cluster.node_dir(node).to_owned();
    let marked = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let nodes = std::fs::read_to_string(dir.join("nodes.conf")).expect("its cluster");
    std::fs::write(dir.join("nodes.conf"), marked(&nodes)).expect("written");
    let users = marked("# Users\nuser ann on nopass +@all \n");
    let utf_16: Vec<u8> = users.encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(dir.join("users.acl"), utf_16).expect("written");
    cluster.configure(node, "aclfile users.acl");
    cluster.start(node);
    assert_eq!(cluster.id(node), id);
    let users = words(&cluster.client(node).run("ACL LIST"));
    assert!(users.contains("user ann on"), "{users}");
}

/// With `daemonize yes`, the command returns only when the server is listening, in its own session.
#[test]
fn a_server_in_the_background_listens_before_the_command_returns() {
    let port = crate::harness::cluster::free_port();
    let dir = tempfile::tempdir().expect("a temporary folder");
    let start = |more: &[&str]| {
        let mut command = Command::new(server_program());
        command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--dir"]);
        command
            .arg(dir.path())
            .args(["--pidfile", "pid", "--daemonize", "yes"]);
        tools::run(command.args(more), TIME_LIMIT)
    };
    let (success, said) = start(&["--save", ""]);
    assert!(success, "{said}");
    let mut client = crate::harness::Client::connect(port).expect("it listens");
    let pid = std::fs::read_to_string(dir.path().join("pid")).expect("its number");
    assert_eq!(
        client.info("server", "process_id").as_deref(),
        Some(pid.trim())
    );
    // A daemon that fails to start reports the reason to the caller immediately.
    let (success, said) = start(&["--unknown", "1"]);
    assert!(!success && said.contains("unknown"), "{said}");
    let (success, said) = start(&[]);
    assert!(!success && !said.is_empty(), "{said}");
    client.send(&[b"SHUTDOWN", b"NOW"]).expect("sent");
    assert!(client.receive().is_err(), "it ends");
}

#[cfg(target_os = "linux")]
#[test]
fn threads_follow_their_cpu_lists() {
    use rustix::thread::{CpuSet, sched_getaffinity};
    let allowed = sched_getaffinity(None).expect("processors");
    let mut allowed = (0..CpuSet::MAX_CPU)
        .filter(|n| allowed.is_set(*n))
        .map(|n| n.to_string());
    let first = allowed.next().expect("a processor");
    let last = allowed.next_back().unwrap_or(first.clone());
    let lists = [
        format!("server-cpulist {first}"),
        format!("bio-cpulist {last}"),
    ];
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&[&lists[0], &lists[1], "io-threads 2"]);
    cluster.start(node);
    let pid = cluster.pid(node);
    let field = |task: &std::path::Path, name: &str| {
        let status = std::fs::read_to_string(task.join("status")).unwrap_or_default();
        let value = status.lines().find_map(|line| line.strip_prefix(name));
        value.unwrap_or("").trim().to_owned()
    };
    let main = format!("/proc/{pid}/task/{pid}");
    assert_eq!(field(main.as_ref(), "Cpus_allowed_list:"), first);
    // A new thread has its parent's name and CPU affinity until it has run for a moment.
    for (name, list) in [("io_thd_1", &first), ("holdfast-free", &last)] {
        cluster.wait(&format!("{name} to run on processor {list}"), |_| {
            let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).expect("threads");
            tasks.flatten().map(|task| task.path()).any(|task| {
                field(&task, "Name:") == name && field(&task, "Cpus_allowed_list:") == *list
            })
        });
    }
}

#[test]
fn an_invalid_line_is_reported_without_its_passwords() {
    for (line, expected) in [
        ("user app on >hunter2 +nothing", "'+nothing'"),
        ("user app on <hunter2", "word 2 after the name"),
        ("user app on #hunter2", "'user app (redacted)'"),
        ("user app on >my hunter2", "word 3 after the name"),
        ("user app on (+get >hunter2)", "word 2 after the name"),
        ("user app on \">hunter2", "Unbalanced quotes"),
        ("user \"app on >hunter2\"", "Spaces not allowed"),
        ("usr app on >hunter2", "'usr app on (redacted)'"),
        ("requirepass my hunter2", "wrong number of arguments"),
        ("requirepass=hunter2", "'requirepass (redacted)'"),
        ("master-auth hunter2", "Bad directive"),
        ("port 1 -a hunter2", "'port 1 (redacted)'"),
        (
            "appendonly --requirepass hunter2",
            "'appendonly (redacted)'",
        ),
        ("replicaof redis://ann:hunter2@a", "'replicaof (redacted)'"),
        ("p\0a\0s\0s\0 \0hunter2", "'pass (redacted)'"),
    ] {
        let config = holdfast_executor::config::from_args(&[format!("--{line}")]);
        let said = config.expect_err(line).to_string();
        assert!(
            said.contains(expected) && !said.contains("hunter2"),
            "{said}"
        );
    }
}

/// Earlier releases took only the line as it is written, as `requirepass` does.
#[test]
fn a_blank_in_an_outdated_password_file_does_not_undo_a_rotation() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["durability quorum", "requirepass \"old \""]);
    let file = cluster.dir().join("password");
    std::fs::write(&file, "old \n").expect("written");
    let logs_in = |cluster: &Cluster, password: &str| {
        let mut client = crate::harness::Client::connect(cluster.port(node)).ok()?;
        client.send(&[b"AUTH", password.as_bytes()]).ok()?;
        client.receive().ok()?.is_ok().then_some(client)
    };
    cluster.spawn(node);
    cluster.wait("the rotation", |it| {
        let rotation = "ACL SETUSER default resetpass >new";
        let client = logs_in(it, "old ").or_else(|| logs_in(it, "new"));
        client.is_some_and(|mut client| client.run(rotation).is_ok())
    });
    cluster.kill(node);
    cluster.configure(node, "requirepass \"\"");
    cluster.configure(node, &format!("requirepass-file {file:?}"));
    cluster.spawn(node);
    cluster.wait("the new password", |it| logs_in(it, "new").is_some());
    assert!(logs_in(&cluster, "old").is_none());
}

#[test]
fn a_proxy_takes_its_user_from_the_environment() {
    let mut cluster = Cluster::new();
    let user = "user front on >own +holdfast|nodes +psync";
    let node = cluster.add_node(&["cluster-enabled no", user]);
    cluster.start(node);
    let port = crate::harness::cluster::free_port().to_string();
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let seed = format!("127.0.0.1:{}", cluster.port(node));
    command.args(["proxy", &seed, "--port", &port]);
    command.envs([("HOLDFAST_USER", "front"), ("HOLDFAST_PASSWORD", "own")]);
    // The proxy learns this only once it has logged in.
    let (_, said) = tools::run(&mut command, TIME_LIMIT);
    assert!(said.contains("needs 'durability quorum'"), "{said}");
}
