//! Tests of authentication, of loading users, and of how changes to users affect connected clients.

use crate::common::{Table, set, shown};
use holdfast_acl::{
    Context, Cursor, Denied, Event, Log, PasswordHash, RuleError, UserId, Users, Why, is_name,
};

/// Returns which of the passwords `a`, `b` and the empty string authenticate user `u`.
fn accepted(users: &Users) -> String {
    let accepts = |password: &&str| users.authenticate(b"u", password.as_bytes()).is_some();
    let known = ["a", "b", ""].into_iter().filter(accepts);
    known.map(|word| format!("<{word}>")).collect()
}

#[test]
fn password_rules_control_authentication() {
    let table = Table::new();
    let hash = PasswordHash::of(b"a").to_hex();
    for (rules, expect) in [
        ("on", ""),
        ("on >a", "<a>"),
        ("on >a >b", "<a><b>"),
        ("on >a >b <a", "<b>"),
        ("on >a >a <a", ""),
        ("on #HASH", "<a>"),
        ("on >a !HASH >b", "<b>"),
        ("on nopass", "<a><b><>"),
        ("on nopass >a", "<a>"),
        ("on >a nopass", "<a><b><>"),
        ("on nopass resetpass", ""),
        ("on >a resetpass", ""),
        ("on >a resetpass >b", "<b>"),
        ("on nopass off", ""),
        ("on >a off", ""),
        ("on >a off on", "<a>"),
        ("on >a reset", ""),
        ("on nopass reset on", ""),
        ("on >a reset on", ""),
        ("on > >a", "<a><>"),
    ] {
        let rules = rules.replace("HASH", &hash);
        let mut users = Users::new(&table, false);
        set(&mut users, &table, &rules).expect(&rules);
        assert_eq!(accepted(&users), expect, "{rules}");
        let (_, user) = users.find(b"u").expect("the user");
        let is_open = user.is_enabled() && user.needs_no_password();
        assert_eq!(is_open, expect == "<a><b><>", "{rules}");
        // The result is the same if the rules are applied one at a time or loaded from a file.
        let mut steps = Users::new(&table, false);
        for rule in rules.split(' ') {
            set(&mut steps, &table, rule).expect(rule);
        }
        assert_eq!(accepted(&steps), expect, "{rules}, one by one");
        let mut loaded = Users::new(&table, false);
        let file = users.to_file();
        loaded.load(&table, "f", &file).expect("its own text");
        assert_eq!(accepted(&loaded), expect, "{rules}, loaded");
    }
}

#[test]
fn requirepass_replaces_default_user_passwords() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    let lets_in = |users: &Users, password: &str| {
        let user = users.authenticate(b"default", password.as_bytes());
        user == Some(UserId::DEFAULT)
    };
    assert!(lets_in(&users, "any"));
    for password in ["a", "b"] {
        users.set_default_password(&table, password.as_bytes());
        let accepted = ["a", "b", ""].map(|other| lets_in(&users, other));
        assert_eq!(accepted, [password == "a", password == "b", false]);
    }
    users.set_default_password(&table, b"");
    assert!(lets_in(&users, "any"));
    assert!(users.default_user().is_unrestricted());
}

/// User names and patterns must not contain whitespace. ACL files separate rules with spaces, so
/// such a name or pattern would not round-trip.
#[test]
fn names_and_patterns_with_whitespace_are_rejected() {
    let table = Table::new();
    for space in [b' ', b'\t', b'\n', 0x0b, 0x0c, b'\r', 0] {
        let name = [b'a', space, b'b'];
        assert!(!is_name(&name));
        let configured = Users::new(&table, false).configure(&table, &[&name, b"on"]);
        assert!(configured.is_err(), "{space}");
        for prefix in ["~", "%R~", "%W~", "&"] {
            let mut users = Users::new(&table, false);
            let rule = [prefix.as_bytes(), &name].concat();
            let error = users.set(&table, b"u", &[&rule]).expect_err(prefix);
            assert!(error.ends_with(b"Syntax error"), "{prefix} {space}");
        }
    }
    assert!(is_name(b"a-b.c"));
}

#[test]
fn user_directive_reports_offending_argument() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    let configure = |users: &mut Users, line: &str| {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let configured = users.configure(&table, &words);
        configured.map_err(|(text, word)| (text, String::from_utf8(word).expect("text")))
    };
    let wrong = |text: &str, word: &str| Err((text.to_string(), word.to_string()));
    assert_eq!(
        configure(&mut users, "u on nopass (+get ~b) +set ~a"),
        Ok(())
    );
    assert_eq!(
        shown(&users),
        "on nopass ~a resetchannels -@all +set (~b resetchannels -@all +get)"
    );
    let twice = RuleError::DuplicateUser.text();
    assert_eq!(configure(&mut users, "u off"), wrong(twice, "u"));
    let syntax = RuleError::Syntax.text();
    assert_eq!(configure(&mut users, "v on x"), wrong(syntax, "x"));
    let open = "Unmatched parenthesis in acl selector";
    assert_eq!(configure(&mut users, "v on (+get"), wrong(open, "(+get"));
    assert!(users.find(b"v").is_none());
    assert!(users.configure(&table, &[]).is_err());
    // The default user already exists, but configuring it is not a duplicate definition.
    assert_eq!(configure(&mut users, "default on >a ~* +@all"), Ok(()));
    assert_eq!(users.authenticate(b"default", b"b"), None);
}

