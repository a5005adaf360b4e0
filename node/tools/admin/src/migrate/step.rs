//! What to do next, decided from what both servers say. Nothing else is remembered, so that a move
//! that was interrupted goes on wherever it stands.

use crate::common::facts::{Facts, Link, Role, Software};
use holdfast_client::Place;

/// The next step of a move of the clients of one server, `from`, to another one, `to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// `to` becomes a replica of `from`, and loses so many keys that `from` may never have had.
    Attach { loses: u64 },
    /// There is nothing to do but to wait.
    Wait(Wait),
    /// `to` has a copy and gets each write. It can take over. So many bytes are on their way.
    Switch { behind: u64 },
    /// `to` takes writes and lacks none of `from`. So `from` can become its replica.
    Join,
    /// `to` takes the writes, `from` is its replica.
    Moved { is_linked: bool },
    /// Somebody has to decide, or to change something.
    Stop(Obstacle),
}

/// What is waited for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// This server reads its own file.
    Loading(Place),
    /// `to` gets the data. Bytes that are to come, where that is known.
    Copying(Option<u64>),
    /// `to` tries to reach `from`.
    Link,
}

/// Why a move does not go on by itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("--from and --to are one server, that of {0}")]
    OneServer(Place),
    #[error(
        "{0} is a node of a cluster. A cluster moves shard by shard, by hand: start an empty node with \
         cluster-enabled yes, then CLUSTER MEET a node of the cluster, CLUSTER REPLICATE the primary's id, \
         wait for master_link_status:up, and CLUSTER FAILOVER (docs/moving-in.md)"
    )]
    Clustered(Place),
    #[error(
        "{0} is a node of a cluster in which no durable shard has all slots. Clients can move to a \
         cluster of one such shard (docs/moving-in.md)"
    )]
    Quorum(Place),
    #[error("{0} is a witness, which has no data. Name another node of its cluster")]
    Witness(Place),
    #[error("one of the two servers has to be Holdfast")]
    NoHoldfast,
    #[error(
        "{place} is {software} {version}; this works with Redis 6.2 to 7.4 and Valkey 7.2 to 9.1"
    )]
    Version {
        place: Place,
        software: Software,
        version: String,
    },
    #[error(
        "keys are in database {used}, and {place} has {databases} databases: set its directive databases"
    )]
    Databases {
        place: Place,
        used: u32,
        databases: u32,
    },
    // After a switch `from` may have restarted, and know nothing of it.
    #[error(
        "{place} has {keys} keys of its own. --replace deletes them: do not say it if clients have \
         moved there"
    )]
    NotEmpty { place: Place, keys: u64 },
    #[error(
        "{from} and {to} have both changed since they were copies of each other. Keys that \
         expire count, too. --replace gives {to} the data of {from}, and what only {to} has is lost"
    )]
    BothChanged { from: Place, to: Place },
    #[error(
        "{from} was a replica of {to} and is detached: the move to {to} is final, unless a move back (--back) was interrupted"
    )]
    Final { from: Place, to: Place },
    #[error(
        "there is nothing to go back from: {old} does not follow {new}. If it did once, and \
         clients use {new}, move them with --from {new} --to {old}"
    )]
    NeverMoved { old: Place, new: Place },
    #[error("{place} is a replica of {primary}, which is not the other server")]
    FollowsAnother { place: Place, primary: Place },
    #[error(
        "{from} and {to} are both replicas. Say REPLICAOF NO ONE to the one that has the data and that clients use"
    )]
    BothFollow { from: Place, to: Place },
    #[error(
        "{place} is Redis {version}, which cannot read the files of Holdfast, only go on where it was"
    )]
    CannotCopy { place: Place, version: String },
}

/// Decides. `replace`: the user gives up what `to` has.
pub fn next(from: &Facts, to: &Facts, replace: bool) -> Step {
    if let Some(obstacle) = unfit(from, to) {
        return Step::Stop(obstacle);
    }
    match (&from.role, &to.role) {
        (Role::Primary, Role::Primary) => apart(from, to, replace),
        (Role::Primary, Role::Replica { primary, link }) => match (follows(to, from), link) {
            (Follows::Linked, _) => Step::Switch {
                behind: from.offset.saturating_sub(to.offset),
            },
            (Follows::Tries, Link::Copying(left)) => Step::Wait(Wait::Copying(*left)),
            // `to` knows nothing of that. It takes as long as there are data.
            (Follows::Tries, _) if from.keeps_waiting => Step::Wait(Wait::Copying(None)),
            (Follows::Tries, _) => Step::Wait(Wait::Link),
            (Follows::Another, _) if replace => attach(from, to, to.keys_total()),
            (Follows::Another, _) => Step::Stop(Obstacle::FollowsAnother {
                place: to.place.clone(),
                primary: primary.clone(),
            }),
        },
        (Role::Replica { primary, .. }, Role::Primary) => match follows(from, to) {
            Follows::Linked => Step::Moved { is_linked: true },
            Follows::Tries => Step::Moved { is_linked: false },
            Follows::Another => Step::Stop(Obstacle::FollowsAnother {
                place: from.place.clone(),
                primary: primary.clone(),
            }),
        },
        (Role::Replica { .. }, Role::Replica { .. }) => Step::Stop(Obstacle::BothFollow {
            from: from.place.clone(),
            to: to.place.clone(),
        }),
    }
}

