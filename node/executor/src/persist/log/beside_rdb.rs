//! The append-only file and the RDB file beside it: which of the two has the data that a start needs.
//!
//! With `appendonly yes` a start loads the append-only file, otherwise the RDB file. If the directive
//! has changed since the last start, the newest data may be in the other one:
//!
//! - There is no append-only file yet. The RDB file becomes its first base.
//! - There is one, but the RDB file was saved after it was switched off. The manifest says so
//!   ([`Saved`]). If the RDB file has all that the append-only file has, it becomes the next base.
//!   Otherwise the start is refused, since either file may be the one that is wanted.
//!
//! The manifest on the disk changes only when all is loaded. Until then a start finds both files as
//! they were.

use super::files::{log_dir, log_path};
use super::load::is_file;
use super::{AppendOnly, LogState, Saved};
use crate::core::Core;
use crate::persist::Persistence;

/// A field of an RDB file: the last file that effects were appended to, and its length then.
pub const LOG_END_FIELD: &str = "aof-end";

impl AppendOnly {
    /// What [`LOG_END_FIELD`] says in an RDB file that is begun now. `None`: effects are not logged.
    pub(crate) fn log_end(&self) -> Option<Vec<u8>> {
        let last = self.manifest.incr.last()?;
        let is_on = self.state == LogState::On;
        is_on.then(|| end_of(&last.name, self.out_bytes))
    }

    /// The RDB file that is loaded at the start was saved when the append-only file ended there.
    pub(crate) fn note_log_end(&mut self, core: &Core, end: &[u8]) {
        if let Some(last) = self.manifest.incr.last()
            && let Ok((bytes, _)) = core.host.file_head(&log_path(core, &last.name))
        {
            self.has_led |= end == end_of(&last.name, bytes);
        }
    }

    /// The RDB file was saved. If there is an append-only file that is not written any more, a start
    /// that is to load it has to know.
    pub(crate) fn note_saved(&mut self, core: &Core, persist: &Persistence) {
        let file = core.config.get("dbfilename");
        let is_beside = core.config.path(file) == core.config.log_path(file);
        let rests = persist.enabled && !core.config.has_append_only_file();
        let manifest = &self.manifest;
        if !rests || !is_beside || manifest.is_empty() || manifest.saved != Saved::No {
            return;
        }
        let mut manifest = manifest.clone();
        manifest.saved = match self.has_led {
            true => Saved::Since,
            false => Saved::Apart,
        };
        if let Err(e) = self.write_manifest(core, manifest) {
            tracing::warn!("Can't note in the AOF manifest that the RDB file is newer: {e}");
        }
    }

    /// Has the RDB file become the base, if the append-only file lacks its data.
    ///
    /// # Errors
    /// It cannot, or nobody knows whether it should.
    pub(super) fn begin_with_rdb(&mut self, core: &Core) -> Result<(), String> {
        let path = core.config.path(core.config.get("dbfilename"));
        let lacks_data = self.manifest.is_empty() || self.manifest.saved != Saved::No;
        if !lacks_data || !is_file(core, &path) {
            return Ok(());
        }
        let (shown, dir) = (path.display(), log_dir(core));
        if self.manifest.saved == Saved::Apart {
            return Err(format!(
                "'appendonly yes' loads the append-only file in {}, but {shown} was saved later, \
                 under 'appendonly no', and has other data. Move one of them away: the server \
                 starts with the other one",
                dir.display()
            ));
        }
        let head = core.host.file_head(&path);
        let (bytes, _) =
            head.map_err(|e| format!("Fatal error: can't open the RDB file {shown}: {e}"))?;
        if bytes == 0 {
            return Err(format!("The RDB file {shown} is empty: it is damaged"));
        }
        let mut manifest = self.manifest.clone();
        let base = manifest.new_base(core.config.get("appendfilename"), true);
        manifest.settle(0);
        let to = log_path(core, &base);
        let made = core.host.make_dir(&dir);
        let linked = made.and_then(|()| core.host.link_file(&path, &to));
        linked.map_err(|e| format!("Can't begin the append-only file with {shown}: {e}"))?;
        tracing::info!(
            "The append-only file {} {shown}",
            match self.manifest.is_empty() {
                true => "is new. It begins with the data of",
                false => "is older than the RDB file. It begins anew with the data of",
            }
        );
        self.manifest = manifest;
        self.first_base = Some(path);
        Ok(())
    }

    /// There is no RDB file, and this node is to load nothing else.
    pub(crate) fn warn_of_unread_log(&self, core: &Core) {
        if !self.manifest.is_empty() {
            tracing::warn!(
                "There is no RDB file. The data of the append-only file in {} are not loaded, \
                 because of 'appendonly no'",
                log_dir(core).display()
            );
        }
    }

    /// Whether the RDB file is being loaded, as the first base.
    pub(crate) fn is_loading_first_base(&self) -> bool {
        self.first_base.is_some()
    }

    /// The first base was loaded, and effects are logged behind it.
    ///
    /// Somebody may yet write to the RDB file, which is the same file: `cp` does when a backup is
    /// restored. So a base of its own is written soon.
    pub(crate) fn on_first_base_loaded(&mut self) {
        self.is_scheduled |= self.first_base.take().is_some();
    }

    /// It cannot be loaded. Nothing refers to it.
    pub(crate) fn drop_first_base(&mut self, core: &Core) {
        if let Some(path) = self.first_base.take()
            && let Some(base) = &self.manifest.base
        {
            tracing::error!("The RDB file {} cannot be loaded", path.display());
            // It takes no room as long as the other name is there.
            let _ = core.host.remove_file(&log_path(core, &base.name));
        }
    }
}

fn end_of(name: &[u8], bytes: u64) -> Vec<u8> {
    [name, format!(" {bytes}").as_bytes()].concat()
}
