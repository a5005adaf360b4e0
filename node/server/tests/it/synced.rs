//! Checks that a saved file is synced before it replaces the old one.
//!
//! Killing the process cannot show this, since the OS still writes out buffered data. The test uses
//! a FIFO instead, which accepts writes like a file but fails `fsync`. Small files are replaced by
//! the log crate, which has its own test of this kind.

use crate::harness::Cluster;
use std::fs::File;
use std::path::Path;
use std::process::Command;

/// Creates a FIFO at the path where a file will be written. The caller must keep the returned
/// handle, because a FIFO without a reader cannot be written to.
fn pipe(path: &Path) -> File {
    let made = Command::new("mkfifo").arg(path).status();
    assert!(made.expect("mkfifo").success());
    let both = File::options().read(true).write(true).open(path);
    both.expect("a pipe")
}

#[test]
fn saved_file_is_synced_before_it_replaces_the_old_one() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no", "save \"\""]);
    cluster.start(node);
    let dir = cluster.node_dir(node).to_owned();
    let (file, temporary) = (
        dir.join("dump.rdb"),
        format!("temp-{}.rdb", cluster.pid(node)),
    );
    let temporary = dir.join(temporary);
    let mut client = cluster.client(node);
    client.ok("SET k 1");
    client.ok("SAVE");
    let before = std::fs::read(&file).expect("a file");
    client.ok("SET k 2");
    let pipe = pipe(&temporary);
    client.error("SAVE");
    let now = std::fs::read(&file).expect("a file");
    assert!(now == before);
    assert!(!temporary.exists());
    drop(pipe);
    client.ok("SAVE");
}
