//! [Requests](crate::requests) of the control thread about replicated users and settings.

use crate::core::control::DeferredToken;
use crate::mailbox::requests;
use crate::settings::{Change, Feed, Footprint, LogView, Outcome, Proposal, Standing};
use holdfast_ids::NodeId;
use std::sync::Arc;
use tokio::sync::oneshot;

requests! { ex:
    RestoreSettings(feed: Arc<Feed>, state: super::State) -> () {
        super::restore_settings(ex, feed, state)
    }
    SetSettingsStanding(standing: Standing) -> () { super::set_settings_standing(ex, standing) }
    /// Reports that a [file job](crate::executor::Host::spawn_file_job) has finished.
    CollectFileResults() -> () { super::collect_file_results(ex) }
    /// Reads the configuration files again, if there are any. The receiver resolves afterwards.
    RefreshConfig() -> Option<oneshot::Receiver<()>> { super::file_io::refresh_config(ex) }
    /// Like [`RefreshConfig`], if the next report depends on the passwords in the files.
    CheckPasswords() -> Option<oneshot::Receiver<()>> { super::passwords::check_passwords(ex) }
    MergeSettings(map: super::Received) -> () { super::merge_settings(ex, map) }
    CloseMergedSettings() -> () { super::log::close_map(ex) }
    ReadLoggedSettings() -> Option<LogView> { super::log::read(ex) }
    LogSettings(proposal: Proposal) -> Option<oneshot::Receiver<()>> { super::log::propose(ex, proposal) }
    DraftUpkeep(keys: Vec<(NodeId, Vec<u8>)>) -> () { super::upkeep::perform(ex, keys) }
    SetFollowing(is_following: bool) -> () { super::followed::set_following(ex, is_following) }
    /// `equal_ms` is the last known monotonic time at which the source had this site's values.
    DraftFollowed(text: String, equal_ms: Option<u64>) -> Result<(), String> {
        super::followed::draft(ex, &text, equal_ms)
    }
    NoteFollowProblem(why: Option<String>) -> () { super::followed::note_problem(ex, why) }
    IsTiered() -> bool { ex.core.config.yes("ext-storage-enabled") || ex.core.engine.has_cold() }
    /// Returns `None` if replicated changes do not apply to this node.
    ReadFootprint() -> Option<Footprint> { crate::acl::replicates_settings(ex).then(|| Footprint::of(ex)) }
    SetFootprints(all: Vec<(NodeId, Footprint)>) -> () { ex.shared_settings.footprints = all; }
    ProposeDraft() -> Option<String> { super::drafts::propose(ex) }
    ConcludeDraft(is_committed: bool) -> () { super::drafts::conclude(ex, is_committed) }
    ExecuteChange(change: Change) -> Outcome { super::execute_change(ex, &change) }
    FinishChange(token: DeferredToken, outcome: Outcome) -> () { super::finish_change(ex, token, &outcome) }
}
