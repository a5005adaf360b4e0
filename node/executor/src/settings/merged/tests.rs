//! Tests of how changes of users merge, and of which changes a node's files make.

use crate::settings::sizes::Sizes;
use crate::settings::*;
use proptest::prelude::*;

const KEY: &[u8] = b"user u";

/// Applies `ACL SETUSER` rules to a user of the map, or deletes it for `delete`.
fn run(map: &mut Map, name: &str, command: &str, writer: u64, random: u64) {
    let before = map.effective(&user_key(name.as_bytes()));
    map.change_user(name.as_bytes(), change_of(before, command), writer, random);
    map.add_checkpoint(name.as_bytes(), writer, map.checkpoint_interval(true));
}

/// Returns the change that a command of [`run`] makes to a user.
pub(super) fn change_of(before: Option<Vec<u8>>, command: &str) -> UserChange {
    let mut rules = before.as_deref().map(Rules::parse).unwrap_or_default();
    for word in command.split(' ') {
        match word.split_at(1) {
            (">", hash) => {
                rules.passwords.retain(|it| it != hash);
                rules.passwords.push(hash.into());
                rules.is_open = false;
            }
            ("<", hash) => rules.passwords.retain(|it| it != hash),
            _ if word == "on" || word == "off" => rules.is_on = word == "on",
            _ if word.ends_with("pass") => {
                (rules.is_open, rules.passwords) = (word == "nopass", Vec::new());
            }
            _ => rules.permissions = word.into(),
        }
    }
    // The passwords of these tests stand for their hashes.
    let command = &command.replace('<', "!");
    let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
    UserChange {
        before,
        after: (command != "delete").then(|| rules.describe()),
        intent: Intent::of(&words),
        ..UserChange::default()
    }
}

fn merged(a: &Map, b: &Map) -> Map {
    let mut both = a.clone();
    both.receive(b.clone());
    both
}

fn text(value: Option<Vec<u8>>) -> String {
    value.map_or("none".into(), |it| String::from_utf8(it).expect("text"))
}

const COMMANDS: [&str; 13] = [
    "delete",
    "on",
    "off",
    "nopass",
    "resetpass",
    ">a",
    ">b",
    "<a",
    "<b",
    "resetpass >a",
    "on >b",
    "+get",
    "-get",
];

/// Returns the kinds of access that the user has, each as the rule that grants it.
fn access(map: &Map) -> BTreeSet<String> {
    let Some(rules) = map.effective(KEY).as_deref().map(Rules::parse) else {
        return BTreeSet::new();
    };
    let flags = [
        ("user", true),
        ("on", rules.is_on),
        ("nopass", rules.is_open),
    ];
    let flags = flags.iter().filter(|it| it.1).map(|it| it.0.to_string());
    flags
        .chain(rules.passwords.iter().map(|it| format!(">{it}")))
        .collect()
}

/// A command, with the earlier ones that its node had received.
struct Event {
    past: BTreeSet<usize>,
    grants: BTreeSet<String>,
    revokes: BTreeSet<String>,
}

proptest! {
    #[test]
    fn merging_is_a_join_in_which_only_a_later_grant_undoes_a_revocation(
        steps in prop::collection::vec((0..3usize, 0..COMMANDS.len() + 6, any::<u16>()), 0..40),
        interval in 0..12usize,
    ) {
        let mut nodes: [(Map, BTreeSet<usize>); 3] = Default::default();
        let mut events: Vec<Event> = Vec::new();
        for (at, what, random) in steps {
            if let Some(command) = COMMANDS.get(what) {
                let (map, past) = &mut nodes[at];
                let before = access(map);
                run(map, "u", command, at as u64, u64::from(random) << 6 | events.len() as u64);
                map.add_checkpoint(b"u", at as u64, interval);
                let after = access(map);
                let mut revokes = &before - &after;
                let ordered: &[&str] = match *command {
                    "delete" => &["user", "on", "nopass", ">a", ">b"],
                    "resetpass" => &["nopass", ">a", ">b"],
                    "off" => &["on"],
                    "<a" => &[">a"],
                    _ => &[],
                };
                revokes.extend(ordered.iter().map(|it| it.to_string()));
                events.push(Event { past: past.clone(), grants: &after - &before, revokes });
                past.insert(events.len() - 1);
            } else {
                let (map, past) = nodes[what % 3].clone();
                nodes[at].0.receive(map);
                nodes[at].1.extend(past);
            }
            let (map, known) = &nodes[at];
            for granted in access(map) {
                for revocation in known.iter().filter(|it| events[**it].revokes.contains(&granted)) {
                    let mut later = known.iter().map(|it| &events[*it]);
                    let is_deliberate =
                        later.any(|it| it.past.contains(revocation) && it.grants.contains(&granted));
                    prop_assert!(is_deliberate, "{granted} is back");
                }
            }
        }
        let [a, b, c] = nodes.map(|it| it.0);
        prop_assert_eq!(merged(&a, &b), merged(&b, &a));
        prop_assert_eq!(&merged(&a, &a), &a);
        let mut all = merged(&merged(&a, &b), &c);
        prop_assert_eq!(&all, &merged(&a, &merged(&b, &c)));
        prop_assert_eq!(&Map::decode(all.encode().lines()), &Some(all.clone()));

        run(&mut all, "u", "on resetpass >a +set", 0, 0);
        prop_assert_eq!(text(merged(&b, &all).effective(KEY)), "on #a +set");
    }
}

