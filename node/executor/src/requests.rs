//! Requests that other threads send to the executor. Each feature has a `requests!` table, whose
//! rows define the types. For example, `executor.run(ResumeSlots(PauseId::End)).await` waits for
//! the request to complete and returns the row's result type.
//!
//! For read-only access, [`ExecutorHandle`](crate::mailbox::ExecutorHandle) also accepts closures.

pub use crate::change_stream::requests::*;
pub use crate::durability::requests::*;
pub use crate::forwarding::requests::*;
pub use crate::health::requests::*;
pub use crate::mailbox::Ask;
pub use crate::migration::requests::*;
pub use crate::replication::requests::*;
pub use crate::settings::requests::*;
pub use crate::standby::mirror::requests::*;
pub use crate::standby::requests::*;

use crate::account::Account;
use crate::connection::ConnId;
use crate::connection::directory::Directory;
use crate::core::control::DeferredToken;
use crate::executor::Executor;
use crate::mailbox::{ToExecutor, requests};
use crate::{acl, shutdown};
use holdfast_ids::NodeId;
use holdfast_shard::finalized::Finalized;

requests! { ex:
    /// Sets the shared counter of bytes queued for other nodes.
    CountLinkBytes(bytes: Account) -> () {
        ex.core.budget.bus = bytes.clone();
        ex.pubsub.count_with(bytes);
    }
    EndHandOver() -> () { shutdown::end_hand_over(ex) }
    /// Reports the primary that the Sentinel port has announced to its clients.
    NoteAnnounced(primary: NodeId) -> () { ex.forwarding.peers.announced = Some(primary); }

    /// Reports that the LDAP directory has answered a client's login.
    ResumeLogin(client: ConnId) -> () { acl::resume_login(&mut ex.core, client) }
    SetDirectory(ldap: Option<Box<dyn Directory>>) -> () { ex.access.set_directory(ldap) }
    /// Shares the control plane's flag. Sent at startup, before any client is accepted.
    ShareFinalized(finalized: Finalized) -> () { ex.core.finalized = finalized; }
    /// Replies to a client with the bytes that `answer` computes from the executor's current state.
    AnswerWith(token: DeferredToken, answer: Box<dyn FnOnce(&Executor) -> Vec<u8> + Send>) -> () {
        let bytes = answer(ex);
        ex.on_message(ToExecutor::Reply { token, bytes });
    }
}
