//! Selects the runs whose nodes have passwords, changing users or a memory limit.

use super::{Change, Fault, Plan, Subject};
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
    /// Returns the machines at which clients change users, if the layout is fixed. They stay members
    /// throughout, because any other node changes only itself.
    pub fn user_machines(&self) -> Vec<usize> {
        let is_drawn = Rng::new(self.seed).derive("changes users", 0).chance(0.4);
        // A shard that is given up may lose changes, and a rebuild replaces the witness.
        let loses_shard =
            (self.changes.iter()).any(|it| matches!(it.change, Change::GiveUp | Change::Rebuild));
        let mut machines = Vec::from_iter(match self.subject {
            Subject::Node | Subject::Server if is_drawn || self.is_upgraded() => 0..self.nodes(),
            Subject::Members if !loses_shard => self.witness_machines(),
            _ => return Vec::new(),
        });
        for (_, fault) in &self.faults {
            if let Fault::Lose { node } | Fault::Replace { node, .. } = fault {
                machines.retain(|it| it != node);
            }
        }
        machines
    }

    /// Returns whether slot 0 migrates while users change. An open manual move would prevent that.
    pub fn moves_settings_role(&self) -> bool {
        self.subject == Subject::Node
            && !self.moves_by_hand
            && (!self.is_upgraded() || Rng::new(self.seed).derive("moves role", 0).chance(0.5))
    }

    pub(super) fn draw_eviction(&mut self, rng: &mut Rng) {
        let share = match self.subject {
            // These runs look for early expiry, which a client cannot tell from eviction.
            _ if self.wrong_clock_ms.is_some() => 0.0,
            Subject::Node | Subject::Server => 0.5,
            // The operator would leave the evictable keys behind.
            Subject::Plain if self.moves_by_hand => 0.0,
            Subject::Members | Subject::Plain => 0.2,
            Subject::Log
            | Subject::Following
            | Subject::Shapes
            | Subject::Forwarding
            | Subject::Standby => 0.0,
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
