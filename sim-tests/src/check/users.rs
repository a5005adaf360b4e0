//! Checks that changes of users are linearizable.
//!
//! Each change appends a unique key pattern to one user, whose rules then show the order of the
//! changes. It also grants or revokes a right, and each reader must see the result of that order.
//! At a node that still merges, a change creates a unique user, which the conversion must keep.

use std::collections::BTreeSet;

/// One request of a client, and its outcome.
pub struct Change {
    pub name: String,
    pub machine: usize,
    pub is_ordered: bool,
    /// The word that replies contain while the right is granted.
    pub right: &'static str,
    pub grants: bool,
    pub began_us: u64,
    pub acknowledged_us: Option<u64>,
    pub is_refused: bool,
    /// For a transaction, this includes the user and the names of all users after the change.
    pub reply: Vec<String>,
}

impl Change {
    fn words(&self) -> impl Iterator<Item = &str> {
        self.reply.iter().flat_map(|it| it.split(' '))
    }

    /// Returns the names of the ordered changes that this one has seen, oldest first.
    pub fn patterns(&self) -> Vec<&str> {
        self.words().filter_map(|it| it.strip_prefix('~')).collect()
    }

    /// Checks that the reply shows the last change of each right.
    fn verify_rights(&self, changes: &[Change]) -> Result<(), String> {
        let mut rights = BTreeSet::new();
        for name in self.patterns().into_iter().rev() {
            let earlier = changes.iter().find(|it| it.name == name);
            let earlier = earlier.ok_or_else(|| format!("no client made the change {name}"))?;
            let (reader, right) = (&self.name, earlier.right);
            if rights.insert(right) && self.words().any(|it| it == right) != earlier.grants {
                return Err(format!("{reader} misses the change {name} of '{right}'"));
            }
        }
        Ok(())
    }
}

/// Checks a history whose last change has read the final state.
///
/// # Errors
/// Describes the first violation.
pub fn verify(changes: &[Change]) -> Result<(), String> {
    let last = changes.last().ok_or("no user was changed")?;
    let order = last.patterns();
    let place = |change: &Change| order.iter().position(|it| *it == change.name);
    for change @ Change { name, .. } in changes {
        let is_kept = place(change).is_some() || last.reply.contains(name);
        if is_kept && change.is_refused {
            return Err(format!(
                "the refused change {name} of a user has taken effect"
            ));
        }
        let Some(acknowledged_us) = change.acknowledged_us else {
            continue;
        };
        if !is_kept {
            return Err(format!("the change {name} of a user is lost"));
        }
        if change.is_ordered && !order.starts_with(&change.patterns()) {
            return Err(format!(
                "the change {name} of a user has seen another order"
            ));
        }
        if change.is_ordered {
            change.verify_rights(changes)?;
        }
        let later = changes.iter().filter(|it| it.began_us > acknowledged_us);
        if later.filter_map(place).any(|at| Some(at) < place(change)) {
            return Err(format!("a later change of a user precedes {name}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_must_stay_in_effect_and_in_order() {
        let change = |at: u64, right: &'static str, grants: bool, reply: &str| Change {
            name: at.to_string(),
            machine: 0,
            is_ordered: true,
            right,
            grants,
            began_us: at,
            acknowledged_us: Some(at),
            is_refused: false,
            reply: vec![reply.into()],
        };
        for (state, is_valid) in [
            ("~1 ~2 ~3 on", true),
            ("~1 ~2 ~3 on +get", false),
            ("~1 ~2 ~3", false),
            ("~2 ~1 ~3 on +get", false),
            ("~1 ~3 on +get", false),
        ] {
            let changes = [
                change(1, "+get", true, "OK"),
                change(2, "+get", false, "OK"),
                change(3, "on", true, state),
            ];
            assert_eq!(verify(&changes).is_ok(), is_valid, "{state}");
        }
    }
}