/// `acl-pubsub-default` applies only to users and selectors created afterwards, and to `reset`.
#[test]
fn new_users_follow_acl_pubsub_default() {
    let table = Table::new();
    let mut users = Users::new(&table, true);
    let channels = |users: &mut Users, rules: &str| {
        set(users, &table, rules).expect(rules);
        shown(users)
    };
    assert_eq!(
        channels(&mut users, "(+get)"),
        "off &* -@all (&* -@all +get)"
    );
    users.set_all_channels(false);
    assert_eq!(channels(&mut users, "on"), "on &* -@all (&* -@all +get)");
    assert_eq!(channels(&mut users, "reset"), "off resetchannels -@all");
}

#[test]
fn load_reports_deleted_and_narrowed_users() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    for name in ["a", "b", "c"] {
        let set = users.set(&table, name.as_bytes(), &[b"on", b"&x", b"&y"]);
        set.expect("rules");
    }
    let id = |users: &Users, name: &[u8]| users.find(name).map(|(id, _)| id);
    let before = [&b"a"[..], b"b", b"c"].map(|name| id(&users, name).expect("a user"));
    let file = b"user a on &x &y\nuser b on &x\nuser d on\n";
    let consequences = users.load(&table, "f", file).expect("a file");
    assert_eq!(consequences.gone, [before[2]], "only c is gone");
    let narrowed: Vec<_> = consequences.narrowed.iter().map(|n| n.user).collect();
    assert_eq!(narrowed, [before[1]], "only b lost channels");
    assert!(consequences.narrowed[0].covers(b"x", false));
    assert!(!consequences.narrowed[0].covers(b"y", false));
    assert_eq!(
        id(&users, b"a"),
        Some(before[0]),
        "the user id is unchanged"
    );
    assert_eq!(id(&users, b"b"), Some(before[1]));
    assert_eq!(id(&users, b"c"), None);
    // The file does not define the default user, so it gets its initial settings.
    assert!(users.default_user().is_unrestricted());
    assert_eq!(users.authenticate(b"default", b""), Some(UserId::DEFAULT));
}

/// Permission checks are skipped only while all users are unrestricted.
#[test]
fn one_restricted_user_enables_checks() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    assert!(users.is_plain());
    set(&mut users, &table, "on nopass +@all ~* &*").expect("rules");
    assert!(users.is_plain());
    let (id, _) = users.find(b"u").expect("the user");
    let may = |users: &Users, id| {
        table.with_request(0, "get a", |request| users.check(id, request).is_ok())
    };
    for rule in ["-get", "-ping", "resetkeys", "resetchannels", "resetdbs"] {
        let Ok(_) = set(&mut users, &table, rule) else {
            // The test's command table lacks some server commands.
            continue;
        };
        assert!(!users.is_plain(), "{rule}");
        set(&mut users, &table, "+@all ~* &* alldbs").expect("rules");
        assert!(users.is_plain(), "after {rule}");
    }
    set(&mut users, &table, "-get").expect("rules");
    assert!(!may(&users, id) && may(&users, UserId::DEFAULT));
    assert_eq!(users.delete(b"u"), Some(id));
    assert!(users.is_plain());
    users.set(&table, b"other", &[b"on"]).expect("rules");
    assert!(!may(&users, id), "a deleted user has no permissions");
}

fn event(object: &str) -> Event {
    Event {
        why: Why::Command(Denied::Key),
        context: Context::TopLevel,
        object: object.as_bytes().into(),
        user: b"u"[..].into(),
        client: "id=1".into(),
    }
}

#[test]
fn log_groups_matching_events_newest_first() {
    let mut log = Log::default();
    let shown = |log: &Log| {
        let entries = log.entries().map(|e| {
            let object = String::from_utf8_lossy(&e.event.object).into_owned();
            (object, e.count, e.id, e.created_ms, e.updated_ms)
        });
        entries.collect::<Vec<_>>()
    };
    let entry = |object: &str, count, id, created, updated| {
        (object.to_string(), count, id, created, updated)
    };
    log.add(event("a"), 1000, 5);
    log.add(event("b"), 2000, 5);
    log.add(event("a"), 61_000, 5);
    let (a, b) = (entry("a", 2, 0, 1000, 61_000), entry("b", 1, 1, 2000, 2000));
    assert_eq!(shown(&log), [a.clone(), b.clone()]);
    // The same event more than a minute later creates a new entry.
    log.add(event("b"), 62_001, 5);
    assert_eq!(shown(&log), [entry("b", 1, 2, 62_001, 62_001), a, b]);
    let mut others = [event("b"), event("b"), event("b"), event("b")];
    others[0].why = Why::Command(Denied::Command);
    others[1].context = Context::Lua;
    others[2].user = b"v"[..].into();
    others[3].client = "id=2".into();
    for other in others {
        log.add(other, 62_001, 50);
    }
    let counts: Vec<u64> = log.entries().map(|e| e.count).collect();
    assert_eq!(
        counts,
        [2, 1, 1, 1, 2, 1],
        "another client makes no difference"
    );
    log.add(event("c"), 62_001, 3);
    assert_eq!(log.entries().len(), 3);
    log.clear();
    assert_eq!(log.entries().len(), 0);
    log.add(event("c"), 62_001, 0);
    assert_eq!(log.entries().len(), 0);
    log.add(event("c"), 62_001, 5);
    assert_eq!(log.entries().next().map(|e| e.id), Some(7));
}

