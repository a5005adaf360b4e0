//! The `DEBUG` command, which provides hooks for tests. It is rejected unless
//! `enable-debug-command` allows it.

use crate::clients::memory::describe_client_memory;
use crate::connection::ConnId;
use crate::core::RunState;
use crate::core::switches::REPLY_PEAK_MS;
use crate::executor::Executor;
use crate::persistence::aof::NOT_RELOADED;
use crate::persistence::rdb::load::Reload;
use crate::rows::*;
use crate::shutdown::ShutdownOptions;
use crate::texts::{LOADING, NOT_AN_INTEGER};
use crate::{loading, persistence, shutdown, tiering};
use holdfast_config::parse_memory;
use holdfast_engine::tier::UNREADABLE;
use holdfast_engine::{Mode, StrValue, Value};
use holdfast_resp::write;
use holdfast_shard::fields::to_hex;
use std::time::Duration;

const HELP: &[&str] = &[
    "ASSERT",
    "    Crash the process with a failed assertion.",
    "CHANGE-REPL-ID",
    "    Change the replication ID.",
    "CLIENT-ENFORCE-REPLY-LIST <0|1>",
    "    With 1, any reply exceeds the output limit of unauthenticated clients.",
    "CLIENT-EVICTION",
    "    Show client memory usage by size (maxmemory-clients).",
    "CLOSE-CLUSTER-LINK-ON-PACKET-DROP <0|1>",
    "    With 1, close the cluster link on which a dropped message arrived.",
    "CLUSTERLINK KILL <to|from|all> <node-id>",
    "    Close the cluster links to a node, from it, or both.",
    "CONFIG-REWRITE-FORCE-ALL",
    "    Like CONFIG REWRITE, but write all directives.",
    "DELAY-RDB-CLIENT-FREE-SECONDS <seconds>",
    "    Set the grace period in which a replica must send PSYNC after it has received the RDB",
    "    file in a dual-channel full synchronization.",
    "DICT-RESIZING <0|1>",
    "    Accepted and ignored: hash tables resize incrementally.",
    "DIGEST",
    "    Return a digest of all data.",
    "DIGEST-VALUE <key> [<key> ...]",
    "    Return a digest of the value of each key.",
    "DISABLE-CLUSTER-RANDOM-PING <0|1>",
    "    With 1, disable random pings to cluster nodes.",
    "DISABLE-CLUSTER-RECONNECTION <0|1>",
    "    With 1, lost cluster links are not reconnected.",
    "DROP-CLUSTER-PACKET-FILTER <packet-type>",
    "    Drop all incoming cluster messages of this type; -1 for none, -2 for all.",
    "ERROR <string>",
    "    Reply with this error.",
    "EXT-STORAGE EAGER <0|1>",
    "    With 1, values of any size move to disk as soon as they have been used.",
    "EXT-STORAGE SPILL [<key>]",
    "    Move a value, or all values, to disk.",
    "FORCE-TLS-WRITE-ERROR <0|1>",
    "    With 1, suspend writes to TLS clients, as if their sockets were full.",
    "HASHTABLE-CAN-ABORT-SHRINK <0|1>",
    "    Accepted and ignored, like DICT-RESIZING.",
    "HTSTATS <dbid> [full]",
    "    Return hash table statistics for a database.",
    "HTSTATS-KEY <key> [full]",
    "    Return hash table statistics for a value.",
    "LISTPACK <key>",
    "    Print details of a listpack-encoded value to stdout.",
    "LOG <message>",
    "    Write a message to the server log.",
    "OBJECT <key> [fast]",
    "    Describe how a value is stored.",
    "PANIC",
    "    Crash the process with a panic.",
    "PAUSE-AFTER-FORK <0|1>",
    "    With 1, the process stops itself (SIGSTOP) during a dual-channel full synchronization:",
    "    a primary when the RDB file is sent, a replica before it sends PSYNC.",
    "PAUSE-CRON <0|1>",
    "    With 1, periodic tasks are suspended.",
    "POPULATE <count> [<prefix>] [<size>]",
    "    Create strings named key:0 and so on, of <size> bytes.",
    "PROTOCOL <type>",
    "    Reply with a sample value of this type.",
    "QUICKLIST <key> [<0|1>]",
    "    Print details of a quicklist-encoded value to stdout.",
    "QUICKLIST-PACKED-THRESHOLD <size>",
    "    Validated and ignored: elements of all sizes use the same encoding.",
    "RELOAD [option ...]",
    "    Save the data (unless NOSAVE) and reload it. MERGE: allow keys",
    "    that already exist; NOFLUSH: keep the existing data.",
    "REPLICATE <word> [<word> ...]",
    "    Send the arguments to the replicas as a command, without executing it locally.",
    "REPLYBUFFER PEAK-RESET-TIME <NEVER|RESET|time>",
    "    Set the interval in milliseconds at which a client's peak output size is reset.",
    "REPLYBUFFER RESIZING <0|1>",
    "    Enable or disable shrinking of clients' output buffers.",
    "RESTART [<milliseconds>] | CRASH-AND-RECOVER [<milliseconds>]",
    "    Restart the server after a delay: gracefully, with the configuration rewritten, or as if it",
    "    had crashed.",
    "SEGFAULT",
    "    Crash the process immediately.",
    "SET-ACTIVE-EXPIRE <0|1>",
    "    With 0, keys expire only when they are accessed.",
    "SET-SKIP-CHECKSUM-VALIDATION <0|1>",
    "    With 1, skip checksum verification of RDB files and RESTORE payloads.",
    "SET-DISABLE-DENY-SCRIPTS <0|1>",
    "    With 1, scripts may call any command.",
    "SLOTMIGRATION PREVENT-PAUSE <0|1>",
    "    With 1, slot exports do not pause writes, so the slots stay on this node.",
    "SLOTMIGRATION PREVENT-FAILOVER <0|1>",
    "    With 1, this node does not take ownership of imported slots.",
    "SLEEP <seconds>",
    "    Block the server for the given number of seconds.",
];

