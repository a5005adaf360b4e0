use super::*;
use crate::common::peer::Server;
use holdfast_client::{Place, Target};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

const OPEN: &str = "user default on nopass ~* &* +@all";

fn settings(lines: &str) -> Settings {
    Settings::decode(lines.replace("; ", "\n").as_bytes())
}

#[test]
fn the_stored_form_is_stable_and_keeps_any_bytes() {
    let listed = b"user a on sanitize-payload #2 #1 ~\xff* resetchannels alldbs -@all +get \
        (~b) resetchannels alldbs -@all +set) (%R~c &* +@read)\nlua-time-limit 9\nport 1\n\
        maxmemory 0";
    let stored = b"busy-reply-threshold 9\nuser a on #1 #2 resetchannels ~\xff* -@all +get \
        (~b) resetchannels -@all +set) (%R~c &* +@read)\n";
    let settings = Settings::decode(listed);
    assert_eq!(settings.encode(), stored);
    assert_eq!(Settings::decode(stored), settings);
    assert_eq!(settings.users[&b"a"[..]].permissions.len(), 5);
    assert!(settings.has_password_hashes());
    assert_eq!(settings.describe(), "user 'a', busy-reply-threshold 9");
}

#[test]
fn a_nodes_own_entries_yield_only_on_request() {
    let source = settings("user a on #1; user b on #2; lfu-log-factor 1; lfu-decay-time 2");
    let own = settings("user a on #3; user c on #4; lfu-log-factor 3; maxmemory 4");
    let changes = |overwrites| own.changes_for(&source, DEFAULT_USER, overwrites, true);
    assert_eq!(changes(false), settings("user b on #2; lfu-decay-time 2"));
    assert_eq!(changes(true), source);
}

#[test]
fn nodes_and_the_tool_keep_their_access() {
    let all = "~* &* +@all";
    for (own, source, overwrites, expected) in [
        ("on nopass *", "on #1 * -keys", false, "on #1 * -keys"),
        ("on nopass *", "on #1 * -@admin", false, "on #1 *"),
        ("on nopass *", "on #1 * -cluster|nodes", true, "on #1 *"),
        ("on nopass *", "off -@all", false, "off *"),
        ("on #2 *", "on #1 *", false, ""),
        ("on #2 *", "on #1 *", true, "on #1 #2 *"),
        ("on #2 *", "on nopass *", true, ""),
        ("on #2 *", "off #1 *", true, ""),
        ("on #2 *", "on #1 ~a +get", true, ""),
    ] {
        let user = |rules: &str| match rules {
            "" => Settings::default(),
            _ => settings(&format!("user default {}", rules.replace('*', all))),
        };
        let changes = user(own).changes_for(&user(source), b"admin", overwrites, true);
        assert_eq!(changes, user(expected), "{own}, {source}");
        let omitted = user(source).omitted_restrictions(&changes);
        assert_eq!(omitted.is_some(), expected == "on #1 *", "{own}, {source}");
    }
    let source = settings("user default on #1 ~* &* +@all; user admin off");
    let own = settings(&format!("{OPEN}; user admin on #2"));
    assert!(own.changes_for(&source, b"admin", true, false).is_empty());
}

#[test]
fn every_old_login_must_work_on_the_new_node() {
    for (old, new, is_refused) in [
        ("user a on #1 ~* +@all", "user a on #2 #1 +get", false),
        ("user a off #1", OPEN, false),
        ("user a on #1", OPEN, true),
        ("user a on #1", "user a off #1", true),
        ("user a on #1 #2", "user a on #1", true),
        ("user a on nopass", "user a on #1", true),
        ("user default on #1", OPEN, true),
    ] {
        let refused = settings(old).logins_refused_by(&settings(new)).count();
        assert_eq!(refused > 0, is_refused, "{old}, {new}");
    }
}

#[test]
fn only_a_lasting_refusal_means_that_the_users_are_unknown() {
    for (error, is_lasting) in [
        ("NOPERM no", true),
        ("ERR unknown command", true),
        ("BUSY script", false),
        ("NOAUTH log in", false),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a socket");
        let address = listener.local_addr().expect("an address").to_string();
        std::thread::spawn(move || {
            let (stream, _) = listener.accept().expect("a client");
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            for _ in lines.filter(|it| it == "LIST") {
                write!(&stream, "-{error}\r\n").expect("a reply");
            }
        });
        let place = Place::parse(&address).expect("a place");
        let target = Target::plain(place.clone().into());
        let read = Settings::read_users(&mut Peer::new(Server { place, target }), []);
        let expected = match is_lasting {
            true => Ok(Some(error.to_owned())),
            false => Err(PeerError::Refused(error.into())),
        };
        assert_eq!(read.map(|it| it.refusal), expected);
    }
}