#[test]
fn accepted_rules_can_be_written_and_read_back() {
    let table = Table::new();
    for rules in [
        &["on", "(~totals:(eu) +get)"][..],
        &["(&news) +get)", "(~a) ~b) +set)"],
        &["(~a) +get|0)"],
        &["~(a", "+get|x)"],
        &["%R~*", "~b", "%W~*"],
    ] {
        let mut users = Users::new(&table, false);
        let rules: Vec<&[u8]> = rules.iter().map(|it| it.as_bytes()).collect();
        users.set(&table, b"u", &rules).expect("valid rules");
        let text = format!("u {}", shown(&users));
        let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        let [mut loaded, mut configured] = [(); 2].map(|()| Users::new(&table, false));
        loaded.load(&table, "f", &users.to_file()).expect(&text);
        configured.configure(&table, &words).expect(&text);
        assert_eq!(loaded.find(b"u"), users.find(b"u"), "{text}");
        assert_eq!(configured.find(b"u"), users.find(b"u"), "{text}");
    }
    for rule in [&b"+get|a b"[..], b"+get|a\nuser", b"+get|\xff"] {
        let set = Users::new(&table, false).set(&table, b"u", &[rule]);
        assert!(set.is_err(), "{rule:?}");
    }
}

#[test]
fn a_copy_deletes_a_user_whose_name_was_used_again() {
    let table = Table::new();
    let [mut users, mut copy] = [(); 2].map(|()| Users::new(&table, false));
    set(&mut users, &table, "on >a").expect("valid rules");
    copy.update(&table, "f", &users.describe(b"u").unwrap())
        .expect("its text");
    for (deletions, is_new) in [(vec![7], true), (vec![7], false), (vec![3, 7], true)] {
        let (id, _) = copy.find(b"u").expect("the user");
        users.set_deletions(b"u", deletions);
        let loaded = copy
            .update(&table, "f", &users.describe(b"u").unwrap())
            .expect("its text");
        assert_eq!(loaded.gone, Vec::from_iter(is_new.then_some(id)));
        assert_eq!(copy.to_file(), users.to_file());
    }
}

#[test]
fn a_saved_selector_loads_if_a_later_pattern_includes_the_others() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    let rules: [&[u8]; 1] = [b"(~a) %RW~* +get)"];
    users.set(&table, b"u", &rules).expect("rules");
    let saved = users.to_file();
    users.load(&table, "file", &saved).expect("our own file");
    assert!(shown(&users).ends_with(" (~* resetchannels -@all +get)"));
}

#[test]
fn deletions_are_remembered_for_all_users_and_a_bounded_number_of_other_names() {
    let table = Table::new();
    let mut users = Users::new(&table, false);
    for name in [b"u", b"v", b"w"] {
        users.set(&table, name, &[]).expect("no rules");
        users.set_deletions(name, vec![7, 3]);
    }
    for n in 0..10_000 {
        users.set_deletions(n.to_string().as_bytes(), vec![1]);
    }
    let known = |users: &Users| [b"u", b"0", b"w"].map(|name| users.last_deletion(name));
    users.set_deletions(b"u", Vec::new());
    assert_eq!(known(&users), [7, 1, 7]);
    for name in [b"v", b"w"] {
        users.delete(name).expect("a user");
    }
    users.set_deletions(b"w", vec![8]);
    assert_eq!(known(&users), [7, 0, 8]);
}

#[test]
fn a_reader_gets_the_changed_users_or_starts_again() {
    let (table, mut cursor) = (Table::new(), Cursor::default());
    let mut users = Users::new(&table, false);
    let mut read = |users: &Users| {
        let changes = users.changes(&mut cursor);
        (changes.is_reset, Vec::from_iter(changes.names).join(&b' '))
    };
    assert_eq!(read(&users), (true, "default".into()));
    assert_eq!(read(&users), (false, "".into()));
    set(&mut users, &table, "on nopass").expect("valid rules");
    assert_eq!(read(&users), (false, "u".into()));
    assert!(!users.is_plain() && users.open().count() == 2);
    users.delete(b"u");
    assert_eq!(read(&users), (false, "u".into()));
    assert!(users.is_plain() && users.open().count() == 1);
    for _ in 0..2000 {
        set(&mut users, &table, "on").expect("valid rules");
    }
    assert_eq!(read(&users), (true, "default u".into()));
}