/// Implements `DEBUG`. The subcommands are split over a chain of functions, each of which passes
/// unknown subcommands to the next.
fn debug(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let words: Vec<Vec<u8>> = argv[1..].iter().map(|a| a.to_ascii_lowercase()).collect();
    let words: Vec<&[u8]> = words.iter().map(|w| &w[..]).collect();
    match words.as_slice() {
        [b"help"] => crate::rows::reply_help(ex.core.out(id), "DEBUG", HELP),
        [b"sleep", seconds] => match std::str::from_utf8(seconds)
            .ok()
            .and_then(|s| s.parse::<f64>().ok())
        {
            Some(s) if (0.0..1e6).contains(&s) => {
                ex.core.host.sleep(Duration::from_secs_f64(s));
                write::ok(ex.core.out(id));
            }
            // Valkey treats a non-numeric argument as zero.
            _ => write::ok(ex.core.out(id)),
        },
        [b"config-rewrite-force-all"] => {
            match crate::settings::config_command::rewrite_file(ex, true) {
                Ok(()) => write::ok(ex.core.out(id)),
                Err(e) => ex
                    .core
                    .reply_error(id, &format!("ERR CONFIG-REWRITE-FORCE-ALL failed: {e}")),
            }
        }
        [b"log", _] => {
            tracing::warn!("DEBUG LOG: {}", String::from_utf8_lossy(argv[2]));
            write::ok(ex.core.out(id));
        }
        [b"change-repl-id"] => {
            tracing::info!("Changing the replication ID because of DEBUG CHANGE-REPL-ID");
            ex.replicas.renew_id(&mut ex.core);
            write::ok(ex.core.out(id));
        }
        [b"client-eviction"] => match ex.core.config.get("maxmemory-clients") {
            "0" => ex
                .core
                .reply_error(id, "ERR maxmemory-clients is disabled."),
            _ => {
                let text = describe_client_memory(&ex.core);
                reply_text(ex, id, text.as_bytes());
            }
        },
        [b"replicate", _, ..] => {
            // Do nothing under `durability quorum`. These arguments are arbitrary, and the Raft log
            // may only contain commands that every member can execute.
            if !ex.core.shard.journal.gates_replies() {
                ex.append_to_stream(&argv[2..]);
            }
            write::ok(ex.core.out(id));
        }
        [b"panic", ..] => panic!(
            "DEBUG PANIC called at Unix time {}",
            ex.core.now.unix_ms() / 1000
        ),
        [b"assert", ..] => panic!("DEBUG ASSERT: assertion failed"),
        [kind @ (b"restart" | b"crash-and-recover"), rest @ ..] if rest.len() <= 1 => {
            let delay = rest
                .first()
                .map_or(Some(0), |ms| holdfast_resp::parse_i64(ms));
            let Some(delay) = delay else {
                return ex.core.reply_error(id, NOT_AN_INTEGER);
            };
            let delay = Duration::from_millis(u64::try_from(delay).unwrap_or(0));
            if *kind == b"restart" {
                return restart(ex, id, delay);
            }
            shutdown::crash_and_recover(&ex.core, delay);
            ex.core.reply_error(id, NOT_RESTARTED);
        }
        [b"segfault", ..] => {
            tracing::error!("DEBUG SEGFAULT: terminating the process");
            std::process::abort();
        }
        [b"protocol", kind] => protocol(ex, id, kind),
        [b"error", _] => {
            let mut line = [b"-", argv[2]].concat();
            line.iter_mut()
                .filter(|c| matches!(**c, b'\r' | b'\n'))
                .for_each(|c| *c = b' ');
            line.extend(b"\r\n");
            ex.core.reply_raw_error(id, &line);
        }
        _ => debug_cluster(ex, id, argv, &words),
    }
}