#[test]
fn concurrent_changes_keep_a_way_to_log_in() {
    for (name, here, there, expected) in [
        (
            "u",
            "delete; on >new +set",
            "<old >other; +get",
            "on #new +set",
        ),
        ("u", "delete; on >new +set", "off; on", "off #new +set"),
        ("u", ">new; <old", "+get; +set; >other", "on #new ~*"),
        ("u", "resetpass >new", "<old >other", "on #new ~*"),
        (
            "u",
            "resetpass >new",
            ">a <old; >b <a; >c <b; >d <c",
            "on #new ~*",
        ),
        ("u", "resetpass >new", "delete; on >other ~*", "on ~*"),
        ("u", "resetpass >old", ">new; <old", "on #new ~*"),
        ("u", "resetpass >a", "resetpass >b", "on #b ~*"),
        ("u", "nopass", "nopass", "on nopass ~*"),
        ("u", "-set", "+get; +set", "on #old -set"),
        ("u", "delete", "delete; on >old", "none"),
        (
            "default",
            "resetpass >new",
            &["off; on"; 20].join("; "),
            "on #new ~*",
        ),
    ] {
        let mut common = Map::default();
        run(&mut common, name, "on >old ~*", 0, 0);
        let [a, b] = [(1, here), (2, there)].map(|(writer, commands)| {
            let mut map = common.clone();
            for command in commands.split("; ") {
                run(&mut map, name, command, writer, writer);
            }
            map
        });
        let user = merged(&a, &b).effective(&user_key(name.as_bytes()));
        assert_eq!(text(user), expected, "{here} and {there}");
    }
}

#[test]
fn a_change_by_an_earlier_release_is_taken_as_it_is() {
    let mut map = Map::default();
    run(&mut map, "u", "off", 0, 0);
    let entry = Entry {
        value: Some(b"on ~*".into()),
        version: 1_800_000_000_000,
        ..map.get(KEY).expect("the user").clone()
    };
    map.put(KEY.into(), entry);
    assert_eq!(text(map.effective(KEY)), "on ~*");
}

#[test]
fn a_node_that_misses_any_number_of_deletions_brings_no_user_back() {
    let mut map = Map::default();
    for name in ["u", "edited", "kept", "deleted-there"] {
        run(&mut map, name, "on >old ~*", 0, 0);
    }
    let mut absent = map.clone();
    run(&mut absent, "edited", "<old >new", 1, 1);
    run(&mut absent, "deleted-there", "delete", 1, 1);
    run(&mut map, "u", "delete", 0, 0);
    run(&mut map, "edited", "delete", 0, 0);
    let mut sizes = Sizes::default();
    for serial in 0..12_000 {
        run(&mut map, &serial.to_string(), "delete", 0, serial);
        if serial % 250 == 0 && sizes.needs_compaction(&map, true) {
            map.compact();
        }
    }
    assert!(map.get(KEY).is_none() && map.keys().count() < 12_000);
    assert!(absent.is_far_behind(&map) && !map.is_far_behind(&absent));
    let mut all = merged(&map, &absent);
    assert_eq!(all, merged(&absent, &map));
    assert_eq!(all, merged(&merged(&all, &absent), &map));
    let users = all
        .keys()
        .filter(|key| key.starts_with(b"user ") && all.effective(key).is_some());
    assert!(users.eq([b"user kept"]));
    run(&mut all, "u", "on >old ~*", 0, 0);
    assert_eq!(text(merged(&map, &all).effective(KEY)), "on #old ~*");
}

