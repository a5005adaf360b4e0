//! Tests of a power failure shortly after a restart. The new process may have loaded file contents
//! that the previous process wrote but never synced.

use super::disk::Files;
use super::*;

const FIRST: &[u8] = b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n";
const SECOND: &[u8] = b"*3\r\n$3\r\nSET\r\n$1\r\nb\r\n$1\r\n2\r\n";

/// Returns a node that has loaded these files.
fn started(files: &Files) -> Test {
    started_with(files, "always")
}

/// Like [`started`], with the given `appendfsync` policy.
fn started_with(files: &Files, policy: &str) -> Test {
    let (mut t, ..) = node(&[("appendonly", "yes"), ("appendfsync", policy)]);
    t.ex.core.host = Box::new(files.clone());
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    while t.ex.is_loading() {
        t.pass(1);
    }
    assert_eq!(t.ex.fatal(), None);
    t
}

/// Checks that both the loaded data and a write acknowledged after startup survive a power failure.
fn check_what_is_left(files: &Files) {
    let mut t = started(files);
    let id = t.connect();
    t.send(id, "SET c 3\n");
    assert_eq!(t.read(id), "+OK\n");
    files.lose_power();
    let mut t = started(files);
    let id = t.connect();
    t.send(id, "MGET a b c\n");
    assert_eq!(t.read(id), "*3\n$1\n1\n$1\n2\n$1\n3\n");
}

/// Startup rewrites data whose `fsync` failed in the previous process. The kernel treats such data
/// as written, so a later `fsync` succeeds without storing it, and a power failure would leave a
/// hole in the file.
#[test]
fn data_of_a_failed_sync_is_written_again() {
    let alone = "file a seq 1 type i\n";
    // A rewrite created the next file but could not open it.
    let followed = "file a seq 1 type i\nfile b seq 2 type i\n";
    for manifest in [alone, followed] {
        let (_, files, dir) = node(&[]);
        files.put(&dir.join("appendonly.aof.manifest"), manifest.as_bytes());
        files.put(&dir.join("a"), &[FIRST, SECOND].concat());
        files.put(&dir.join("b"), b"");
        let lost = FIRST.len()..FIRST.len() + SECOND.len();
        files.doubts().bytes.insert(dir.join("a"), lost);
        check_what_is_left(&files);
    }
}

/// Startup makes the manifest that it reads durable. Otherwise a power failure would restore the
/// old manifest, which omits the file with the newer writes.
#[test]
fn the_manifest_that_a_start_reads_is_on_the_disk() {
    let (_, files, dir) = node(&[]);
    let (path, old) = (dir.join("appendonly.aof.manifest"), "file a seq 1 type i\n");
    let new = format!("{old}file b seq 2 type i\n");
    files.put(&path, new.as_bytes());
    files.put(&dir.join("a"), &[FIRST, SECOND].concat());
    files.put(&dir.join("b"), b"");
    files.doubts().names.insert(path, old.into());
    check_what_is_left(&files);
}

/// Startup writes again only the data that may not be synced, because rewriting a whole large file
/// would take minutes.
#[test]
fn no_more_is_written_again_than_may_be_missing() {
    for is_synced in [true, false] {
        let (_, files, dir) = node(&[]);
        let path = dir.join("a");
        let manifest = b"file a seq 1 type i\n";
        files.put(&dir.join("appendonly.aof.manifest"), manifest);
        files.put(&path, b"");
        let mut t = started(&files);
        let mut set = Vec::new();
        write::command(&mut set, &["SET", "k", &"v".repeat(3 << 20)]);
        append(&mut t, &set, 1);
        files.is_stuck.store(!is_synced, Ordering::Relaxed);
        append(&mut t, &set, 2);
        files.is_stuck.store(false, Ordering::Relaxed);
        files.doubts().bytes.insert(path.clone(), 0..1);
        started(&files);
        let stays = files.doubts().bytes.contains_key(&path);
        assert_eq!(stays, is_synced);
    }
}

/// With `appendfsync no`, startup rewrites only the end of the file instead of all unsynced data.
/// Under that policy the whole file counts as unsynced, and it may be as large as the data set.
#[test]
fn without_syncs_a_start_writes_no_more_than_the_end_again() {
    for (policy, is_whole) in [("always", true), ("everysec", true), ("no", false)] {
        let (_, files, dir) = node(&[]);
        let path = dir.join("a");
        let mut content = Vec::new();
        write::command(&mut content, &["SET", "k", &"v".repeat(5 << 20)]);
        let note = format!("#UNSYNCED:{}\r\n", content.len());
        content.extend_from_slice(note.as_bytes());
        content.extend_from_slice(FIRST);
        files.put(&path, &content);
        let manifest = b"file a seq 1 type i\n";
        files.put(&dir.join("appendonly.aof.manifest"), manifest);
        files.doubts().bytes.insert(path.clone(), 0..1);
        started_with(&files, policy);
        let stays = files.doubts().bytes.contains_key(&path);
        assert_eq!(stays, !is_whole, "{policy}");
    }
}