/// Handles the cluster subcommands. `words` holds the arguments in lowercase.
fn debug_cluster(ex: &mut Executor, id: ConnId, argv: &[&[u8]], words: &[&[u8]]) {
    match words {
        // The control thread owns the cluster bus, so these are deferred to it.
        [
            b"drop-cluster-packet-filter"
            | b"close-cluster-link-on-packet-drop"
            | b"disable-cluster-random-ping"
            | b"disable-cluster-reconnection",
            _,
        ] if !ex.core.settings.mode.is_cluster() => write::ok(ex.core.out(id)),
        [b"clusterlink", b"kill", _, _] if !ex.core.settings.mode.is_cluster() => {
            ex.core.reply_error(
                id,
                "ERR Debug option only available for cluster mode enabled setup!",
            )
        }
        [
            b"drop-cluster-packet-filter"
            | b"close-cluster-link-on-packet-drop"
            | b"disable-cluster-random-ping"
            | b"disable-cluster-reconnection",
            _,
        ]
        | [b"clusterlink", b"kill", _, _] => match ex.core.is_executing_transaction() {
            true => ex
                .core
                .reply_error(id, "ERR not allowed in a transaction with data"),
            false => ex.core.defer(id, argv),
        },
        [b"slotmigration", b"prevent-pause" | b"prevent-failover", _] => {
            match ex.core.settings.mode.is_cluster() && !ex.core.is_executing_transaction() {
                true => ex.core.defer(id, argv),
                false => write::ok(ex.core.out(id)),
            }
        }
        _ => debug_dataset(ex, id, argv, words),
    }
}