/// As [`next`], for the way back from `new` to `old`. There is one only if `old` follows `new`, or
/// did so until it was told to take writes. Otherwise `old` may have the only data that count, and
/// gets no copy even if the user says `--replace`.
pub fn next_back(new: &Facts, old: &Facts, replace: bool) -> Step {
    let step = next(new, old, replace);
    if old.parted.as_ref().is_some_and(|p| p.stream == new.stream) {
        return step;
    }
    match step {
        Step::Attach { .. }
        | Step::Stop(Obstacle::NotEmpty { .. } | Obstacle::CannotCopy { .. }) => {
            Step::Stop(Obstacle::NeverMoved {
                old: old.place.clone(),
                new: new.place.clone(),
            })
        }
        step => step,
    }
}

/// Why these two cannot do it, whatever their roles.
pub fn unfit(from: &Facts, to: &Facts) -> Option<Obstacle> {
    // It would delete its keys to copy itself.
    if from.is_same_as(to) {
        return Some(Obstacle::OneServer(to.place.clone()));
    }
    for server in [from, to] {
        let place = server.place.clone();
        match server.is_clustered {
            true if !server.has_quorum => return Some(Obstacle::Clustered(place)),
            true if server.follows_itself() => return Some(Obstacle::Witness(place)),
            true if !server.is_only_shard => return Some(Obstacle::Quorum(place)),
            _ => {}
        }
        // Older ones cannot pause writes alone. Newer ones have formats of their own.
        let fits = match server.software {
            Software::Redis => ((6, 2)..=(7, 4)).contains(&server.release()),
            Software::Valkey => server.release() >= (7, 2),
            Software::Holdfast => true,
        };
        if !fits {
            return Some(Obstacle::Version {
                place,
                software: server.software,
                version: server.version.clone(),
            });
        }
    }
    if ![from, to].iter().any(|s| s.software == Software::Holdfast) {
        return Some(Obstacle::NoHoldfast);
    }
    let (used, databases) = (*from.keys.keys().next_back()?, to.databases?);
    (used >= databases).then(|| Obstacle::Databases {
        place: to.place.clone(),
        used,
        databases,
    })
}

enum Follows {
    Linked,
    Tries,
    Another,
}

/// How a replica stands to another server.
fn follows(replica: &Facts, of: &Facts) -> Follows {
    let Role::Replica { primary, link } = &replica.role else {
        return Follows::Another;
    };
    // The stream's name tells more than an address, which may be written in several ways. A durable
    // server has one of its own.
    let has_stream = replica.stream == of.stream || replica.has_quorum && *primary == of.place;
    if *link == Link::Up && has_stream {
        Follows::Linked
    } else if *primary == of.place {
        Follows::Tries
    } else {
        Follows::Another
    }
}

/// Both take writes: before the first step, or amid a switch that was interrupted.
fn apart(from: &Facts, to: &Facts, replace: bool) -> Step {
    if let Some(loading) = [from, to].into_iter().find(|s| s.is_loading) {
        return Step::Wait(Wait::Loading(loading.place.clone()));
    }
    let places = || (from.place.clone(), to.place.clone());
    if let Some(parted) = &to.parted
        && parted.stream == from.stream
    {
        // `to` was a replica of `from` until it was told to take writes.
        let changed = [from, to].map(|server| server.has_changed_since(parted));
        return match changed {
            [false, _] => Step::Join,
            // All that it has is an old copy.
            [true, false] => attach(from, to, 0),
            [true, true] if replace => attach(from, to, to.keys_total()),
            [true, true] => {
                let (from, to) = places();
                Step::Stop(Obstacle::BothChanged { from, to })
            }
        };
    }
    if from.parted.as_ref().is_some_and(|p| p.stream == to.stream) {
        // Here a careless --replace would put old data in place of new ones.
        let (from, to) = places();
        return Step::Stop(Obstacle::Final { from, to });
    }
    match to.keys_total() {
        keys @ 1.. if !replace => Step::Stop(Obstacle::NotEmpty {
            place: to.place.clone(),
            keys,
        }),
        keys => attach(from, to, keys),
    }
}