#[test]
fn a_node_that_misses_a_forgotten_rotation_brings_no_password_back() {
    for name in ["u", "default"] {
        let mut map = Map::default();
        run(&mut map, name, "on resetpass >old ~*", 0, 0);
        let absent = map.clone();
        run(&mut map, name, "resetpass >new", 0, 0);
        map.compact();
        map.compact();
        let user = merged(&map, &absent).effective(&user_key(name.as_bytes()));
        assert_eq!(text(user), "on #new ~*");
    }
}

#[test]
fn compaction_keeps_the_outcome_of_a_concurrent_rotation() {
    let mut a = Map::default();
    run(&mut a, "u", "on >old ~*", 0, 0);
    let mut b = a.clone();
    run(&mut a, "u", "resetpass >new", 0, 0);
    // The floor makes this change win.
    b.compact();
    run(&mut b, "u", ">x", 1, 1);
    let mut map = merged(&a, &b);
    for _ in 0..3 {
        assert_eq!(text(merged(&map, &a).effective(KEY)), "on #new ~*");
        map.compact();
    }
}

/// Returns the map after a process has run `commands` for the user `u`. `forget` moves the horizon
/// past all changes, `compact` moves it once, and `checkpoint` adds one to the last change.
fn after(map: &Map, writer: u64, commands: &str) -> Map {
    let mut map = map.clone();
    for command in commands.split("; ") {
        match command {
            "forget" => (0..2).for_each(|_| map.compact()),
            "idle" => {}
            "compact" => map.compact(),
            "checkpoint" => map.add_checkpoint(b"u", writer, 0),
            _ => run(&mut map, "u", command, writer, writer),
        }
    }
    map
}

#[test]
fn conversion_keeps_the_values_that_are_in_effect() {
    let base = after(&Map::default(), 0, "on >a >b >c +get");
    let mut old = merged(&after(&base, 1, "<a"), &after(&base, 2, "<b"));
    run(&mut old, "gone", "on >a", 1, 1);
    run(&mut old, "gone", "delete", 1, 2);
    old.put(b"timeout".into(), Entry::unversioned(Some(b"5".into())));
    // The entry that wins still has the password that the other node has revoked.
    assert_ne!(old.value(KEY).cloned(), old.effective(KEY));

    let (new, revision) = super::convert(&old);
    assert_eq!(text(new.value(KEY).cloned()), "on #c +get");
    assert_eq!(new.get(b"user gone").unwrap().value, None);
    assert_eq!(text(new.value(b"timeout").cloned()), "5");
    assert!(old.0.iter().all(|(_, it)| it.version <= revision));
    assert!(!super::is_missed(&old, &new));
}

#[test]
fn forgetting_neither_undoes_nor_repeats_a_revocation() {
    // The common changes, those of each side, and the result.
    for row in [
        "off | on; forget | forget | on #a ~*",
        "<a | >a; forget | forget | on #a ~*",
        "on | <a >b; forget | forget; >c | on #c ~*",
        "on | delete; forget | forget; on | none",
        "on | forget; >b | resetpass | on ~*",
        "off | delete; forget; on >b ~* | forget; forget; on | on #b ~*",
        "off | delete; forget; delete; on >b ~* | >c | on #b ~*",
        "off | on; checkpoint; on; checkpoint | forget | on #a ~*",
        "on | >b; <b; checkpoint; on; checkpoint | off | off #a ~*",
        "delete | on; checkpoint; on; checkpoint; delete | on | none",
        "on | <a; on; checkpoint | forget; >b | on #b ~*",
        "on | <a; on; checkpoint; on; checkpoint | forget; >b | off ~*",
        "on | <a; >b; checkpoint; on; checkpoint | resetpass >a | on ~*",
    ] {
        let columns = Vec::from_iter(row.split(" | "));
        let common = after(&Map::default(), 0, &format!("on >a ~*; {}", columns[0]));
        let [a, b] = [1, 2].map(|side| after(&common, side as u64, columns[side]));
        assert_eq!(merged(&a, &a), a, "{row}");
        assert_eq!(merged(&a, &b), merged(&b, &a), "{row}");
        assert_eq!(text(merged(&a, &b).effective(KEY)), columns[3], "{row}");
    }
}

/// Describes the warning of a node that has `own` and `files`, and receives `other`.
fn warning(own: &Map, other: &Map, files: &Map) -> String {
    let names = own.missed_users(other, &merged(own, other), files);
    names.map_or("quiet".into(), |it| {
        format!("[{}]", Vec::from_iter(it).join(" "))
    })
}