/// Handles the subcommands that save, load or populate the keyspace.
fn debug_dataset(ex: &mut Executor, id: ConnId, argv: &[&[u8]], words: &[&[u8]]) {
    match words {
        // During a load, these would save a partial dataset as if it were complete, or discard the
        // data being loaded.
        [b"reload" | b"loadaof" | b"populate", ..] if ex.persist.is_loading() => {
            ex.core.reply_error(id, LOADING);
        }
        // `DEBUG` is not flagged as a write, so check here whether writes are paused for a slot
        // migration or leadership transfer.
        [b"populate", ..] if ex.core.shard.served.is_paused() => {
            ex.core
                .reply_error(id, "TRYAGAIN Writes are pending on this node");
        }
        [b"ext-storage", rest @ ..] => tiering::debug_command(ex, id, argv, rest),
        [b"reload", options @ ..] => reload(ex, id, options),
        [b"loadaof"] if ex.core.shard.journal.gates_replies() => ex
            .core
            .reply_error(id, crate::persistence::commands::KEPT_BY_LOG),
        [b"loadaof"] => match loading::reload_aof(ex, id) {
            Some(true) => write::ok(ex.core.out(id)),
            Some(false) => ex.core.reply_error(id, NOT_RELOADED),
            None => {}
        },
        [b"aof-flush-sleep", us] => {
            let us = holdfast_resp::parse_i64(us).unwrap_or(0).max(0) as u64;
            ex.aof.delay_aof(Duration::from_micros(us));
            write::ok(ex.core.out(id));
        }
        [b"populate", count, rest @ ..] if rest.len() <= 2 => {
            let count = holdfast_resp::parse_i64(count).filter(|n| *n >= 0);
            let size = match rest {
                [_, size] => holdfast_resp::parse_i64(size).filter(|n| *n >= 0),
                _ => Some(0),
            };
            let (Some(count), Some(size)) = (count, size) else {
                return ex
                    .core
                    .reply_error(id, "ERR value is out of range, must be positive");
            };
            let bytes = (count as usize).saturating_mul(size as usize + 64);
            if ex.core.shard.journal.gates_replies() {
                // Only the primary may create keys. Refuse as well while the shard replicates an
                // external server, because the shard must then contain only that server's keys.
                if ex.core.shard.journal.serving().is_none() || ex.core.role().is_copy() {
                    return ex.core.reply_error(id, NOT_A_PRIMARY);
                }
                if bytes > ex.core.settings.write_bytes_max {
                    return ex.core.reply_error(id, WRITE_TOO_LARGE);
                }
            }
            let prefix = argv.get(3).copied().unwrap_or(b"key").to_vec();
            let bytes = bytes.saturating_add((count as usize).saturating_mul(prefix.len()));
            let copies = if ex.core.shard.journal.gates_replies() {
                4
            } else {
                1
            };
            if bytes.saturating_add(size as usize).saturating_mul(copies) as u64
                > ex.core.host.memory_room() / 5 * 4
            {
                return ex
                    .core
                    .reply_error(id, holdfast_engine::CmdError::NO_MEMORY_TEXT);
            }
            populate(ex, id, &prefix, count as u64, size as usize);
            write::ok(ex.core.out(id));
        }
        _ => debug_values(ex, id, argv, words),
    }
}