/// A copy of everything, if `to` can read it.
fn attach(from: &Facts, to: &Facts, loses: u64) -> Step {
    if !to.reads_copies() {
        return Step::Stop(Obstacle::CannotCopy {
            place: to.place.clone(),
            version: to.version.clone(),
        });
    }
    if from.is_loading {
        return Step::Wait(Wait::Loading(from.place.clone()));
    }
    Step::Attach { loses }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::facts::Parted;
    use std::collections::BTreeMap;

    fn place(port: u16) -> Place {
        Place {
            host: "10.0.0.1".to_owned(),
            port,
        }
    }

    /// A primary with one key and a stream of its own.
    fn server(port: u16, software: Software, version: &str) -> Facts {
        Facts {
            place: place(port),
            run: Some(format!("run-{port}")),
            shard: None,
            software,
            version: version.to_owned(),
            is_clustered: false,
            is_only_shard: false,
            has_quorum: false,
            leader: None,
            is_loading: false,
            keeps_waiting: false,
            has_log: false,
            rewrites_log: false,
            log_has_failed: false,
            role: Role::Primary,
            stream: format!("stream-{port}"),
            offset: 100,
            parted: None,
            keys: BTreeMap::from([(0, 1)]),
            databases: Some(16),
            libraries: None,
            memory_bytes: 0,
            memory: Default::default(),
            progress: Default::default(),
            connections: 1,
            refused: 0,
        }
    }

    /// Redis with data, and an empty Holdfast.
    fn both() -> (Facts, Facts) {
        let to = Facts {
            keys: BTreeMap::new(),
            offset: 0,
            ..server(2, Software::Holdfast, "0.1.0")
        };
        (server(1, Software::Redis, "6.2.7"), to)
    }

    fn replica(of: &Facts, link: Link) -> Role {
        Role::Replica {
            primary: of.place.clone(),
            link,
        }
    }

    /// `to` has left the stream of `from` at 100.
    fn promoted() -> (Facts, Facts) {
        let (from, mut to) = both();
        to.parted = Some(Parted {
            stream: from.stream.clone(),
            offset: 100,
        });
        to.offset = 100;
        to.keys = from.keys.clone();
        (from, to)
    }

    fn stops(step: Step) -> String {
        match step {
            Step::Stop(obstacle) => obstacle.to_string(),
            step => panic!("{step:?}"),
        }
    }

    #[test]
    fn from_the_first_step_to_the_last() {
        let (mut from, mut to) = both();
        assert_eq!(next(&from, &to, false), Step::Attach { loses: 0 });
        to.role = replica(&from, Link::Down);
        assert_eq!(next(&from, &to, false), Step::Wait(Wait::Link));
        from.keeps_waiting = true;
        assert_eq!(next(&from, &to, false), Step::Wait(Wait::Copying(None)));
        to.role = replica(&from, Link::Copying(Some(5)));
        assert_eq!(next(&from, &to, false), Step::Wait(Wait::Copying(Some(5))));
        to.role = replica(&from, Link::Up);
        (to.stream, to.offset) = (from.stream.clone(), 70);
        assert_eq!(next(&from, &to, false), Step::Switch { behind: 30 });
        let (_, to) = promoted();
        assert_eq!(next(&from, &to, false), Step::Join);
        from.role = replica(&to, Link::Down);
        assert_eq!(next(&from, &to, false), Step::Moved { is_linked: false });
        from.role = replica(&to, Link::Up);
        from.stream = to.stream.clone();
        assert_eq!(next(&from, &to, false), Step::Moved { is_linked: true });
        // The way back begins where the way there ended, even if the old one reads no file of ours.
        assert_eq!(next(&to, &from, false), Step::Switch { behind: 0 });
    }

    #[test]
    fn a_server_does_not_copy_itself() {
        let (from, to) = both();
        let by_another_name = Facts {
            place: place(3),
            ..from.clone()
        };
        let shard = Some("shard".to_owned());
        let [one, another] = [from.clone(), to].map(|node| Facts {
            shard: shard.clone(),
            ..node
        });
        for [from, to] in [[from, by_another_name], [one, another]] {
            assert!(stops(next(&from, &to, true)).contains("one server"));
        }
    }

    #[test]
    fn a_switch_that_was_interrupted() {
        // Clients have gone on with the old server: the new one gets a copy again, unasked.
        let (mut from, mut to) = promoted();
        from.offset = 101;
        assert_eq!(next(&from, &to, false), Step::Attach { loses: 0 });
        // Somebody has written to both.
        to.offset = 101;
        assert!(stops(next(&from, &to, false)).contains("both changed"));
        assert_eq!(next(&from, &to, true), Step::Attach { loses: 1 });
        // To the new one only.
        from.offset = 100;
        assert_eq!(next(&from, &to, false), Step::Join);
    }

    #[test]
    fn a_final_move_is_not_undone_by_accident() {
        let (from, to) = promoted();
        // What was `to` is detached, and the command is said the other way round.
        assert!(stops(next(&to, &from, true)).contains("final"));
        // Going back gives the detached one a new copy, if it can read it.
        let (new, mut old) = promoted();
        (old.software, old.version) = (Software::Valkey, "8.0.0".to_owned());
        let new = Facts {
            software: Software::Holdfast,
            offset: 200,
            ..new
        };
        assert_eq!(next(&new, &old, false), Step::Attach { loses: 0 });
        (old.software, old.version) = (Software::Redis, "7.0.0".to_owned());
        assert_eq!(next(&new, &old, false), Step::Attach { loses: 0 });
        old.version = "6.2.7".to_owned();
        assert!(stops(next(&new, &old, false)).contains("cannot read"));
    }

    #[test]
    fn there_is_a_way_back_only_after_a_move() {
        let (mut old, mut new) = both();
        new.offset = 101;
        for version in ["6.2.7", "7.0.0"] {
            old.version = version.to_owned();
            for replace in [false, true] {
                let text = stops(next_back(&new, &old, replace));
                assert!(text.contains("nothing to go back from"), "{text}");
            }
        }
        old.parted = Some(Parted {
            stream: new.stream.clone(),
            offset: 100,
        });
        assert_eq!(next_back(&new, &old, false), Step::Attach { loses: 0 });
        old.role = replica(&new, Link::Up);
        old.stream = new.stream.clone();
        assert_eq!(next_back(&new, &old, false), Step::Switch { behind: 1 });
    }

    /// Whoever has taken writes for a moment is to copy the other server again.
    #[test]
    fn nobody_is_told_to_copy_what_it_cannot_read() {
        let (_, mut to) = promoted();
        assert!(to.may_copy_again());
        to.software = Software::Redis;
        for (version, may) in [("6.2.7", false), ("7.0.15", true)] {
            to.version = version.to_owned();
            assert_eq!(to.may_copy_again(), may, "{version}");
        }
        to.offset += 1;
        assert!(!to.may_copy_again(), "it has data of its own");
    }

    #[test]
    fn nothing_is_lost_unasked() {
        let (from, mut to) = both();
        to.keys = BTreeMap::from([(3, 7)]);
        let text = stops(next(&from, &to, false));
        assert!(text.contains("7 keys") && text.contains("if clients have moved"));
        assert_eq!(next(&from, &to, true), Step::Attach { loses: 7 });
        to.role = Role::Replica {
            primary: place(9),
            link: Link::Up,
        };
        assert!(stops(next(&from, &to, false)).contains("10.0.0.1:9"));
        assert_eq!(next(&from, &to, true), Step::Attach { loses: 7 });
    }

    #[test]
    fn servers_that_do_not_fit() {
        let check = |change: fn(&mut Facts, &mut Facts), reason: &str| {
            let (mut from, mut to) = both();
            change(&mut from, &mut to);
            let text = stops(next(&from, &to, true));
            assert!(text.contains(reason), "{text}");
        };
        check(|from, _| from.is_clustered = true, "CLUSTER REPLICATE");
        let one_of_many = |_: &mut Facts, to: &mut Facts| {
            (to.is_clustered, to.has_quorum) = (true, true);
        };
        check(one_of_many, "no durable shard has all slots");
        check(|from, _| from.version = "6.0.9".into(), "6.0.9");
        check(|from, _| from.version = "8.0.0".into(), "8.0.0");
        check(|_, to| to.software = Software::Redis, "0.1.0");
        check(
            |_, to| (to.software, to.version) = (Software::Valkey, "9.1.0".into()),
            "Holdfast",
        );
        check(
            |from, _| from.keys = BTreeMap::from([(16, 1)]),
            "16 databases",
        );
        check(
            |from, to| {
                from.role = replica(to, Link::Up);
                to.role = replica(from, Link::Up);
            },
            "both replicas",
        );
    }

    #[test]
    fn a_server_that_has_just_started_is_waited_for() {
        let (mut from, to) = both();
        from.is_loading = true;
        let loading = Step::Wait(Wait::Loading(place(1)));
        assert_eq!(next(&from, &to, false), loading);
    }
}