#[test]
fn a_merge_warns_if_the_sides_have_forgotten_different_revocations() {
    // The common changes, those of each side, and the warning.
    for row in [
        "on | delete; forget; on | off | [u]",
        "forget | forget; on | delete | [u]",
        "forget | delete; forget | forget; on | [u]",
        "forget | forget | delete | []",
        "on | delete; on | off | quiet",
        "off | on; forget | <a | quiet",
        "delete; compact | compact; on | idle | quiet",
        "delete; compact | on; compact | idle | quiet",
        "delete; compact | compact; on | compact | quiet",
        "delete; forget | compact | on | quiet",
    ] {
        let (columns, empty) = (Vec::from_iter(row.split(" | ")), Map::default());
        let common = after(&empty, 0, columns[0]);
        let [a, b] = [1, 2].map(|side| after(&common, side as u64, columns[side]));
        assert_eq!(warning(&a, &b, &empty), columns[3], "{row}");
        assert_eq!(warning(&b, &a, &empty), columns[3], "{row}");
        assert_eq!(warning(&empty, &a, &empty), "quiet", "a new node: {row}");
        assert_eq!(warning(&a, &empty, &empty), "quiet", "a new node: {row}");
    }
}

#[test]
fn a_node_that_misses_a_forgotten_deletion_names_the_users_in_its_files() {
    let files = Map::decode("'user u' 0 0 '' on\n'user default' 0 0 '' on".lines()).expect("a map");
    let informed = after(&Map::default(), 0, "delete");
    let other = after(&informed, 0, "forget");
    assert_eq!(warning(&Map::default(), &other, &files), "[u]");
    assert_eq!(warning(&informed, &other, &files), "quiet");
}

#[test]
fn nodes_in_contact_never_warn_of_missed_revocations() {
    let (mut a, mut b, files) = <(Map, Map, Map)>::default();
    for serial in 0..80 {
        run(&mut a, &(serial % 37).to_string(), "delete", 1, serial);
        run(&mut a, &((serial + 9) % 37).to_string(), "on", 1, serial);
        run(&mut b, &format!("new{serial}"), "on", 2, serial);
        run(
            &mut b,
            "default",
            &format!("resetpass >{serial}"),
            2,
            serial,
        );
        if serial % 5 == 0 {
            a.compact();
        }
        assert_eq!(warning(&a, &b, &files), "quiet", "{serial}");
        a = merged(&a, &b);
        assert_eq!(warning(&b, &a, &files), "quiet", "{serial}");
        b = merged(&b, &a);
    }
}

#[test]
fn a_higher_floor_does_not_move_the_horizon_back() {
    let stale = after(&Map::default(), 0, "on >a");
    let (a, mut b) = (after(&stale, 1, "delete; forget"), stale.clone());
    for serial in 0..100 {
        run(&mut b, "v", &format!("resetpass >{serial}"), 2, 2);
    }
    b.compact();
    assert!(b.floor() > a.floor());
    let both = merged(&a, &b);
    assert_eq!(merged(&both, &stale).effective(KEY), None);
    assert_eq!(both, merged(&b, &a));
    // Earlier releases must prefer the combined entry too.
    assert!(both.get(map::HORIZON) > b.get(map::HORIZON));
}

#[test]
fn a_renewed_tombstone_wins_over_a_change_of_the_user_from_a_file() {
    let mut map = after(&Map::default(), 0, "delete; forget");
    map.renew_tombstone(KEY);
    let mut absent = after(&Map::default(), 1, "forget");
    absent.change_user(b"u", change_of(Some(b"on #a ~*".into()), "-get"), 1, 1);
    let absent = after(&absent, 1, &["-get"; 40].join("; "));
    assert!(absent.get(KEY) > map.get(KEY));
    assert_eq!(merged(&map, &absent).effective(KEY), None);
}

#[test]
fn compaction_keeps_the_winner_of_two_replacements() {
    let common = after(&Map::default(), 0, "on >old ~*");
    let map = merged(
        &after(&common, 1, "resetpass >a"),
        &after(&common, 2, "resetpass >b"),
    );
    assert_eq!(text(map.effective(KEY)), "on #b ~*");
    assert_eq!(text(after(&map, 0, "forget").effective(KEY)), "on #b ~*");
}

#[test]
fn an_earlier_release_brings_no_dropped_revocation_back() {
    let old = after(&Map::default(), 0, "delete");
    let new = after(&old, 1, "forget; on >a ~*");
    let mut forwarded = old;
    forwarded.merge(new.clone());
    assert_eq!(merged(&new, &forwarded), new);
}

