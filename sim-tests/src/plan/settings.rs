//! Selects the runs whose nodes have passwords or a memory limit.

use super::{Plan, Subject};
use crate::rng::Rng;

/// How nodes, proxies and clients log in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Logins {
    /// All use the password of the default user.
    Password,
    /// The default user is disabled. Clients have one ACL user, and nodes and proxies another.
    Users,
}

impl Logins {
    pub(super) fn draw(subject: Subject, rng: &mut Rng) -> Option<Logins> {
        let logins = *rng.pick(&[Logins::Password, Logins::Users]);
        (subject != Subject::Log && rng.chance(0.3)).then_some(logins)
    }
}

impl Plan {
    pub(super) fn draw_eviction(&mut self, rng: &mut Rng) {
        let share = match self.subject {
            // These runs look for early expiry, which a client cannot tell from eviction.
            _ if self.wrong_clock_ms.is_some() => 0.0,
            Subject::Node | Subject::Server => 0.5,
            // The operator would leave the evictable keys behind.
            Subject::Plain if self.moves_by_hand => 0.0,
            Subject::Members | Subject::Plain => 0.2,
            Subject::Log | Subject::Following | Subject::Shapes | Subject::Forwarding => 0.0,
        };
        let policies = [
            "volatile-lru",
            "volatile-lfu",
            "volatile-random",
            "volatile-ttl",
        ];
        self.eviction = rng.chance(share).then(|| *rng.pick(&policies));
    }
}
