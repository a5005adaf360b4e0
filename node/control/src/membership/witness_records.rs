//! Records which shards this witness has joined, in one empty file `raft/<shard>.joined` per shard.
//!
//! The file is outside the shard's directory, so it survives if that directory is deleted. The
//! witness can then report that it is missing from the shard, instead of reporting that it is
//! ready.

use super::id_files;
use super::member::Context;
use holdfast_ids::ShardId;
use holdfast_raft_log::disk::OpenMode;
use std::io;
use std::path::PathBuf;
use tracing::warn;

const SUFFIX: &str = ".joined";

fn path(context: &Context, shard: ShardId) -> PathBuf {
    context.raft_dir.join(format!("{shard}{SUFFIX}"))
}

/// Records the shard. A failure is only logged: the witness can vote without the record, and the
/// next start tries again.
pub async fn add(context: &Context, shard: ShardId) {
    let (disk, path) = (&*context.disk, path(context, shard));
    let created = async {
        if disk.stat(&path).await?.is_none() {
            disk.open(&path, OpenMode::Create).await?;
            disk.sync_dir(&context.raft_dir).await?;
        }
        io::Result::Ok(())
    };
    if let Err(error) = created.await {
        warn!("Cannot create {}: {error}", path.display());
    }
}

/// Removes the record of a shard, if there is one.
pub async fn remove(context: &Context, shard: ShardId) {
    let path = path(context, shard);
    if let Err(error) = id_files::clear(&*context.disk, &path).await {
        warn!("Cannot remove {}: {error}", path.display());
    }
}

/// Returns the recorded shards that have no directory.
///
/// # Errors
/// The directory of the logs cannot be listed.
pub async fn lost(context: &Context) -> io::Result<Vec<ShardId>> {
    if context.disk.stat(&context.raft_dir).await?.is_none() {
        return Ok(Vec::new());
    }
    let entries = context.disk.list(&context.raft_dir).await?;
    let names = entries.iter().filter_map(|it| it.name.strip_suffix(SUFFIX));
    let lost = names.filter(|name| entries.iter().all(|it| it.name != *name));
    Ok(lost.filter_map(|name| name.parse().ok()).collect())
}