/// Handles the subcommands that inspect keys and values.
fn debug_values(ex: &mut Executor, id: ConnId, argv: &[&[u8]], words: &[&[u8]]) {
    if let [
        b"object" | b"htstats-key" | b"listpack" | b"quicklist",
        _,
        ..,
    ] = words
        && ex
            .core
            .engine
            .load_cold(ex.core.conns[id].db, argv[2])
            .is_err()
    {
        return ex.core.reply_error(id, UNREADABLE);
    }
    match words {
        [b"digest"] => match ex.core.engine.try_digest() {
            Ok(digest) => write::simple(ex.core.out(id), &to_hex(&digest)),
            Err(_) => ex.core.reply_error(id, UNREADABLE),
        },
        [b"digest-value", ..] => {
            let db = ex.core.conns.get(id).map_or(0, |c| c.db);
            write::array(ex.core.out(id), argv.len() - 2);
            for key in &argv[2..] {
                match ex.core.engine.try_digest_value(db, key) {
                    Ok(digest) => write::simple(ex.core.out(id), &to_hex(&digest)),
                    Err(_) => ex.core.reply_error(id, UNREADABLE),
                }
            }
        }
        [b"object", _, rest @ ..] => {
            let fast = rest.first() == Some(&&b"fast"[..]);
            let db = ex.core.conns[id].db;
            let known = ex
                .core
                .key_info(db, argv[2], Mode::Apply)
                .zip(ex.core.engine.value_info(db, argv[2]));
            match known {
                Some((key, value)) => {
                    // The last access time, truncated below to the 24 bits of Valkey's LRU clock.
                    let accessed_s =
                        (ex.core.now.unix_ms() / 1000).saturating_sub(u64::from(key.idle_s));
                    let serialized = match fast {
                        true => String::new(),
                        false => format!(" serializedlength:{}", value.serialized_len),
                    };
                    let mut text = format!(
                        "Value at:0x0 refcount:1 encoding:{}{serialized} lru:{} lru_seconds_idle:{}",
                        key.encoding,
                        accessed_s & 0xff_ffff,
                        key.idle_s
                    );
                    if let Some((len, nodes, bytes)) = value.list.filter(|_| !fast) {
                        let average = len as f64 / nodes as f64;
                        let max = ex.core.config.int("list-max-listpack-size");
                        let compressed = u8::from(ex.core.config.int("list-compress-depth") != 0);
                        text += &format!(
                            " ql_nodes:{nodes} ql_avg_node:{average:.2} ql_listpack_max:{max} \
                             ql_compressed:{compressed} ql_uncompressed_size:{bytes}"
                        );
                    }
                    write::simple(ex.core.out(id), &text);
                }
                None => ex.core.reply_error(id, "ERR no such key"),
            }
        }
        [b"htstats", n, ..] => {
            let Some(n) = holdfast_resp::parse_i64(n) else {
                return ex.core.reply_error(id, NOT_AN_INTEGER);
            };
            match u16::try_from(n)
                .ok()
                .and_then(|db| ex.core.engine.describe_keyspace(db))
            {
                None => ex.core.reply_error(id, "ERR Out of range database"),
                Some(text) => reply_text(ex, id, text.as_bytes()),
            }
        }
        [b"htstats-key", _, ..] => {
            let db = ex.core.conns[id].db;
            match (ex.core.key_exists(db, argv[2]), ex.core.engine.describe_table(db, argv[2])) {
                (false, _) => ex.core.reply_error(id, "ERR no such key"),
                (true, None) => ex.core.reply_error(
                    id,
                    "ERR The value stored at the specified key is not represented using an hash table",
                ),
                (true, Some(text)) => reply_text(ex, id, text.as_bytes()),
            }
        }
        [kind @ (b"listpack" | b"quicklist"), _, rest @ ..]
            if rest.is_empty() || (*kind == b"quicklist" && rest.len() == 1) =>
        {
            encoded(ex, id, kind, argv[2]);
        }
        _ => debug_switches(ex, id, argv, words),
    }
}

/// Handles the subcommands that set test switches.
fn debug_switches(ex: &mut Executor, id: ConnId, argv: &[&[u8]], words: &[&[u8]]) {
    match words {
        [b"set-active-expire", n] => ex.core.switches.active_expire = *n != b"0",
        [b"set-skip-checksum-validation", n] => {
            ex.core.switches.ignore_checksums = *n != b"0";
            ex.apply_config();
        }
        [b"set-disable-deny-scripts", n] => ex.scripts.call_anything = *n != b"0",
        [b"pause-cron", n] => ex.core.switches.cron_paused = *n != b"0",
        [b"client-enforce-reply-list", n] => {
            ex.core.switches.unauthenticated_get_nothing = *n != b"0";
        }
        [b"replybuffer", b"resizing", n] => ex.core.switches.resizes_replies = *n != b"0",
        [b"replybuffer", b"peak-reset-time", time] => {
            ex.core.switches.reply_peak_ms = match *time {
                b"never" => u64::MAX,
                b"reset" => REPLY_PEAK_MS,
                ms => match holdfast_resp::parse_i64(ms).and_then(|n| u64::try_from(n).ok()) {
                    Some(ms) => ms,
                    None => return ex.core.reply_error(id, NOT_AN_INTEGER),
                },
            };
        }
        [b"force-tls-write-error", n] => match holdfast_resp::parse_i64(n) {
            Some(n @ (0 | 1)) => {
                ex.core.host.hold_tls_writes(n == 1);
                ex.core.for_driver.tls_writes_resumed = n == 0;
            }
            Some(_) => return ex.core.reply_error(id, "ERR Value must be 0 or 1"),
            None => return ex.core.reply_error(id, NOT_AN_INTEGER),
        },
        // Validated but ignored: list elements are packed the same way regardless of size.
        [b"quicklist-packed-threshold", size] => {
            const BYTES_MAX: u64 = (4 << 30) - (1 << 20);
            let size = std::str::from_utf8(size).ok().and_then(parse_memory);
            if size.is_none_or(|n| n > BYTES_MAX) {
                let text = "ERR argument must be a memory value bigger than 1 and smaller than 4gb";
                return ex.core.reply_error(id, text);
            }
        }
        // Accepted and ignored, because they control Valkey mechanisms that Holdfast does not have:
        // resizing a whole hash table at once, protected clients, and child processes.
        [
            b"dict-resizing"
            | b"hashtable-can-abort-shrink"
            | b"protect-client"
            | b"unprotect-client"
            | b"force-free-primary-async",
            _,
        ] => {}
        [b"pause-after-fork", n] => ex.replicas.set_pauses(*n != b"0"),
        [b"delay-rdb-client-free-seconds", seconds] => {
            let seconds = holdfast_resp::parse_i64(seconds).and_then(|n| u64::try_from(n).ok());
            ex.replicas.set_grace(seconds.unwrap_or(0));
        }
        _ => {
            let sub = String::from_utf8_lossy(argv[1]);
            let text = format!(
                "ERR unknown subcommand or wrong number of arguments for '{sub}'. Try DEBUG HELP."
            );
            return ex.core.reply_error(id, &text);
        }
    }
    write::ok(ex.core.out(id));
}

