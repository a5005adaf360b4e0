//! Tests of the append-only file and its rewriting, on an in-memory disk.

mod bases;
mod disk;
mod power;
mod syncs;
mod unsaved;

use super::Test;
use super::replication::File;
use crate::connection::output::HeldKind;
use crate::connection::{ConnId, HELD_PER_CONNECTION_MAX};
use crate::core::RunState;
use crate::core::files::Loaded;
use crate::core::host::Host;
use crate::core::sinks::Piece;
use crate::journal::JournalPos;
use crate::persistence::aof::AofState;
use crate::persistence::command_stream::FileStream;
use crate::persistence::rdb::aux_fields::StreamStart;
use crate::persistence::rdb::load::{Purpose, SHORT_LOAD_MS, SyncLoad};
use crate::replication::primary;
use crate::replication::replica::{Stage, StreamFacts};
use crate::shutdown::ShutdownOptions;
use bytes::Bytes;
use disk::{Behind, Disk, node, node_on_slow_disk};
use holdfast_resp::write;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Appends `bytes` to the append-only file, and sets the replication offset to `end`.
fn append(t: &mut Test, bytes: &[u8], end: u64) {
    let journal = t.ex.core.shard.journal.plain().expect("no log of a shard");
    journal.set_position(JournalPos(end));
    t.ex.write_to_sinks(Piece::of_file(bytes));
}

/// A truncated incremental file is loaded if all later files are empty. That happens when a rewrite
/// created the next file but could not open it, so writes continued in the previous one.
#[test]
fn truncated_file_is_loaded_if_later_files_are_empty() {
    let whole = "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n";
    let torn = format!("{whole}*3\r\n$3\r\nSE");
    let manifest = "file a seq 1 type i\nfile b seq 2 type i\n";
    // A base file was complete before the next file was started, so it must not be truncated.
    let base = "file a seq 1 type b\nfile b seq 1 type i\n";
    for (manifest, next, is_loaded) in [
        (manifest, "", true),
        (manifest, whole, false),
        (base, "", false),
    ] {
        let (mut t, files, dir) = node(&[("appendonly", "yes")]);
        for (name, content) in [
            ("appendonly.aof.manifest", manifest),
            ("a", &torn[..]),
            ("b", next),
        ] {
            let written = files.replace_file(&dir.join(name), content.as_bytes());
            written.expect("a file");
        }
        assert_eq!(t.ex.begin_persistence(), Ok(()));
        while t.ex.is_loading() {
            t.pass(1);
        }
        assert_eq!(t.ex.fatal().is_none(), is_loaded);
        if is_loaded {
            let id = t.connect();
            t.send(id, "GET k\n");
            assert_eq!(t.read(id), "$1\nv\n");
            assert_eq!(files.get(&dir.join("a")).expect("cut"), whole.as_bytes());
        }
    }
}

/// Startup must fail if the file has zeros in place of written data, which a power failure can
/// cause. The bytes after the zeros may start in the last line of a command, and so look valid.
#[test]
fn a_file_with_a_hole_stops_the_start() {
    let mut incr = Vec::new();
    write::command(&mut incr, &["SET", "a", "1"]);
    incr.extend_from_slice(&[0; 100]);
    incr.extend_from_slice(b"2\r\n");
    write::command(&mut incr, &["SET", "c", "3"]);
    let mut t = starting_from(&incr);
    while t.ex.is_loading() {
        t.pass(1);
    }
    assert!(t.ex.fatal().is_some());
}

/// Startup must fail if the append-only file's base is an empty RDB file, which copying it to a
/// full disk can produce. The incremental file would otherwise be applied without the data that it
/// builds on. An empty base in command format is valid.
#[test]
fn an_empty_base_stops_the_start() {
    for incr in ["", "*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n"] {
        for (base, is_damaged) in [("a.1.base.rdb", true), ("a.1.base.aof", false)] {
            let (mut t, files, dir) = node(&[("appendonly", "yes")]);
            let manifest = format!("file {base} seq 1 type b\nfile b seq 1 type i\n");
            files.put(&dir.join("appendonly.aof.manifest"), manifest.as_bytes());
            files.put(&dir.join(base), b"");
            files.put(&dir.join("b"), incr.as_bytes());
            assert_eq!(t.ex.begin_persistence().is_err(), is_damaged, "{base}");
        }
    }
}

/// Startup must fail if a single append-only file in the pre-manifest format cannot be read, for
/// example because another user owns it. Ignoring the file would start the node without its data.
#[test]
fn an_old_file_that_cannot_be_read_stops_the_start() {
    let (mut t, files, dir) = node(&[("appendonly", "yes")]);
    // Make reads in the parent directory of `appendonlydir` fail.
    files.put(dir.parent().expect("a directory"), b"");
    assert!(t.ex.begin_persistence().is_err());
}