#[test]
fn endless_rotation_with_restarts_keeps_the_map_bounded() {
    let first = after(&Map::default(), 0, "off; on resetpass >first ~*");
    let mut map = first.clone();
    for serial in 0..600 {
        run(
            &mut map,
            "u",
            &format!("resetpass >{serial}"),
            serial / 5,
            0,
        );
        assert!(map.keys().count() < 520);
        if serial == 300 {
            assert!(first.keys().any(|it| map.get(it).is_none()));
            assert_eq!(merged(&first, &map), map);
        }
    }
    for writer in 1000..1003 {
        map = after(&map, writer, "on; checkpoint");
    }
    assert!(map.encode().len() < 5000);
    // No checkpoint lists the first process any more.
    assert_eq!(text(merged(&first, &map).effective(KEY)), "off ~*");
}

#[test]
fn excess_revocations_fill_the_map_until_their_user_is_deleted() {
    let mut map = after(&Map::default(), 0, "on");
    let entry = Entry::unversioned(Some(vec![0; 5 * MAP_BYTES_MAX]));
    map.put(b"revoked u 0123456789abcdef".into(), entry);
    let mut sizes = Sizes::default();
    assert!(sizes.bytes(&map, true) > MAP_BYTES_MAX);
    map.put(KEY.into(), Entry::default());
    assert_eq!(sizes.bytes(&map, true), 0);
}

#[test]
fn only_edits_of_a_file_change_a_user() {
    let value = |text: &str| (text != "none").then(|| text.as_bytes().to_vec());
    // The first file, what a rewrite made of it, the next file, the replicated user, and the result
    // of a restart and of `ACL LOAD`.
    for row in [
        "on #a ~x | on #a ~x | on #a ~x | on #b ~y | on #b ~y | on #b ~x",
        "on #a ~x | on #b ~y | on #a ~x | off #c ~y | off #c ~y | off #c ~x",
        "on #a ~x | on #a ~x | on #a ~z | off #b ~y | off #b ~z | off #b ~z",
        "on #a ~x | on #a ~x | on #a #c ~x | on #b ~x | on #c ~x | on #c ~x",
        "on #a ~x | on #a ~x | on #b ~x | on #a #b ~x | on #b ~x | on #b ~x",
        "on #a ~x | on #a ~x | on #a ~x | on #a #b ~x | on #a #b ~x | on #a ~x",
        "on nopass ~x | on nopass ~x | on nopass ~x | on #b ~x | on #b ~x | on #b ~x",
        "on #a ~x | on #a ~x | on #retired ~x | on #a ~x | on #a ~x | on #a ~x",
        "on #a ~x | on #a ~x | on #a ~z | none | none | none",
        "on #a ~x | none | on #a ~x | none | none | none",
        "none | none | on #a ~x | none | on #a ~x | on #a ~x",
        "on #a ~x | on #a ~x | none | on #b ~x | none | none",
        "none | on #a ~x | none | on #a ~x | on #a ~x | none",
    ] {
        let columns: Vec<&str> = row.split(" | ").collect();
        let [first, written, next, current, restarted, loaded] = columns[..] else {
            panic!("{row}");
        };
        let mut files = Map::default();
        files.read(KEY, value(first).as_ref(), Parts::ALL);
        files.note_written(KEY, value(written).as_ref());
        files.read(KEY, value(written).as_ref(), Parts::ALL);
        let reading = files.read(KEY, value(next).as_ref(), Parts::ALL);
        let results = [false, true]
            .map(|it| text(reading.apply(value(current).as_ref(), &["retired".into()], it)));
        assert_eq!(results, [restarted, loaded], "{row}");
    }
}

#[test]
fn revocations_count_towards_the_limit_until_an_upgrade_is_finalized() {
    let mut map = Map::default();
    run(&mut map, "u", "on >a", 1, 1);
    let mut sizes = Sizes::default();
    let bytes = sizes.bytes(&map, false);
    run(&mut map, "u", "resetpass >b", 1, 1);
    assert_eq!(sizes.bytes(&map, true), bytes);
    assert!(sizes.bytes(&map, false) > bytes);
}

#[test]
fn the_default_user_keeps_a_password_after_revocations_are_dropped() {
    let mut map = Map::default();
    for password in ["x", "y", "z", "a"] {
        run(
            &mut map,
            "default",
            &format!("on resetpass >{password}"),
            1,
            1,
        );
        map.add_checkpoint(b"default", 1, 0);
    }
    let mut absent = map.clone();
    for command in [">b", "<a"] {
        run(&mut map, "default", command, 1, 1);
    }
    let mut edit = change_of(absent.effective(&user_key(b"default")), "resetpass >c");
    edit.intent.is_from_file = true;
    absent.change_user(b"default", edit, 2, 0);
    let user = merged(&map, &absent).effective(&user_key(b"default"));
    assert_eq!(Rules::parse(&user.unwrap()).passwords, ["b"]);
}