const NOT_A_PRIMARY: &str = "READONLY Under 'durability quorum', keys can only be created on the shard's primary, which \
     logs them";
const WRITE_TOO_LARGE: &str = "ERR These keys exceed 'durability-max-write-size'";
const NOT_RESTARTED: &str = "ERR failed to restart the server. Check server logs.";

/// Shuts down gracefully, then re-executes the program with the same command line.
fn restart(ex: &mut Executor, id: ConnId, delay: Duration) {
    if ex.core.config.file().is_some()
        && let Err(error) = crate::settings::config_command::rewrite_file(ex, false)
    {
        tracing::warn!("Can't restart: failed to write the configuration: {error}");
        return ex.core.reply_error(id, NOT_RESTARTED);
    }
    ex.core.switches.restart_after = Some(delay);
    let options = ShutdownOptions {
        now: true,
        ..ShutdownOptions::default()
    };
    shutdown::begin_shutdown(ex, options, Some(id));
    if ex.core.run_state() == RunState::Running {
        // The shutdown failed, and the client has already received the error.
        ex.core.switches.restart_after = None;
    }
}

/// Prints the size of the value at `key` to stdout. Replies with an error unless the value has the
/// given encoding.
fn encoded(ex: &mut Executor, id: ConnId, encoding: &[u8], key: &[u8]) {
    let db = ex.core.conns[id].db;
    let Some(info) = ex.core.key_info(db, key, Mode::Apply) else {
        return ex.core.reply_error(id, "ERR no such key");
    };
    let encoding = String::from_utf8_lossy(encoding).into_owned();
    if info.encoding != encoding {
        return ex
            .core
            .reply_error(id, &format!("ERR Not a {encoding} encoded object."));
    }
    let text = format!(
        "{encoding} {key:?}: {} bytes\n",
        info.value_bytes,
        key = String::from_utf8_lossy(key)
    );
    ex.core.host.print(text);
    let mut name = encoding;
    name[..1].make_ascii_uppercase();
    write::simple(
        ex.core.out(id),
        &format!("{name} structure printed on stdout"),
    );
}

/// Creates `count` keys named `prefix:n`, skipping existing ones. If `size` is nonzero, values are
/// truncated or zero-padded to that length.
fn populate(ex: &mut Executor, id: ConnId, prefix: &[u8], count: u64, size: usize) {
    let db = ex.core.conns[id].db;
    let logs = ex.core.shard.journal.gates_replies();
    for n in 0..count {
        let digits = n.to_string();
        let key = [prefix, b":", digits.as_bytes()].concat();
        if ex.core.key_exists(db, &key) {
            continue;
        }
        let mut value = [b"value:", digits.as_bytes()].concat();
        if size > 0 {
            value.resize(size, 0);
        }
        if logs {
            // Create the key with `SET`, so that it is logged and reaches the other members. Later
            // commands in the log may refer to it.
            ex.core.execute_quietly(db, &[b"SET", &key, &value]);
            continue;
        }
        ex.core
            .engine
            .load_key(db, &key, None, Value::Str(StrValue::new(&value)));
        if n.is_multiple_of(64) {
            ex.core.spill_blocking();
        }
    }
    if logs {
        ex.core.note_written();
    }
}

