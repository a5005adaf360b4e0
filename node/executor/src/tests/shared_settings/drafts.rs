//! Tests for changes of an ordered map, in which the test also takes the place of the log.

use super::{Server, Test, attach, fetch, finish};
use crate::connection::Close;
use crate::mailbox::Ask;
use crate::requests::{ConcludeDraft, DraftUpkeep, ProposeDraft};
use crate::settings::{self, Feed, Received};
use std::sync::atomic::Ordering::Relaxed;

/// Delivers the map with this revision and these entries.
fn receive(t: &mut Test, revision: u64, lines: &str) {
    let text = format!(
        "order {} 0 '' '1 1 {:040} 1'\n{lines}",
        (1 << 50) + revision,
        0
    );
    settings::merge_settings(&mut t.ex, Received::decode(text.lines()).expect("a map"));
}

fn commit(server: &mut Server, feed: &Feed, command: &str) {
    let client = server.connect(0);
    server.ask(client, &format!("{command}\n"));
    let ex = &mut server.nodes[0].t.ex;
    assert_ne!(
        settings::execute_change(ex, &feed.take_changes()[0]).reply[0],
        b'-'
    );
    ProposeDraft().execute(ex).expect("a draft");
    ConcludeDraft(true).execute(ex);
}

#[test]
fn a_draft_is_undone_unless_it_becomes_the_next_map() {
    const ANN: &str = "'user ann' 1 0 '' on";
    for result in [Some(true), Some(false), None] {
        let mut server = Server::new();
        let (feed, client) = (attach(&mut server.nodes[0].t), server.connect(0));
        receive(&mut server.nodes[0].t, 2, ANN);
        server.ask(
            client,
            "MULTI\nACL DELUSER ann\nACL SETUSER bob\nCONFIG SET lfu-decay-time 7\nEXEC\n",
        );
        let t = &mut server.nodes[0].t;
        fetch(t, &feed);
        ProposeDraft().execute(&mut t.ex).expect("a draft");
        // An earlier map changes nothing, and a draft is neither saved nor sent.
        receive(t, 1, "");
        assert!(!feed.latest().state_text().contains("bob"));
        match result {
            Some(is_committed) => ConcludeDraft(is_committed).execute(&mut t.ex),
            None => receive(t, 3, ANN),
        }
        finish(t, &feed, true);
        let (users, is_kept) = (&t.ex.access.users, result == Some(true));
        assert_eq!(
            [b"ann", b"bob"].map(|it| users.find(it).is_some()),
            [!is_kept, is_kept]
        );
        assert_eq!(t.ex.core.config.get("lfu-decay-time") == "7", is_kept);
        assert_eq!(server.ask(client, "").starts_with("-UNCERTAIN"), !is_kept);
    }
}

#[test]
fn only_its_transaction_sees_a_draft() {
    for is_committed in [false, true] {
        let mut server = Server::new();
        let t = &mut server.nodes[0].t;
        let (feed, [author, ann, other]) = (attach(t), [(); 3].map(|()| t.connect()));
        receive(t, 1, "'user ann' 1 0 '' 'on nopass +ping'");
        t.send(ann, "AUTH ann any\n");
        t.slice_scripts();
        t.send(
            author,
            "MULTI\nACL DELUSER ann\nACL SETUSER ann on nopass +@all\nACL SETUSER bob on >pw +psync\n\
             EVAL \"for i = 1, 200000 do end\" 0\nACL USERS\nEXEC\n",
        );
        fetch(t, &feed);
        assert!(t.ex.scripts.is_paused() && t.ex.access.users.find(b"bob").is_none());
        t.finish_scripts();
        t.pass(0);
        t.send(ann, "PING\nECHO x\n");
        assert!(t.read(ann).starts_with("+OK\n+PONG\n-NOPERM"));
        let admits_bob = |t: &mut Test| {
            t.send(other, "AUTH bob pw\n");
            [
                t.read(other) == "+OK\n",
                t.ex.access.shared_logins().of(b"bob").is_some(),
            ]
        };
        ProposeDraft().execute(&mut t.ex).expect("a draft");
        assert_eq!(admits_bob(t), [false; 2]);
        ConcludeDraft(is_committed).execute(&mut t.ex);
        assert_eq!(t.ex.core.conns[ann].close == Close::Now, is_committed);
        assert_eq!(admits_bob(t), [is_committed; 2]);
        finish(t, &feed, true);
        assert_eq!(t.read(author).contains("bob"), is_committed);
    }
}

