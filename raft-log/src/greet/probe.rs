//! Tells a restart from a copy of a running member, by probing the member's previous process.
//!
//! A copy announces its own address under the original's node ID, so the current address and the
//! cached connection may both lead to the copy. The probe therefore also goes to the addresses that
//! the member has had since its last accepted start.

use std::collections::BTreeMap;
use std::sync::Mutex;

use futures_util::stream::{FuturesUnordered, StreamExt};
use holdfast_ids::{MemberId, NodeId};

use super::PROBE_TIMEOUT;
use crate::group::Core;
use crate::incarnations::{Incarnation, Rejection, Shown};
use crate::links::Place;
use crate::net::{Callee, within};
use crate::rt::lock;

/// Maximum number of addresses per member. A process has only one, but each copy can add its own.
const ADDRESSES_MAX: usize = 4;

/// The addresses of each member since its last accepted start, the most recent first.
#[derive(Default)]
pub(super) struct Addresses(Mutex<BTreeMap<MemberId, Vec<Place>>>);

impl Addresses {
    fn of(&self, member: &MemberId) -> Vec<Place> {
        lock(&self.0).get(member).cloned().unwrap_or_default()
    }

    fn note(&self, member: MemberId, place: Place) {
        let mut all = lock(&self.0);
        let places = all.entry(member).or_default();
        places.retain(|it| *it != place);
        places.insert(0, place);
        places.truncate(ADDRESSES_MAX);
    }

    pub fn retain(&self, is_kept: impl Fn(&MemberId) -> bool) {
        lock(&self.0).retain(|member, _| is_kept(member));
    }
}

impl Core {
    /// Records the current address of a member that is running.
    pub(super) fn note_address(&self, member: MemberId, name: NodeId) {
        if let Some(place) = self.context.links.places(&name).into_iter().next() {
            self.introductions.addresses.note(member, place);
        }
    }

    /// Handles a member's announcement of its incarnation (one run of its process). A new
    /// incarnation is rejected if the previously known one is still running, because the new one
    /// must then have been started from a copy of the member's directory.
    ///
    /// # Errors
    /// Returns [`Rejection::Superseded`] if the incarnation is rejected.
    pub async fn meet(
        &self,
        member: MemberId,
        incarnation: Incarnation,
        shown: Shown<'_>,
    ) -> Result<(), Rejection> {
        let incarnations = &self.context.incarnations;
        // A rejection must not wait for the probe, which can outlast the sender's `Round`.
        if let Some(before) = incarnations.before(&member, incarnation)
            && incarnations.is_restart(&member, incarnation, shown)
            && let Some(name) = self.membership().get_node(&member).map(|it| it.name)
        {
            if self.still_runs(member, name, before).await {
                return Err(Rejection::Superseded);
            }
            self.introductions.addresses.retain(|id| *id != member);
            self.note_address(member, name);
        }
        incarnations.meet(member, incarnation, shown).await
    }

    /// Returns whether the process that `incarnation` identifies still responds. After a normal
    /// restart it does not, but that result may be delayed until the probe times out.
    async fn still_runs(&self, member: MemberId, name: NodeId, incarnation: Incarnation) -> bool {
        let context = &self.context;
        let id = Some(member);
        let mut probes = FuturesUnordered::new();
        let places = self.introductions.addresses.of(&member);
        // `None` stands for the cached connection, which needs no handshake.
        for place in places.into_iter().map(Some).chain([None]) {
            probes.push(async move {
                let is_cached = place.is_none();
                let client = match is_cached {
                    true => context.kept_client(member, name),
                    false => context.client_at(false, Callee { name, id }, place),
                };
                let mut client = client.ok()?;
                let call = client.which_start(context.route(Some(&member)));
                let answer = within(context.time_limit(PROBE_TIMEOUT), call).await;
                match answer {
                    Ok(_) if is_cached => context.kept.keep(member, client),
                    Err(_) if is_cached => context.kept.forget(&member),
                    _ => {}
                }
                answer.ok().map(|route| (route.incarnation, route.nonce))
            });
        }
        while let Some(answer) = probes.next().await {
            if answer == Some((incarnation.count, incarnation.nonce)) {
                return true;
            }
        }
        false
    }
}
