//! Cached connections for infrequent RPCs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_ids::{MemberId, NodeId};
use holdfast_proto::raft::raft_service_client::RaftServiceClient;
use tonic::transport::Channel;

use super::{Callee, Context};

/// One cached connection per member for infrequent RPCs: greetings, votes and identity probes.
///
/// Each new connection requires mutual authentication. That costs more than everything else an idle
/// member does, and on a busy machine it can exceed the pre-vote timeout.
#[derive(Default)]
pub struct Kept(Mutex<BTreeMap<MemberId, KeptClient>>);

struct KeptClient {
    client: RaftServiceClient<Channel>,
    /// Whether the member has responded on this connection since the last vote request.
    answers: bool,
    /// Whether the next greeting should use a new connection.
    is_old: bool,
}

impl Kept {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, KeptClient>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Caches a connection on which the member has just responded.
    pub fn keep(&self, member: MemberId, client: RaftServiceClient<Channel>) {
        let mut all = self.lock();
        let kept = KeptClient {
            client,
            answers: true,
            is_old: all.get(&member).is_some_and(|kept| kept.is_old),
        };
        all.insert(member, kept);
    }

    /// Caches a connection on which the member has just answered a greeting. Unlike [`Kept::keep`],
    /// this also completes a replacement of the connection that [`Kept::renew`] requested.
    pub fn keep_greeted(&self, member: MemberId, client: RaftServiceClient<Channel>) {
        let kept = KeptClient {
            client,
            answers: true,
            is_old: false,
        };
        self.lock().insert(member, kept);
    }

    /// Makes the next greeting to each member use a new connection. Vote requests keep using the
    /// current connection until the member has responded on the new one.
    pub fn renew(&self) {
        let mut all = self.lock();
        all.values_mut().for_each(|kept| kept.is_old = true);
    }

    fn is_old(&self, member: &MemberId) -> bool {
        self.lock().get(member).is_some_and(|kept| kept.is_old)
    }

    /// Returns the cached connection for a vote request, if the last call on it got a response. If
    /// this request gets none, the next one uses a new connection.
    pub(super) fn for_vote(&self, member: &MemberId) -> Option<RaftServiceClient<Channel>> {
        let mut all = self.lock();
        let kept = all.get_mut(member)?;
        std::mem::take(&mut kept.answers).then(|| kept.client.clone())
    }

    /// Drops the connection to a member that did not respond, since its address may have changed.
    pub fn forget(&self, member: &MemberId) {
        self.lock().remove(member);
    }

    /// Closes the connections to the members for which `is_kept` returns `false`.
    pub fn retain(&self, is_kept: impl Fn(&MemberId) -> bool) {
        self.lock().retain(|member, _| is_kept(member));
    }
}

impl Context {
    /// Like [`Context::client`], but reuses the cached connection. That connection has no
    /// keep-alive pings, so each call needs a timeout, and the caller must call [`Kept::forget`] if
    /// it expires.
    ///
    /// # Errors
    /// Same as [`Context::client`].
    pub fn kept_client(
        self: &Arc<Self>,
        id: MemberId,
        name: NodeId,
    ) -> Result<RaftServiceClient<Channel>, String> {
        if let Some(kept) = self.kept.lock().get(&id) {
            return Ok(kept.client.clone());
        }
        let callee = Callee { name, id: Some(id) };
        let client = self.client_that(false, callee)?;
        let kept = KeptClient {
            client: client.clone(),
            answers: false,
            is_old: false,
        };
        self.kept.lock().insert(id, kept);
        Ok(client)
    }

    /// Returns a gRPC client for greeting a member. It uses the cached connection, unless
    /// [`Kept::renew`] has requested a new one.
    ///
    /// # Errors
    /// Same as [`Context::client`].
    pub fn client_to_greet(
        self: &Arc<Self>,
        id: MemberId,
        name: NodeId,
    ) -> Result<RaftServiceClient<Channel>, String> {
        match self.kept.is_old(&id) {
            true => self.client_that(false, Callee { name, id: Some(id) }),
            false => self.kept_client(id, name),
        }
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use tonic::transport::Endpoint;

    use super::*;

    /// A vote request may reuse a connection only if its last call was answered. Otherwise the
    /// member may have moved or the connection may be dead.
    #[tokio::test]
    async fn vote_reuses_a_connection_only_if_its_last_call_was_answered() {
        let (kept, member) = (Kept::default(), MemberId([1; 20]));
        assert!(kept.for_vote(&member).is_none());
        let channel = Endpoint::from_static("http://member").connect_lazy();
        kept.keep(member, RaftServiceClient::new(channel));
        assert!(kept.for_vote(&member).is_some());
        assert!(kept.for_vote(&member).is_none(), "it has yet to answer");
    }

    /// Vote requests must keep using an old connection until its replacement is ready. A new
    /// connection takes several round trips, and the leader may fail during that time.
    #[tokio::test]
    async fn votes_do_not_wait_until_an_old_connection_is_replaced() {
        let (kept, member) = (Kept::default(), MemberId([1; 20]));
        let client = || {
            let channel = Endpoint::from_static("http://member").connect_lazy();
            RaftServiceClient::new(channel)
        };
        kept.keep_greeted(member, client());
        kept.renew();
        let present = kept.for_vote(&member);
        kept.keep(member, present.expect("it answers there"));
        assert!(kept.is_old(&member) && kept.for_vote(&member).is_some());
        kept.keep_greeted(member, client());
        assert!(!kept.is_old(&member) && kept.for_vote(&member).is_some());
    }
}