#[test]
fn a_drafted_deletion_stops_the_changes_that_follow_it() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let (feed, admin, ann) = (attach(t), t.connect(), t.connect());
    receive(t, 1, "'user ann' 1 0 '' 'on nopass ~* &* +@all'");
    t.send(admin, "ACL DELUSER ann\n");
    t.send(ann, "AUTH ann any\nACL SETUSER ann on\n");
    let changes = feed.take_changes();
    assert_eq!(
        settings::execute_change(&mut t.ex, &changes[0]).reply,
        b":1\r\n"
    );
    assert!(
        settings::execute_change(&mut t.ex, &changes[1])
            .reply
            .starts_with(b"-NOPERM")
    );
}

#[test]
fn revocations_and_deletions_are_bounded() {
    let mut server = Server::new();
    let feed = attach(&mut server.nodes[0].t);
    receive(&mut server.nodes[0].t, 1, "");
    let len = || feed.latest().state.map.keys().count();
    for round in 0..100 {
        commit(
            &mut server,
            &feed,
            &format!("ACL SETUSER ann resetpass >{round}"),
        );
    }
    assert_eq!(len(), 66);
    for round in 0..30 {
        commit(&mut server, &feed, &format!("ACL DELUSER {round:050000}"));
    }
    assert!(len() < 80 && feed.latest().state.map.value(b"user ann").is_some());
}

#[test]
fn a_file_does_not_restore_a_user_whose_deletion_is_forgotten() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let declare = |t: &mut Test| t.ex.access.users.set(t.ex.core.table, b"ann", &[]).unwrap();
    declare(t);
    let feed = attach(t);
    receive(t, 1, "'user ann' 1 0 ''");
    receive(t, 2, "");
    let saved = settings::State::decode(feed.latest().state_text().lines()).unwrap();
    declare(t);
    settings::restore_settings(&mut t.ex, Default::default(), saved);
    assert!(t.ex.access.users.find(b"ann").is_none());
}

#[test]
fn a_node_that_missed_many_deletions_loses_only_the_deleted_users_of_its_files() {
    let latest = |feed: &Feed| Received {
        map: feed.latest().state.map.clone(),
        ..Received::default()
    };
    let (mut server, mut absent) = (Server::new(), Server::new());
    let t = &mut absent.nodes[0].t;
    for name in [b"ann", b"bob"] {
        t.ex.access.users.set(t.ex.core.table, name, &[]).unwrap();
    }
    let (own, feed) = (attach(t), attach(&mut server.nodes[0].t));
    receive(t, 1, "'user eve' 1 0 '' on");
    assert!(own.needs_upkeep.load(Relaxed));
    DraftUpkeep(Vec::new()).execute(&mut t.ex);
    ProposeDraft().execute(&mut t.ex).expect("a draft");
    ConcludeDraft(true).execute(&mut t.ex);
    assert!(!own.needs_upkeep.load(Relaxed));

    settings::merge_settings(&mut server.nodes[0].t.ex, latest(&own));
    commit(&mut server, &feed, "ACL DELUSER ann eve");
    for round in 0..9 {
        commit(&mut server, &feed, &format!("ACL DELUSER {round:050000}"));
    }
    assert!(latest(&feed).map.get(b"user eve").is_none());
    settings::merge_settings(&mut t.ex, latest(&feed));
    let users = &t.ex.access.users;
    assert!(users.find(b"ann").is_none() && users.find(b"bob").is_some());
}

