//! Reports that the owner of slot 0 does not order the changes of users and settings yet.

use super::Severity::Note;
use super::{Problem, View};

pub(super) fn problem(view: &View<'_>) -> Option<Problem> {
    let (cluster, role) = (view.cluster, view.cluster.settings_role()?);
    let mut owners = view.shards.iter().filter(|it| it.is_durable);
    let owner = owners.find(|it| !view.is_cluster || it.slots.contains(0))?;
    let primary = cluster.primary_report(owner)?;
    let obstacle = primary
        .settings_role
        .as_ref()
        .and_then(|it| it.obstacle.as_ref());
    let reason = obstacle.map(|it| format!("{it}. ")).unwrap_or_default();
    let remedy = format!("{reason}This passes within seconds once all shards respond.");
    if role.is_merged() {
        // Until then, the upgrade has its own note.
        let is_finalized = primary.format_level > 0 && primary.is_finalized == Some(true);
        return is_finalized.then(|| {
            Note.problem(
                "settings_not_converted",
                "users and settings are not converted yet, so a concurrent change can be lost",
                remedy,
            )
        });
    }
    (role.shard != owner.id || obstacle.is_some()).then(|| {
        Note.problem(
            "settings_role_moving",
            format!(
                "{} has not taken over users and settings yet",
                view.subject(owner)
            ),
            remedy,
        )
    })
}
