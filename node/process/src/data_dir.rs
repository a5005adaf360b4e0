//! Checks at startup that this node may use its data directory and will read what it holds.

use holdfast_executor::config::Config;
use holdfast_os::errors::at;
use holdfast_os::locks::lock;
use holdfast_raft_log::disk;
use std::fs::File;
use std::io;
use std::path::Path;

/// Locks `nodes.conf`, because two nodes that shared it would have the same node id. The lock on
/// the data directory does not cover this: the file may be outside that directory, and a copied
/// configuration can point two nodes at the same path.
pub fn lock_cluster_file(config: &Config) -> io::Result<Option<File>> {
    if !config.yes("cluster-enabled") {
        return Ok(None);
    }
    let path = config.path(config.get("cluster-config-file"));
    // Lock a separate file, because every change replaces `nodes.conf` with a new file, which the
    // lock would not cover. If no file can be created next to it, `nodes.conf` cannot be replaced
    // either and is written in place, so it is locked directly.
    let locked = match lock(&disk::with_suffix(&path, ".lock")) {
        Err(e) if path.exists() && disk::cannot_replace(&e) => lock(&path)?,
        locked => locked?,
    };
    locked.map(Some).ok_or_else(|| {
        io::Error::other(format!(
            "The cluster configuration file '{}' is in use by another server process. Each node \
             needs a 'cluster-config-file' of its own",
            path.display()
        ))
    })
}

/// Checks that the data in the directory matches the configured `durability`. Otherwise the node
/// would ignore the data and serve its slots as empty.
pub fn check_data_matches_durability(config: &Config) -> io::Result<()> {
    let logs = config.raft_dir();
    let has_logs = match std::fs::read_dir(&logs) {
        Ok(mut entries) => entries.next().is_some(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => false,
        Err(e) => return Err(at(&logs, e)),
    };
    let quorum = config.get("durability") == "quorum";
    if !quorum && has_logs {
        return Err(io::Error::other(format!(
            "{} holds the data of a node under 'durability quorum', which 'durability async' does not read. Set \
             'durability quorum' again, or start with an empty directory",
            logs.display()
        )));
    }
    if !quorum || has_logs && !has_only_directories(&logs) || config.yes("witness") {
        return Ok(());
    }
    for directive in ["dbfilename", "appenddirname"] {
        let path = config.path(config.get(directive));
        let has_keys = match std::fs::read_dir(&path) {
            Ok(mut files) => files.next().is_some(),
            Err(_) => path.try_exists().map_err(|e| at(&path, e))?,
        };
        if has_keys {
            // The message covers two causes, because the file may have been saved under
            // `durability async`, or be a backup from a `durability quorum` node that has lost its
            // log.
            return Err(io::Error::other(format!(
                "{} holds keys, but there is no log in {}, and 'durability quorum' reads only the \
                 log. If this node has lost its log, start with an empty directory. In a cluster, \
                 then join the node \
                 with CLUSTER MEET and CLUSTER REPLICATE, and run CLUSTER FORGET for the old ID. \
                 If the keys were saved under 'durability async', 'holdfast make-durable' \
                 converts them for a server without a cluster. To start without them, move the \
                 files away",
                path.display(),
                logs.display()
            )));
        }
    }
    Ok(())
}

/// Returns whether `dir` is known to hold no file at any depth, as after a cleanup job.
fn has_only_directories(dir: &Path) -> bool {
    let is_bare = |entry: std::fs::DirEntry| {
        entry.file_type().is_ok_and(|it| it.is_dir()) && has_only_directories(&entry.path())
    };
    std::fs::read_dir(dir).is_ok_and(|mut entries| entries.all(|it| it.is_ok_and(is_bare)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_directories_are_no_log() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().display().to_string();
        let args = ["--durability", "quorum", "--dir", &path];
        let config = holdfast_executor::config::from_args(&args[..]).expect("a configuration");
        let log = config.raft_dir().join("shard/log");
        std::fs::create_dir_all(&log).expect("created");
        check_data_matches_durability(&config).expect("there are no keys");
        File::create(dir.path().join("dump.rdb")).expect("created");
        check_data_matches_durability(&config).expect_err("the keys would be ignored");
        File::create(log.join("segment")).expect("created");
        check_data_matches_durability(&config).expect("there is a log");
    }

    /// Two nodes must not share a `nodes.conf`, because they would have the same node id. One of
    /// them would also find that the file does not match its log, and advise the operator to remove
    /// a file that the other node needs.
    #[test]
    fn two_nodes_do_not_share_a_nodes_conf() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("nodes.conf").display().to_string();
        let mut config = Config::default();
        let set = config.force("cluster-enabled", "yes");
        set.and_then(|()| config.force("cluster-config-file", &file))
            .expect("values");
        let first = lock_cluster_file(&config).expect("it is free");
        let refused = lock_cluster_file(&config).expect_err("it is in use");
        assert!(refused.to_string().contains(&file), "{refused}");
        drop(first);
        lock_cluster_file(&config).expect("it is free again");
    }
}