/// Checks that the node exits if it cannot open the append-only file. Otherwise client writes would
/// be lost at the next restart.
#[test]
fn node_exits_if_the_append_only_file_cannot_be_opened() {
    let (mut t, files, dir) = node(&[("appendonly", "yes")]);
    files.put(
        &dir.join("appendonly.aof.manifest"),
        b"file a seq 1 type i\n",
    );
    files.put(&dir.join("a"), b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n");
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    // From here on, the file cannot be opened for appending.
    files.is_stuck.store(true, Ordering::Relaxed);
    while t.ex.is_loading() {
        t.pass(1);
    }
    assert!(t.ex.fatal().is_some());
    assert_eq!(t.ex.core.run_state(), RunState::Done);
}

/// Reloading the append-only file at run time must not append its commands to the file again.
/// Otherwise the next startup would execute those commands twice.
#[test]
fn what_is_loaded_while_the_server_runs_is_not_logged_again() {
    let incr = b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n";
    let (mut t, files, dir) = node(&[("appendonly", "yes")]);
    let (path, manifest) = (dir.join("a"), dir.join("appendonly.aof.manifest"));
    files.replace_file(&path, incr).expect("a file");
    let written = files.replace_file(&manifest, b"file a seq 1 type i\n");
    written.expect("a file");
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    while t.ex.is_loading() {
        t.pass(1);
    }
    assert_eq!(crate::loading::load_aof_now(&mut t.ex), Ok(()));
    t.pass(1);
    assert_eq!(files.get(&path).expect("a file"), incr);
}

/// Returns a node that has started loading an append-only file with these commands.
fn starting(commands: &[&[&str]]) -> Test {
    let mut incr = Vec::new();
    commands
        .iter()
        .for_each(|argv| write::command(&mut incr, argv));
    starting_from(&incr)
}

/// Like [`starting`], with the file's raw bytes.
fn starting_from(incr: &[u8]) -> Test {
    let directives = [("appendonly", "yes"), ("enable-debug-command", "yes")];
    let (mut t, files, dir) = node(&directives);
    let manifest = b"file a seq 1 type i\n";
    for (name, content) in [("appendonly.aof.manifest", &manifest[..]), ("a", incr)] {
        let written = files.replace_file(&dir.join(name), content);
        written.expect("a file");
    }
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    t
}

/// Clients get `-LOADING` while a long script from the append-only file runs, because health checks
/// need a reply during the load. Redis before 5 wrote scripts to the file.
#[test]
fn clients_get_loading_while_a_long_script_from_the_file_runs() {
    let script = "redis.call('set', 'k', 1) for i = 1, 1000000 do end redis.call('incr', 'k')";
    let mut t = starting(&[&["EVAL", script, "0"], &["INCR", "k"]]);
    while t.ex.is_loading() {
        t.pass(1);
    }
    t.slice_scripts();
    let (id, other) = (t.connect(), t.connect());
    t.send(id, "DEBUG LOADAOF\nDBSIZE\n");
    for _ in 0..10 {
        t.pass(1);
    }
    assert!(t.ex.scripts.is_paused());
    t.send(other, "PING\n");
    assert_eq!(t.read(other), "", "it may be a short load");
    t.pass(SHORT_LOAD_MS);
    let loading = "-LOADING Valkey is loading the dataset in memory\n";
    assert_eq!((&t.read(other)[..], &t.read(id)[..]), (loading, ""));
    t.finish_scripts();
    while t.ex.is_loading() {
        t.pass(1);
    }
    assert_eq!(t.read(id), "+OK\n:1\n");
    t.send(other, "GET k\nINCR k\n");
    assert_eq!(t.read(other), "$1\n3\n:4\n");
}

/// Startup fails if a long-running script in the append-only file fails. Otherwise the script's
/// writes would be missing.
#[test]
fn a_long_script_of_the_file_that_fails_stops_the_start() {
    let script = "for i = 1, 100000 do end redis.call('nosuchcommand')";
    let mut t = starting(&[&["EVAL", script, "0"]]);
    t.slice_scripts();
    let mut was_paused = false;
    while t.ex.is_loading() {
        t.pass(1);
        was_paused |= t.ex.scripts.is_paused();
    }
    assert!(was_paused && t.ex.fatal().is_some());
}

/// Loading an append-only file skips the `PUBLISH` commands that earlier versions wrote to it, so
/// subscribers do not receive old messages. The file in this test also has a timestamp annotation
/// inside a transaction, which must be accepted.
#[test]
fn a_start_publishes_no_old_message() {
    let mut incr = Vec::new();
    write::command(&mut incr, &["PUBLISH", "c", "m"]);
    write::command(&mut incr, &["MULTI"]);
    incr.extend_from_slice(b"#TS:1\r\n");
    write::command(&mut incr, &["PUBLISH", "c", "m"]);
    write::command(&mut incr, &["SET", "k", "v"]);
    write::command(&mut incr, &["EXEC"]);
    let mut t = starting_from(&incr);
    let [listener, id] = [(); 2].map(|()| t.connect());
    t.send(listener, "SUBSCRIBE c\n");
    while t.ex.is_loading() {
        t.pass(1);
    }
    assert_eq!(t.ex.fatal(), None);
    let subscribed = "*3\n$9\nsubscribe\n$1\nc\n:1\n";
    assert_eq!(t.read(listener), subscribed);
    t.send(id, "GET k\n");
    assert_eq!(t.read(id), "$1\nv\n");
}

/// `DEBUG RELOAD` and `DEBUG LOADAOF` are rejected during a load. Otherwise a partial data set
/// would overwrite the complete file.
#[test]
fn nothing_is_reloaded_while_a_file_is_loaded() {
    let (mut t, files, _) = node(&[("enable-debug-command", "yes")]);
    t.ex.persist.enable();
    t.ex.persist
        .begin_loading(&t.ex.core, &t.ex.aof, None, Purpose::Start);
    let id = t.connect();
    t.send(id, "DEBUG RELOAD\nDEBUG LOADAOF\n");
    let loading = "-LOADING Valkey is loading the dataset in memory\n";
    assert_eq!(t.read(id), loading.repeat(2));
    assert!(files.get(&t.ex.core.config.path("dump.rdb")).is_err());
}

/// Startup empties an incremental file that the manifest does not list. Such a file remains if the
/// node crashed before the manifest was renamed into place.
#[test]
fn file_missing_from_the_manifest_is_truncated() {
    let (mut t, files, dir) = node(&[("appendonly", "yes")]);
    let path = dir.join("appendonly.aof.1.incr.aof");
    let old = files.replace_file(&path, b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n");
    old.expect("a file");
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    assert_eq!(files.get(&path).expect("a file"), b"");
}

/// A node must be able to start on a full disk. It must also delete the obsolete files listed in
/// the manifest, because they may be what fills the disk.
#[test]
fn a_node_starts_on_a_full_disk() {
    let (mut t, files, dir) = node(&[("appendonly", "yes")]);
    let manifest = b"file old seq 1 type h\nfile a seq 2 type i\n";
    files.put(&dir.join("appendonly.aof.manifest"), manifest);
    files.put(&dir.join("old"), b"*1\r\n$4\r\nPING\r\n");
    files.put(&dir.join("a"), b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n");
    files.is_full.store(true, Ordering::Relaxed);
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    while t.ex.is_loading() {
        t.pass(1);
    }
    assert_eq!(t.ex.fatal(), None);
    let id = t.connect();
    t.send(id, "GET n\n");
    assert_eq!(t.read(id), "$1\n1\n");
    assert!(files.get(&dir.join("old")).is_err());
}

/// `CONFIG SET appendonly no` clears the write error. An operator who disables the file because the
/// disk is full expects writes to resume.
#[test]
fn disabling_the_append_only_file_clears_the_write_error() {
    let (mut t, files, _) = node(&[("appendonly", "yes")]);
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    files.is_full.store(true, Ordering::Relaxed);
    t.pass(1000);
    let id = t.connect();
    t.send(id, "SET k v\n");
    assert!(t.read(id).starts_with("-MISCONF Errors writing"));
    t.send(id, "CONFIG SET appendonly no\nSET k v\n");
    assert_eq!(t.read(id), "+OK\n+OK\n");
}

/// Enabling `appendonly` at run time must use new file names. With reused names, a startup after a
/// crash could read a mix of old and new files.
#[test]
fn enabling_appendonly_at_runtime_uses_new_file_names() {
    let (mut t, files, dir) = node(&[]);
    let manifest = |n: u8| {
        format!(
            "file appendonly.aof.{n}.base.rdb seq {n} type b\n\
             file appendonly.aof.{n}.incr.aof seq {n} type i\n"
        )
    };
    let path = dir.join("appendonly.aof.manifest");
    let name = |kind: &str| dir.join(format!("appendonly.aof.1.{kind}"));
    let old = ["base.rdb", "incr.aof"].map(name);
    files.put(&path, manifest(1).as_bytes());
    old.iter().for_each(|old| files.put(old, b""));
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    files.completes.store(true, Ordering::Relaxed);
    let id = t.connect();
    t.send(id, "CONFIG SET appendonly yes\n");
    t.pass(1);
    let text = files.get(&path).expect("a manifest");
    assert_eq!(String::from_utf8_lossy(&text), manifest(2));
    assert!(old.iter().all(|old| files.get(old).is_err()));
}

/// Checks that the new base file is removed if the manifest cannot be written. Otherwise the disk
/// would stay full.
#[test]
fn base_is_removed_if_the_manifest_cannot_be_written() {
    let (mut t, files, dir) = node(&[("appendonly", "yes")]);
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    let id = t.connect();
    t.send(id, "BGREWRITEAOF\n");
    assert!(t.ex.aof.rewriting().is_some());
    files.is_full.store(true, Ordering::Relaxed);
    files.completes.store(true, Ordering::Relaxed);
    t.pass(1);
    assert!(t.ex.aof.rewriting().is_none());
    let has_base = |n: u8| {
        let base = dir.join(format!("appendonly.aof.{n}.base.rdb"));
        files.get(&base).is_ok()
    };
    assert!(has_base(1) && !has_base(2));
}

/// Cancelling a rewrite removes its temporary base file. The file can exist because the rewrite may
/// have finished writing it just before the cancellation.
#[test]
fn base_of_a_cancelled_rewrite_is_removed() {
    let (mut t, files, _) = node(&[("appendonly", "yes")]);
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    let id = t.connect();
    t.send(id, "BGREWRITEAOF\n");
    let name = format!("temp-rewriteaof-bg-{}.aof", std::process::id());
    let base = t.ex.core.config.path(&name);
    files.put(&base, b"VALKEY");
    t.send(id, "CONFIG SET appendonly no\n");
    assert!(files.get(&base).is_err());
}

/// `CONFIG SET dir` must affect only RDB files, not the append-only files. If a rewrite used the
/// new directory, the next startup would load the old files and miss all later writes.
#[test]
fn the_files_stay_where_the_next_start_looks_for_them() {
    let directives = [("appendonly", "yes"), ("enable-protected-configs", "yes")];
    let (mut t, files, dir) = node(&directives);
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    let id = t.connect();
    t.send(id, "CONFIG SET dir /backups\n");
    assert_eq!(t.read(id), "+OK\n");
    t.send(id, "BGREWRITEAOF\n");
    files.completes.store(true, Ordering::Relaxed);
    (0..10).for_each(|_| t.pass(1000));
    assert!(t.ex.aof.rewriting().is_none());
    let manifest = files.get(&dir.join("appendonly.aof.manifest"));
    let manifest = String::from_utf8(manifest.expect("a manifest")).expect("text");
    assert!(manifest.contains("appendonly.aof.2.base.rdb"), "{manifest}");
}

/// Checks that a rewrite is not immediately followed by another. Otherwise a rewrite would always
/// be running under a heavy write load.
#[test]
fn a_rewrite_is_not_followed_by_another_one_at_once() {
    let (mut t, files, _) = node(&[
        ("appendonly", "yes"),
        ("auto-aof-rewrite-min-size", "1"),
        ("auto-aof-rewrite-percentage", "100"),
    ]);
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    let id = t.connect();
    t.send(id, "BGREWRITEAOF\n");
    // Write more than the size of the base.
    t.send(id, "SET k v\n");
    files.completes.store(true, Ordering::Relaxed);
    (0..10).for_each(|_| t.pass(1000));
    assert_eq!(t.ex.aof.rewrites(), 1);
}

/// If `appendonly` is enabled during a `BGSAVE`, writing the initial base file is postponed. A
/// shutdown must then write that file, because the next startup loads only the append-only files.
#[test]
fn postponed_first_base_is_written_at_shutdown() {
    let (mut t, files, dir) = node(&[]);
    t.ex.persist.enable();
    let id = t.connect();
    t.send(id, "SET k v\nBGSAVE\nCONFIG SET appendonly yes\n");
    assert!(t.ex.persist.is_saving() && t.ex.aof.rewriting().is_none());
    crate::shutdown::begin_shutdown(&mut t.ex, ShutdownOptions::default(), None);
    assert_eq!(t.ex.core.run_state(), RunState::Done);
    let manifest = files.get(&dir.join("appendonly.aof.manifest"));
    let wanted = b"file appendonly.aof.1.base.rdb seq 1 type b\n";
    assert_eq!(manifest.expect("a manifest"), wanted);
    assert!(files.get(&dir.join("appendonly.aof.1.base.rdb")).is_ok());
}

/// Checks that a scheduled `BGSAVE` waits for a running rewrite, as a `save` point does.
#[test]
fn a_scheduled_save_waits_for_a_rewrite() {
    let (mut t, ..) = node(&[]);
    t.ex.persist.enable();
    let id = t.connect();
    t.send(id, "BGREWRITEAOF\nBGSAVE SCHEDULE\n");
    t.send(id, "BGSAVE CANCEL\nBGSAVE CANCEL\nBGSAVE SCHEDULE\n");
    assert_eq!(
        t.read(id),
        "+Background append only file rewriting started\n\
         +Background saving scheduled\n\
         +Scheduled background saving cancelled\n\
         -ERR Background saving is currently not in progress or scheduled\n\
         +Background saving scheduled\n"
    );
    t.pass(1000);
    assert!(!t.ex.persist.is_saving());
    // This cancels the rewrite.
    crate::persistence::stop_aof(&mut t.ex);
    t.pass(1000);
    assert!(t.ex.persist.is_saving());
}

/// If writing the initial base file fails after `appendonly` is enabled, it is retried only after a
/// delay. Immediate retries would keep a nearly full disk full and the executor busy.
#[test]
fn failed_first_base_is_retried_after_a_delay() {
    let (mut t, files, _) = node(&[]);
    t.ex.persist.enable();
    let id = t.connect();
    t.send(id, "CONFIG SET appendonly yes\n");
    t.pass(3000);
    assert!(t.ex.aof.rewriting().is_some());
    files.is_stuck.store(true, Ordering::Relaxed);
    t.pass(0);
    files.is_stuck.store(false, Ordering::Relaxed);
    t.pass(2900);
    assert!(t.ex.aof.rewriting().is_none());
    t.pass(100);
    assert!(t.ex.aof.rewriting().is_some());
}

/// Each attempt to start a rewrite adds an incremental file to the manifest. If the attempts keep
/// failing, the number of these files must stay small.
#[test]
fn rewrites_that_cannot_begin_leave_few_files() {
    for is_asked_for in [false, true] {
        let percentage = if is_asked_for { "0" } else { "100" };
        let (mut t, files, dir) = node(&[
            ("appendonly", "yes"),
            ("auto-aof-rewrite-min-size", "1"),
            ("auto-aof-rewrite-percentage", percentage),
        ]);
        assert_eq!(t.ex.begin_persistence(), Ok(()));
        let id = t.connect();
        files.is_stuck.store(true, Ordering::Relaxed);
        // Simulate a `BGREWRITEAOF` received during a save.
        if is_asked_for {
            t.ex.aof.schedule();
        }
        t.send(id, "SET k v\n");
        (0..100).for_each(|_| t.pass(100));
        let manifest = files.get(&dir.join("appendonly.aof.manifest"));
        let manifest = String::from_utf8(manifest.expect("a manifest")).expect("a text");
        assert_eq!(manifest.matches("type i\n").count(), 4, "{manifest}");
    }
}

/// Automatic rewrites back off on a full disk, because each attempt blocks on the disk and logs an
/// error.
#[test]
fn rewrites_back_off_on_a_full_disk() {
    let (mut t, files, _) = node(&[
        ("appendonly", "yes"),
        ("auto-aof-rewrite-min-size", "1"),
        ("auto-aof-rewrite-percentage", "100"),
    ]);
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    let id = t.connect();
    t.send(id, "SET k v\n");
    files.is_full.store(true, Ordering::Relaxed);
    (0..100).for_each(|_| t.pass(100));
    assert_eq!(t.ex.aof.failures(), 3);
}

/// A rewrite is postponed until little data remains unsynced. Otherwise all clients would block
/// until the earlier writes were synced.
#[test]
fn a_rewrite_begins_when_little_is_left_to_be_synced() {
    let (mut t, ..) = node(&[("auto-aof-rewrite-min-size", "1")]);
    t.ex.persist.enable();
    let disk = Arc::<Disk>::default();
    crate::persistence::begin_logging(
        &mut t.ex,
        Box::new(Behind {
            given: 0,
            disk: disk.clone(),
        }),
    );
    t.ex.aof.set_state(AofState::On);
    let id = t.connect();
    t.send(id, "SET k v\n");
    // The file has grown enough for an automatic rewrite.
    t.pass(1000);
    assert!(t.ex.aof.rewriting().is_none());
    t.send(id, "BGREWRITEAOF\n");
    let scheduled = "+OK\n+Background append only file rewriting scheduled\n";
    assert_eq!(t.read(id), scheduled);
    t.pass(1000);
    assert!(t.ex.aof.rewriting().is_none());
    disk.synced.store(u64::MAX, Ordering::Relaxed);
    t.pass(1000);
    assert!(t.ex.aof.rewriting().is_some());
}

/// `no-appendfsync-on-rewrite` suspends syncs during a rewrite or save, to avoid adding load to a
/// busy disk.
#[test]
fn no_appendfsync_on_rewrite_suspends_syncs() {
    for command in ["BGREWRITEAOF\n", "BGSAVE\n"] {
        let (mut t, files, _) = node(&[
            ("appendonly", "yes"),
            ("appendfsync", "everysec"),
            ("no-appendfsync-on-rewrite", "yes"),
        ]);
        assert_eq!(t.ex.begin_persistence(), Ok(()));
        let id = t.connect();
        t.send(id, command);
        assert!(files.rests.load(Ordering::Relaxed), "{command}");
        files.completes.store(true, Ordering::Relaxed);
        t.pass(1);
        assert!(!files.rests.load(Ordering::Relaxed), "{command}");
    }
}

/// The periodic sync continues while a script runs, because writes made just before the script must
/// still be synced.
#[test]
fn periodic_sync_continues_while_a_script_runs() {
    let (mut t, disk) = node_on_slow_disk();
    t.slice_scripts();
    let id = t.connect();
    t.send(id, "EVAL \"for i = 1, 1000000 do end\" 0\n");
    let before = disk.ticks.load(Ordering::Relaxed);
    t.pass(1000);
    assert!(t.ex.scripts.is_paused());
    assert_eq!(disk.ticks.load(Ordering::Relaxed), before + 1);
}

/// A node without `appendonly` must start even if `appendonlydir` is unusable. The path may be a
/// regular file, or belong to another user.
#[test]
fn appendonlydir_is_not_needed_without_appendonly() {
    let (mut t, files, dir) = node(&[]);
    files.put(&dir, b"");
    assert_eq!(t.ex.begin_persistence(), Ok(()));
}

/// Checks that the primary's RDB file does not become the base of the append-only file if appending
/// fails. Otherwise the next startup would look for a missing base.
#[test]
fn primarys_file_is_not_made_a_base_if_appending_fails() {
    let (mut t, files, dir) = node(&[("appendonly", "yes")]);
    let file = t.ex.core.config.path("dump.rdb");
    files.replace_file(&file, b"VALKEY").expect("a file");
    files.is_stuck.store(true, Ordering::Relaxed);
    assert!(crate::persistence::start_aof_with_file(&mut t.ex, &file).is_err());
    assert!(files.get(&file).is_ok());
    assert!(files.get(&dir.join("appendonly.aof.manifest")).is_err());
}

/// After a full sync, the RDB file received from the primary can become the base of the append-only
/// file. It must be exactly the file that was loaded, because later writes are logged on top of it.
/// The test checks that two other files are not used: one from a second sync that starts during the
/// load, and one that a changed `dbfilename` points to.
#[test]
fn only_the_file_that_was_loaded_becomes_a_base() {
    for has_next in [false, true] {
        let (mut t, files, _) = node(&[("appendonly", "yes")]);
        t.ex.persist.enable();
        let path = t.ex.core.config.path("dump.rdb");
        files.replace_file(&path, b"VALKEY").expect("a file");
        crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
        let link = t.ex.upstream.last_link();
        let start = StreamStart {
            id: "s".repeat(40),
            offset: 100,
        };
        let mut load = SyncLoad::new(start, false, Box::new(|_, _| {}));
        load.kept = Some(path.clone());
        let file = File([Loaded::Accepted, Loaded::End].into());
        crate::replication::load_sync(&mut t.ex, link, Box::new(file), load);
        assert!(!has_next || crate::replication::make_way_for_sync(&mut t.ex, link));
        let other = t.ex.core.config.path("other.rdb");
        files.put(&other, b"VALKEY");
        let renamed = t.ex.core.config.force("dbfilename", "other.rdb");
        renamed.expect("a name");
        while t.ex.is_loading() {
            t.pass(1);
        }
        assert_eq!(files.get(&path).is_ok(), has_next);
        assert!(files.get(&other).is_ok());
    }
}

/// With `appendfsync always`, a replica reports only offsets that it has synced to disk. Otherwise
/// it could be promoted with unsynced writes and lose them in a crash. The former primary would
/// then replicate from it and lose those acknowledged writes too.
#[test]
fn replica_reports_only_synced_offsets_with_appendfsync_always() {
    let set = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n";
    let end = 100 + set.len() as u64;
    for (policy, known) in [("always", 100), ("everysec", end)] {
        let (mut t, files, _) = node(&[("appendonly", "yes"), ("appendfsync", policy)]);
        crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
        t.ex.replicas.adopt_stream(
            &mut t.ex.core,
            StreamStart {
                id: "s".repeat(40),
                offset: 100,
            },
        );
        assert_eq!(t.ex.begin_persistence(), Ok(()));
        let facts = Arc::<StreamFacts>::default();
        crate::replication::show_stream_in(&mut t.ex, facts.clone());
        let link = t.ex.upstream.last_link();
        t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
        files.is_stuck.store(true, Ordering::Relaxed);
        let at =
            crate::replication::apply_stream(&mut t.ex, link, set).expect("the link is wanted");
        t.pass(1);
        assert_eq!((at.executed, at.offset), (end, known));
        assert_eq!(facts.offset(), known);
        files.is_stuck.store(false, Ordering::Relaxed);
        let at = crate::replication::stream_at(&mut t.ex, link).expect("the link is wanted");
        t.pass(1);
        assert_eq!((at.offset, facts.offset()), (end, end));
    }
}

#[test]
fn a_replicas_file_has_no_payload_that_release_1_0_cannot_read() {
    let (mut t, files, dir) = node(&[("appendonly", "yes")]);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    super::replication::adopt_stream(&mut t);
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    let link = t.ex.upstream.last_link();
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    // A hash with a template, in RDB version 15.
    let mut payload = b"\x1f\x01\x01\x01f\x01v\x0f\0".to_vec();
    payload.extend(holdfast_rdb::crc64(&payload).to_le_bytes());
    for name in [&b"RESTORE"[..], b"RESTORE-ASKING"] {
        let mut command = Vec::new();
        write::command(&mut command, &[name, name, b"0", &payload]);
        assert!(crate::replication::apply_stream(&mut t.ex, link, &command).is_some());
    }
    t.pass(1);

    let file = files.get(&dir.join("appendonly.aof.1.incr.aof"));
    let file = file.expect("a file");
    assert!(!file.windows(payload.len()).any(|it| it == payload));
    let mut again = Test::new(false);
    let loaded = crate::replication::execute_file(&mut again.ex, &mut FileStream::default(), &file);
    assert!(loaded.is_ok());
    let id = again.connect();
    again.send(id, "HGET RESTORE f\nHGET RESTORE-ASKING f\n");
    assert_eq!(again.read(id), "$1\nv\n$1\nv\n");
}

/// A replica's append-only file must include the writes of its own clients. Clients may move to a
/// replica before it takes over, and no other node has their writes.
#[test]
fn a_replicas_file_has_what_clients_write_there() {
    let (mut t, files, dir) = node(&[("appendonly", "yes")]);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    t.ex.replicas.adopt_stream(
        &mut t.ex.core,
        StreamStart {
            id: "s".repeat(40),
            offset: 100,
        },
    );
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    let link = t.ex.upstream.last_link();
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    let (client, waiting) = (t.connect(), t.connect());
    t.send(client, "CONFIG SET replica-read-only no\n");
    t.send(waiting, "BLPOP list 0\n");
    let mut end = 100;
    for (streamed, written) in [
        ("SELECT 2", "INCR n"),
        ("INCR n", "SELECT 1\nINCR n"),
        ("INCR n", "MULTI\nINCR n\nSELECT 0\nINCR n\nEXEC"),
        ("SELECT 0", "PUBLISH c m"),
        ("RPUSH list a b", "RPUSH list c"),
    ] {
        let words: Vec<&str> = streamed.split(' ').collect();
        let mut command = Vec::new();
        write::command(&mut command, &words);
        end += command.len() as u64;
        assert!(crate::replication::apply_stream(&mut t.ex, link, &command).is_some());
        t.send(client, &format!("{written}\n"));
        assert_eq!(t.ex.core.shard.journal.position().0, end, "{written}");
    }
    // Queue a local write just before the promotion. It must not advance the replication offset,
    // because it is not part of the stream that this node sends as a primary.
    t.ex.core.fx.propagate(0, &[b"INCR", b"n"]);
    t.request(crate::requests::LeadInCluster(false));
    assert_eq!(t.ex.core.shard.journal.position().0, end);
    t.send(client, "INCR n\nSELECT 2\nINCR n\n");

    let file = files.get(&dir.join("appendonly.aof.1.incr.aof"));
    let file = file.expect("a file");
    let mut again = Test::new(false);
    let loaded = crate::replication::execute_file(&mut again.ex, &mut FileStream::default(), &file);
    assert!(loaded.is_ok());
    let id = again.connect();
    t.read(client);
    let look = "LRANGE list 0 -1\nGET n\nSELECT 1\nGET n\nSELECT 2\nGET n\n";
    again.send(id, look);
    let told = again.read(id);
    assert_eq!(told, "*2\n$1\nb\n$1\nc\n$1\n4\n+OK\n$1\n2\n+OK\n$1\n3\n");
}

/// `SETSLOT` must not be written to the append-only file. It would be stale when the file is
/// loaded, and would make Valkey reclaim the slot.
#[test]
fn setslot_is_not_written_to_the_append_only_file() {
    let words = ["CLUSTER", "SETSLOT", "1", "STABLE"];
    let mut command = Vec::new();
    write::command(&mut command, &words);
    for is_replica in [false, true] {
        let (mut t, files, _) = node(&[("appendonly", "yes")]);
        if is_replica {
            crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
        }
        t.ex.replicas.adopt_stream(
            &mut t.ex.core,
            StreamStart {
                id: "s".repeat(40),
                offset: 100,
            },
        );
        assert_eq!(t.ex.begin_persistence(), Ok(()));
        if is_replica {
            let link = t.ex.upstream.last_link();
            t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
            assert!(crate::replication::apply_stream(&mut t.ex, link, &command).is_some());
        } else {
            crate::replication::send_setslot(&mut t.ex, &words.map(Bytes::from));
        }
        assert_eq!(
            t.ex.core.shard.journal.position().0,
            100 + command.len() as u64
        );
        let has_it = |file: &Vec<u8>| String::from_utf8_lossy(file).contains("SETSLOT");
        assert!(!files.lock().values().any(has_it), "{is_replica}");
    }
}

/// Checks that `PUBLISH` is not written to the append-only file. Otherwise subscribers would
/// receive the messages again at the next startup.
#[test]
fn publish_is_not_written_to_the_append_only_file() {
    for is_replica in [false, true] {
        let (mut t, files, _) = node(&[("appendonly", "yes")]);
        if is_replica {
            crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
        }
        t.ex.replicas.adopt_stream(
            &mut t.ex.core,
            StreamStart {
                id: "s".repeat(40),
                offset: 100,
            },
        );
        assert_eq!(t.ex.begin_persistence(), Ok(()));
        let lines = "PUBLISH c m\nMULTI\nSET k v\nPUBLISH c m\nEXEC\n";
        if is_replica {
            let link = t.ex.upstream.last_link();
            t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
            let mut stream = Vec::new();
            for line in lines.lines() {
                let words: Vec<&str> = line.split(' ').collect();
                write::command(&mut stream, &words);
            }
            assert!(crate::replication::apply_stream(&mut t.ex, link, &stream).is_some());
            let end = 100 + stream.len() as u64;
            assert_eq!(t.ex.core.shard.journal.position().0, end);
        } else {
            let id = t.connect();
            t.send(id, lines);
        }
        let has = |word: &str| {
            let has_it = |file: &Vec<u8>| String::from_utf8_lossy(file).contains(word);
            files.lock().values().any(has_it)
        };
        assert!(has("SET") && !has("PUBLISH"), "{is_replica}");
    }
}

/// The append-only file and the replicas each receive only the writes that a script selects for
/// them with `redis.set_repl`.
#[test]
fn files_and_replicas_get_what_a_script_writes_for_them() {
    let (mut t, files, _) = node(&[("appendonly", "yes")]);
    t.ex.replicas.adopt_stream(
        &mut t.ex.core,
        StreamStart {
            id: "s".repeat(40),
            offset: 100,
        },
    );
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    let (replica, client) = (t.connect(), t.connect());
    t.ex.replicas.handshake(replica).stage = primary::Stage::Online;
    let mut script = String::new();
    for (to, key) in [("ALL", 'a'), ("NONE", 'b'), ("AOF", 'c'), ("REPLICA", 'd')] {
        script += &format!("redis.set_repl(redis.REPL_{to}) redis.call('set', '{key}', 1) ");
    }
    t.send(client, &format!("EVAL \"{script}\" 0\nDBSIZE\n"));
    assert_eq!(t.read(client), "$-1\n:4\n");
    let keys = |text: &str| -> String {
        let has = |key: &char| text.contains(&format!("\n{key}\n"));
        ('a'..='d').filter(has).collect()
    };
    let streamed = keys(&t.read(replica));
    let text = |file: &Vec<u8>| String::from_utf8_lossy(file).replace("\r\n", "\n");
    let all: String = files.lock().values().map(text).collect();
    assert_eq!((streamed, keys(&all)), ("ad".to_owned(), "ac".to_owned()));
    // Writes for the append-only file only do not advance the replication offset.
    let before = t.ex.core.shard.journal.position();
    let script = "redis.set_repl(redis.REPL_AOF) redis.call('set', 'e', 1)";
    t.send(client, &format!("EVAL \"{script}\" 0\n"));
    assert_eq!(t.ex.core.shard.journal.position(), before);
    assert_eq!(t.read(replica), "");
    let has_it = |file: &Vec<u8>| text(file).contains("\ne\n");
    assert!(files.lock().values().any(has_it));
}
