//! Saves the keyspace of a durable node whose log is lost.
//!
//! The file may include writes that were not acknowledged, and omits unreadable cold values.

use super::rdb::save::{Keys, save_request};
use super::snapshots::{abort_slower_snapshots, begin_unverified_snapshot, run_save};
use crate::executor::Executor;
use crate::texts::LOADING;
use holdfast_rdb::RdbVersion;
use std::path::Path;
use tracing::error;

/// Writes the file and logs the result. Blocks the executor.
pub(crate) fn rescue_data(ex: &mut Executor) {
    let core = &ex.core;
    let is_empty = (0..core.settings.databases).all(|db| core.engine.dbsize(db) == 0);
    if is_empty || core.shard.journal.refusal(false) == Some(LOADING) {
        return;
    }
    let path = core.config.rescue_file();
    let file = path.display();
    match save(ex, &path) {
        Ok(()) => error!(
            "Files of the log were deleted or damaged. The keys in memory are saved in {file}. \
             Keep that file unless another node has the data"
        ),
        Err(why) => error!(
            "Files of the log were deleted or damaged, and the keys in memory cannot be saved in \
             {file}: {why}"
        ),
    }
}

fn save(ex: &mut Executor, path: &Path) -> Result<(), String> {
    abort_slower_snapshots(ex, "the log is incomplete");
    ex.persist.cancel_background_save(&mut ex.core, &mut ex.aof);
    let (host, config) = (&ex.core.host, &ex.core.config);
    host.make_dir(&config.dir()).map_err(|e| e.to_string())?;
    if host.file_head(path).is_ok() {
        // The earlier file may be a backup, whereas nothing has verified the new one.
        let kept = path.with_added_extension(format!("before-{}", ex.core.now.unix_ms()));
        host.rename_file(path, &kept).map_err(|e| e.to_string())?;
    }
    let temporary = ex.persist.temporary_rdb(&ex.core);
    let mut request = save_request(&ex.core, path.to_owned(), temporary);
    request.cold.salvages = true;
    let saving = begin_unverified_snapshot(ex, request, RdbVersion::V80, Keys::Own)?;
    run_save(ex, saving).map(drop)
}