fn reload(ex: &mut Executor, id: ConnId, options: &[&[u8]]) {
    let mut how = Reload {
        flush: true,
        merge: false,
    };
    let mut save = true;
    for option in options {
        match *option {
            b"merge" => how.merge = true,
            b"noflush" => how.flush = false,
            b"nosave" => save = false,
            _ => {
                return ex.core.reply_error(
                    id,
                    "ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.",
                );
            }
        }
    }
    if !ex.persist.is_enabled() {
        return ex
            .core
            .reply_error(id, crate::persistence::commands::KEPT_BY_LOG);
    }
    ex.persist.cancel_background_save(&mut ex.core, &mut ex.aof);
    if save && persistence::save_now(ex).is_err() {
        return ex.core.reply_error(id, "ERR");
    }
    let may_be_copy = ex.core.may_be_copy();
    match ex.persist.load_now(&mut ex.core, may_be_copy, how) {
        Ok(()) => {
            tracing::info!("DB reloaded by DEBUG RELOAD");
            write::ok(ex.core.out(id));
        }
        Err(()) => ex.core.reply_error(
            id,
            "ERR Error trying to load the RDB dump, check server logs.",
        ),
    }
}

fn protocol(ex: &mut Executor, id: ConnId, kind: &[u8]) {
    let proto = ex.core.conns[id].proto;
    let out = ex.core.out(id);
    match kind {
        b"string" => write::bulk(out, b"Hello World"),
        b"integer" => write::int(out, 12345),
        b"double" => {
            // Valkey's client tests expect this value.
            #[expect(clippy::approx_constant)]
            write::double(out, proto, 3.141)
        },
        b"null" => write::null(out, proto),
        b"array" => {
            write::array(out, 3);
            (0..3).for_each(|n| write::int(out, n));
        }
        b"set" => {
            write::set(out, proto, 3);
            (0..3).for_each(|n| write::int(out, n));
        }
        b"map" => {
            write::map(out, proto, 3);
            for n in 0..3 {
                write::int(out, n);
                write::boolean(out, proto, n == 1);
            }
        }
        b"push" if proto == holdfast_resp::Proto::Resp3 => {
            // Push messages follow the reply to the command.
            write::bulk(out, b"Some real reply following the push reply");
            write::push(out, proto, 2);
            write::bulk(out, b"server-cpu-usage");
            write::int(out, 42);
        }
        b"push" => ex.core.reply_error(id, "ERR RESP2 is not supported by this command"),
        b"verbatim" => write::verbatim(out, proto, b"txt", b"This is a verbatim\nstring"),
        b"true" => write::boolean(out, proto, true),
        b"false" => write::boolean(out, proto, false),
        b"bignum" => write::big_number(out, proto, "1234567999999999999999999999999999999"),
        b"attrib" => {
            if proto == holdfast_resp::Proto::Resp3 {
                write::attribute(out, 1);
                write::bulk(out, b"key-popularity");
                write::array(out, 2);
                write::bulk(out, b"key:123");
                write::int(out, 90);
            }
            write::bulk(out, b"Some real reply following the attribute");
        }
        _ => ex.core.reply_error(
            id,
            "ERR Wrong protocol type name. Please use one of the following: string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false",
        ),
    }
}

/// The command table entries for this module.
pub(super) const COMMANDS: &[ServerCommand] =
    &Group::Server.commands([Row::command("debug", -2, debug)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript loading stale protected uses_position")
        .docs("1.0.0", "")
        .summary("Provides commands for testing and debugging the server.")
        .syscmd()]);