#[test]
fn an_edited_user_applies_to_its_node_before_the_commit() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let declare = |t: &mut Test, rules| t.ex.access.users.replace(t.ex.core.table, b"ann", rules);
    declare(t, b"on nopass").unwrap();
    let feed = attach(t);
    receive(t, 1, "'user ann' 1 0 '' 'on nopass +get'");
    declare(t, b"off nopass").unwrap();
    settings::restore_settings(&mut t.ex, Default::default(), feed.latest().state.clone());
    assert!(t.ex.access.users.authenticate(b"ann", b"").is_none());
}

#[test]
fn a_node_with_its_own_users_admits_node_keys_only_with_the_same_password() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let (_feed, client) = (attach(t), t.connect());
    t.send(
        client,
        "CONFIG SET replicate-settings no\nACL SETUSER default >own\n",
    );
    for (revision, password) in [(1, "other"), (2, "own")] {
        let hash = holdfast_acl::PasswordHash::of(password.as_bytes()).to_hex();
        receive(
            t,
            revision,
            &format!("'node 1' 1 0 '' {hash}\n'user default' 1 0 '' 'on #{hash}'"),
        );
        assert_eq!(
            t.ex.access.shared_logins().of(b"node 1").is_some(),
            password == "own"
        );
    }
}

#[test]
fn a_command_that_switches_replication_follows_its_new_value() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let (feed, client) = (attach(t), t.connect());
    receive(t, 1, "");
    for (value, waiting) in [("no", 0), ("yes", 1)] {
        t.send(
            client,
            &format!("CONFIG SET replicate-settings {value} lfu-decay-time 7\n"),
        );
        assert_eq!(feed.take_changes().len(), waiting);
    }
}

#[test]
fn a_transaction_that_switches_replication_on_waits_for_its_turn() {
    let mut server = Server::new();
    let t = &mut server.nodes[0].t;
    let (feed, client) = (attach(t), t.connect());
    receive(t, 1, "");
    t.send(client, "CONFIG SET replicate-settings no\nMULTI\n");
    t.send(
        client,
        "CONFIG SET replicate-settings yes\nACL SETUSER bob\nEXEC\n",
    );
    fetch(t, &feed);
    assert!(
        ProposeDraft()
            .execute(&mut t.ex)
            .expect("a draft")
            .contains("bob")
    );
}

#[test]
fn a_file_gets_only_committed_changes() {
    for is_committed in [false, true] {
        let (mut server, file) = (Server::new(), crate::tests::access::OneFile::default());
        let t = &mut server.nodes[0].t;
        let (feed, client) = (attach(t), t.connect());
        receive(t, 2, "");
        t.ex.core
            .config
            .force("aclfile", "users.acl")
            .expect("a directive");
        t.ex.core.host = Box::new(file.clone());
        t.send(
            client,
            "MULTI\nACL SETUSER bob\nCONFIG SET requirepass new\nACL SAVE\nEXEC\n",
        );
        fetch(t, &feed);
        ProposeDraft().execute(&mut t.ex).expect("a draft");
        settings::collect_file_results(&mut t.ex);
        assert!(file.lock().is_none());
        ConcludeDraft(is_committed).execute(&mut t.ex);
        finish(t, &feed, true);
        let text = file.lock().clone().expect("a file");
        assert_eq!(String::from_utf8_lossy(&text).contains("bob"), is_committed);
        assert_eq!(t.ex.core.config.get("requirepass") == "new", is_committed);
        assert_eq!(t.read(client).contains("-UNCERTAIN"), !is_committed);
        if is_committed {
            let record = feed.take_changes()[0].token;
            settings::finish_change(&mut t.ex, record, &Default::default());
            t.pass(0);
            assert_eq!(t.read(client), "*3\n+OK\n+OK\n+OK\n");
        }
    }
}
